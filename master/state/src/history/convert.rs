//! Converts the commands of cluster versions 1 to 11 to the entries that have the same effect.

use super::commands::*;
use crate::{
    log::{Entry, JobRequest, Mutation, PinChange},
    *,
};
use mooncake_proto::api::SourceOptions;

/// A `match` on a command or payload. The listed variants become the [`Mutation`] with the same name and fields.
macro_rules! to_mutation {
    (match $value:expr, $payload:ident { $($variant:ident { $($field:ident),* })* } else { $($arms:tt)* }) => {
        match $value {
            $($payload::$variant { $($field,)* .. } => Mutation::$variant { $($field),* },)*
            $($arms)*
        }
    };
}

/// Fails with the reply to send if the command's parts are inconsistent.
impl TryFrom<Command> for Entry {
    type Error = Reply;

    fn try_from(command: Command) -> Result<Self, Reply> {
        let now_ms = command.now_ms();
        let mutation = to_mutation!(match command, Command {
            RegisterNode { node, store_id, expected_incarnation, about }
            SetNodeStatus { node, incarnation, seen_since_ms, status, reason }
            SetNodeFree { node, incarnation, capacity_bytes, free_bytes, measured_ms }
            PutBlobPart { digest, index, count, total_bytes, bytes }
            CancelJob { job, progress }
            AuthoriseAcquire { model, generation, attempt, node, incarnation, job, reserve_bytes }
            AuthoriseReplicate { model, generation, first_attempt, nodes }
            ReportStaged { report, seal, local_path, checksum_verified }
            ReportHeld { report, seal, local_path }
            Prune {}
            RaiseRecoveryEpoch { epoch }
            SetClusterVersion { version }
            SetLimits { limits }
        } else {
            Command::CreateJob(create) => create_job(create, 0, JobOptions::default(), JobIntent::default()),
            Command::CreateJobWithPriority { create, priority } => {
                create_job(create, priority, JobOptions::default(), JobIntent::default())
            }
            Command::Seal { report, seal, .. } => Mutation::Seal { report, seal, bucket_location: None, extra_digests: None },
            Command::ReportFailed { report, failure, verified_bytes, .. } => Mutation::failed(report, failure, verified_bytes),
            Command::ReportLost { report, .. } => Mutation::ReportLost { report, damage: None },
            Command::Tick { .. } => Mutation::ExpireJobs { causes: Vec::new() },
            Command::Expire { causes, .. } => Mutation::ExpireJobs { causes },
            Command::Lifecycle { operation, .. } => lifecycle(operation),
            Command::Policy { change, .. } => policy(*change),
            Command::Placement { change, .. } => placement(*change),
            Command::Names { change, .. } => match *change {
                NameChange::Request { change, naming } => named(placement(change), naming)?,
                NameChange::Resolve { model_id, commit, naming } => Mutation::ResolveName { model_id, commit, naming },
            },
            Command::Metadata { change, .. } => metadata(*change)?,
            Command::Access { change, .. } => return access(*change, now_ms),
        });
        Ok(mutation.at(now_ms))
    }
}

fn lifecycle(operation: Operation) -> Mutation {
    to_mutation!(match operation, Operation {
        ConfirmCopy { report, jobs, checked }
        FailPlacements { node, jobs, reason }
        DeleteModel { model, generation, scope }
        ConfirmDeletion { node, model, attempt }
        SetDraining { node, draining }
        RemoveNode { node, force }
    } else {
        Operation::CreateJob { create, priority, options } => create_job(create, priority, options, JobIntent::default()),
        Operation::ReportDamage { report, reason } => Mutation::ReportLost { report, damage: Some(reason) },
    })
}

fn policy(change: PolicyChange) -> Mutation {
    to_mutation!(match change, PolicyChange {
        RevokeToken { name }
        SwitchPin { name, generation, model }
        StartPinJob { name, generation, create, priority, options }
    } else {
        PolicyChange::CreateToken { name, role, sha256 } => {
            Mutation::CreateToken { name, role, sha256, restriction: Restriction::default(), membership: None }
        }
        PolicyChange::PutPin { name, generation, settings, content } => {
            put_pin(PinChange::new(name, generation, settings), content, None, None)
        }
        PolicyChange::DeletePin { name } => Mutation::DeletePin { name, owned: None, generation: None },
        PolicyChange::ChoosePinNodes { name, generation, nodes } => {
            Mutation::PlacePin { name, generation, chosen: nodes, released: None }
        }
    })
}

fn placement(change: PlacementChange) -> Mutation {
    to_mutation!(match change, PlacementChange {
        EvictExpendable { model, generation, node }
        ForgetModel { model, generation }
        AdoptModel { model, node, manifest, seal }
        RecordUnusableCopy { report, reason }
        RaiseAttempts { floor }
        AmendPinJob { name, generation, job, priority, released }
        SkipUpdate { name, generation }
        UsePin { name, in_use }
    } else {
        PlacementChange::CreateJob { create, priority, options, intent } => create_job(create, priority, options, intent),
        PlacementChange::PutPin { name, generation, settings, content, keep_last_copy } => {
            put_pin(PinChange::new(name, generation, settings), content, Some(keep_last_copy), None)
        }
        PlacementChange::PutPinWithTerms { name, generation, settings, content, keep_last_copy, terms } => {
            put_pin(PinChange::new(name, generation, settings), content, Some(keep_last_copy), Some(terms))
        }
        PlacementChange::PlacePin { name, generation, chosen, released } => {
            Mutation::PlacePin { name, generation, chosen, released: Some(released) }
        }
    })
}

fn metadata(change: MetadataChange) -> Result<Mutation, Reply> {
    Ok(to_mutation!(match change, MetadataChange {
        LabelNode { node, assigned, managed }
    } else {
        MetadataChange::PutOwnedPin { owner, change, naming } => {
            let mut mutation = placement(change);
            let Mutation::PutPin { change } = &mut mutation else { return Err(invalid("only a pin has an owner")) };
            change.owner = Some(owner);
            naming.into_iter().try_fold(mutation, named)?
        }
        MetadataChange::DeleteOwnedPin { owner, name, generation } => {
            Mutation::DeletePin { name, owned: Some((owner, generation)), generation: None }
        }
    }))
}

fn access(change: AccessChange, now_ms: u64) -> Result<Entry, Reply> {
    let unwrap = |command: Box<Command>| Entry::try_from(*command).map(|entry| Entry { now_ms, ..entry });
    let mutation = to_mutation!(match change, AccessChange {
        SetQuota { team, bytes }
        TransferPin { name, team }
    } else {
        AccessChange::CreateToken { name, role, sha256, restriction } => {
            Mutation::CreateToken { name, role, sha256, restriction, membership: None }
        }
        AccessChange::CreateTeamToken { name, role, sha256, restriction, membership } => {
            Mutation::CreateToken { name, role, sha256, restriction, membership: Some(membership) }
        }
        AccessChange::By { author, command } => {
            return unwrap(command).map(|entry| Entry { author: entry.author.or(Some(author)), ..entry });
        }
        AccessChange::Because { cause, command } => {
            return unwrap(command).map(|entry| Entry { cause: entry.cause.or(Some(cause)), ..entry });
        }
        AccessChange::Push { pin, command } => {
            let mut entry = unwrap(command)?;
            match &mut entry.mutation {
                Mutation::CreateJob { request } => (request.is_push, request.push_pin) = (true, pin),
                Mutation::StartPinJob { .. } => {}
                _ => return Err(invalid("a push must create a job")),
            }
            return Ok(entry);
        }
    });
    Ok(mutation.at(now_ms))
}

fn create_job(create: Box<CreateJob>, priority: i8, options: JobOptions, intent: JobIntent) -> Mutation {
    let request = Box::new(JobRequest {
        priority,
        options,
        intent,
        ..JobRequest::new(create)
    });
    Mutation::CreateJob { request }
}

fn put_pin(
    change: PinChange,
    content: Option<PinContent>,
    keep_last_copy: Option<bool>,
    terms: Option<PinTerms>,
) -> Mutation {
    let change = Box::new(PinChange {
        content,
        keep_last_copy,
        terms,
        ..change
    });
    Mutation::PutPin { change }
}

fn named(mut mutation: Mutation, mut naming: Naming) -> Result<Mutation, Reply> {
    match &mut mutation {
        Mutation::CreateJob { request } => request.naming = Some(naming),
        Mutation::PutPin { change } if change.content.is_some() => {
            change.options = SourceOptions::parse(std::mem::take(&mut naming.filters));
            change.naming = Some(naming);
        }
        _ => return Err(invalid("only a job or a pin's version has a name")),
    }
    Ok(mutation)
}

fn invalid(detail: &str) -> Reply {
    Reply::Invalid {
        detail: detail.into(),
    }
}

//! Conversions between log entries and the released commands.

use crate::{
    log::{Entry, JobRequest, Mutation, PinChange},
    *,
};
use mooncake_proto::api::SourceOptions;

/// A `match` on a released command or payload. The listed variants become the [`Mutation`] with the same name and fields.
macro_rules! to_mutation {
    (match $value:expr, $payload:ident { $($variant:ident { $($field:ident),* })* } else { $($arms:tt)* }) => {
        match $value {
            $($payload::$variant { $($field,)* .. } => Mutation::$variant { $($field),* },)*
            $($arms)*
        }
    };
}

/// The reverse of [`to_mutation`], for the listed variants of [`Command`] and of its payloads.
macro_rules! to_command {
    (match $value:expr, at $now_ms:ident, Command { $($command:ident { $($field:ident),* })* },
        $($payload:ident { $($variant:ident { $($inner:ident),* })* }),*; else { $($arms:tt)* }
    ) => {
        match $value {
            $(Mutation::$command { $($field),* } => Command::$command { $($field,)* now_ms: $now_ms },)*
            $($(Mutation::$variant { $($inner),* } => $payload::$variant { $($inner),* }.at($now_ms),)*)*
            $($arms)*
        }
    };
}

/// The error is the reply to a command whose parts do not belong together.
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
        PolicyChange::DeletePin { name } => Mutation::DeletePin { name, owned: None },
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
            Mutation::DeletePin { name, owned: Some((owner, generation)) }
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
        AccessChange::Extended { entry, .. } => return Ok(*entry),
    });
    Ok(mutation.at(now_ms))
}

pub(crate) fn create_job(
    create: Box<CreateJob>,
    priority: i8,
    options: JobOptions,
    intent: JobIntent,
) -> Mutation {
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

/// The oldest command that holds all fields up to cluster version 11. Later fields are dropped.
impl From<Entry> for Command {
    fn from(entry: Entry) -> Self {
        let now_ms = entry.now_ms;
        let mut command = to_command!(match entry.mutation, at now_ms, Command {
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
        }, Operation {
            ConfirmCopy { report, jobs, checked }
            FailPlacements { node, jobs, reason }
            DeleteModel { model, generation, scope }
            ConfirmDeletion { node, model, attempt }
            SetDraining { node, draining }
            RemoveNode { node, force }
        }, PolicyChange {
            RevokeToken { name }
            SwitchPin { name, generation, model }
            StartPinJob { name, generation, create, priority, options }
        }, PlacementChange {
            EvictExpendable { model, generation, node }
            ForgetModel { model, generation }
            AdoptModel { model, node, manifest, seal }
            RecordUnusableCopy { report, reason }
            RaiseAttempts { floor }
            AmendPinJob { name, generation, job, priority, released }
            SkipUpdate { name, generation }
            UsePin { name, in_use }
        }, MetadataChange {
            LabelNode { node, assigned, managed }
        }, AccessChange {
            SetQuota { team, bytes }
            TransferPin { name, team }
        }; else {
            Mutation::Seal { report, seal, .. } => Command::Seal { report, seal, now_ms },
            Mutation::AuthoriseNetworkDownload { model, generation, attempt, node, incarnation, job } => {
                Command::AuthoriseAcquire { model, generation, attempt, node, incarnation, job, reserve_bytes: 0, now_ms }
            }
            Mutation::BeginUpdate { .. } | Mutation::SetReloads { .. } | Mutation::SetIdentity { .. } | Mutation::RecordProgress { .. } => {
                Self::Tick { now_ms }
            }
            Mutation::ReportFailed { report, failure, verified_bytes, .. } => Self::ReportFailed { report, failure, verified_bytes, now_ms },
            Mutation::StopTask { report, reason, .. } => {
                Self::ReportFailed { report, failure: reason.as_failure(), verified_bytes: 0, now_ms }
            }
            Mutation::CreateJob { request } => job_command(*request, now_ms),
            Mutation::PutPin { change } => pin_command(*change, now_ms),
            Mutation::ExpireJobs { causes } if causes.is_empty() => Self::Tick { now_ms },
            Mutation::ExpireJobs { causes } => Self::Expire { causes, now_ms },
            Mutation::ReportLost { report, damage: None } => Self::ReportLost { report, now_ms },
            Mutation::ReportLost { report, damage: Some(reason) } => Operation::ReportDamage { report, reason }.at(now_ms),
            Mutation::ResolveName { model_id, commit, naming } => NameChange::Resolve { model_id, commit, naming }.at(now_ms),
            Mutation::DeletePin { name, owned: None } => PolicyChange::DeletePin { name }.at(now_ms),
            Mutation::DeletePin { name, owned: Some((owner, generation)) } => {
                MetadataChange::DeleteOwnedPin { owner, name, generation }.at(now_ms)
            }
            Mutation::PlacePin { name, generation, chosen, released } => match released {
                Some(released) => PlacementChange::PlacePin { name, generation, chosen, released }.at(now_ms),
                None => PolicyChange::ChoosePinNodes { name, generation, nodes: chosen }.at(now_ms),
            },
            Mutation::CreateToken { name, role, sha256, restriction, membership } => match membership {
                Some(membership) => AccessChange::CreateTeamToken { name, role, sha256, restriction, membership }.at(now_ms),
                None if restriction == Restriction::default() => PolicyChange::CreateToken { name, role, sha256 }.at(now_ms),
                None => AccessChange::CreateToken { name, role, sha256, restriction }.at(now_ms),
            },
        });
        if let Some(cause) = entry.cause {
            command = AccessChange::Because {
                cause,
                command: Box::new(command),
            }
            .at(now_ms);
        }
        if let Some(author) = entry.author {
            command = AccessChange::By {
                author,
                command: Box::new(command),
            }
            .at(now_ms);
        }
        command
    }
}

fn job_command(request: JobRequest, now_ms: u64) -> Command {
    let JobRequest {
        create,
        priority,
        options,
        intent,
        ..
    } = request;
    let command = if let Some(naming) = request.naming {
        let change = PlacementChange::CreateJob {
            create,
            priority,
            options,
            intent,
        };
        NameChange::Request { change, naming }.at(now_ms)
    } else if intent != JobIntent::default() {
        PlacementChange::CreateJob {
            create,
            priority,
            options,
            intent,
        }
        .at(now_ms)
    } else if options != JobOptions::default() {
        Operation::CreateJob {
            create,
            priority,
            options,
        }
        .at(now_ms)
    } else if priority != 0 {
        Command::CreateJobWithPriority { create, priority }
    } else {
        Command::CreateJob(create)
    };
    match request.is_push {
        true => AccessChange::Push {
            pin: request.push_pin,
            command: Box::new(command),
        }
        .at(now_ms),
        false => command,
    }
}

fn pin_command(pin: PinChange, now_ms: u64) -> Command {
    let PinChange {
        name,
        generation,
        settings,
        content,
        ..
    } = pin;
    let keep_last_copy = pin.keep_last_copy.unwrap_or_default();
    let change = match pin.terms {
        Some(terms) => PlacementChange::PutPinWithTerms {
            name,
            generation,
            settings,
            content,
            keep_last_copy,
            terms,
        },
        None if pin.keep_last_copy.is_none() && pin.naming.is_none() && pin.owner.is_none() => {
            return PolicyChange::PutPin {
                name,
                generation,
                settings,
                content,
            }
            .at(now_ms);
        }
        None => PlacementChange::PutPin {
            name,
            generation,
            settings,
            content,
            keep_last_copy,
        },
    };
    let naming = pin.naming.map(|naming| Naming {
        filters: pin.options.text().to_vec(),
        ..naming
    });
    match (pin.owner, naming) {
        (Some(owner), naming) => MetadataChange::PutOwnedPin {
            owner,
            change,
            naming,
        }
        .at(now_ms),
        (None, Some(naming)) => NameChange::Request { change, naming }.at(now_ms),
        (None, None) => change.at(now_ms),
    }
}

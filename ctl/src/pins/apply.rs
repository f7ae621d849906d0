//! `apply`: makes the cluster's pins match a file.

use super::{
    Change, Request,
    args::{ChangeArgs, PruneArgs},
    delete, export,
    file::{self, Entry, MAX_PINS},
    output, poll, request, request_for, send, typed_request,
};
use crate::{
    api::Api,
    error::Failure,
    manifest,
    output::{Format, names, note, print},
};
use mooncake_model_files::files_lock;
use mooncake_proto::{
    api::{
        ConfirmPin, Lock, MODEL_SCHEME, PinApplied, PinOutcome, PinRequest, PinSpec, PinTeam, PinView,
        VersionRequest,
    },
    catalog::is_commit,
    digest::Digest,
    ids::{ModelRef, NodeId},
    names::is_fingerprint,
    text::cut,
};
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

/// What a dry run would have changed so far. The masters do not remember it.
#[derive(Default)]
struct Planned {
    /// Each version's pin, its size in bytes and, if that is known here, the digest of its manifest.
    versions: BTreeMap<ModelRef, (String, u64, Option<Digest>)>,
    /// The number of pins that the caller can see, plus those that the dry run would have created.
    pins: usize,
    /// The nodes that would get a new copy of each version.
    copies: BTreeMap<ModelRef, BTreeSet<NodeId>>,
}

impl Planned {
    /// Returns the bytes of the new copies on each node, not counting the version `except`.
    fn bytes(&self, except: Option<&ModelRef>) -> BTreeMap<String, u64> {
        let mut bytes = BTreeMap::new();
        for (model, nodes) in self.copies.iter().filter(|(model, _)| Some(*model) != except) {
            for node in nodes {
                *bytes.entry(node.to_string()).or_default() += self.versions[model].1;
            }
        }
        bytes
    }
}

/// Applies the file. A pin whose source or settings are refused does not hold up the others, but nothing is pruned
/// then.
pub(crate) async fn run(
    api: &Api,
    path: &Path,
    prune: PruneArgs,
    change: ChangeArgs,
    format: Format,
) -> Result<(), Failure> {
    let entries = file::read(path)?;
    let unlisted = match prune.prune {
        true => unlisted(api, &entries, prune.yes).await?,
        false => Vec::new(),
    };
    let (mut results, mut refused, mut planned) = (Vec::new(), Vec::new(), Planned::default());
    if change.dry_run {
        planned.pins = api.pins().await?.pins.len();
    }
    for entry in entries {
        match apply(api, &entry, change, &mut planned).await {
            Ok(applied) => results.push(applied),
            Err(error @ Failure::Unreachable(_)) => return Err(error),
            Err(error) => {
                error.print_about(&format!("pin {}", entry.name));
                refused.push(entry.name);
            }
        }
    }
    let mut deleted = Vec::new();
    let outcome = match refused.is_empty() {
        true => delete_all(api, &unlisted, change.dry_run, &mut deleted).await,
        false => {
            let pruning = if unlisted.is_empty() {
                ""
            } else {
                ". Nothing was pruned"
            };
            Err(Failure::Usage(format!(
                "not applied: {}{pruning}",
                names(refused)
            )))
        }
    };
    show(&results, &deleted, change.dry_run, format);
    outcome?;
    for (applied, _) in &results {
        crate::watch::check_fit(&format!("pin {}", applied.pin.name), applied.fit.as_ref())?;
    }
    let all = async {
        for (applied, did) in results.into_iter().filter(|_| change.watch) {
            poll(api, applied.pin, did).await?;
        }
        Ok(())
    };
    api.within_max_wait("a pin of the file", all).await
}

async fn apply(
    api: &Api,
    entry: &Entry,
    change: ChangeArgs,
    planned: &mut Planned,
) -> Result<(PinApplied, Change), Failure> {
    let settings = entry.args.settings(PinSpec::default())?;
    let (mut request, earlier, confirms) = entry_request(api, entry, change.dry_run).await?;
    request.pin.settings = settings;
    request.pin.planned_bytes = planned.bytes(None);
    let rehearsal = change.dry_run.then(|| request.pin.clone());
    let spec = request.pin.manifest.as_ref().filter(|_| change.dry_run);
    let digest = spec.and_then(|spec| manifest::check(spec).ok());
    // The request has these fields only if their values change.
    let pin = &request.pin;
    let options = json!({"keep_last_copy": pin.keep_last_copy, "max_reloading": pin.max_reloading, "min_ready": pin.min_ready});
    let (mut applied, did) = send(api, request, change).await?;
    if confirms {
        let confirmation = ConfirmPin {
            version: Some(applied.pin.wanted().model_ref.clone()),
            if_generation: Some(applied.pin.generation),
        };
        if !change.dry_run {
            api.confirm_pin(&entry.name, &confirmation).await?;
        }
        note(format!(
            "pin {}: the file confirms the backup's version, so its links move there",
            entry.name
        ));
        applied.outcome = PinOutcome::Updated;
    }
    if entry.lock.as_ref().is_some_and(|text| !Lock::is_bound(text)) {
        note(format!(
            "warning: the lock of pin {} does not name its source, so an empty cluster refuses it once the source has moved. \
             Run `mooncakectl pin export` again",
            entry.name
        ));
    }
    if let Some(mut request) = rehearsal {
        for difference in earlier
            .iter()
            .flat_map(|old| differences(old, &applied.pin, &options))
        {
            note(format!("pin {}: {difference}", entry.name));
        }
        let is_new = applied.outcome == PinOutcome::Created;
        if is_new && planned.pins >= MAX_PINS {
            return Err(Failure::usage(format!(
                "the cluster would have {MAX_PINS} pins, which is the limit. Delete unused ones"
            )));
        }
        let version = applied.pin.wanted();
        let (model, size) = (&version.model_ref, version.total_size_bytes);
        let is_new_version = !planned.versions.contains_key(model);
        let (other, other_size, other_digest) =
            planned
                .versions
                .entry(model.clone())
                .or_insert((entry.name.clone(), size, digest));
        if size != *other_size || digest.zip(*other_digest).is_some_and(|(a, b)| a != b) {
            return Err(Failure::usage(format!(
                "pin {other} keeps {model} with other content. Use another revision"
            )));
        }
        planned.pins += usize::from(is_new);
        if !is_new_version {
            // An earlier pin in the file has the same version, so the first response counted its size twice on the
            // nodes that both pins select. Repeat the dry run without that version in the planned bytes.
            (request.dry_run, request.planned_bytes) = (true, planned.bytes(Some(model)));
            applied.fit = api.apply_pin(&request).await?.fit;
        }
        let receiving = applied.fit.iter().flat_map(|fit| fit.receiving_nodes.clone());
        planned.copies.entry(model.clone()).or_default().extend(receiving);
        if applied
            .fit
            .as_ref()
            .is_some_and(|fit| !fit.receiving_nodes.is_empty() || fit.fitting_nodes < fit.nodes)
        {
            for line in crate::output::fit_lines(applied.fit.as_ref()).lines() {
                let line = Vec::from_iter(line.split_whitespace()).join(" ");
                note(format!("pin {}: {line}", entry.name));
            }
        }
    }
    Ok((applied, did))
}

/// Returns the entry's request without its settings, the pin as it is now, and whether a restored pin must be confirmed
/// afterwards. If the pin keeps its version, no source is read, and the request names no version.
async fn entry_request(
    api: &Api,
    entry: &Entry,
    dry_run: bool,
) -> Result<(Request, Option<PinView>, bool), Failure> {
    let Entry {
        name,
        source,
        lock,
        args,
    } = entry;
    let mut wanted = typed_request(source, args);
    let value = lock.as_ref().map(|text| Lock::value(text, &wanted.source));
    let value = value.transpose().map_err(Failure::usage)?;
    wanted.lock = value.map(Into::into);
    let kept = api.find_pin(name).await?.filter(|details| {
        let step = export::latest(details).and_then(|it| it.step);
        keeps_version(export::request_of(details), wanted) && args.step.is_none_or(|new| Some(new) == step)
    });
    if let Some(details) = kept {
        let confirms = details.rollout.unconfirmed.is_some() && !args.hold;
        let (mut bare, is_held) = (PinRequest::default(), details.rollout.held);
        bare.name.clone_from(name);
        let (mut request, pin) =
            request_for(api, (bare, Vec::new()), Some(details), None, args, None).await?;
        (request.pin.base, request.pin.step) = (None, None);
        // As in a request with a source, an entry without `hold` promotes a held update.
        request.pin.hold = (is_held || args.hold).then_some(args.hold);
        return Ok((request, pin, confirms));
    }
    // A pin that was exported without a stored request has its revision as the lock. A revision that the user chose
    // proves nothing about the files.
    let is_derived = |lock: &str| is_commit(lock) || is_fingerprint(lock);
    if let Some(lock) = value.filter(|lock| args.model.revision.as_deref() == Some(lock) && !is_derived(lock))
    {
        return Err(Failure::usage(format!(
            "the lock {} is only a name, so nothing shows that the source still has the exported files. If you know that it has, remove `lock`",
            cut(lock)
        )));
    }
    let (mut request, pin) = request(api, name, Some(source), args, dry_run).await?;
    match (value, &request.pin.manifest) {
        (Some(lock), Some(manifest)) => {
            let actual = files_lock(manifest);
            // A pin without a stored request is locked to its revision.
            if lock != actual && manifest.revision.as_deref() != Some(lock) {
                return Err(lock_mismatch(&source.to_string_lossy(), &actual, lock));
            }
        }
        _ => request.pin.lock.clone_from(lock),
    }
    Ok((request, pin, false))
}

/// Whether the pin keeps its version without reading the source. That is the case if the entry repeats the stored
/// request, and it has a lock, its source is unversioned, or it names a staged version.
fn keeps_version(stored: VersionRequest, mut wanted: VersionRequest) -> bool {
    if wanted.lock.is_some() {
        // An exported file lacks these two fields, so take them from the stored request.
        wanted.omitted = wanted.omitted.or(stored.omitted.clone());
        wanted.lacks_signature = stored.lacks_signature;
    } else if stored.is_unversioned {
        wanted.lock.clone_from(&stored.lock);
    } else if !stored.source.starts_with(MODEL_SCHEME) {
        return false;
    }
    wanted.is_unversioned = stored.is_unversioned;
    wanted == stored
}

fn lock_mismatch(source: &str, actual: &str, lock: &str) -> Failure {
    Failure::usage(format!(
        "{source} now resolves to {actual}, not to the lock {}. To take the files that it has now, remove `lock`",
        cut(lock)
    ))
}

/// Describes what an update changes. `options` has the new values of the settings that a [`PinView`] lacks.
fn differences(old: &PinView, new: &PinView, options: &Value) -> Vec<String> {
    let [old, new] = [old, new].map(|pin| {
        let mut fields = json!(pin.settings);
        fields["version"] = pin.wanted().model_ref.to_string().into();
        fields
    });
    let fields = [&new, options].into_iter().filter_map(Value::as_object).flatten();
    let changed = fields.filter(|(name, value)| old[name] != **value);
    Vec::from_iter(changed.map(|(name, value)| match &old[name] {
        Value::Null => format!("{name} would become {value}"),
        before => format!("{name} would change from {before} to {value}"),
    }))
}

/// Returns the pin if it may be pruned: it still exists, has no owner, and belongs to the token's team if the token is
/// scoped.
async fn prunable(api: &Api, name: &str) -> Result<Option<PinView>, Failure> {
    let Some(details) = api
        .find_pin(name)
        .await?
        .filter(|details| details.owner.is_none())
    else {
        return Ok(None);
    };
    if details.team == Some(PinTeam::Shared) {
        note(format!(
            "pin {name} is not pruned, because a token with a different model scope created it"
        ));
    }
    Ok(details
        .team
        .is_none_or(|team| team == PinTeam::Own)
        .then_some(details.pin))
}

/// Returns the pins to prune because the file does not list them. A scoped token sees only the pins in its scope.
async fn unlisted(api: &Api, entries: &[Entry], is_confirmed: bool) -> Result<Vec<String>, Failure> {
    let pins = Vec::from_iter(api.pins().await?.pins.into_iter().map(|details| details.pin));
    let is_listed = |pin: &PinView| entries.iter().any(|entry| entry.name == pin.name);
    let mut unlisted = Vec::new();
    for pin in pins.iter().filter(|pin| !is_listed(pin)) {
        unlisted.extend(prunable(api, &pin.name).await?.map(|pin| pin.name));
    }
    if !is_confirmed && !unlisted.is_empty() && !pins.iter().any(is_listed) {
        return Err(Failure::usage(format!(
            "the file lists none of the existing pins, so --prune would delete all of these: {}. Nothing was changed. \
             Check the file and the endpoint, or pass --yes",
            names(unlisted)
        )));
    }
    Ok(unlisted)
}

async fn delete_all(
    api: &Api,
    names: &[String],
    dry_run: bool,
    deleted: &mut Vec<PinView>,
) -> Result<(), Failure> {
    for name in names {
        // Hashing can take hours, and the pin may have been replaced meanwhile.
        if let Some(pin) = prunable(api, name).await? {
            deleted.push(if dry_run { pin } else { delete(api, pin).await? });
        }
    }
    Ok(())
}

fn show(results: &[(PinApplied, Change)], deleted: &[PinView], dry_run: bool, format: Format) {
    #[derive(serde::Serialize)]
    #[serde(untagged)]
    enum Row<'a> {
        Applied(&'a PinApplied),
        Deleted(Value),
    }
    let applied = results.iter().map(|(applied, _)| applied);
    let row =
        |pin| Row::Deleted(json!({"outcome": "deleted", "dry_run": dry_run, "pin": pin, "warnings": []}));
    let rows = Vec::from_iter(applied.clone().map(Row::Applied).chain(deleted.iter().map(row)));
    print(format, &rows, |_| {
        let deleted = deleted.iter().map(|pin| output::change(pin, "deleted", dry_run));
        applied.map(output::outcome).chain(deleted).collect()
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_is_not_read_again_for_the_same_request_if_locked_or_unversioned() {
        let request = |source: &str, lock: Option<&str>, is_unversioned| {
            let request = VersionRequest {
                source: source.into(),
                lock: lock.map(Into::into),
                is_unversioned,
                ..VersionRequest::default()
            };
            request.without_secrets()
        };
        for (is_unversioned, source, lock, is_kept) in [
            (false, "https://h/m?a", Some("1"), true),
            (false, "https://h/m", Some("1"), true),
            (false, "https://h/m?b", Some("1"), false),
            (false, "https://h/m?a", Some("2"), false),
            (false, "https://h/m?a", None, false),
            (true, "https://h/m?a", None, true),
            (true, "https://h/m?b", None, false),
            (true, "https://h/m", None, false),
        ] {
            let stored = request("https://h/m?a", Some("1"), is_unversioned);
            assert_eq!(
                keeps_version(stored, request(source, lock, false)),
                is_kept,
                "{source} {lock:?}"
            );
        }
    }
}

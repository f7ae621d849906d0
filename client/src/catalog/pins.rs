//! The links `ROOT/pins/NAME/current`. They are relative, so they work wherever the root is mounted.

use super::{links, signed_links::SignedLinks};
use crate::store::{LocalCopy, Store};
use anyhow::Context;
use mooncake_proto::{ids::ModelRef, names::Entry, pb::session as pb};
use std::{collections::BTreeSet, fs, io, path::Path, sync::Arc};

const DIR: &str = "pins";
const LINK: &str = "current";
const TO_ROOT: &str = "../..";

/// Whether the model's directory would be below a pin's link.
pub(crate) fn is_reserved(model: &ModelRef) -> bool {
    model.provider == DIR && model.revision == LINK
}

/// Updates the links and records them in `versions`. Without a policy, only dangling links are removed.
pub(super) fn update(
    store: &Store,
    policy: Option<&pb::Policy>,
    signed: Option<&SignedLinks>,
    versions: &mut [Entry],
) -> Vec<anyhow::Error> {
    let dir = store.root().join(DIR);
    let pins = policy.map_or(&[][..], |policy| &policy.pins);
    let names: BTreeSet<_> = links::names(&dir)
        .chain(pins.iter().map(|pin| pin.name.clone()))
        .collect();
    if let Some(signed) = signed {
        signed.retain(pins);
    }
    let mut errors = Vec::new();
    for name in names.into_iter().filter(|name| links::is_plain(name)) {
        let path = dir.join(&name).join(LINK);
        let pin = pins.iter().find(|pin| pin.name == name);
        let deleted = pin.is_none() && policy.is_some_and(|policy| !policy.inherited_pins.contains(&name));
        let wanted = pin.and_then(|pin| {
            let (copy, version) = staged(store, pin, versions)?;
            let is_linked = target(&path, versions).is_some_and(|at| versions[at].path == version.path);
            (is_linked || signed.is_none_or(|signed| signed.allows(pin, &copy))).then_some(version)
        });
        let result = match wanted {
            Some(version) => make_way(store, &path, versions)
                .and_then(|()| links::link(&path, &Path::new(TO_ROOT).join(&version.path))),
            None if path.is_symlink() && (deleted || target(&path, versions).is_none()) => {
                links::remove(&path, &dir)
            }
            None => Ok(()),
        };
        errors.extend(result.with_context(|| format!("the link of pin {name}")).err());
        if let Some(index) = target(&path, versions) {
            versions[index].version.pins.push(name);
        }
    }
    errors
}

/// Quarantines a file or directory that is in place of a pin's link. Copying the store with links followed leaves one,
/// which would serve its old version forever.
fn make_way(store: &Store, link: &Path, versions: &[Entry]) -> io::Result<()> {
    let holds_model = || (versions.iter()).any(|version| store.root().join(&version.path).starts_with(link));
    if link.symlink_metadata().is_ok_and(|meta| !meta.is_symlink()) && !holds_model() {
        let moved_to = store.quarantine(link)?;
        tracing::warn!(
            ?link,
            ?moved_to,
            "a pin's link had been replaced by a file or directory"
        );
    }
    Ok(())
}

fn staged<'a>(
    store: &Store,
    pin: &pb::PinLink,
    versions: &'a [Entry],
) -> Option<(Arc<LocalCopy>, &'a Entry)> {
    let copy = store.find(&pin.model.clone()?.into())?;
    let usable =
        copy.manifest_digest().as_bytes()[..] == pin.manifest_digest[..] && copy.final_path().is_dir();
    let version = versions
        .iter()
        .find(|v| usable && v.intact && v.model == *copy.model())?;
    Some((copy, version))
}

fn target(link: &Path, versions: &[Entry]) -> Option<usize> {
    let target = fs::read_link(link).ok()?;
    let path = target.strip_prefix(TO_ROOT).ok()?;
    versions.iter().position(|version| version.path == path)
}

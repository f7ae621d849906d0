//! The keys of `--trusted-key`, and which of them apply to a model.

use super::{
    Location, hub_url,
    prefixes::{ALLOW_FLAG, Prefixes},
};
use crate::task::TaskFailure;
use mooncake_model_files::signature::{Key, MAX_KEY_FILE_BYTES, REFUSAL, Signature};
use mooncake_proto::failure::Code;
use mooncake_runtime::input;
use std::{fmt::Display, path::Path};

/// Each key, and the sources that it is limited to.
#[derive(Debug, Default)]
pub(crate) struct Trust(Vec<(Key, Option<Prefixes>)>);

/// The failure for a model that this node refuses to stage because of its signature.
pub(crate) fn refusal(why: impl Display) -> TaskFailure {
    let message = format!("{REFUSAL}: {why}");
    TaskFailure::fatal(Code::SignatureRefused, message)
}

impl Trust {
    /// Parses values of the form `[PREFIX=]FILE`, and reads the keys in each file.
    pub(super) fn parse(values: &[String]) -> Result<Self, String> {
        let mut keys = Vec::new();
        for value in values {
            let wrong = |why: String| format!("--trusted-key '{value}': {why}");
            let (prefix, file) = match value.rsplit_once('=').filter(|_| !Path::new(value).exists()) {
                Some((prefix, file)) => (Some(parse_prefix(prefix.trim()).map_err(wrong)?), file.trim()),
                None => (None, value.as_str()),
            };
            let file = input::expand_home(file.into()).map_err(wrong)?;
            let text = input::read_text(&file, MAX_KEY_FILE_BYTES);
            let found = text.and_then(|text| Key::from_pem(&file, &text)).map_err(wrong)?;
            keys.extend(found.into_iter().map(|key| (key, prefix.clone())));
        }
        Ok(Self(keys))
    }

    pub(crate) fn is_required(&self) -> bool {
        !self.0.is_empty()
    }

    /// Every key, whatever it is limited to.
    pub(crate) fn keys(&self) -> Vec<&Key> {
        self.0.iter().map(|(key, _)| key).collect()
    }

    /// The key that made the signature, among those that apply to `origin`: the source of one of the model's files,
    /// or empty if that is not known.
    pub(crate) fn signer(&self, signature: &Signature, origin: &str) -> Result<&Key, TaskFailure> {
        let location = Location::parse(origin).ok();
        let covers =
            |prefix: &Prefixes| match location.clone().map(|at| hub_url::recognize(at, prefix, false)) {
                Some(Location::Url(url)) => prefix.allows_url(&url),
                Some(Location::Path(path)) => prefix.allows_as_written(&path),
                None => false,
            };
        let keys = self
            .0
            .iter()
            .filter(|(_, prefix)| prefix.as_ref().is_none_or(covers));
        signature.signer(&Vec::from_iter(keys.map(|(key, _)| key))).or_else(|_| {
            let key = signature.signer(&self.keys()).map_err(refusal)?;
            Err(refusal(match &location {
                Some(location) => format!(
                    "the key {key} is not trusted for {location}. Use a source that the key's prefix covers"
                ),
                None => format!(
                    "the key {key} is trusted only for a prefix, and the masters name no source. Upgrade them, or \
                     distribute the model from its source again"
                ),
            }))
        })
    }
}

fn parse_prefix(prefix: &str) -> Result<Prefixes, String> {
    if !prefix.starts_with('/') && !prefix.contains("://") {
        return Err("write FILE, or PREFIX=FILE with a URL prefix or an absolute path".into());
    }
    // Listings name a local file by its resolved path.
    let resolved = Path::new(prefix).canonicalize().ok();
    let prefixes = Vec::from_iter(
        [prefix]
            .into_iter()
            .chain(resolved.as_deref().and_then(Path::to_str)),
    );
    Prefixes::parse(&prefixes).map_err(|why| why.replacen(ALLOW_FLAG, "the prefix", 1))
}

//! The local files of a push, their name in the cluster, and the base that deltas refer to.

use crate::{
    api::Api,
    checkpoint,
    digest_cache::DigestCache,
    error::Failure,
    manifest,
    options::{FilterArgs, ModelArgs},
    output::note,
};
use mooncake_codec::{Format, Tensors};
use mooncake_model_files::{Filter, LocalFile, Weights};
use mooncake_proto::{
    api::{HUB_PROVIDER, MAX_BASE_FILES, ManifestSpec, PUSH_SOURCE, PinView},
    digest::Digest,
    scope::matches_model,
};
use rayon::prelude::*;
use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, BufReader},
    path::Path,
    sync::{Arc, OnceLock},
};
use url::Url;

/// Chooses the model id if the user gave none. `None` means that the directory's name is used.
pub(super) async fn default_model_id(
    api: &Api,
    path: &Path,
    pin: Option<&str>,
    existing: Option<&PinView>,
) -> Result<Option<String>, Failure> {
    // Reuse the pin's model id only if it is neither a hub's nor another team's. Otherwise callers that ask for the
    // original model would get this fine-tune.
    let limits = api.whoami().await?.limits;
    let is_own = |id: &str| {
        let mut patterns = limits.scope.iter().flat_map(|scope| &scope.models);
        limits.team.is_none()
            || patterns.any(|own| matches_model(own, id) && !limits.shared_models.contains(own))
    };
    let latest = existing.map(|pin| &pin.wanted().model_ref);
    if let Some(model) = latest.filter(|model| model.provider != HUB_PROVIDER && is_own(&model.model_id)) {
        return Ok(Some(model.model_id.clone()));
    }
    let Some(team) = limits.team else {
        return Ok(pin.map(str::to_owned));
    };
    let name = match pin {
        Some(pin) => pin.to_owned(),
        None => manifest::list(path, Filter::default(), &ModelArgs::default())?.name,
    };
    Ok(Some(format!("{team}/{name}")))
}

/// Returns the file selection options, extended to omit what only a trainer needs. An optimizer's state is twice as
/// large as the weights.
pub(super) fn selection(
    path: &Path,
    filter: &FilterArgs,
    weights: Option<Weights>,
) -> (FilterArgs, Option<Weights>) {
    let mut filter = filter.clone();
    if !filter.include.is_empty() {
        return (filter, weights);
    }
    let skipped = checkpoint::beside_final_model(path);
    let is_trained = checkpoint::is_checkpoint(path) || !skipped.is_empty();
    if !skipped.is_empty() {
        note(format!("pushing the final model, without {}", skipped.join(", ")));
    }
    filter.exclude.extend(skipped);
    (filter, weights.or("auto".parse().ok().filter(|_| is_trained)))
}

/// The files of a manifest, by their path in it.
pub(crate) struct Files(BTreeMap<String, LocalFile>);

impl Files {
    /// Replaces the manifest's local URLs with `push://`.
    pub(crate) fn take(manifest: &mut ManifestSpec) -> Self {
        let mut files = BTreeMap::new();
        for spec in manifest.files.iter_mut().flatten() {
            let url = spec.download_url.as_deref().and_then(|url| Url::parse(url).ok());
            let Some(real) = url
                .filter(|url| url.scheme() == "file")
                .and_then(|url| url.to_file_path().ok())
            else {
                continue;
            };
            spec.download_url = Some(PUSH_SOURCE.into());
            let file = LocalFile {
                path: spec.path.clone().unwrap_or_default(),
                size_bytes: spec.size_bytes.unwrap_or_default(),
                modified: fs::metadata(&real).and_then(|meta| meta.modified()).ok(),
                real,
            };
            files.insert(file.path.clone(), file);
        }
        Self(files)
    }

    /// Lists the files in `--base-dir`. Does blocking I/O.
    pub(super) fn of_base(path: &Path) -> Result<Self, Failure> {
        let tree = mooncake_model_files::walk(path, Filter::default(), |_| true)
            .map_err(|why| Failure::usage(format!("cannot use --base-dir: {why}")))?;
        Ok(Self(
            tree.files
                .into_iter()
                .map(|file| (file.path.clone(), file))
                .collect(),
        ))
    }

    /// See [`checkpoint::mistake`].
    pub(super) fn mistake(&self) -> Option<String> {
        checkpoint::mistake(&self.0)
    }

    pub(super) fn get(&self, path: &str) -> Option<&LocalFile> {
        self.0.get(path)
    }

    /// Fails if any file's size or modification time has changed. Does blocking I/O.
    pub(super) fn check_unchanged(&self) -> Result<(), Failure> {
        self.0.values().try_for_each(check_unchanged)
    }
}

/// Fails if the file's size or modification time has changed. The seed finds any other change by its checksum. Does
/// blocking I/O.
pub(super) fn check_unchanged(file: &LocalFile) -> Result<(), Failure> {
    let now = fs::metadata(&file.real).map_err(|error| unreadable(file, &error))?;
    match (now.len(), now.modified().ok()) == (file.size_bytes, file.modified) {
        true => Ok(()),
        false => Err(Failure::usage(format!(
            "{} changed during the push. Stop all writes to the directory, then push it again",
            file.real.display()
        ))),
    }
}

pub(super) fn unreadable(file: &LocalFile, error: &io::Error) -> Failure {
    Failure::usage(format!(
        "cannot read {}: {error}. Keep the files in place until the push has finished",
        file.real.display()
    ))
}

/// Reads the file's tensor layout, or returns `None` if the codec does not understand its format. Does blocking I/O.
pub(super) fn tensors(file: &LocalFile) -> Option<Tensors> {
    let mut reader = BufReader::new(File::open(&file.real).ok()?);
    Tensors::read(&file.path, file.size_bytes, &mut reader).ok()
}

/// The weights in `--base-dir`, each with its SHA-256.
#[derive(Clone)]
pub(crate) struct Base(Arc<OnceLock<Vec<(LocalFile, Digest)>>>);

impl Base {
    /// Hashes the weight files in the background. A file that cannot be hashed is simply not used as a base.
    pub(super) fn hash(files: &Files) -> Self {
        let weights = files.0.values().filter(|file| Format::of(&file.path).is_some());
        let files = Vec::from_iter(weights.take(MAX_BASE_FILES).cloned());
        let base = Self(Arc::default());
        let result = base.0.clone();
        std::thread::spawn(move || {
            let cache = DigestCache::of_user();
            let hashed = files.into_par_iter().filter_map(|file| {
                let digest = manifest::hash(&file, cache.as_ref(), &|_| ()).ok()?;
                Some((file, digest))
            });
            let _ = result.set(hashed.collect());
        });
        base
    }

    /// Returns the files and their digests. Blocks until they are hashed.
    pub(super) fn files(&self) -> &[(LocalFile, Digest)] {
        self.0.wait()
    }
}

//! `distribute`: creates a job from a source URL, a local path or a manifest.

mod args;
mod document;
pub(crate) mod targets;

pub(crate) use args::{DistributeArgs, EXAMPLES};

use crate::{
    api::Api,
    error::Failure,
    manifest, models,
    options::{FilterArgs, ModelArgs},
    output::{self, Format},
    signature::{self, Detached},
    watch,
};
use mooncake_model_files::{Filter, Tree, Weights, derive_revision};
use mooncake_proto::{
    api::{JobPolicy, JobPreview, MODEL_SCHEME, ManifestJob, ManifestSpec, SourceJob, Warning},
    ids::{JobId, ModelRef, NodeId},
    manifest::SIGNATURE_FILE,
};
use std::{path::Path, time::Duration};
use tokio::time::timeout;

/// The model size from which hashing takes long enough that a faster source is suggested.
const LONG_HASH_BYTES: u64 = 2 << 30;
/// How long that suggestion may delay the hashing.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// A SOURCE argument, and the options that select its files and name it.
pub(crate) struct Input<'a> {
    pub what: &'a Path,
    pub model: &'a ModelArgs,
    pub filter: &'a FilterArgs,
    pub weights: Option<&'a Weights>,
    pub signature: Option<&'a Detached>,
    pub dry_run: bool,
}

impl Input<'_> {
    /// Returns the source's URL, which a node lists or which names a staged version. Returns `None` for a local path.
    pub(crate) async fn url(&self, api: &Api) -> Result<Option<String>, Failure> {
        let Some(text) = self.what.to_str().filter(|_| !self.what.exists()).map(str::trim) else {
            return Ok(None);
        };
        let url = text.contains("://").then(|| text.to_owned());
        let name = match url {
            Some(_) => text.strip_prefix(MODEL_SCHEME).filter(|name| !name.contains('?')),
            None => Some(text).filter(|name| name.contains('@') && !name.starts_with(['/', '.'])),
        };
        let staged = match name {
            Some(name) => models::staged_source(api, name).await?,
            None => None,
        };
        let Some(source) = staged.or(url) else {
            return Ok(None);
        };
        reject_local_options(self)?;
        // In `hf download`, `--revision` selects a revision. Here it would only give that name to the content of
        // `main`.
        if mooncake_proto::source::hub_name(&source).is_some_and(|name| !name.contains('@'))
            && self.model.revision.is_some()
        {
            return Err(Failure::usage(
                "--revision only names the stored model. Choose what to download with hf://ORG/NAME@REVISION",
            ));
        }
        manifest::filter(self.filter)?;
        Ok(Some(source))
    }

    fn filter(&self, patterns: &FilterArgs) -> Result<Filter, Failure> {
        Ok(manifest::filter(patterns)?
            .with_weights(self.weights.cloned())
            .with_details(self.dry_run))
    }

    /// The manifest of a local path and the warnings about its files, or the manifest in a JSON document.
    pub(crate) async fn manifest(&self, api: &Api) -> Result<(Option<ManifestSpec>, Vec<Warning>), Failure> {
        if !document::is_document(self.what)? {
            let (manifest, warnings) = hash_local(api, self, None).await?;
            return Ok((Some(manifest), warnings));
        }
        reject_local_options(self)?;
        Ok((document::read(api, self).await?.manifest, Vec::new()))
    }
}

pub(crate) async fn run(api: &Api, args: &DistributeArgs, format: Format) -> Result<(), Failure> {
    let signature = args.signature.as_deref().map(Detached::read).transpose()?;
    let base = models::find_base(api, args.base.as_deref()).await?;
    let input = Input {
        what: &args.what,
        model: &args.model,
        filter: &args.filter,
        weights: args.weights.as_ref(),
        signature: signature.as_ref(),
        dry_run: args.dry_run,
    };
    match input.url(api).await? {
        Some(url) => {
            models::note_pending_source(api, &url).await;
            from_source(api, args, &url, (&input, base), format).await
        }
        None => from_path(api, args, &input, base, format).await,
    }
}

async fn from_source(
    api: &Api,
    args: &DistributeArgs,
    source: &str,
    (input, base): (&Input<'_>, Option<ModelRef>),
    format: Format,
) -> Result<(), Failure> {
    let id = args.job_id.clone().unwrap_or_else(JobId::generate);
    let mut request = source_job(args, source, input)?;
    (request.job_id, request.base) = (Some(id.to_string()), base);
    if output::is_live() {
        output::note("listing the source");
    }
    if args.dry_run {
        let preview: JobPreview = api.create_source_job(&request).await?;
        output::print(format, &preview, output::preview);
        return crate::watch::check_fit("the model", preview.fit.as_ref());
    }
    let response = api.create_source_job(&request).await;
    watch::created(api, &id, response, args.watch, format).await
}

fn source_job(args: &DistributeArgs, source: &str, input: &Input<'_>) -> Result<SourceJob, Failure> {
    let selector = targets::selector(args)?;
    if selector.is_none() && args.to.is_empty() {
        return Err(targets::missing());
    }
    let mut request = SourceJob {
        source: source.into(),
        ..SourceJob::default()
    };
    (request.include, request.exclude) = (args.filter.include.clone(), args.filter.exclude.clone());
    (request.keep_metadata, request.model) = (args.filter.keep_metadata, args.model.name());
    request.weights = input.weights.map(Weights::to_string);
    request.signature = input.signature.map(|signature| signature.text.clone());
    request.seed_node_id = args.seed.as_ref().map(NodeId::to_string);
    request.target_nodes = selector
        .is_none()
        .then(|| args.to.iter().map(NodeId::to_string).collect());
    (request.selector, request.count, request.seeds) = (selector, args.count, args.seeds);
    request.policy = policy(args.max_attempts, args.deadline, None);
    (request.priority, request.dry_run) = (args.priority, args.dry_run);
    Ok(request)
}

/// Suggests a `file://` source if hashing here will take long, and a node can list the path.
async fn suggest_file_url(api: &Api, args: &DistributeArgs, input: &Input<'_>, tree: &Tree) -> Option<()> {
    // The digest cache is consulted only for a model that is large enough.
    let size_bytes: u64 = tree.files.iter().map(|file| file.size_bytes).sum();
    if size_bytes < LONG_HASH_BYTES || args.model.url_prefix.is_some() {
        return None;
    }
    let bytes = Some(manifest::unhashed_bytes(tree)).filter(|bytes| *bytes >= LONG_HASH_BYTES)?;
    let url = url::Url::from_file_path(std::path::absolute(input.what).ok()?).ok()?;
    let mut probe = source_job(args, url.as_str(), input).ok()?;
    // Drop the model's name from the probe. If it named a stored version, the node would read every byte to compare
    // them.
    (probe.job_id, probe.model, probe.dry_run) =
        (Some(JobId::generate().to_string()), Default::default(), true);
    let _: JobPreview = timeout(PROBE_TIMEOUT, api.create_source_job(&probe))
        .await
        .ok()?
        .ok()?;
    output::note(format!(
        "hashing {}. A node can read this path, so the source {url} would be two to three times as fast. That gives the version \
         another revision, and no SHA-256 checksums",
        output::bytes(bytes)
    ));
    Some(())
}

async fn from_path(
    api: &Api,
    args: &DistributeArgs,
    input: &Input<'_>,
    base: Option<ModelRef>,
    format: Format,
) -> Result<(), Failure> {
    let is_document = document::is_document(&args.what)?;
    let mut request = ManifestJob::default();
    if is_document {
        reject_local_options(input)?;
        request = document::read(api, input).await?;
    }
    let id = args.job_id.clone().or_else(|| request.job_id.take().map(JobId));
    targets::set(args, &mut request)?;
    // Skip the check if the job has an id, because a rerun must find its job whichever nodes exist now.
    if !is_document && id.is_none() {
        targets::check_spelling(api, &request).await?;
    }
    let mut warnings = Vec::new();
    if !is_document {
        let (manifest, found) = hash_local(api, input, Some(args)).await?;
        (request.manifest, warnings) = (Some(manifest), found);
    }
    // If a request's own `model` differs from its manifest, the master reports it.
    if request.model.is_none() {
        request.model = request.manifest.as_ref().map(manifest::model_of);
    }
    let id = id.unwrap_or_else(JobId::generate);
    request.job_id = Some(id.to_string());
    request.policy = policy(args.max_attempts, args.deadline, request.policy);
    request.priority = args.priority.or(request.priority);
    request.incomplete = warnings
        .iter()
        .any(mooncake_model_files::is_broken)
        .then_some(true);
    (request.seeds, request.base, request.dry_run) = (args.seeds, base, args.dry_run.then_some(true));
    if args.dry_run {
        let preview: JobPreview = api.create_manifest_job(&request).await?;
        // Only the JSON gets the local warnings, because they have already been printed as text.
        let mut whole = preview.clone();
        whole.warnings.extend(warnings);
        output::print(format, &whole, |_| output::preview(&preview));
        return crate::watch::check_fit("the model", preview.fit.as_ref());
    }
    let created = api.create_manifest_job(&request).await.map_err(Failure::from);
    watch::created(api, &id, created, args.watch, format).await
}

fn reject_local_options(args: &Input<'_>) -> Result<(), Failure> {
    if args.model.url_prefix.is_some() || args.model.chunk_size.is_some() {
        return Err(Failure::usage(
            "--url-prefix and --chunk-size apply only to a local directory or model file",
        ));
    }
    Ok(())
}

pub(crate) fn policy(
    max_attempts: Option<u32>,
    deadline: Option<Duration>,
    mut base: Option<JobPolicy>,
) -> Option<JobPolicy> {
    if max_attempts.is_some() || deadline.is_some() {
        let policy = base.get_or_insert_default();
        policy.max_attempts = max_attempts.or(policy.max_attempts);
        policy.deadline_s = deadline.map(|d| d.as_secs().max(1)).or(policy.deadline_s);
    }
    base
}

/// Lists and hashes a local path into a manifest. `job` is set only by `distribute`, which can suggest a faster source.
pub(crate) async fn hash_local(
    api: &Api,
    args: &Input<'_>,
    job: Option<&DistributeArgs>,
) -> Result<(ManifestSpec, Vec<Warning>), Failure> {
    let is_signed = args.signature.is_none()
        && args.what.join(SIGNATURE_FILE).is_file()
        && api.fleet().await?.requires_signatures;
    let filter = args.filter(args.filter)?.with_signature(is_signed);
    let mut tree = manifest::list(args.what, filter.clone(), args.model)?;
    if let Some(detached) = args.signature {
        detached.select(&filter, &mut tree)?;
    } else if is_signed {
        signature::drop_ignored(&filter, &mut tree);
    }
    output::warn(&tree.warnings);
    if let Some(job) = job {
        suggest_file_url(api, job, args, &tree).await;
    }
    let mut manifest = manifest::hash_tree(&tree, args.model)?;
    if let Some(detached) = args.signature {
        detached.attach(&mut manifest)?;
        // The version without the signature has different files, so the signed one needs its own derived revision.
        if let Some(derived) = manifest
            .revision
            .as_mut()
            .filter(|_| args.model.revision.is_none())
        {
            *derived = derive_revision([(derived.as_str(), &detached.text)]);
        }
    }
    Ok((manifest, tree.warnings))
}

//! Finds out whether a source still has the bytes of a sealed version. It is a download that keeps only the blocks' digests.

use super::{
    AllowList, Location, Shared, SourceConfig, backends,
    context::{Context, finished},
    file::SourceFile,
    sink::{BlockDigests, Sink},
};
use crate::{
    downlink::Downlink,
    store::LocalCopy,
    task::{TaskFailure, blocking},
};
use futures_util::FutureExt;
use mooncake_proto::{
    api::{ManifestSpec, SealedVersion},
    digest::Digest,
    failure::Code,
    manifest::{BlockMap, Manifest, Sources, ValidateOptions, root, validate_manifest},
};
use std::sync::Arc;
use tokio::task::JoinSet;

/// The inputs of one comparison.
pub(crate) struct Comparison {
    /// The source's files, as they were just listed.
    pub listed: ManifestSpec,
    pub version: SealedVersion,
    /// This node's copy of that version. Its digests let the comparison end at the first block that differs.
    pub copy: Option<Arc<LocalCopy>>,
    pub downlink: Downlink,
}

/// Reads each listed file once, and returns whether together they reproduce the version's seal.
pub(crate) async fn has_sealed_bytes(
    Comparison {
        listed,
        version,
        copy,
        downlink,
    }: Comparison,
    allow: AllowList,
    config: SourceConfig,
    shared: Arc<Shared>,
) -> Result<bool, TaskFailure> {
    let prepare = move || {
        let valid = validate_manifest(listed, ValidateOptions::default()).ok()?;
        let known = copy.map(|copy| Vec::from_iter((0..).map_while(|block| copy.sealed_digest(block))));
        Some((valid, known.filter(|digests| reproduces(version, digests))))
    };
    let Some(((manifest, sources, _), known)) = blocking(prepare).await? else {
        return Ok(false);
    };
    let blocks = BlockMap::new(&manifest, version.seal.block_size_bytes);
    let digests = Arc::new(BlockDigests::new(
        blocks,
        version.seal,
        known.unwrap_or_default(),
        downlink,
    ));
    let mut context = Context::new(
        &manifest,
        Sink::Digests(digests.clone()),
        allow,
        Arc::default(),
        config,
        shared,
    );
    context.sealed = true;
    match read_all(Arc::new(context), &manifest, &sources).await {
        Ok(()) => blocking(move || digests.all().is_some_and(|all| reproduces(version, &all))).await,
        Err(failure) if failure.is(Code::SourceChanged) => Ok(false),
        Err(failure) => Err(failure),
    }
}

fn reproduces(SealedVersion { manifest, seal }: SealedVersion, digests: &[Digest]) -> bool {
    root(seal.algorithm, seal.block_size_bytes, &manifest, digests) == seal.root
}

async fn read_all(context: Arc<Context>, manifest: &Manifest, sources: &Sources) -> Result<(), TaskFailure> {
    let files = manifest.files.iter().zip(&sources.0).enumerate();
    let mut running = JoinSet::new();
    for (index, (file, source)) in files.filter(|(_, (file, _))| file.size_bytes > 0) {
        let file = Arc::new(SourceFile {
            size_bytes: file.size_bytes,
            blocks: context.sink.blocks().of_file(index),
            ..SourceFile::named(&file.path, Location::parse(source)?)
        });
        while running.len() >= context.open_files() {
            finished(running.join_next().await.expect("not empty"))?;
        }
        let context = context.clone();
        running.spawn(async move { backends::open(&file.location)?.fetch(&context, &file).await }.boxed());
    }
    while let Some(result) = running.join_next().await {
        finished(result)?;
    }
    Ok(())
}

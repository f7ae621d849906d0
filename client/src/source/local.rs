//! Sources on this machine: `file://` and absolute paths.
//!
//! Guaranteed: the opened path is the one that was checked against the allow list. Every symbolic link is resolved
//! beforehand, and none is followed afterwards (without `openat2`, only the last component is protected against being
//! swapped). The file is regular, and has the declared size before and after the read. Not guaranteed: detecting a
//! change whose timestamps were reset, except by the checksum.

pub(super) mod batch;

use super::{
    AllowList, Location,
    backend::{self, Lister, Tree},
    context::{Context, finished},
    file::SourceFile,
    finished, hash, limits, provenance, shared, version,
};
use crate::task::{SourceFailure, TaskFailure, blocking};
use async_trait::async_trait;
use bytes::Bytes;
use futures_util::FutureExt;
use mooncake_model_files::{Entry, Filter};
use mooncake_proto::{failure::Code, manifest::BlockRange};
use mooncake_runtime::task::{spawn, spawn_blocking};
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags};
use std::{
    collections::VecDeque,
    fs::{File, Metadata},
    io,
    ops::Range,
    os::unix::fs::{FileExt, MetadataExt},
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};
use tokio::sync::{Semaphore, mpsc};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

/// A file or directory on this node.
pub(super) struct Local(pub(super) PathBuf);

#[async_trait]
impl backend::Backend for Local {
    async fn list(&self, lister: &Lister<'_>, filter: Filter) -> Result<Tree, SourceFailure> {
        let slot = shared::permit(&lister.shared.listings).await;
        let (path, allow, subject) = (self.0.clone(), lister.allow.clone(), lister.subject.clone());
        let cancel = CancellationToken::new();
        let _stop_walking = cancel.clone().drop_guard();
        let walk = blocking(move || {
            let _slot = slot;
            resolve(&allow, &subject, &path)?;
            let allowed = |real: &Path| {
                !cancel.is_cancelled()
                    && allow.allows_resolved(&path, real)
                    && allow.check_scope("", &real.to_string_lossy()).is_ok()
            };
            let tree = mooncake_model_files::walk(&path, filter, allowed)?;
            let largest = tree.files.iter().max_by_key(|file| file.size_bytes);
            let has_no_times = largest.is_some_and(|file| !time_shows_changes(&file.real, file.modified));
            Ok::<_, SourceFailure>((tree.listing(), tree, has_no_times))
        });
        let (listing, mut tree, has_no_times) = walk.await??;
        tree.warnings.extend(tree.hub_cache_warning(&lister.given));
        let entries = tree.files.into_iter().map(|file| Entry {
            path: file.path,
            size_bytes: file.size_bytes,
            checksum: Some(version::pin(&timestamp(file.modified))),
            url: url::Url::from_file_path(file.real)
                .expect("an absolute path")
                .into(),
        });
        Ok(Tree {
            provider: "local",
            model_id: tree.name,
            entries: entries.collect(),
            listing: Some(listing),
            warnings: tree.warnings,
            unversioned: has_no_times.then_some("the files' times may not change with their content"),
            ..Tree::default()
        })
    }

    async fn read(
        &self,
        lister: &Lister<'_>,
        file: &SourceFile,
        range: Range<u64>,
    ) -> Result<Bytes, SourceFailure> {
        let slot = shared::permit(&lister.shared.listings).await;
        let (allow, file) = (lister.allow.clone(), file.clone());
        let work = blocking(move || {
            let (_slot, (source, _)) = (slot, open(&allow, &file)?);
            let mut bytes = vec![0; (range.end - range.start) as usize];
            read(&source, &file, range.start, &mut bytes).map(|()| bytes.into())
        });
        Ok(work.await??)
    }

    async fn fetch(&self, context: &Arc<Context>, file: &Arc<SourceFile>) -> Result<(), TaskFailure> {
        fetch(context, file).await
    }
}

/// Whether a change of the file would give it another modification time. Blocking.
fn time_shows_changes(path: &Path, modified: Option<SystemTime>) -> bool {
    // Reproducible builds of container images set every modification time to 0 or 1.
    modified > Some(SystemTime::UNIX_EPOCH + Duration::from_secs(1))
        && mooncake_model_files::times_show_changes(path)
}

/// Nanoseconds since 1970.
fn timestamp(time: Option<SystemTime>) -> String {
    let since = time.and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok());
    since.unwrap_or_default().as_nanos().to_string()
}

/// Which version of a file was opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Version {
    inode: u64,
    size_bytes: u64,
    modified: Option<SystemTime>,
    changed: (i64, i64),
}

impl Version {
    fn of(meta: &Metadata) -> Self {
        Self {
            inode: meta.ino(),
            size_bytes: meta.size(),
            modified: meta.modified().ok(),
            changed: (meta.ctime(), meta.ctime_nsec()),
        }
    }
}

/// Resolves symbolic links and checks the result against the allow list. Blocking.
pub(super) fn resolve(allow: &AllowList, file: &SourceFile, path: &Path) -> Result<PathBuf, TaskFailure> {
    let resolved = match path.canonicalize() {
        Ok(resolved) => resolved,
        // Report the real error only for allowed paths, so that a caller cannot learn whether any other path exists.
        Err(e) if allow.allows_as_written(path) => return Err(cannot_read(file, &e)),
        Err(_) => return Err(allow.deny(&file.path, &file.location)),
    };
    if !allow.allows_resolved(path, &resolved) {
        return Err(allow.deny(&file.path, &file.location));
    }
    allow.check_scope(&file.path, &resolved.to_string_lossy())?;
    Ok(resolved)
}

/// Opens a file's source after all checks. Blocking.
pub(super) fn open(allow: &AllowList, file: &SourceFile) -> Result<(File, Version), TaskFailure> {
    let Location::Path(path) = &file.location else {
        unreachable!("only called for paths")
    };
    let resolved = resolve(allow, file, path)?;
    let opened = open_resolved(&resolved).map_err(|e| cannot_read(file, &e))?;
    let meta = opened.metadata().map_err(|e| cannot_read(file, &e))?;
    if !meta.is_file() {
        let kind = if meta.is_dir() {
            "a directory"
        } else {
            "not a regular file"
        };
        let message = format!("{file} is {kind}: name a regular file");
        return Err(TaskFailure::fatal(Code::SourceNotAFile, message));
    }
    file.check_size(Some(meta.size()))?;
    Ok((opened, Version::of(&meta)))
}

/// Opens a path whose symbolic links are resolved, without following any that was created since. Does not block on a
/// FIFO either.
fn open_resolved(path: &Path) -> io::Result<File> {
    let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY;
    match rustix::fs::openat2(CWD, path, flags, Mode::empty(), ResolveFlags::NO_SYMLINKS) {
        Ok(fd) => Ok(fd.into()),
        // Fall back for old kernels, and for containers whose seccomp filter rejects `openat2`.
        Err(rustix::io::Errno::NOSYS | rustix::io::Errno::PERM) => {
            Ok(rustix::fs::open(path, flags, Mode::empty())?.into())
        }
        Err(e) => Err(e.into()),
    }
}

fn cannot_read(file: &SourceFile, error: &io::Error) -> TaskFailure {
    let what = format!("cannot read {file}: {error}");
    match error.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => TaskFailure::fatal(
            Code::SourceNotFound,
            format!("{what}; it must exist on the seed node, at exactly this path"),
        ),
        io::ErrorKind::PermissionDenied => TaskFailure::fatal(
            Code::SourceForbidden,
            format!("{what}; give read access to the user that runs the client"),
        ),
        _ if error.raw_os_error() == Some(libc::EMFILE) => TaskFailure::transient(
            Code::SourceUnavailable,
            format!("{what}; raise the hard limit on open files (`ulimit -Hn`)"),
        ),
        _ => TaskFailure::transient(
            Code::SourceUnavailable,
            format!("{what}; check the disk or the network share"),
        ),
    }
}

/// An open source file. If it is dropped before `file` is taken, it is closed in the background.
pub(super) struct Source {
    pub(super) file: Option<File>,
    pub(super) turns: Arc<shared::Buffers>,
}

impl Source {
    fn file(&self) -> &File {
        self.file.as_ref().expect("until it is dropped")
    }
}

impl Drop for Source {
    /// Closes the file of a transfer that ended early. Closing can block on a network share, so it waits for a call
    /// permit like any other call.
    fn drop(&mut self) {
        let Some(file) = self.file.take() else { return };
        let Ok(runtime) = tokio::runtime::Handle::try_current() else {
            return drop(file);
        };
        let turns = self.turns.clone();
        runtime.spawn(
            async move {
                let turn = turns.call_eventually().await;
                let closed = spawn_blocking(move || drop((file, turn)));
                // The task cannot panic. If the runtime is shutting down, the file is closed when the process exits.
                let _ = closed.await;
            }
            .boxed(),
        );
    }
}

/// Checks that the files' sources can be opened now.
pub(super) async fn look(context: &Arc<Context>, files: Vec<SourceFile>) -> Result<(), TaskFailure> {
    batch::for_each(context, files, (), |context, file, ()| {
        open(&context.allow, &file).map(drop)
    })
    .await
}

/// Fails if the open source is no longer at `version`. Blocking.
fn check_unchanged(source: &File, file: &SourceFile, version: Version) -> Result<(), TaskFailure> {
    match source.metadata() {
        Ok(meta) if Version::of(&meta) == version => Ok(()),
        Ok(_) => Err(file.changed("its size or modification time has changed")),
        Err(e) => Err(cannot_read(file, &e)),
    }
}

/// Fills `bytes` from the source. Blocking.
fn read(source: &File, file: &SourceFile, offset: u64, bytes: &mut [u8]) -> Result<(), TaskFailure> {
    source.read_exact_at(bytes, offset).map_err(|e| match e.kind() {
        io::ErrorKind::UnexpectedEof => file.changed("it became shorter"),
        _ => cannot_read(file, &e),
    })
}

/// Copies the missing blocks of one file.
async fn fetch(context: &Arc<Context>, file: &Arc<SourceFile>) -> Result<(), TaskFailure> {
    if !context.needs_source(file) {
        return Ok(());
    }
    let (looked_at, what) = (context.clone(), file.clone());
    let opened = context.call_source(file, move || {
        let (source, version) = open(&looked_at.allow, &what)?;
        // This is only a hint, and some filesystems do not support it.
        let _ = rustix::fs::fadvise(&source, 0, None, rustix::fs::Advice::Sequential);
        let (file, turns) = (Some(source), looked_at.buffers.clone());
        Ok((Source { file, turns }, version))
    });
    let (source, version) = opened.await?;
    let modified = timestamp(version.modified);
    if !context.sealed {
        file.check_listed_version(&modified)?;
    }
    let validator = format!("{} {modified} {:?}", version.inode, version.changed);
    provenance::bind(context, file, Some(validator), false).await?;
    let source = Arc::new(source);
    copy_blocks(context, file, &source).await?;
    let what = file.clone();
    let after = context.call_source(file, move || {
        let after = check_unchanged(source.file(), &what, version);
        // Close the file now, while this call holds its permit.
        drop(Arc::into_inner(source).and_then(|mut source| source.file.take()));
        let is_versioned = what.identity.is_some()
            && what.checksum.source_version() == Some(&modified)
            && matches!(&what.location, Location::Path(path) if time_shows_changes(path, version.modified));
        after.map(|()| is_versioned)
    });
    if after.await? {
        finished::mark(context, file).await?;
    }
    Ok(())
}

/// This file's share of `count`, in proportion to its missing blocks, so that all files finish together.
fn share(context: &Context, file: &SourceFile, count: usize) -> usize {
    let own = file.blocks.clone().filter(|&block| context.wants(block)).count();
    let all = context
        .share
        .as_ref()
        .map_or(context.sink.missing(), |share| share.len());
    (count * own).div_ceil(all.max(1)).clamp(1, count)
}

/// Copies a file's missing blocks in a pipeline: it reads ahead, hashes in order, and writes concurrently.
async fn copy_blocks(
    context: &Arc<Context>,
    file: &Arc<SourceFile>,
    source: &Arc<Source>,
) -> Result<(), TaskFailure> {
    let streams = context.shared.limits.scale;
    let max_writes = share(context, file, limits::WRITES * streams).max(limits::WRITES);
    // A read keeps its slot until it leaves the queue.
    let slots = Arc::new(Semaphore::new(share(context, file, streams)));
    let (queue, mut reads) = mpsc::unbounded_channel();
    let read = async move {
        for block in file.blocks.clone().filter(|&block| context.wants(block)) {
            let slot = shared::permit(&slots).await;
            let range = context
                .sink
                .blocks()
                .locate(block)
                .expect("a block of this model");
            context.flow.admit(range.len.into()).await;
            context.config.download.wait(range.len.into()).await;
            // Buffers are taken in order, so that a block never waits for one that a later block holds.
            let buffer = context.local_buffer(file).await?;
            let task = spawn(read_block(
                context.clone(),
                file.clone(),
                source.clone(),
                range,
                buffer,
            ));
            // The receiver ends early only with an error, which ends this loop too.
            let _ = queue.send((block, AbortOnDropHandle::new(task), slot));
        }
        Ok(())
    };
    let store = async {
        // After a long run of held blocks, the hasher reads back from staging instead. The transfer does not wait for
        // that, because it holds shared buffers.
        let mut in_order = file.digest.next_block().await.unwrap_or(file.blocks.start);
        let mut writing = VecDeque::new();
        while let Some((block, task, slot)) = reads.recv().await {
            let mut buffer = finished(task.await)?;
            drop(slot);
            if block <= in_order + hash::MAX_GAP_BLOCKS {
                (buffer, in_order) = (hash::absorb(context, file, block, buffer).await?, block + 1);
            }
            writing.push_back(context.write(file, block, buffer));
            if writing.len() > max_writes {
                writing.pop_front().expect("not empty").done().await?;
            }
        }
        for write in writing {
            write.done().await?;
        }
        Ok(())
    };
    tokio::try_join!(read, store).map(drop)
}

async fn read_block(
    context: Arc<Context>,
    file: Arc<SourceFile>,
    source: Arc<Source>,
    range: BlockRange,
    mut buffer: shared::Buffer,
) -> Result<shared::Buffer, TaskFailure> {
    let what = file.clone();
    let read = context.call_source(&file, move || {
        read(
            source.file(),
            &what,
            range.offset,
            buffer.bytes.grow_to(range.len as usize),
        )?;
        Ok(buffer)
    });
    let mut buffer = read.await?;
    context.buffers.filled(&mut buffer);
    context.add_fetched(range.len.into());
    context.flow.received(range.len.into());
    Ok(buffer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descriptor_exhaustion_error_suggests_raising_the_ulimit() {
        let file = SourceFile::named("f", crate::source::Location::Path("/f".into()));
        for (errno, advice) in [(libc::EMFILE, "ulimit -Hn"), (libc::EIO, "check the disk")] {
            let failure = cannot_read(&file, &io::Error::from_raw_os_error(errno));
            assert!(
                failure.retryable && failure.message.contains(advice),
                "{failure:?}"
            );
        }
    }
}

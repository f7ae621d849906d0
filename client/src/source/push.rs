//! Files that a caller uploads. [`mooncake_proto::api::PushRequest`] has the protocol.
//!
//! A download with such files opens an [`Inbox`], through which the HTTP port writes blocks in any order. The rest
//! works as for any source: each file waits for its blocks, and is checked against its SHA-256.

use super::{
    backend::{Backend, Lister, Tree},
    context::{Context, disk_failure},
    failure::invalid,
    file::SourceFile,
};
use crate::{
    activity,
    memory::Buffer,
    store::{LocalCopy, Store},
    task::{SourceFailure, TaskFailure},
};
use async_trait::async_trait;
use bytes::Bytes;
use mooncake_codec::{Decoder, Location};
use mooncake_model_files::Filter;
use mooncake_proto::{
    api::{BlockHeader, MissingBlocks, UploadPlan, WaitReason, upload_key},
    digest::Digest,
    failure::Code,
    manifest::Checksum,
};
use parking_lot::{Mutex, RwLock};
use std::{collections::HashMap, ops::Range, sync::Arc};
use tokio::sync::{Notify, watch};

const FORM: &str = "push:// cannot be listed or read. Use `mooncakectl push`";
const NO_UPLOAD: &str =
    "waiting for `mooncakectl push` to upload. If none is running, push this version again, or a later one";

/// The inboxes of a node's running downloads. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct Inboxes(watch::Sender<Vec<Arc<Inbox>>>);

pub(super) struct Push;

#[async_trait]
impl Backend for Push {
    async fn list(&self, _: &Lister<'_>, _: Filter) -> Result<Tree, SourceFailure> {
        Err(invalid(FORM))
    }

    async fn read(&self, _: &Lister<'_>, _: &SourceFile, _: Range<u64>) -> Result<Bytes, SourceFailure> {
        Err(invalid(FORM))
    }

    async fn fetch(&self, context: &Arc<Context>, file: &Arc<SourceFile>) -> Result<(), TaskFailure> {
        let copy = context
            .sink
            .copy()
            .expect("an upload cannot be listed, so it is never compared");
        let mut progress = copy.progress();
        for block in file.blocks.clone() {
            while context.wants(block) {
                let is_open = copy.check_open();
                is_open.map_err(|e| disk_failure(e.code(), &e))?;
                // This cannot fail, because the copy owns the sender.
                let _ = progress.changed().await;
            }
        }
        Ok(())
    }
}

/// A file of a published model, by its index.
type BaseFile = Option<(Arc<LocalCopy>, usize)>;

/// Receives the uploads for one download.
pub(crate) struct Inbox {
    copy: Arc<LocalCopy>,
    /// The download's context. It is removed when the download ends, after which no write may begin.
    context: RwLock<Option<Arc<Context>>>,
    /// The path and blocks of each pushed file.
    files: Vec<(String, Range<u32>)>,
    /// The base files for deltas, in the order in which the uploader last offered them.
    base: Mutex<Arc<[BaseFile]>>,
    /// Each running upload request holds a receiver, so the sender shows when none is left.
    visitors: watch::Sender<()>,
    arrival: Notify,
    failure: watch::Sender<Option<TaskFailure>>,
}

/// Why an uploaded block was rejected.
#[derive(Debug)]
pub(crate) enum Refusal {
    /// The download has ended.
    Closed,
    /// The manifest has no such block.
    Invalid,
    /// The decoded block does not match its CRC, probably because the base file at one end is damaged or gone.
    Undecodable,
}

/// Closes the inbox when it is dropped.
struct Open(Arc<Inbox>, Inboxes);

impl Drop for Open {
    fn drop(&mut self) {
        *self.0.context.write() = None;
        self.1
            .0
            .send_modify(|all| all.retain(|inbox| !Arc::ptr_eq(inbox, &self.0)));
    }
}

/// Accepts uploads for the pushed files among `files` until the future is dropped. It completes only with a failure.
pub(super) fn receive(
    context: &Arc<Context>,
    copy: &Arc<LocalCopy>,
    files: &[SourceFile],
    inboxes: Inboxes,
) -> impl Future<Output = TaskFailure> + use<> {
    let files = files.iter().filter(|file| file.location.is_push());
    let inbox = Arc::new(Inbox {
        copy: copy.clone(),
        context: RwLock::new(Some(context.clone())),
        files: files
            .map(|file| (file.path.clone(), file.blocks.clone()))
            .collect(),
        base: Mutex::default(),
        visitors: watch::Sender::default(),
        arrival: Notify::new(),
        failure: watch::Sender::default(),
    });
    let patience = context.config.no_progress_timeout;
    async move {
        if inbox.files.is_empty() {
            return std::future::pending().await;
        }
        let _open = Open(inbox.clone(), inboxes.clone());
        inboxes.0.send_modify(|all| all.push(inbox.clone()));
        let abandoned = async {
            loop {
                inbox.visitors.closed().await;
                let obstacle = activity::wait(WaitReason::Source, NO_UPLOAD);
                inbox.copy.activity.obstructed(obstacle, patience);
                let is_visited = tokio::time::timeout(patience, inbox.arrival.notified())
                    .await
                    .is_ok();
                if !is_visited && !inbox.missing().is_empty() {
                    return;
                }
            }
        };
        let mut failure = inbox.failure.subscribe();
        tokio::select! {
            Ok(failure) = failure.wait_for(Option::is_some) => failure.clone().unwrap_or_else(TaskFailure::canceled),
            () = abandoned => {
                let message = format!(
                    "nobody has uploaded to this node for {} s, and {} has no other source. Run `mooncakectl push` again, \
                     and check that it can reach this node",
                    patience.as_secs(),
                    inbox.copy.model()
                );
                TaskFailure::fatal(Code::PushAbandoned, message)
            }
        }
    }
}

impl Inboxes {
    /// Waits until the inbox with this key is open, and returns it with a guard. The upload counts as active until the
    /// guard is dropped.
    pub(crate) async fn visit(&self, secret: &[u8], key: Digest) -> (Arc<Inbox>, impl Send + use<>) {
        let mut inboxes = self.0.subscribe();
        loop {
            let has_key = |inbox: &&Arc<Inbox>| upload_key(secret, &inbox.copy.manifest_digest()) == key;
            let found = inboxes.borrow_and_update().iter().find(has_key).cloned();
            if let Some(inbox) = found {
                let visit = inbox.visitors.subscribe();
                inbox.arrival.notify_one();
                return (inbox, visit);
            }
            let _ = inboxes.changed().await;
        }
    }
}

impl Inbox {
    fn missing(&self) -> Vec<MissingBlocks> {
        let files = self.files.iter().map(|(path, blocks)| {
            let mut file = MissingBlocks::default();
            (file.path, file.first_block) = (path.clone(), blocks.start);
            for block in blocks.clone().filter(|block| !self.copy.has(*block)) {
                match file.blocks.last_mut() {
                    Some(run) if run.end == block => run.end += 1,
                    _ => file.blocks.push(block..block + 1),
                }
            }
            file
        });
        files.filter(|file| !file.blocks.is_empty()).collect()
    }

    /// Plans an upload: lists the missing blocks, and looks for the offered base files among the models in the job's
    /// scope. Blocking.
    pub(crate) fn plan(&self, store: &Store, base_files: &[Digest]) -> Result<UploadPlan, Refusal> {
        let context = self.context.read().clone().ok_or(Refusal::Closed)?;
        let mut found: HashMap<_, BaseFile> = base_files.iter().map(|digest| (digest, None)).collect();
        let is_usable = |other: &&Arc<LocalCopy>| {
            other.is_published() && other.damage().is_none() && context.allow.sees(&other.model().model_id)
        };
        for other in store.copies().iter().filter(is_usable) {
            for (index, file) in other.manifest().files.iter().enumerate() {
                if let Checksum::Sha256(digest) = &file.checksum
                    && let Some(place) = found.get_mut(digest)
                {
                    *place = Some((other.clone(), index));
                }
            }
        }
        let base: Arc<[_]> = base_files.iter().map(|digest| found[digest].clone()).collect();
        let mut plan = UploadPlan {
            has_base: base.iter().map(Option::is_some).collect(),
            requests: context.shared.limits.push_requests(),
            ..Default::default()
        };
        (plan.block_size_bytes, plan.files) = (self.copy.blocks().block_size(), self.missing());
        *self.base.lock() = base;
        Ok(plan)
    }

    /// Validates a block's header, and returns the block's size in bytes.
    pub(crate) fn check(&self, header: BlockHeader) -> Result<usize, Refusal> {
        let range = self.copy.blocks().locate(header.block);
        let len = range.map(|range| range.len).filter(|len| header.len <= *len);
        Ok(len.ok_or(Refusal::Invalid)? as usize)
    }

    /// Decodes and writes one block.
    pub(crate) async fn deliver(
        &self,
        header: BlockHeader,
        bytes: Buffer,
        decoder: Arc<Mutex<Decoder>>,
    ) -> Result<(), Refusal> {
        let (len, copy, base) = (self.check(header)?, self.copy.clone(), self.base.lock().clone());
        let write = move || {
            let mut block = bytes;
            if block.len() < len {
                let mut decoded = copy.resources().buffers.take(len);
                decoded.grow_to(len).fill(0);
                let mut read_base = |at: Location, bytes: &mut [u8]| match base.get(at.file as usize) {
                    Some(Some((model, file))) => model.read_at(*file, at.offset, bytes),
                    _ => false,
                };
                let result = decoder.lock().decode(&block, &mut read_base, &mut decoded);
                result.map_err(|_| undecodable())?;
                block = decoded;
            }
            if crc32fast::hash(&block) != header.crc {
                return Err(undecodable());
            }
            let written = copy.write(header.block, block.into(), None);
            written.map(drop).map_err(|e| disk_failure(e.code(), &e))
        };
        let (context, writing) = {
            let context = self.context.read();
            let context = context.as_ref().ok_or(Refusal::Closed)?;
            (context.clone(), context.spawn_write(write))
        };
        context.add_fetched(header.len.into());
        context.flow.received(header.len.into());
        context.flow.slow_down(header.len.into()).await;
        context.config.download.wait(header.len.into()).await;
        writing
            .done()
            .await
            .map_err(|failure| match failure.is(Code::SourceProtocol) {
                true => Refusal::Undecodable,
                false => {
                    self.failure.send_replace(Some(failure));
                    Refusal::Closed
                }
            })
    }
}

fn undecodable() -> TaskFailure {
    TaskFailure::transient(Code::SourceProtocol, "an uploaded block is damaged")
}

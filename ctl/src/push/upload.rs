//! Sends the blocks that a seed lacks. It keeps no record of what it has sent: each round asks the seed.

use super::{
    PATIENCE,
    files::{self, Base, Files},
};
use crate::{error::Failure, options::Globals, output};
use futures_util::{StreamExt, TryStreamExt, stream};
use indicatif::ProgressBar;
use mooncake_api_client::{Credentials, http};
use mooncake_codec::{BaseIndex, Encoder, Location, Tensors};
use mooncake_model_files::LocalFile;
use mooncake_proto::{
    api::{BlockHeader, Problem, ProblemCode, UploadOffer, UploadPlan},
    manifest::BLOCK_SIZE_RANGE,
    text::chain,
};
use mooncake_runtime::task::spawn_blocking;
use reqwest::{Client, RequestBuilder, Response};
use std::{
    collections::VecDeque,
    fs::File,
    ops::RangeInclusive,
    os::unix::fs::FileExt,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};
use tokio::{
    sync::{Notify, Semaphore, watch},
    time::sleep,
};
use url::Url;

/// The range of the number of concurrent requests, each with up to [`BATCH_BYTES`] of blocks. Together they bound the
/// memory use, and are enough to fill a high-latency link.
const REQUESTS: RangeInclusive<usize> = 8..=64;
const BATCH_BYTES: u64 = 4 << 20;
/// Each request that ends within this time raises the concurrency by one, up to what the seed can use. On a slow link,
/// more would only delay every block.
const FAST_REQUEST_TIME: Duration = Duration::from_secs(2);
/// The timeout of an upload request. It suffices for one batch even if all requests share one megabit per second.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(600);
const PLAN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a seed may take to respond for the first time. After that, another node is tried.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(8);
const BODY_LIMIT_ADVICE: &str = "A proxy in front of the node must take request bodies of 5 MiB, as with nginx's `client_max_body_size 5m`";
/// The pause after a round that failed or found nothing to send.
const PAUSE: Duration = Duration::from_millis(500);
/// The interval between progress lines, where there is no progress bar.
const LINE_INTERVAL: Duration = Duration::from_secs(10);

/// Why a round ended early.
enum Interruption {
    /// The seed has no task for the push at the moment.
    NotExpected,
    /// The seed could not decode a delta against its base.
    WrongBase,
    /// The seed's certificate is not trusted.
    Untrusted(String),
    Network(String),
    Fatal(Failure),
}

/// A local file that one round of the upload reads.
struct Source {
    file: LocalFile,
    tensors: OnceLock<Option<Tensors>>,
}

/// One block to send.
struct Piece {
    source: Arc<Source>,
    block: u32,
    offset: u64,
    len: usize,
}

pub(crate) struct Uploader {
    credentials: Credentials,
    /// The HTTP clients for loopback addresses and for all others.
    clients: watch::Sender<(Client, Client)>,
    /// The cluster's certificate authorities according to the masters, for a caller that trusts only the load
    /// balancer's authority.
    authorities: watch::Sender<Option<String>>,
    files: Files,
    base: Option<Base>,
    has_dropped_base: AtomicBool,
    url: watch::Sender<Option<String>>,
    /// The path of a file that is not sent for now.
    withheld: watch::Sender<Option<&'static str>>,
    finished: Notify,
    sent_bytes: AtomicU64,
    /// When the URL was first tried. `None` once the seed has responded.
    unanswered_since: watch::Sender<Option<Instant>>,
    bar: ProgressBar,
}

impl Uploader {
    pub(crate) fn new(
        cli: &Globals,
        files: Files,
        base: Option<Base>,
        size_bytes: u64,
    ) -> Result<Self, Failure> {
        let credentials = cli.credentials.get()?.for_upload();
        Ok(Self {
            clients: watch::Sender::new(http::clients(&credentials, false)?),
            credentials,
            authorities: watch::Sender::default(),
            files,
            base,
            has_dropped_base: AtomicBool::new(false),
            url: watch::Sender::default(),
            withheld: watch::Sender::default(),
            finished: Notify::new(),
            sent_bytes: AtomicU64::new(0),
            unanswered_since: watch::Sender::default(),
            bar: output::bytes_bar(size_bytes, "pushing"),
        })
    }

    /// Returns the bytes that have been sent, after compression.
    pub(crate) fn sent_bytes(&self) -> u64 {
        self.sent_bytes.load(Relaxed)
    }

    /// Whether the seed was called and has not responded yet.
    pub(crate) fn is_unanswered(&self) -> bool {
        self.unanswered_since.borrow().is_some()
    }

    /// Whether the seed has not responded at all within [`FIRST_RESPONSE_TIMEOUT`].
    pub(crate) fn is_out_of_reach(&self) -> bool {
        self.unanswered_since
            .borrow()
            .is_some_and(|since| since.elapsed() >= FIRST_RESPONSE_TIMEOUT)
    }

    /// Sets the URL to upload to. `None` keeps the last one, because a new leader has no URL until the seed has
    /// reconnected.
    pub(crate) fn send_to(&self, url: Option<String>, authorities: Option<String>) {
        if authorities.is_some() {
            self.authorities.send_replace(authorities);
        }
        self.url
            .send_if_modified(|old| url.is_some() && std::mem::replace(old, url) != *old);
    }

    /// Holds back the file at `path`, which keeps the upload from finishing. `None` releases it.
    pub(crate) fn withhold(&self, path: Option<&'static str>) {
        self.withheld.send_replace(path);
    }

    /// Forgets the URL, and removes the progress bar.
    pub(crate) fn pause(&self) {
        self.url.send_replace(None);
        self.unanswered_since.send_replace(None);
        let position = self.bar.position();
        self.bar.finish_and_clear();
        self.bar.set_position(position);
    }

    /// Returns when a round has sent its last block.
    pub(super) async fn finished(&self) {
        self.finished.notified().await;
    }

    pub(crate) fn note(&self, text: &str) {
        self.bar.suspend(|| output::note(text));
    }

    pub(super) fn show_progress(&self, shown: &mut Instant) {
        if self.bar.is_hidden() && shown.elapsed() >= LINE_INTERVAL {
            let [done, total] =
                [self.bar.position(), self.bar.length().unwrap_or_default()].map(output::bytes);
            output::note(format!("pushed {done} of {total}"));
            *shown = Instant::now();
        }
    }

    /// Uploads to the latest URL. Ends only with a failure.
    pub(crate) async fn run(self: &Arc<Self>) -> Failure {
        let mut urls = self.url.subscribe();
        loop {
            let url = urls.borrow_and_update().clone();
            tokio::select! {
                _ = urls.changed() => {}
                failure = self.upload(url.as_deref().unwrap_or_default()), if url.is_some() => return failure,
            }
        }
    }

    async fn upload(self: &Arc<Self>, url: &str) -> Failure {
        let Ok(url) = Url::parse(url) else {
            return Failure::Job("the seed's --push-url is not a URL".into());
        };
        let (mut failing_since, mut has_added_authorities) = (None, false);
        self.unanswered_since.send_replace(Some(Instant::now()));
        loop {
            let sent_bytes = self.sent_bytes();
            let result = self.round(&url).await;
            failing_since.take_if(|_| {
                self.sent_bytes() > sent_bytes || !matches!(result, Err(Interruption::Network(_)))
            });
            match result {
                Ok(()) | Err(Interruption::NotExpected) => {}
                Err(Interruption::WrongBase)
                    if self.base.is_some() && !self.has_dropped_base.swap(true, Relaxed) =>
                {
                    self.note("warning: --base-dir or the node's copy of it has changed. Sending the rest without deltas");
                    continue;
                }
                Err(Interruption::WrongBase) => {
                    return Failure::Job("blocks arrive damaged. Check the network".into());
                }
                Err(Interruption::Untrusted(why)) => {
                    if std::mem::replace(&mut has_added_authorities, true) || !self.trust_cluster() {
                        return Failure::usage(format!("cannot trust the node that takes the upload: {why}"));
                    }
                    continue;
                }
                Err(Interruption::Network(why)) => {
                    // Show only the URL's origin, because its path is a secret.
                    let why = format!("cannot upload to {}: {why}", url.origin().ascii_serialization());
                    let since = failing_since.get_or_insert_with(|| {
                        self.note(&format!("{why}; retrying. If that is the wrong address for this machine, set the node's --push-url"));
                        Instant::now()
                    });
                    if since.elapsed() >= PATIENCE {
                        return Failure::Unreachable(mooncake_proto::text::escape(&why).into());
                    }
                }
                Err(Interruption::Fatal(failure)) => return failure,
            }
            sleep(PAUSE).await;
        }
    }

    /// Also trusts the cluster's certificate authorities. That adds no risk, because the masters that name them also
    /// chose the URL.
    fn trust_cluster(&self) -> bool {
        let Some(pem) = self.authorities.borrow().clone() else {
            return false;
        };
        let mut credentials = self.credentials.clone();
        credentials.add_authorities(&pem);
        http::clients(&credentials, false)
            .map(|clients| self.clients.send_replace(clients))
            .is_ok()
    }

    fn base(&self) -> Option<&Base> {
        self.base
            .as_ref()
            .filter(|_| !self.has_dropped_base.load(Relaxed))
    }

    /// Asks the seed what it lacks, and sends that.
    async fn round(self: &Arc<Self>, url: &Url) -> Result<(), Interruption> {
        http::resolve(url)
            .await
            .map_err(|error| Interruption::Network(error.to_string()))?;
        let (direct, proxied) = self.clients.borrow().clone();
        let client = if http::is_loopback(url) { &direct } else { &proxied };
        let ask = async |offer: &UploadOffer| {
            let plan = send(client.post(url.clone()).json(offer).timeout(PLAN_TIMEOUT)).await;
            if !matches!(plan, Err(Interruption::Network(_))) {
                self.unanswered_since.send_replace(None);
            }
            plan?.json::<UploadPlan>().await.map_err(network)
        };
        // Check that the seed is reachable before waiting for the base to be hashed, which can take long.
        if self.base().is_some() && self.unanswered_since.borrow().is_some() {
            ask(&UploadOffer::default()).await?;
        }
        let offer = self.blocking(|this| {
            let mut offer = UploadOffer::default();
            offer.base_files.extend(
                this.base()
                    .into_iter()
                    .flat_map(Base::files)
                    .map(|(_, digest)| digest),
            );
            Ok(offer)
        });
        // Keep sending requests while a large base is being hashed, because the seed gives up on a silent caller.
        let keep_alive = async {
            loop {
                sleep(LINE_INTERVAL).await;
                let _ = ask(&UploadOffer::default()).await;
            }
        };
        let offer = tokio::select! {
            offer = offer => offer?,
            never = keep_alive => never,
        };
        let plan = ask(&offer).await?;
        let requests = plan.requests.clamp(*REQUESTS.start(), *REQUESTS.end());
        let batches = self.batches(&plan, requests)?;
        if self.bar.is_finished() && !batches.is_empty() {
            self.bar.reset();
        }
        let missing_bytes: usize = batches.iter().flatten().map(|piece| piece.len).sum();
        self.bar.set_position(
            self.bar
                .length()
                .unwrap_or_default()
                .saturating_sub(missing_bytes as u64),
        );
        if batches.is_empty() {
            return Ok(());
        }
        if self.base().is_some() && !plan.has_base.contains(&true) {
            self.has_dropped_base.store(true, Relaxed);
            self.note("warning: the node does not have the weights in --base-dir. Sending without deltas");
        }
        let index = self.blocking(move |this| {
            this.files.check_unchanged()?;
            let files = (0..)
                .zip(this.base().into_iter().flat_map(Base::files))
                .zip(plan.has_base);
            let shared = files.filter(|(_, has_it)| *has_it);
            let tensors = shared.filter_map(|((number, (file, _)), _)| Some((number, files::tensors(file)?)));
            Ok(Arc::new(BaseIndex::new(tensors)))
        });
        let index = index.await?;
        let slots = Semaphore::new(*REQUESTS.start());
        let upload = async |batch: Vec<Piece>| {
            let (_slot, began) = (slots.acquire().await, Instant::now());
            let (index, len) = (index.clone(), batch.iter().map(|piece| piece.len as u64).sum());
            let body = self.blocking(move |this| this.encode(&batch, &index)).await?;
            let wire_bytes = body.len() as u64;
            match send(client.put(url.clone()).body(body).timeout(REQUEST_TIMEOUT)).await {
                // A proxy may close the connection before its refusal is read.
                Err(Interruption::Network(why)) if self.sent_bytes() == 0 => {
                    return Err(Interruption::Network(format!("{why}. {BODY_LIMIT_ADVICE}")));
                }
                other => other?,
            };
            self.sent_bytes.fetch_add(wire_bytes, Relaxed);
            self.bar.inc(len);
            slots.add_permits(usize::from(began.elapsed() < FAST_REQUEST_TIME));
            Ok(())
        };
        stream::iter(batches)
            .map(Ok)
            .try_for_each_concurrent(requests, &upload)
            .await?;
        self.finished.notify_one();
        Ok(())
    }

    /// Groups the missing blocks into batches. A node writes to each file serially, so consecutive batches belong to
    /// different files.
    fn batches(&self, plan: &UploadPlan, requests: usize) -> Result<Vec<Vec<Piece>>, Interruption> {
        let wrong = || {
            Interruption::Fatal(Failure::Job(
                "the node asks for blocks that the model does not have".into(),
            ))
        };
        let block_size = Some(plan.block_size_bytes).filter(|size| BLOCK_SIZE_RANGE.contains(size));
        let block_size = u64::from(block_size.ok_or_else(wrong)?);
        let (mut batches, mut room) = (Vec::<Vec<_>>::new(), 0);
        let withheld = *self.withheld.borrow();
        for missing in plan.files.iter().filter(|file| Some(&*file.path) != withheld) {
            let file = self.files.get(&missing.path).ok_or_else(wrong)?.clone();
            let source = Arc::new(Source {
                file,
                tensors: OnceLock::new(),
            });
            for block in missing.blocks.iter().cloned().flatten() {
                let offset = u64::from(block.wrapping_sub(missing.first_block)) * block_size;
                let rest = source
                    .file
                    .size_bytes
                    .checked_sub(offset)
                    .filter(|rest| *rest > 0);
                let len = rest.ok_or_else(wrong)?.min(block_size);
                if len > room {
                    batches.push(Vec::new());
                    room = BATCH_BYTES;
                }
                room -= len;
                let (source, len) = (source.clone(), len as usize);
                batches.last_mut().expect("just pushed").push(Piece {
                    source,
                    block,
                    offset,
                    len,
                });
            }
        }
        let mut files = Vec::<Vec<Vec<Piece>>>::new();
        for batch in batches {
            match files.last_mut() {
                Some(file) if Arc::ptr_eq(&file[0][0].source, &batch[0].source) => file.push(batch),
                _ => files.push(vec![batch]),
            }
        }
        Ok(interleave(files, requests))
    }

    /// Reads and encodes the body of one request. Does blocking I/O.
    fn encode(&self, batch: &[Piece], index: &BaseIndex) -> Result<Vec<u8>, Failure> {
        let capacity = batch.iter().map(|piece| BlockHeader::BYTES + piece.len).sum();
        let (mut body, mut block, mut encoder) =
            (Vec::with_capacity(capacity), Vec::new(), Encoder::default());
        let (base, mut open) = (self.base().map_or(&[][..], Base::files), None::<(u32, File)>);
        let mut read_base = |at: Location, bytes: &mut [u8]| {
            if open.as_ref().is_none_or(|(number, _)| *number != at.file) {
                let file = base
                    .get(at.file as usize)
                    .and_then(|(file, _)| File::open(&file.real).ok());
                open = file.map(|file| (at.file, file));
            }
            open.as_ref()
                .is_some_and(|(_, file)| file.read_exact_at(bytes, at.offset).is_ok())
        };
        for piece in batch {
            let Source { file, tensors } = &*piece.source;
            block.resize(piece.len, 0);
            let read = File::open(&file.real).and_then(|open| open.read_exact_at(&mut block, piece.offset));
            files::check_unchanged(file)?;
            read.map_err(|error| files::unreadable(file, &error))?;
            let start = body.len() + BlockHeader::BYTES;
            body.resize(start, 0);
            let mut read_block = |at: usize, bytes: &mut [u8]| {
                bytes.copy_from_slice(&block[at..at + bytes.len()]);
                true
            };
            let encoded = tensors
                .get_or_init(|| files::tensors(file))
                .as_ref()
                .and_then(|tensors| {
                    let spans = tensors.spans(piece.offset, piece.len, Some(index));
                    encoder.encode(&spans, &mut read_block, &mut read_base, piece.len, &mut body)
                });
            if encoded.is_none() {
                body.truncate(start);
                body.extend_from_slice(&block);
            }
            let header = BlockHeader::new(piece.block, (body.len() - start) as u32, crc32fast::hash(&block));
            body[start - BlockHeader::BYTES..start].copy_from_slice(&header.encode());
        }
        Ok(body)
    }

    async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Interruption> {
        let this = self.clone();
        let result = spawn_blocking(move || work(&this)).await;
        result
            .unwrap_or_else(|error| Err(Failure::Job(error.to_string())))
            .map_err(Interruption::Fatal)
    }
}

/// Takes one item in turn from each of `width` groups, and begins the next group when one ends. The items of a group
/// keep their order.
fn interleave<T>(groups: Vec<Vec<T>>, width: usize) -> Vec<T> {
    let mut waiting = groups.into_iter().map(Vec::into_iter);
    let (mut active, mut all) = (VecDeque::from_iter(waiting.by_ref().take(width)), Vec::new());
    while let Some(mut group) = active.pop_front() {
        all.extend(group.next());
        active.extend(if group.len() > 0 {
            Some(group)
        } else {
            waiting.next()
        });
    }
    all
}

fn network(error: reqwest::Error) -> Interruption {
    match http::is_untrusted(&error) {
        true => Interruption::Untrusted(http::describe(error)),
        false => Interruption::Network(http::describe(error)),
    }
}

async fn send(request: RequestBuilder) -> Result<Response, Interruption> {
    let response = request.send().await.map_err(network)?;
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }
    if status == reqwest::StatusCode::PAYLOAD_TOO_LARGE {
        let origin = response.url().origin().ascii_serialization();
        return Err(Interruption::Fatal(Failure::usage(format!(
            "{origin} responded {status}. {BODY_LIMIT_ADVICE}"
        ))));
    }
    Err(match response.json::<Problem>().await {
        Ok(problem) if problem.code == ProblemCode::JobNotFound => Interruption::NotExpected,
        Ok(problem) if problem.code == ProblemCode::ArtifactConflict => Interruption::WrongBase,
        Ok(problem) => Interruption::Network(format!("{status}: {}", problem.detail)),
        Err(error) => Interruption::Network(format!(
            "{status}, but not from a node ({})",
            chain(&error.without_url())
        )),
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn batches_alternate_between_a_bounded_number_of_files() {
        let files = vec![vec![10, 11, 12], vec![20], vec![30, 31], vec![40]];
        assert_eq!(super::interleave(files, 2), [10, 20, 11, 30, 12, 31, 40]);
    }
}

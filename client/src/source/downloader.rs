//! Downloads a file from a web server, a hub, a bucket or a registry.
//!
//! The first request asks for the first missing range. If the server honors it, the rest of the file is fetched in
//! concurrent ranges, each on condition that the file is still the same version (`If-Match`, or else
//! `If-Unmodified-Since`). An interrupted range resumes at the last block boundary. If the server responds with the
//! whole file instead, that response is read as a single stream. An interrupted stream restarts from the beginning, a
//! bounded number of times.
//!
//! If a checksum or seal will verify the file, requests are unconditional: mirrors may disagree on the ETag. If
//! nothing will, every range must show the ETag and time of the first response. Where responses cannot show that, the whole
//! file comes from one response.

mod body;
mod endpoint;
mod lag;

pub(super) use endpoint::Endpoint;

use super::{
    connections::{ConnectionSlot, Line},
    context::{Context, Writing},
    failure::RequestError,
    file::SourceFile,
    http::{ContentRange, Fetcher, Retry, compression, content_length, protocol, size_of},
    limits, provenance,
    version::Version,
};
use crate::{memory::Buffer, task::TaskFailure};
use body::Body;
use futures_util::{TryStreamExt, stream::FuturesUnordered};
use mooncake_proto::failure::Code;
use parking_lot::Mutex;
use reqwest::{Response, StatusCode, header::HeaderMap};
use std::{
    collections::VecDeque,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Instant,
};
use tokio::sync::watch;

/// The maximum number of requests for one block, from a server that sends shorter ranges than requested.
const MAX_REQUESTS_PER_BLOCK: usize = 1024;
/// This many bytes at the end of an interrupted response are requested again and compared, because a failing server can
/// append an error page.
const CUT_TAIL_BYTES: usize = 4 << 10;
/// How often one block's lagging request is replaced. After that, the whole source has probably slowed down.
const MAX_REPLACEMENTS: u32 = 3;

/// Fetches the missing blocks of one file.
pub(super) async fn fetch(
    context: &Arc<Context>,
    file: &Arc<SourceFile>,
    endpoint: &dyn Endpoint,
) -> Result<(), TaskFailure> {
    if !context.needs_source(file) {
        return Ok(());
    }
    let transfer = Transfer {
        context,
        file,
        fetcher: context.fetcher()?,
        endpoint,
        line: context.connections.line(),
        version: Mutex::default(),
        refuses_conditions: AtomicBool::default(),
        is_unstable: AtomicBool::default(),
        queue: Mutex::default(),
    };
    if file.carried_over && !context.can_verify(file) && context.share.is_none() {
        transfer.revalidate().await?;
    }
    let in_ranges = async {
        fetch_missing(&transfer).await?;
        transfer.finish().await
    };
    let result = in_ranges.await;
    if !transfer.is_unstable.load(Relaxed) {
        return result;
    }
    context
        .sink
        .drain(&file.writes, context.config.drain_timeout)
        .await;
    *transfer.version.lock() = None;
    transfer.whole(None).await?;
    transfer.finish().await
}

async fn fetch_missing(transfer: &Transfer<'_>) -> Result<(), TaskFailure> {
    let Transfer { context, file, .. } = *transfer;
    let mut queue = parts(context, file, transfer.endpoint);
    let Some(first) = queue.pop_front() else {
        return Ok(());
    };
    let helpers = queue.len().min(context.shared.connections.max - 1);
    *transfer.queue.lock() = queue;
    let (known, ranges) = watch::channel(false);
    let lead = transfer.lead(first, known);
    let help: FuturesUnordered<_> = (0..helpers).map(|_| transfer.help(ranges.clone())).collect();
    tokio::try_join!(lead, help.try_collect::<()>()).map(drop)
}

/// The runs of missing blocks, cut into parts for one connection each.
fn parts(context: &Context, file: &SourceFile, endpoint: &dyn Endpoint) -> VecDeque<Range<u32>> {
    let share = match endpoint.wants_long_requests() {
        true => u64::MAX,
        // Several parts per connection, so that all of them stay busy until the end.
        false => context.total_bytes / (4 * context.shared.connections.max as u64),
    };
    let part_bytes = share.max(limits::MIN_PART_BYTES).min(context.config.part_bytes);
    let longest = (part_bytes / u64::from(context.sink.blocks().block_size())).max(1) as u32;
    let mut parts: VecDeque<Range<u32>> = VecDeque::new();
    for block in file.blocks.clone().filter(|&b| context.wants(b)) {
        match parts.back_mut() {
            Some(part) if part.end == block && part.end - part.start < longest => part.end += 1,
            _ => parts.push_back(block..block + 1),
        }
    }
    parts
}

/// The download of one file.
struct Transfer<'a> {
    context: &'a Arc<Context>,
    file: &'a Arc<SourceFile>,
    fetcher: &'a Fetcher,
    endpoint: &'a dyn Endpoint,
    line: &'a Line,
    /// Version and strong validator of the first response. A leaf lock.
    version: Mutex<Option<(Version, Option<String>)>>,
    /// Set if the server rejects its own ETag as a precondition. Each response's validator still reveals a change.
    refuses_conditions: AtomicBool,
    /// Set if two responses had different validators although the file may be the same, as happens with mirrors.
    is_unstable: AtomicBool,
    /// The parts that no connection has started yet. A leaf lock.
    queue: Mutex<VecDeque<Range<u32>>>,
}

/// The outcome of a range request.
enum Ranged {
    /// The server sent the range, and it was read to its end.
    Done,
    /// The server sent the whole file, which is still unread in this response, or (`None`) an unusable range.
    Refused(Option<Response>),
}

/// The response to one range request.
enum Opened {
    Range(Box<Body>),
    /// See [`Ranged::Refused`].
    Refused(Option<Response>),
}

/// Waits for the write in progress, if any, and then sets `next`, the first unwritten block, to `end`.
async fn finish_write(writing: &mut Option<Writing>, next: &mut u32, end: u32) -> Result<(), TaskFailure> {
    if let Some(write) = writing.take() {
        write.done().await?;
        *next = end;
    }
    Ok(())
}

impl Transfer<'_> {
    async fn slot(&self) -> ConnectionSlot {
        let _first = self.line.lock().await;
        self.fetcher.slot(&self.context.connections).await
    }

    /// Requests a range, or the whole file.
    async fn get(&self, range: Option<Range<u64>>) -> Result<Response, RequestError> {
        let file = &**self.file;
        let get = |headers| self.endpoint.get(self.fetcher, file, range.clone(), headers);
        let is_conditional =
            range.is_some() && !self.context.can_verify(file) && !self.refuses_conditions.load(Relaxed);
        let condition = self
            .version
            .lock()
            .as_ref()
            .and_then(|(version, _)| version.condition());
        let mut response = get(condition.filter(|_| is_conditional).into_iter().collect()).await?;
        if range.is_some() && response.status() == StatusCode::PRECONDITION_FAILED {
            self.refuses_conditions.store(true, Relaxed);
            response = get(HeaderMap::new()).await?;
        }
        // Under a seal, only the bytes matter. Copying an object onto itself changes its version but not its bytes.
        if !self.context.sealed && response.status().is_success() {
            self.check_listing(&Version::of(&response)).await?;
        }
        Ok(response)
    }

    /// Fails if the file has changed since the manifest was made. For a listed object, only a new listing can show that.
    async fn check_listing(&self, version: &Version) -> Result<(), TaskFailure> {
        let Some(how) = version.differs_from_manifest(self.file) else {
            return Ok(());
        };
        let first = self.version.lock().as_ref().map(|(first, _)| first.clone());
        // Seeds cannot compare their responses with each other, so an extra seed fails and leaves such an object to the
        // main seed.
        match self
            .endpoint
            .list_again(self.context, self.file)
            .filter(|_| self.context.share.is_none())
        {
            Some(_) if first.is_some_and(|first| first.difference(version).is_none()) => Ok(()),
            Some(listing) => listing.await,
            None => Err(self.file.differs_from_listing(how)),
        }
    }

    /// After the last byte, checks again that the file is unchanged, if it needs that. If the responses differed from
    /// the listing, they may hide a change, so the file is listed again.
    async fn finish(&self) -> Result<(), TaskFailure> {
        let first = self.version.lock().as_ref().map(|(first, _)| first.clone());
        let differs = first.is_some_and(|first| first.differs_from_manifest(self.file).is_some());
        match self
            .endpoint
            .list_again(self.context, self.file)
            .filter(|_| differs)
        {
            _ if !self.file.needs_last_request => Ok(()),
            Some(listing) => listing.await,
            None => self.revalidate().await,
        }
    }

    async fn back_off(&self, retry: &mut Retry<'_>, error: RequestError) -> Result<(), TaskFailure> {
        self.context.connections.failed(&error);
        Ok(retry.after(error, self.fetcher).await?)
    }

    /// Requests one byte. Discards the held blocks, or fails, unless the source still has the version that they came from.
    async fn revalidate(&self) -> Result<(), TaskFailure> {
        let mut retry = Retry::new(self.file, &self.context.config);
        loop {
            let permit = self.slot().await;
            let opened = self.open(0, 0, false).await;
            drop(permit);
            match opened {
                Ok(Opened::Refused(Some(answer))) => return self.same_version(&answer).await,
                Ok(_) => return Ok(()),
                Err(error) => self.back_off(&mut retry, error).await?,
            }
        }
    }

    /// Requests the first part, which shows whether the server honors ranges. Then continues with ranges or with a
    /// single stream.
    async fn lead(&self, first: Range<u32>, known: watch::Sender<bool>) -> Result<(), TaskFailure> {
        match self.part(first, Some(&known)).await? {
            Ranged::Done => self.work().await,
            Ranged::Refused(answer) => {
                self.queue.lock().clear();
                self.whole(answer).await
            }
        }
    }

    /// Fetches parts from the queue, once the server is known to honor ranges.
    async fn help(&self, mut ranges: watch::Receiver<bool>) -> Result<(), TaskFailure> {
        if ranges.wait_for(|honoured| *honoured).await.is_err() {
            // The first request has failed, or is reading the whole file as a single stream.
            return Ok(());
        }
        self.work().await
    }

    async fn work(&self) -> Result<(), TaskFailure> {
        let next = || self.queue.lock().pop_front();
        while let Some(part) = next() {
            if let Ranged::Refused(_) = self.part(part, None).await? {
                unreachable!("only the first request may be refused");
            }
        }
        Ok(())
    }

    /// Fetches a run of blocks, with retries. `known` is given for the first part, and is set once the server has
    /// honored a range.
    async fn part(
        &self,
        part: Range<u32>,
        known: Option<&watch::Sender<bool>>,
    ) -> Result<Ranged, TaskFailure> {
        let mut retry = Retry::new(self.file, &self.context.config);
        let (mut next, mut replacements, mut kept) = (part.start, 0, None);
        loop {
            let before = next;
            let (slot, end) = self.admit(kept.take(), next..part.end).await;
            let result = self
                .part_once(&mut next, end, &slot, known, replacements < MAX_REPLACEMENTS)
                .await;
            // Keep the slot, because queueing again would put the rest of this part behind all later parts.
            kept = result.is_ok().then_some(slot);
            if next > before {
                replacements = 0;
                retry.progress();
            }
            match result {
                Ok(Some(Ranged::Done)) if next < part.end => {}
                Ok(Some(ranged)) => return Ok(ranged),
                Ok(None) => replacements += 1,
                Err(error) => self.back_off(&mut retry, error).await?,
            }
        }
    }

    /// Waits until the start of `blocks` may be requested. Returns the request's slot, and the block at which it ends.
    ///
    /// Ranges yield to a higher rank only here, between requests and without a slot. Closing a response would discard
    /// what is in its socket, and pausing it would hide those bytes from the measurement of the link.
    async fn admit(&self, mut kept: Option<ConnectionSlot>, blocks: Range<u32>) -> (ConnectionSlot, u32) {
        let Context {
            flow,
            connections,
            sink,
            ..
        } = &**self.context;
        let slot = loop {
            let slot = match kept
                .take()
                .filter(|_| !self.fetcher.is_paused() && !connections.is_overloaded())
            {
                Some(slot) => slot,
                None => self.slot().await,
            };
            if flow.may_request() {
                break slot;
            }
            connections.yielded();
            drop(slot);
            flow.ready().await;
        };
        let bytes = connections
            .request_bytes()
            .min(flow.max_request_bytes().unwrap_or(u64::MAX));
        let count = bytes / u64::from(sink.blocks().block_size());
        let end = blocks.start + count.clamp(1, blocks.len() as u64) as u32;
        let (first, last) = self.bytes(blocks.start..end);
        flow.requested(last + 1 - first);
        (slot, end)
    }

    /// Makes one request for blocks `next..end`, and advances `next` as they are written. `None` if the request was
    /// abandoned for lagging.
    async fn part_once(
        &self,
        next: &mut u32,
        end: u32,
        slot: &ConnectionSlot,
        known: Option<&watch::Sender<bool>>,
        is_replaceable: bool,
    ) -> Result<Option<Ranged>, RequestError> {
        let sent = Instant::now();
        let (first, last) = self.bytes(*next..end);
        let honoured = known.is_none_or(|k| *k.borrow());
        let mut body = match self.open(first, last, honoured).await? {
            Opened::Range(body) => body,
            Opened::Refused(answer) => return Ok(Some(Ranged::Refused(answer))),
        };
        if let Some(known) = known {
            known.send_replace(true);
        }
        body.is_replaceable = is_replaceable;
        self.context.connections.responded(sent.elapsed());
        match self.read(&mut body, *next..end, next, slot).await {
            Err(RequestError::Transient { .. }) if body.is_abandoned() => Ok(None),
            read => read.map(|()| Some(Ranged::Done)),
        }
    }

    /// Requests bytes `first..=last`. `honoured`: the server has served a range before, so a refusal is an error.
    async fn open(&self, first: u64, last: u64, honoured: bool) -> Result<Opened, RequestError> {
        let range = format!("bytes={first}-{last}");
        let answer = self.get(Some(first..last + 1)).await?;
        match answer.status() {
            StatusCode::PARTIAL_CONTENT => {}
            StatusCode::PRECONDITION_FAILED => {
                let failure = self.file.changed("the server says that this version is gone");
                return Err(failure.into());
            }
            StatusCode::RANGE_NOT_SATISFIABLE => {
                self.file.check_size(size_of(&answer))?;
                let what = format!("responds with 416 to a request for {range}, which lies inside the file");
                return Err(protocol(self.file, what).into());
            }
            _ if honoured => {
                self.same_version(&answer).await?;
                return Err(RequestError::transient(
                    "it responded to a range request with the whole file",
                ));
            }
            _ => return Ok(Opened::Refused(Some(answer))),
        }
        self.identity(&answer)?;
        let Some(content) = ContentRange::of(answer.headers()) else {
            let what = "responds to a range request without a valid Content-Range";
            return Err(protocol(self.file, what).into());
        };
        self.file.check_size(content.total)?;
        self.same_version(&answer).await?;
        // If the total size is unknown, or responses cannot be matched to one version, read the file as a single
        // stream.
        if !honoured && (content.total.is_none() || self.needs_one_response()) {
            return Ok(Opened::Refused(None));
        }
        // A server may send less than was requested (RFC 9110, 15.3.7).
        let sent = content.range.filter(|&(from, to)| {
            from == first
                && (first..=last).contains(&to)
                && content_length(answer.headers()).is_none_or(|length| length == to - from + 1)
        });
        let Some((_, to)) = sent else {
            let got = &answer.headers()[reqwest::header::CONTENT_RANGE];
            let what = format!("responds to a request for {range} with another range ({got:?})");
            return Err(match honoured {
                true => RequestError::transient(format!("it {what}")),
                false => protocol(self.file, what).into(),
            });
        };
        let mut body = Box::new(Body::new(answer, self.context));
        body.range = Some(first..to + 1);
        Ok(Opened::Range(body))
    }

    /// Reads the first of `blocks` into `buffer`. Where a short range ends, requests the rest of `blocks`.
    async fn fill(
        &self,
        body: &mut Body,
        buffer: &mut Buffer,
        blocks: Range<u32>,
    ) -> Result<(), RequestError> {
        let (first, last) = self.bytes(blocks.start..blocks.start + 1);
        let (is_replaceable, mut cut_tails) = (body.is_replaceable, Vec::<(usize, Vec<u8>)>::new());
        for _ in 0..MAX_REQUESTS_PER_BLOCK {
            let end = body
                .range
                .as_ref()
                .map_or(u64::MAX, |range| range.end)
                .min(last + 1);
            match body.fill(buffer, (end - first) as usize).await {
                Ok(()) if end > last => {
                    return match cut_tails.iter().all(|(at, tail)| buffer[*at..].starts_with(tail)) {
                        true => Ok(()),
                        false => Err(RequestError::transient(
                            "a response was cut off, and ended with wrong bytes",
                        )),
                    };
                }
                Ok(()) => body.end(self.file).await?,
                // The response was cut within its first block, so a retry of that block might get no further.
                Err(error)
                    if body.is_cut
                        && body.received() >= limits::FLOOR_BYTES
                        && body.range.as_ref().is_some_and(|range| range.start >= first) =>
                {
                    self.context.connections.failed(&error);
                    let kept = buffer.len() - CUT_TAIL_BYTES;
                    cut_tails.push((kept, buffer[kept..].to_vec()));
                    buffer.truncate(kept);
                    self.context.counters.add_refetched(CUT_TAIL_BYTES as u64);
                }
                Err(error) => return Err(error),
            }
            let next = first + buffer.len() as u64;
            *body = match self.open(next, self.bytes(blocks.clone()).1, true).await? {
                Opened::Range(body) => *body,
                Opened::Refused(_) => unreachable!("only the first request may be refused"),
            };
            body.is_replaceable = is_replaceable;
        }
        let what = format!("needs over {MAX_REQUESTS_PER_BLOCK} requests to send one block");
        Err(protocol(self.file, what).into())
    }

    /// Reads the file as a single stream, beginning with `answer` if there is one.
    async fn whole(&self, mut answer: Option<Response>) -> Result<(), TaskFailure> {
        let mut retry = Retry::new(self.file, &self.context.config);
        let mut in_vain = 0;
        self.fetcher.activity.unresumable(self.file.size_bytes);
        let mut furthest = self.held();
        loop {
            let (result, began) = match self.whole_answer(answer.take()).await {
                Ok((mut body, slot)) => (self.whole_body(&mut body, &slot).await, true),
                Err(error) => (Err(error), false),
            };
            if self.held() > furthest {
                furthest = self.held();
                retry.progress();
                in_vain = 0;
            } else if began {
                in_vain += 1;
            }
            let Err(error) = result else { return Ok(()) };
            if let RequestError::Transient { why, .. } = &error
                && in_vain >= limits::RESTARTS_WITHOUT_PROGRESS
            {
                return Err(TaskFailure::fatal(
                    Code::SourceInterrupted,
                    format!(
                        "{} was cut off {in_vain} times in a row without getting any further \
                         ({why}), and the server does not honour ranges or sends no ETag, so every retry restarts the \
                         file: use a server that supports ranges and ETags, or copy the file to a directory on the \
                         seed node first",
                        self.file
                    ),
                ));
            }
            self.back_off(&mut retry, error).await?;
        }
    }

    async fn whole_answer(&self, answer: Option<Response>) -> Result<(Body, ConnectionSlot), RequestError> {
        let permit = self.slot().await;
        let answer = match answer {
            Some(answer) => answer,
            None => self.get(None).await?,
        };
        if answer.status() != StatusCode::OK {
            return Err(protocol(
                self.file,
                format!("responds to a plain GET with {}", answer.status()),
            )
            .into());
        }
        self.identity(&answer)?;
        self.file.check_size(content_length(answer.headers()))?;
        self.same_version(&answer).await?;
        if self.needs_one_response() {
            super::hash::restart(self.context, self.file).await?;
        }
        Ok((Body::new(answer, self.context), permit))
    }

    async fn whole_body(&self, body: &mut Body, slot: &ConnectionSlot) -> Result<(), RequestError> {
        let held = |b: &u32| self.context.sink.has(*b);
        let mut next = self.file.blocks.start;
        while let Some(missing) = (next..self.file.blocks.end).find(|b| !held(b)) {
            if missing > next {
                let (first, last) = self.bytes(next..missing);
                body.skip(last - first + 1)
                    .await
                    .map_err(|t| self.too_short(body, t))?;
            }
            let end = (missing..self.file.blocks.end)
                .find(held)
                .unwrap_or(self.file.blocks.end);
            let mut written = missing;
            self.read(body, missing..end, &mut written, slot).await?;
            next = end;
        }
        Ok(())
    }

    /// Reads `blocks` from `body` and writes them, each while the next one arrives. Advances `next` to the first
    /// unwritten block. The last block of the file or range is written only after the body has ended where it should.
    async fn read(
        &self,
        body: &mut Body,
        blocks: Range<u32>,
        next: &mut u32,
        slot: &ConnectionSlot,
    ) -> Result<(), RequestError> {
        let (mut writing, whole) = (None, body.range.is_none());
        for block in blocks.clone() {
            if whole {
                let (first, last) = self.bytes(block..block + 1);
                self.context.flow.slow_down(last + 1 - first).await;
            }
            let limit = self.context.config.no_progress_timeout;
            let buffer = match slot.buffer_permit() {
                Some(permit) => {
                    finish_write(&mut writing, next, block).await?;
                    Ok(self.context.buffers.dedicated(permit))
                }
                None => self.context.buffers.take(limit).await,
            };
            let Ok(mut buffer) = buffer else {
                finish_write(&mut writing, next, block).await?;
                let why = format!("no buffer of this node became free for {limit:?}: is its disk stuck?");
                return Err(RequestError::transient(why));
            };
            let mut read = self.fill(body, &mut buffer.bytes, block..blocks.end).await;
            let end = if whole { self.file.blocks.end } else { blocks.end };
            if read.is_ok() && block + 1 == end {
                read = body.end(self.file).await;
            }
            finish_write(&mut writing, next, block).await?;
            if let Err(error) = read {
                // These bytes will have to be fetched again.
                self.context.counters.add_refetched(buffer.bytes.len() as u64);
                return Err(if whole { self.too_short(body, error) } else { error });
            }
            writing = Some(self.context.write(self.file, block, buffer));
        }
        Ok(finish_write(&mut writing, next, blocks.end).await?)
    }

    /// Turns the error into a size mismatch if a chunked body ended cleanly but early, because the file is then really
    /// shorter.
    fn too_short(&self, body: &Body, error: RequestError) -> RequestError {
        match error {
            RequestError::Transient { .. } if body.ended_properly() => self
                .file
                .size_mismatch(format!("only {} bytes", body.received()))
                .into(),
            other => other,
        }
    }

    /// First and last byte of a run of blocks.
    fn bytes(&self, blocks: Range<u32>) -> (u64, u64) {
        let map = self.context.sink.blocks();
        let first = map.locate(blocks.start).expect("a block of this file");
        let last = map.locate(blocks.end - 1).expect("a block of this file");
        (first.offset, last.offset + u64::from(last.len) - 1)
    }

    fn held(&self) -> usize {
        self.file
            .blocks
            .clone()
            .filter(|&b| self.context.sink.has(b))
            .count()
    }

    /// Whether the file must come from a single response, because no checksum or validator could show that two
    /// responses have the same version.
    fn needs_one_response(&self) -> bool {
        !self.context.can_verify(self.file)
            && self
                .version
                .lock()
                .as_ref()
                .is_none_or(|(_, validator)| validator.is_none())
    }

    /// Binds the file to the first response's version, and refuses any other unless the content will be verified.
    /// The first response is never concurrent with another.
    async fn same_version(&self, answer: &Response) -> Result<(), TaskFailure> {
        let version = Version::of(answer);
        let bound = self.version.lock().clone();
        let Some((first, validator)) = bound else {
            let validator = version.validator().filter(|_| !self.is_unstable.load(Relaxed));
            // A validator is specific to one resource, and a redirect may lead to another next time.
            let scoped = validator
                .as_ref()
                .map(|value| format!("{} {value}", answer.url().path()));
            let is_as_listed = validator.is_some() && version.differs_from_manifest(self.file).is_none();
            *self.version.lock() = Some((version, validator));
            return provenance::bind(self.context, self.file, scoped, is_as_listed).await;
        };
        match first.difference(&version) {
            Some(how) if self.context.can_verify(self.file) => {
                self.context
                    .validator_changes
                    .lock()
                    .insert(self.file.blocks.start, how);
                Ok(())
            }
            Some(how) if validator.is_some() => {
                // The listing of a listed object is unchanged, because the response has passed `check_listing`.
                let may_be_unchanged = self.file.is_listed_object || first.has_same_etag(&version);
                self.is_unstable
                    .fetch_or(may_be_unchanged && self.context.share.is_none(), Relaxed);
                Err(self.file.changed(how))
            }
            _ => Ok(()),
        }
    }

    /// Fails if the response is compressed, because its bytes would then not be the file's.
    fn identity(&self, answer: &Response) -> Result<(), TaskFailure> {
        match compression(&self.file.path, answer.headers()) {
            Some(coding) => {
                let what =
                    format!("sends the file with Content-Encoding {coding:?} although none was requested");
                Err(protocol(self.file, what))
            }
            None => Ok(()),
        }
    }
}

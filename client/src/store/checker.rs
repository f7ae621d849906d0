//! Rereads blocks of published copies. Each copy has one queue, which all callers share. Queued reads run even if no caller waits.
//!
//! The store's threads take one block of each copy in turn, so a large model does not delay a small one.

use super::{bulk::Buffer, check::Pace, error::StoreError, fault, local_copy::LocalCopy};
use parking_lot::{Condvar, Mutex};
use std::{
    collections::{BTreeSet, VecDeque},
    io,
    ops::Range,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};
use tokio::sync::watch;

/// A thread's pause after a read failed for lack of descriptors or memory.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Blocks that wait to be read. A block that is requested again before its read has started is read once.
#[derive(Debug, Default)]
struct Queue {
    waiting: VecDeque<u32>,
    members: BTreeSet<u32>,
    /// How many blocks have left `waiting`. Gives each read its sequence number.
    taken: u64,
    /// The sequence number and block of each read that has started and has no result yet.
    unfinished: BTreeSet<(u64, u32)>,
    /// The unfinished reads that must be retried.
    returned: Vec<(u64, u32)>,
}

impl Queue {
    fn push(&mut self, blocks: impl IntoIterator<Item = u32>) {
        let new = blocks.into_iter().filter(|block| self.members.insert(*block));
        self.waiting.extend(new);
    }

    fn take(&mut self) -> Option<(u64, u32)> {
        self.returned.pop().or_else(|| {
            let next = (self.taken, self.waiting.pop_front()?);
            self.taken += 1;
            self.members.remove(&next.1);
            self.unfinished.insert(next);
            if self.waiting.is_empty() {
                self.waiting = VecDeque::new();
            }
            Some(next)
        })
    }

    /// The sequence number that the next queued block will get.
    fn end(&self) -> u64 {
        self.taken + self.waiting.len() as u64
    }

    fn has_passed(&self, end: u64) -> bool {
        self.unfinished.first().map_or(self.taken, |first| first.0) >= end
    }

    fn covers(&self, blocks: Range<u32>) -> bool {
        self.unfinished.iter().any(|(_, block)| blocks.contains(block))
            || self.members.range(blocks).next().is_some()
    }
}

/// Why a block is read, most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reason {
    /// Its file has changed, or a reader got wrong bytes.
    Doubt,
    /// The whole copy is read.
    Full,
}

/// Identifies the reads that were queued when it was issued, so that a caller can wait for them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ticket([u64; 2]);

/// One copy's queues of blocks to reread.
#[derive(Debug, Default)]
pub(super) struct Checker {
    /// A leaf lock: no other lock is taken while it is held.
    work: Mutex<Work>,
    /// Condition variable for `work`. Signaled when a read ends.
    advanced: Condvar,
    /// Bytes read so far.
    progress: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct Work {
    /// Indexed by [`Reason`].
    queues: [Queue; 2],
    /// The sequence number at which the latest full read ends, and the time when that read was requested.
    full: Option<(u64, SystemTime)>,
    is_closed: bool,
}

impl Work {
    fn has_passed(&self, ticket: Ticket) -> bool {
        let mut queues = self.queues.iter().zip(ticket.0);
        self.is_closed || queues.all(|(queue, end)| queue.has_passed(end))
    }
}

struct Read(Reason, (u64, u32));

impl Checker {
    pub(super) fn push(&self, blocks: impl IntoIterator<Item = u32>) {
        self.work.lock().queues[Reason::Doubt as usize].push(blocks);
    }

    pub(super) fn push_all(&self, blocks: u32) {
        let mut work = self.work.lock();
        let queue = &mut work.queues[Reason::Full as usize];
        queue.push(0..blocks);
        work.full = Some((queue.end(), SystemTime::now()));
    }

    /// A ticket for the reads that are queued for this reason or a more urgent one.
    pub(super) fn ticket(&self, reason: Reason) -> Ticket {
        let [doubt, full] = &self.work.lock().queues;
        Ticket([doubt.end(), if reason == Reason::Full { full.end() } else { 0 }])
    }

    /// Whether any of these blocks is queued or being read for `reason`.
    pub(super) fn covers(&self, reason: Reason, blocks: Range<u32>) -> bool {
        self.work.lock().queues[reason as usize].covers(blocks)
    }

    fn has_waiting(&self) -> bool {
        let work = self.work.lock();
        let mut queues = work.queues.iter();
        !work.is_closed && queues.any(|queue| !queue.waiting.is_empty() || !queue.returned.is_empty())
    }

    pub(super) fn is_idle(&self) -> bool {
        let work = self.work.lock();
        work.queues.iter().all(|queue| queue.has_passed(queue.end()))
    }

    /// If a full read has finished since the last call, returns the time when it was requested.
    pub(super) fn take_finished_full(&self) -> Option<SystemTime> {
        let Work { queues, full, .. } = &mut *self.work.lock();
        let finished = full.take_if(|(end, _)| queues[Reason::Full as usize].has_passed(*end));
        finished.map(|(_, requested)| requested)
    }

    fn take(&self) -> Option<Read> {
        let mut work = self.work.lock();
        let mut reasons = [Reason::Doubt, Reason::Full].into_iter();
        reasons.find_map(|reason| Some(Read(reason, work.queues[reason as usize].take()?)))
    }

    fn put_back(&self, Read(reason, read): Read) {
        self.work.lock().queues[reason as usize].returned.push(read);
        self.announce(0);
    }

    fn announce(&self, bytes: u64) {
        self.advanced.notify_all();
        self.progress.send_modify(|total| *total += bytes);
    }

    pub(super) fn close(&self) {
        *self.work.lock() = Work {
            is_closed: true,
            ..Work::default()
        };
        self.announce(0);
    }

    /// Waits until the checker threads have done the ticket's reads, or until `deadline`.
    pub(super) fn wait_until(&self, ticket: Ticket, deadline: Instant) {
        let is_pending = |work: &mut Work| !work.has_passed(ticket);
        self.advanced
            .wait_while_until(&mut self.work.lock(), is_pending, deadline);
    }
}

impl LocalCopy {
    /// Waits until the ticket's blocks have been read or the copy is closed. `progress` gets the bytes that were read
    /// meanwhile, and returns false to stop waiting.
    pub(crate) async fn checked(&self, ticket: Ticket, mut progress: impl FnMut(u64) -> bool) {
        let mut total = self.checker.progress.subscribe();
        let mut seen = *total.borrow_and_update();
        loop {
            let now = *total.borrow_and_update();
            let is_wanted = progress(now - std::mem::replace(&mut seen, now));
            if !is_wanted || self.checker.work.lock().has_passed(ticket) || total.changed().await.is_err() {
                return;
            }
        }
    }

    /// Reads queued blocks on this thread until all of the ticket's reads are done.
    pub(super) fn work_off(&self, ticket: Ticket, pace: Pace<'_>) -> Result<(), StoreError> {
        let (checker, mut buffer) = (&self.checker, Buffer::default());
        while !checker.work.lock().has_passed(ticket) {
            let Some(read) = checker.take() else {
                checker.wait_until(ticket, Instant::now() + RETRY_PAUSE);
                continue;
            };
            if !pace(self.layout.block_range(read.1.1).len.into()) {
                checker.put_back(read);
                return Err(fault::unexamined(self.final_path())(
                    io::ErrorKind::Interrupted.into(),
                ));
            }
            self.run_read(read, &mut buffer)?;
        }
        self.check_open()
    }

    fn run_read(&self, read: Read, buffer: &mut Buffer) -> Result<(), StoreError> {
        let Read(reason, (number, block)) = read;
        if let Err(error) = self.check_block(block, buffer) {
            self.checker.put_back(read);
            return Err(error);
        }
        // Hold the directory lock, so that a thread that sees this read as finished and then examines the copy also
        // finds the result recorded.
        let directory = self.locks.directory();
        self.checker.work.lock().queues[reason as usize]
            .unfinished
            .remove(&(number, block));
        self.conclude_check(&directory);
        drop(directory);
        self.checker.announce(self.layout.block_range(block).len.into());
        Ok(())
    }
}

/// The work queue of the store's checker threads: the copies that have blocks waiting to be reread.
#[derive(Debug, Default)]
pub(super) struct Checkers {
    /// The copies in round-robin order, and whether the store is closing.
    turns: Mutex<(VecDeque<Arc<LocalCopy>>, bool)>,
    woken: Condvar,
}

impl Checkers {
    pub(super) fn wake(&self, copy: &Arc<LocalCopy>) {
        if !copy.checker.has_waiting() {
            return;
        }
        let (turns, is_stopped) = &mut *self.turns.lock();
        if !*is_stopped && !turns.iter().any(|other| other.id == copy.id) {
            turns.push_back(copy.clone());
            self.woken.notify_one();
        }
    }

    pub(super) fn stop(&self) {
        let waiting = std::mem::replace(&mut *self.turns.lock(), (VecDeque::new(), true));
        self.woken.notify_all();
        drop(waiting);
    }

    /// The loop of one checker thread.
    pub(super) fn run(&self) {
        let mut buffer = Buffer::default();
        while let Some(copy) = self.next(&mut buffer) {
            let Some(read) = copy.checker.take() else {
                continue;
            };
            self.wake(&copy);
            if let Err(error) = copy.run_read(read, &mut buffer)
                && copy.closed().is_none()
            {
                tracing::warn!(model = %copy.model(), %error, "cannot check a published model; retrying");
                std::thread::sleep(RETRY_PAUSE);
            }
            self.wake(&copy);
        }
    }

    fn next(&self, buffer: &mut Buffer) -> Option<Arc<LocalCopy>> {
        let mut turns = self.turns.lock();
        while turns.0.is_empty() && !turns.1 {
            *buffer = Buffer::default();
            self.woken.wait(&mut turns);
        }
        turns.0.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_queued_twice_for_checking_is_read_once_unless_its_first_read_has_started() {
        let mut queue = Queue::default();
        queue.push(0..4);
        let (first, slow) = (queue.end(), queue.take().unwrap());
        queue.push(0..4);
        let second = queue.end();
        let mut order = Vec::new();
        while let Some(read) = queue.take() {
            assert!(!queue.has_passed(second));
            queue.unfinished.remove(&read);
            order.push(read.1);
        }
        assert_eq!(order, [1, 2, 3, 0]);
        assert!(!queue.has_passed(first) && queue.covers(0..1) && !queue.covers(1..4));

        queue.returned.push(slow);
        assert_eq!(queue.take(), Some(slow));
        queue.unfinished.remove(&slow);
        assert!(queue.has_passed(first) && queue.has_passed(second));
    }
}

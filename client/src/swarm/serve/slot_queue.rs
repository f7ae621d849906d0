//! Lets tasks wait for upload slots, in the order that [`UploadSlots`] decides.
//!
//! With few slots, blocks are sent one after another, so that each reaches the next node sooner. But a peer keeps a
//! lane (an additional connection) only if parallel flows are faster, so each lane adds a slot, up to a maximum. Each
//! slow upload adds one too.

use crate::swarm::slots::{Rank, UploadSlots};
use parking_lot::Mutex;
use std::{collections::HashMap, pin::pin, sync::Arc, time::Duration};
use tokio::sync::oneshot;

/// An upload that takes longer is probably limited by its receiver, and must not keep faster ones waiting.
const SLOW_UPLOAD: Duration = Duration::from_secs(15);

/// Identifies one request for a slot.
pub(super) type Ticket = u64;

struct State {
    slots: UploadSlots,
    lanes: usize,
    waiters: HashMap<Ticket, oneshot::Sender<UploadSlot>>,
}

/// The upload slots of one node.
pub(super) struct SlotQueue {
    /// The number of slots when there are no lanes and no slow uploads.
    base: usize,
    max: usize,
    /// An [`UploadSlot`] must never be dropped under this lock, because dropping it takes the lock.
    state: Mutex<State>,
}

/// An upload slot, which is released on drop.
pub(super) struct UploadSlot {
    queue: Arc<SlotQueue>,
    ticket: Ticket,
}

/// A guard that raises the number of upload slots by one until it is dropped.
pub(super) struct ExtraUploadSlot(Arc<SlotQueue>);

impl SlotQueue {
    pub(super) fn new(base: usize, max: usize) -> Self {
        Self {
            base,
            max,
            state: Mutex::new(State {
                slots: UploadSlots::new(base.min(max)),
                lanes: 0,
                waiters: HashMap::new(),
            }),
        }
    }

    pub(super) async fn take(self: Arc<Self>, ticket: Ticket, rank: Rank) -> UploadSlot {
        let granted = {
            let mut state = self.state.lock();
            if state.slots.ask(ticket, rank) {
                drop(state);
                return UploadSlot { queue: self, ticket };
            }
            let (waiter, granted) = oneshot::channel();
            state.waiters.insert(ticket, waiter);
            granted
        };
        let _waiting = Waiting { queue: &self, ticket };
        granted
            .await
            .expect("a waiter is removed only to get a slot, or by its own guard")
    }

    /// Raises the rank of a waiter that now has a more urgent block to send.
    pub(super) fn improve(&self, ticket: Ticket, rank: Rank) {
        self.state.lock().slots.improve(ticket, rank);
    }

    pub(super) fn add_lane(self: &Arc<Self>) -> ExtraUploadSlot {
        self.change_lanes(1);
        ExtraUploadSlot(self.clone())
    }

    /// Awaits an upload that holds a slot. If it takes longer than [`SLOW_UPLOAD`], adds another slot until it ends.
    pub(super) async fn watch<T>(self: &Arc<Self>, upload: impl Future<Output = T>) -> T {
        let mut upload = pin!(upload);
        if let Ok(result) = tokio::time::timeout(SLOW_UPLOAD, &mut upload).await {
            return result;
        }
        let _extra = self.add_lane();
        upload.await
    }

    fn change_lanes(self: &Arc<Self>, by: isize) {
        self.grant(|state| {
            state.lanes = state.lanes.saturating_add_signed(by);
            state.slots.resize((self.base + state.lanes).min(self.max));
            state.slots.admit()
        });
    }

    /// Applies `change` to the state, and hands a slot to the waiter whose ticket it returns, if any.
    fn grant(self: &Arc<Self>, change: impl FnOnce(&mut State) -> Option<Ticket>) {
        let mut state = self.state.lock();
        let Some(ticket) = change(&mut state) else { return };
        let waiter = state.waiters.remove(&ticket).expect("it was waiting");
        drop(state);
        // If the waiter has just given up, dropping the slot passes it on.
        let queue = self.clone();
        let _ = waiter.send(UploadSlot { queue, ticket });
    }
}

/// A guard that removes a waiter from the queue on drop.
struct Waiting<'a> {
    queue: &'a SlotQueue,
    ticket: Ticket,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let mut state = self.queue.state.lock();
        state.slots.withdraw(self.ticket);
        state.waiters.remove(&self.ticket);
    }
}

impl Drop for UploadSlot {
    fn drop(&mut self) {
        self.queue.grant(|state| state.slots.give_back(self.ticket));
    }
}

impl Drop for ExtraUploadSlot {
    fn drop(&mut self) {
        self.0.change_lanes(-1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[test]
    fn each_extra_connection_adds_an_upload_slot_up_to_the_maximum() {
        let queue = Arc::new(SlotQueue::new(1, 2));
        let [mut first, mut second, mut third] =
            [1, 2, 3].map(|ticket| Box::pin(queue.clone().take(ticket, Rank::First)));
        let first = first.as_mut().now_or_never().expect("free");
        assert!(second.as_mut().now_or_never().is_none() && third.as_mut().now_or_never().is_none());
        let lanes = [queue.add_lane(), queue.add_lane()];
        let second = second.now_or_never().expect("the lane's slot");
        drop((lanes, first));
        assert!(third.as_mut().now_or_never().is_none(), "one slot again");
        drop(second);
        assert!(third.now_or_never().is_some());
    }

    #[test]
    fn waiters_are_served_by_rank_then_in_order() {
        let queue = Arc::new(SlotQueue::new(1, 1));
        let first = queue.clone().take(1, Rank::Again).now_or_never().expect("free");
        let mut second = Box::pin(queue.clone().take(2, Rank::Again));
        let mut third = Box::pin(queue.clone().take(3, Rank::Again));
        let mut fourth = Box::pin(queue.clone().take(4, Rank::Again));
        assert!(second.as_mut().now_or_never().is_none());
        assert!(third.as_mut().now_or_never().is_none());
        assert!(fourth.as_mut().now_or_never().is_none());
        // One waiter gives up while it is queued, and another after it was granted the slot.
        drop(second);
        drop(first);
        drop(third);
        let fourth = fourth.as_mut().now_or_never().expect("the only one left");
        assert_eq!(queue.state.lock().slots.taken(), 1);
        // A request for a block's first upload overtakes earlier requests for repeat uploads.
        let mut fifth = Box::pin(queue.clone().take(5, Rank::Again));
        let mut sixth = Box::pin(queue.clone().take(6, Rank::Again));
        let mut seventh = Box::pin(queue.clone().take(7, Rank::First));
        assert!(fifth.as_mut().now_or_never().is_none());
        assert!(sixth.as_mut().now_or_never().is_none());
        assert!(seventh.as_mut().now_or_never().is_none());
        drop(fourth);
        drop(seventh.as_mut().now_or_never().expect("a first copy"));
        let fifth = fifth.as_mut().now_or_never().expect("the next in turn");
        queue.improve(6, Rank::First);
        let mut eighth = Box::pin(queue.clone().take(8, Rank::First));
        assert!(eighth.as_mut().now_or_never().is_none());
        drop(fifth);
        drop(sixth.as_mut().now_or_never().expect("it waits for longer"));
        drop(eighth.as_mut().now_or_never().expect("the last"));
        assert_eq!(queue.state.lock().slots.taken(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_upload_does_not_keep_others_waiting() {
        let queue = Arc::new(SlotQueue::new(1, 2));
        let (_held, started) = (
            queue.clone().take(1, Rank::First).await,
            tokio::time::Instant::now(),
        );
        tokio::select! {
            () = queue.watch(tokio::time::sleep(2 * SLOW_UPLOAD)) => panic!("the other upload got no slot"),
            _ = queue.clone().take(2, Rank::First) => assert_eq!(started.elapsed(), SLOW_UPLOAD),
        }
    }
}

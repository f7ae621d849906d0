//! The waits that precede an upload: for transport capacity, for a slot and for the rate limit. Control messages are
//! still sent during each wait.

use super::{BUSY_AFTER, Peer, Server, UploadSlot, decline};
use crate::{
    swarm::slots::Rank,
    transport::{FrameSender, Room},
};
use mooncake_proto::pb::peer as pb;
use prost::bytes::Bytes;
use std::{io, sync::atomic::Ordering};
use tokio::sync::mpsc;

/// Bytes that a connection has been granted by the rate limiter, minus those it has sent. Negative after a block that
/// was longer than the one it waited for.
pub(super) type Balance = i64;

/// Reserves transport capacity for the next block, if the transport needs that. Returns `None` after [`BUSY_AFTER`], as
/// other peers may have the block. Keeps sending control messages, which the peer may be waiting for.
pub(super) async fn room(
    peer: &Peer,
    sender: &mut Box<dyn FrameSender>,
    control: &mut mpsc::Receiver<Bytes>,
) -> io::Result<Option<Room>> {
    let room = sender.room(peer.next_len());
    let deadline = tokio::time::sleep(BUSY_AFTER);
    tokio::pin!(room, deadline);
    loop {
        tokio::select! {
            biased;
            room = &mut room => return room.map(Some),
            Some(message) = control.recv() => sender.send_control(message).await?,
            () = &mut deadline => return Ok(None),
        }
    }
}

impl Server {
    /// Declines a request as busy. The peer retries, here or elsewhere.
    pub(super) async fn busy(&self, sender: &mut Box<dyn FrameSender>, request: u64) -> io::Result<()> {
        self.stats.declined_busy.fetch_add(1, Ordering::Relaxed);
        sender
            .send_control(decline(request, pb::DeclineReason::Busy))
            .await
    }

    /// Waits for an upload slot. Returns `None` after [`BUSY_AFTER`].
    pub(super) async fn slot(
        &self,
        peer: &Peer,
        rank: Rank,
        sender: &mut Box<dyn FrameSender>,
        control: &mut mpsc::Receiver<Bytes>,
    ) -> io::Result<Option<UploadSlot>> {
        let ticket = self.next_ticket.fetch_add(1, Ordering::Relaxed);
        peer.ticket.store(ticket, Ordering::Relaxed);
        let slot = self.uploads.clone().take(ticket, rank);
        let deadline = tokio::time::sleep(BUSY_AFTER);
        tokio::pin!(slot, deadline);
        loop {
            tokio::select! {
                biased;
                slot = &mut slot => return Ok(Some(slot)),
                Some(message) = control.recv() => sender.send_control(message).await?,
                () = &mut deadline => return Ok(None),
            }
        }
    }

    /// Waits until the upload limit, if any, allows the next block. The block stays queued, so it can be canceled.
    pub(super) async fn wait_for_rate(
        &self,
        peer: &Peer,
        balance: &mut Balance,
        sender: &mut Box<dyn FrameSender>,
        control: &mut mpsc::Receiver<Bytes>,
    ) -> io::Result<()> {
        let due = Balance::from(peer.next_len()) - *balance;
        let Ok(due) = u64::try_from(due) else {
            return Ok(());
        };
        let allowed = self.rate.wait(due);
        tokio::pin!(allowed);
        loop {
            tokio::select! {
                biased;
                () = &mut allowed => {
                    *balance = balance.saturating_add_unsigned(due);
                    return Ok(());
                }
                Some(message) = control.recv() => sender.send_control(message).await?,
            }
        }
    }
}

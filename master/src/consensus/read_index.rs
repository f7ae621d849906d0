//! Linearizable reads: ReadIndex rounds, shared by everyone who waits.
//!
//! Guaranteed: a successful read began before a quorum confirmed this leader, and the state holds everything
//! acknowledged before it began. No clock or lease is involved. Only one round runs at a time; readers that arrive
//! meanwhile share the next.

use mooncake_runtime::task::spawn;
use std::time::Duration;

use mooncake_raft_store::TypeConfig;
use openraft::errors::{LinearizableReadError, RaftError};
use openraft::{LinearizerOption, ReadPolicy};
use tokio::sync::{mpsc, oneshot};

use super::handle::{ReadError, leader_of};
use super::{Master, MasterRaft};

/// The maximum number of waiting readers. Further reads fail as overloaded. Each holds an HTTP request, and those are
/// bounded too.
const MAX_WAITING: usize = 16_384;
/// How long a round waits for the quorum: a few heartbeats, after which a peer counts as cut off.
const ROUND_TIMEOUT: Duration = Duration::from_secs(1);

type Answer = Result<u64, ReadError>;

/// Queues linearizable reads for the next ReadIndex round.
#[derive(Clone)]
pub(crate) struct Reads {
    queue: mpsc::Sender<oneshot::Sender<Answer>>,
}

impl Reads {
    pub(crate) fn spawn(raft: MasterRaft) -> Self {
        let (queue, mut waiting) = mpsc::channel::<oneshot::Sender<Answer>>(MAX_WAITING);
        // Injected bug for tests: skips the quorum check.
        let unasked = mooncake_raft_store::sabotage::is_broken("skip_read_index");
        spawn(async move {
            let mut batch = Vec::new();
            while waiting.recv_many(&mut batch, MAX_WAITING).await > 0 {
                batch.retain(|waiter| !waiter.is_closed());
                if batch.is_empty() {
                    continue;
                }
                let answer = if unasked { Ok(0) } else { round(&raft).await };
                for waiter in batch.drain(..) {
                    // The reader may have given up.
                    let _ = waiter.send(answer.clone());
                }
            }
        });
        Self { queue }
    }

    pub(crate) async fn read(&self, deadline: Duration) -> Answer {
        let (answer, waiter) = oneshot::channel();
        match self.queue.try_send(answer) {
            Ok(()) => {}
            Err(mpsc::error::TrySendError::Full(_)) => return Err(ReadError::Overloaded),
            Err(mpsc::error::TrySendError::Closed(_)) => return Err(ReadError::Stopped),
        }
        match tokio::time::timeout(deadline, waiter).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(_)) => Err(ReadError::Stopped),
            Err(_) => Err(ReadError::NoQuorum),
        }
    }
}

async fn round(raft: &MasterRaft) -> Answer {
    let option = LinearizerOption::from(ReadPolicy::ReadIndex).with_wait_timeout(ROUND_TIMEOUT);
    let linearizer = match tokio::time::timeout(ROUND_TIMEOUT * 2, raft.get_read_linearizer(option)).await {
        Ok(Ok(linearizer)) => linearizer,
        Ok(Err(error)) => return Err(classify(error)),
        Err(_) => return Err(ReadError::NoQuorum),
    };
    let index = linearizer.read_log_id().index();
    match linearizer.try_await_ready(raft, Some(ROUND_TIMEOUT)).await {
        Ok(Ok(_)) => Ok(index),
        // A quorum confirmed the leader, but its state machine is far behind. The caller may retry.
        Ok(Err(_)) => Err(ReadError::Behind),
        Err(_) => Err(ReadError::Stopped),
    }
}

fn classify(error: RaftError<TypeConfig, LinearizableReadError<TypeConfig>>) -> ReadError {
    match error {
        RaftError::APIError(LinearizableReadError::ForwardToLeader(forward)) => {
            let leader: Option<Master> = leader_of(&forward);
            ReadError::NotLeader { leader }
        }
        RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)) => ReadError::NoQuorum,
        RaftError::Fatal(_) => ReadError::Stopped,
    }
}

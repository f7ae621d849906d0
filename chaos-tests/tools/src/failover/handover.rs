//! Planned leadership transfers under load: how many requests fail, and how long a write takes during a transfer.

use super::{GIVE_UP, MAX_WRITES, Mooncake, Subject, WRITE_TIMEOUT, Write};
use anyhow::{Context, Result, ensure};
use reqwest::StatusCode;
use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant, SystemTime},
};
use tokio::{
    sync::{Semaphore, mpsc},
    task::JoinSet,
};
use tokio_util::sync::CancellationToken;

/// The time allowed for the writes still in flight at the end. Each write's own timeout expires before that.
const DRAIN: Duration = WRITE_TIMEOUT.saturating_mul(2);

/// The way in which a leadership transfer is triggered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HandOver {
    /// The leader gets SIGTERM, and is restarted after it exits.
    Stop,
    /// The leader gets a transfer request, and keeps running as a follower.
    Transfer,
    /// Each master is stopped and restarted in order of its index, whether or not it is the leader.
    Rolling,
}

impl HandOver {
    /// All variants.
    pub const ALL: [Self; 3] = [Self::Stop, Self::Transfer, Self::Rolling];

    /// The name shown in the report.
    pub fn name(self) -> &'static str {
        match self {
            Self::Stop => "leader stopped",
            Self::Transfer => "transfer",
            Self::Rolling => "rolling restart",
        }
    }
}

/// The effect of a series of leadership transfers on the callers' writes.
#[derive(Clone, Debug, Default)]
pub struct Cost {
    /// The number of transfers, or of restarts for [`HandOver::Rolling`].
    pub count: usize,
    /// The number of writes sent.
    pub writes: u64,
    /// The number of writes acknowledged with 200, because a master retried them. See [`hand_over`].
    pub repeated: u64,
    /// The error of each write that was not acknowledged.
    pub failed: Vec<String>,
    /// The latencies of the writes that overlapped a transfer, sorted.
    pub during: Vec<Duration>,
    /// The latencies of all other writes, sorted.
    pub otherwise: Vec<Duration>,
    /// The details of each transfer, in order.
    pub each: Vec<One>,
}

/// One leadership transfer or restart.
#[derive(Clone, Copy, Debug)]
pub struct One {
    /// The index of the master that was stopped, or that gave up leadership.
    pub master: usize,
    /// The start time, for finding the transfer in the masters' logs.
    pub began: SystemTime,
    /// The time until the master had stopped, or was no longer the leader.
    pub took: Duration,
    /// The send time and latency of the slowest write during this transfer.
    pub slowest: Option<(SystemTime, Duration)>,
}

struct Written {
    /// The index of the transfer that this write overlapped, if any.
    during: Option<usize>,
    sent: SystemTime,
    took: Duration,
    answer: Result<StatusCode, String>,
}

/// The index of the transfer in progress, shared with the writer tasks.
#[derive(Default)]
struct Moving(AtomicUsize);

impl Moving {
    fn set(&self, number: Option<usize>) {
        self.0
            .store(number.map_or(0, |number| number + 1), Ordering::Relaxed);
    }

    fn get(&self) -> Option<usize> {
        self.0.load(Ordering::Relaxed).checked_sub(1)
    }
}

/// Waits for a write's acknowledgement, and reads the whole response. A truncated response counts as a failure.
async fn acknowledged(write: Write) -> Result<StatusCode> {
    let answer = write.await?;
    let status = answer.status();
    let good = [StatusCode::CREATED, StatusCode::OK];
    ensure!(good.contains(&status), "{status}");
    answer.bytes().await?;
    Ok(status)
}

/// Transfers leadership `count` times while sending `per_second` writes a second. Failed writes are not retried. The
/// result includes every write that was sent, even those still in flight at the end.
///
/// A write is acknowledged with 201 or 200. It gets 200 when a master forwards it again because the leader's response
/// was lost, and the job already exists. Each write has its own job id, so no other request can have created the job.
pub async fn hand_over(
    subject: &mut Mooncake,
    how: HandOver,
    count: usize,
    per_second: u32,
    mut progress: impl FnMut(),
) -> Result<Cost> {
    let (written, mut results) = mpsc::unbounded_channel();
    let moving = Arc::new(Moving::default());
    let turns = Arc::new(Semaphore::new(MAX_WRITES));
    subject.begin_series();
    let writer = subject.writer();
    let stop = CancellationToken::new();
    // Stop the writer on an early return too.
    let _stopped = stop.clone().drop_guard();
    let sending = Arc::new(tokio::sync::Notify::new());
    let load = tokio::spawn({
        let (moving, stop) = (Arc::clone(&moving), stop.clone());
        let sending = Arc::clone(&sending);
        async move {
            let mut ticks = tokio::time::interval(Duration::from_secs(1) / per_second);
            ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Burst);
            let mut writes = JoinSet::new();
            for number in 0u64.. {
                let next = async {
                    ticks.tick().await;
                    Arc::clone(&turns).acquire_owned().await
                };
                let Some(Ok(turn)) = stop.run_until_cancelled(next).await else {
                    break;
                };
                while writes.try_join_next().is_some() {}
                let (write, written) = (writer(number), written.clone());
                let moving = Arc::clone(&moving);
                let (sent, clock) = (SystemTime::now(), Instant::now());
                let before = moving.get();
                if before.is_some() {
                    sending.notify_waiters();
                }
                writes.spawn(async move {
                    let answer = match tokio::time::timeout(WRITE_TIMEOUT, acknowledged(write)).await {
                        Ok(answer) => answer.map_err(|error| format!("{error:#}")),
                        Err(_) => Err(format!("no answer within {WRITE_TIMEOUT:?}")),
                    };
                    let _ = written.send(Written {
                        during: before.or_else(|| moving.get()),
                        sent,
                        took: clock.elapsed(),
                        answer,
                    });
                    drop(turn);
                });
            }
            while writes.join_next().await.is_some() {}
        }
    });
    let mut each = Vec::with_capacity(count);
    for number in 0..count {
        let (leader, _) = tokio::time::timeout(GIVE_UP, subject.settled())
            .await
            .context("the masters do not settle")??;
        let member = match how {
            HandOver::Stop | HandOver::Transfer => leader,
            HandOver::Rolling => number % subject.masters(),
        };
        tokio::time::sleep(Duration::from_secs(1)).await;
        // Start together with a write, because a transfer can be shorter than the gap between two writes.
        let write_sent = sending.notified();
        moving.set(Some(number));
        write_sent.await;
        let (began, clock) = (SystemTime::now(), Instant::now());
        match how {
            HandOver::Transfer => subject.transfer(member).await?,
            HandOver::Stop | HandOver::Rolling => subject.stop(member).await?,
        }
        moving.set(None);
        each.push(One {
            master: member,
            began,
            took: clock.elapsed(),
            slowest: None,
        });
        if how != HandOver::Transfer {
            subject.start_again(member)?;
        }
        progress();
    }
    tokio::time::timeout(GIVE_UP, subject.settled())
        .await
        .context("the masters do not settle")??;
    stop.cancel();
    tokio::time::timeout(DRAIN, load)
        .await
        .with_context(|| format!("writes are still under way {DRAIN:?} after the last was sent"))??;
    let mut cost = Cost {
        count,
        each,
        ..Cost::default()
    };
    while let Some(write) = results.recv().await {
        cost.writes += 1;
        cost.repeated += u64::from(write.answer == Ok(StatusCode::OK));
        match (write.answer, write.during) {
            (Err(error), _) => cost.failed.push(error),
            (Ok(_), Some(number)) => {
                cost.during.push(write.took);
                let slowest = &mut cost.each[number].slowest;
                if slowest.is_none_or(|(_, took)| took < write.took) {
                    *slowest = Some((write.sent, write.took));
                }
            }
            (Ok(_), None) => cost.otherwise.push(write.took),
        }
    }
    cost.during.sort();
    cost.otherwise.sort();
    Ok(cost)
}

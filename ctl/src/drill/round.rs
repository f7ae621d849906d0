//! Runs one round: transfers leadership to the master that gets the next fault, starts a job, and injects and heals the
//! fault.

use super::{
    Drill,
    callers::Callers,
    check_safe,
    events::{Attendance, Events, JobEvents, next_victim},
    job::Job,
    traffic::Traffic,
};
use crate::{error::Failure, output::note};
use futures_util::{StreamExt, stream};
use mooncake_proto::api::{JobDetails, MemberView, TransferLeadership};
use std::{
    cell::RefCell,
    future::pending,
    time::{Duration, Instant},
};
use tokio::time::sleep;

/// How long requests run undisturbed before the fault, and after the recovery.
const CALM: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(100);
/// The most status polls in flight. One may hang at the failed master, and must not delay the others.
const CONCURRENT_POLLS: usize = 32;

/// What was observed after the master that gets the next fault became the leader.
pub(super) struct Preparation {
    reached: Vec<u64>,
    nodes: u64,
    unreached: Option<Attendance>,
}

/// Makes the master that gets the next fault the leader, and waits for the nodes to connect to it. `earlier` has the
/// masters that have had a fault already.
pub(super) async fn prepare(
    drill: &Drill<'_>,
    traffic: &Traffic,
    earlier: &[u64],
) -> Result<Preparation, Failure> {
    let (reached, before) = (traffic.masters_reached().await, drill.api.members().await?);
    let mut attendance = Attendance::of(&before);
    let victim = match reached[..] {
        [only] if drill.args.fault.is_some() => {
            note(format!(
                "the endpoint reaches only master {only}, so the drill makes that one the leader"
            ));
            only
        }
        _ => next_victim(before.healthy_voters(&[]).into_iter(), attendance.leader, earlier),
    };
    let mut missed = before.healthy_voters(&[]);
    missed.retain(|id| !reached.contains(id));
    if !missed.is_empty() && earlier.is_empty() {
        note(format!(
            "warning: no request reached these healthy masters through the endpoint: {}. Check the load balancer's list of masters",
            crate::output::names(missed)
        ));
    }
    let nodes = attendance.connected;
    if victim != attendance.leader {
        let request = TransferLeadership {
            to: Some(victim),
            from: None,
        };
        drill.api.transfer_leadership(&request).await?;
        attendance = Attendance {
            leader: victim,
            ..Attendance::default()
        };
    }
    let is_whole = |attendance: &Attendance| attendance.connected >= nodes && attendance.cut_off.is_empty();
    let began = Instant::now();
    while !is_whole(&attendance) && began.elapsed() < drill.args.limits.max_reconnect {
        sleep(POLL).await;
        let seen = drill.poller.members().await.map(|report| Attendance::of(&report));
        attendance = seen
            .ok()
            .filter(|seen| seen.leader == victim)
            .unwrap_or(attendance);
    }
    let unreached = Some(attendance).filter(|attendance| !is_whole(attendance));
    Ok(Preparation {
        reached,
        nodes,
        unreached,
    })
}

/// Runs one fault, from the undisturbed period before it to the recovery. An error means that no fault was injected.
pub(super) async fn play(
    drill: &Drill<'_>,
    traffic: &Traffic,
    number: u32,
    preparation: Preparation,
) -> Result<Events, Failure> {
    sleep(CALM).await;
    let before = check_safe(drill.api).await?;
    traffic
        .check_works()
        .map_err(|why| Failure::usage(format!("requests fail even without a fault: {why}")))?;
    let members = &before.status.members;
    let leader = members.iter().find(|member| member.id == before.status.served_by);
    let leader = leader.ok_or_else(|| Failure::usage("the leader is being removed. Try again"))?;

    let mut events = Events::new(&before, Instant::now());
    if preparation.unreached.is_some() {
        events.nodes_before = preparation.nodes;
    }
    (events.reached, events.unreached) = (preparation.reached, preparation.unreached);
    let job = drill.jobs.create().await;
    let play = Play {
        drill,
        events: RefCell::new(events),
        callers: Callers::new(members.len(), drill.args.limits.max_hang),
    };
    let attend_job = async {
        let Ok(job) = &job else { return pending().await };
        tokio::join!(job.feed(), play.callers.run(traffic, &job.created)).0
    };
    tokio::select! {
        played = play.run(number, leader, job.as_ref().map_err(Clone::clone)) => played?,
        never = attend_job => never,
    }
    Ok(play.events.into_inner())
}

struct Play<'a> {
    drill: &'a Drill<'a>,
    events: RefCell<Events>,
    callers: Callers,
}

impl Play<'_> {
    async fn run(
        &self,
        number: u32,
        leader: &MemberView,
        job: Result<&Job<'_>, String>,
    ) -> Result<(), Failure> {
        match &job {
            Ok(job) => job
                .until_in_flight(self.drill.args.limits.max_staging)
                .await
                .map_err(Failure::usage)?,
            Err(why) => note(format!("round {number} has no job: {why}")),
        }
        let (began, max_hang) = (Instant::now(), self.drill.args.limits.max_hang);
        self.until(|_| job.is_err() || self.callers.are_waiting() || began.elapsed() > max_hang)
            .await;
        note(format!(
            "round {number}: taking away master {} at {}",
            leader.id, leader.rpc_address
        ));
        self.events.borrow_mut().faulted = Instant::now();
        let running = job.as_ref().ok().copied();
        tokio::select! {
            () = self.fail_and_recover(number, leader, running.is_some()) => {}
            never = self.observe(running) => never,
        }
        let outcome = match job {
            Ok(job) => self.finish(job).await,
            Err(why) => Err(why),
        };
        self.events.borrow_mut().job = outcome;
        // A thawed master may still apply what it had received.
        sleep(CALM).await;
        Ok(())
    }

    /// Polls the cluster's status and records it. Once another master leads, it also lets the job finish.
    async fn observe(&self, job: Option<&Job<'_>>) -> ! {
        let ticks = stream::repeat(()).then(|()| sleep(POLL));
        let polls = ticks.map(async |()| (Instant::now(), self.drill.poller.members().await));
        let record = polls
            .buffer_unordered(CONCURRENT_POLLS)
            .for_each(async |(asked, report)| {
                let Ok(report) = report else { return };
                let mut events = self.events.borrow_mut();
                events.observe(&report, asked, Instant::now());
                job.filter(|_| events.successor.is_some())
                    .inspect(|job| job.release());
            });
        record.await;
        pending().await
    }

    async fn fail_and_recover(&self, number: u32, leader: &MemberView, has_job: bool) {
        let Drill { fault, api, args, .. } = self.drill;
        let injected = fault.inject(api, leader, number).await;
        if injected.is_ok() {
            let began = Instant::now();
            sleep(args.duration).await;
            // Delay the healing until stuck nodes and callers count as late, because it would release them from the old
            // leader.
            let limits = &args.limits;
            let patience = limits.max_reconnect.max(limits.max_staging) + limits.max_hang;
            self.until(|events| {
                let has_judged_nodes =
                    events.reconnected.is_some() || events.faulted.elapsed() > limits.max_reconnect;
                let is_settled = has_judged_nodes && (!has_job || self.callers.is_settled());
                match events.successor {
                    Some(_) => is_settled || events.faulted.elapsed() > patience,
                    None => began.elapsed() > limits.max_gap,
                }
            })
            .await;
        }
        let (result, healed) = (injected.and(fault.heal(&self.drill.poller).await), Instant::now());
        self.events.borrow_mut().command_error = result.err();
        self.events.borrow_mut().healed = Some(healed);
        self.until(|events| events.has_recovered() || healed.elapsed() > args.limits.max_recovery)
            .await;
    }

    /// Waits for the job and its callers. An error says why the job has not tested the failover.
    async fn finish(&self, job: &Job<'_>) -> Result<JobEvents, String> {
        job.release();
        let limit = self.drill.args.limits.max_staging;
        let is_late = |events: &Events| events.faulted.elapsed() > limit && !self.callers.has_any_learned();
        self.until(|events| self.callers.is_settled() || is_late(events))
            .await;
        let informed = self.callers.informed.borrow().clone();
        let retried = job.retry().await;
        let last = self.drill.api.job(job.id()).await;
        let events = self.events.borrow();
        if informed.iter().any(|(_, term)| *term <= events.term)
            && last.as_ref().is_ok_and(|job| job.last_error.is_none())
        {
            return Err(match events.successor {
                Some(_) => "the job completed under the old leader. Name a larger --source, or none".into(),
                None => "no other master took over during the job".into(),
            });
        }
        Ok(JobEvents {
            created: job.created.clone(),
            size_bytes: job.size_bytes(),
            retried,
            last: last.unwrap_or_else(|error| JobDetails {
                last_error: Some(error.to_string()),
                ..job.created.clone()
            }),
            callers: self.callers.count,
            informed_after: informed
                .iter()
                .map(|(time, _)| events.since_fault(*time))
                .collect(),
        })
    }

    async fn until(&self, holds: impl Fn(&Events) -> bool) {
        while !holds(&self.events.borrow()) {
            sleep(POLL).await;
        }
    }
}

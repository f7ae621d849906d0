//! Checks of access to the API, the quorum and each master.

use super::{
    hosts::invalid_certificate,
    probe::ProbeError,
    report::Check,
    survey::{Endpoint, Master, Survey},
};
use crate::output::names;
use mooncake_proto::api::{
    ALIVE_WITHIN, ClusterStatus, MAX_READY_LAG, MasterProblem, MasterProblemCode, MemberView,
};
use std::time::Duration;
use url::Url;

pub(super) fn access(endpoints: &[Endpoint], check: &mut Check) {
    check.summary = names(endpoints.iter().map(|endpoint| &endpoint.target.url));
    for Endpoint { target, view } in endpoints {
        let Err(error) = view else { continue };
        let cause = format!("{}: {error}", target.url);
        match error {
            ProbeError::Certificate(reason) => invalid_certificate(check, target.url.as_str(), reason),
            ProbeError::Token(_) => check.fail("token_rejected", cause,
                "Give a valid token with --token-file or MOONCAKE_TOKEN. An admin can create one with \
                 `mooncakectl token create NAME --role read`"),
            ProbeError::Denied(_) => check.fail("token_rejected", cause, "Follow the master's message"),
            ProbeError::Unreachable(_) => check.fail("endpoint_unreachable", cause,
                "Start the master or correct --endpoint. If this is a load balancer, give the masters' own addresses"),
            ProbeError::Unexpected(_) => check.fail("wrong_endpoint", cause,
                "Set --endpoint to a master's HTTP port (default 9003), with https:// if it uses TLS and http:// if not"),
        }
    }
}

/// Whether two views belong to different clusters. Masters of one cluster know at least one disk id in common, and a
/// restore or recovery gives every disk a new id.
pub(super) fn is_split(a: &ClusterStatus, b: &ClusterStatus) -> bool {
    let is_shared = |member: &MemberView| b.members.iter().any(|other| other.disk_id == member.disk_id);
    !a.members.iter().any(is_shared)
}

/// Compares every endpoint with the first, and the masters at the members' addresses with each other.
fn splits(survey: &Survey, check: &mut Check) {
    const CODE: MasterProblemCode = MasterProblemCode::ClusterSplit;
    let describe = |(url, view): &(Url, ClusterStatus)| {
        let ids = names(view.members.iter().map(|member| member.id));
        format!(
            "{url} has the masters {ids} and recovery epoch {}",
            view.recovery_epoch
        )
    };
    let mut views = survey.views.iter().filter(|(_, view)| !view.members.is_empty());
    let Some(first) = views.next() else { return };
    if let Some(other) = views.find(|(_, view)| is_split(&first.1, view)) {
        let cause = format!(
            "split: the endpoints belong to different clusters. {}, but {}",
            describe(first),
            describe(other)
        );
        return check.fail(CODE.as_str(), cause, CODE.remedy());
    }
    for Master { host, .. } in &survey.masters {
        let gauge = |name| host.scrape.as_ref().ok()?.gauge(name);
        if let (Some(epoch), Some(1)) = (gauge("master_recovery_epoch"), gauge("master_has_quorum"))
            && epoch as u64 != first.1.recovery_epoch
            && gauge("master_service_ready") == Some(1)
        {
            let cause = format!(
                "split: {}, but {} serves another cluster, with recovery epoch {epoch}",
                describe(first),
                host.name
            );
            check.fail(CODE.as_str(), cause, CODE.remedy());
        }
    }
}

/// Whether a later recovery epoch has superseded this cluster. It must then be stopped, so the usual remedies would do
/// harm.
pub(super) fn is_superseded(survey: &Survey) -> bool {
    survey
        .problems
        .iter()
        .any(|problem| problem.code == MasterProblemCode::MasterSuperseded)
}

pub(super) fn quorum(survey: &Survey, check: &mut Check) {
    splits(survey, check);
    let error = match &survey.confirmed {
        Ok(cluster) => {
            check.summary = format!("master {} leads in term {}", cluster.served_by, cluster.term);
            return;
        }
        Err(_) if is_superseded(survey) => return check.skip("a superseded cluster needs no quorum"),
        Err(error) => error,
    };
    let voters = || {
        survey
            .masters
            .iter()
            .filter(|master| master.view.role != "learner")
    };
    let running = || voters().filter_map(|master| master.host.scrape.as_ref().ok());
    let needed = voters().count() / 2 + 1;
    let counts = format!("{} of {} voters respond", running().count(), voters().count());
    if running().count() < needed {
        check.fail(
            "no_quorum",
            format!("no quorum: {counts}, and {needed} are needed"),
            "Start the stopped masters. If their disks are lost, see `mooncake_master recover --help`",
        );
    } else if running().any(|scrape| scrape.gauge("master_has_quorum") == Some(1)) {
        check.fail("leader_unreachable", format!("there is a quorum, but the endpoint cannot reach the leader: {error}"),
            "Open the RPC and HTTP ports between the masters, and check their addresses in `mooncakectl cluster status`");
    } else {
        check.fail("no_quorum", format!("no quorum, although {counts}"), DISCONNECTED);
    }
}

const DISCONNECTED: &str = "Check the network between the masters' RPC ports, and their logs for a rejected \
                            secret, certificate or cluster id. A master whose disk hangs also stops responding";

pub(super) fn members(survey: &Survey, check: &mut Check) {
    check.summary = format!("{} running and caught up", survey.masters.len());
    survey.digests.judge(check);
    let has_leader = survey.confirmed.is_ok();
    for MasterProblem { code, cause, .. } in &survey.problems {
        match code {
            // Unreachable masters are diagnosed one by one below.
            MasterProblemCode::MasterUnreachable => {}
            MasterProblemCode::TooFewVoters => check.warn(code.as_str(), cause.clone(), code.remedy()),
            _ => check.fail(code.as_str(), cause.clone(), code.remedy()),
        }
    }
    if is_superseded(survey) {
        return check.skip("the other masters: stop the superseded ones first");
    }
    for Master { view, host } in &survey.masters {
        if survey
            .problems
            .iter()
            .any(|problem| problem.id == view.id && problem.code.is_sickness())
        {
            continue;
        }
        let name = &host.name;
        let is_heard = view
            .silent_ms
            .is_some_and(|ms| Duration::from_millis(ms) < ALIVE_WITHIN);
        let is_connected = has_leader && (view.role == "leader" || is_heard);
        match &host.scrape {
            Err(ProbeError::Unreachable(error)) if !is_connected => check.fail("master_down",
                format!("{name} does not respond at {}: {error}", host.address),
                match has_leader {
                    true => "Read its log and start it. If its disk is lost or it exits with code 3, run `mooncakectl cluster replace ID NEW_RPC_ADDRESS`",
                    false => "Read its log and start it. Replacing a master needs a quorum",
                }),
            _ if !has_leader => check.skip(format!("the lag of {name}: needs a leader")),
            _ if !is_connected => check.fail("master_disconnected",
                format!("{name} is running, but the leader cannot reach it at {}", view.rpc_address), DISCONNECTED),
            _ => {
                if let Some(lag) = view.lag.filter(|lag| *lag > MAX_READY_LAG) {
                    check.warn("master_behind", format!("{name} is {lag} log entries behind"),
                        "If it does not catch up, check its disk latency and its link to the leader");
                }
            }
        }
    }
}

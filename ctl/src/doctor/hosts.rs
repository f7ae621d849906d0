//! Checks that apply to both masters and nodes: certificates and clocks.

use super::{
    probe::{ProbeError, Scrape},
    report::Check,
    survey::{Host, Survey},
};
use jiff::Timestamp;
use mooncake_proto::api::MAX_CLOCK_SKEW;
use rustls::CertificateError::{
    self, Expired, ExpiredContext, NotValidForName, NotValidForNameContext, NotValidYet, NotValidYetContext,
};

/// A certificate is reported this many days before it expires, as in the `MooncakeCertificateExpiring` alert.
const RENEW_DAYS: i64 = 14;
/// The largest accepted clock offset. It is well above the measurement error, which is one second plus the probe's
/// timeout.
const MAX_SKEW_S: i64 = MAX_CLOCK_SKEW.as_secs() as i64;
const RENEW: &str = "Renew it with `mooncakectl certs issue` and replace the files; no restart is needed";

pub(super) fn scrape<'a>(check: &mut Check, host: &'a Host) -> Option<&'a Scrape> {
    check.require(
        &format!("{} (HTTP address {})", host.name, host.address),
        &host.scrape,
    )
}

/// Reads a metric of `host`, or records why it is unavailable.
pub(super) fn gauge(check: &mut Check, host: &Host, metric: &str) -> Option<i64> {
    let value = scrape(check, host)?.gauge(metric);
    if value.is_none() {
        check.skip(format!(
            "{} does not report {metric}; it may be an older release",
            host.name
        ));
    }
    value
}

pub(super) fn invalid_certificate(check: &mut Check, subject: &str, reason: &CertificateError) {
    let (code, fault, remedy) = match reason {
        Expired | ExpiredContext { .. } => ("certificate_expired", "has expired", RENEW),
        NotValidYet | NotValidYetContext { .. } => (
            "certificate_not_yet_valid",
            "is not valid yet",
            "Check the clocks of this machine and of the one that issued the certificate",
        ),
        NotValidForName | NotValidForNameContext { .. } => (
            "certificate_wrong_name",
            "is for another host",
            "Use a name that it lists, or reissue it with `mooncakectl certs issue`",
        ),
        _ => (
            "certificate_untrusted",
            "is not trusted",
            "Give the cluster's CA certificate with --ca-file, with that of a load balancer appended, or reissue the certificate from that CA",
        ),
    };
    check.fail(
        code,
        format!("the certificate of {subject} {fault} ({reason})"),
        remedy,
    );
}

pub(super) fn certificates(survey: &Survey, check: &mut Check) {
    const METRIC: &str = "tls_certificate_expiry_timestamp_seconds";
    check.summary = "TLS is not in use".into();
    for host in survey.hosts() {
        let expiry = match &host.scrape {
            // A wrong host name is not a problem: a pool may share one certificate, and peers do not check host names.
            Err(ProbeError::Certificate(reason))
                if !matches!(reason, NotValidForName | NotValidForNameContext { .. }) =>
            {
                invalid_certificate(check, &host.name, reason);
                continue;
            }
            _ if survey.uses_tls => gauge(check, host, METRIC),
            // During a migration to TLS, hosts with certificates still accept plain HTTP.
            plain => plain.as_ref().ok().and_then(|scrape| scrape.gauge(METRIC)),
        };
        let Some(expiry) = expiry.and_then(|seconds| Timestamp::from_second(seconds).ok()) else {
            continue;
        };
        check.summary = format!("valid for at least {RENEW_DAYS} more days");
        let left = expiry.duration_since(Timestamp::now());
        if left.is_negative() {
            invalid_certificate(check, &host.name, &Expired);
        } else if left.as_hours() < RENEW_DAYS * 24 {
            check.warn(
                "certificate_expiring",
                format!("the certificate of {} expires at {expiry}", host.name),
                RENEW,
            );
        }
    }
}

pub(super) fn clocks(survey: &Survey, check: &mut Check) {
    check.summary = format!("within {MAX_SKEW_S} s of the median");
    let mut offsets = vec![(0, "this machine")];
    for host in survey.hosts() {
        match scrape(check, host).map(|scrape| scrape.clock_offset_s) {
            Some(Some(offset)) => offsets.push((offset, &host.name)),
            Some(None) => check.skip(format!("{} sent no Date header", host.name)),
            None => {}
        }
    }
    offsets.sort_unstable();
    let (median, _) = offsets[offsets.len() / 2];
    for (offset, name) in offsets {
        let skew = (offset - median).abs();
        if skew > MAX_SKEW_S {
            let direction = if offset > median { "ahead of" } else { "behind" };
            check.warn("clock_skew", format!("the clock of {name} is {skew} s {direction} the others"),
                "Enable NTP there (`timedatectl set-ntp true`). Certificates and signed source requests depend on the time");
        }
    }
    let Some(skew) = cluster_time_offset_s(survey).map(|offset| offset - median) else {
        return;
    };
    let (direction, remedy) = match skew {
        _ if skew > MAX_SKEW_S => (
            "ahead of",
            "A majority of the masters had a clock that was ahead. Correct it and run `mooncakectl cluster transfer`. \
             Cluster time never goes back behind a committed write, so dates may stay ahead",
        ),
        _ if skew < -MAX_SKEW_S => (
            "behind",
            "Cluster time catches up when a majority of the masters report the same time. Start or upgrade the other \
             masters and correct their clocks; if it stays behind, run `mooncakectl cluster transfer`",
        ),
        _ => return,
    };
    let cause = format!("cluster time is {} s {direction} the hosts' clocks", skew.abs());
    check.warn("cluster_time_skew", cause, remedy);
}

/// How far the leader's cluster time is ahead of this machine's clock.
fn cluster_time_offset_s(survey: &Survey) -> Option<i64> {
    let leader_id = survey.confirmed.as_ref().ok()?.served_by;
    let leader = survey.masters.iter().find(|master| master.view.id == leader_id)?;
    let scrape = leader.host.scrape.as_ref().ok()?;
    Some(
        scrape
            .clock_offset_s?
            .saturating_sub(scrape.gauge("master_clock_offset_seconds")?),
    )
}

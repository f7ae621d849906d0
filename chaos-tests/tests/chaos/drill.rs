//! `mooncakectl cluster drill` on sound and on faulty deployments, with TLS and tokens.

mod operators;
mod runner;

use crate::{balancers::reconfigure_haproxy, nemeses::whole};
use anyhow::{Context, Result};
use mooncake_testbed::{
    Nemesis, Testbed, TestbedOptions, Who,
    testbed::{BalancerKind, client_host, master_host},
};
use mooncake_testing::eventually;
use runner::Drill;
use rustix::process::Signal;
use std::{collections::BTreeSet, fs};

async fn start(kind: BalancerKind) -> Result<Testbed> {
    let options = TestbedOptions {
        clients: 2,
        balancer: Some(kind),
        client_args: vec!["--allow-source=push://".into()],
        ..Default::default()
    };
    Testbed::start_with(options, |bed| bed.cluster.secure()).await
}

async fn assert_clean(bed: &mut Testbed) -> Result<()> {
    bed.cluster.leader().await?;
    let api = bed.cluster.api()?;
    let listing = format!(
        "{:?}",
        (api.models(None).await?, api.tokens().await?, api.teams().await?)
    );
    assert!(!listing.contains("mooncake-drill"), "{listing}");
    Ok(())
}

async fn passes(kind: BalancerKind) -> Result<()> {
    let mut bed = start(kind).await?;
    let drill = Drill::start(&bed, bed.url(), None, "--duration=1s --rounds=3")?;
    let report = drill.report(&mut bed).await?;
    assert_eq!(report["verdict"], "passed");
    assert_eq!(
        report["versions"]["masters"].as_object().map(|ids| ids.len()),
        Some(3)
    );
    let rounds = report["rounds"].as_array().context("no rounds")?;
    let victims = BTreeSet::from_iter(rounds.iter().map(|round| round["old_leader"].as_u64()));
    assert_eq!(victims.len(), 3);
    for job in rounds.iter().map(|round| &round["job"]) {
        assert_eq!(job["nodes"].as_array().map(Vec::len), Some(2), "{job}");
        assert!(
            job["slowest_caller_ms"].is_u64() && job["refetched_bytes"] == 0,
            "{job}"
        );
    }
    for nemesis in [Nemesis::Kill(Who::Leader), Nemesis::Freeze(Who::Leader)] {
        let drill = Drill::start(&bed, bed.url(), Some(nemesis), "--duration=7s")?;
        assert_eq!(drill.findings(&mut bed).await?, [""; 0]);
    }
    assert_clean(&mut bed).await?;
    bed.finish();
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn failover_drill_passes_behind_haproxy() -> Result<()> {
    passes(BalancerKind::HaProxy).await
}

#[tokio::test]
#[ignore = "slow"]
async fn failover_drill_passes_behind_nginx() -> Result<()> {
    passes(BalancerKind::Nginx).await
}

/// Runs a drill that must fail, and returns its findings.
async fn failures(bed: &mut Testbed, nemesis: Option<Nemesis>, flags: &str) -> Result<String> {
    let drill = Drill::start(bed, bed.url(), nemesis, flags)?;
    Ok(drill.findings(bed).await?.join("\n"))
}

#[tokio::test]
#[ignore = "slow"]
async fn drill_fails_if_the_balancer_waits_for_a_frozen_master_or_has_one_backend() -> Result<()> {
    let mut bed = start(BalancerKind::HaProxy).await?;
    let freeze = Some(Nemesis::Freeze(Who::Leader));
    // Give HAProxy the routes and timeouts that release 0.6.0 shipped.
    reconfigure_haproxy(&mut bed, |line| match line {
        _ if line.starts_with("use_backend poll_retries") => "",
        _ if line.starts_with("http-request set-timeout") => {
            "http-request set-timeout server 4s if METH_GET !{ url_param(wait) -m found }"
        }
        _ => line,
    })
    .await?;
    let findings = failures(&mut bed, freeze.clone(), "--duration=7s").await?;
    assert!(findings.contains("callers failed: the load balancer keeps long polls"));

    // Give HAProxy the routes and timeouts that release 0.3.0 shipped.
    let flags = "--duration=8s --rounds=3 --no-push";
    reconfigure_haproxy(&mut bed, |line| {
        match line.starts_with("http-request set-timeout") {
            true => "",
            false => line,
        }
    })
    .await?;
    let findings = failures(&mut bed, freeze, flags).await?;
    let hangs = findings.matches("hangs failed: the load balancer keeps waiting");
    assert_eq!(hangs.count(), 1);

    reconfigure_haproxy(&mut bed, |line| {
        match line.starts_with("server master-") && !line.contains("master-2") {
            true => "",
            false => line,
        }
    })
    .await?;
    let findings = failures(&mut bed, Some(Nemesis::Kill(Who::Leader)), flags).await?;
    assert!(findings.contains("gap failed: the endpoint leads only to master 2"));
    assert_clean(&mut bed).await?;
    bed.finish();
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn drill_fails_if_nodes_cannot_reach_a_master_or_a_killed_master_is_not_restarted() -> Result<()> {
    let mut bed = start(BalancerKind::HaProxy).await?;
    bed.network.cut_both(&client_host(0), &client_host(1))?;
    let findings = failures(&mut bed, None, "--duration=1s --max-staging=15s").await?;
    assert!(findings.contains("staging failed: the nodes cannot reach each other"));
    bed.network.heal()?;

    let follower = (bed.cluster.leader().await? + 2) % 3;
    for client in 0..2 {
        bed.network
            .cut_both(&client_host(client), &master_host(follower))?;
    }
    let flags = "--duration=1s --rounds=3 --max-reconnect=5s --max-staging=10s";
    let findings = failures(&mut bed, None, flags).await?;
    let cause = findings.lines().find(|line| line.starts_with("nodes failed"));
    let master = format!("master {}. Open its RPC port", bed.cluster.ids[follower]);
    assert!(cause.is_some_and(|cause| cause.contains(&master)));
    bed.network.heal()?;
    whole(&mut bed).await?;

    let flags = "--duration=7s --heal=true --max-recovery=3s";
    let findings = failures(&mut bed, Some(Nemesis::Kill(Who::Leader)), flags).await?;
    assert!(findings.contains("recovery failed") && findings.contains("its supervisor"));
    assert_clean(&mut bed).await?;
    bed.finish();
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn drill_verdict_is_incomplete_without_a_source_that_the_nodes_may_read() -> Result<()> {
    let options = TestbedOptions {
        clients: 2,
        link: Some(20_000_000),
        ..Default::default()
    };
    let mut bed = Testbed::start(options).await?;
    let directory = bed.dir().join("models");
    fs::create_dir(&directory)?;
    fs::write(
        directory.join("w.bin"),
        Vec::from_iter((0..8 << 20).map(|_| rand::random::<u8>())),
    )?;
    let source = format!("--source={}/w.bin", bed.serve(&directory).await?.url);
    for typo in ["--source=/not/allowed", "--to=nobody:1"] {
        let (code, _, error) = bed
            .cluster
            .ctl(&[0], &["cluster", "drill", "--yes", typo])
            .await?;
        assert!(code == 2 && !error.contains("taking away"), "{code}: {error}");
    }
    for (flags, verdict, staging) in [
        ("", "incomplete", "has push:// in its allow_source"),
        ("--no-push", "incomplete", "without --no-push"),
        (&source, "passed", "8.0 MiB were on 2 node(s)"),
    ] {
        let drill = Drill::start(&bed, bed.url(), None, &format!("--duration=1s {flags}"))?;
        let report = drill.report(&mut bed).await?;
        assert_eq!(report["verdict"], verdict);
        let checks = report["rounds"][0]["checks"].as_array().context("no checks")?;
        let (before, rest) = checks.split_at(7);
        assert!(before.iter().all(|check| check["status"] == "ok"));
        assert!(
            rest[0]["detail"]
                .as_str()
                .is_some_and(|detail| detail.contains(staging))
        );
    }
    assert_clean(&mut bed).await?;
    bed.finish();
    Ok(())
}

#[tokio::test]
async fn drill_undoes_its_fault_on_ctrl_c_and_refuses_to_run_unconfirmed_or_without_a_spare_master()
-> Result<()> {
    let mut bed = start(BalancerKind::HaProxy).await?;
    let refusal = async |bed: &Testbed, flags: &[&str], says: &str| {
        let (code, _, error) = bed
            .cluster
            .ctl(&[0], &[&["cluster", "drill"], flags].concat())
            .await?;
        assert!(code == 2 && error.contains(says), "{code}: {error}");
        anyhow::Ok(())
    };
    refusal(&bed, &[], "Pass --yes").await?;

    let mut drill = Drill::start(
        &bed,
        bed.url(),
        Some(Nemesis::Freeze(Who::Leader)),
        "--duration=1h",
    )?;
    eventually("the fault", async || {
        drill.serve(&mut bed).await.map(|()| drill.injected.is_some())
    })
    .await?;
    drill.process.signal(Signal::INT)?;
    assert_eq!(drill.wait(&mut bed).await?, Some(130));
    assert!(drill.injected.is_none());
    whole(&mut bed).await?;
    assert_clean(&mut bed).await?;

    bed.cluster.masters[2].kill();
    refusal(&bed, &["--yes"], "cannot lose a master").await?;
    bed.finish();
    Ok(())
}

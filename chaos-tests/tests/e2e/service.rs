//! What a supervisor and a rolling restart rely on: signals, notifications, configuration checks and the failure tolerance.

use crate::{JOB, fleet::Fleet};
use anyhow::Result;
use mooncake_testbed::{
    ClusterOptions,
    cluster::{MASTER, run_to_end},
};
use mooncake_testing::eventually;
use rustix::process::Signal;
use std::fs;
use tokio::{net::UnixDatagram, time::timeout};

async fn prepare() -> Result<Fleet> {
    let mut fleet = Fleet::prepare(ClusterOptions {
        masters: 3,
        clients: 1,
        ..ClusterOptions::calm()
    })
    .await?;
    fleet.cluster.secure()?;
    Ok(fleet)
}

#[tokio::test]
async fn programs_notify_the_supervisor_without_a_quorum_and_survive_sighup() -> Result<()> {
    let mut fleet = prepare().await?;
    let path = fleet.cluster.dir().join("notify");
    let (socket, mut message) = (UnixDatagram::bind(&path)?, [0; 256]);
    let cluster = &mut fleet.cluster;
    for process in [&mut cluster.masters[0], &mut cluster.clients[0]] {
        process.set_env("NOTIFY_SOCKET", path.display().to_string());
        process.start()?;
        let length = timeout(JOB, socket.recv(&mut message)).await??;
        assert!(message[..length].starts_with(b"READY=1"));
        process.signal(Signal::HUP)?;
    }
    for master in &mut cluster.masters[1..] {
        master.start()?;
    }
    cluster.wait_ready().await?;

    // Unusable files leave the earlier ones in effect.
    let certificate = cluster.dir().join("tls/master-1.crt");
    fs::write(certificate, "damaged")?;
    cluster.masters[0].signal(Signal::HUP)?;
    cluster.masters[0].wait_log("master-1.crt", JOB).await?;
    assert_eq!(cluster.ctl(&[0], &["nodes"]).await?.0, 0);
    assert!(cluster.clients[0].is_running());
    Ok(())
}

#[tokio::test]
async fn check_config_validates_flags_without_binding_ports_or_writing_data() -> Result<()> {
    let fleet = prepare().await?;
    let cluster = &fleet.cluster;
    let _taken = [&cluster.rpc_addresses[0], &cluster.nodes[0]].map(std::net::TcpListener::bind);
    let other = cluster.dir().join("tls/master-2").display().to_string();
    let wrong = [
        format!("--tls-cert-file={other}.crt"),
        format!("--tls-key-file={other}.key"),
    ];
    for (program, process) in [
        (MASTER, &cluster.masters[0]),
        ("mooncake_client", &cluster.clients[0]),
    ] {
        let log = [format!(
            "--{}-log={other}/absent/log",
            if program == MASTER { "audit" } else { "access" }
        )];
        for (flags, expected) in [(&[][..], 0), (&wrong, 2), (&log, 2)] {
            let args = [process.args(), flags, &["--check-config".into()]].concat();
            let (code, _, error) = run_to_end(program, &args).await?;
            assert_eq!(code, expected, "{program}: {error}");
        }
    }
    assert!(!cluster.data_dirs[0].exists());
    assert_eq!(fs::read_dir(&cluster.roots[0])?.count(), 0);
    Ok(())
}

#[tokio::test]
async fn min_tolerance_fails_as_soon_as_a_master_stops_while_check_still_succeeds() -> Result<()> {
    const GATE: &str = "cluster status --min-tolerance 1";
    let mut fleet = Fleet::launch(3, "--drain-ms=10000", &[]).await?;
    let leader = fleet.cluster.leader().await?;
    let follower = (leader + 1) % 3;
    for signal in [Signal::STOP, Signal::TERM] {
        eventually("the gate opens", async || Ok(fleet.ok(GATE).await.ok())).await?;
        assert_eq!(fleet.json("cluster status").await?["failure_tolerance"], 1);
        fleet.cluster.masters[follower].signal(signal)?;
        for (command, expected) in [(GATE, 1), ("cluster status --check", 0)] {
            let (code, out, error) = fleet
                .cluster
                .ctl(&[leader], &Vec::from_iter(command.split(' ')))
                .await?;
            assert_eq!(code, expected, "{command}: {out}{error}");
        }
        fleet.cluster.masters[follower].thaw()?;
    }
    eventually("the metric", async || {
        let tolerance = fleet
            .cluster
            .master_metric(leader, "master_failure_tolerance")
            .await?;
        Ok((tolerance == 0).then_some(()))
    })
    .await
}

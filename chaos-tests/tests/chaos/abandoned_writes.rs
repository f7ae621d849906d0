//! Callers that give up on a frozen master, resend their write and move on. The master must not carry out the abandoned
//! write when it thaws, because that would undo the later ones.
//!
//! The writes avoid the typed client, because the tests decide when each attempt is abandoned.

use crate::{LONG, balancers::reconfigure_haproxy};
use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use mooncake_proto::{api::NodeLabels, ids::NodeId};
use mooncake_testbed::{
    Cluster, ClusterOptions, Testbed, TestbedOptions,
    cluster::JOBS_PATH,
    testbed::{BalancerKind, command},
};
use mooncake_testing::eventually;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::sleep,
};

const CALLERS: usize = 12;
/// Longer than the shortest pause that a master treats as a stall of its own process.
const STALL: Duration = Duration::from_secs(3);

fn label(key: &str, value: &str) -> Value {
    json!({"assigned": {key: value}})
}

fn labels_path(cluster: &Cluster) -> String {
    format!("/api/v1/nodes/{}/labels", cluster.nodes[0])
}

async fn labels(cluster: &Cluster) -> Result<NodeLabels> {
    Ok(cluster.api()?.labels(&NodeId(cluster.nodes[0].clone())).await?)
}

/// Freezes a follower for at least `frozen`, and checks that no write is undone. Meanwhile each caller sets its own
/// label twice, and abandons an attempt after `patience`.
async fn no_write_is_undone(bed: &mut Testbed, patience: Duration, frozen: Duration) -> Result<()> {
    let (http, url) = (
        bed.cluster.http.clone(),
        format!("{}{}", bed.url(), labels_path(&bed.cluster)),
    );
    // Retries a write until it is acknowledged, and returns the number of abandoned attempts.
    let write = async |caller: usize, value: &str, patience: Duration| {
        let mut abandoned = 0;
        eventually("the write is acknowledged", async || {
            let sent = http
                .post(&url)
                .json(&label(&format!("caller-{caller}"), value))
                .timeout(patience)
                .send()
                .await;
            abandoned += usize::from(sent.as_ref().is_err_and(reqwest::Error::is_timeout));
            Ok(sent.is_ok_and(|response| response.status().is_success()))
        })
        .await?;
        anyhow::Ok(abandoned)
    };
    // These writes leave connections to every master open. The kernel accepts requests on them even while the master is
    // frozen.
    for _ in 0..3 {
        try_join_all((0..CALLERS).map(|caller| write(caller, "initial", LONG))).await?;
    }
    let follower = (bed.cluster.leader().await? + 1) % 3;
    bed.cluster.masters[follower].freeze()?;
    let callers = (0..CALLERS).map(async |caller| {
        let abandoned = write(caller, "old", patience).await?;
        write(caller, "new", patience).await.map(|_| abandoned)
    });
    let (abandoned, ()) = tokio::join!(try_join_all(callers), sleep(frozen));
    ensure!(
        abandoned?.iter().any(|count| *count > 0),
        "no write met the frozen master"
    );
    bed.cluster.masters[follower].thaw()?;
    bed.cluster.wait_ready().await?;
    // No event shows that an abandoned write will never be applied, so allow it some time.
    sleep(Duration::from_secs(1)).await;
    let mut undone = labels(&bed.cluster).await?.assigned;
    undone.retain(|_, value| value != "new");
    ensure!(
        undone.is_empty(),
        "the thawed master carried out writes that their callers had abandoned. The balancer did not close them, and the \
         master did not refuse them: {undone:?}"
    );
    Ok(())
}

async fn start(kind: BalancerKind) -> Result<Testbed> {
    let options = TestbedOptions {
        clients: 1,
        balancer: Some(kind),
        ..Default::default()
    };
    Testbed::start_with(options, |bed| bed.cluster.secure()).await
}

#[tokio::test]
async fn write_abandoned_behind_a_shipped_balancer_does_not_undo_a_later_write() -> Result<()> {
    for kind in [BalancerKind::HaProxy, BalancerKind::Nginx] {
        let mut bed = start(kind).await?;
        // This freeze is usually too short for the master to notice a stall.
        no_write_is_undone(&mut bed, Duration::from_millis(400), Duration::ZERO).await?;
        bed.finish();
    }
    Ok(())
}

#[tokio::test]
async fn a_thawed_master_refuses_the_writes_that_a_balancer_left_open() -> Result<()> {
    let mut bed = start(BalancerKind::HaProxy).await?;
    reconfigure_haproxy(
        &mut bed,
        |line| if line == "option abortonclose" { "" } else { line },
    )
    .await?;
    no_write_is_undone(&mut bed, Duration::from_secs(1), STALL).await?;
    bed.finish();
    Ok(())
}

async fn single_master(is_secure: bool) -> Result<Cluster> {
    let mut cluster = Cluster::prepare(&ClusterOptions {
        masters: 1,
        clients: 1,
        ..ClusterOptions::calm()
    })?;
    if is_secure {
        cluster.secure()?;
    }
    cluster.start_all().await?;
    Ok(cluster)
}

#[tokio::test]
async fn after_a_stall_only_the_writes_that_arrived_before_its_end_are_refused() -> Result<()> {
    for is_secure in [false, true] {
        let cluster = single_master(is_secure).await?;
        let (http, url) = (
            cluster.http.clone(),
            format!("{}{}", cluster.endpoints[0], labels_path(&cluster)),
        );
        // Without this, a request that waits for its handshake could reuse a connection that another request has just
        // released.
        let send = async |request: reqwest::RequestBuilder| {
            anyhow::Ok(
                request
                    .header("connection", "close")
                    .send()
                    .await?
                    .status()
                    .as_u16(),
            )
        };
        let write = |key: &str| send(http.post(&url).json(&label(key, "x")));
        // This body does not fit into the sockets' buffers, so most of it arrives after the stall.
        let jobs = format!("{}{JOBS_PATH}", cluster.endpoints[0]);
        let large = || {
            send(
                http.post(&jobs)
                    .header("content-type", "application/json")
                    .body(vec![b' '; 16 << 20]),
            )
        };
        let read = || send(http.get(&url));
        for (pause, key, expected) in [
            (Duration::from_millis(500), "brief", (200, 400)),
            (STALL, "stalled", (503, 503)),
        ] {
            // This leaves one connection open. One write reuses it, and the others open new ones.
            http.get(&url).send().await?.bytes().await?;
            let master = &cluster.masters[0];
            master.freeze()?;
            let thaw = async {
                sleep(pause).await;
                master.thaw()
            };
            let writes = try_join_all((0..8).map(|_| write(key)));
            let (writes, large, read, ()) = tokio::try_join!(writes, large(), read(), thaw)?;
            assert!(
                writes.iter().all(|status| *status == expected.0),
                "{key}: {writes:?}"
            );
            assert_eq!((large, read), (expected.1, 200), "{key}");
        }
        assert_eq!(try_join_all((0..8).map(|_| write("afterwards"))).await?, [200; 8]);
        let keys = labels(&cluster).await?.assigned.into_keys();
        assert_eq!(Vec::from_iter(keys), ["afterwards", "brief"]);
    }
    Ok(())
}

#[tokio::test]
async fn connection_that_was_idle_while_the_master_was_frozen_accepts_a_later_write() -> Result<()> {
    let cluster = single_master(false).await?;
    let mut idle = TcpStream::connect(cluster.http_address(0)).await?;
    cluster.masters[0].freeze()?;
    sleep(STALL).await;
    cluster.masters[0].thaw()?;
    cluster.masters[0]
        .wait_log("this process has stalled", LONG)
        .await?;
    // The kernel's clock ticks every few milliseconds.
    sleep(Duration::from_millis(50)).await;
    let (path, body) = (labels_path(&cluster), label("key", "x").to_string());
    let head = format!(
        "POST {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\ncontent-type: application/json"
    );
    idle.write_all(format!("{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len()).as_bytes())
        .await?;
    let mut response = String::new();
    idle.read_to_string(&mut response).await?;
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    Ok(())
}

#[tokio::test]
async fn http2_serves_only_reads_and_only_callers_that_request_it() -> Result<()> {
    let curl = |url: &str, flags: &[&str]| {
        let common = [
            "-sSk",
            "--noproxy",
            "*",
            "-w",
            "\n%{http_version} %{http_code}",
            url,
        ];
        command("curl", &[&common, flags].concat(), "")
    };
    let cluster = single_master(false).await?;
    let (url, http2) = (
        format!("{}{}", cluster.endpoints[0], labels_path(&cluster)),
        "--http2-prior-knowledge",
    );
    assert!(curl(&url, &[http2])?.ends_with("\n2 200"));
    assert!(curl(&url, &[http2, "-H", "Host: rebound.example"])?.ends_with("\n2 403"));
    let refusal = curl(&url, &[http2, "--json", "{}"])?;
    assert!(refusal.contains("Send writes over HTTP/1.1"), "{refusal}");

    let cluster = single_master(true).await?;
    let negotiated = curl(&format!("{}/readyz", cluster.endpoints[0]), &["--http2"])?;
    assert_eq!(negotiated.lines().last().context("no output")?, "1.1 200");
    Ok(())
}

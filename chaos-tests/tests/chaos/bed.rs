//! Tests of the testbed itself: separate hosts, rate-limited links, packet filters, TCP proxies (wires) and disks.

use crate::LONG;
use anyhow::{Context, Result};
use mooncake_testbed::{
    Disk, Model, Testbed, TestbedOptions,
    cluster::JOBS_PATH,
    testbed::{Rule, WireFault, command},
};
use std::{
    io::{BufRead, BufReader},
    process::{Command, Stdio},
    time::{Duration, Instant},
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// The timeout for a connection that is expected to be cut off. A working connection takes less.
const SHORT: Duration = Duration::from_millis(300);

fn bare(hosts: usize) -> TestbedOptions {
    TestbedOptions {
        masters: hosts,
        clients: 0,
        balancer: None,
        ..Default::default()
    }
}

/// Whether a connection from host `from` to a listener on host `to` carries a byte there and back.
async fn reaches(bed: &mut Testbed, from: &str, to: &str) -> Result<bool> {
    reaches_within(bed, from, to, LONG).await
}

/// Whether no connection from host `from` to host `to` carries a byte within [`SHORT`].
async fn is_cut_off(bed: &mut Testbed, from: &str, to: &str) -> Result<bool> {
    Ok(!reaches_within(bed, from, to, SHORT).await?)
}

async fn reaches_within(bed: &mut Testbed, from: &str, to: &str, patience: Duration) -> Result<bool> {
    let address = bed.network.host(to)?.address;
    let (tell, told) = tokio::sync::oneshot::channel();
    let server = bed.network.host_mut(to)?.runtime()?.spawn(async move {
        let listener = tokio::net::TcpListener::bind((address, 0)).await.unwrap();
        tell.send(listener.local_addr().unwrap()).unwrap();
        let (mut stream, _) = listener.accept().await.unwrap();
        let byte = stream.read_u8().await.unwrap();
        stream.write_u8(byte + 1).await.unwrap();
    });
    let to = told.await?;
    let client = bed.network.host_mut(from)?.runtime()?.spawn(async move {
        let mut stream = tokio::net::TcpStream::connect(to).await?;
        stream.write_u8(1).await?;
        stream.read_u8().await
    });
    let answer = tokio::time::timeout(patience, client).await;
    server.abort();
    Ok(matches!(answer, Ok(Ok(Ok(2)))))
}

#[tokio::test]
async fn testbed_network_applies_and_heals_one_way_two_way_and_group_partitions() -> Result<()> {
    let mut bed = Testbed::prepare(bare(3)).await?;
    assert!(reaches(&mut bed, "m1", "m2").await?);
    let half = bed.network.cut("m1", "m2")?;
    // TCP needs both directions, so a one-way cut blocks connections that either side opens.
    assert!(is_cut_off(&mut bed, "m1", "m2").await? && is_cut_off(&mut bed, "m2", "m1").await?);
    assert!(reaches(&mut bed, "m1", "m3").await?);
    bed.network.remove_rules(&[half])?;
    assert!(reaches(&mut bed, "m1", "m2").await?);

    // A one-way cut leaves the other direction open: datagrams still get from m2 to m1.
    bed.network.cut("m1", "m2")?;
    let address = bed.network.host("m1")?.address;
    let receive = bed.network.host_mut("m1")?.runtime()?.spawn(async move {
        let socket = tokio::net::UdpSocket::bind((address, 7000)).await.unwrap();
        socket.recv(&mut [0; 8]).await.unwrap()
    });
    bed.network.host_mut("m2")?.runtime()?.spawn(async move {
        let socket = tokio::net::UdpSocket::bind("0.0.0.0:0").await.unwrap();
        loop {
            // Datagrams are refused until the receiver has bound its socket, so keep sending.
            let _ = socket.send_to(b"x", (address, 7000)).await;
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    });
    assert_eq!(tokio::time::timeout(LONG, receive).await??, 1);
    bed.network.heal()?;

    bed.network.partition(&[&["m1", "m2"], &["m2", "m3"]])?;
    assert!(reaches(&mut bed, "m1", "m2").await? && reaches(&mut bed, "m3", "m2").await?);
    assert!(
        is_cut_off(&mut bed, "m1", "m3").await?,
        "only the bridge sees both sides"
    );
    bed.network.heal()?;
    let cable = bed.network.isolate("m1")?;
    assert!(is_cut_off(&mut bed, "m2", "m1").await? && is_cut_off(&mut bed, "m1", "m3").await?);
    bed.network.remove_rules(&[cable])?;
    assert!(reaches(&mut bed, "m2", "m1").await?);

    // With a `Refuse` rule, a connection fails immediately instead of timing out.
    let from = bed.network.host("m2")?.address;
    let to = bed.network.host("m1")?.address;
    bed.network.add_rule("m1", Rule::Refuse { from })?;
    let dial = bed
        .network
        .host_mut("m2")?
        .runtime()?
        .spawn(async move { tokio::net::TcpStream::connect((to, 9)).await.map(drop) });
    let refused = tokio::time::timeout(LONG, dial).await??.unwrap_err();
    assert_eq!(refused.kind(), std::io::ErrorKind::ConnectionRefused);
    bed.finish();
    Ok(())
}

/// Sends `bytes` from one host to another, and returns the throughput in bytes per second.
async fn throughput(bed: &mut Testbed, from: &str, to: &str, bytes: u64) -> Result<f64> {
    let address = bed.network.host(to)?.address;
    let (tell, told) = tokio::sync::oneshot::channel();
    let sink = bed.network.host_mut(to)?.runtime()?.spawn(async move {
        let listener = tokio::net::TcpListener::bind((address, 0)).await.unwrap();
        tell.send(listener.local_addr().unwrap()).unwrap();
        let (mut stream, _) = listener.accept().await.unwrap();
        tokio::io::copy(&mut stream, &mut tokio::io::sink())
            .await
            .unwrap()
    });
    let to = told.await?;
    let started = Instant::now();
    bed.network.host_mut(from)?.runtime()?.spawn(async move {
        let mut stream = tokio::net::TcpStream::connect(to).await.unwrap();
        let source = tokio::io::repeat(7).take(bytes);
        tokio::io::copy(&mut { source }, &mut stream).await.unwrap();
    });
    assert_eq!(tokio::time::timeout(LONG, sink).await??, bytes);
    Ok(bytes as f64 / started.elapsed().as_secs_f64())
}

#[tokio::test]
async fn links_are_rate_limited_in_both_directions_and_can_lose_packets() -> Result<()> {
    let mut options = bare(2);
    options.link = Some(40_000_000);
    let mut bed = Testbed::prepare(options).await?;
    // A limited link never exceeds its rate by more than one burst. Only benchmarks check how close it gets to the
    // rate.
    for (from, to) in [("m1", "m2"), ("m2", "m1")] {
        let rate = throughput(&mut bed, from, to, 4 << 20).await?;
        assert!(
            rate < 5.5e6,
            "{from} to {to}: {rate} bytes per second over 40 mbit/s"
        );
    }
    bed.network.shape("m1", None)?;
    bed.network.shape("m2", None)?;
    throughput(&mut bed, "m1", "m2", 16 << 20).await?;
    for host in ["m1", "m2"] {
        let queues = bed
            .network
            .host(host)?
            .namespace
            .run("tc", &["qdisc", "show"], "")?;
        assert!(!queues.contains("tbf"), "{host} is still shaped: {queues}");
    }

    bed.network.add_rule("m2", Rule::Lose { percent: 20 })?;
    let address = bed.network.host("m2")?.address;
    let (tell, bound) = tokio::sync::oneshot::channel();
    let received = bed.network.host_mut("m2")?.runtime()?.spawn(async move {
        let socket = tokio::net::UdpSocket::bind((address, 7000)).await.unwrap();
        tell.send(()).unwrap();
        let mut received = 0;
        // An empty datagram ends the stream. It can be lost too, so the sender sends many.
        while { socket.recv(&mut [0; 1]).await.unwrap() } != 0 {
            received += 1;
        }
        received
    });
    bed.network.host_mut("m1")?.runtime()?.spawn(async move {
        let socket = tokio::net::UdpSocket::bind("0.0.0.0:0").await.unwrap();
        bound.await.unwrap();
        for _ in 0..1000 {
            let _ = socket.send_to(b"x", (address, 7000)).await;
            tokio::time::sleep(Duration::from_micros(200)).await;
        }
        for _ in 0..50 {
            let _ = socket.send_to(b"", (address, 7000)).await;
        }
    });
    let received = tokio::time::timeout(LONG, received).await??;
    assert!((650..950).contains(&received), "{received} of 1000 at 20 % loss");
    bed.finish();
    Ok(())
}

#[tokio::test]
async fn wire_proxy_intercepts_connections_and_flips_bits() -> Result<()> {
    let mut bed = Testbed::prepare(bare(2)).await?;
    let to = bed.rpc_address(1)?;
    bed.network.host_mut("m2")?.runtime()?.spawn(async move {
        let listener = tokio::net::TcpListener::bind(to).await.unwrap();
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            tokio::spawn(async move {
                let (mut read, mut write) = stream.split();
                let _ = tokio::io::copy(&mut read, &mut write).await;
            });
        }
    });
    let connect = async |bed: &mut Testbed| -> Result<tokio::net::TcpStream> {
        let dial = bed.network.host_mut("m1")?.runtime()?.spawn(async move {
            loop {
                if let Ok(stream) = tokio::net::TcpStream::connect(to).await {
                    return stream;
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        });
        Ok(tokio::time::timeout(LONG, dial).await??)
    };
    let echo = async |stream: &mut tokio::net::TcpStream| -> std::io::Result<Vec<u8>> {
        stream.write_all(&[0; 1000]).await?;
        let mut back = vec![0; 1000];
        stream.read_exact(&mut back).await?;
        Ok(back)
    };
    let mut before = connect(&mut bed).await?;
    assert_eq!(echo(&mut before).await?, [0; 1000]);
    let (wire, token) = bed.add_wire("m1", to).await?;
    wire.set(WireFault::FlipBits {
        every_bytes: 300,
        times: 2,
    });
    assert!(
        echo(&mut before).await.is_err(),
        "a connection from before is reset"
    );
    let mut through = connect(&mut bed).await?;
    let back = echo(&mut through).await?;
    let flipped: Vec<_> = (0..1000).filter(|&i| back[i] != 0).collect();
    assert_eq!(
        (flipped, wire.flips(), wire.connections()),
        (vec![300, 600], 2, 1)
    );
    wire.set(WireFault::Stall);
    assert!(tokio::time::timeout(SHORT, echo(&mut through)).await.is_err());
    bed.remove_wire(wire, token)?;
    let mut after = connect(&mut bed).await?;
    assert_eq!(echo(&mut after).await?, [0; 1000]);
    bed.finish();
    Ok(())
}

#[tokio::test]
async fn distribution_completes_across_the_testbed_network() -> Result<()> {
    let mut bed = Testbed::start(TestbedOptions {
        clients: 2,
        ..Default::default()
    })
    .await?;
    let directory = tempfile::tempdir()?;
    let model = Model::create(
        directory.path(),
        "net",
        &[("a.bin", 5 << 20), ("b/c.bin", 1 << 20)],
    )?;
    let url = bed.serve(directory.path()).await?.url.clone();
    let nodes: Vec<String> = bed.cluster.nodes.clone();
    let targets: Vec<&str> = nodes.iter().map(String::as_str).collect();
    let request = model.request("net-1", &url, &nodes[0], &targets)?;
    // Create the job through the load balancer.
    let url = format!("{}{JOBS_PATH}", bed.url());
    let answer = bed.cluster.http.post(url).json(&request).send().await?;
    assert_eq!(answer.status(), 201, "{}", answer.text().await?);
    let done = bed.cluster.wait_ended("net-1", LONG).await?;
    assert_eq!(done["status"], "completed", "{done:#}");
    for node in 0..2 {
        let placement = bed.cluster.placement(&done, node);
        model.assert_equal(placement["local_path"].as_str().context("local_path")?)?;
    }
    assert_eq!(bed.source()?.bytes_served(), model.total_bytes()?);
    bed.finish();
    Ok(())
}

#[test]
fn a_disk_recovers_from_power_loss_while_another_mount_namespace_has_it() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let disk = Disk::create(dir.path(), "disk", 32 << 20)?;
    let file = disk.path().join("synced");
    std::fs::write(&file, "kept")?;
    command("sync", &["--file-system", &file.to_string_lossy()], "")?;
    // The child prints a line once the namespace exists, and exits when its input closes.
    let mut namespace = Command::new("unshare")
        .args(["--mount", "sh", "-c", "echo && cat"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    BufReader::new(namespace.stdout.as_mut().context("no output")?).read_line(&mut String::new())?;

    disk.lose_power()?;
    disk.power_cycle()?;
    assert_eq!(std::fs::read_to_string(&file)?, "kept");
    assert!(namespace.wait()?.success());
    Ok(())
}

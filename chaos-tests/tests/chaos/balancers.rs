//! Tests both shipped load balancer configurations. Requests keep succeeding when a master dies, and a write that may
//! have been applied is never reported as refused.
//!
//! These tests avoid the typed client, whose retries would hide what the balancer does.

use crate::LONG;
use anyhow::{Result, ensure};
use mooncake_testbed::{
    Model, Process, Testbed, TestbedOptions,
    cluster::{JOBS_PATH, http_client, loopback, run_to_end},
    testbed::{Balancer, BalancerKind, WireFault, command, master_host},
};
use mooncake_testing::eventually;
use serde_json::{Value, json};
use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant, UNIX_EPOCH},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    task::JoinSet,
};

/// Restarts HAProxy with each line of its configuration replaced by what `edit` returns.
pub(crate) async fn reconfigure_haproxy(bed: &mut Testbed, edit: impl Fn(&str) -> &str) -> Result<()> {
    let (file, url) = (bed.dir().join("haproxy.cfg"), format!("{}/readyz", bed.url()));
    let text = std::fs::read_to_string(&file)?;
    let lines = text.lines().map(|line| format!("{}\n", edit(line.trim())));
    std::fs::write(file, String::from_iter(lines))?;
    let balancer = &mut bed.balancer.as_mut().unwrap().process;
    balancer.kill();
    balancer.start()?;
    eventually("the balancer", async || {
        Ok(bed.cluster.http.get(&url).send().await.is_ok())
    })
    .await
}

/// Sends an invalid write and then a read through the balancer. Returns the write's status if it is a server error, and
/// otherwise the read's.
///
/// Only the leader refuses the write, so it exercises the whole path without changing any state. A write whose outcome
/// the balancer does not know counts as 502.
async fn request(bed: &Testbed, kind: BalancerKind, n: usize) -> Result<u16> {
    let body: Value = json!({"job_id": format!("none-{n}")});
    let url = format!("{}{JOBS_PATH}", bed.url());
    let status = match (bed.cluster.http.post(url).json(&body).send().await, kind) {
        (Ok(answer), _) => answer.status(),
        // On a reused caller connection, HAProxy closes the connection instead of responding with 502.
        (Err(error), BalancerKind::HaProxy) if !error.is_timeout() => return Ok(502),
        (Err(error), _) => return Err(error.into()),
    };
    if status.as_u16() >= 500 {
        return Ok(status.as_u16());
    }
    let url = format!("{}/api/v1/nodes", bed.url());
    Ok(bed.cluster.http.get(url).send().await?.status().as_u16())
}

/// Sends sequential requests while each master in turn is killed and restarted.
///
/// A kill may fail the one request that the victim is handling, with 502 (outcome unknown). That is rare, because the
/// kill happens between two requests. Killing the leader may also cause 503 (not applied) or 504 (outcome unknown), but
/// only for the duration of one election.
async fn survives(kind: BalancerKind) -> Result<()> {
    let mut bed = Testbed::start(TestbedOptions {
        clients: 0,
        balancer: Some(kind),
        ..Default::default()
    })
    .await?;
    for n in 0..20 {
        assert_eq!(request(&bed, kind, n).await?, 200);
    }
    let leader = bed.cluster.leader().await?;
    let order = (0..3).filter(|&i| i != leader).chain([leader]);
    for victim in order {
        bed.cluster.masters[victim].kill();
        let (mut good, mut n) = (0, 0);
        let until = Instant::now() + LONG;
        while good < 50 {
            ensure!(
                Instant::now() < until,
                "requests do not go on without master {}",
                victim + 1
            );
            n += 1;
            match request(&bed, kind, n).await? {
                200 => good += 1,
                502 if n == 1 => {}
                status if victim == leader && matches!(status, 503 | 504) => {}
                status => {
                    let log = bed.balancer.as_ref().map(|b| b.process.log_tail());
                    panic!(
                        "{kind:?} answers {status} after master {} died: {log:?}",
                        victim + 1
                    );
                }
            }
        }
        bed.cluster.masters[victim].start()?;
        bed.cluster.wait_ready().await?;
    }
    // Check that the restarted master is back in rotation: with the other two killed, only it can respond to `/livez`.
    for other in (0..3).filter(|&i| i != leader) {
        bed.cluster.masters[other].kill();
    }
    let url = format!("{}/livez", bed.url());
    let until = Instant::now() + LONG;
    // HAProxy checks `/readyz`, which needs contact with a leader in the last 5 s. It forwards `/livez` for that long.
    while !bed
        .cluster
        .http
        .get(&url)
        .send()
        .await
        .is_ok_and(|a| a.status() == 200)
    {
        ensure!(Instant::now() < until, "the master that came back is not used");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    bed.finish();
    Ok(())
}

#[tokio::test]
async fn haproxy_keeps_serving_when_any_one_master_dies() -> Result<()> {
    survives(BalancerKind::HaProxy).await
}

#[tokio::test]
async fn nginx_keeps_serving_when_any_one_master_dies() -> Result<()> {
    survives(BalancerKind::Nginx).await
}

/// Starts a fake master that passes health checks, but closes the connection after reading any other request. Returns
/// its address and the count of those requests.
async fn dying() -> Result<(String, Arc<AtomicUsize>)> {
    let taken = Arc::new(AtomicUsize::new(0));
    let count = taken.clone();
    let address = masquerade(move |request| {
        if request.starts_with("GET /readyz") {
            return Some("200 OK");
        }
        count.fetch_add(1, Ordering::SeqCst);
        None
    })
    .await?;
    Ok((address, taken))
}

/// Starts a fake master that serves one request per connection, and returns its address. `answer` gives the status,
/// such as `200 OK`, or `None` to close the connection without a response.
async fn masquerade(answer: impl Fn(&str) -> Option<&'static str> + Send + Sync + 'static) -> Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?.to_string();
    let answer = Arc::new(answer);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let answer = answer.clone();
            // A caller may close its connection early, so errors are ignored.
            tokio::spawn(async move { one_request(stream, &*answer).await.ok() });
        }
    });
    Ok(address)
}

async fn one_request(
    mut stream: TcpStream,
    answer: &(dyn Fn(&str) -> Option<&'static str> + Send + Sync),
) -> Result<()> {
    let mut request = Vec::new();
    // A request is complete after its headers (GET), or after its body, which is one byte in these tests.
    let whole = |r: &[u8]| match r.windows(4).position(|w| w == b"\r\n\r\n") {
        Some(at) => r.starts_with(b"GET") || r.len() > at + 4,
        None => false,
    };
    while !whole(&request) {
        ensure!(stream.read_buf(&mut request).await? > 0, "the request is cut off");
    }
    if let Some(status) = answer(&String::from_utf8_lossy(&request)) {
        let head = format!("HTTP/1.1 {status}\r\ncontent-length: 0\r\nconnection: close\r\n\r\n");
        stream.write_all(head.as_bytes()).await?;
    }
    Ok(())
}

/// Checks that the balancer does not retry a write whose master died while handling it. The next master could respond
/// with 503 `no_leader`, which means "not applied", although the first one had created the job.
async fn a_lost_write_is_not_told_as_refused(kind: BalancerKind) -> Result<()> {
    let (dead, taken) = dying().await?;
    // Imitates a master without a leader, which refuses writes with 503 (not applied).
    let other = masquerade(|request| {
        Some(if request.starts_with("GET") {
            "200 OK"
        } else {
            "503 Service Unavailable"
        })
    })
    .await?;
    let dir = tempfile::tempdir()?;
    let mut balancer = Balancer::start_local(kind, dir.path(), &[dead, other])?;
    // One client reuses connections, and the other opens one per request. HAProxy responds with 502 only to the first
    // request of a connection.
    let again = http_client()?;
    let anew = reqwest::Client::builder()
        .no_proxy()
        .pool_max_idle_per_host(0)
        .build()?;
    // Requests that reached the dying master: writes (`lost`), writes that got a 502 (`told`), and reads (`repeated`).
    let (mut lost, mut told, mut repeated) = (0, 0, 0);
    let until = Instant::now() + LONG;
    while lost < 3 || told < 1 || repeated < 3 {
        ensure!(
            Instant::now() < until,
            "{lost} writes, {told} of them answered, and {repeated} reads came to the dying master"
        );
        let url = format!("{}{JOBS_PATH}", balancer.url);
        let before = taken.load(Ordering::SeqCst);
        // Choose randomly. Alternating would match the balancer's round robin, so each kind of request would always
        // reach the same master.
        let (write, first): (bool, bool) = rand::random();
        let http = if first { &anew } else { &again };
        let request = if write {
            http.post(&url).body("x")
        } else {
            http.get(&url)
        };
        let answer = request.send().await;
        let at_the_dying = taken.load(Ordering::SeqCst) - before;
        ensure!(at_the_dying <= 1, "it was sent to the same master again");
        let answer = match answer {
            Ok(answer) => answer,
            // On a reused connection, HAProxy closes it instead of responding with 502. That also means "outcome
            // unknown".
            Err(_) if kind == BalancerKind::HaProxy && !first && write && at_the_dying == 1 => {
                lost += 1;
                continue;
            }
            Err(_) if lost + repeated == 0 && at_the_dying == 0 => {
                tokio::time::sleep(Duration::from_millis(10)).await; // the balancer is still starting
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        let expected = match (write, at_the_dying) {
            (true, 1) => 502,
            (true, _) => 503,
            (false, _) => 200, // the balancer retries a read until it succeeds
        };
        ensure!(
            answer.status() == expected,
            "{kind:?} answers {} where {at_the_dying} of it came to the dying master; a write: {write}",
            answer.status()
        );
        if write {
            // The check above has shown that a write that reached the dying master got a 502.
            told += at_the_dying;
            lost += at_the_dying;
        } else {
            repeated += at_the_dying;
        }
    }
    balancer.stop().await
}

#[tokio::test]
async fn haproxy_does_not_report_a_lost_write_as_refused() -> Result<()> {
    a_lost_write_is_not_told_as_refused(BalancerKind::HaProxy).await
}

#[tokio::test]
async fn nginx_does_not_report_a_lost_write_as_refused() -> Result<()> {
    a_lost_write_is_not_told_as_refused(BalancerKind::Nginx).await
}

/// Follows a job with long polls until it completes, and fails on any error. The polls have practically no timeout.
async fn watch(http: reqwest::Client, url: String) -> Result<()> {
    let mut job = json!({"version": 0});
    while job["status"] != "completed" {
        let poll = http.get(format!("{url}?wait=60s&since={}", job["version"]));
        job = poll
            .timeout(2 * LONG)
            .send()
            .await?
            .error_for_status()?
            .json()
            .await?;
    }
    Ok(())
}

/// The leader freezes, loses power, or stops gracefully, while every master has long polls on a job that then ends.
async fn long_polls_leave_a_lost_master(kind: BalancerKind) -> Result<()> {
    let mut bed = Testbed::start_secure_behind(kind).await?;
    let directory = bed.dir().join("models");
    std::fs::create_dir(&directory)?;
    let (source, node) = (
        bed.serve(&directory).await?.url.clone(),
        bed.cluster.nodes[0].clone(),
    );
    for fault in ["freeze", "power", "stop"] {
        let model = Model::create(&directory.join(fault), fault, &[("w.bin", 4096)])?;
        bed.source()?.hold_at(0);
        let request = model.request(fault, &format!("{source}/{fault}"), &node, &[&node])?;
        bed.cluster.create(&request).await?;
        let url = format!("{}{JOBS_PATH}/{fault}", bed.url());
        let (leader, mut callers) = (bed.cluster.leader().await?, JoinSet::new());
        // The leader also counts the polls that were forwarded to it.
        eventually("polls on every master", async || {
            let mut polls = Vec::new();
            for master in 0..3 {
                polls.push(bed.cluster.master_metric(master, "master_long_polls").await?);
            }
            let own = polls.remove(leader).saturating_sub(polls.iter().sum());
            let is_spread = own > 1 && !polls.contains(&0);
            if !is_spread {
                callers.spawn(watch(bed.cluster.http.clone(), url.clone()));
            }
            Ok(is_spread)
        })
        .await?;

        let began = Instant::now();
        match fault {
            "freeze" => bed.cluster.masters[leader].freeze()?,
            "power" => drop(bed.network.isolate(&master_host(leader))?),
            _ => drop(bed.cluster.masters[leader].terminate(LONG).await?),
        }
        bed.source()?.release();
        let mut learned = Vec::new();
        while let Some(result) = callers.join_next().await {
            result??;
            learned.push(began.elapsed());
        }
        println!("{kind:?}, {fault}: {learned:?}");
        let lag = learned[learned.len() - 1] - learned[0];
        ensure!(lag < Duration::from_secs(5), "{kind:?}, {fault}: {learned:?}");

        bed.network.heal()?;
        bed.cluster.masters[leader].kill();
        bed.cluster.masters[leader].start()?;
        bed.cluster.wait_ready().await?;
    }
    bed.finish();
    Ok(())
}

#[tokio::test]
async fn long_polls_through_haproxy_survive_the_loss_of_a_master() -> Result<()> {
    long_polls_leave_a_lost_master(BalancerKind::HaProxy).await
}

#[tokio::test]
async fn long_polls_through_nginx_survive_the_loss_of_a_master() -> Result<()> {
    long_polls_leave_a_lost_master(BalancerKind::Nginx).await
}

/// Starts a balancer on loopback in front of one server, and waits until it listens.
async fn in_front_of(kind: BalancerKind, dir: &Path, server: String) -> Result<Balancer> {
    let balancer = Balancer::start_local(kind, dir, &[server])?;
    let address = balancer.url.trim_start_matches("http://");
    eventually("the balancer listens", async || {
        Ok(TcpStream::connect(address).await.is_ok())
    })
    .await?;
    Ok(balancer)
}

#[tokio::test]
async fn a_second_haproxy_does_not_share_a_port_with_the_first() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut first = in_front_of(
        BalancerKind::HaProxy,
        dir.path(),
        masquerade(|_| Some("200 OK")).await?,
    )
    .await?;
    let text = std::fs::read_to_string(dir.path().join("haproxy.cfg"))?;
    let internal = first.statistics.clone().unwrap();
    // Each round imitates an operator who has changed only one of HAProxy's two ports for the second instance.
    for url in [&first.url, &internal] {
        let (address, file) = (
            url.trim_start_matches("http://").trim_end_matches('/'),
            dir.path().join("second.cfg"),
        );
        std::fs::write(&file, text.replace(address, &loopback()))?;
        let args = ["-db", "-f", &file.to_string_lossy()].map(String::from);
        let mut second = Process::new(dir.path(), "second", "/usr/sbin/haproxy".into(), args.into());
        second.start()?;
        assert!(!second.wait_exit(LONG).await?.success());
        assert!(
            second.log().contains("Address already in use"),
            "{}",
            second.log()
        );
    }
    first.stop().await
}

#[test]
fn haproxy_refuses_a_file_in_which_a_masters_line_is_misspelled() -> Result<()> {
    let (text, dir) = (
        std::fs::read_to_string("../deploy/haproxy.cfg")?,
        tempfile::tempdir()?,
    );
    let file = dir.path().join("haproxy.cfg");
    for number in 1..=3 {
        let line = format!("setenv MASTER_{number}");
        std::fs::write(&file, text.replace(&line, &line.replace('_', "")))?;
        let check = std::process::Command::new("/usr/sbin/haproxy")
            .args(["-c", "-f"])
            .arg(&file)
            .output()?;
        let error = String::from_utf8_lossy(&check.stderr);
        assert!(
            !check.status.success() && error.contains("missing or misspelled"),
            "{error}"
        );
    }
    Ok(())
}

#[tokio::test]
async fn only_nginx_shortens_the_wait_of_a_long_poll() -> Result<()> {
    for kind in [BalancerKind::HaProxy, BalancerKind::Nginx] {
        let (sender, mut requests) = tokio::sync::mpsc::unbounded_channel();
        let server = masquerade(move |request| {
            if request.starts_with("GET /job") {
                sender.send(request.to_owned()).ok()?;
            }
            Some("200 OK")
        });
        let dir = tempfile::tempdir()?;
        let mut balancer = in_front_of(kind, dir.path(), server.await?).await?;
        for (query, cut) in [
            ("wait=60s&since=7", "wait=2s&since=7"),
            ("job_id=a%3Ab&wait=1m", "job_id=a%3Ab&wait=2s"),
            ("wait=10", "wait=2s"),
            ("wait=2001ms", "wait=2s"),
            ("wait=1500ms", "wait=1500ms"),
            ("wait=0&await=9", "wait=0&await=9"),
            ("wait=soon", "wait=soon"),
        ] {
            let url = format!("{}/job?{query}", balancer.url);
            http_client()?.get(url).send().await?.error_for_status()?;
            let sent = if kind == BalancerKind::Nginx { cut } else { query };
            let request = requests.try_recv()?;
            assert!(request.starts_with(&format!("GET /job?{sent} ")), "{request}");
        }
        balancer.stop().await?;
    }
    Ok(())
}

#[tokio::test]
async fn haproxy_retries_a_long_poll_that_fails_late_without_its_original_wait() -> Result<()> {
    // This fake master ends a long poll with 503 after 12 s, and responds to anything else immediately.
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let dir = tempfile::tempdir()?;
    let server = listener.local_addr()?.to_string();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut request = Vec::new();
                stream.read_buf(&mut request).await?;
                let mut status = "200 OK";
                if request.starts_with(b"GET /job?wait=60s&since=7 ") {
                    tokio::time::sleep(Duration::from_secs(12)).await;
                    status = "503 Service Unavailable";
                }
                let head = format!("HTTP/1.1 {status}\r\ncontent-length: 0\r\nconnection: close\r\n\r\n");
                stream.write_all(head.as_bytes()).await
            });
        }
    });
    let mut balancer = in_front_of(BalancerKind::HaProxy, dir.path(), server).await?;
    let poll = http_client()?.get(format!("{}/job?wait=60s&since=7", balancer.url));
    assert_eq!(poll.timeout(LONG).send().await?.status(), 200);
    balancer.stop().await
}

#[tokio::test]
async fn balancers_reach_a_distant_master_and_verify_its_certificate() -> Result<()> {
    use BalancerKind::{HaProxy, Nginx};
    for (kind, secure) in [(HaProxy, false), (HaProxy, true), (Nginx, true)] {
        let mut bed = Testbed::prepare(TestbedOptions {
            masters: 1,
            clients: 0,
            ..Default::default()
        })
        .await?;
        if secure {
            bed.cluster.secure()?;
        }
        bed.cluster.start_all().await?;
        let (wire, _) = bed.add_wire("lb", bed.cluster.http_address(0).parse()?).await?;
        wire.set(WireFault::Delay { ms: 100 });
        bed.start_balancer(kind).await?;
        let (http, url) = (bed.cluster.http.clone(), format!("{}/api/v1/nodes", bed.url()));
        // These requests take long enough for several health checks to run.
        for _ in 0..10 {
            assert_eq!(
                http.get(&url).send().await?.status(),
                200,
                "{kind:?}, TLS: {secure}"
            );
        }
        assert!(wire.connections() > 0);

        if let Some(security) = bed.cluster.security() {
            assert_eq!(http.get(&url).bearer_auth("wrong").send().await?.status(), 401);
            let expiry = bed
                .cluster
                .master_metric(0, "master_tls_certificate_expiry_timestamp_seconds")
                .await?;
            assert!(expiry > UNIX_EPOCH.elapsed()?.as_secs());
            // Make a certificate that the right authority has signed, but that lacks the masters' shared name, as a
            // node's does.
            let file = |name| security.ca_file().with_file_name(name).display().to_string();
            let names = format!("URI:urn:mooncake:master:1,IP:{}", bed.rpc_address(0)?.ip());
            let sign = format!(
                "req -x509 -key {} -CA {} -CAkey {} -out {} -subj /CN=1 -addext subjectAltName={names} \
                 -addext basicConstraints=CA:FALSE -addext extendedKeyUsage=serverAuth,clientAuth",
                file("master-1.key"),
                file("ca.crt"),
                file("ca.key"),
                file("master-1.crt")
            );
            command("openssl", &Vec::from_iter(sign.split_whitespace()), "")?;
            bed.cluster.masters[0].kill();
            bed.cluster.start_all().await?;
            let before = wire.connections();
            eventually("the balancer tries the new certificate", async || {
                let status = http.get(&url).send().await?.status();
                assert!(status.is_server_error(), "{kind:?}: {status}");
                Ok(wire.connections() > before + 1)
            })
            .await?;
        }
        bed.finish();
    }
    Ok(())
}

#[tokio::test]
async fn the_audit_log_has_the_caller_behind_a_balancer_despite_forged_headers() -> Result<()> {
    for kind in [BalancerKind::HaProxy, BalancerKind::Nginx] {
        let dir = tempfile::tempdir()?;
        let log = dir.path().join("audit.log");
        let bed = Testbed::start(TestbedOptions {
            clients: 0,
            balancer: Some(kind),
            master_args: vec![format!("--audit-log={}", log.display())],
            ..Default::default()
        })
        .await?;
        // Enough requests that the leader gets some directly, and some from each follower.
        const REQUESTS: usize = 12;
        for _ in 0..REQUESTS {
            let request = bed
                .cluster
                .http
                .delete(format!("{}/api/v1/nodes/absent:1", bed.url()));
            let forged = request
                .header("x-forwarded-for", ["203.0.113.9:4711"; 8].join(", "))
                .header("connection", "x-forwarded-for");
            forged.send().await?;
        }
        let entries = || std::fs::read_to_string(&log);
        eventually("the entries", async || Ok(entries()?.lines().count() >= REQUESTS)).await?;
        for entry in entries()?.lines() {
            assert!(
                entry.contains(&format!("\"{}\"", bed.network.door())),
                "{kind:?}: {entry}"
            );
        }
        bed.finish();
    }
    Ok(())
}

#[tokio::test]
async fn push_trusts_nodes_although_the_balancer_has_another_certificate_authority() -> Result<()> {
    let options = TestbedOptions {
        masters: 1,
        clients: 1,
        client_args: vec!["--allow-source=push://".into()],
        ..Default::default()
    };
    let mut bed = Testbed::start_with(options, |bed| bed.cluster.secure()).await?;
    let ctl = async |line: String| {
        let (code, _, error) =
            run_to_end("mooncakectl", &Vec::from_iter(line.split(' ').map(String::from))).await?;
        ensure!(code == 0, "{line}: {error}");
        Ok(())
    };
    let (dir, address) = (bed.dir().to_owned(), bed.network.host("lb")?.address);
    let at = dir.display();
    ctl(format!("certs init {at}/company --server {address}")).await?;
    for kind in ["crt", "key"] {
        std::fs::copy(
            format!("{at}/company/server-{address}.{kind}"),
            format!("{at}/tls/balancer.{kind}"),
        )?;
    }
    let balancer = &mut bed.balancer.as_mut().unwrap().process;
    balancer.kill();
    balancer.start()?;
    let caller = format!(
        "--endpoint={} --ca-file={at}/company/ca.crt --token-file={at}/tls/admin-token",
        bed.url()
    );
    eventually("the balancer", async || {
        Ok(ctl(format!("{caller} nodes")).await.is_ok())
    })
    .await?;
    Model::create(&dir.join("m"), "m", &[("w.bin", 4096)])?;
    ctl(format!("{caller} push {at}/m --all")).await?;
    bed.finish();
    Ok(())
}

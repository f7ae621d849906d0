//! Tests with three masters: each serves every request, and the cluster survives the loss of one.

use super::{
    cluster::{JOBS, TestCluster, example, rfc_example},
    node::{FakeNode, Manner, Opened, open, register},
};
use anyhow::Result;
use futures_util::future::join_all;
use hyper::Method;
use mooncake_proto::api::{HEADER_APPLIED_INDEX, HEADER_FORWARDED_BY, HEADER_SERVED_BY};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

const SEED: &str = "127.0.0.1:25001";
const FOLLOWER: &str = "127.0.0.1:25002";

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_identical_requests_through_all_masters_create_one_job() -> Result<()> {
    let cluster = TestCluster::start(3).await?;
    let leader = cluster.leader().await?;
    let rpc = cluster.masters[leader].rpc.clone();
    let seed = FakeNode::start(&rpc, SEED, Manner::Works).await?;
    let _follower = FakeNode::start(&rpc, FOLLOWER, Manner::Works).await?;
    let body = rfc_example();
    let answers = join_all((0..20).map(|i| cluster.post(i % 3, JOBS, &body))).await;
    let answers: Vec<_> = answers.into_iter().collect::<Result<_>>()?;
    let created = answers.iter().filter(|a| a.status == 201).count();
    let repeated = answers.iter().filter(|a| a.status == 200).count();
    assert_eq!((created, repeated), (1, 19), "{answers:?}");
    let id = body["job_id"].as_str().unwrap();
    for master in 0..3 {
        let done = cluster.job_status(master, id, "completed").await?;
        // Every master returns the leader's response, including its headers.
        assert_eq!(done.header(HEADER_SERVED_BY), Some(&*(leader + 1).to_string()));
        assert_eq!(
            cluster.get(master, JOBS).await?.body["jobs"]
                .as_array()
                .unwrap()
                .len(),
            1
        );
        // A stale read is served by the master that receives it.
        let index = done.header(HEADER_APPLIED_INDEX).unwrap();
        let path = format!("{JOBS}/{id}?consistency=stale&min_index={index}");
        let stale = cluster.get(master, &path).await?;
        assert_eq!(stale.header(HEADER_SERVED_BY), Some(&*(master + 1).to_string()));
        assert_eq!(stale.body["status"], "completed", "{}", stale.text);
    }
    let downloads = seed
        .log
        .borrow()
        .iter()
        .filter(|l| l.starts_with("acquire"))
        .count();
    assert_eq!(downloads, 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn request_is_forwarded_only_once() -> Result<()> {
    let cluster = TestCluster::start(3).await?;
    let follower = cluster.a_follower().await?;
    let headers = [(HEADER_FORWARDED_BY, "9")];
    let refused = cluster
        .send(follower, Method::GET, "/api/v1/nodes", &headers, "")
        .await?;
    assert_eq!(
        (refused.status, &refused.body["code"]),
        (503, &json!("no_leader")),
        "{}",
        refused.text
    );
    assert!(refused.header("retry-after").is_some());
    assert_eq!(
        refused.header(HEADER_SERVED_BY),
        Some(&*(follower + 1).to_string())
    );
    // Validation errors and other error responses are forwarded unchanged.
    let faulty = cluster.post(follower, JOBS, &rfc_example()).await?;
    assert_eq!(
        (faulty.status, faulty.pointers().len()),
        (400, 3),
        "{}",
        faulty.text
    );
    let leader = cluster.leader().await?;
    let other = cluster.get(follower, "/leaderz").await?;
    assert_eq!(
        (other.status, &other.body["code"]),
        (503, &json!("not_leader")),
        "{}",
        other.text
    );
    assert!(
        other.text.contains(&cluster.masters[leader].http),
        "{}",
        other.text
    );
    assert_eq!(
        cluster.get(follower, "/role").await?.body,
        json!({"role": "standby"})
    );
    let huge = vec![b' '; (64 << 20) + 1];
    let json_type = [("content-type", "application/json")];
    assert_eq!(
        cluster
            .send(follower, Method::POST, JOBS, &json_type, huge)
            .await?
            .status,
        413
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_redirects_nodes_to_the_leader() -> Result<()> {
    let cluster = TestCluster::start(3).await?;
    let leader = cluster.leader().await?;
    let follower = cluster.a_follower().await?;
    let (opened, _stream) = open(&cluster.masters[follower].rpc, SEED, register(SEED, "s")).await?;
    let Opened::Redirect(address) = opened else {
        panic!("{opened:?}")
    };
    assert_eq!(address, cluster.masters[leader].rpc);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn state_survives_the_loss_of_the_leader() -> Result<()> {
    let mut cluster = TestCluster::start(3).await?;
    let old = cluster.leader().await?;
    let (a, b) = ((old + 1) % 3, (old + 2) % 3);
    let seed = FakeNode::start(&cluster.masters[old].rpc, SEED, Manner::Dawdles).await?;
    let mut body = example("survives", "m");
    body["target_nodes"] = json!([SEED]);
    body["replica_policy"] = json!({"target_replica_count": 1});
    assert_eq!(cluster.post(a, JOBS, &body).await?.status, 201);
    let seeding = cluster.job_status(a, "survives", "seeding").await?;
    seed.got("acquire").await?;
    let version = seeding.body["version"].as_u64().unwrap();
    cluster.masters[old].kill().await;
    // The retried create request is held during the election, and served by the next leader.
    let repeated = cluster.post(a, JOBS, &body).await?;
    assert_eq!(
        (repeated.status, &repeated.body["status"]),
        (200, &json!("seeding")),
        "{}",
        repeated.text
    );
    let read = cluster.get(b, &format!("{JOBS}/survives")).await?;
    assert!(read.body["version"].as_u64().unwrap() >= version, "{}", read.text);
    // The node finds the next leader, gets its task assignment again and completes the job.
    let new = cluster.leader().await?;
    assert_ne!(new, old);
    drop(seed);
    let seed = FakeNode::start(&cluster.masters[new].rpc, SEED, Manner::Works).await?;
    seed.got("acquire m 1048576").await?;
    let other = if new == a { b } else { a };
    let path = format!("{JOBS}/survives?wait=50s&since={version}");
    let polled = cluster
        .until(other, &path, |a| a.body["status"] == "completed")
        .await?;
    assert_eq!(polled.header(HEADER_SERVED_BY), Some(&*(new + 1).to_string()));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn request_without_a_quorum_gets_no_leader_while_stale_reads_still_work() -> Result<()> {
    let options = mooncake_master::config::Options {
        hold: std::time::Duration::from_millis(500),
        ..super::cluster::options()
    };
    let mut cluster = TestCluster::start_with(3, options).await?;
    let leader = cluster.leader().await?;
    let left = (leader + 1) % 3;
    cluster.masters[leader].kill().await;
    cluster.masters[(leader + 2) % 3].kill().await;
    let answer = cluster.get(left, "/api/v1/nodes").await?;
    assert_eq!(
        (answer.status, &answer.body["code"]),
        (503, &json!("no_leader")),
        "{}",
        answer.text
    );
    assert!(answer.header("retry-after").is_some());
    assert_eq!(
        cluster.get(left, "/api/v1/nodes?consistency=stale").await?.status,
        200
    );
    assert_eq!(cluster.get(left, "/livez").await?.status, 200);
    cluster.until(left, "/readyz", |a| a.status == 503).await?;
    Ok(())
}

/// Accepts one request, writes `answer`, and returns the request's head. An empty `answer` just closes the connection.
async fn serve_once(listener: &tokio::net::TcpListener, answer: &str) -> Result<String> {
    let (mut stream, _) = listener.accept().await?;
    let mut request = Vec::new();
    let head = loop {
        anyhow::ensure!(stream.read_buf(&mut request).await? > 0, "a request was to come");
        if let Some(end) = request.windows(4).position(|w| w == b"\r\n\r\n") {
            break end + 4;
        }
    };
    let text = String::from_utf8_lossy(&request[..head]).to_lowercase();
    // The other masters also probe this port.
    if text.starts_with("get /livez") {
        let _ = stream
            .write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")
            .await;
        return Box::pin(serve_once(listener, answer)).await;
    }
    let length = text.lines().find_map(|l| l.strip_prefix("content-length: "));
    let length: usize = length.map_or(Ok(0), str::parse)?;
    while request.len() < head + length {
        anyhow::ensure!(stream.read_buf(&mut request).await? > 0, "the body was to come");
    }
    stream.write_all(answer.as_bytes()).await?;
    Ok(text)
}

#[tokio::test(flavor = "multi_thread")]
async fn forwarded_write_with_a_lost_response_returns_outcome_unknown_if_its_retry_gets_429() -> Result<()> {
    let mut cluster = TestCluster::start(3).await?;
    let leader = cluster.leader().await?;
    let follower = (leader + 1) % 3;
    // The master stays leader, but a fake server takes over its HTTP port. That drops the first request, and responds
    // to the retry with 429.
    cluster.masters[leader].stop_serving().await;
    let listener = tokio::net::TcpListener::bind(&cluster.masters[leader].http).await?;
    let overloaded = "HTTP/1.1 429 Too Many Requests\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
    for (path, body) in [
        (JOBS.to_owned(), example("lost", "m")),
        (format!("{JOBS}/lost/cancel"), json!(null)),
    ] {
        let fake = async {
            serve_once(&listener, "").await?;
            serve_once(&listener, overloaded).await
        };
        let (answer, served) = tokio::join!(cluster.post(follower, &path, &body), fake);
        let answer = answer?;
        assert_eq!(
            (answer.status, &answer.body["code"], &answer.body["job_id"]),
            (504, &json!("outcome_unknown"), &json!("lost")),
            "{}",
            answer.text
        );
        served?;
    }
    // If no earlier attempt was sent, the outcome is known and the 429 is forwarded.
    let body = example("lost", "m");
    let (answer, served) = tokio::join!(
        cluster.post(follower, JOBS, &body),
        serve_once(&listener, overloaded)
    );
    assert_eq!(answer?.status, 429);
    served?;
    Ok(())
}

/// A poll's URI, and where to send the status of its response. Without a status, the poll's stream is reset.
type Poll = (String, tokio::sync::oneshot::Sender<Option<u16>>);

/// Serves HTTP/2, over which followers forward long polls, and passes each poll to the test.
async fn relay_polls(listener: tokio::net::TcpListener, polls: tokio::sync::mpsc::UnboundedSender<Poll>) {
    use hyper_util::rt::{TokioExecutor, TokioIo};
    while let Ok((stream, _)) = listener.accept().await {
        let polls = polls.clone();
        let service = hyper::service::service_fn(move |request: hyper::Request<_>| {
            let (respond, status) = tokio::sync::oneshot::channel();
            let _ = polls.send((request.uri().to_string(), respond));
            async move {
                let status = status
                    .await?
                    .ok_or_else(|| anyhow::anyhow!("the leader has died"))?;
                anyhow::Ok(
                    hyper::Response::builder()
                        .status(status)
                        .body(String::from("{}"))?,
                )
            }
        });
        let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        tokio::spawn(server.serve_connection(TokioIo::new(stream), service));
    }
}

/// A long poll misses no change while it looks for the next leader, because it continues from the version at which it
/// arrived.
#[tokio::test(flavor = "multi_thread")]
async fn long_poll_retried_by_a_follower_waits_for_changes_since_its_original_job_version() -> Result<()> {
    let mut cluster = TestCluster::start(3).await?;
    let leader = cluster.leader().await?;
    let follower = (leader + 1) % 3;
    let seed = FakeNode::start(&cluster.masters[leader].rpc, SEED, Manner::Dawdles).await?;
    let mut body = example("polled", "m");
    body["target_nodes"] = json!([SEED]);
    body["replica_policy"] = json!({"target_replica_count": 1});
    assert_eq!(cluster.post(follower, JOBS, &body).await?.status, 201);
    seed.got("acquire").await?;
    let version = cluster.job_status(follower, "polled", "seeding").await?.body["version"].clone();
    let stale = format!("{JOBS}/polled?consistency=stale");
    cluster
        .until(follower, &stale, |a| a.body["version"] == version)
        .await?;
    // The master stays leader, but a fake server takes over its HTTP port. That acts as a leader that steps down or
    // dies, and then as the next leader.
    cluster.masters[leader].stop_serving().await;
    let listener = tokio::net::TcpListener::bind(&cluster.masters[leader].http).await?;
    let (polls, mut received) = tokio::sync::mpsc::unbounded_channel();
    let _server = tokio_util::task::AbortOnDropHandle::new(tokio::spawn(relay_polls(listener, polls)));
    for first in [Some(503), None] {
        for path in [
            format!("{JOBS}/polled?wait=50s"),
            format!("{JOBS}?job_id=polled&wait=50s"),
        ] {
            let fake = async {
                let mut uris = Vec::new();
                for status in [first, Some(200)] {
                    let (uri, respond) = received.recv().await.expect("the server runs");
                    uris.push(uri);
                    let _ = respond.send(status);
                }
                uris
            };
            let (answer, uris) = tokio::join!(cluster.get(follower, &path), fake);
            assert_eq!(answer?.status, 200);
            let [one, two] = &uris[..] else { unreachable!() };
            assert!(!one.contains("since="), "{one}");
            assert!(two.ends_with(&format!("since={version}")), "{two}");
        }
    }
    Ok(())
}

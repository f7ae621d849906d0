//! Downloads from web servers that misbehave.

use super::{
    server::{Piece, Reply, Server, good},
    *,
};
use std::time::Instant;

/// A server that responds to request number `n` with `fault(n)`, and correctly if that is `None`.
async fn faulty(
    data: &[u8],
    fault: impl Fn(usize, &server::Request) -> Option<Reply> + Send + Sync + 'static,
) -> Server {
    let data = data.to_vec();
    Server::start(move |r| fault(r.number, r).unwrap_or_else(|| good(&data, "\"v1\"", r))).await
}

/// Downloads from a server that always responds with `head` and `body`, and asserts that no block is held afterwards.
async fn always(head: &str, body: &[u8]) -> (Server, Result<Seal, TaskFailure>) {
    let data = noise(4 * BLOCK, 1);
    let (head, body) = (head.to_owned(), body.to_vec());
    let server = Server::start(move |_| Reply::sized(&head, &body)).await;
    let node = Node::with_file(&data);
    let result = node.acquire_from(&server.url("f?X-Signature=s3cret#frag")).await;
    assert_eq!(node.held(), [0; 0]);
    if let Err(failure) = &result {
        assert!(
            !failure.message.contains("s3cret") && !failure.message.contains("frag"),
            "{failure}"
        );
        assert!(failure.message.contains(&server.url("f?…")), "{failure}");
    }
    (server, result)
}

#[tokio::test]
async fn permanent_error_statuses_are_not_retried() {
    for (status, code) in [
        ("404 Not Found", "source_not_found"),
        ("410 Gone", "source_not_found"),
        ("401 Unauthorized", "source_forbidden"),
        ("403 Forbidden", "source_forbidden"),
        ("400 Bad Request", "source_refused"),
        ("501 Not Implemented", "source_protocol"),
        ("204 No Content", "source_protocol"),
        ("304 Not Modified", "source_protocol"),
    ] {
        let (server, result) = always(status, b"").await;
        failed(result, code, false, &[status, "'f'"]);
        assert_eq!(server.requests().len(), 1, "{status}");
    }
}

#[tokio::test]
async fn an_error_page_is_never_written() {
    // The error page has exactly the requested size.
    let page = vec![b'<'; 2 * BLOCK];
    let (server, result) = always("500 Internal Server Error", &page).await;
    failed(
        result,
        "source_unavailable",
        true,
        &["500 Internal Server Error", "5 tries", "kept"],
    );
    assert_eq!(server.requests().len(), 5);
    let (_server, result) = always("200 OK", b"<html>please log in</html>").await;
    failed(
        result,
        "size_mismatch",
        false,
        &["26 bytes", &(4 * BLOCK).to_string()],
    );
}

#[tokio::test]
async fn responses_that_do_not_match_the_requested_range_are_rejected() {
    let size = 4 * BLOCK;
    let wanted = 2 * BLOCK;
    let body = vec![7; wanted];
    for content_range in [
        format!("bytes 1-{wanted}/{size}"),
        format!("bytes 0-{}/{size}", wanted - 2),
        format!("bytes */{size}"),
        "nonsense".into(),
    ] {
        let head = format!("206 Partial Content\nContent-Range: {content_range}");
        let (_server, result) = always(&head, &body).await;
        let says = if content_range == "nonsense" {
            "without a valid Content-Range"
        } else {
            "another range"
        };
        failed(result, "source_protocol", false, &[says]);
    }
    let (_server, result) = always("206 Partial Content", &body).await;
    failed(
        result,
        "source_protocol",
        false,
        &["without a valid Content-Range"],
    );
    let head = format!(
        "206 Partial Content\nContent-Range: bytes 0-{}/{}",
        wanted - 1,
        size + 1
    );
    let (_server, result) = always(&head, &body).await;
    failed(
        result,
        "size_mismatch",
        false,
        &[&(size + 1).to_string(), &size.to_string()],
    );
    let head = format!(
        "206 Partial Content\nContent-Range: bytes 0-{}/{size}",
        wanted - 1
    );
    let (_server, result) = always(&head, &body[..100]).await;
    failed(result, "source_protocol", false, &["another range"]);
    let (_server, result) = always(&format!("{head}\nContent-Encoding: gzip"), &body).await;
    failed(result, "source_protocol", false, &["gzip"]);
    let (_server, result) = always("416 Range Not Satisfiable\nContent-Range: bytes */9", b"").await;
    failed(result, "size_mismatch", false, &["9 bytes"]);
    let (_server, result) = always("416 Range Not Satisfiable", b"").await;
    failed(result, "source_protocol", false, &["416"]);
}

#[tokio::test]
async fn download_succeeds_after_temporary_server_errors() {
    let data = noise(6 * BLOCK, 1);
    let node = Node::with_file(&data);
    let server = faulty(&data, |n, _| match n {
        0 => Some(Reply::sized("503 Service Unavailable", b"error page")),
        1 => Some(Reply::sized(
            "429 Too Many Requests\nRetry-After: 0",
            b"slow down",
        )),
        2 => Some(Reply::new("garbage", vec![Piece::Cut])),
        _ => None,
    })
    .await;
    node.acquire_from(&server.url("f")).await.unwrap();
    assert_eq!(node.bytes(), data);
    assert_eq!(
        node.counters.load(),
        (data.len() as u64, 0),
        "error pages are not counted as payload"
    );
}

#[tokio::test]
async fn retry_after_is_honoured_and_bounded() {
    let data = noise(BLOCK, 1);
    let server = faulty(&data, |n, _| {
        (n == 0).then(|| Reply::sized("429 Too Many Requests\nRetry-After: 1", b""))
    })
    .await;
    let node = Node::with_file(&data);
    let begin = Instant::now();
    node.acquire_from(&server.url("f")).await.unwrap();
    assert!(
        begin.elapsed() >= Duration::from_secs(1),
        "asked to wait a second"
    );

    let server = faulty(&data, |_, _| {
        Some(Reply::sized("429 Too Many Requests\nRetry-After: 3600", b""))
    })
    .await;
    let node = Node::with_file(&data);
    failed(
        node.acquire_from(&server.url("f")).await,
        "source_rate_limited",
        true,
        &["3600 s"],
    );
    assert_eq!(server.requests().len(), 1);
}

/// The status and headers of a correct response to the first request for a file of `size` bytes.
fn first_range(size: usize) -> String {
    format!(
        "206 Partial Content\nETag: \"v1\"\nContent-Range: bytes 0-{}/{size}\nContent-Length: {}",
        2 * BLOCK - 1,
        2 * BLOCK
    )
}

#[tokio::test]
async fn interrupted_range_resumes_at_the_block_boundary() {
    let data = noise(4 * BLOCK, 1);
    let d = data.clone();
    let server = faulty(&data, move |n, _| {
        // Send one and a half blocks, then close the connection.
        let part = Piece::Bytes(d[..BLOCK + BLOCK / 2].to_vec());
        (n == 0).then(|| Reply::new(&first_range(d.len()), vec![part, Piece::Cut]))
    })
    .await;
    let node = Node::with_file(&data);
    node.acquire_from(&server.url("f")).await.unwrap();
    assert_eq!(node.bytes(), data);
    assert!(
        server
            .requests()
            .iter()
            .any(|r| r.range() == Some((BLOCK, 2 * BLOCK - 1))),
        "{:?}",
        server.requests()
    );
    let (fetched, refetched) = node.counters.load();
    assert!(refetched <= BLOCK as u64 / 2, "{refetched}");
    assert_eq!(fetched - refetched, data.len() as u64);
}

#[tokio::test]
async fn download_advances_although_every_response_is_cut_within_a_block() {
    let data = noise(4 * BLOCK, 1);
    let content = data.clone();
    let server = faulty(&data, move |number, request| {
        let (first, last) = request.range()?;
        let head = format!(
            "206 Partial Content\nETag: \"v1\"\nContent-Range: bytes {first}-{last}/{}\nContent-Length: {}",
            content.len(),
            last + 1 - first
        );
        let part = &content[first..last].get(..BLOCK / 2)?[..BLOCK / 3];
        let error_page = vec![b'!'; if number == 0 { BLOCK / 3 } else { 0 }];
        Some(Reply::new(
            &head,
            vec![Piece::Bytes([part, &error_page].concat()), Piece::Cut],
        ))
    })
    .await;
    let node = Node::with_file(&data);
    node.acquire_from(&server.url("f")).await.unwrap();
    assert!(node.bytes() == data);
}

#[tokio::test]
async fn stalled_connection_times_out() {
    let data = noise(4 * BLOCK, 1);
    let d = data.clone();
    let server = faulty(&data, move |n, _| {
        let part = Piece::Bytes(d[..BLOCK + 5].to_vec());
        (n == 0).then(|| Reply::new(&first_range(d.len()), vec![part, Piece::Stall]))
    })
    .await;
    let node = Node::with_file(&data);
    // The first timeout is long enough that a brief pause of this process does not trigger it.
    let waits = |no_progress_timeout| SourceConfig {
        no_progress_timeout,
        ..quick()
    };
    let (url, all) = (server.url("f"), server.url(""));
    node.acquire_in(waits(Duration::from_secs(5)), &[&url], &[&all])
        .await
        .unwrap();
    assert_eq!((node.bytes(), node.counters.load().1), (data.clone(), 5));

    let server = faulty(&data, |_, _| Some(Reply::new("200 OK", vec![Piece::Stall]))).await;
    let node = Node::with_file(&data);
    let (url, all) = (server.url("f"), server.url(""));
    let failure = node
        .acquire_in(waits(Duration::from_millis(400)), &[&url], &[&all])
        .await;
    failed(
        failure,
        "source_interrupted",
        false,
        &["no byte arrived", "does not honour ranges"],
    );
}

#[tokio::test]
async fn connection_below_the_minimum_rate_is_replaced() {
    let data = noise(4 * BLOCK, 1);
    let d = data.clone();
    let server = faulty(&data, move |n, _| {
        let part = Piece::Bytes(d[..BLOCK + 5].to_vec());
        (n == 0).then(|| Reply::new(&first_range(d.len()), vec![part, Piece::Trickle]))
    })
    .await;
    let node = Node::with_file(&data);
    let url = server.url("f");
    let origin = url::Url::parse(&url).unwrap().origin().ascii_serialization();
    let config = SourceConfig {
        no_progress_timeout: Duration::from_secs(2),
        floor_bytes: 1024,
        ..quick()
    };
    let run = acquire(node.task(&[&url], &[&origin]), config, CancellationToken::new());
    tokio::time::timeout(Duration::from_secs(60), run)
        .await
        .expect("it does not wait for a byte at a time")
        .unwrap();
    assert_eq!(node.bytes(), data);
}

#[tokio::test]
async fn range_on_a_far_slower_connection_is_requested_again() {
    let data = noise(8 * BLOCK, 1);
    let head = first_range(data.len());
    // Request 4, which replaces the first slow request, is just as slow.
    let server = faulty(&data, move |n, _| {
        matches!(n, 0 | 4).then(|| Reply::new(&head, vec![Piece::Trickle]))
    })
    .await;
    let node = Node::with_file(&data);
    // The trickle is above the minimum rate, and would take hours.
    let download = tokio::time::timeout(Duration::from_secs(60), node.acquire_from(&server.url("f"))).await;
    download.unwrap().unwrap();
    assert_eq!(node.bytes(), data);
    assert_eq!(server.requests().len(), 6);
}

#[tokio::test]
async fn request_is_retried_if_a_server_that_honored_a_range_later_sends_the_wrong_one() {
    let data = noise(4 * BLOCK, 1);
    let head = first_range(data.len());
    let server = faulty(&data, move |n, _| {
        (n == 1).then(|| Reply::new(&head, vec![Piece::Cut]))
    })
    .await;
    let node = Node::with_file(&data);
    node.acquire_from(&server.url("f")).await.unwrap();
    assert!(node.bytes() == data);
}

/// A source that takes every connection it can get, and sends nothing.
#[tokio::test]
async fn stalled_source_does_not_starve_other_downloads_of_connections() {
    let data = noise(4 * BLOCK, 1);
    let d = data.clone();
    let slow = Server::start(move |r| {
        let (a, b) = r.range().expect("ranges are asked for");
        let (total, len) = (d.len(), b - a + 1);
        let head = format!(
            "206 Partial Content\nETag: \"v1\"\nContent-Range: bytes {a}-{b}/{total}\nContent-Length: {len}"
        );
        Reply::new(&head, vec![Piece::Stall])
    })
    .await;
    let sha = Checksum::Sha256(Digest::sha256(&data));
    let names: Vec<String> = (0..crate::budget::SOURCE_FILES).map(|n| n.to_string()).collect();
    let greedy = Node::new(
        names
            .iter()
            .map(|n| manifest_file(n, data.len(), sha.clone()))
            .collect(),
    );
    let urls: Vec<String> = names.iter().map(|n| slow.url(n)).collect();
    let urls: Vec<&str> = urls.iter().map(String::as_str).collect();
    let origin = url::Url::parse(urls[0]).unwrap().origin().ascii_serialization();
    let patient = SourceConfig {
        no_progress_timeout: Duration::from_secs(3600),
        ..quick()
    };
    let cancel = CancellationToken::new();
    let greedy_run = acquire(greedy.task(&urls, &[&origin]), patient, cancel.clone());
    let other = async {
        while slow.requests().len() < 6 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let server = Server::good(data.clone()).await;
        let node = Node::with_file(&data);
        let result = node.acquire_from(&server.url("f")).await;
        cancel.cancel();
        result
    };
    let (greedy_end, other) = tokio::join!(greedy_run, other);
    other.unwrap();
    assert!(greedy_end.unwrap_err().is_canceled());
    assert_eq!(slow.requests().len(), 6, "one of its own, and what all share");
}

#[tokio::test]
async fn endless_response_body_fails_with_a_size_mismatch() {
    let data = noise(2 * BLOCK, 1);
    for head in [
        "200 OK\nConnection: close".to_owned(),
        format!(
            "206 Partial Content\nConnection: close\nContent-Range: bytes 0-{}/{}",
            data.len() - 1,
            data.len()
        ),
    ] {
        let server = faulty(&data, move |_, _| Some(Reply::new(&head, vec![Piece::Endless]))).await;
        let node = Node::with_file(&data);
        failed(
            node.acquire_from(&server.url("f")).await,
            "size_mismatch",
            false,
            &["more bytes"],
        );
        assert_eq!(node.held(), [0; 0]);
    }
}

#[tokio::test]
async fn chunked_body_that_ends_cleanly_but_early_is_a_size_mismatch() {
    let data = noise(3 * BLOCK, 1);
    let d = data.clone();
    let server = Server::start(move |_| {
        let mut body = format!("{:x}\r\n", 2 * BLOCK).into_bytes();
        body.extend_from_slice(&d[..2 * BLOCK]);
        body.extend_from_slice(b"\r\n0\r\n\r\n");
        Reply::new("200 OK\nTransfer-Encoding: chunked", vec![Piece::Bytes(body)])
    })
    .await;
    let node = Node::with_file(&data);
    failed(
        node.acquire_from(&server.url("f")).await,
        "size_mismatch",
        false,
        &[&format!("only {} bytes", 2 * BLOCK)],
    );
    assert_eq!(node.held(), [0; 0]);
}

#[tokio::test]
async fn interrupted_stream_restarts_only_while_it_makes_progress() {
    let data = noise(6 * BLOCK, 1);
    let head = format!("200 OK\nContent-Length: {}", data.len());
    let (d, h) = (data.clone(), head.clone());
    // Each response gets one block further than the one before.
    let server = Server::start(move |r| {
        let end = ((r.number + 1) * BLOCK + 3).min(d.len());
        Reply::new(&h, vec![Piece::Bytes(d[..end].to_vec()), Piece::Cut])
    })
    .await;
    let node = Node::with_file(&data);
    node.acquire_from(&server.url("f")).await.unwrap();
    assert_eq!((node.bytes(), server.requests().len()), (data.clone(), 6));

    // This server always closes the connection halfway.
    let d = data.clone();
    let server =
        Server::start(move |_| Reply::new(&head, vec![Piece::Bytes(d[..3 * BLOCK].to_vec()), Piece::Cut]))
            .await;
    let node = Node::with_file(&data);
    let failure = node.acquire_from(&server.url("f")).await;
    failed(
        failure,
        "source_interrupted",
        false,
        &[
            "3 times in a row",
            "does not honour ranges",
            "cut off",
            "use a server",
        ],
    );
    assert_eq!(server.requests().len(), 4);
    assert_eq!(node.held(), [0, 1, 2], "what was verified is kept");
}

#[tokio::test]
async fn a_server_that_refuses_its_own_etag_is_read_without_the_condition() {
    let data = noise(256 * BLOCK, 1);
    let server = faulty(&data, |_, r| {
        r.header("if-match")
            .map(|_| Reply::sized("412 Precondition Failed", b""))
    })
    .await;
    let node = Node::without_checksum(data.len());
    node.acquire_from(&server.url("f")).await.unwrap();
    let requests = server.requests();
    let refused = requests
        .iter()
        .filter(|r| r.header("if-match") == Some("\"v1\""))
        .count();
    // Only requests that started before the first refusal carry the condition.
    assert!(
        (1..requests.len() / 3).contains(&refused),
        "{refused} of {}",
        requests.len()
    );
}

#[tokio::test]
async fn proxy_authentication_error_names_the_proxy_variable() {
    let (_, result) = always("407 Proxy Authentication Required", b"").await;
    failed(result, "source_refused", false, &["HTTP_PROXY"]);
}

#[tokio::test]
async fn versions_are_never_mixed_if_the_source_changes_during_the_download() {
    let data = noise(8 * BLOCK, 1);
    // The server honors `If-Match`.
    let server = faulty(&data, |n, r| {
        (n > 0).then(|| good(&noise(8 * BLOCK, 2), "\"v2\"", r))
    })
    .await;
    let node = Node::without_checksum(data.len());
    failed(
        node.acquire_from(&server.url("f")).await,
        "source_changed",
        true,
        &["discarded"],
    );
    assert_eq!(node.held(), [0; 0]);

    // The server ignores `If-Match`, and sends another ETag.
    let other = noise(8 * BLOCK, 2);
    let server = faulty(&data, move |n, r| {
        let (a, b) = r.range()?;
        let head = format!(
            "206 Partial Content\nETag: \"v2\"\nContent-Range: bytes {a}-{b}/{}",
            other.len()
        );
        (n > 0).then(|| Reply::sized(&head, &other[a..=b]))
    })
    .await;
    failed(
        node.acquire_from(&server.url("f")).await,
        "source_changed",
        true,
        &["\"v1\"", "\"v2\""],
    );
    assert_eq!(node.held(), [0; 0]);

    // The server sends only dates, which may be those of two mirrors. The file is then read from one response.
    let (d, later) = (data.clone(), noise(8 * BLOCK, 2));
    let server = Server::start(move |r| {
        let Some((a, b)) = r.range() else {
            return Reply::sized("200 OK\nLast-Modified: Mon, 07 Nov 1994 08:49:37 GMT", &later);
        };
        let date = if r.number == 0 {
            "Sun, 06 Nov 1994 08:49:37 GMT"
        } else {
            "Mon, 07 Nov 1994 08:49:37 GMT"
        };
        if r.number > 0 {
            assert_eq!(
                r.header("if-unmodified-since"),
                Some("Sun, 06 Nov 1994 08:49:37 GMT")
            );
        }
        let head = format!(
            "206 Partial Content\nLast-Modified: {date}\nContent-Range: bytes {a}-{b}/{}",
            d.len()
        );
        Reply::sized(&head, &d[a..=b])
    })
    .await;
    node.acquire_from(&server.url("f")).await.unwrap();
    assert_eq!(node.bytes(), noise(8 * BLOCK, 2));
}

#[tokio::test]
async fn http_download_with_a_wrong_checksum_fails_and_is_discarded() {
    let data = noise(4 * BLOCK, 1);
    let server = Server::good(noise(4 * BLOCK, 2)).await;
    let node = Node::with_file(&data);
    failed(
        node.acquire_from(&server.url("f?k=v")).await,
        "checksum_mismatch",
        false,
        &["f?…", "expected sha256:"],
    );
    assert_eq!((node.held(), server.served()), (vec![], data.len() as u64));
}

#[tokio::test]
async fn range_request_that_gets_the_whole_file_midway_is_retried() {
    let data = noise(8 * BLOCK, 1);
    let d = data.clone();
    let server = faulty(&data, move |n, _| {
        (n == 1).then(|| Reply::sized("200 OK\nETag: \"v1\"", &d))
    })
    .await;
    let node = Node::with_file(&data);
    node.acquire_from(&server.url("f")).await.unwrap();
    assert_eq!(
        (node.bytes(), node.counters.load()),
        (data.clone(), (data.len() as u64, 0))
    );
}

#[tokio::test]
async fn unsafe_looping_and_incomplete_redirects_are_refused() {
    let data = noise(BLOCK, 1);
    let redirect = |to: &str| {
        let to = to.to_owned();
        Server::start(move |_| Reply::sized(&format!("302 Found\nLocation: {to}"), b""))
    };
    let node = Node::with_file(&data);
    // The rules by address are tested without sockets, in `fetcher` and `scope`.
    let other = Server::good(data.clone()).await;
    for to in [
        format!("ftp://{}/x", other.address),
        format!("file://{}", node.root.path().display()),
        format!("http://u:p@{}/x", other.address),
    ] {
        let server = redirect(&to).await;
        let failure = failed(
            node.acquire_from(&server.url("f")).await,
            "redirect_refused",
            false,
            &["--allow-source"],
        );
        assert!(!failure.message.contains("u:p"));
    }
    // A URL with credentials is refused even on an allowed server, because they would be sent.
    let d = data.clone();
    let server = Server::start(move |r| match r.path.as_str() {
        "/f" => {
            let to = format!("http://u:p@{}/g", r.header("host").unwrap());
            Reply::sized(&format!("302 Found\nLocation: {to}"), b"")
        }
        _ => good(&d, "\"v1\"", r),
    })
    .await;
    let result = node.acquire_from(&server.url("f")).await;
    let failure = failed(result, "redirect_refused", false, &["user name or password"]);
    assert!(!failure.message.contains("u:p"));
    assert_eq!(server.requests().len(), 1);
    let server = redirect("/f").await;
    failed(
        node.acquire_from(&server.url("f")).await,
        "too_many_redirects",
        false,
        &["10 times"],
    );
    assert_eq!(server.requests().len(), 11);
    let server = Server::start(|_| Reply::sized("302 Found", b"")).await;
    failed(
        node.acquire_from(&server.url("f")).await,
        "source_protocol",
        false,
        &["where to"],
    );
}

#[tokio::test]
async fn refused_connection_fails_as_source_unavailable_after_retries() {
    let data = noise(BLOCK, 1);
    let node = Node::with_file(&data);
    let gone = mooncake_testing::reserve_port();
    let failure = node.acquire_from(&format!("http://{gone}/f?sig=s3cret")).await;
    let failure = failed(
        failure,
        "source_unavailable",
        true,
        &[&gone.to_string(), "refused", "5 tries"],
    );
    assert!(!failure.message.contains("s3cret"));
}

#[tokio::test]
async fn canceling_a_stalled_download_is_prompt_and_keeps_blocks() {
    let data = noise(4 * BLOCK, 1);
    let d = data.clone();
    let server = faulty(&data, move |n, _| {
        let part = Piece::Bytes(d[..BLOCK + 1].to_vec());
        (n == 0).then(|| Reply::new(&first_range(d.len()), vec![part, Piece::Stall]))
    })
    .await;
    let node = Node::with_file(&data);
    let cancel = CancellationToken::new();
    let patient = SourceConfig {
        no_progress_timeout: Duration::from_secs(3600),
        ..quick()
    };
    let mut progress = node.copy.progress();
    let task = node.task(&[&server.url("f")], &[&server.url("")]);
    let (result, ()) = tokio::join!(acquire(task, patient, cancel.clone()), async {
        // Only the first request stalls. Wait until the second has delivered its blocks.
        while !node.copy.has(2) || !node.copy.has(3) {
            progress.changed().await.unwrap();
        }
        cancel.cancel();
    });
    failed(result, "canceled", false, &[]);
    assert!([2, 3].iter().all(|&b| node.copy.has(b)), "verified blocks stay");
    assert!(!node.copy.has(1), "half a block is nothing");
}

//! Blocks of two versions of a source never end up in one file.

use super::{
    server::{Piece, Reply, Request, Server, good},
    *,
};
use parking_lot::Mutex;

const SIZE: usize = 8 * BLOCK;

fn range_reply(data: &[u8], headers: &str, request: &Request, longest: usize) -> Reply {
    let Some((first, last)) = request.range() else {
        return Reply::sized(&format!("200 OK{headers}"), data);
    };
    let last = last.min(first + longest - 1);
    let head = format!(
        "206 Partial Content{headers}\nContent-Range: bytes {first}-{last}/{}",
        data.len()
    );
    Reply::sized(&head, &data[first..=last])
}

#[tokio::test]
async fn only_the_same_version_of_the_same_object_is_resumed() {
    let (one, two, weak) = ("\nETag: \"1\"", "\nETag: \"2\"", "\nETag: W/\"1\"");
    let old = "\nLast-Modified: Sun, 06 Nov 1994 08:49:37 GMT\nDate: Mon, 07 Nov 1994 08:49:37 GMT";
    let fresh = "\nLast-Modified: Sun, 06 Nov 1994 08:49:37 GMT\nDate: Sun, 06 Nov 1994 08:49:37 GMT";
    let [old_weak_one, old_weak_two] = [1, 2].map(|tag| &*format!("{old}\nETag: W/\"{tag}\"").leak());
    for case @ (paths, headers, resumes) in [
        (["f", "f"], [one, one], true),
        (["f", "f"], [old, old], true),
        (
            [
                "f?X-Amz-Date=1&X-Amz-Signature=a",
                "f?X-Amz-Date=2&X-Amz-Signature=b",
            ],
            [one, one],
            true,
        ),
        (["f", "f"], [one, two], false),
        (["f", "g"], [one, one], false),
        (["f?id=1&sig=a", "f?id=2&sig=b"], [one, one], false),
        (["f", "f"], [one, ""], false),
        (["f", "f"], ["", ""], false),
        (["f", "f"], [weak, weak], false),
        (["f", "f"], [fresh, fresh], false),
        (["f", "f"], [old_weak_one, old_weak_one], true),
        (["f", "f"], [old_weak_one, old_weak_two], false),
    ] {
        for missing in [&[2, 7][..], &[]] {
            let served = Arc::new(Mutex::new((noise(SIZE, 1), headers[0])));
            let shared = served.clone();
            let server = Server::start(move |request| {
                let served = shared.lock();
                range_reply(&served.0, served.1, request, SIZE)
            })
            .await;
            let mut node = Node::without_checksum(SIZE);
            node.acquire_from(&server.url(paths[0])).await.unwrap();
            node.copy.forget(missing).unwrap();
            node.restart();
            let data = noise(SIZE, if resumes { 1 } else { 2 });
            *served.lock() = (data.clone(), headers[1]);
            node.acquire_from(&server.url(paths[1])).await.unwrap();
            assert!(node.bytes() == data, "{case:?}");
            let again = if resumes { missing.len() * BLOCK } else { SIZE };
            assert_eq!(node.counters.load().0, (SIZE + again) as u64, "{case:?}");
        }
    }
}

#[tokio::test]
async fn local_file_without_a_checksum_is_resumed_only_if_its_recorded_version_matches() {
    for case in ["unchanged", "replaced", "no record", "damaged record"] {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().to_str().unwrap();
        let (path, other) = (format!("{root}/f"), format!("{root}/g"));
        std::fs::write(&path, noise(SIZE, 1)).unwrap();
        std::fs::write(&other, noise(SIZE, 2)).unwrap();
        let mut node = Node::without_checksum(SIZE);
        node.acquire(&[&path], &[root]).await.unwrap();
        node.copy.forget(&[3]).unwrap();
        node.restart();
        let record = node.copy.staging_directory().join(provenance::FILE_NAME);
        match case {
            "replaced" => std::fs::rename(&other, &path).unwrap(),
            "no record" => std::fs::remove_file(record).unwrap(),
            "damaged record" => std::fs::write(record, "x").unwrap(),
            _ => {}
        }
        node.acquire(&[&path], &[root]).await.unwrap();
        assert!(node.bytes() == std::fs::read(&path).unwrap(), "{case}");
        let again = if case == "unchanged" { BLOCK } else { SIZE };
        assert_eq!(node.counters.load().0, (SIZE + again) as u64, "{case}");
    }
}

#[tokio::test]
async fn interrupted_download_restarts_from_the_beginning_without_an_etag_or_modification_time() {
    let server = Server::start(|request| {
        let data = noise(SIZE, request.number as u64);
        if request.number != 1 {
            return range_reply(&data, "", request, SIZE);
        }
        let half = Piece::Bytes(data[..SIZE / 2].to_vec());
        Reply::new(&format!("200 OK\nContent-Length: {SIZE}"), vec![half, Piece::Cut])
    })
    .await;
    let node = Node::without_checksum(SIZE);
    node.acquire_from(&server.url("f")).await.unwrap();
    assert!(node.bytes() == noise(SIZE, 2));
}

#[tokio::test]
async fn only_missing_blocks_are_downloaded_if_the_root_digest_is_known() {
    let data = noise(SIZE, 1);
    let server = Server::good(data.clone()).await;
    let seal = Node::without_checksum(SIZE)
        .acquire_from(&server.url("f"))
        .await
        .unwrap();
    let node = Node::without_checksum(SIZE);
    node.write(0, &data[..BLOCK]);
    node.write_from_peer(1, &data[BLOCK..2 * BLOCK]);
    let mut task = node.task(&[&server.url("f")], &[&server.url("")]);
    task.expected_seal = Some(seal);
    assert_eq!(acquire(task, quick(), CancellationToken::new()).await, Ok(seal));
    assert_eq!(node.counters.load().0, 6 * BLOCK as u64);
}

#[tokio::test]
async fn mirrors_with_different_etags_are_accepted_if_the_checksum_matches() {
    let node = || Node::with_file(&noise(SIZE, 0));
    let mirrors = Server::start(|r| good(&noise(SIZE, 0), &format!("\"{}\"", r.number), r)).await;
    node().acquire_from(&mirrors.url("f")).await.unwrap();
    let changing =
        Server::start(|r| good(&noise(SIZE, r.number as u64), &format!("\"{}\"", r.number), r)).await;
    failed(
        node().acquire_from(&changing.url("f")).await,
        "source_changed",
        true,
        &["ETag"],
    );
}

#[tokio::test]
async fn range_shorter_than_requested_is_continued_by_another_request() {
    for longest in [100_000, BLOCK, BLOCK + 1] {
        let data = noise(SIZE, 1);
        let node = Node::with_file(&data);
        let server = Server::start(move |r| range_reply(&data, "\nETag: \"1\"", r, longest)).await;
        node.acquire_from(&server.url("f")).await.unwrap();
        assert_eq!(server.served(), SIZE as u64);
    }
}

#[tokio::test]
async fn digests_stored_as_opaque_text_are_verified() {
    // The blob id is the output of `echo hello | git hash-object --stdin`.
    for text in [
        format!("SHA256: {}", Digest::sha256(b"hello\n")),
        "git-blob-sha1:ce013625030ba8dba906f756967f9e9ca394464a".into(),
    ] {
        let node = Node::new(vec![manifest_file("f", 6, Checksum::Opaque(text))]);
        let wrong = Server::good(b"jello\n".to_vec()).await;
        failed(
            node.acquire_from(&wrong.url("f")).await,
            "checksum_mismatch",
            false,
            &[],
        );
        let right = Server::good(b"hello\n".to_vec()).await;
        node.acquire_from(&right.url("f")).await.unwrap();
    }
}

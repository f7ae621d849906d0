//! Downloads from local directories.

use super::*;
use crate::store::held::{HeldJournal, writers_wait};
use std::{fs, os::unix::fs::symlink, path::Path};

fn directory() -> (TempDir, String) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().canonicalize().unwrap().to_str().unwrap().to_owned();
    (dir, path)
}

fn source(directory: &str, name: &str, data: &[u8]) -> String {
    let path = Path::new(directory).join(name);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&path, data).unwrap();
    path.to_str().unwrap().to_owned()
}

#[tokio::test]
async fn local_files_are_read_exactly_once() {
    let (_dir, root) = directory();
    let big = noise(3 * BLOCK + 17, 1);
    let small = noise(53, 2);
    let odd = noise(BLOCK, 3);
    let sha = |d: &[u8]| Checksum::Sha256(Digest::sha256(d));
    let node = Node::new(vec![
        manifest_file("big.bin", big.len(), sha(&big)),
        manifest_file("empty", 0, sha(b"")),
        manifest_file("sub/.small", small.len(), sha(&small)),
        manifest_file("odd name #1%", odd.len(), Checksum::Opaque("dummy".into())),
    ]);
    let sources = [
        source(&root, "big.bin", &big),
        String::new(),
        source(&root, "sub/.small", &small),
        source(&root, "odd name #1%", &odd),
    ];
    let by_url = url::Url::from_file_path(&sources[3]).unwrap();
    let seal = node
        .acquire(&[&sources[0], "", &sources[2], by_url.as_str()], &[&root])
        .await
        .unwrap();
    assert_eq!(Some(seal), node.copy.seal_if_whole());
    assert_eq!(node.bytes(), [big.clone(), small, odd].concat());
    assert_eq!(node.counters.load(), (node.copy.blocks().total_bytes(), 0));

    // The copy is now complete, so only the file without a checksum needs its source.
    let again = node
        .acquire(&["/gone/1", "", "/gone/2", &sources[3]], &[&root])
        .await
        .unwrap();
    assert_eq!(again, seal);
    assert_eq!(
        node.counters.load().0,
        node.copy.blocks().total_bytes() + BLOCK as u64
    );
}

#[tokio::test]
async fn blocks_already_in_the_store_are_not_read_from_the_source_again() {
    let (_dir, root) = directory();
    let data = noise(6 * BLOCK, 1);
    let path = source(&root, "f", &data);
    let node = Node::with_file(&data);
    for block in [0, 3, 4] {
        node.write(block, &data[block as usize * BLOCK..][..BLOCK]);
    }
    node.acquire(&[&path], &[&root]).await.unwrap();
    assert_eq!(node.counters.load(), (3 * BLOCK as u64, 0));
    assert_eq!(node.bytes(), data);
}

#[tokio::test]
async fn sources_outside_the_allow_list_are_refused() {
    let (_dir, root) = directory();
    let data = noise(10, 1);
    let inside = source(&root, "open/f", &data);
    let secret = source(&root, "secret", &data);
    let link = format!("{root}/open/link");
    symlink(&secret, &link).unwrap();
    let open = format!("{root}/open");
    let node = Node::with_file(&data);
    failed(
        node.acquire(&[&inside], &[]).await,
        "source_not_allowed",
        false,
        &["--allow-source", &inside],
    );
    for outside in [
        &secret,
        &link,
        &format!("{open}/../secret"),
        "/nonexistent/x",
        &format!("file://{open}/%2e%2e/secret"),
    ] {
        failed(
            node.acquire(&[outside], &[&open]).await,
            "source_not_allowed",
            false,
            &["--allow-source", "'f'"],
        );
    }
    assert_eq!(node.counters.load().0, 0);
    node.acquire(&[&inside], &[&open]).await.unwrap();
}

#[tokio::test]
async fn one_bad_source_stops_the_job_before_the_first_byte() {
    let (_dir, root) = directory();
    let data = noise(2 * BLOCK, 1);
    let good = source(&root, "f", &data);
    let sha = Checksum::Sha256(Digest::sha256(&data));
    let node = Node::new(vec![
        manifest_file("a", data.len(), sha.clone()),
        manifest_file("b", data.len(), sha),
    ]);
    let missing = format!("{root}/missing");
    let server = server::Server::good(data.clone()).await;
    failed(
        node.acquire(&[&good, &missing], &[&root]).await,
        "source_not_found",
        false,
        &[&missing, "'b'"],
    );
    failed(
        node.acquire(&[&good, &server.url("x")], &[&root]).await,
        "source_not_allowed",
        false,
        &[],
    );
    failed(
        node.acquire(&[&good], &[&root]).await,
        "source_invalid",
        false,
        &["1 sources", "2 files"],
    );
    assert_eq!((node.counters.load().0, node.held().len()), (0, 0));
}

#[tokio::test]
async fn source_must_be_a_regular_file_of_the_declared_size() {
    let (_dir, root) = directory();
    let data = noise(100, 1);
    let node = Node::with_file(&data);
    let short = source(&root, "short", &data[..99]);
    failed(
        node.acquire(&[&short], &[&root]).await,
        "size_mismatch",
        false,
        &["99 bytes", "100 bytes"],
    );
    failed(
        node.acquire(&[&root], &[&root]).await,
        "source_not_a_file",
        false,
        &["a directory"],
    );
    // This FIFO has no writer, and opening it must not block.
    let fifo = format!("{root}/fifo");
    rustix::fs::mknodat(
        rustix::fs::CWD,
        &fifo,
        rustix::fs::FileType::Fifo,
        rustix::fs::Mode::RUSR,
        0,
    )
    .unwrap();
    failed(
        node.acquire(&[&fifo], &[&root]).await,
        "source_not_a_file",
        false,
        &["not a regular file"],
    );
}

#[tokio::test]
async fn a_wrong_checksum_discards_the_file() {
    let (_dir, root) = directory();
    let (declared, actual) = (noise(3 * BLOCK, 1), noise(3 * BLOCK, 2));
    let path = source(&root, "f", &actual);
    let node = Node::with_file(&declared);
    let (want, got) = (
        Digest::sha256(&declared).to_string(),
        Digest::sha256(&actual).to_string(),
    );
    failed(
        node.acquire(&[&path], &[&root]).await,
        "checksum_mismatch",
        false,
        &["'f'", &path, &want, &got, "manifest"],
    );
    assert_eq!(node.held(), [0; 0]);

    // A block from an earlier attempt may cause the mismatch, so the whole file is immediately read again.
    let path = source(&root, "f", &declared);
    node.write(1, &actual[BLOCK..2 * BLOCK]);
    node.acquire(&[&path], &[&root]).await.unwrap();
    assert_eq!(node.bytes(), declared);

    // That happens even if no block is missing, but only once. A second mismatch is blamed on the source.
    node.copy.forget(&[0, 1, 2]).unwrap();
    for block in 0..3 {
        node.write(block, &actual[block as usize * BLOCK..][..BLOCK]);
    }
    let path = source(&root, "f", &actual);
    failed(
        node.acquire(&[&path], &[&root]).await,
        "checksum_mismatch",
        false,
        &["correct the manifest"],
    );
    assert_eq!(node.held(), [0; 0]);
}

#[tokio::test]
async fn blocks_from_peers_are_kept_only_if_the_checksum_matches() {
    let (_dir, root) = directory();
    let (data, lie) = (noise(4 * BLOCK, 1), noise(4 * BLOCK, 2));
    let part = |of: &[u8], block: u32| of[block as usize * BLOCK..][..BLOCK].to_vec();
    let path = source(&root, "f", &data);
    let opaque = || manifest_file("f", data.len(), Checksum::Opaque("dummy".into()));
    let sha = || manifest_file("f", data.len(), Checksum::Sha256(Digest::sha256(&data)));
    // Without a checksum, all 4 blocks are read. With one, the missing block is read, the checksum fails, and all 4 are
    // read.
    for (file, blocks_read) in [(opaque(), 4), (sha(), 1 + 4)] {
        let mut node = Node::new(vec![file]);
        node.write(0, &part(&data, 0));
        node.write_from_peer(1, &part(&data, 1));
        node.write_from_peer(3, &part(&lie, 3));
        assert_eq!(node.copy.unproven(0..4), [1, 3]);
        // The origin of each block survives a restart.
        node.restart();
        assert_eq!(node.held(), [0, 1, 3]);
        assert_eq!(node.copy.unproven(0..4), [1, 3]);
        node.acquire(&[&path], &[&root]).await.unwrap();
        assert_eq!(node.bytes(), data);
        assert_eq!(node.counters.load().0, blocks_read * BLOCK as u64);
    }
    // A correct block from a peer is kept if the file has a checksum.
    let node = Node::new(vec![sha()]);
    node.write_from_peer(1, &part(&data, 1));
    node.acquire(&[&path], &[&root]).await.unwrap();
    assert_eq!(node.counters.load().0, 3 * BLOCK as u64);
}

#[tokio::test]
async fn complete_copy_that_matches_the_expected_root_digest_needs_no_source() {
    let (_dir, root) = directory();
    let data = noise(2 * BLOCK, 1);
    let path = source(&root, "f", &data);
    let opaque = || vec![manifest_file("f", data.len(), Checksum::Opaque(String::new()))];
    let seal = Node::new(opaque()).acquire(&[&path], &[&root]).await.unwrap();
    fs::remove_file(&path).unwrap();
    let mut node = Node::new(opaque());
    for block in 0..2 {
        node.write_from_peer(block, &data[block as usize * BLOCK..][..BLOCK]);
    }
    node.restart();
    let expecting = |node: &Node, root: Digest| AcquireTask {
        expected_seal: Some(Seal { root, ..seal }),
        ..node.task(&[&path], &[])
    };
    let run = |task| acquire(task, quick(), CancellationToken::new());
    assert_eq!(run(expecting(&node, seal.root)).await, Ok(seal));
    failed(
        run(expecting(&node, Digest::sha256(b"other"))).await,
        "source_changed",
        true,
        &[],
    );
}

#[tokio::test]
async fn only_files_with_missing_blocks_need_their_source() {
    let (_dir, root) = directory();
    let data = noise(2 * BLOCK, 1);
    let path = source(&root, "b", &data);
    let sha = Checksum::Sha256(Digest::sha256(&data));
    let mut node = Node::new(vec![
        manifest_file("a", data.len(), sha.clone()),
        manifest_file("b", data.len(), sha),
    ]);
    for block in [0, 1, 3] {
        node.write(block, &data[(block as usize % 2) * BLOCK..][..BLOCK]);
    }
    node.restart();
    let server = server::Server::good(Vec::new()).await;
    for gone in ["/gone/a", &server.url("a")] {
        node.acquire(&[gone, &path], &[&root]).await.unwrap();
    }
    assert_eq!(node.counters.load().0, BLOCK as u64);
}

#[tokio::test]
async fn empty_file_with_a_wrong_checksum_is_rejected() {
    let good = Node::new(vec![manifest_file("e", 0, Checksum::Sha256(Digest::sha256(b"")))]);
    good.acquire(&[""], &[]).await.unwrap();
    let bad = Node::new(vec![manifest_file(
        "e",
        0,
        Checksum::Sha256(Digest::sha256(b"x")),
    )]);
    failed(
        bad.acquire(&[""], &[]).await,
        "checksum_mismatch",
        false,
        &["'e'", "empty", &Digest::sha256(b"x").to_string()],
    );
}

/// Another file fails, or the task is canceled, while a corrupt file waits for its writes.
#[tokio::test]
async fn corrupt_blocks_are_forgotten_despite_another_failure_or_a_cancellation() {
    let data = noise(4 * BLOCK, 1);
    let node = Node::with_file(&data);
    for block in 0..3 {
        node.write(block, &data[block as usize * BLOCK..][..BLOCK]);
    }
    let context = Arc::new(Context::new(
        node.copy.manifest(),
        Sink::Copy(node.copy.clone()),
        AllowList::default(),
        node.counters.clone(),
        quick(),
        source_limits(),
    ));
    let file = Arc::new(SourceFile {
        path: "f".into(),
        size_bytes: data.len() as u64,
        checksum: Checksum::Sha256(Digest::sha256(b"another")),
        location: Location::Path("/gone".into()),
        blocks: 0..3,
        carried_over: false,
        listed: None,
        is_listed_object: false,
        needs_last_request: false,
        identity: None,
        is_finished: false,
        writes: TaskTracker::new(),
        digest: Default::default(),
    });
    let under_way = file.writes.token();
    let mut files = JoinSet::new();
    let (task_context, copy, task_file) = (context.clone(), node.copy.clone(), file.clone());
    files.spawn(async move { one_pass(&task_context, &copy, &task_file).await });
    while !file.writes.is_closed() {
        tokio::task::yield_now().await;
    }
    assert_eq!(node.held(), [0, 1, 2], "it waits for a write");
    finish(&context, &mut files).await.unwrap();
    assert_eq!(node.held(), [0; 0]);
    drop(under_way);
}

#[tokio::test]
async fn file_with_an_opaque_checksum_is_accepted_without_hashing() {
    let (_dir, root) = directory();
    let data = noise(4 * BLOCK, 1);
    let path = source(&root, "f", &data);
    let node = Node::new(vec![manifest_file(
        "f",
        data.len(),
        Checksum::Opaque("dummy".into()),
    )]);
    node.acquire(&[&path], &[&root]).await.unwrap();
    assert_eq!(node.bytes(), data);
}

#[tokio::test]
async fn download_fails_unless_it_reproduces_the_expected_seal() {
    let (_dir, root) = directory();
    let data = noise(2 * BLOCK, 1);
    let path = source(&root, "f", &data);
    let opaque = || vec![manifest_file("f", data.len(), Checksum::Opaque(String::new()))];
    let first = Node::new(opaque());
    let seal = first.acquire(&[&path], &[&root]).await.unwrap();

    let second = Node::new(opaque());
    let expecting = |expected_seal| AcquireTask {
        expected_seal,
        ..second.task(&[&path], &[&root])
    };
    source(&root, "f", &noise(2 * BLOCK, 2));
    let other = acquire(expecting(Some(seal)), quick(), CancellationToken::new()).await;
    failed(
        other,
        "source_changed",
        false,
        &[&seal.root.to_string(), "revision"],
    );
    assert_eq!(
        second.held(),
        [0; 0],
        "a copy that can never be published is not resumed"
    );
    source(&root, "f", &data);
    let same = acquire(expecting(Some(seal)), quick(), CancellationToken::new()).await;
    assert_eq!(same, Ok(seal));
}

/// Changes a file of 64 blocks while it is read, and asserts that the download fails with `source_changed` and keeps no
/// block.
async fn is_noticed_meanwhile(checksum: fn(&[u8]) -> Checksum, change: fn(fs::File)) {
    let (_dir, root) = directory();
    let data = noise(64 * BLOCK, 1);
    let path = source(&root, "f", &data);
    let node = Node::new(vec![manifest_file("f", data.len(), checksum(&data))]);
    let mut progress = node.copy.progress();
    let (sources, allow) = ([path.as_str()], [root.as_str()]);
    let (run, ()) = tokio::join!(node.acquire(&sources, &allow), async {
        // Wait for the first block, which shows that the file is open.
        progress.changed().await.unwrap();
        change(fs::File::options().write(true).open(&path).unwrap());
    });
    failed(run, "source_changed", true, &[&path, "changed while it was read"]);
    assert_eq!(node.held(), [0; 0]);
}

#[tokio::test]
async fn overwrite_during_the_read_fails_as_source_changed_not_as_bad_checksum() {
    let overwrite = |file: fs::File| {
        std::os::unix::fs::FileExt::write_all_at(&file, b"other", 63 * BLOCK as u64).unwrap();
        file.set_modified(std::time::UNIX_EPOCH).unwrap();
    };
    is_noticed_meanwhile(|data| Checksum::Sha256(Digest::sha256(data)), overwrite).await;
}

#[tokio::test]
async fn truncation_during_the_read_fails_as_source_changed() {
    let halve = |file: fs::File| file.set_len(32 * BLOCK as u64).unwrap();
    is_noticed_meanwhile(|_| Checksum::Opaque(String::new()), halve).await;
}

#[tokio::test]
async fn cancellation_keeps_verified_blocks() {
    let (_dir, root) = directory();
    let data = noise(64 * BLOCK, 1);
    let path = source(&root, "f", &data);
    let node = Node::with_file(&data);
    let cancel = CancellationToken::new();
    let mut progress = node.copy.progress();
    let task = node.task(&[&path], &[&root]);
    let (result, ()) = tokio::join!(acquire(task, quick(), cancel.clone()), async {
        progress.changed().await.unwrap();
        cancel.cancel();
    });
    let failure = failed(result, "canceled", false, &[]);
    assert!(failure.is_canceled());
    let held = node.held();
    assert!(!held.is_empty() && held.len() < 64, "{} blocks", held.len());
    let before = node.counters.load().0;
    node.acquire(&[&path], &[&root]).await.unwrap();
    assert_eq!(
        node.counters.load().0 - before,
        (64 - held.len() as u64) * BLOCK as u64
    );
    assert_eq!(node.bytes(), data);
}

fn a_file_at(path: &str, len: usize) -> Arc<SourceFile> {
    Arc::new(SourceFile {
        path: "f".into(),
        size_bytes: len as u64,
        checksum: Checksum::Opaque(String::new()),
        location: Location::Path(path.into()),
        blocks: 0..(len.div_ceil(BLOCK)) as u32,
        carried_over: false,
        listed: None,
        is_listed_object: false,
        needs_last_request: false,
        identity: None,
        is_finished: false,
        writes: TaskTracker::new(),
        digest: Default::default(),
    })
}

/// Covers both resources that a hung network share could exhaust: the threads that call it, and the buffers.
#[tokio::test]
async fn hung_share_uses_only_its_quota_and_does_not_block_other_downloads() {
    let (_dir, root) = directory();
    let data = noise(2 * BLOCK, 1);
    let path = source(&root, "f", &data);
    let file = a_file_at(&path, data.len());
    let impatient = |node: &Node| {
        let config = SourceConfig {
            no_progress_timeout: Duration::from_millis(50),
            ..quick()
        };
        let (copy, allow) = (node.copy.clone(), AllowList::parse(&[&root]).unwrap());
        Arc::new(Context::new(
            node.copy.manifest(),
            Sink::Copy(copy),
            allow,
            node.counters.clone(),
            config,
            source_limits(),
        ))
    };
    let hung = [Node::with_file(&data), Node::with_file(&data)];
    let (most, mut release, mut stuck) = (limits::SOURCE_CALLS_PER_TASK, Vec::new(), Vec::new());
    for node in &hung {
        let context = impatient(node);
        let mut calls = Vec::new();
        for _ in 0..2 * most {
            let (until, gate) = std::sync::mpsc::channel::<()>();
            release.push(until);
            calls.push(context.call_source(&file, move || Ok(gate.recv().is_err())));
        }
        let ended = futures_util::future::join_all(calls).await;
        let (mut silent, mut refused) = (0, 0);
        for failure in ended.into_iter().map(Result::unwrap_err) {
            assert_eq!(
                (failure.code.as_str(), failure.retryable),
                ("source_unavailable", true)
            );
            silent += usize::from(failure.message.contains("did not respond"));
            refused += usize::from(failure.message.contains("for local sources became free"));
        }
        assert_eq!((silent, refused), (most, most), "no more threads than its part");
        // A new attempt shares the same exhausted quota.
        let failure = crate::source::local::look(&impatient(node), vec![SourceFile::clone(&file)])
            .await
            .unwrap_err();
        assert!(
            failure.message.contains("for local sources became free"),
            "{failure}"
        );
        drop(context);
    }
    let node = &hung[0];
    let context = impatient(node);
    for _ in 0..limits::MAX_LOCAL_BUFFERS_PER_TASK {
        stuck.push(context.local_buffer(&file).await.unwrap());
    }
    let failure = context.local_buffer(&file).await.unwrap_err();
    assert!(failure.message.contains("none of the buffers"), "{failure}");
    // HTTP downloads and other models still get buffers.
    drop(context.buffers.take(Duration::from_secs(30)).await.unwrap());
    let other = Node::with_file(&data);
    other.acquire(&[&path], &[&root]).await.unwrap();
    // Once the hung calls return, their quota can be used again.
    drop((release, stuck));
    node.acquire(&[&path], &[&root]).await.unwrap();
}

#[tokio::test]
async fn download_waiting_for_a_disk_permit_can_be_canceled() {
    let (_dir, root) = directory();
    let data = noise(2 * BLOCK, 1);
    let path = source(&root, "f", &data);
    let node = Node::with_file(&data);
    let shared = source_limits();
    let turns = shared
        .disk_steps
        .acquire_many(limits::DISK_STEPS as u32)
        .await
        .unwrap();
    let cancel = CancellationToken::new();
    let run = acquire(node.task(&[&path], &[&root]), quick(), cancel.clone());
    let run = async {
        tokio::join!(run, async {
            tokio::task::yield_now().await;
            cancel.cancel();
        })
    };
    let ended = tokio::time::timeout(Duration::from_secs(30), run).await;
    drop(turns);
    let (result, ()) = ended.expect("it waits for no turn");
    assert!(result.unwrap_err().is_canceled());
}

/// All blocks are held and the source is gone. Hashing can take hours on a slow disk, so the masters must see it as
/// progress.
#[tokio::test]
async fn hashing_held_blocks_is_counted_as_progress() {
    let data = noise(3 * BLOCK + 1000, 1);
    let node = Node::with_file(&data);
    for (block, bytes) in data.chunks(BLOCK).enumerate() {
        node.write(block as u32, bytes);
    }
    assert_eq!(node.counters.checked(), 0);
    node.acquire(&["/nowhere/f"], &["/nowhere"]).await.unwrap();
    assert_eq!(node.counters.checked(), data.len() as u64);
    assert_eq!(node.counters.load(), (0, 0));
}

#[tokio::test]
async fn verified_file_is_not_hashed_again_unless_its_blocks_change() {
    let data = noise(4 * BLOCK, 1);
    let mut node = Node::with_file(&data);
    (0..)
        .zip(data.chunks(BLOCK))
        .for_each(|(block, bytes)| node.write(block, bytes));
    for _ in 0..2 {
        node.acquire(&["/nowhere/f"], &["/nowhere"]).await.unwrap();
        assert_eq!(node.counters.checked(), data.len() as u64);
        node.restart();
    }
    node.copy.forget(&[1]).unwrap();
    node.write_from_peer(1, &noise(BLOCK, 2));
    node.acquire(&["/nowhere/f"], &["/nowhere"]).await.unwrap_err();
    assert_eq!(node.copy.have_count(), 0);
}

#[tokio::test]
async fn restarted_seed_continues_the_checksum_of_unchanged_blocks() {
    let (data, dir) = (noise(5 * BLOCK, 1), tempfile::tempdir().unwrap());
    let source = dir.path().join("f");
    std::fs::write(&source, &data).unwrap();
    for (change, hashed_blocks) in [
        ("none", 3),
        ("rot before the rescan", 5),
        ("replaced after it", 10),
    ] {
        let mut node = Node::with_file(&data);
        for block in [0, 1, 3] {
            node.write(block as u32, &data[block * BLOCK..][..BLOCK]);
        }
        if change == "rot before the rescan" {
            std::os::unix::fs::FileExt::write_all_at(&*node.copy.file(0).unwrap(), b"rot", 0).unwrap();
        }
        node.restart();
        if change == "replaced after it" {
            node.copy.forget(&[1]).unwrap();
            node.write_from_peer(1, &noise(BLOCK, 2));
        }
        node.acquire(&[source.to_str().unwrap()], &[dir.path().to_str().unwrap()])
            .await
            .unwrap();
        assert!(node.bytes() == data, "{change}");
        assert_eq!(node.counters.checked(), hashed_blocks * BLOCK as u64, "{change}");
    }
}

#[tokio::test]
async fn resumed_download_fails_its_sha512_checksum_if_the_source_file_was_replaced() {
    let (mut data, dir) = (noise(12 * BLOCK, 1), tempfile::tempdir().unwrap());
    let mut hasher = crate::checksum::Hasher::new(&aws_lc_rs::digest::SHA512);
    hasher.update(&data);
    let checksum = Checksum::Opaque(format!("sha512:{}", crate::checksum::hex(hasher)));
    let (mut node, source) = (
        Node::new(vec![manifest_file("f", data.len(), checksum)]),
        dir.path().join("f"),
    );
    let (sources, allow) = ([source.to_str().unwrap()], [dir.path().to_str().unwrap()]);
    std::fs::write(&source, &data).unwrap();
    node.acquire(&sources, &allow).await.unwrap();
    node.copy.forget(&[11]).unwrap();
    node.restart();

    data[5 * BLOCK] ^= 1;
    std::fs::write(&source, &data).unwrap();
    let failure = node.acquire(&sources, &allow).await.unwrap_err();
    assert!(failure.is(Code::ChecksumMismatch), "{failure:?}");
}

/// The source is fast, but the node's own disk accepts no writes for longer than the source timeout.
#[tokio::test]
async fn stalled_local_disk_does_not_fail_the_download_as_a_source_timeout() {
    let (_dir, root) = directory();
    // The model has more blocks than there are buffers.
    let data = noise((limits::MAX_BUFFERS + 4) * BLOCK, 1);
    let parts: Vec<_> = data.chunks(2 * BLOCK).collect();
    let paths: Vec<_> = parts
        .iter()
        .enumerate()
        .map(|(n, part)| source(&root, &format!("f{n}"), part))
        .collect();
    let files = parts.iter().enumerate().map(|(n, part)| {
        let checksum = Checksum::Sha256(Digest::sha256(part));
        manifest_file(&format!("f{n}"), part.len(), checksum)
    });
    let node = Node::new(files.collect());
    // The timeout is long enough that a brief pause of this process does not trigger it.
    let patience = Duration::from_secs(2);
    let config = SourceConfig {
        no_progress_timeout: patience,
        ..quick()
    };
    let resources = node.store.as_ref().unwrap().resources();
    let writers = resources
        .write_slots
        .acquire_many(resources.limits.writers as u32)
        .await
        .unwrap();
    let sources: Vec<_> = paths.iter().map(String::as_str).collect();
    let run = acquire(node.task(&sources, &[&root]), config, CancellationToken::new());
    let mut run = Box::pin(run);
    let early = tokio::time::timeout(2 * patience, run.as_mut()).await;
    assert!(early.is_err(), "{early:?}");
    drop(writers);
    let ended = tokio::time::timeout(Duration::from_secs(60), run).await;
    ended.expect("it ends").unwrap();
    assert_eq!(node.bytes(), data);
}

/// A write hangs for longer than the drain timeout of a canceled download.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn block_written_after_a_canceled_download_stopped_waiting_is_not_marked_as_held() {
    let (_dir, root) = directory();
    let data = noise(4 * BLOCK, 1);
    let path = source(&root, "f", &data);
    let file = manifest_file("f", data.len(), Checksum::Sha256(Digest::sha256(&data)));
    let mut node = Node::new_with(vec![file], |config| {
        config.unjournaled_limit_bytes = BLOCK as u64;
    });
    let journal = HeldJournal::of(&node.copy);
    let config = SourceConfig {
        drain_timeout: Duration::from_millis(20),
        ..quick()
    };
    let cancel = CancellationToken::new();
    let run = tokio::spawn(acquire(node.task(&[&path], &[&root]), config, cancel.clone()));
    writers_wait(node.store.as_ref().unwrap(), true).await;
    cancel.cancel();
    assert!(run.await.unwrap().unwrap_err().is_canceled());
    assert!(node.copy.closed().is_some(), "nothing counts any more");
    let counted = node.copy.have_count();
    journal.release();
    writers_wait(node.store.as_ref().unwrap(), false).await;
    assert_eq!(node.copy.have_count(), counted);
    let again = tokio::task::spawn_blocking(move || {
        node.restart();
        node
    });
    let node = again.await.unwrap();
    node.acquire(&[&path], &[&root]).await.unwrap();
    assert_eq!(node.bytes(), data);
}

/// Closing a half-read file can hang like any other call to its network share, so it needs a call permit.
#[tokio::test]
async fn dropped_source_file_is_closed_only_when_a_call_permit_is_free() {
    let data = noise(BLOCK, 1);
    let node = Node::with_file(&data);
    let turns = shared::Buffers::new(&Sink::Copy(node.copy.clone()), &source_limits());
    let mut calls = Vec::new();
    for _ in 0..limits::SOURCE_CALLS_PER_TASK {
        calls.push(turns.call(Duration::from_secs(60)).await.unwrap());
    }
    let (mut near, far) = std::os::unix::net::UnixStream::pair().unwrap();
    near.set_nonblocking(true).unwrap();
    let far = std::fs::File::from(std::os::fd::OwnedFd::from(far));
    drop(crate::source::local::Source {
        file: Some(far),
        turns: turns.clone(),
    });
    let mut read = move || std::io::Read::read(&mut near, &mut [0]);
    for _ in 0..20 {
        // Give any blocking task that was spawned earlier the chance to start.
        tokio::task::spawn_blocking(|| ()).await.unwrap();
        assert_eq!(read().unwrap_err().kind(), std::io::ErrorKind::WouldBlock);
    }
    drop(calls);
    let closed = async {
        while read().is_err() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), closed)
        .await
        .expect("it is closed in the end");
}

#[tokio::test]
async fn corrupt_file_among_many_small_ones_is_named_and_never_stored() {
    let (_dir, root) = directory();
    let size = |i: usize| if i == 100 { BLOCK + 1 } else { 1 + i * i };
    let data: Vec<_> = (0..200).map(|i| noise(size(i), i as u64)).collect();
    let (mut files, mut paths) = (Vec::new(), Vec::new());
    for (i, bytes) in data.iter().enumerate() {
        let name = format!("f{i}");
        files.push(manifest_file(
            &name,
            bytes.len(),
            Checksum::Sha256(Digest::sha256(bytes)),
        ));
        paths.push(source(&root, &name, bytes));
    }
    let (node, paths) = (Node::new(files), Vec::from_iter(paths.iter().map(String::as_str)));
    source(&root, "f70", &vec![0; size(70)]);
    let failure = node.acquire(&paths, &[&root]).await.unwrap_err();
    assert!(
        failure.code == "checksum_mismatch" && failure.message.contains("'f70'"),
        "{failure}"
    );
    assert!(!node.copy.has(70));

    source(&root, "f70", &data[70]);
    node.acquire(&paths, &[&root]).await.unwrap();
    assert!(node.bytes() == data.concat());
}

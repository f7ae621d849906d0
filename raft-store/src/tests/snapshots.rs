//! Snapshots: contents, replacement, and a crash between any two steps.

use std::sync::Arc;

use parking_lot::Mutex;

use super::*;
use crate::snapshot::{Snapshots, Step};

const STEPS: [Step; 7] = [
    Step::Create,
    Step::Write,
    Step::SyncFile,
    Step::Rename,
    Step::SyncDirectory,
    Step::RemoveOld,
    Step::Done,
];

fn open_directory(directory: &Path) -> Snapshots {
    let snapshots = Snapshots::open(directory).unwrap();
    snapshots.tidy().unwrap();
    snapshots
}

fn meta(index: u64) -> SnapshotMeta {
    SnapshotMeta {
        last_log_id: Some(log_id(1, index)),
        last_membership: StoredMembership::default(),
    }
}

fn read_all(data: &SnapshotData) -> (SnapshotMeta, Vec<u8>) {
    let ((meta, mut state), mut bytes) = (data.state().unwrap(), Vec::new());
    std::io::copy(&mut state, &mut bytes).unwrap();
    (meta, bytes)
}

fn state(index: u64) -> Vec<u8> {
    content(7, index).repeat(20)
}

fn assert_holds(snapshots: &Snapshots, index: u64) {
    let current = snapshots.current().unwrap();
    assert_eq!(current.meta, meta(index));
    assert_eq!(read_all(&current.snapshot), (meta(index), state(index)));
}

fn names(directory: &Path) -> Vec<String> {
    files(directory, "")
        .into_keys()
        .map(|path| path.file_name().unwrap().to_string_lossy().into_owned())
        .collect()
}

/// Receives the snapshot for `index` from another directory, as if over the network.
fn receive(snapshots: &Snapshots, index: u64) -> SnapshotData {
    let other = tempfile::tempdir().unwrap();
    let sent = open_directory(other.path())
        .store(&meta(index), &encoder(state(index)))
        .unwrap()
        .snapshot;
    let mut receiver = snapshots.receive(sent.size_bytes()).unwrap();
    let mut offset = 0;
    while offset < sent.size_bytes() {
        let piece = sent.read_at(offset, 1000).unwrap();
        receiver.write(&piece).unwrap();
        offset += piece.len() as u64;
    }
    let (received, data) = receiver.finish().unwrap();
    assert_eq!(received, meta(index));
    data
}

#[test]
fn snapshot_replacement_performs_its_steps_in_crash_safe_order() {
    let directory = tempfile::tempdir().unwrap();
    let snapshots = open_directory(directory.path());
    let seen = Arc::new(Mutex::new(Vec::new()));
    let recorder = Arc::clone(&seen);
    *snapshots.hook.lock() = Some(Box::new(move |step| recorder.lock().push(step)));
    snapshots.store(&meta(5), &encoder(state(5))).unwrap();
    assert_eq!(*seen.lock(), STEPS);
    seen.lock().clear();
    let data = receive(&snapshots, 6);
    assert!(seen.lock().is_empty(), "receiving alone changes nothing");
    snapshots.adopt(&meta(6), &data).unwrap();
    assert_eq!(*seen.lock(), STEPS[2..]);
    assert_holds(&snapshots, 6);
    assert_eq!(names(directory.path()).len(), 1, "the older one is gone");
}

/// The child process: replaces snapshot 5 with snapshot 9, and aborts at the step that `mode` names.
fn die_at_a_step(directory: std::path::PathBuf, mode: String) {
    let snapshots = open_directory(&directory);
    let (how, step) = mode.split_once(' ').unwrap();
    let step = step.to_owned();
    let received = (how == "adopt").then(|| receive(&snapshots, 9));
    *snapshots.hook.lock() = Some(Box::new(move |at| {
        if format!("{at:?}") == step {
            std::process::abort();
        }
    }));
    match received {
        None => drop(snapshots.store(&meta(9), &encoder(state(9))).unwrap()),
        Some(data) => snapshots.adopt(&meta(9), &data).unwrap(),
    }
    panic!("the step was never reached");
}

#[test]
fn crash_at_any_step_of_snapshot_replacement_leaves_the_old_or_the_new_snapshot() {
    if let Some((directory, mode)) = child_task() {
        return die_at_a_step(directory, mode);
    }
    for (how, steps) in [("store", &STEPS[..]), ("adopt", &STEPS[2..])] {
        for step in steps {
            let directory = tempfile::tempdir().unwrap();
            open_directory(directory.path())
                .store(&meta(5), &encoder(state(5)))
                .unwrap();
            let (mut child, _output) = child(
                "tests::snapshots::crash_at_any_step_of_snapshot_replacement_leaves_the_old_or_the_new_snapshot",
                directory.path(),
                &format!("{how} {step:?}"),
            );
            let status = child.wait().unwrap();
            assert_eq!(
                std::os::unix::process::ExitStatusExt::signal(&status),
                Some(6),
                "{how} {step:?}: {status}"
            );

            let snapshots = open_directory(directory.path());
            let renamed = matches!(step, Step::SyncDirectory | Step::RemoveOld | Step::Done);
            assert_holds(&snapshots, if renamed { 9 } else { 5 });
            assert_eq!(
                names(directory.path()).len(),
                1,
                "{how} {step:?}: nothing else is left after a start"
            );
            // Later snapshots can still be stored.
            snapshots.store(&meta(11), &encoder(state(11))).unwrap();
            assert_holds(&open_directory(directory.path()), 11);
        }
    }
}

#[test]
fn a_built_snapshot_never_replaces_a_newer_received_one() {
    let directory = tempfile::tempdir().unwrap();
    let snapshots = open_directory(directory.path());
    let data = receive(&snapshots, 20);
    snapshots.adopt(&meta(20), &data).unwrap();
    assert_eq!(
        snapshots.store(&meta(10), &encoder(state(10))).unwrap().meta,
        meta(20)
    );
    assert_holds(&snapshots, 20);
}

#[test]
fn snapshot_handle_stays_readable_after_its_file_is_replaced() {
    let directory = tempfile::tempdir().unwrap();
    let snapshots = open_directory(directory.path());
    let old = snapshots.store(&meta(1), &encoder(state(1))).unwrap().snapshot;
    let before = old.read_at(0, usize::MAX).unwrap();
    snapshots.store(&meta(2), &encoder(state(2))).unwrap();
    assert_eq!(old.read_at(0, usize::MAX).unwrap(), before);
    assert_eq!(read_all(&old), (meta(1), state(1)));
}

#[test]
fn received_snapshot_with_wrong_length_or_digest_is_refused_and_removed() {
    let (directory, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let snapshots = open_directory(directory.path());
    let sent = open_directory(other.path())
        .store(&meta(1), &encoder(state(1)))
        .unwrap()
        .snapshot;
    let good = sent.read_at(0, usize::MAX).unwrap();
    let size = good.len() as u64;

    let mut short = snapshots.receive(size).unwrap();
    short.write(&good[..good.len() - 1]).unwrap();
    assert!(short.finish().unwrap_err().to_string().contains("ended after"));
    let mut long = snapshots.receive(size - 1).unwrap();
    assert!(long.write(&good).unwrap_err().to_string().contains("more than"));
    drop(long);
    let mut bad = good.clone();
    bad[good.len() / 2] ^= 4;
    let mut damaged = snapshots.receive(size).unwrap();
    damaged.write(&bad).unwrap();
    let error = damaged.finish().unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::InvalidData);
    assert!(error.to_string().contains("SHA-256"), "{error}");
    assert!(snapshots.receive(MAX_SNAPSHOT_BYTES + 1).is_err());
    drop(snapshots.receive(10).unwrap());
    assert!(
        names(directory.path()).is_empty(),
        "{:?}",
        names(directory.path())
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn installed_snapshot_replaces_the_state_and_survives_a_restart() {
    let (one, two) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    fill(one.path()).await;
    let (from, to) = (open(one.path()), open(two.path()));
    let mut source = from.state_machine(Chain::default()).unwrap();
    let sent = source.get_current_snapshot().await.unwrap().unwrap();
    let mut receiver = to.receive_snapshot(sent.snapshot.size_bytes()).unwrap();
    receiver
        .write(&sent.snapshot.read_at(0, usize::MAX).unwrap())
        .unwrap();
    let (meta, data) = receiver.finish().unwrap();
    let mut target = to.state_machine(Chain::default()).unwrap();
    let mut progress = target.reader().progress();
    target.install_snapshot(&meta, data).await.unwrap();
    progress.changed().await.unwrap();
    assert_eq!(*progress.borrow(), 20);
    assert_eq!(target.reader().read().machine, source.reader().read().machine);
    drop(target);
    to.close().await.unwrap();
    let to = open(two.path());
    assert!(!to.is_pristine());
    let target = to.state_machine(Chain::default()).unwrap();
    assert_eq!(target.reader().read().machine, source.reader().read().machine);
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_that_the_state_machine_rejects_is_not_installed() {
    let (one, two) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let snapshots = open_directory(one.path());
    let alien = snapshots.store(&meta(3), &encoder(Vec::new())).unwrap();
    let store = open(two.path());
    let mut machine = store.state_machine(Chain::default()).unwrap();
    assert!(
        machine
            .install_snapshot(&alien.meta, alien.snapshot)
            .await
            .is_err()
    );
    assert!(store.fatal().get().unwrap().contains("installing a snapshot"));
    assert!(machine.get_current_snapshot().await.unwrap().is_none());
}

/// Blocks the first thread that calls `pass` until the test drops the channel's sender.
type Gate = Mutex<Option<std::sync::mpsc::Receiver<()>>>;

fn pass(gate: &Gate) {
    let gate = gate.lock().take();
    if let Some(gate) = gate {
        assert!(gate.recv().is_err(), "nothing is ever sent");
    }
}

/// A state machine that blocks in encoding or decoding a snapshot until the test releases it.
#[derive(Default)]
struct Slow {
    chain: Chain,
    encode: Arc<Gate>,
    decode: Gate,
}

impl StateMachine for Slow {
    type Image = (Chain, Arc<Gate>);

    fn apply(&mut self, log_id: LogId, command: &[u8]) -> Result<Vec<u8>, String> {
        self.chain.apply(log_id, command)
    }

    fn image(&self) -> Self::Image {
        (self.chain.clone(), self.encode.clone())
    }

    fn encode((copy, gate): &Self::Image, to: &mut dyn std::io::Write) -> std::io::Result<()> {
        pass(gate);
        Chain::encode(copy, to)
    }

    fn decode(&self, snapshot: &mut dyn std::io::BufRead) -> Result<Self::Image, String> {
        pass(&self.decode);
        Ok((self.chain.decode(snapshot)?, self.encode.clone()))
    }

    fn replace(&mut self, (copy, gate): Self::Image) -> Self::Image {
        (self.chain.replace(copy), gate)
    }
}

const LONG: std::time::Duration = std::time::Duration::from_secs(10);

/// openraft requests the snapshot builder from the task that applies entries, so any wait there delays every write.
#[tokio::test(flavor = "multi_thread")]
async fn entries_are_applied_while_a_snapshot_is_encoded() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path());
    let (go, gate) = std::sync::mpsc::channel();
    let encode: Arc<Gate> = Arc::new(Mutex::new(Some(gate)));
    let machine = Slow {
        encode: encode.clone(),
        ..Slow::default()
    };
    let mut machine = store.state_machine(machine).unwrap();
    let reader = machine.reader();
    apply(&mut machine, vec![entry(1, 0)]).await;
    // Use separate tasks: waiting for the encoding would block a thread, which must not be the one that runs the
    // timeouts.
    let builder = tokio::spawn(async move {
        let builder = machine.try_create_snapshot_builder(true).await.unwrap();
        (machine, builder)
    });
    let (mut machine, mut builder) = tokio::time::timeout(LONG, builder)
        .await
        .expect("the builder waits for the encoding")
        .unwrap();
    let built = tokio::spawn(async move { builder.build_snapshot().await.unwrap() });
    let encoding = async {
        while encode.lock().is_some() {
            tokio::time::sleep(std::time::Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(LONG, encoding).await.expect("it is encoded");
    let applied = tokio::spawn(async move { apply(&mut machine, vec![entry(1, 1)]).await });
    let applied = tokio::time::timeout(LONG, applied).await;
    applied.expect("entries wait for the encoding").unwrap();
    drop(go);
    let built = built.await.unwrap();
    assert_eq!(built.meta.last_log_id, Some(log_id(1, 0)), "as of the copy");
    let (_, state) = read_all(&built.snapshot);
    let copied: Chain = postcard::from_bytes(&state).unwrap();
    assert_eq!((copied.count, copied.last_index), (1, 0), "as of the copy");
    assert_eq!(reader.read().chain.count, 2);
}

/// `Raft::shutdown` does not wait for a snapshot that is being built, and the next store may already own the directory.
#[tokio::test(flavor = "multi_thread")]
async fn snapshot_builder_fails_and_writes_nothing_after_its_store_is_closed() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path());
    let mut machine = store.state_machine(Chain::default()).unwrap();
    apply(&mut machine, vec![entry(1, 0)]).await;
    let mut builder = machine.try_create_snapshot_builder(true).await.unwrap();
    let fatal = store.fatal();
    drop(machine);
    store.close().await.unwrap();
    let error = builder.build_snapshot().await.unwrap_err();
    assert!(error.to_string().contains("closed"), "{error}");
    assert_eq!(names(&directory.path().join("snapshots")), [""; 0]);
    assert_eq!(fatal.get(), None, "closing is no failure");
}

/// A follower must keep serving reads while it installs a snapshot.
#[tokio::test(flavor = "multi_thread")]
async fn old_state_stays_readable_while_a_received_snapshot_is_decoded() {
    let directories = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let sender = open(directories[0].path());
    let mut leader = sender.state_machine(Chain::default()).unwrap();
    apply(&mut leader, vec![entry(1, 0), entry(1, 1)]).await;
    let sent = snapshot(&mut leader).await;

    let store = open(directories[1].path());
    let (go, gate) = std::sync::mpsc::channel();
    let machine = Slow {
        decode: Mutex::new(Some(gate)),
        ..Slow::default()
    };
    let mut machine = store.state_machine(machine).unwrap();
    let reader = machine.reader();
    let installed = tokio::spawn(async move { machine.install_snapshot(&sent.meta, sent.snapshot).await });
    let while_decoding = {
        let reader = reader.clone();
        // Wait until the installing thread has taken the gate's receiver, and so is blocked in `decode`.
        tokio::task::spawn_blocking(move || {
            while reader.read().decode.lock().is_some() {
                std::thread::yield_now();
            }
            reader.read().chain.count
        })
    };
    let count = tokio::time::timeout(LONG, while_decoding).await;
    assert_eq!(count.expect("readers wait for the decoding").unwrap(), 0);
    drop(go);
    installed.await.unwrap().unwrap();
    assert_eq!(reader.read().chain.count, 2);
}

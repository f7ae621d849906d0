//! Tests with masters as separate processes: `kill -9`, signals and invalid configurations.

mod common;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, ChildStdin, Command as Process, ExitStatus, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use common::{PATIENCE, Setup, probe, register};
use mooncake_master::consensus::ProposeError;
use mooncake_proto::ids::NodeId;
use mooncake_testing::eventually;
use tokio::sync::mpsc;

const CHILD: &str = "MOONCAKE_CONSENSUS_TEST_CHILD";
/// The exit code of a [`Puppet`] whose consensus has reported a fatal failure.
const FAILED: i32 = 7;

/// The test that a child process is started with. It calls [`child_master`] first.
const HOST: &str = "acknowledged_writes_survive_kill_9_of_the_leader";

/// In a process that [`Puppet`] started, runs the master and exits.
async fn child_master() {
    let Ok(what) = std::env::var(CHILD) else { return };
    let setup: Vec<&str> = what.split(' ').collect();
    let [id, directory, members] = setup[..] else {
        panic!("{what}")
    };
    let members = members
        .parse::<mooncake_master::config::InitialCluster>()
        .unwrap()
        .0;
    let setup = Setup {
        directory: directory.into(),
        members,
        snapshot_every: 100,
        snapshot_keep: 20,
    };
    let master = setup.start(id.parse().unwrap()).await;
    let (lines_tx, mut lines) = mpsc::unbounded_channel();
    std::thread::spawn(move || {
        for line in std::io::stdin().lock().lines().map_while(Result::ok) {
            let _ = lines_tx.send(line);
        }
    });
    // If the parent dies, the pipe closes and ends this loop, so no child is left behind.
    loop {
        let handle = master.handle.clone();
        let line = tokio::select! {
            line = lines.recv() => line,
            _ = handle.failed() => std::process::exit(FAILED),
        };
        let Some(line) = line else { break };
        let answer = match line.split_once(' ') {
            Some(("propose", name)) => match handle.propose(&register(name)).await {
                Ok(written) => format!("ok {}", written.index),
                Err(ProposeError::OutcomeUnknown { .. }) => "unknown".to_owned(),
                Err(_) => "no".to_owned(),
            },
            Some(("has", name)) => match handle.read_index().await {
                Ok(_) => format!("{}", handle.state().node(&NodeId(name.to_owned())).is_some()),
                Err(_) => "no".to_owned(),
            },
            // Proposes a command of the given size.
            Some(("fill", bytes)) => match handle
                .propose(&register(&"x".repeat(bytes.parse().unwrap())))
                .await
            {
                Ok(written) => format!("ok {}", written.index),
                Err(_) => "no".to_owned(),
            },
            _ => panic!("{line}"),
        };
        println!("\n> {answer}");
    }
    // The parent was killed or the test has ended, and there is nothing to clean up.
    std::process::exit(0);
}

/// A master process that takes commands on its standard input, and responds on its standard output.
struct Puppet {
    child: Child,
    orders: ChildStdin,
    answers: mpsc::UnboundedReceiver<String>,
}

impl Puppet {
    fn start(setup: &Setup, id: u64) -> Self {
        let mut process = Process::new(std::env::current_exe().unwrap());
        process.args([HOST, "--exact", "--nocapture"]);
        Self::run(process, setup, id)
    }

    /// Starts the master with a file size limit, so that its disk fails in the middle of a write.
    fn start_with_failing_disk(setup: &Setup, id: u64, limit_kib: u64) -> Self {
        let mut process = Process::new("bash");
        let script = format!("trap '' XFSZ; ulimit -f {limit_kib}; exec \"$0\" {HOST} --exact --nocapture");
        process
            .arg("-c")
            .arg(script)
            .arg(std::env::current_exe().unwrap());
        Self::run(process, setup, id)
    }

    fn run(mut process: Process, setup: &Setup, id: u64) -> Self {
        let members = mooncake_master::config::InitialCluster(setup.members.clone());
        let mut child = process
            .env(CHILD, format!("{id} {} {members}", setup.directory.display()))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let orders = child.stdin.take().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        let (answers_tx, answers) = mpsc::unbounded_channel();
        std::thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                if let Some(answer) = line.strip_prefix("> ") {
                    let _ = answers_tx.send(answer.to_owned());
                }
            }
        });
        Self {
            child,
            orders,
            answers,
        }
    }

    /// Sends a command and returns the response, or `None` if the process has died.
    async fn ask(&mut self, order: &str) -> Option<String> {
        writeln!(self.orders, "{order}").ok()?;
        self.orders.flush().ok()?;
        tokio::time::timeout(PATIENCE, self.answers.recv())
            .await
            .expect("an answer in time")
    }

    fn signal(&self, name: &str) {
        signal(&self.child, name);
    }

    fn kill(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }
}

impl Drop for Puppet {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn signal(child: &Child, name: &str) {
    let done = Process::new("kill")
        .args([format!("-{name}"), child.id().to_string()])
        .status()
        .unwrap();
    assert!(done.success());
    if name == "STOP" {
        // The stop takes effect only once one of the process's threads runs. Until then its other threads continue, so
        // wait.
        let began = std::time::Instant::now();
        while !is_stopped(child.id()) {
            assert!(began.elapsed() < PATIENCE, "it does not stop");
            std::thread::yield_now();
        }
    }
}

/// Whether every thread is stopped (state `T`, after the name in parentheses; proc_pid_stat(5)).
fn is_stopped(pid: u32) -> bool {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    threads.flatten().all(|thread| {
        let stat = std::fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
        stat.rsplit_once(") ")
            .is_some_and(|(_, state)| state.starts_with('T'))
    })
}

/// The leader that all of `ids` agree on.
async fn agreed_leader(setup: &Setup, ids: &[u64]) -> u64 {
    eventually("all agree on a leader", async || {
        let mut seen = BTreeSet::new();
        for id in ids {
            let Some(answer) = probe(&setup.members[id].rpc, false).await else {
                return Ok(None);
            };
            seen.insert((answer.term, answer.leader_id));
        }
        Ok(match (seen.len(), seen.first()) {
            (1, Some((_, leader))) if ids.contains(leader) => Some(*leader),
            _ => None,
        })
    })
    .await
    .unwrap()
}

/// The current term of master `id`.
async fn agreed_term(setup: &Setup, id: u64) -> u64 {
    eventually("it answers", async || {
        Ok(probe(&setup.members[&id].rpc, false).await)
    })
    .await
    .unwrap()
    .term
}

/// Asks the masters `ids` in rotation whether node `name` is registered, until one responds from a linearizable read.
async fn has(masters: &mut BTreeMap<u64, Puppet>, ids: &[u64], name: &str) -> String {
    eventually("a linearizable read", async || {
        for id in ids {
            let answer = masters.get_mut(id).unwrap().ask(&format!("has {name}")).await;
            if let Some(answer) = answer.filter(|answer| answer != "no") {
                return Ok(Some(answer));
            }
        }
        Ok(None)
    })
    .await
    .unwrap()
}

/// Registers node `name` through whichever of these masters leads, retrying until that is acknowledged. Returns the log
/// index.
async fn written(masters: &mut BTreeMap<u64, Puppet>, ids: &[u64], name: &str) -> u64 {
    eventually("an acknowledged write", async || {
        for id in ids {
            let answer = masters
                .get_mut(id)
                .unwrap()
                .ask(&format!("propose {name}"))
                .await
                .unwrap_or_default();
            if let Some(index) = answer.strip_prefix("ok ") {
                return Ok(Some(index.parse().unwrap()));
            }
        }
        Ok(None)
    })
    .await
    .unwrap()
}

/// Waits until all of `ids` have applied the same index, which is at least `at_least`, and checks that their states
/// agree.
async fn equal_digests(setup: &Setup, ids: &[u64], at_least: u64) {
    eventually("equal digests at equal index", async || {
        let mut seen = BTreeSet::new();
        for id in ids {
            let Some(answer) = probe(&setup.members[id].rpc, true).await else {
                return Ok(None);
            };
            seen.insert((answer.applied_index, answer.state_digest));
        }
        let index = seen.first().unwrap().0;
        let same_index = seen.iter().all(|(at, _)| *at == index);
        assert!(
            !same_index || seen.len() == 1,
            "different states at index {index}: {seen:?}"
        );
        Ok((same_index && index >= at_least).then_some(()))
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_writes_survive_kill_9_of_the_leader() {
    child_master().await;
    let directory = tempfile::tempdir().unwrap();
    let setup = Setup {
        snapshot_every: 100,
        snapshot_keep: 20,
        ..Setup::new(directory.path(), 3)
    };
    let ids = [1, 2, 3];
    let mut masters: BTreeMap<u64, Puppet> = ids.iter().map(|id| (*id, Puppet::start(&setup, *id))).collect();
    let mut acknowledged: Vec<String> = Vec::new();
    let mut highest = 0;
    for round in 0..3 {
        let leader = agreed_leader(&setup, &ids).await;
        // Write entries one after another, and kill the leader in the middle of one.
        for n in 0..120 {
            let name = format!("r{round}n{n}:1");
            let puppet = masters.get_mut(&leader).unwrap();
            if n == 100 {
                // The command is in flight when the process is killed, so its outcome is unknown.
                writeln!(puppet.orders, "propose {name}").unwrap();
                puppet.kill();
                break;
            }
            match puppet
                .ask(&format!("propose {name}"))
                .await
                .as_deref()
                .map(|answer| answer.split_once(' '))
            {
                Some(Some(("ok", index))) => {
                    highest = highest.max(index.parse::<u64>().unwrap());
                    acknowledged.push(name);
                }
                Some(None) => {} // Not acknowledged, so the entry need not survive.
                other => panic!("{other:?}"),
            }
        }
        let rest: Vec<u64> = ids.iter().copied().filter(|id| *id != leader).collect();
        agreed_leader(&setup, &rest).await;
        for name in &acknowledged {
            let has = has(&mut masters, &rest, name).await;
            assert_eq!(has, "true", "{name} was acknowledged and is lost");
        }
        masters.insert(leader, Puppet::start(&setup, leader));
        equal_digests(&setup, &ids, highest).await;
    }
    assert!(
        acknowledged.len() > 200,
        "the test tested something: {}",
        acknowledged.len()
    );

    // Kill all masters simultaneously, as in a power cut.
    masters.values_mut().for_each(Puppet::kill);
    masters = ids.iter().map(|id| (*id, Puppet::start(&setup, *id))).collect();
    agreed_leader(&setup, &ids).await;
    for name in &acknowledged {
        let has = has(&mut masters, &ids, name).await;
        assert_eq!(has, "true", "{name} was acknowledged and is lost");
    }
    equal_digests(&setup, &ids, highest).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_resumed_after_a_freeze_does_not_depose_the_leader() {
    let directory = tempfile::tempdir().unwrap();
    let setup = Setup::new(directory.path(), 3);
    let ids = [1, 2, 3];
    let masters: BTreeMap<u64, Puppet> = ids.iter().map(|id| (*id, Puppet::start(&setup, *id))).collect();
    // Allow retries: a disruptive follower would change the term in every round, but a stalled test machine may do so
    // once.
    for round in 1.. {
        let leader = agreed_leader(&setup, &ids).await;
        let term = agreed_term(&setup, leader).await;
        let frozen = *ids.iter().find(|id| **id != leader).unwrap();
        // Freeze the follower for longer than any election timeout, so that its timer has expired when it resumes.
        masters[&frozen].signal("STOP");
        tokio::time::sleep(Duration::from_millis(2 * common::CALM.election_max_ms + 1000)).await;
        masters[&frozen].signal("CONT");
        // Give the follower time to disrupt the leader. Once it responds to probes, it has handled its timer.
        for _ in 0..20 {
            probe(&setup.members[&frozen].rpc, false).await;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        let after = agreed_leader(&setup, &ids).await;
        if (after, agreed_term(&setup, after).await) == (leader, term) {
            break;
        }
        assert!(
            round < 3,
            "the pre-vote keeps it from disturbing a healthy leader"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_resumed_after_a_freeze_steps_down_and_serves_no_stale_read() {
    let directory = tempfile::tempdir().unwrap();
    let setup = Setup::new(directory.path(), 3);
    let ids = [1, 2, 3];
    let mut masters: BTreeMap<u64, Puppet> = ids.iter().map(|id| (*id, Puppet::start(&setup, *id))).collect();
    let old = agreed_leader(&setup, &ids).await;
    let old_term = agreed_term(&setup, old).await;
    written(&mut masters, &ids, "before:1").await;
    masters[&old].signal("STOP");
    // The old leader handles this read first when it resumes, while it still believes that it leads.
    let order = masters.get_mut(&old).unwrap();
    writeln!(order.orders, "has after:1").unwrap();
    order.orders.flush().unwrap();

    let rest: Vec<u64> = ids.iter().copied().filter(|id| *id != old).collect();
    let index = written(&mut masters, &rest, "after:1").await;
    masters[&old].signal("CONT");
    let read = tokio::time::timeout(PATIENCE, masters.get_mut(&old).unwrap().answers.recv())
        .await
        .unwrap()
        .unwrap();
    assert_ne!(
        read, "false",
        "a read that says what was true before another leader's acknowledged write"
    );
    let new = agreed_leader(&setup, &ids).await;
    assert!(
        agreed_term(&setup, new).await > old_term,
        "what it led is over, and it knows"
    );
    equal_digests(&setup, &ids, index).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failing_disk_ends_the_process_and_loses_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let setup = Setup::new(directory.path(), 1);
    let mut master = Puppet::start_with_failing_disk(&setup, 1, 1024);
    agreed_leader(&setup, &[1]).await;
    let mut acknowledged = 0;
    let mut failed = false;
    for _ in 0..20 {
        match master
            .ask("fill 100000")
            .await
            .as_deref()
            .map(|answer| answer.split_once(' '))
        {
            Some(Some(("ok", index))) => acknowledged = index.parse::<u64>().unwrap(),
            Some(_) | None => {
                failed = true;
                break;
            }
        }
    }
    assert!(
        failed && acknowledged > 0,
        "the disk failed after index {acknowledged}: {failed}"
    );
    let status = eventually("the process ends by itself", async || {
        Ok(master.child.try_wait().unwrap())
    })
    .await
    .unwrap();
    assert_eq!(status.code(), Some(FAILED));

    // After a restart on a working disk, every acknowledged entry is present.
    let _again = Puppet::start(&setup, 1);
    agreed_leader(&setup, &[1]).await;
    equal_digests(&setup, &[1], acknowledged).await;
}

/// A process of the real `mooncake_master` binary, with its captured log.
struct Binary {
    child: Child,
    log: Arc<Mutex<Vec<String>>>,
}

impl Binary {
    fn start(setup: &Setup, id: u64, more: &[&str]) -> Self {
        let members = mooncake_master::config::InitialCluster(setup.members.clone()).to_string();
        let data = setup.directory.join(format!("m{id}"));
        let secret = setup.secret_file();
        let id_text = id.to_string();
        let address = &setup.members[&id];
        let mut arguments = vec![
            "--node_id",
            &id_text,
            "--data_dir",
            data.to_str().unwrap(),
            "--initial-cluster",
            &members,
            "--bootstrap",
            "--rpc_address",
            &address.rpc,
            "--http_address",
            &address.http,
            "--cluster_secret_file",
            secret.to_str().unwrap(),
            "--drain-ms",
            "50",
        ];
        arguments.extend(more);
        Self::run(&arguments)
    }

    fn run(arguments: &[&str]) -> Self {
        let mut child = Process::new(env!("CARGO_BIN_EXE_mooncake_master"))
            .args(arguments)
            .env_remove("RUST_LOG")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let log = Arc::new(Mutex::new(Vec::new()));
        let lines = BufReader::new(child.stderr.take().unwrap());
        std::thread::spawn({
            let log = Arc::clone(&log);
            move || {
                lines
                    .lines()
                    .map_while(Result::ok)
                    .for_each(|line| log.lock().unwrap().push(line))
            }
        });
        Self { child, log }
    }

    fn said(&self, what: &str) -> bool {
        self.log.lock().unwrap().iter().any(|line| line.contains(what))
    }

    fn signal(&self, name: &str) {
        signal(&self.child, name);
    }

    async fn end(&mut self) -> ExitStatus {
        eventually("the process ends", async || Ok(self.child.try_wait().unwrap()))
            .await
            .unwrap()
    }

    async fn says(&self, what: &str) {
        let found = async || Ok(self.said(what));
        let waited = eventually(what, found).await;
        assert!(waited.is_ok(), "{:#?}", self.log.lock().unwrap());
    }
}

impl Drop for Binary {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("process {}: {:#?}", self.child.id(), self.log.lock().unwrap());
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn binary_transfers_leadership_on_sigterm_rejoins_and_is_refused_if_wiped() {
    let directory = tempfile::tempdir().unwrap();
    let setup = Setup::new(directory.path(), 3);
    let ids = [1, 2, 3];
    let mut masters: BTreeMap<u64, Binary> = ids
        .iter()
        .map(|id| (*id, Binary::start(&setup, *id, &common::CALM_ARGS)))
        .collect();
    let leader = agreed_leader(&setup, &ids).await;
    equal_digests(&setup, &ids, 1).await;
    let term = probe(&setup.members[&leader].rpc, false).await.unwrap().term;

    // On SIGTERM the leader transfers leadership, and then exits without an error.
    let stopped = masters.get_mut(&leader).unwrap();
    stopped.signal("TERM");
    assert!(
        stopped.end().await.success(),
        "{:#?}",
        stopped.log.lock().unwrap()
    );
    assert!(
        stopped.said("transferred leadership"),
        "{:#?}",
        stopped.log.lock().unwrap()
    );
    assert!(!stopped.said("ERROR"), "{:#?}", stopped.log.lock().unwrap());
    let rest: Vec<u64> = ids.iter().copied().filter(|id| *id != leader).collect();
    let next = agreed_leader(&setup, &rest).await;
    let after = probe(&setup.members[&next].rpc, false).await.unwrap();
    assert_eq!(
        (after.leader_id, after.term),
        (next, term + 1),
        "one transfer, no election beside it"
    );

    // The master rejoins with its old data, and `--bootstrap` has no effect.
    masters.insert(leader, Binary::start(&setup, leader, &common::CALM_ARGS));
    masters[&leader].says("belongs to a cluster already").await;
    agreed_leader(&setup, &ids).await;
    equal_digests(&setup, &ids, after.applied_index).await;

    // Once wiped, the master is refused, with the reason and an exit code that a supervisor can see.
    masters.get_mut(&leader).unwrap().signal("KILL");
    masters.get_mut(&leader).unwrap().end().await;
    std::fs::remove_dir_all(directory.path().join(format!("m{leader}"))).unwrap();
    let mut wiped = Binary::start(&setup, leader, &[]);
    assert_eq!(wiped.end().await.code(), Some(3));
    assert!(
        wiped.said("must come back as a new id"),
        "{:#?}",
        wiped.log.lock().unwrap()
    );
}

/// The election timers are so long that only an early election can have replaced the leader.
#[tokio::test(flavor = "multi_thread")]
async fn a_dead_leader_is_replaced_without_waiting_for_a_time_out() {
    const NEVER: [&str; 4] = ["--election-min-ms", "600000", "--election-max-ms", "600001"];
    const STANDS: &str = "dead or unresponsive: starting an election";
    let directory = tempfile::tempdir().unwrap();
    let setup = Setup::new(directory.path(), 3);
    let ids = [1, 2, 3];
    let mut masters: BTreeMap<u64, Binary> = ids
        .iter()
        .map(|id| (*id, Binary::start(&setup, *id, &NEVER)))
        .collect();
    for _ in 0..3 {
        let leader = agreed_leader(&setup, &ids).await;
        let before = probe(&setup.members[&leader].rpc, false).await.unwrap();
        // A master can know its leader before it has the membership, without which it cannot vote.
        equal_digests(&setup, &ids, before.applied_index.max(1)).await;
        masters.get_mut(&leader).unwrap().signal("KILL");
        masters.get_mut(&leader).unwrap().end().await;
        let rest: Vec<u64> = ids.iter().copied().filter(|id| *id != leader).collect();
        let next = agreed_leader(&setup, &rest).await;
        let after = probe(&setup.members[&next].rpc, false).await.unwrap();
        assert_eq!(after.term, before.term + 1, "one election, one candidate");
        assert!(masters[&next].said(STANDS));
        masters.insert(leader, Binary::start(&setup, leader, &NEVER));
        equal_digests(&setup, &ids, after.applied_index).await;
    }

    // A frozen leader does not count as dead, because its host still accepts connections.
    let leader = agreed_leader(&setup, &ids).await;
    let term = probe(&setup.members[&leader].rpc, false).await.unwrap().term;
    masters[&leader].signal("STOP");
    let rest: Vec<u64> = ids.iter().copied().filter(|id| *id != leader).collect();
    for _ in 0..20 {
        for id in &rest {
            assert_eq!(probe(&setup.members[id].rpc, false).await.unwrap().term, term);
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    masters[&leader].signal("CONT");
    assert_eq!(agreed_leader(&setup, &ids).await, leader);

    // One surviving follower is not a quorum, so it starts no early election.
    for id in [rest[0], leader] {
        masters.get_mut(&id).unwrap().signal("KILL");
        masters.get_mut(&id).unwrap().end().await;
    }
    for _ in 0..20 {
        assert_eq!(
            probe(&setup.members[&rest[1]].rpc, false).await.unwrap().term,
            term
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn masters_with_different_secrets_log_the_mismatch_and_form_no_cluster() {
    let directory = tempfile::tempdir().unwrap();
    let setup = Setup::new(directory.path(), 2);
    let other = directory.path().join("other");
    std::fs::write(&other, "the secret of somebody else").unwrap();
    let right = Binary::start(&setup, 1, &[]);
    let wrong = Binary::start(&setup, 2, &["--cluster-secret-file", other.to_str().unwrap()]);
    right.says("different cluster secrets").await;
    wrong.says("different cluster secrets").await;
    assert!(!probe(&setup.members[&1].rpc, false).await.unwrap().initialised);
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_configurations_exit_with_the_reason() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    let data = data.to_str().unwrap();
    let failing = async |arguments: &[&str], code: i32, why: &str| {
        let mut process = Binary::run(arguments);
        assert_eq!(process.end().await.code(), Some(code), "{arguments:?}");
        process.says(why).await;
    };
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    failing(
        &["--data-dir", data, "--rpc-address", &address],
        1,
        "change --rpc-address or --rpc-port",
    )
    .await;
    failing(
        &["--data-dir", data, "--rpc-port", "0", "--http-address", &address],
        1,
        "change --http-address",
    )
    .await;
    failing(
        &[
            "--data-dir",
            data,
            "--rpc-port",
            "0",
            "--http-address",
            "0.0.0.0:0",
        ],
        1,
        "a cluster secret is required",
    )
    .await;
    failing(
        &["--data-dir", data, "--rpc-address", "0.0.0.0:0"],
        1,
        "a cluster secret is required",
    )
    .await;
    failing(&["--no-such-flag"], 2, "--no-such-flag").await;
    failing(&["--config", "/nonexistent.toml"], 2, "/nonexistent.toml").await;
    let ports = ["--rpc-port", "0", "--http-port", "0", "--data-dir", data];
    failing(
        &[&ports[..], &["--heartbeat-ms", "100"]].concat(),
        1,
        "--heartbeat-ms 100",
    )
    .await;

    // A data directory cannot be reused with another node id or cluster id.
    let mut first = Binary::run(&[&ports[..], &["--bootstrap"]].concat());
    first.says("serving as leader").await;
    first.signal("INT");
    assert!(first.end().await.success());
    failing(&[&ports[..], &["--node-id", "2"]].concat(), 1, "node id").await;
    failing(
        &[&ports[..], &["--cluster-id", "other"]].concat(),
        1,
        "cluster id",
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn second_signal_stops_the_master_without_waiting_for_the_drain() {
    let directory = tempfile::tempdir().unwrap();
    let setup = Setup::new(directory.path(), 2);
    let drain = ["--drain-ms", "600000"];
    let mut one = Binary::start(&setup, 1, &drain);
    let _two = Binary::start(&setup, 2, &drain);
    agreed_leader(&setup, &[1, 2]).await;
    one.signal("TERM");
    one.says("a second signal stops immediately").await;
    one.signal("TERM");
    let status = one.end().await;
    assert_eq!(status.code(), Some(1));
}

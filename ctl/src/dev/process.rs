//! The processes of a local cluster. No child outlives `mooncakectl`, even if it is killed.

use super::{POLL_INTERVAL, cannot};
use crate::error::Failure;
use mooncake_runtime::process::Signals;
use rustix::process::{Pid, Signal, getpid, getppid, kill_process, set_parent_process_death_signal};
use serde::Serialize;
use std::{
    collections::{BTreeMap, HashSet},
    ffi::OsString,
    fs::{self, File},
    io::{self, Read, Seek, SeekFrom},
    net::SocketAddr,
    os::unix::process::CommandExt,
    process::{Child, Command, Stdio},
    time::Duration,
};

/// How long the processes have to exit after each signal.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const LOG_TAIL_BYTES: u64 = 2000;

/// How to start a master or client.
#[derive(Serialize)]
pub(crate) struct Spec {
    pub role: &'static str,
    pub id: String,
    pub addresses: BTreeMap<&'static str, SocketAddr>,
    pub data_dir: String,
    pub log: String,
    pub argv: Vec<String>,
}

/// A started process, and its entry in `cluster.json`.
#[derive(Serialize)]
pub(crate) struct Process {
    #[serde(flatten)]
    pub spec: Spec,
    pid: u32,
    env: BTreeMap<&'static str, String>,
    /// `None` once the child has been reaped, after which `pid` may belong to another process.
    #[serde(skip)]
    child: Option<Child>,
    /// The byte offset at which this run's output starts in the log.
    #[serde(skip)]
    log_start: u64,
}

impl Process {
    /// Starts the process. Call this on the main thread, because the kernel kills the child when the calling thread
    /// exits. The child also gets the variables in `logins`, which are not recorded.
    pub(crate) fn start(
        spec: Spec,
        env: BTreeMap<&'static str, String>,
        logins: Vec<(OsString, OsString)>,
    ) -> Result<Self, Failure> {
        fs::create_dir_all(&spec.data_dir).map_err(cannot("create", &spec.data_dir))?;
        let log = File::options()
            .create(true)
            .append(true)
            .open(&spec.log)
            .map_err(cannot("open", &spec.log))?;
        let log_start = log.metadata().map_or(0, |metadata| metadata.len());
        let mut command = Command::new(&spec.argv[0]);
        command
            .args(&spec.argv[1..])
            .env_clear()
            .envs(&env)
            .envs(logins)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            // Use a separate process group. If Ctrl-C reached the child too, our SIGTERM would be its second signal and
            // abort its shutdown.
            .process_group(0);
        let parent = getpid();
        // SAFETY: the closure runs between fork and exec. It only makes two system calls, and neither allocates nor
        // takes a lock.
        unsafe {
            command.pre_exec(move || {
                set_parent_process_death_signal(Some(Signal::KILL))?;
                if getppid() == Some(parent) {
                    Ok(())
                } else {
                    Err(io::ErrorKind::Interrupted.into())
                }
            });
        }
        let child = command.spawn().map_err(cannot("start", &spec.argv[0]))?;
        Ok(Self {
            spec,
            pid: child.id(),
            env,
            child: Some(child),
            log_start,
        })
    }

    /// Reaps the process if it has exited, and describes the exit once.
    pub(crate) fn take_exit(&mut self) -> Option<String> {
        let status = self.child.as_mut()?.try_wait().ok()??;
        self.child = None;
        let Spec { role, id, log, .. } = &self.spec;
        Some(format!("{role} {id} exited ({status}). See {log}"))
    }

    /// The end of this run's log; empty if it cannot be read.
    pub(crate) fn log_tail(&self) -> String {
        let mut tail = Vec::new();
        let _ = File::open(&self.spec.log).and_then(|mut file| {
            let start = file.metadata()?.len().saturating_sub(LOG_TAIL_BYTES);
            file.seek(SeekFrom::Start(start.max(self.log_start)))?;
            file.take(LOG_TAIL_BYTES).read_to_end(&mut tail)
        });
        String::from_utf8_lossy(&tail).trim_end().to_owned()
    }
}

/// Stops the cluster with SIGTERM, then with SIGKILL after a timeout or another signal.
pub(crate) async fn stop(processes: &mut [Process], signals: &mut Signals) {
    for signal in [Signal::TERM, Signal::KILL] {
        for pid in running(processes) {
            // The process may have exited meanwhile.
            let _ = kill_process(pid, signal);
        }
        let exited = async {
            while !running(processes).is_empty() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            () = exited => return,
            () = tokio::time::sleep(STOP_TIMEOUT) => {}
            _ = signals.next() => {}
        }
    }
    for pid in running(processes) {
        eprintln!("mooncakectl: cannot stop process {}", pid.as_raw_nonzero());
    }
}

/// The live children, and the masters and clients that the user started again on their data directories.
fn running(processes: &mut [Process]) -> HashSet<Pid> {
    let mut pids = HashSet::new();
    for process in processes.iter_mut() {
        process.take_exit();
        pids.extend(process.child.as_ref().map(Pid::from_child));
    }
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    pids.extend(entries.filter_map(|entry| {
        let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
        let line = fs::read_to_string(entry.path().join("cmdline")).ok()?;
        let argv: Vec<&str> = line.split('\0').collect();
        let is_ours = |Process { spec, .. }: &Process| {
            argv[0].ends_with(&format!("mooncake_{}", spec.role))
                && argv
                    .windows(2)
                    .any(|pair| matches!(pair[0], "--data-dir" | "--root") && pair[1] == spec.data_dir)
        };
        processes.iter().any(is_ours).then_some(pid)
    }));
    pids
}

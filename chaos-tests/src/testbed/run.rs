//! One run of the testbed: its number, its directory, and the removal of everything that it created.
//!
//! A run is recorded in `/run/mooncake-testbed/<number>.json`, which names its directory and its owner (by process id
//! and start time, to detect a reused id). Everything else follows from the number: the network namespaces are
//! `mt<number>-…`, the one interface in the default namespace is `mt<number>`, and mounts are below the directory. So
//! any process can remove what a dead owner left, and [`Run::begin`] does that every time.
//!
//! A run is removed when it is dropped, and on SIGINT and SIGTERM. After SIGKILL, the kernel kills its processes
//! immediately, and the next run or `testbed clean` removes the rest. A process that has left its namespace or ignores
//! its parent-death signal may not be found.

use super::namespace::command;
use anyhow::{Context, Result, bail, ensure};
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    fs::{self, File},
    path::{Path, PathBuf},
    sync::Once,
};

const REGISTRY: &str = "/run/mooncake-testbed";
/// The maximum number of runs, which is the number of /24 networks in 198.18.0.0/15 (reserved for tests by RFC 2544).
const RUNS: u16 = 512;

/// Runs of this process that are not removed yet.
static LIVE: Mutex<BTreeMap<u16, PathBuf>> = Mutex::new(BTreeMap::new());

/// A callback that runs when a signal ends the program.
type LastWords = Box<dyn FnOnce() + Send>;
static LAST_WORDS: Mutex<Option<LastWords>> = Mutex::new(None);

/// Sets a callback that runs on SIGINT or SIGTERM, before this process removes its runs and exits, for example to print
/// partial results. It must not wait for other threads. It replaces any earlier callback.
pub fn before_removal(words: impl FnOnce() + Send + 'static) {
    *LAST_WORDS.lock() = Some(Box::new(words));
}

/// A run's exclusive claim on a number and a directory.
#[derive(Debug)]
pub struct Run {
    number: u16,
    dir: PathBuf,
    keep: bool,
}

impl Run {
    /// Removes dead runs, then claims a number.
    pub fn begin() -> Result<Self> {
        ensure!(
            rustix::process::geteuid().is_root(),
            "the testbed makes network namespaces and mounts: run it as root"
        );
        let _turn = turn()?;
        clean_in_turn()?;
        remove_on_signals()?;
        let me = std::process::id();
        let ours = Path::new(REGISTRY).join(format!(".{me}.tmp"));
        for offset in 0..RUNS {
            let number = (me as u16).wrapping_add(offset) % RUNS;
            let dir = std::env::temp_dir().join(format!("mooncake-testbed-{number}"));
            let owner = json!({"pid": me, "start_time": start_time(me), "dir": dir});
            fs::write(&ours, owner.to_string())?;
            // Claim the number with a hard link, which appears atomically with its content and succeeds for only one
            // process.
            let claimed = fs::hard_link(&ours, record(number));
            fs::remove_file(&ours)?;
            match claimed {
                Err(e) if e.kind() == std::io::ErrorKind::AlreadyExists => continue,
                other => other.with_context(|| format!("cannot write to {REGISTRY}"))?,
            }
            LIVE.lock().insert(number, dir.clone());
            let run = Self {
                number,
                dir,
                keep: false,
            };
            match fs::remove_dir_all(&run.dir) {
                Err(e) if e.kind() != std::io::ErrorKind::NotFound => return Err(e.into()),
                _ => fs::create_dir(&run.dir)?,
            }
            return Ok(run);
        }
        bail!("all {RUNS} runs of this machine are taken: see {REGISTRY}")
    }

    /// The run's number.
    pub fn number(&self) -> u16 {
        self.number
    }

    /// The run's directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Prefixes `what` with the run's name. The result may name an interface, so it must fit in 15 bytes.
    pub fn name(&self, what: &str) -> String {
        format!("{}-{what}", prefix(self.number))
    }

    /// Name of the run's interface in the default namespace.
    pub fn door(&self) -> String {
        prefix(self.number)
    }

    /// Keeps the directory when the run is removed.
    pub fn keep_directory(&mut self) {
        self.keep = true;
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        // The signal thread may already have removed the run.
        if LIVE.lock().remove(&self.number).is_some()
            && let Err(e) = remove(self.number, &self.dir, self.keep)
        {
            eprintln!("testbed {}: not all of it could be removed: {e:#}", self.number);
        }
    }
}

fn prefix(number: u16) -> String {
    format!("mt{number}")
}

fn record(number: u16) -> PathBuf {
    Path::new(REGISTRY).join(format!("{number}.json"))
}

/// Takes the machine-wide lock for creating and removing runs, which is held until the file is dropped. Without it, two
/// processes could remove the same dead run, or one could read a record that is being written.
fn turn() -> Result<File> {
    fs::create_dir_all(REGISTRY).with_context(|| format!("cannot make {REGISTRY}: is this root?"))?;
    let file = File::create(Path::new(REGISTRY).join("turn"))?;
    file.lock()?;
    Ok(file)
}

/// Removes every run whose owner is dead, and returns their numbers.
pub fn clean() -> Result<Vec<u16>> {
    let _turn = turn()?;
    clean_in_turn()
}

fn clean_in_turn() -> Result<Vec<u16>> {
    let mut removed = Vec::new();
    for (number, owner) in runs()? {
        let pid = owner["pid"].as_u64().unwrap_or(0) as u32;
        if start_time(pid).is_some_and(|t| owner["start_time"] == t) {
            continue;
        }
        let dir = PathBuf::from(owner["dir"].as_str().unwrap_or_default());
        remove(number, &dir, false).with_context(|| format!("cannot remove the dead run {number}"))?;
        removed.push(number);
    }
    Ok(removed)
}

/// All runs with their records.
pub fn runs() -> Result<Vec<(u16, Value)>> {
    let Ok(entries) = fs::read_dir(REGISTRY) else {
        return Ok(Vec::new());
    };
    let mut found = Vec::new();
    for entry in entries {
        let path = entry?.path();
        let number = path.file_stem().and_then(|s| s.to_str()?.parse().ok());
        if let (Some(number), Ok(text)) = (number, fs::read_to_string(&path)) {
            let owner = serde_json::from_str(&text)
                .with_context(|| format!("{} is damaged; remove it by hand", path.display()))?;
            found.push((number, owner));
        }
    }
    Ok(found)
}

/// When a process started, in ticks since boot; `None` if there is none.
fn start_time(pid: u32) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The process name, in parentheses, may contain any character. Field 22 is the 20th after it; see proc_pid_stat(5).
    stat.rsplit_once(')')?.1.split_whitespace().nth(19)?.parse().ok()
}

/// Removes the run's processes, mounts, namespaces, directory and record, in this order.
fn remove(number: u16, dir: &Path, keep: bool) -> Result<()> {
    let ours = format!("{}-", prefix(number));
    let namespaces: Vec<String> = fs::read_dir("/run/netns")
        .into_iter()
        .flatten()
        .filter_map(|e| e.ok()?.file_name().into_string().ok())
        .filter(|n| n.starts_with(&ours))
        .collect();
    for namespace in &namespaces {
        for pid in command("ip", &["netns", "pids", namespace], "")?.split_whitespace() {
            let pid = pid.parse()?;
            if pid != std::process::id() as i32
                && let Some(pid) = rustix::process::Pid::from_raw(pid)
            {
                let _ = rustix::process::kill_process(pid, rustix::process::Signal::KILL);
            }
        }
    }
    for mount in mounts_below(dir)? {
        crate::disk::thaw(&mount);
        crate::disk::unthrottle(&mount);
        let path = mount.display().to_string();
        // Fall back to a lazy unmount, in case a killed process has not exited yet.
        let unmounted = command("umount", &[&path], "").or_else(|_| command("umount", &["-l", &path], ""));
        // Ignore the error if the mount is gone. When the signal thread removes the run, the mount's owner may unmount
        // it first.
        if unmounted.is_err() && mounts_below(dir)?.contains(&mount) {
            unmounted?;
        }
    }
    // Delete the interface now. It would also disappear with its namespace, but only after a delay.
    let _ = command("ip", &["link", "del", &prefix(number)], "");
    for namespace in &namespaces {
        command("ip", &["netns", "del", namespace], "")?;
    }
    if !keep && dir.starts_with("/") && dir.components().count() > 2 {
        match fs::remove_dir_all(dir) {
            Err(e) if e.kind() != std::io::ErrorKind::NotFound => return Err(e.into()),
            _ => {}
        }
    }
    match fs::remove_file(record(number)) {
        Err(e) if e.kind() != std::io::ErrorKind::NotFound => Err(e.into()),
        _ => Ok(()),
    }
}

/// The mount points below `dir`, most recently mounted first.
fn mounts_below(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut found: Vec<PathBuf> = fs::read_to_string("/proc/self/mounts")?
        .lines()
        .filter_map(|l| l.split(' ').nth(1))
        .map(PathBuf::from)
        .filter(|p| p.starts_with(dir) && p != dir)
        .collect();
    found.reverse();
    Ok(found)
}

/// Installs, once per process, a handler that removes all of its runs on SIGINT or SIGTERM and then exits.
fn remove_on_signals() -> Result<()> {
    static ONCE: Once = Once::new();
    let mut started = Ok(());
    ONCE.call_once(|| {
        started = std::thread::Builder::new()
            .name("testbed-signals".into())
            .spawn(wait_for_signal)
            .map(drop);
    });
    Ok(started?)
}

fn wait_for_signal() {
    use tokio::signal::unix::{SignalKind, signal};
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(e) => return eprintln!("testbed: signals will not remove the run: {e}"),
    };
    let code = runtime.block_on(async {
        let (Ok(mut int), Ok(mut term)) = (signal(SignalKind::interrupt()), signal(SignalKind::terminate()))
        else {
            return None;
        };
        tokio::select! {
            _ = int.recv() => Some(130),
            _ = term.recv() => Some(143),
        }
    });
    let Some(code) = code else {
        return eprintln!("testbed: signals will not remove the run: no handler could be set");
    };
    if let Some(words) = LAST_WORDS.lock().take() {
        words();
    }
    // Hold the lock until the process exits, so that no other thread begins or drops a run.
    let mut live = LIVE.lock();
    for (number, dir) in std::mem::take(&mut *live) {
        if let Err(e) = remove(number, &dir, false) {
            eprintln!("testbed {number}: not all of it could be removed: {e:#}");
        }
    }
    // Use `_exit`, because destructors would operate on resources that were just removed.
    // SAFETY: `_exit` takes no pointers, and ends the process without running any more of its code.
    unsafe { libc::_exit(code) }
}

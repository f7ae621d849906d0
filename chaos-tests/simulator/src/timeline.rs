//! The faults, the log lines of all processes and the violations, in the order in which they happened.

use crate::{interpose::now, network::Host};
use mooncake_testbed::checks::Elected;
use parking_lot::Mutex;
use std::{
    fmt, io,
    sync::atomic::{AtomicBool, AtomicU8, Ordering::Relaxed},
    time::Duration,
};

/// The number of log lines that the report of a violation shows, and their maximum width.
const SHOWN_LINES: usize = 12;
const SHOWN_CHARS: usize = 200;

/// The host whose process is running, or 0 for the simulator itself.
pub static HOST: AtomicU8 = AtomicU8::new(0);
static LINES: Mutex<Vec<Line>> = Mutex::new(Vec::new());
static FAILURE: Mutex<Option<String>> = Mutex::new(None);
static IS_VERBOSE: AtomicBool = AtomicBool::new(false);

struct Line {
    at: Duration,
    host: Host,
    text: String,
}

impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let source = if self.host == 0 {
            "*".into()
        } else {
            crate::network::name(self.host)
        };
        write!(f, "{:8.3} {source:6} {}", self.at.as_secs_f64(), self.text)
    }
}

struct LogWriter;

impl io::Write for LogWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        note(String::from_utf8_lossy(line).trim());
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Captures logs and panics. With a filter, every line is also printed.
pub fn capture(filter: Option<&str>) {
    IS_VERBOSE.store(filter.is_some(), Relaxed);
    let filter = format!("info,openraft=off,{}", filter.unwrap_or_default());
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .without_time()
        .with_target(false)
        .with_ansi(false)
        .with_writer(|| LogWriter)
        .init();
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print(panic);
        fail("panic", panic);
    }));
}

pub fn note(text: impl Into<String>) {
    let line = Line {
        at: now(),
        host: HOST.load(Relaxed),
        text: text.into(),
    };
    if IS_VERBOSE.load(Relaxed) {
        eprintln!("{line}");
    }
    LINES.lock().push(line);
}

/// Records a violation. The first one is reported, with all faults and the last log lines before it.
pub fn fail(invariant: &str, detail: impl fmt::Display) {
    FAILURE.lock().get_or_insert_with(|| {
        let lines = LINES.lock();
        let shown = lines
            .iter()
            .enumerate()
            .filter(|(at, line)| line.host == 0 || at + SHOWN_LINES >= lines.len());
        let shown = String::from_iter(shown.map(|(_, line)| format!("\n{:.SHOWN_CHARS$}", line.to_string())));
        format!("{invariant} at {:.3} s: {detail}{shown}", now().as_secs_f64())
    });
}

pub fn failure() -> Option<String> {
    FAILURE.lock().clone()
}

/// Every election that a master has logged, with its time.
pub fn elections() -> Vec<(Duration, Elected)> {
    let of = |line: &Line| {
        Some((
            line.at,
            Elected::in_log(line.host.into(), &line.text).ok()?.pop()?,
        ))
    };
    LINES.lock().iter().filter_map(of).collect()
}

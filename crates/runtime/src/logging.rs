//! Logging to standard error: one line per event, with control characters escaped in every field.
//!
//! Logging never waits for the reader. Lines are buffered, and dropped and counted when the buffer is full.

mod queue;

use mooncake_proto::text::{escape, escape_json};
use queue::Queue;
use std::{
    backtrace::{Backtrace, BacktraceStatus},
    io::{self, IsTerminal, Write},
    sync::LazyLock,
    time::Duration,
};
use tracing::{Dispatch, level_filters::LevelFilter};
use tracing_subscriber::{
    EnvFilter,
    field::RecordFields,
    fmt::{
        FormatFields,
        format::{DefaultFields, Writer},
    },
    util::SubscriberInitExt,
};

/// How long an exit waits for each kind of log.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

static QUEUE: LazyLock<Queue> = LazyLock::new(Queue::default);

/// Format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

/// Installs the global logger. `default` applies if `filter` is empty or would silence the program by mistake.
pub fn init(format: LogFormat, filter: &str, default: &str) -> Result<(), String> {
    let (directives, suspicious) = normalize(filter, default);
    let parsed = EnvFilter::try_new(directives)
        .map_err(|e| format!("--log-level (--log-filter, RUST_LOG) {filter:?}: {e}"))?;
    let color = io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|v| v.is_empty());
    subscriber(format, parsed, color, || Queued)
        .try_init()
        .map_err(|e| e.to_string())?;
    start_writer().map_err(|e| format!("cannot start the log's thread: {e}"))?;
    if suspicious {
        tracing::warn!(
            "log level {filter:?} is read as a module name. The levels are off, error, warn, info, debug and trace"
        );
    }
    Ok(())
}

/// The number of lines that were lost because standard error was blocked or failed.
pub fn dropped_lines() -> u64 {
    QUEUE.dropped()
}

/// Waits briefly for buffered lines and audit records. A normal exit does this itself, but `_exit` does not.
pub fn flush() {
    crate::audit_log::flush(FLUSH_TIMEOUT);
    QUEUE.flush(FLUSH_TIMEOUT);
}

fn start_writer() -> io::Result<()> {
    std::thread::Builder::new().name("log".into()).spawn(|| {
        let mut reported = 0;
        loop {
            if QUEUE.write_next(&mut Stderr) && dropped_lines() > reported {
                let lines = dropped_lines() - reported;
                reported += lines;
                tracing::warn!(
                    lines,
                    "dropped log lines, because standard error did not accept them"
                );
            }
        }
    })?;
    // The default panic hook could block on standard error, which would keep a failed component from ending the
    // process.
    std::panic::set_hook(Box::new(|panic| {
        let (thread, trace) = (std::thread::current(), Backtrace::capture());
        let mut text = format!("thread '{}' {panic}\n", thread.name().unwrap_or_default());
        if trace.status() == BacktraceStatus::Captured {
            text += &trace.to_string();
        }
        QUEUE.push(text.as_bytes());
        QUEUE.flush(FLUSH_TIMEOUT);
    }));
    extern "C" fn at_exit() {
        // Flush on a new thread, because the exiting thread's thread-local values are already destroyed.
        let _ = std::thread::Builder::new()
            .spawn(flush)
            .map(|thread| thread.join());
    }
    // SAFETY: `at_exit` is an `extern "C"` function without arguments or captured state, so the pointer stays valid
    // until the process exits.
    unsafe { libc::atexit(at_exit) };
    Ok(())
}

/// A writer to standard error that blocks even if another process has made the descriptor non-blocking.
struct Stderr;

impl Write for Stderr {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        loop {
            match io::stderr().write(bytes) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    std::thread::sleep(Duration::from_millis(10))
                }
                result => return result,
            }
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A writer that adds to the log queue. Each write must be one whole event.
struct Queued;

impl Write for Queued {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        QUEUE.push(event);
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Translates other tools' level names. Also says whether the filter consists of unknown words only, which
/// `EnvFilter` would take for the only modules to log.
fn normalize(filter: &str, default: &str) -> (String, bool) {
    let mut suspicious = true;
    let mut directives = Vec::new();
    for directive in filter.split(',').map(str::trim).filter(|d| !d.is_empty()) {
        let (target, level) = directive.split_at(directive.rfind('=').map_or(0, |at| at + 1));
        let level = match level.to_ascii_lowercase().as_str() {
            "warning" => "warn",
            "err" | "fatal" | "critical" => "error",
            "none" => "off",
            _ => level,
        };
        suspicious &=
            target.is_empty() && level.parse::<LevelFilter>().is_err() && !level.starts_with("mooncake");
        directives.push(format!("{target}{level}"));
    }
    if suspicious {
        directives.insert(0, default.into());
    }
    (directives.join(","), suspicious && directives.len() > 1)
}

fn subscriber<W: Write + 'static>(
    format: LogFormat,
    filter: EnvFilter,
    color: bool,
    output: impl Fn() -> W + Send + Sync + 'static,
) -> Dispatch {
    let builder = tracing_subscriber::fmt().with_env_filter(filter);
    match format {
        LogFormat::Text => builder
            .with_ansi(color)
            .fmt_fields(EscapedFields)
            .with_writer(output)
            .into(),
        LogFormat::Json => builder
            .json()
            .flatten_event(true)
            .with_writer(move || EscapedJson(output()))
            .into(),
    }
}

struct EscapedFields;

impl<'w> FormatFields<'w> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'w>, fields: R) -> std::fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&escape(&text))
    }
}

/// A writer that escapes unsafe characters in JSON. Each write must be one whole event.
struct EscapedJson<W>(W);

impl<W: Write> Write for EscapedJson<W> {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        self.0
            .write_all(escape_json(&String::from_utf8_lossy(event)).as_bytes())?;
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misspelled_log_level_does_not_silence_the_log() {
        for (given, read, suspicious) in [
            ("WARNING", "warn", false),
            ("debug, h2=warning", "debug,h2=warn", false),
            ("mooncake_client", "mooncake_client", false),
            ("off", "off", false),
            ("", "info", false),
            ("inof", "info,inof", true),
        ] {
            assert_eq!(normalize(given, "info"), (read.into(), suspicious));
        }
    }

    #[test]
    fn untrusted_text_cannot_forge_log_lines() {
        let text = "é\r\nERROR \x1b[2J\u{9b}\u{202e}";
        for format in [LogFormat::Text, LogFormat::Json] {
            let (file, path) = tempfile::NamedTempFile::new().unwrap().into_parts();
            let logger = subscriber(format, "info".into(), false, move || file.try_clone().unwrap());
            tracing::dispatcher::with_default(&logger, || {
                tracing::info_span!("span", %text).in_scope(|| tracing::info!(%text, "{text}"));
            });
            let log = std::fs::read_to_string(path).unwrap();
            assert_eq!(
                log.trim_end().find(['\r', '\n', '\x1b', '\u{9b}', '\u{202e}']),
                None,
                "{log}"
            );
            assert!(log.matches("é\\r\\nERROR").count() >= 3, "{log}");
            if format == LogFormat::Json {
                assert_eq!(
                    serde_json::from_str::<serde_json::Value>(&log).unwrap()["text"],
                    text
                );
            }
        }
    }
}

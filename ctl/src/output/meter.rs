//! The progress of a wait, on standard error.

use super::{bytes, bytes_bar, is_live, percent, waiting::time_left};
use indicatif::{ProgressBar, ProgressStyle};
use mooncake_proto::{api::Progress, text::escape};

/// Without a terminal, a line is printed after this much progress.
const LINE_EVERY_PERCENT: u64 = 10;
/// Below this many bytes per second, a transfer is starting or stalled, and its rate predicts nothing.
const MIN_RATE: u64 = 1024;

/// Describes progress, such as `12.0 MiB of 32.0 MiB (37%), 2.0 MiB/s, 10s left`.
pub(crate) fn describe(progress: &Progress) -> String {
    let (staged, total) = (progress.bytes_staged, progress.bytes_total);
    let amount = format!(
        "{} of {} ({}%)",
        bytes(staged),
        bytes(total),
        percent(staged, total)
    );
    match time_left(progress).filter(|_| progress.bytes_per_second >= MIN_RATE) {
        Some(left) => format!("{amount}, {}/s, {left}", bytes(progress.bytes_per_second)),
        None => amount,
    }
}

/// Shows progress as a bar on a terminal, which is cleared on drop, and otherwise as lines.
pub(crate) struct Meter {
    /// The prefix of each line.
    subject: String,
    bar: Option<ProgressBar>,
    printed_percent: u64,
    status: String,
}

impl Meter {
    pub(crate) fn new(subject: String) -> Self {
        Self {
            subject,
            bar: None,
            printed_percent: 0,
            status: String::new(),
        }
    }

    /// Shows the progress, with `suffix` after the byte counts.
    pub(crate) fn show(&mut self, progress: &Progress, suffix: &str) {
        let done = percent(progress.bytes_staged, progress.bytes_total);
        let text = describe(progress) + suffix;
        if is_live() {
            let style = || ProgressStyle::with_template("{bar:24} {wide_msg}").expect("a valid template");
            let bar = self
                .bar
                .get_or_insert_with(|| bytes_bar(0, "").with_style(style()));
            bar.set_length(progress.bytes_total);
            bar.set_position(progress.bytes_staged);
            bar.set_message(escape(&text).into_owned());
        } else if done.abs_diff(self.printed_percent) >= LINE_EVERY_PERCENT {
            self.note(&text);
            self.printed_percent = done;
        }
    }

    /// Prints the status if it has changed.
    pub(crate) fn set_status(&mut self, status: String) {
        if status != self.status {
            self.note(&status);
            self.status = status;
        }
    }

    /// Prints a line above the bar.
    pub(crate) fn note(&self, text: &str) {
        let print = || eprintln!("{}", escape(&format!("{}: {text}", self.subject)));
        self.bar.as_ref().map_or_else(print, |bar| bar.suspend(print));
    }
}

impl Drop for Meter {
    fn drop(&mut self) {
        self.bar.iter().for_each(ProgressBar::finish_and_clear);
    }
}

//! Formats text for messages and logs: shortens and escapes a caller's input, and lists an error's causes.

use std::{borrow::Cow, error::Error};

/// The maximum number of characters of a caller's input that a response, a warning or the log quotes.
pub(crate) const MAX_ECHO_CHARS: usize = 200;

/// Uninformative messages, omitted from error chains.
const UNINFORMATIVE: [&str; 2] = ["", "transport error"];

/// Shortens a caller's input to [`MAX_ECHO_CHARS`], and marks the cut with an ellipsis.
pub fn cut(text: &str) -> Cow<'_, str> {
    match text.char_indices().nth(MAX_ECHO_CHARS) {
        None => Cow::Borrowed(text),
        Some((end, _)) => Cow::Owned(format!("{}…", &text[..end])),
    }
}

/// Control characters, line separators and bidirectional overrides.
fn is_unsafe(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

fn replace(text: &str, matches: fn(char) -> bool, with: fn(char) -> String) -> Cow<'_, str> {
    if !text.contains(matches) {
        return Cow::Borrowed(text);
    }
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        if matches(c) {
            out.push_str(&with(c))
        } else {
            out.push(c)
        }
    }
    Cow::Owned(out)
}

/// Turns untrusted text into one line that is safe for a terminal or log. Escaping twice changes nothing.
pub fn escape(text: &str) -> Cow<'_, str> {
    replace(text, is_unsafe, |c| c.escape_default().collect())
}

/// Like [`escape`], but keeps line feeds.
pub fn escape_lines(text: &str) -> Cow<'_, str> {
    replace(
        text,
        |c| c != '\n' && is_unsafe(c),
        |c| c.escape_default().collect(),
    )
}

/// Escapes the unsafe characters that JSON allows in strings. The document's value does not change.
pub fn escape_json(json: &str) -> Cow<'_, str> {
    replace(
        json,
        |c| c > ' ' && is_unsafe(c),
        |c| format!("\\u{:04x}", u32::from(c)),
    )
}

/// Formats an error and its causes as one line, omitting repeated and uninformative messages.
pub fn chain(error: &dyn Error) -> String {
    let text = error.to_string();
    let chained = chain_after(&text, error.source());
    if chained.is_empty() { text } else { chained }
}

/// Like [`chain`], for `text` followed by `cause`. The result is empty if no message is informative.
pub fn chain_after(text: &str, cause: Option<&(dyn Error + 'static)>) -> String {
    let mut out = String::new();
    let mut add = |part: &str| {
        if UNINFORMATIVE.contains(&part) || out.contains(part) {
            return;
        }
        if !out.is_empty() {
            out.push_str(": ");
        }
        out.push_str(part);
    };
    add(text);
    let mut next = cause;
    while let Some(error) = next {
        add(&error.to_string());
        next = error.source();
    }
    out
}

/// Formats a size in binary units, such as `1.5 GiB`.
pub fn bytes(count: u64) -> String {
    const UNITS: [&str; 6] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
    let (mut value, mut unit) = (count as f64, 0);
    while value >= 1024.0 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }
    match unit {
        0 => format!("{count} B"),
        _ => format!("{value:.1} {}", UNITS[unit]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_text_is_truncated_at_a_character_boundary() {
        assert_eq!(cut("short"), "short");
        let just = "ü".repeat(MAX_ECHO_CHARS);
        assert_eq!(cut(&just), just);
        assert_eq!(cut(&format!("{just}x")), format!("{just}…"));
    }

    #[derive(Debug, thiserror::Error)]
    #[error("{0}")]
    struct Layer(&'static str, #[source] Option<Box<Layer>>);

    #[test]
    fn error_chain_omits_repeated_and_uninformative_causes() {
        let chained = |texts: &[&'static str]| {
            let inner_first = texts.iter().rev();
            chain(
                &*inner_first
                    .fold(None, |inner, text| Some(Box::new(Layer(text, inner))))
                    .unwrap(),
            )
        };
        assert_eq!(chained(&["a: b", "b", "c"]), "a: b: c");
        assert_eq!(
            chained(&["transport error", "transport error", "refused"]),
            "refused"
        );
        assert_eq!(chained(&["transport error"]), "transport error");
        assert_eq!(chain_after("", None), "");
    }
}

//! A safe interface to the events of libyaml, the parser that `serde_yaml_ng` uses but does not export.

use mooncake_proto::text::cut;
use std::{ffi::CStr, mem::MaybeUninit};

pub(super) enum Event {
    /// A scalar. If `is_plain` is true, its text may stand for null, a number or a boolean.
    Scalar {
        text: String,
        is_plain: bool,
    },
    Alias(String),
    List,
    Map,
    /// The end of a list, a mapping or the whole text.
    End,
}

pub(super) struct Events<'a> {
    /// The initialized parser, which this value owns. It is on the heap because it points to itself, and so must not
    /// move.
    parser: *mut unsafe_libyaml::yaml_parser_t,
    text: &'a str,
}

impl<'a> Events<'a> {
    pub(super) fn new(text: &'a str) -> Self {
        let parser = Box::into_raw(Box::<unsafe_libyaml::yaml_parser_t>::new_uninit()).cast();
        // SAFETY: `parser` is a new allocation that nothing else refers to, and the first call initializes it. The
        // parser keeps a pointer to `text`, which `Events` borrows for as long as it owns the parser.
        unsafe {
            assert!(unsafe_libyaml::yaml_parser_initialize(parser).ok);
            unsafe_libyaml::yaml_parser_set_encoding(parser, unsafe_libyaml::YAML_UTF8_ENCODING);
            unsafe_libyaml::yaml_parser_set_input_string(parser, text.as_ptr(), text.len() as u64);
        }
        Self { parser, text }
    }

    /// The next event, the anchor that it defines, and its line. Events that start or end a document are skipped.
    pub(super) fn next(&mut self) -> Result<(Event, Option<String>, u64), String> {
        loop {
            let mut raw = MaybeUninit::uninit();
            // SAFETY: `self` owns the initialized parser, and is borrowed exclusively. A successful parse initializes
            // the local `raw`. `copy` takes owned copies of its strings before `yaml_event_delete` frees them.
            let event = unsafe {
                if !unsafe_libyaml::yaml_parser_parse(self.parser, raw.as_mut_ptr()).ok {
                    return Err(self.error());
                }
                let event = copy(raw.assume_init_ref());
                unsafe_libyaml::yaml_event_delete(raw.as_mut_ptr());
                event
            };
            if let Some(event) = event? {
                return Ok(event);
            }
        }
    }

    fn error(&self) -> String {
        // SAFETY: `self` owns the initialized parser, which cannot change while `self` is borrowed. Its `problem` and
        // `context` pointers are null or static C strings.
        let (parser, problem, context) = unsafe {
            let parser = &*self.parser;
            (
                parser,
                string(parser.problem.cast()),
                string(parser.context.cast()),
            )
        };
        let (problem, mark) = (problem.unwrap_or_default(), parser.problem_mark);
        let position = match parser.error {
            unsafe_libyaml::YAML_READER_ERROR => format!("byte {}", parser.problem_offset),
            _ => format!("line {} column {}", mark.line + 1, mark.column + 1),
        };
        let context = context.unwrap_or_default();
        let mut lines = self
            .text
            .lines()
            .take(mark.line as usize + 1)
            .skip(mark.line.saturating_sub(1) as usize);
        let advice = lines.find_map(|line| match line.trim_start_matches(' ') {
            line if line.starts_with('\t') => Some(". Indent with spaces, not tabs"),
            line if line.starts_with("```") => Some(". Remove the Markdown fence"),
            line if line.contains('\u{a0}') => Some(". Replace the no-break spaces with ordinary ones"),
            _ => None,
        });
        let advice = advice.or(context
            .ends_with("an alias")
            .then_some(". Quote text that starts with *"));
        let context = match context.is_empty() {
            true => context,
            false => format!(", {context} at line {}", parser.context_mark.line + 1),
        };
        format!(
            "not YAML: {problem} at {position}{context}{}",
            advice.unwrap_or_default()
        )
    }
}

impl Drop for Events<'_> {
    fn drop(&mut self) {
        // SAFETY: `new` allocated `self.parser` with a `Box` and initialized it. `self` is its only owner, and frees it
        // only here.
        unsafe {
            unsafe_libyaml::yaml_parser_delete(self.parser);
            drop(Box::from_raw(self.parser));
        }
    }
}

/// # Safety
/// `raw` must come from the parser and not have been freed.
unsafe fn copy(raw: &unsafe_libyaml::yaml_event_t) -> Result<Option<(Event, Option<String>, u64)>, String> {
    let (data, line) = (&raw.data, raw.start_mark.line + 1);
    // SAFETY: each arm reads only the union field that `raw.type_` says is set. The caller guarantees that the event
    // has not been freed, so its string pointers are null or valid.
    let (mut event, anchor, tag) = unsafe {
        match raw.type_ {
            unsafe_libyaml::YAML_SCALAR_EVENT => {
                let bytes = std::slice::from_raw_parts(data.scalar.value, data.scalar.length as usize);
                let event = Event::Scalar {
                    text: String::from_utf8_lossy(bytes).into(),
                    is_plain: data.scalar.style == unsafe_libyaml::YAML_PLAIN_SCALAR_STYLE,
                };
                (event, string(data.scalar.anchor), string(data.scalar.tag))
            }
            unsafe_libyaml::YAML_ALIAS_EVENT => (
                Event::Alias(string(data.alias.anchor).unwrap_or_default()),
                None,
                None,
            ),
            unsafe_libyaml::YAML_SEQUENCE_START_EVENT => (
                Event::List,
                string(data.sequence_start.anchor),
                string(data.sequence_start.tag),
            ),
            unsafe_libyaml::YAML_MAPPING_START_EVENT => (
                Event::Map,
                string(data.mapping_start.anchor),
                string(data.mapping_start.tag),
            ),
            unsafe_libyaml::YAML_STREAM_START_EVENT
            | unsafe_libyaml::YAML_DOCUMENT_START_EVENT
            | unsafe_libyaml::YAML_DOCUMENT_END_EVENT => {
                return Ok(None);
            }
            _ => (Event::End, None, None),
        }
    };
    if let Some(tag) = tag {
        match (tag.strip_prefix("tag:yaml.org,2002:"), &mut event) {
            (Some(name @ ("str" | "int" | "float" | "bool" | "null")), Event::Scalar { is_plain, .. }) => {
                *is_plain = name != "str"
            }
            (Some("seq" | "map"), _) => {}
            _ => {
                return Err(format!(
                    "line {line}: the tag {} is not supported. Quote text that starts with !",
                    cut(&tag)
                ));
            }
        }
    }
    Ok(Some((event, anchor, line)))
}

/// # Safety
/// `text` must be null or a C string.
unsafe fn string(text: *const u8) -> Option<String> {
    // SAFETY: `text` is not null here, so the caller guarantees that it is a valid C string. It is copied immediately.
    (!text.is_null()).then(|| unsafe { CStr::from_ptr(text.cast()) }.to_string_lossy().into())
}

//! The reader of every request body. Its errors and warnings point at the field.

use crate::problem::ApiError;
use mooncake_proto::{
    api::{ProblemCode, Warning, WarningCode},
    lenient::Lenient,
    manifest::Fault,
    text::cut,
};
use serde::de::DeserializeOwned;
use std::fmt::Write;

/// The most unknown fields that warnings name. The rest are counted.
pub(super) const MAX_UNKNOWN_FIELDS: usize = 20;

const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// Reads a body, with a warning for each unknown field that its type ignores. A `null` field is absent, unless it is required.
pub(crate) fn read_json<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, Vec<Warning>), ApiError> {
    let bytes = bytes.trim_prefix(BYTE_ORDER_MARK);
    let (error, pointer) = match deserialize(bytes, None) {
        Ok(read) => return Ok(read),
        Err(failure) => failure,
    };
    // Try again with the missing field as nullable: a route requires a field if `null` in it removes something, such as
    // a quota.
    let message = error.to_string();
    if let Some((field, _)) = message
        .strip_prefix("missing field `")
        .and_then(|rest| rest.split_once('`'))
        && let Ok(read) = deserialize(bytes, Some(field))
    {
        return Ok(read);
    }
    let mut error = invalid_json(&error, &pointer);
    if let Some(encoding) = foreign_encoding(bytes) {
        let _ = write!(
            error.problem.detail,
            ". It is {encoding}; send it as UTF-8, without a Content-Encoding"
        );
    }
    Err(error)
}

/// Deserializes the body. An error comes with the JSON pointer to its field.
fn deserialize<T: DeserializeOwned>(
    bytes: &[u8],
    nullable: Option<&str>,
) -> Result<(T, Vec<Warning>), (serde_json::Error, String)> {
    let (mut json, mut track) = (
        serde_json::Deserializer::from_slice(bytes),
        serde_path_to_error::Track::new(),
    );
    let (mut unknown, mut more) = (Vec::new(), 0u64);
    let tracked =
        serde_path_to_error::Deserializer::new(Lenient::new(&mut json, bytes, nullable), &mut track);
    let parsed = serde_ignored::deserialize(tracked, |path| {
        if unknown.len() < MAX_UNKNOWN_FIELDS {
            let mut pointer = String::new();
            ignored_pointer(&path, &mut pointer);
            unknown.push(
                Warning::new(
                    WarningCode::UnknownMember,
                    "this field is not known and was ignored",
                )
                .at(cut(&pointer)),
            );
        } else {
            more += 1;
        }
    });
    let parsed = parsed.and_then(|request: T| json.end().map(|()| request));
    let request = parsed.map_err(|error| (error, error_pointer(&track.path())))?;
    if more > 0 {
        unknown.push(Warning::new(
            WarningCode::UnknownMember,
            format!("{more} more fields are not known and were ignored"),
        ));
    }
    Ok((request, unknown))
}

/// Names the body's encoding if it is not plain UTF-8, which explains why valid-looking JSON is unreadable.
fn foreign_encoding(bytes: &[u8]) -> Option<&'static str> {
    match bytes {
        [0x1f, 0x8b, ..] => Some("compressed with gzip"),
        [0, 0, ..] | [_, _, 0, 0, ..] => Some("in UTF-32"),
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [0, ..] | [_, 0, ..] => Some("in UTF-16"),
        _ => str::from_utf8(bytes)
            .is_err()
            .then_some("compressed, or in an encoding such as Latin-1"),
    }
}

fn invalid_json(error: &serde_json::Error, pointer: &str) -> ApiError {
    let pointer = cut(pointer);
    let place = if pointer.is_empty() {
        String::new()
    } else {
        format!(" at {pointer}")
    };
    // serde_json's message may quote the caller's input, and ends with the line and column.
    let text = error.to_string();
    let position = format!(" at line {} column {}", error.line(), error.column());
    let words = cut(text.trim_suffix(&position));
    let problem = ApiError::new(
        ProblemCode::InvalidJson,
        format!("the body cannot be read{place}: {words}{position}"),
    );
    if error.classify() != serde_json::error::Category::Data {
        return problem;
    }
    let mut pointer = pointer.into_owned();
    // Only the message names a duplicate field. The path points at the object that contains it.
    let twice = words
        .strip_prefix("duplicate field `")
        .and_then(|rest| rest.strip_suffix('`'));
    let code = match twice {
        Some(member) => {
            push_token(&mut pointer, member);
            "duplicate_member"
        }
        None if words.starts_with("unknown field `") => "unknown_member",
        None if words.starts_with("missing field `") => "missing",
        None => "wrong_type",
    };
    problem.with_errors(vec![Fault {
        pointer,
        code: code.into(),
        detail: format!("{words}{position}"),
    }])
}

fn push_token(pointer: &mut String, token: &str) {
    let _ = write!(pointer, "/{}", token.replace('~', "~0").replace('/', "~1"));
}

fn ignored_pointer(path: &serde_ignored::Path<'_>, out: &mut String) {
    use serde_ignored::Path as P;
    match path {
        P::Root => {}
        P::Seq { parent, index } => {
            ignored_pointer(parent, out);
            push_token(out, &index.to_string());
        }
        P::Map { parent, key } => {
            ignored_pointer(parent, out);
            push_token(out, key);
        }
        P::Some { parent } | P::NewtypeStruct { parent } | P::NewtypeVariant { parent } => {
            ignored_pointer(parent, out)
        }
    }
}

fn error_pointer(path: &serde_path_to_error::Path) -> String {
    use serde_path_to_error::Segment;
    let mut out = String::new();
    for segment in path {
        match segment {
            Segment::Seq { index } => push_token(&mut out, &index.to_string()),
            Segment::Map { key } => push_token(&mut out, key),
            Segment::Enum { .. } | Segment::Unknown => {}
        }
    }
    out
}

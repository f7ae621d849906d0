//! Reads JSON bodies, with errors and warnings that point at the field.

use crate::problem::ApiError;
use mooncake_proto::{
    api::{ProblemCode, Warning},
    manifest::Fault,
    text::cut,
};
use serde::de::DeserializeOwned;
use std::fmt::Write;

/// The most unknown fields that warnings name. The rest are counted.
pub(crate) const MAX_UNKNOWN_MEMBERS: usize = 20;

/// Reads a small body. Errors name the field.
pub(crate) fn read_json<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, ApiError> {
    let mut json = serde_json::Deserializer::from_slice(bytes);
    let value = serde_path_to_error::deserialize(&mut json)
        .map_err(|error| invalid_json(error.inner(), &error_pointer(error.path())))?;
    json.end().map_err(|error| invalid_json(&error, ""))?;
    Ok(value)
}

/// Parses JSON. Unknown fields become warnings.
pub(super) fn parse_json<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, Vec<Warning>), ApiError> {
    let mut json = serde_json::Deserializer::from_slice(bytes);
    let mut track = serde_path_to_error::Track::new();
    let mut unknown = Vec::new();
    let mut more = 0u64;
    let parsed = serde_ignored::deserialize(
        serde_path_to_error::Deserializer::new(&mut json, &mut track),
        |path| {
            if unknown.len() < MAX_UNKNOWN_MEMBERS {
                let mut pointer = String::new();
                ignored_pointer(&path, &mut pointer);
                unknown.push(Warning {
                    code: "unknown_member".into(),
                    pointer: Some(cut(&pointer).into_owned()),
                    detail: "this member is not known and was ignored".into(),
                });
            } else {
                more += 1;
            }
        },
    );
    let parsed = parsed.and_then(|request: T| json.end().map(|()| request));
    let request = parsed.map_err(|error| invalid_json(&error, &error_pointer(&track.path())))?;
    if more > 0 {
        let detail = format!("{more} more members are not known and were ignored");
        unknown.push(Warning {
            code: "unknown_member".into(),
            pointer: None,
            detail,
        });
    }
    Ok((request, unknown))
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
    let words = cut(text.strip_suffix(&position).unwrap_or(&text));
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

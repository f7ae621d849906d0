//! Validates a request's source and the options of its listing.

use crate::{caller::Access, problem::ApiError};
use mooncake_model_files::{
    Weights,
    signature::{REFUSAL, Signature},
};
use mooncake_proto::{
    api::{ListRequest, ListSource, MODEL_SCHEME, PIN_SCHEME},
    manifest::{MAX_DETACHED_SIGNATURE_BYTES, MAX_URL_BYTES},
    source::Source,
};

/// Validates the options of a listing, and gives `weights` its usual spelling.
pub(crate) fn list_request(
    access: &Access,
    files: ListRequest,
    weights: Option<String>,
    signature: Option<String>,
    dry_run: bool,
) -> Result<ListSource, ApiError> {
    let weights = weights.map(|text| text.parse::<Weights>()).transpose();
    let weights = weights.map_err(|why| ApiError::invalid("/weights", why))?;
    check_signature(signature.as_deref())?;
    let mut list = ListSource::default();
    (list.request, list.weights) = (files, weights.map(|weights| weights.to_string()));
    (list.signature, list.scope, list.is_detailed) = (signature, access.scope().cloned(), dry_run);
    Ok(list)
}

pub(crate) fn check_source(access: &Access, source: &str) -> Result<(), ApiError> {
    if source.trim().is_empty() || source.len() > MAX_URL_BYTES {
        let detail = format!("give a source of at most {MAX_URL_BYTES} bytes, such as hf://org/name");
        return Err(ApiError::invalid("/source", detail));
    }
    let is_staged = |source: &&str| source.starts_with(MODEL_SCHEME) || source.starts_with(PIN_SCHEME);
    let checked = access.check_sources([source.trim()].into_iter().filter(|source| !is_staged(source)));
    // Report a malformed source as invalid rather than denied, because no wider token would allow it.
    checked.map_err(|denied| match Source::parse(source.trim()) {
        Ok(_) => denied,
        Err(why) => ApiError::invalid("/source", why.to_string()),
    })
}

fn check_signature(text: Option<&str>) -> Result<(), ApiError> {
    let why = match text {
        None => return Ok(()),
        Some(text) if text.len() > MAX_DETACHED_SIGNATURE_BYTES => format!(
            "it has {} bytes, and the limit is {MAX_DETACHED_SIGNATURE_BYTES}. Store it in the source as model.sig",
            text.len()
        ),
        Some(text) => match Signature::parse(text.as_bytes()) {
            Ok(_) => return Ok(()),
            Err(why) => format!("{REFUSAL}: {why}"),
        },
    };
    Err(ApiError::invalid("/signature", why))
}

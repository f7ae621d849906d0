//! Reads a JSON document: a manifest, or a whole create request.

use super::Input;
use crate::{
    api::Api,
    error::Failure,
    options::ModelArgs,
    output::{self, note},
};
use mooncake_model_files::Filter;
use mooncake_proto::manifest::SIGNATURE_FILE;
use mooncake_proto::{
    api::{FileSpec, ManifestJob, ManifestSpec},
    lenient::Lenient,
    text::cut,
};
use mooncake_runtime::input;
use serde::{
    Deserialize,
    de::{DeserializeOwned, IgnoredAny},
};
use std::{fmt::Display, fs::File, io::Read, path::Path};

/// The largest document. It fits the largest request that a master accepts, even when that is indented.
const MAX_BYTES: u64 = 128 << 20;
/// A text file above this size counts as a model file, unless its name or its first fields show that it is a document.
const SMALL_TEXT_BYTES: u64 = 1 << 20;
const HEAD_BYTES: u64 = 64 << 10;
const MAX_UNKNOWN_FIELDS: usize = 10;
/// The known field names, which are used only for spelling suggestions.
const FIELDS: &str = "job_id model manifest seed_node_id target_nodes replica_policy policy priority model_id \
    revision format provider total_size_bytes file_manifest_version files path size_bytes checksum download_url \
    artifact chunk_layout artifact_key object_ids chunk_size_bytes chunk_count object_prefix target_replica_count \
    max_attempts deadline_s";

/// Whether `path` is meant as a document rather than as the model itself. Small text counts as a document, so
/// that a malformed manifest is reported instead of being distributed.
pub(crate) fn is_document(path: &Path) -> Result<bool, Failure> {
    let unreadable = |e| {
        Failure::usage(format!(
            "cannot read {}: {e}. Pass a directory, a model file, a URL such as hf://org/name or oci://registry/name:tag, or the output of `mooncakectl manifest create`",
            path.display()
        ))
    };
    let metadata = path.metadata().map_err(unreadable)?;
    if !metadata.is_file() {
        // A pipe can be read only once, so its content cannot be inspected here.
        return Ok(!metadata.is_dir());
    }
    if mooncake_model_files::guess_format([(&*path.to_string_lossy(), 0)]) != "files" {
        return Ok(false);
    }
    let mut head = Vec::new();
    File::open(path)
        .and_then(|file| file.take(HEAD_BYTES).read_to_end(&mut head))
        .map_err(unreadable)?;
    let is_text = !head.contains(&0) || head.starts_with(b"\xff\xfe{\0");
    let head = String::from_utf8_lossy(&head);
    let has_fields = ["\"files\"", "\"manifest\"", "\"target_nodes\""]
        .iter()
        .any(|field| head.contains(field));
    let is_json = path.extension().is_some_and(|e| e.eq_ignore_ascii_case("json"));
    Ok(is_json || (is_text && (has_fields || metadata.len() <= SMALL_TEXT_BYTES)))
}

/// The request in the file, with the name and filter options applied.
pub(crate) async fn read(api: &Api, args: &Input<'_>) -> Result<ManifestJob, Failure> {
    #[derive(Deserialize)]
    #[serde(expecting = "a JSON object")]
    struct Shape {
        manifest: Option<IgnoredAny>,
        files: Option<IgnoredAny>,
        source: Option<IgnoredAny>,
    }

    let path = args.what;
    let invalid = |why: &dyn Display| {
        Failure::usage(format!("cannot use {} as a JSON manifest: {why}", path.display()))
    };
    let other_file = |why: &dyn Display| {
        invalid(&format!(
            "{why}. To distribute the file itself, pass its directory and --include"
        ))
    };
    let text = input::read_text(path, MAX_BYTES).map_err(|e| other_file(&e))?;
    let shape: Shape = serde_json::from_str(&text).map_err(|e| other_file(&cut(&e.to_string())))?;
    let request = match (shape.manifest, shape.files) {
        (Some(_), _) => parse(&text),
        (None, Some(_)) => parse(&text).map(|manifest| ManifestJob {
            manifest,
            ..Default::default()
        }),
        (None, None) if shape.source.is_some() => {
            return Err(invalid(
                &"it names a `source` instead of files. Pass that source itself in place of the file, and its other fields as options",
            ));
        }
        (None, None) => return Err(other_file(&"it has neither `files` nor `manifest`")),
    };
    let mut request = request.map_err(|e| invalid(&e))?;
    // Drop these fields from the file's request, because only the command's options may set them.
    for (field, was_set) in [
        ("seeds", request.seeds.take().is_some()),
        ("chosen_by", request.chosen_by.take().is_some()),
        ("base", request.base.take().is_some()),
        ("dry_run", request.dry_run.take().is_some()),
        ("incomplete", request.incomplete.take().is_some()),
    ] {
        if was_set {
            note(format!("warning: ignoring unknown field `{field}`"));
        }
    }
    rename(&mut request, args.model);
    if let Some(manifest) = &mut request.manifest {
        let mut paths = manifest.files.iter().flatten().flat_map(|file| &file.path);
        let keep_signature =
            paths.any(|path| path == SIGNATURE_FILE) && api.fleet().await?.requires_signatures;
        select_files(manifest, args, keep_signature)?;
        if let Some(detached) = args.signature {
            detached.attach(manifest)?;
        }
        let files = manifest
            .files
            .iter()
            .flatten()
            .filter_map(|f| Some((f.path.as_deref()?, f.size_bytes?)));
        output::warn(&mooncake_model_files::check_model(files, |_| None));
    }
    Ok(request)
}

/// Parses a document, and warns of unknown fields, because they never reach the master. An error names the invalid
/// field.
fn parse<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    let mut unknown = 0;
    let mut warn = |path: serde_ignored::Path| {
        unknown += 1;
        if unknown <= MAX_UNKNOWN_FIELDS {
            // `serde_ignored` writes `?` in the path for an `Option`.
            let path = path.to_string().replace("?.", "");
            let field = path.rsplit('.').next().unwrap_or_default();
            let advice = match input::closest(field, FIELDS.split(' ')) {
                Some(known) if known == field => ". It belongs in another object".into(),
                Some(known) => format!(". Did you mean `{known}`?"),
                None => String::new(),
            };
            note(format!(
                "warning: ignoring unknown field `{}`{advice}",
                cut(&path)
            ));
        }
    };
    let mut json = serde_json::Deserializer::from_str(text);
    let json = Lenient::new(&mut json, text.as_bytes(), None);
    let parsed = serde_path_to_error::deserialize(serde_ignored::Deserializer::new(json, &mut warn));
    if unknown > MAX_UNKNOWN_FIELDS {
        note(format!(
            "warning: ignoring {} more unknown fields",
            unknown - MAX_UNKNOWN_FIELDS
        ));
    }
    parsed.map_err(|e| cut(&e.to_string()).replace("expected u64", "expected a non-negative integer"))
}

fn rename(request: &mut ManifestJob, name: &ModelArgs) {
    let set = |fields: [&mut Option<String>; 4]| {
        let given = [&name.model_id, &name.revision, &name.format, &name.provider];
        for (given, field) in given.into_iter().zip(fields) {
            if given.is_some() {
                field.clone_from(given);
            }
        }
    };
    if let Some(m) = &mut request.manifest {
        set([&mut m.model_id, &mut m.revision, &mut m.format, &mut m.provider]);
    }
    if let Some(m) = &mut request.model {
        set([&mut m.model_id, &mut m.revision, &mut m.format, &mut m.provider]);
    }
}

/// Applies the file filters to a manifest. Metadata files are kept, because the manifest lists them explicitly.
fn select_files(manifest: &mut ManifestSpec, args: &Input<'_>, keep_signature: bool) -> Result<(), Failure> {
    if args.filter.include.is_empty() && args.filter.exclude.is_empty() && args.weights.is_none() {
        return Ok(());
    }
    let mut filter = Filter::new(&args.filter.include, &args.filter.exclude, true)?
        .with_weights(args.weights.cloned())
        .with_signature(keep_signature);
    let all = manifest.files.take().unwrap_or_default();
    let count = all.len();
    let size = |files: &[FileSpec]| {
        files
            .iter()
            .filter_map(|file| file.size_bytes)
            .fold(0, u64::saturating_add)
    };
    let (all_bytes, mut kept) = (size(&all), Vec::new());
    for file in all {
        // A file without a path stays, so that validation reports it.
        if file
            .path
            .as_deref()
            .map_or(Ok(true), |path| filter.accept(path))?
        {
            kept.push(file);
        }
    }
    filter.choose_weights(&mut kept, |file| {
        (
            file.path.as_deref().unwrap_or_default(),
            file.size_bytes.unwrap_or_default(),
        )
    })?;
    if let Some(total) = &mut manifest.total_size_bytes {
        *total = total.saturating_sub(all_bytes - size(&kept));
    }
    output::warn(&filter.finish()?);
    if kept.len() < count && args.model.revision.is_none() {
        note(
            "warning: this subset uses the revision of the whole manifest. Pass --revision to keep them apart",
        );
    }
    manifest.files = Some(kept);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn float_without_a_fraction_is_accepted_as_an_integer() {
        let size =
            |text| parse::<FileSpec>(&format!(r#"{{"size_bytes": {text}}}"#)).map(|file| file.size_bytes);
        assert_eq!(size("1.0e3"), Ok(Some(1000)));
        assert_eq!(size("null"), Ok(None));
        assert!(size("1.5").unwrap_err().starts_with("size_bytes: "));
    }
}

//! Hashes a local directory or file into a manifest.
//!
//! A file that changes while it is hashed is an error. The seed detects later changes by their checksums.

use crate::{
    atomic_file,
    digest_cache::{DigestCache, fingerprint},
    error::Failure,
    options::{FilterArgs, ModelArgs},
    output,
};
use clap::Subcommand;
use mooncake_model_files::{Entry, Filter, LocalFile, Tree, derive_revision};
use mooncake_proto::{
    api::{ManifestJob, ManifestSpec, ModelSpec},
    digest::Digest,
    manifest::{ValidateOptions, validate},
};
use rayon::prelude::*;
use std::{
    fs::{self, File, Metadata},
    io::Read,
    path::{Path, PathBuf},
    time::SystemTime,
};
use url::Url;

/// Read buffer per hashing thread.
const READ_BYTES: usize = 256 << 10;

/// `manifest …`.
#[derive(Debug, Subcommand)]
pub(crate) enum ManifestCommand {
    /// Hash a local directory or file and write its manifest
    #[command(after_help = "\
Examples:
  mooncakectl manifest create /models/llama -o llama.json
  mooncakectl manifest create /models/llama --url-prefix https://store/llama --model-id meta/llama --revision r1

Subdirectories, dotfiles and empty files are included, and symbolic links are followed. Pass the result to \
`mooncakectl distribute`, or use it as the `manifest` field of a create request.")]
    Create {
        /// Model directory or file
        #[arg(value_name = "PATH")]
        directory: PathBuf,
        #[command(flatten)]
        model: ModelArgs,
        #[command(flatten)]
        filter: FilterArgs,
        /// Output file [default: standard output]
        #[arg(short, long, value_name = "FILE")]
        output: Option<PathBuf>,
    },
}

pub(crate) fn run(
    ManifestCommand::Create {
        directory,
        model,
        filter,
        output,
    }: &ManifestCommand,
) -> Result<(), Failure> {
    let spec = create(directory, model, filter)?;
    let text = serde_json::to_string_pretty(&spec).expect("plain data always encodes") + "\n";
    match output {
        None => print!("{text}"),
        Some(path) => {
            atomic_file::write(path, &text, None)?;
            let files = spec.files.as_ref().map_or(0, Vec::len);
            let size = output::bytes(spec.total_size_bytes.unwrap_or_default());
            eprintln!("wrote {}: {files} files, {size}", path.display());
        }
    }
    Ok(())
}

/// Hashes the files that `filter` selects, with a progress bar on a terminal. Warnings go to standard error.
pub(crate) fn create(path: &Path, args: &ModelArgs, filter: &FilterArgs) -> Result<ManifestSpec, Failure> {
    let tree = list(path, self::filter(filter)?, args)?;
    output::warn(&tree.warnings);
    // Drop the listing's details, so that equal files always give an equal document.
    hash_tree(&tree, args).map(|spec| ManifestSpec {
        listing: None,
        ..spec
    })
}

pub(crate) fn filter(args: &FilterArgs) -> Result<Filter, Failure> {
    Ok(Filter::new(&args.include, &args.exclude, args.keep_metadata)?)
}

pub(crate) fn list(path: &Path, filter: Filter, args: &ModelArgs) -> Result<Tree, Failure> {
    let mut tree = mooncake_model_files::walk(path, filter, |_| true)?;
    tree.warnings.extend(tree.hub_cache_warning(&args.name()));
    Ok(tree)
}

/// Hashes the files, and returns each with its SHA-256, sorted by path.
pub(crate) fn hash_files<'a>(
    tree: &'a Tree,
    cache: Option<&DigestCache>,
) -> Result<Vec<(&'a LocalFile, Digest)>, Failure> {
    let bar = output::bytes_bar(tree.files.iter().map(|f| f.size_bytes).sum(), "hashing");
    // Largest first, so that no thread starts a large file when the others are done.
    let mut files: Vec<&LocalFile> = tree.files.iter().collect();
    files.sort_by_key(|file| std::cmp::Reverse(file.size_bytes));
    let hashed: Result<Vec<_>, Failure> = files
        .into_iter()
        .par_bridge()
        .map(|file| Ok((file, hash(file, cache, &|n| bar.inc(n))?)))
        .collect();
    bar.finish_and_clear();
    cache.inspect(|cache| cache.prune());
    let mut hashed = hashed?;
    hashed.sort_by_key(|(file, _)| &file.path);
    Ok(hashed)
}

/// The size of the files whose digests are not in the cache.
pub(crate) fn unhashed_bytes(tree: &Tree) -> u64 {
    let cache = DigestCache::of_user();
    let cached = |file: &LocalFile| cache.as_ref()?.get(&file.real, &fs::metadata(&file.real).ok()?);
    let unhashed = tree.files.iter().filter(|file| cached(file).is_none());
    unhashed.map(|file| file.size_bytes).sum()
}

pub(crate) fn hash_tree(tree: &Tree, args: &ModelArgs) -> Result<ManifestSpec, Failure> {
    let hashed = hash_files(tree, DigestCache::of_user().as_ref())?;
    let derived = ModelSpec {
        model_id: Some(tree.name.clone()),
        revision: Some(derive_revision(
            hashed
                .iter()
                .map(|(file, digest)| (&*file.path, digest.as_bytes())),
        )),
        format: None,
        provider: Some("local".into()),
    };
    let mut entries = Vec::new();
    for (file, digest) in hashed {
        entries.push(Entry {
            path: file.path.clone(),
            size_bytes: file.size_bytes,
            checksum: Some(format!("sha256:{digest}")),
            url: url_of(file, args.url_prefix.as_ref())?,
        });
    }
    let mut spec = mooncake_model_files::manifest(&args.name(), derived, entries, args.chunk_size);
    spec.listing = args.revision.is_none().then(|| tree.listing());
    check(&spec)?;
    Ok(spec)
}

/// The model's name as a request repeats it beside the manifest.
pub(crate) fn model_of(spec: &ManifestSpec) -> ModelSpec {
    ModelSpec {
        model_id: spec.model_id.clone(),
        revision: spec.revision.clone(),
        format: spec.format.clone(),
        provider: spec.provider.clone(),
    }
}

fn version(meta: &Metadata) -> (u64, Option<SystemTime>) {
    (meta.len(), meta.modified().ok())
}

/// Returns a file's SHA-256. Fails if the file changes meanwhile.
pub(crate) fn hash(
    found: &LocalFile,
    cache: Option<&DigestCache>,
    progress: &dyn Fn(u64),
) -> Result<Digest, Failure> {
    let cannot = |e: std::io::Error| Failure::usage(format!("cannot read {}: {e}", found.real.display()));
    let mut file = File::open(&found.real).map_err(cannot)?;
    let (read_at, before) = (SystemTime::now(), file.metadata().map_err(cannot)?);
    let cache = cache.filter(|_| before.len() == found.size_bytes);
    if let Some(digest) = cache.and_then(|cache| cache.get(&found.real, &before)) {
        progress(found.size_bytes);
        return Ok(digest);
    }
    let cache = cache.filter(|_| DigestCache::admits(&file, &before, read_at));
    // Faster than `Algorithm::Sha256` on a CPU without SHA instructions.
    let mut hasher = aws_lc_rs::digest::Context::new(&aws_lc_rs::digest::SHA256);
    let mut buffer = vec![0; READ_BYTES.min(found.size_bytes as usize + 1)];
    let mut read = 0;
    loop {
        let n = file.read(&mut buffer).map_err(cannot)?;
        if n == 0 {
            break;
        }
        hasher.update(&buffer[..n]);
        read += n as u64;
        progress(n as u64);
    }
    let after = fs::metadata(&found.real).map_err(cannot)?;
    if read != found.size_bytes || version(&before) != version(&after) || after.len() != read {
        return Err(Failure::usage(format!(
            "{} changed while it was hashed: stop all writes to the directory, then try again",
            found.real.display()
        )));
    }
    let digest = Digest::new(hasher.finish().as_ref().try_into().expect("SHA-256 has 32 bytes"));
    if let Some(cache) = cache.filter(|_| fingerprint(&before) == fingerprint(&after)) {
        cache.put(&found.real, &before, digest);
    }
    Ok(digest)
}

fn url_of(file: &LocalFile, prefix: Option<&Url>) -> Result<String, Failure> {
    match prefix {
        Some(prefix) => {
            let mut url = prefix.clone();
            match url.path_segments_mut() {
                Ok(mut segments) => segments.pop_if_empty().extend(file.path.split('/')),
                Err(()) => return Err(Failure::usage(format!("{prefix} cannot be a prefix"))),
            };
            Ok(url.into())
        }
        None => Url::from_file_path(&file.real)
            .map(Into::into)
            .map_err(|()| Failure::usage(format!("{} cannot be written as a URL", file.real.display()))),
    }
}

/// Validates `spec` as a master would, and returns its manifest digest.
pub(crate) fn check(spec: &ManifestSpec) -> Result<Digest, Failure> {
    let anyone = "node:1".to_owned();
    let request = ManifestJob {
        model: Some(model_of(spec)),
        manifest: Some(spec.clone()),
        seed_node_id: Some(anyone.clone()),
        target_nodes: Some(vec![anyone]),
        ..ManifestJob::default()
    };
    validate(
        request,
        ValidateOptions {
            require_checksums: true,
        },
    )
    .map(|job| job.manifest.digest())
    .map_err(|faults| Failure::invalid(&faults))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;
    use std::path::PathBuf;

    fn directory() -> (tempfile::TempDir, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("my-model");
        fs::create_dir_all(root.join("sub/deep")).unwrap();
        for (path, bytes) in [
            ("model.safetensors", &[7u8; 3000][..]),
            ("config.json", b"{}"),
            (".hidden", b"x"),
            ("empty", b""),
            ("sub/deep/odd name #1%?.bin", b"abc"),
        ] {
            fs::write(root.join(path), bytes).unwrap();
        }
        (dir, root)
    }

    fn paths(spec: &ManifestSpec) -> Vec<&str> {
        spec.files
            .as_ref()
            .unwrap()
            .iter()
            .map(|f| f.path.as_deref().unwrap())
            .collect()
    }

    #[test]
    fn manifest_lists_every_file_in_the_directory() {
        let (_dir, root) = directory();
        let spec = create(&root, &ModelArgs::default(), &FilterArgs::default()).unwrap();
        assert_eq!(
            paths(&spec),
            [
                ".hidden",
                "config.json",
                "empty",
                "model.safetensors",
                "sub/deep/odd name #1%?.bin"
            ]
        );
        assert_eq!(spec.total_size_bytes, Some(3006));
        assert_eq!(
            (spec.model_id.as_deref(), spec.format.as_deref()),
            (Some("my-model"), Some("safetensors"))
        );
        let files = spec.files.as_ref().unwrap();
        let abc = &files[4];
        let sha = "sha256:ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        assert_eq!(abc.checksum.as_deref(), Some(sha));
        let url = Url::parse(abc.download_url.as_deref().unwrap()).unwrap();
        assert_eq!(
            url.to_file_path().unwrap(),
            root.canonicalize().unwrap().join("sub/deep/odd name #1%?.bin")
        );
        assert_eq!(files[2].chunk_layout.as_ref().unwrap().chunk_count, Some(0));
    }

    #[test]
    fn default_revision_is_derived_from_the_content() {
        let (_dir, root) = directory();
        let revision = |root: &Path| {
            create(root, &ModelArgs::default(), &FilterArgs::default())
                .unwrap()
                .revision
                .unwrap()
        };
        let first = revision(&root);
        assert_eq!(first, "347de41d1d50", "as in earlier releases");
        let moved = root.with_file_name("elsewhere");
        fs::rename(&root, &moved).unwrap();
        assert_eq!(revision(&moved), first);
        fs::write(moved.join(".hidden"), "y").unwrap();
        assert_ne!(revision(&moved), first);
    }

    #[test]
    fn urls_preserve_unusual_file_names() {
        let (_dir, root) = directory();
        let args = ModelArgs {
            url_prefix: Some(Url::parse("https://store/m%20x/").unwrap()),
            model_id: Some("org/m".into()),
            chunk_size: Some(1000),
            ..ModelArgs::default()
        };
        let spec = create(&root, &args, &FilterArgs::default()).unwrap();
        let files = spec.files.as_ref().unwrap();
        let url = files[4].download_url.as_deref();
        assert_eq!(
            url,
            Some("https://store/m%20x/sub/deep/odd%20name%20%231%25%3F.bin")
        );
        assert_eq!(files[3].chunk_layout.as_ref().unwrap().chunk_count, Some(3));
        assert_eq!(spec.model_id.as_deref(), Some("org/m"));
    }

    #[test]
    fn links_are_followed_and_broken_ones_are_errors() {
        let (dir, root) = directory();
        let blob = dir.path().join("blob");
        fs::write(&blob, "linked").unwrap();
        symlink(&blob, root.join("link.bin")).unwrap();
        let spec = create(&root, &ModelArgs::default(), &FilterArgs::default()).unwrap();
        let link = spec
            .files
            .unwrap()
            .into_iter()
            .find(|f| f.path.as_deref() == Some("link.bin"))
            .unwrap();
        assert_eq!(link.size_bytes, Some(6));
        assert!(
            link.download_url.unwrap().ends_with("/blob"),
            "the URL names where the bytes are"
        );
        symlink("nowhere", root.join("broken")).unwrap();
        assert!(
            create(&root, &ModelArgs::default(), &FilterArgs::default())
                .unwrap_err()
                .to_string()
                .contains("broken")
        );
        fs::remove_file(root.join("broken")).unwrap();
        symlink(&root, root.join("loop")).unwrap();
        assert!(
            create(&root, &ModelArgs::default(), &FilterArgs::default())
                .unwrap_err()
                .to_string()
                .contains("loop")
        );
    }

    #[test]
    fn missing_or_empty_directory_and_control_characters_in_names_are_errors() {
        let (dir, root) = directory();
        std::assert_matches!(
            create(
                &dir.path().join("missing"),
                &ModelArgs::default(),
                &FilterArgs::default()
            ),
            Err(Failure::Usage(_))
        );
        let empty = dir.path().join("nothing");
        fs::create_dir(&empty).unwrap();
        assert!(
            create(&empty, &ModelArgs::default(), &FilterArgs::default())
                .unwrap_err()
                .to_string()
                .contains("holds no file")
        );
        let control = root.join("bell\u{7}");
        fs::write(&control, "x").unwrap();
        assert!(
            create(&root, &ModelArgs::default(), &FilterArgs::default())
                .unwrap_err()
                .to_string()
                .contains("control character")
        );
    }
}

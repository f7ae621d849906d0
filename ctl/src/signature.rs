//! `verify-signature`, and the signature of a model that is distributed from a local path or a manifest.

use crate::{error::Failure, manifest, options::Globals, output};
use mooncake_model_files::{
    Filter, LocalFile, Tree,
    signature::{self, Error, Key, REFUSAL, Signature},
};
use mooncake_proto::{
    api::{ChunkLayout, FileSpec, ManifestSpec, WarningCode},
    manifest::{Checksum, MAX_DETACHED_SIGNATURE_BYTES, SIGNATURE_FILE},
    text::escape,
};
use mooncake_runtime::input;
use std::path::{Path, PathBuf};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Check a local model against its OpenSSF signature, offline
    #[command(after_help = "\
Example:
  mooncakectl verify-signature ./llama --key release.pub

Every file must be signed and unchanged. Signed files may be absent. Exits with code 1 if the model is refused.")]
    VerifySignature {
        /// The model's directory, or its only file
        dir: PathBuf,
        /// Public key (PEM, P-256 or P-384); repeatable
        #[arg(long, value_name = "FILE", required = true, value_parser = input::path())]
        key: Vec<PathBuf>,
        /// Detached signature [default: DIR/model.sig]
        #[arg(long, value_name = "PATH", value_parser = input::path())]
        signature: Option<PathBuf>,
    },
}

fn read(path: &Path, max_bytes: u64) -> Result<String, Failure> {
    input::read_text(path, max_bytes)
        .map_err(|why| Failure::usage(format!("cannot read {}: {why}", path.display())))
}

pub(crate) fn run(
    cli: &Globals,
    Command::VerifySignature { dir, key, signature }: &Command,
) -> Result<(), Failure> {
    let mut keys = Vec::new();
    for file in key {
        let found = Key::from_pem(file, &read(file, signature::MAX_KEY_FILE_BYTES)?);
        keys.extend(
            found.map_err(|why| Failure::usage(format!("cannot use the key {}: {why}", file.display())))?,
        );
    }
    let mut tree = mooncake_model_files::walk(dir, Filter::default(), |_| true)?;
    let refused = |why: Error| {
        Failure::Job(escape(&format!("{} fails the signature check: {why}", dir.display())).into())
    };
    let path = signature
        .as_ref()
        .or(own(&tree).map(|file| &file.real))
        .ok_or_else(|| refused(Error::Missing))?
        .clone();
    let bytes = match path
        .metadata()
        .is_ok_and(|file| file.len() > signature::MAX_BYTES)
    {
        true => return Err(refused(Error::TooLarge)),
        false => std::fs::read(&path)
            .map_err(|e| Failure::usage(format!("cannot read {}: {e}", path.display())))?,
    };
    let signature = Signature::parse(&bytes).map_err(refused)?;
    let signer = signature
        .signer(&Vec::from_iter(&keys))
        .map_err(refused)?
        .to_string();
    drop_signatures(&mut tree, &path);
    let ignored = signature.drop_ignored(&mut tree.files, |file| &file.path);
    tree.warnings.retain(|warning| {
        warning.is(WarningCode::MetadataSkipped) || warning.is(WarningCode::SpecialFileSkipped)
    });
    output::warn(&Vec::from_iter(tree.warnings.iter().cloned().chain(ignored)));
    if tree.files.is_empty() {
        return Err(Failure::Job(
            escape(&format!("{} has none of the signed files", dir.display())).into(),
        ));
    }
    signature
        .check(tree.files.iter().map(|file| (&*file.path, None)))
        .map_err(refused)?;
    // Never use the digest cache here, because it trusts the files' metadata.
    let hashed = manifest::hash_files(&tree, None)?;
    signature
        .check(hashed.iter().map(|(file, digest)| (&*file.path, Some(*digest))))
        .map_err(refused)?;
    let (files, signed_files) = (hashed.len(), signature.files().len());
    match cli.json {
        true => println!(
            "{}",
            serde_json::json!({"signer": signer, "files": files, "signed_files": signed_files})
        ),
        false => println!("verified {files} of {signed_files} signed files, signed by {signer}"),
    }
    Ok(())
}

fn own(tree: &Tree) -> Option<&LocalFile> {
    tree.files.iter().find(|file| file.path == SIGNATURE_FILE)
}

/// Removes `model.sig`, and the signature at `path` if it lies in the tree.
fn drop_signatures(tree: &mut Tree, path: &Path) {
    let real = path.canonicalize().ok();
    tree.files
        .retain(|file| file.path != SIGNATURE_FILE && Some(&file.real) != real.as_ref());
}

fn refused(why: Error) -> Failure {
    Failure::usage(format!("{REFUSAL}: {why}"))
}

/// The value of `--signature`.
pub(crate) struct Detached {
    path: PathBuf,
    pub text: String,
    signature: Signature,
}

impl Detached {
    pub(crate) fn read(path: &Path) -> Result<Self, Failure> {
        let text = read(path, MAX_DETACHED_SIGNATURE_BYTES as u64)?;
        Ok(Self {
            path: path.into(),
            signature: Signature::parse(text.as_bytes()).map_err(|why| {
                let path = path.display();
                Failure::usage(format!(
                    "--signature {path} is not a model.sig that can be used: {why}"
                ))
            })?,
            text,
        })
    }

    /// Removes the files that the signature ignores or replaces, before the rest is hashed.
    pub(crate) fn select(&self, filter: &Filter, tree: &mut Tree) -> Result<(), Failure> {
        drop_signatures(tree, &self.path);
        compare(&self.signature, filter, tree);
        self.signature
            .check(tree.files.iter().map(|file| (&*file.path, None)))
            .map_err(refused)
    }

    /// Adds the signature as the manifest's `model.sig`. Its digests become the checksums of the files that have none.
    pub(crate) fn attach(&self, manifest: &mut ManifestSpec) -> Result<(), Failure> {
        fn path(file: &FileSpec) -> &str {
            file.path.as_deref().unwrap_or_default()
        }
        let checksum = |file: &FileSpec| Checksum::parse(file.checksum.as_deref().unwrap_or_default());
        let files = manifest.files.get_or_insert_default();
        files.retain(|file| path(file) != SIGNATURE_FILE);
        output::warn(self.signature.drop_ignored(files, path).as_slice());
        self.signature
            .check(files.iter().map(|file| (path(file), checksum(file).sha256())))
            .map_err(refused)?;
        for file in files.iter_mut().filter(|file| !checksum(file).is_digest()) {
            file.checksum = Some(format!("sha256:{}", self.signature.files()[path(file)]));
        }
        let entry = signature::detached(self.text.as_bytes());
        files.push(FileSpec {
            path: Some(entry.path),
            size_bytes: Some(entry.size_bytes),
            checksum: entry.checksum,
            download_url: Some(entry.url),
            artifact: None,
            chunk_layout: Some(ChunkLayout {
                chunk_size_bytes: Some(entry.size_bytes),
                chunk_count: Some(1),
                object_prefix: None,
            }),
        });
        let sizes = files.iter().filter_map(|file| file.size_bytes);
        manifest.total_size_bytes = Some(sizes.fold(0, u64::saturating_add));
        Ok(())
    }
}

/// Removes the files that the tree's own signature ignores. An invalid signature is left for the nodes to refuse.
pub(crate) fn drop_ignored(filter: &Filter, tree: &mut Tree) {
    let text = own(tree).and_then(|file| input::read_text(&file.real, signature::MAX_BYTES).ok());
    if let Some(signature) = text.and_then(|text| Signature::parse(text.as_bytes()).ok()) {
        compare(&signature, filter, tree);
    }
}

/// Removes the files that the signature ignores, and warns of those that a directory lacks.
fn compare(signature: &Signature, filter: &Filter, tree: &mut Tree) {
    tree.warnings
        .extend(signature.drop_ignored(&mut tree.files, |file| &file.path));
    let missing = signature.missing(filter, tree.files.iter().map(|file| &*file.path));
    tree.warnings.extend(missing.filter(|_| tree.root.is_dir()));
}

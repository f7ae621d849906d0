//! The directory that holds `ca.crt`, `ca.key`, and a `.crt` and `.key` file for each subject.

use crate::atomic_file;
use anyhow::{Context, anyhow, ensure};
use mooncake_tls::{
    authority::{Authority, host_names},
    read_certificates, read_pem,
};
use rcgen::KeyPair;
use std::{
    fs, io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

/// The permission bits that let a file's group or other users read it.
const READABLE_BY_OTHERS: u32 = 0o044;

pub(super) struct Directory<'a>(pub &'a Path);

/// A file that is yet to be written. A command prepares all of its files first, so that a refusal changes nothing.
pub(super) struct NewFile {
    pub path: PathBuf,
    text: String,
    mode: u32,
}

impl Directory<'_> {
    pub(super) fn key_path(&self, stem: &str) -> PathBuf {
        self.0.join(format!("{stem}.key"))
    }

    pub(super) fn certificate_path(&self, stem: &str) -> PathBuf {
        self.0.join(format!("{stem}.crt"))
    }

    /// Returns the sorted names of the files with this `extension`, without it. A missing directory has no files.
    pub(super) fn stems(&self, extension: &str) -> anyhow::Result<Vec<String>> {
        let entries = match fs::read_dir(self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.and_then(Iterator::collect::<io::Result<Vec<_>>>),
        };
        let entries = entries.with_context(|| format!("cannot read {}", self.0.display()))?;
        let stem =
            |entry: &fs::DirEntry| Some(entry.file_name().to_str()?.strip_suffix(extension)?.to_owned());
        // Skip hidden files, which editors and archivers leave behind.
        let mut stems = Vec::from_iter(
            entries
                .iter()
                .filter_map(stem)
                .filter(|stem| !stem.starts_with('.')),
        );
        stems.sort();
        Ok(stems)
    }

    pub(super) fn authority(&self) -> anyhow::Result<Authority> {
        let advise = |why| anyhow!("{why}. Pass the directory that `mooncakectl certs init` created");
        let key = read_key(&self.key_path("ca")).map_err(advise)?;
        let path = self.certificate_path("ca");
        let bundle = read_certificates(&path)
            .and_then(|_| read_pem(&path))
            .map_err(advise)?;
        Authority::open(&bundle, &key).map_err(|error| advise(error.to_string()))
    }

    /// The host names in the subject's present certificate, if it has one.
    pub(super) fn hosts(&self, stem: &str) -> anyhow::Result<Vec<String>> {
        let path = self.certificate_path(stem);
        if !path.exists() {
            return Ok(Vec::new());
        }
        let hosts = read_certificates(&path)
            .ok()
            .and_then(|chain| host_names(&chain[0]).ok());
        hosts.with_context(|| {
            format!(
                "cannot read the names in {}. Delete it and list them again",
                path.display()
            )
        })
    }

    /// Returns the subject's existing key, if it has one. Fails if the key may have leaked.
    pub(super) fn key(&self, stem: &str) -> anyhow::Result<Option<String>> {
        let path = self.key_path(stem);
        let Ok(metadata) = path.metadata() else {
            return Ok(None);
        };
        let mode = metadata.permissions().mode() & 0o777;
        ensure!(
            mode & READABLE_BY_OTHERS == 0,
            "other users can read {} (mode {mode:o}). Delete it to get a new key, or run `chmod 600` on it if it has not leaked",
            path.display()
        );
        read_key(&path).map(Some).map_err(anyhow::Error::msg)
    }

    pub(super) fn new_key(&self, stem: &str, text: String) -> NewFile {
        let path = self.key_path(stem);
        NewFile {
            path,
            text,
            mode: 0o600,
        }
    }

    pub(super) fn new_certificate(&self, stem: &str, text: String) -> NewFile {
        let path = self.certificate_path(stem);
        NewFile {
            path,
            text,
            mode: 0o644,
        }
    }

    /// Replaces each file atomically, because a running process may be watching it.
    pub(super) fn write(&self, files: &[NewFile]) -> anyhow::Result<()> {
        fs::create_dir_all(self.0).with_context(|| format!("cannot write {}", self.0.display()))?;
        for file in files {
            // Write through a symbolic link, so that it keeps pointing to the file that is in use.
            let path = file.path.canonicalize().unwrap_or(file.path.clone());
            atomic_file::write(&path, &file.text, Some(file.mode))?;
        }
        Ok(())
    }
}

fn read_key(path: &Path) -> Result<String, String> {
    let pem = read_pem(path)?;
    KeyPair::from_pem(&pem)
        .map(|_| pem)
        .map_err(|e| format!("{} is not a PKCS #8 key: {e}", path.display()))
}

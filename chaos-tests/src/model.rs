//! Model directories and the requests that distribute them.

pub use mooncake_testing::staging::{journaled_blocks, staging_directories};

use anyhow::{Context, Result, ensure};
use aws_lc_rs::digest::{self, SHA256};
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    fs,
    io::{Read, Write},
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering},
};

/// The size of each write of random data. It must be a multiple of 8.
const NOISE_BYTES: usize = 1 << 20;

/// A model's source directory and id.
#[derive(Clone, Debug)]
pub struct Model {
    /// The model's source directory.
    pub directory: PathBuf,
    /// The model's `model_id`.
    pub id: String,
    /// Chunk size of its manifest.
    pub chunk_size: u64,
}

impl Model {
    /// Writes files of the given sizes (`path`, bytes) with content that never repeats.
    pub fn create(directory: &Path, id: &str, files: &[(&str, u64)]) -> Result<Self> {
        for (path, size) in files {
            let path = directory.join(path);
            fs::create_dir_all(path.parent().expect("below the folder"))?;
            write_noise(&path, *size)?;
        }
        Ok(Self {
            directory: directory.to_owned(),
            id: id.to_owned(),
            chunk_size: 1 << 20,
        })
    }

    /// Uses an existing directory as the model.
    pub fn existing(directory: &Path, id: &str) -> Self {
        Self {
            directory: directory.to_owned(),
            id: id.to_owned(),
            chunk_size: 4 << 20,
        }
    }

    /// Relative paths with their content digests, sorted.
    pub fn files(&self) -> Result<BTreeMap<String, (u64, String)>> {
        tree(&self.directory)
    }

    /// Sum of the files' sizes.
    pub fn total_bytes(&self) -> Result<u64> {
        Ok(sizes(&self.directory)?.values().sum())
    }

    /// Builds a request that creates a job. The files are below `base`, which is a directory or a URL. `seed` and
    /// `targets` are node ids.
    pub fn request(&self, job_id: &str, base: &str, seed: &str, targets: &[&str]) -> Result<Value> {
        let mut files = Vec::new();
        for (n, (path, (size, digest))) in self.files()?.into_iter().enumerate() {
            let mut file = json!({
                "path": path,
                "size_bytes": size,
                "checksum": format!("sha256:{digest}"),
                "download_url": format!("{base}/{path}"),
            });
            if size > 0 {
                file["chunk_layout"] = json!({
                    "chunk_size_bytes": self.chunk_size,
                    "chunk_count": size.div_ceil(self.chunk_size),
                    "object_prefix": format!("{}/r1/{n}", self.id),
                });
            }
            files.push(file);
        }
        let names = json!({"model_id": self.id, "revision": "r1", "format": "bin", "provider": "test"});
        let mut manifest = names.clone();
        manifest["total_size_bytes"] = json!(self.total_bytes()?);
        manifest["file_manifest_version"] = json!("v1");
        manifest["files"] = json!(files);
        Ok(json!({
            "job_id": job_id,
            "model": names,
            "manifest": manifest,
            "seed_node_id": seed,
            "target_nodes": targets,
        }))
    }

    /// Checks that `staged` has exactly this model's files, byte for byte.
    pub fn assert_equal(&self, staged: &str) -> Result<()> {
        let (want, got) = (sizes(&self.directory)?, sizes(Path::new(staged))?);
        ensure!(
            want == got,
            "{staged} differs from {}:\n want {want:?}\n got  {got:?}",
            self.directory.display()
        );
        for (path, size) in want {
            let is_equal =
                have_same_bytes(&self.directory.join(&path), &Path::new(staged).join(&path), size)?;
            ensure!(
                is_equal,
                "{staged} differs from {} in {path}",
                self.directory.display()
            );
        }
        Ok(())
    }
}

/// A model with a template of its job request, so that the files' digests are computed only once.
#[derive(Clone, Debug)]
pub struct Prepared {
    /// The model.
    pub model: Model,
    body: Value,
}

impl Prepared {
    /// Reads the whole model for its digests.
    pub fn of(model: Model) -> Result<Self> {
        let body = model.request("", "", "", &[])?;
        Ok(Self { model, body })
    }

    /// Returns the same model with another chunk size in its manifest.
    pub fn in_chunks_of(&self, chunk_bytes: u64) -> Result<Self> {
        let mut other = self.clone();
        other.model.chunk_size = chunk_bytes;
        for file in other.body["manifest"]["files"]
            .as_array_mut()
            .context("no files")?
        {
            let size = file["size_bytes"].as_u64().context("no size")?;
            if size > 0 {
                file["chunk_layout"]["chunk_size_bytes"] = json!(chunk_bytes);
                file["chunk_layout"]["chunk_count"] = json!(size.div_ceil(chunk_bytes));
            }
        }
        Ok(other)
    }

    /// Returns the same content under another revision.
    pub fn revised(mut self, revision: &str) -> Self {
        for names in ["model", "manifest"] {
            self.body[names]["revision"] = json!(revision);
        }
        self
    }

    /// Builds a request that creates a job. The files are below `base`, which is a directory or a URL. `seed` and
    /// `targets` are node ids.
    pub fn request(&self, job: &str, base: &str, seed: &str, targets: &[String]) -> Result<Value> {
        let mut body = self.body.clone();
        body["job_id"] = json!(job);
        body["seed_node_id"] = json!(seed);
        body["target_nodes"] = json!(targets);
        for file in body["manifest"]["files"].as_array_mut().context("no files")? {
            let url = format!("{base}/{}", file["path"].as_str().context("no path")?);
            file["download_url"] = json!(url);
        }
        Ok(body)
    }
}

/// Relative paths below `directory` with size and SHA-256.
pub fn tree(directory: &Path) -> Result<BTreeMap<String, (u64, String)>> {
    let hash = |(path, size): (String, u64)| {
        let digest = sha256_file(&directory.join(&path))?;
        Ok((path, (size, digest)))
    };
    sizes(directory)?.into_iter().map(hash).collect()
}

/// Compares two files of this size.
fn have_same_bytes(a: &Path, b: &Path, size: u64) -> Result<bool> {
    const STEP_BYTES: usize = 64 << 10;
    let (mut a, mut b) = (fs::File::open(a)?, fs::File::open(b)?);
    let (mut from_a, mut from_b) = (vec![0; STEP_BYTES], vec![0; STEP_BYTES]);
    for offset in (0..size).step_by(STEP_BYTES) {
        let len = STEP_BYTES.min((size - offset) as usize);
        a.read_exact(&mut from_a[..len])?;
        b.read_exact(&mut from_b[..len])?;
        if from_a != from_b {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The size of each file below `directory`, by its relative path.
fn sizes(directory: &Path) -> Result<BTreeMap<String, u64>> {
    let mut out = BTreeMap::new();
    for entry in walkdir::WalkDir::new(directory).min_depth(1) {
        let entry = entry?;
        if entry.file_type().is_dir() {
            continue;
        }
        ensure!(
            entry.file_type().is_file(),
            "{} is not a regular file",
            entry.path().display()
        );
        let path = entry
            .path()
            .strip_prefix(directory)?
            .to_str()
            .expect("test paths are UTF-8")
            .to_owned();
        out.insert(path, entry.metadata()?.len());
    }
    Ok(out)
}

/// Hex SHA-256 of a file.
pub fn sha256_file(path: &Path) -> Result<String> {
    let mut file = fs::File::open(path)?;
    let mut hasher = digest::Context::new(&SHA256);
    let mut buffer = vec![0; 1 << 20];
    loop {
        let n = file.read(&mut buffer)?;
        if n == 0 {
            return Ok(hasher
                .finish()
                .as_ref()
                .iter()
                .map(|b| format!("{b:02x}"))
                .collect());
        }
        hasher.update(&buffer[..n]);
    }
}

/// Every published model directory in a client's store. An engine would load a model only from these.
pub fn final_directories(root: &Path) -> Vec<PathBuf> {
    let at_depth = |depth| walkdir::WalkDir::new(root).min_depth(depth).max_depth(depth);
    at_depth(4)
        .into_iter()
        .filter_map(Result::ok)
        .filter(|e| e.file_type().is_dir())
        .map(|e| e.into_path())
        .filter(|p| p.strip_prefix(root).is_ok_and(|p| !p.starts_with(".mooncake")))
        .collect()
}

/// Writes pseudo-random bytes that do not repeat, even across calls in one process (xorshift64*, Vigna 2016).
fn write_noise(path: &Path, size: u64) -> Result<()> {
    static SEED: AtomicU64 = AtomicU64::new(0x9E37_79B9_7F4A_7C15);
    let mut x = SEED.fetch_add(0x9E37_79B9_7F4A_7C15, Ordering::Relaxed) | 1;
    let mut file = fs::File::create(path)?;
    let mut piece = vec![0; NOISE_BYTES];
    let mut left = size;
    while left > 0 {
        piece.truncate(left.min(NOISE_BYTES as u64) as usize);
        mooncake_testing::data::fill_noise(&mut piece, &mut x);
        file.write_all(&piece)?;
        left -= piece.len() as u64;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn assert_equal_rejects_changed_byte_extra_byte_and_extra_file() -> Result<()> {
        let (source, copy) = (tempfile::tempdir()?, tempfile::tempdir()?);
        let model = Model::create(source.path(), "m", &[("w", 100_000)])?;
        let original = fs::read(source.path().join("w"))?;
        let is_equal_after = |name, bytes: &[u8]| {
            fs::write(copy.path().join(name), bytes).unwrap();
            model.assert_equal(copy.path().to_str().unwrap()).is_ok()
        };
        assert!(!is_equal_after(
            "w",
            &[&original[..99_999], &[!original[99_999]]].concat()
        ));
        assert!(!is_equal_after("w", &[&original[..], &[0]].concat()));
        assert!(is_equal_after("w", &original));
        assert!(!is_equal_after("extra", &[]));
        Ok(())
    }
}

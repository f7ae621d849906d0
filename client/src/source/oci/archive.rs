//! Unpacks a small archive layer in memory. Pure.
//!
//! Nothing is written under a name from the archive: its files become entries of the manifest, like raw layers.

use bytes::Bytes;
use mooncake_proto::{digest::Digest, text::cut};
use std::{borrow::Cow, collections::BTreeMap, io::Read};

/// The maximum size of one archive, both packed and unpacked.
pub(super) const MAX_BYTES: u64 = 64 << 20;
/// The maximum packed size of all archives of one OCI artifact.
pub(super) const MAX_TOTAL_BYTES: u64 = 4 * MAX_BYTES;
/// The least that one archive counts towards that total, which also bounds the number of archives.
pub(super) const LEAST_COST_BYTES: u64 = 1 << 20;
const MAX_FILES: usize = 4096;

/// An archive's regular files by path, each with its SHA-256.
pub(super) type Files = BTreeMap<String, (Digest, Bytes)>;

fn too_large() -> String {
    format!("it has more than {} MiB or {MAX_FILES} files", MAX_BYTES >> 20)
}

fn decompress(layer: &[u8]) -> Result<Cow<'_, [u8]>, String> {
    let mut tar = Vec::new();
    match layer {
        [0x1f, 0x8b, ..] => {
            let mut decoder = flate2::read::MultiGzDecoder::new(layer).take(MAX_BYTES + 1);
            decoder
                .read_to_end(&mut tar)
                .map_err(|_| "its gzip data is invalid")?;
        }
        [0x28, 0xb5, 0x2f, 0xfd, ..] => {
            tar.reserve_exact(MAX_BYTES as usize);
            zstd_safe::decompress(&mut tar, layer)
                .map_err(|_| format!("its zstd data is invalid, or {}", too_large()))?;
        }
        _ => return Ok(layer.into()),
    }
    match tar.len() as u64 <= MAX_BYTES {
        true => Ok(tar.into()),
        false => Err(too_large()),
    }
}

/// Unpacks a tar archive that is plain or compressed with gzip or zstd. The error says why it cannot be unpacked.
pub(super) fn unpack(layer: Bytes) -> Result<Files, String> {
    let tar = match decompress(&layer)? {
        Cow::Owned(tar) => tar.into(),
        Cow::Borrowed(_) => layer,
    };
    let (mut archive, mut files) = (tar::Archive::new(&tar[..]), Files::new());
    let invalid = || "it is not a valid tar archive".to_owned();
    for entry in archive.entries().map_err(|_| invalid())? {
        let entry = entry.map_err(|_| invalid())?;
        let kind = entry.header().entry_type();
        if kind.is_dir() || kind.is_pax_global_extensions() {
            continue;
        }
        let name = String::from_utf8(entry.path_bytes().into()).map_err(|_| "a name in it is not UTF-8")?;
        let path = name.trim_start_matches("./");
        if path.split('/').any(|part| matches!(part, "" | "." | "..")) {
            return Err(format!("{:?} leads outside the model's directory", cut(&name)));
        }
        if !kind.is_file() {
            return Err(format!("{:?} is a link or special file", cut(&name)));
        }
        let start = entry.raw_file_position();
        let content = tar.get(start as usize..start.saturating_add(entry.size()) as usize);
        let content = tar.slice_ref(content.ok_or_else(invalid)?);
        // As with `tar -x`, a later entry replaces an earlier one.
        files.insert(path.to_owned(), (Digest::sha256(&content), content));
        if files.len() > MAX_FILES {
            return Err(too_large());
        }
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;
    use tar::EntryType::{self, Directory, Link, Regular, Symlink};

    /// Builds an archive in which each entry's content is its own name.
    fn tar(entries: &[(&str, EntryType)]) -> Vec<u8> {
        let mut builder = tar::Builder::new(Vec::new());
        for (name, kind) in entries {
            let mut header = tar::Header::new_gnu();
            header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
            header.set_entry_type(*kind);
            header.set_size(name.len() as u64);
            header.set_cksum();
            builder.append(&header, name.as_bytes()).unwrap();
        }
        builder.into_inner().unwrap()
    }

    fn compressed(bytes: &[u8]) -> [Vec<u8>; 2] {
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        gzip.write_all(bytes).unwrap();
        let mut zstd = Vec::with_capacity(zstd_safe::compress_bound(bytes.len()));
        zstd_safe::compress(&mut zstd, bytes, 1).unwrap();
        [gzip.finish().unwrap(), zstd]
    }

    #[test]
    fn regular_files_are_extracted_from_plain_and_compressed_tar_layers() {
        let plain = tar(&[("./", Directory), ("./a.json", Regular), ("sub/b", Regular)]);
        for layer in compressed(&plain).into_iter().chain([plain]) {
            let files = unpack(layer.into()).unwrap();
            assert_eq!(Vec::from_iter(files.keys()), ["a.json", "sub/b"]);
            assert_eq!(files["sub/b"], (Digest::sha256(b"sub/b"), "sub/b".into()));
        }
    }

    #[test]
    fn path_escapes_links_oversized_and_truncated_archives_are_refused() {
        let [gzip, zstd] = compressed(&vec![0; MAX_BYTES as usize + 1]);
        for (layer, why) in [
            (tar(&[("../a", Regular)]), "outside"),
            (tar(&[("/etc/a", Regular)]), "outside"),
            (tar(&[("a/../../b", Regular)]), "outside"),
            (tar(&[("a", Symlink)]), "link"),
            (tar(&[("a", Link)]), "link"),
            (tar(&[("abc", Regular)])[..513].into(), "not a valid"),
            (gzip, "64 MiB"),
            (zstd, "64 MiB"),
        ] {
            let error = unpack(layer.into()).unwrap_err();
            assert!(error.contains(why), "{why}: {error}");
        }
    }
}

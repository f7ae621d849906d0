//! Digests that the seed verifies, but that do not count as [`Checksum::is_digest`]: nothing relies on them to reuse or
//! resume a file.
//!
//! The state machine uses this parser, so it must accept the same texts on every master of a cluster version.

use super::Checksum;
use base64::{
    Engine,
    prelude::{BASE64_STANDARD_NO_PAD, BASE64_URL_SAFE_NO_PAD},
};

/// A hash function for whole files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum FileHash {
    Md5,
    Sha1,
    Sha256,
    Sha512,
}

/// Each hash function, weakest first, with its digest size in bytes and its accepted names.
const HASHES: [(FileHash, usize, &[&str]); 4] = [
    (FileHash::Md5, 16, &["md5", "content-md5"]),
    (FileHash::Sha1, 20, &["sha1", "sha-1", "sha_1"]),
    (
        FileHash::Sha256,
        32,
        &["sha256", "sha-256", "sha_256", "sha2-256"],
    ),
    (
        FileHash::Sha512,
        64,
        &["sha512", "sha-512", "sha_512", "sha2-512"],
    ),
];

/// An MD5, SHA-1 or SHA-512 digest that names its algorithm, or a SHA-256 digest in base64.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExtraDigest {
    /// The algorithm.
    pub hash: FileHash,
    /// The value in lower-case hex.
    pub hex: String,
    /// Whether the text names the algorithm. Up to 0.6.0, a file could be sealed although it did not match an unlabeled
    /// digest.
    pub is_labeled: bool,
}

impl ExtraDigest {
    /// `None` if the checksum is of another kind, or malformed. A list gives its strongest digest.
    pub fn of(checksum: &Checksum) -> Option<Self> {
        let text = match checksum {
            Checksum::Opaque(text) if !checksum.is_digest() => text.trim(),
            _ => return None,
        };
        HASHES.into_iter().rev().find_map(|(hash, bytes, names)| {
            let value_of = |text| names.iter().find_map(|name| after_label(text, name));
            // Several digests of one kind are alternatives, or belong to several files.
            let mut listed = text.split([' ', ',', '\n', '\t']).filter_map(value_of);
            let only = listed
                .next()
                .filter(|value| !value.is_empty() && listed.next().is_none());
            let labeled = only.or_else(|| value_of(text));
            let value = labeled.or((hash == FileHash::Sha256).then_some(text))?;
            let hex = to_hex(value).filter(|hex| hex.len() == 2 * bytes)?;
            Some(Self {
                hash,
                hex,
                is_labeled: labeled.is_some(),
            })
        })
    }
}

/// The value in `NAME:VALUE`, `NAME=VALUE`, `NAME-VALUE`, RFC 9530's `NAME=:VALUE:`, or BSD's `NAME (FILE) = VALUE`.
fn after_label<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = text
        .split_at_checked(name.len())
        .filter(|(head, _)| head.eq_ignore_ascii_case(name))?;
    let mut rest = rest.trim_prefix("sum").trim_start();
    if rest.starts_with('(') && !rest.contains('\n') {
        rest = rest.rsplit_once(')')?.1.trim_start();
    }
    Some(rest.strip_prefix([':', '=', '-'])?.trim_matches([' ', ':']))
}

/// Hex digits are never read as base64, so a truncated digest is malformed instead of wrong.
fn to_hex(value: &str) -> Option<String> {
    if value.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Some(value.to_ascii_lowercase());
    }
    let value = value.trim_end_matches('=');
    let bytes = BASE64_STANDARD_NO_PAD
        .decode(value)
        .or_else(|_| BASE64_URL_SAFE_NO_PAD.decode(value));
    // Reject base64 that decodes to hex digits: some tools encode a shorter digest's hex text instead of its bytes.
    let bytes = bytes
        .ok()
        .filter(|bytes| !bytes.iter().all(u8::is_ascii_hexdigit));
    Some(bytes?.iter().map(|byte| format!("{byte:02x}")).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MD5: &str = "900150983cd24fb0d6963f7d28e17f72";
    const SHA256: &str = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
    const SHA256_BASE64: &str = "ungWv48Bz+pBQUDeXa4iI7ADYaOWF3qctBD/YfIAFa0=";

    fn parse(text: &str) -> Option<(FileHash, String, bool)> {
        ExtraDigest::of(&Checksum::parse(text)).map(|digest| (digest.hash, digest.hex, digest.is_labeled))
    }

    #[test]
    fn every_label_form_accepts_hex_and_base64_values() {
        for form in [
            "md5:@",
            " MD5 = @\n",
            "md5-@",
            "md5sum: @",
            "md5=:@:",
            "md5:@  w.bin",
            "crc32c=n03x6A==,md5=@",
            "MD5 (a (1).bin) = @",
            "Content-MD5: @",
            "crc32c=n03x6A==\tmd5=@",
        ] {
            for value in [
                MD5,
                &MD5.to_uppercase(),
                "kAFQmDzST7DWlj99KOF/cg==",
                "kAFQmDzST7DWlj99KOF_cg",
            ] {
                let text = form.replace('@', value);
                assert_eq!(parse(&text), Some((FileHash::Md5, MD5.into(), true)), "{text}");
                assert!(!Checksum::parse(&text).is_digest());
            }
        }
    }

    #[test]
    fn unlabeled_digest_is_accepted_only_as_base64_sha256() {
        for label in ["", "sha256-"] {
            let expected = (FileHash::Sha256, SHA256.into(), !label.is_empty());
            assert_eq!(parse(&format!("{label}{SHA256_BASE64}")), Some(expected));
        }
        for form in [
            "",
            "dummy",
            "ééé",
            "@",
            "@@",
            "@@@@",
            "md5:",
            "md5:@-3",
            "md5-@ md5-@",
            "sha1:@",
            "sha256:@00000000000",
            "source-version:@",
            "OTAwMTUwOTgzY2QyNGZiMGQ2OTYzZjdkMjhlMTdmNzI=",
        ] {
            assert_eq!(parse(&form.replace('@', MD5)), None, "{form}");
        }
        assert_eq!(parse(&format!("\"{SHA256_BASE64}\"")), None, "an ETag");
    }
}

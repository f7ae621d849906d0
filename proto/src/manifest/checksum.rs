//! Declared checksums and their spellings.
//!
//! The stored form is part of a manifest's identity, so [`Checksum::parse`] is frozen: a request must keep naming
//! the model version that it named in earlier releases. Further spellings are stored verbatim and interpreted by
//! the accessors. Use those instead of matching on the variants.

use super::ExtraDigest;
use crate::digest::Digest;
use serde::{Deserialize, Serialize};

/// A file's declared checksum.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Checksum {
    /// `sha256:<hex>` or bare hex.
    Sha256(Digest),
    /// Any other text, verbatim. It may still contain a digest: see [`Checksum::is_digest`].
    Opaque(String),
}

/// A digest other than SHA-256 by which a Hugging Face hub identifies a file's content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HubHash {
    /// A git blob id: the SHA-1 of `blob <size>\0<content>`.
    GitSha1,
    /// A git blob id in a repository that uses git's SHA-256 object format.
    GitSha256,
    /// The root of a hash tree over the file's content-defined chunks.
    Xet,
}

impl HubHash {
    const ALL: [Self; 3] = [Self::GitSha1, Self::GitSha256, Self::Xet];

    /// What precedes the hex digits in a checksum.
    pub fn prefix(self) -> &'static str {
        match self {
            Self::GitSha1 => "git-blob-sha1:",
            Self::GitSha256 => "git-blob-sha256:",
            Self::Xet => "xet-file-hash:",
        }
    }

    /// The number of hex digits in a value.
    pub fn digits(self) -> usize {
        self.of_empty_file().len()
    }

    fn of_empty_file(self) -> &'static str {
        match self {
            Self::GitSha1 => "e69de29bb2d1d6434b8b29ae775ad8c2e48c5391",
            Self::GitSha256 => "473a0f4c3be8a93681a267e3b1e9a7dcda1185436fe141f7749120a303721813",
            Self::Xet => "0000000000000000000000000000000000000000000000000000000000000000",
        }
    }
}

impl Checksum {
    /// Precedes the ETag or modification time that a file had when its source was listed.
    pub const SOURCE_VERSION_PREFIX: &str = "source-version:";

    /// Reads the JSON form.
    pub fn parse(text: &str) -> Self {
        let hex = text.trim_prefix("sha256:");
        match hex.parse() {
            Ok(digest) => Self::Sha256(digest),
            Err(_) => Self::Opaque(text.to_owned()),
        }
    }

    /// The JSON form.
    pub fn to_text(&self) -> String {
        match self {
            Self::Sha256(digest) => format!("sha256:{digest}"),
            Self::Opaque(text) => text.clone(),
        }
    }

    /// Whether this is a digest of the content, which the seed verifies.
    pub fn is_digest(&self) -> bool {
        self.sha256().is_some() || self.hub_hash().is_some()
    }

    /// Whether this is meant as a digest, although no node can compare a file with it. The state machine uses this, so the
    /// result must be the same on every master of a cluster version.
    pub fn is_unknown_digest(&self) -> bool {
        const PLACEHOLDERS: [&str; 5] = ["", "dummy", "none", "placeholder", "unknown"];
        self.unchecked_text()
            .is_some_and(|text| !PLACEHOLDERS.iter().any(|it| it.eq_ignore_ascii_case(text)))
    }

    fn unchecked_text(&self) -> Option<&str> {
        let is_known = self.is_digest() || self.source_version().is_some() || ExtraDigest::of(self).is_some();
        self.after("").filter(|_| !is_known).map(str::trim)
    }

    /// The rule that cluster version 22 uses instead of [`Self::is_unknown_digest`]: the text has an algorithm label,
    /// or is as long as a digest.
    pub fn looks_like_unknown_digest(&self) -> bool {
        /// The length of an MD5 in hex.
        const SHORTEST_DIGEST_CHARS: usize = 32;
        let Some(text) = self.unchecked_text() else {
            return self.is_new_kind();
        };
        // `crc32-…` and `crc-1a2b3c4d` have a label, and `not-set` has none. A final `=` is the padding of base64.
        let is_labeled = |(word, value): (&str, &str)| {
            let is_hex = value.len() >= 8 && value.bytes().all(|byte| byte.is_ascii_hexdigit());
            word.starts_with(|c: char| c.is_ascii_alphabetic())
                && (is_hex || word.contains(|c: char| c.is_ascii_digit()))
        };
        text.trim_end_matches('=').contains([':', '='])
            || text.split_once('-').is_some_and(is_labeled)
            || text.chars().count() >= SHORTEST_DIGEST_CHARS
    }

    /// The declared SHA-256, in any supported spelling.
    pub fn sha256(&self) -> Option<Digest> {
        match self {
            Self::Sha256(digest) => Some(*digest),
            Self::Opaque(text) => split_label(text).1.parse().ok(),
        }
    }

    /// The declared git blob id or Xet hash, with its hex digits in either case.
    pub fn hub_hash(&self) -> Option<(HubHash, &str)> {
        self.labeled_hub_hash()
            .filter(|(kind, hex)| hex.len() == kind.digits() && hex.bytes().all(|b| b.is_ascii_hexdigit()))
    }

    /// Whether this is a digest that releases before 0.8.0 did not verify, so that files which they stored may not match it.
    pub fn is_new_kind(&self) -> bool {
        self.hub_hash().is_some_and(|(kind, _)| kind != HubHash::GitSha1)
    }

    fn labeled_hub_hash(&self) -> Option<(HubHash, &str)> {
        let mut kinds = HubHash::ALL.into_iter();
        kinds.find_map(|kind| Some((kind, self.after(kind.prefix())?)))
    }

    /// The version that the source must still have when the seed reads it.
    pub fn source_version(&self) -> Option<&str> {
        self.after(Self::SOURCE_VERSION_PREFIX)
    }

    /// Whether this is a digest that an empty file cannot have.
    pub(crate) fn excludes_empty_file(&self) -> bool {
        self.sha256().is_some_and(|digest| digest != Digest::sha256(b""))
            || self
                .hub_hash()
                .is_some_and(|(kind, hex)| !hex.eq_ignore_ascii_case(kind.of_empty_file()))
    }

    /// What is wrong with text that was evidently meant to be a digest.
    pub(super) fn near_miss(&self) -> Option<String> {
        let text = self.after("").filter(|_| !self.is_digest())?;
        if let Some((kind, _)) = self.labeled_hub_hash() {
            return Some(format!(
                "{} hex digits must follow {}",
                kind.digits(),
                kind.prefix()
            ));
        }
        let (labelled, value) = split_label(text);
        let length = value.chars().count();
        let invalid = value.chars().filter(|c| !c.is_ascii_hexdigit()).count();
        // SHA-224 (56 digits) and SHA-384 (96) are other algorithms, not typing errors.
        (labelled || ((57..=72).contains(&length) && invalid <= 2)).then(|| {
            format!(
                "a SHA-256 has 64 hex digits, but this has {} and {invalid} other characters",
                length - invalid
            )
        })
    }

    fn after(&self, prefix: &str) -> Option<&str> {
        match self {
            Self::Sha256(_) => None,
            Self::Opaque(text) => text.strip_prefix(prefix),
        }
    }
}

/// Returns whether `text` has a SHA-256 label, and the part of it that should be the hex digits.
fn split_label(text: &str) -> (bool, &str) {
    // sha256sum starts a line with a backslash if it escaped the file name.
    let text = text.trim_matches(|c: char| c.is_whitespace() || "\u{feff}\"'\\".contains(c));
    let rest = ["sha256sum", "sha256", "sha-256", "sha_256", "sha2-256"]
        .iter()
        .find_map(|label| {
            let (head, rest) = text.split_at_checked(label.len())?;
            head.eq_ignore_ascii_case(label).then(|| rest.trim_start())
        });
    let value = match rest {
        // BSD and OpenSSL: `SHA256 (name) = digits`.
        Some(rest) if rest.starts_with('(') => rest.rsplit('=').next().unwrap_or_default(),
        Some(rest) => rest.trim_start_matches([':', '=', '-']),
        None => text,
    };
    // Several lines are a list of checksums; picking one would be a guess.
    if text.contains('\n')
        && value
            .split_whitespace()
            .next()
            .is_some_and(|word| word.len() == 64)
    {
        return (true, text);
    }
    (
        rest.is_some(),
        value.split_whitespace().next().unwrap_or_default(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sha256_spellings_are_parsed_and_stored_verbatim() {
        let digest = Digest::sha256(b"x");
        for form in [
            "SHA256:@",
            "sha-256:@",
            " sha256: @\n",
            "@ ",
            "sha256=@",
            "sha256-@",
            "\"@\"",
            "@  my model.bin\n",
            "@ *w.bin",
            "\\@  a\\nb",
            "SHA256 (a=b.bin) = @",
            "SHA2-256(w.bin)= @",
        ] {
            let text = form.replace('@', &digest.to_string());
            let checksum = Checksum::parse(&text);
            assert_eq!(
                (checksum.sha256(), checksum.near_miss()),
                (Some(digest), None),
                "{form}"
            );
            assert_eq!(checksum, Checksum::Opaque(text));
        }
    }

    #[test]
    fn unrecognized_checksum_is_an_unknown_digest_unless_it_is_a_placeholder() {
        let is_unknown = |text: &str| Checksum::parse(text).is_unknown_digest();
        for text in [
            "n03x6A==",
            "1B2M2Y8AsgTpgAmY7PhCfg==",
            "1a2b3c4d",
            "0",
            "not-set",
            "dummy2",
        ] {
            assert!(is_unknown(text), "{text}");
        }
        for text in ["", " ", "dummy", " None ", "source-version:1", &"a".repeat(64)] {
            assert!(!is_unknown(text), "{text}");
        }
    }

    #[test]
    fn checksum_with_an_unsupported_algorithm_label_or_length_looks_like_an_unknown_digest() {
        let is_unknown =
            |form: &str| Checksum::parse(&form.replace('@', &"a".repeat(32))).looks_like_unknown_digest();
        for form in [
            "@",
            "@@@@",
            "\"@-3\"",
            "crc32:1a",
            "crc32c=n03x6A==",
            "xxh64-1a",
            "crc-1a2b3c4d",
            "md5:1a",
            "git-blob-sha256:@@",
            "xet-file-hash:@@",
            "CRC32 (w.bin) = 1a",
        ] {
            assert!(is_unknown(form), "{form}");
        }
        for form in [
            "",
            "dummy",
            " not-set ",
            "n03x6A==",
            "@@",
            "SHA256: @@",
            "md5:@",
            "source-version:@",
        ] {
            assert!(!is_unknown(form), "{form}");
        }
    }

    #[test]
    fn mistyped_digests_are_detected_as_typos_but_placeholders_and_other_hashes_are_not() {
        let parse = |form: &str| Checksum::parse(&form.replace('@', &"a".repeat(63)));
        for form in [
            "@",
            "@aa",
            "@O",
            "0x@a",
            "sha256:@",
            "SHA256:",
            "@  w.bin",
            "@a  x\n@b  y",
            "git-blob-sha1:1",
            "git-blob-sha1:@a",
            "git-blob-sha256:@",
            "xet-file-hash:@",
        ] {
            assert!(parse(form).near_miss().is_some(), "{form}");
        }
        for form in [
            "",
            "dummy",
            "ééééééé",
            "blake3:@a",
            "@@aa",
            "source-version:@",
            &"a".repeat(32),
        ] {
            assert!(
                parse(form).near_miss().is_none() && !parse(form).is_digest(),
                "{form}"
            );
        }
    }
}

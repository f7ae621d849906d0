//! The parts of a create request. Every field is optional, so that one response can name every validation error.

use crate::manifest::{MAX_CHUNKS, MAX_FILES};
use serde::{
    Deserialize, Deserializer, Serialize,
    de::{IgnoredAny, SeqAccess, Visitor},
};
use std::{fmt, marker::PhantomData};
use utoipa::ToSchema;

/// Deserializes a list, but keeps at most `LIMIT + 1` entries. The extra entry shows that the limit was exceeded. The
/// rest are discarded, because three bytes of JSON (`{},`) can take hundreds of bytes in memory.
pub fn at_most<'de, const LIMIT: usize, T, D>(deserializer: D) -> Result<Option<Vec<T>>, D::Error>
where
    T: Deserialize<'de>,
    D: Deserializer<'de>,
{
    struct List<const LIMIT: usize, T>(PhantomData<T>);

    impl<'de, const LIMIT: usize, T: Deserialize<'de>> Visitor<'de> for List<LIMIT, T> {
        type Value = Option<Vec<T>>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a list")
        }

        fn visit_unit<E>(self) -> Result<Self::Value, E> {
            Ok(None)
        }

        fn visit_none<E>(self) -> Result<Self::Value, E> {
            Ok(None)
        }

        fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
            deserializer.deserialize_seq(self)
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut entries: A) -> Result<Self::Value, A::Error> {
            let mut kept = Vec::new();
            while kept.len() <= LIMIT {
                match entries.next_element()? {
                    Some(entry) => kept.push(entry),
                    None => return Ok(Some(kept)),
                }
            }
            while entries.next_element::<IgnoredAny>()?.is_some() {}
            Ok(Some(kept))
        }
    }

    deserializer.deserialize_option(List::<LIMIT, T>(PhantomData))
}

/// The four components of a model's name.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ModelSpec {
    /// E.g. `org/name`.
    pub model_id: Option<String>,
    /// E.g. `r1`.
    pub revision: Option<String>,
    /// E.g. `safetensors`.
    pub format: Option<String>,
    /// E.g. `local`.
    pub provider: Option<String>,
}

/// A model version and its files.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ManifestSpec {
    /// E.g. `org/name`.
    #[schema(required = true, nullable = false)]
    pub model_id: Option<String>,
    /// E.g. `r1`.
    #[schema(required = true, nullable = false)]
    pub revision: Option<String>,
    /// E.g. `safetensors`.
    #[schema(required = true, nullable = false)]
    pub format: Option<String>,
    /// E.g. `local`.
    #[schema(required = true, nullable = false)]
    pub provider: Option<String>,
    /// Sum of the files' sizes.
    #[schema(required = true, nullable = false)]
    pub total_size_bytes: Option<u64>,
    /// Kept as given.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file_manifest_version: Option<String>,
    /// Identifies the listing from which the files were selected, in up to 64 bytes. A prune counts the subsets of one
    /// listing as one version. It is no part of the version's content.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listing: Option<String>,
    /// 1 to 262,144 files.
    #[serde(default, deserialize_with = "at_most::<MAX_FILES, _, _>")]
    #[schema(required = true, nullable = false)]
    pub files: Option<Vec<FileSpec>>,
}

/// One file of the manifest.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct FileSpec {
    /// Relative to the model's folder.
    #[schema(required = true, nullable = false)]
    pub path: Option<String>,
    /// Exact.
    #[schema(required = true, nullable = false)]
    pub size_bytes: Option<u64>,
    /// `sha256:`, `sha512:`, `sha1:` or `md5:` and the digest in hex or base64, a bare SHA-256, or `git-blob-sha1:<hex>`.
    /// Another kind checks nothing, and causes a warning.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checksum: Option<String>,
    /// An absolute path, or the URL of a file, web server, hub, registry or bucket. Optional for an empty file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub download_url: Option<String>,
    /// Names.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub artifact: Option<ArtifactSpec>,
    /// May be left out for an empty file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub chunk_layout: Option<ChunkLayout>,
}

/// The names of a file's objects.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ArtifactSpec {
    /// Kept as given.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub artifact_key: Option<String>,
    /// One per chunk, at most 1,048,576 in a model. Default: derived from `object_prefix`.
    #[serde(
        default,
        deserialize_with = "at_most::<{ MAX_CHUNKS as usize }, _, _>",
        skip_serializing_if = "Option::is_none"
    )]
    pub object_ids: Option<Vec<String>>,
}

/// How a file is cut into objects.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ChunkLayout {
    /// Size of every chunk but the last.
    pub chunk_size_bytes: Option<u64>,
    /// `ceil(size_bytes / chunk_size_bytes)`.
    pub chunk_count: Option<u64>,
    /// Every object id starts with it and a `/`. Left out: `<model_id>/<revision>`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub object_prefix: Option<String>,
}

/// The number of copies that the caller expects.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ReplicaPolicy {
    /// Refused above the number of distinct nodes named. A warning below it, or above the number of targets.
    pub target_replica_count: Option<u64>,
}

/// How long and how often to try.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct JobPolicy {
    /// Attempts per placement, 1 to 10. Only transient failures are retried, and attempts that made progress do not count.
    /// Default: 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_attempts: Option<u32>,
    /// Seconds from creation to failure, 1–31,536,000; default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deadline_s: Option<u64>,
}

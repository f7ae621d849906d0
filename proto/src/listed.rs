//! What a listing records about a file that has no digest.
//!
//! Such a file is unchanged only if its size, ETag and modification time all are. Gateways to a file system send constant
//! ETags, or derive them from the key, and nothing in an ETag's form shows that. Only the clouds' own endpoints promise that it
//! changes with the content, so there the time does not count.

use crate::manifest::{Manifest, ManifestFile};
use std::fmt;

/// In a `source-version:` checksum, precedes the modification time in seconds of an object that has no strong ETag.
pub const MODIFIED: &str = "modified-";

/// The listed properties of a file that its `source-version:` checksum lacks. A manifest stores them in the file's
/// `artifact_key`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Listed {
    /// The modification time since the Unix epoch, or 0 if the source has none.
    pub time_ms: i64,
    /// Whether a different time means that the file has changed. False if the source's ETags reflect every change.
    pub time_counts: bool,
    /// The ETag, if it is weak.
    pub weak_etag: Option<String>,
}

impl Listed {
    const COUNTED: &str = "pinned-time:";
    const UNCOUNTED: &str = "listed-time:";

    /// Reads the properties from a manifest's file. `None` if the file has a digest, is from a caller's manifest, or
    /// was listed by a release that did not record them.
    pub fn of(file: &ManifestFile) -> Option<Self> {
        file.checksum.source_version()?;
        Self::parse(&file.artifact_key)
    }

    /// Parses the text that `Display` writes.
    pub fn parse(key: &str) -> Option<Self> {
        let counted = key.strip_prefix(Self::COUNTED);
        let mut words = counted.or(key.strip_prefix(Self::UNCOUNTED))?.splitn(2, ' ');
        Some(Self {
            time_ms: words.next()?.parse().ok()?,
            time_counts: counted.is_some(),
            weak_etag: words.next().map(Into::into),
        })
    }

    /// Whether this listing's time shows a change since an earlier one.
    pub fn is_modified_since(&self, earlier: &Self) -> bool {
        self.time_counts && self.time_ms != earlier.time_ms
    }
}

impl fmt::Display for Listed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let label = if self.time_counts {
            Self::COUNTED
        } else {
            Self::UNCOUNTED
        };
        write!(f, "{label}{}", self.time_ms)?;
        self.weak_etag.iter().try_for_each(|etag| write!(f, " {etag}"))
    }
}

/// Whether both files have a recorded modification time, and the times show that the file has changed.
pub fn is_modified(earlier: &ManifestFile, later: &ManifestFile) -> bool {
    Listed::of(earlier)
        .zip(Listed::of(later))
        .is_some_and(|(earlier, later)| later.is_modified_since(&earlier))
}

/// Whether the manifests differ at most in their [`Listed`] properties, and no modification time shows a change.
pub fn is_same_version(earlier: &Manifest, later: &Manifest) -> bool {
    let without_facts = |mut manifest: Manifest| {
        for file in &mut manifest.files {
            if Listed::of(file).is_some() {
                file.artifact_key.clear();
            }
        }
        manifest
    };
    let mut pairs = earlier.files.iter().zip(&later.files);
    !pairs.any(|(earlier, later)| is_modified(earlier, later))
        && without_facts(earlier.clone()) == without_facts(later.clone())
}

/// Whether `source` is an object of a bucket, whose every response can be compared with its listing.
pub fn is_listed_object(file: &ManifestFile, source: &str) -> bool {
    Listed::of(file).is_some() && crate::source::Scheme::is_bucket(source)
}

/// Whether several seeds can each read a part of the file without mixing two versions of it.
pub fn can_share(file: &ManifestFile, source: &str) -> bool {
    file.checksum.is_digest() || is_listed_object(file, source)
}

/// Whether the host is an object store of AWS, Google or Azure itself. The domain alone does not show that, because
/// customers' own servers are under the same domains.
pub fn is_cloud_endpoint(host: &str) -> bool {
    const S3: [&str; 4] = ["s3", "s3-fips", "s3-accelerate", "s3-accesspoint"];
    const DOMAINS: [&str; 5] = [
        ".storage.googleapis.com",
        ".blob.core.windows.net",
        ".dfs.core.windows.net",
        ".blob.core.chinacloudapi.cn",
        ".blob.core.usgovcloudapi.net",
    ];
    let host = format!(".{}", host.trim_end_matches('.'));
    let aws = host
        .strip_suffix(".amazonaws.com")
        .or(host.strip_suffix(".amazonaws.com.cn"));
    // At most a region follows the service's name.
    let labels = aws.into_iter().flat_map(|start| start.rsplit('.'));
    let mut last_labels = labels.filter(|label| *label != "dualstack").take(2);
    last_labels.any(|label| S3.contains(&label)) || DOMAINS.iter().any(|domain| host.ends_with(domain))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modification_time_and_weak_etag_round_trip_in_the_format_of_release_0_6_0() {
        for key in ["listed-time:17", "pinned-time:0", "pinned-time:17 W/\"a b\""] {
            assert_eq!(Listed::parse(key).unwrap().to_string(), key);
        }
        assert_eq!(Listed::parse("weights/0"), None);
    }

    #[test]
    fn only_object_stores_of_the_cloud_providers_are_cloud_endpoints() {
        for host in [
            "s3.amazonaws.com",
            "b.s3.eu-west-1.amazonaws.com",
            "s3.dualstack.cn-north-1.amazonaws.com.cn",
            "storage.googleapis.com",
            "account.blob.core.windows.net",
        ] {
            assert!(is_cloud_endpoint(host), "{host}");
        }
        for host in [
            "s3.example",
            "s3.amazonaws.com.example",
            "s3.us-east-1.elb.amazonaws.com",
            "ec2-192-0-2-1.compute-1.amazonaws.com",
            "mystorage.googleapis.com",
        ] {
            assert!(!is_cloud_endpoint(host), "{host}");
        }
    }
}

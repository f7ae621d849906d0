//! The version of a file, as a response or a listing shows it.

use super::file::SourceFile;
use mooncake_proto::{
    listed::{Listed, MODIFIED, is_cloud_endpoint},
    manifest::Checksum,
};
use reqwest::{
    Response,
    header::{DATE, ETAG, HeaderName, HeaderValue, IF_MATCH, IF_UNMODIFIED_SINCE, LAST_MODIFIED},
};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The time after which a further write changes a file's modification time, however the server rounds it.
pub(super) const SETTLING_TIME: Duration = Duration::from_secs(2);

/// The manifest checksum that pins a file to an ETag or modification time.
pub(super) fn pin(version: &str) -> String {
    format!("{}{}", Checksum::SOURCE_VERSION_PREFIX, version.trim_matches('"'))
}

/// An ETag without its quotes, if it changes whenever the content does (RFC 9110, 8.8.1).
pub(super) fn strong_etag(tag: &str) -> Option<&str> {
    Some(tag.trim_matches('"')).filter(|tag| !tag.is_empty() && !tag.starts_with("W/"))
}

/// Whether a modification time is known, and old enough that another upload cannot get the same.
pub(super) fn is_settled(time_s: i64) -> bool {
    let now_s = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    u64::try_from(time_s).is_ok_and(|time_s| (1..now_s.saturating_sub(1)).contains(&time_s))
}

/// An extension of a bucket's response that replaces its `Last-Modified` header and its URL.
#[derive(Clone, Copy)]
pub(super) struct Stamp {
    /// The modification time in seconds since the Unix epoch, or 0 if the store sent none.
    pub time_s: i64,
    pub is_cloud: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Version {
    /// The ETag as it was sent, or `None` if it is missing or empty.
    etag: Option<String>,
    /// The modification time in seconds since the Unix epoch, or 0 if there is none.
    time_s: i64,
    /// Whether the modification time is at least a second old, so that another write would change it. This is the rule
    /// of RFC 9110, section 8.8.2.2.
    is_settled: bool,
    /// See [`Listed::time_counts`].
    time_counts: bool,
}

impl Version {
    pub(super) fn of(response: &Response) -> Self {
        let header = |name| response.headers().get(name)?.to_str().ok();
        let date = |name| httpdate::parse_http_date(header(name)?).ok();
        let seconds = |time: SystemTime| time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() as i64;
        let etag = header(ETAG).filter(|tag| !matches!(*tag, "" | "\"\""));
        let (time_s, is_settled, is_cloud) = match response.extensions().get::<Stamp>() {
            Some(stamp) => (stamp.time_s, is_settled(stamp.time_s), stamp.is_cloud),
            None => {
                let (time_s, now) = (
                    date(LAST_MODIFIED).map_or(0, seconds),
                    date(DATE).unwrap_or_else(SystemTime::now),
                );
                (
                    time_s,
                    (1..seconds(now)).contains(&time_s),
                    response.url().host_str().is_some_and(is_cloud_endpoint),
                )
            }
        };
        Self {
            time_counts: !is_cloud || etag.and_then(strong_etag).is_none(),
            etag: etag.map(Into::into),
            time_s,
            is_settled,
        }
    }

    fn date(&self) -> String {
        httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_secs(self.time_s.max(0) as u64))
    }

    /// The text of a `source-version:` checksum: the strong ETag, or else the settled time.
    pub(super) fn label(&self) -> Option<String> {
        let etag = self.etag.as_deref().and_then(strong_etag).map(Into::into);
        etag.or_else(|| self.is_settled.then(|| self.date()))
    }

    /// Whether the modification time is part of the version, but too recent to distinguish one write from the next.
    pub(super) fn is_recent(&self) -> bool {
        self.time_counts && self.time_s > 0 && !self.is_settled
    }

    /// The time and weak ETag that a listing records. `None` if a later change to the object could leave its metadata
    /// the same, because it has no ETag and no reliable time, or was modified too recently.
    pub(super) fn listed(&self) -> Option<Listed> {
        ((self.etag.is_some() || self.is_settled) && !self.is_recent()).then(|| Listed {
            time_ms: self.time_s * 1000,
            time_counts: self.time_counts && (self.time_s > 0 || self.label().is_none()),
            weak_etag: self.etag.clone().filter(|tag| tag.starts_with("W/")),
        })
    }

    /// A string of everything that identifies the version. `None` if it cannot prove that two responses have the same
    /// content.
    pub(super) fn validator(&self) -> Option<String> {
        let time_s = if self.time_counts { self.time_s } else { 0 };
        self.label()
            .map(|_| format!("{} {time_s}", self.etag.as_deref().unwrap_or_default()))
    }

    /// Describes how this version differs from the one in the manifest, if it does. An empty version in the manifest is
    /// not compared.
    pub(super) fn differs_from_manifest(&self, file: &SourceFile) -> Option<String> {
        let (version, found) = (file.checksum.source_version()?, self.label().unwrap_or_default());
        let seconds = version.strip_prefix(MODIFIED);
        if !version.is_empty() && seconds.is_none() && version != found {
            return Some(format!("its version was {version:?} and is now {found:?}"));
        }
        let listed = file.listed.as_ref();
        if listed.is_some_and(|listed| listed.weak_etag.is_some() && listed.weak_etag != self.etag) {
            return Some("it has another ETag".into());
        }
        let time_ms = listed.map(|listed| listed.time_ms);
        let time_ms = time_ms.or_else(|| seconds?.parse::<i64>().ok()?.checked_mul(1000))?;
        // A listing has fractions of a second, which some servers round up in their headers and others down.
        (self.time_counts && (self.time_s * 1000).abs_diff(time_ms) >= 1000)
            .then(|| "it has another modification time".into())
    }

    /// The precondition for further requests. Weak tags never match `If-Match`.
    pub(super) fn condition(&self) -> Option<(HeaderName, HeaderValue)> {
        match self.etag.as_ref().filter(|tag| tag.starts_with('"')) {
            Some(tag) => Some((IF_MATCH, tag.parse().ok()?)),
            None => (self.time_s > 0).then_some((IF_UNMODIFIED_SINCE, self.date().parse().ok()?)),
        }
    }

    /// Whether both have the same ETag, weak or strong, or both have none.
    pub(super) fn has_same_etag(&self, other: &Self) -> bool {
        let opaque = |version: &Self| {
            version
                .etag
                .as_ref()
                .map(|tag| tag.trim_start_matches("W/").to_owned())
        };
        opaque(self) == opaque(other)
    }

    /// How a later response differs from this one, if it does.
    pub(super) fn difference(&self, later: &Self) -> Option<String> {
        if !self.has_same_etag(later) {
            let [old, new] = [self, later].map(|version| version.etag.as_deref().unwrap_or("missing"));
            return Some(format!("its ETag was {old} and is {new} now"));
        }
        (self.time_counts && self.time_s != later.time_s).then(|| {
            format!(
                "its Last-Modified was {} and is {} now",
                self.date(),
                later.date()
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use reqwest::ResponseBuilderExt;

    fn version(host: &str, etag: &str, second: u8) -> Version {
        let response = axum::http::Response::builder()
            .url(format!("https://{host}/f").parse().unwrap())
            .header(ETAG, etag)
            .header(LAST_MODIFIED, format!("Sun, 06 Nov 1994 08:49:{second:02} GMT"))
            .header(DATE, "Sun, 06 Nov 1994 08:49:30 GMT");
        Version::of(&response.body("").unwrap().into())
    }

    #[test]
    fn modification_time_is_part_of_the_version_except_on_a_cloud_endpoint() {
        for (host, counts) in [("store.example", true), ("b.s3.amazonaws.com", false)] {
            let (first, rewritten) = (version(host, "\"a\"", 1), version(host, "\"a\"", 2));
            assert_eq!(first.difference(&rewritten).is_some(), counts, "{host}");
            assert_eq!(first.validator() != rewritten.validator(), counts, "{host}");
            assert!(
                first
                    .difference(&version(host, "\"b\"", 1))
                    .unwrap()
                    .contains("ETag")
            );
            assert_eq!(version(host, "\"a\"", 30).listed().is_none(), counts, "{host}");
        }
    }

    #[test]
    fn weak_etag_is_not_a_precondition_and_needs_an_old_enough_modification_time() {
        let weak = |second| version("store.example", "W/\"a\"", second);
        assert_eq!(
            version("store.example", "\"a\"", 1).condition().unwrap().0,
            IF_MATCH
        );
        assert_eq!(weak(1).condition().unwrap().0, IF_UNMODIFIED_SINCE);
        assert!(weak(1).validator().is_some() && weak(30).validator().is_none());
    }
}

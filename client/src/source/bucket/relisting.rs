//! Lists objects again during their download, to detect changes by comparing one listing with another.
//!
//! Some stores report other ETags or times in their responses than in their listings. So only a listing can show that a listed
//! object has changed.

use super::{Object, describe};
use crate::{
    source::{Location, context::Context, failure::too_many_pages, file::SourceFile, http::Retry, limits},
    task::TaskFailure,
};
use mooncake_proto::{failure::Code, source::Source};
use object_store::ObjectMeta;
use std::collections::BTreeMap;

/// Listed objects of one bucket.
pub(in crate::source) struct Relisting {
    /// Any one of the objects. It identifies the bucket.
    object: Object,
    /// The files, by object key. Never empty.
    files: BTreeMap<String, SourceFile>,
}

impl Relisting {
    /// `None` unless all of the files are listed objects of one bucket.
    pub(in crate::source) fn of<'a>(files: impl IntoIterator<Item = &'a SourceFile>) -> Option<Self> {
        let mut found: Option<Self> = None;
        for file in files {
            let (Location::Url(url), true) = (&file.location, file.is_listed_object) else {
                return None;
            };
            let Ok(Source::Bucket(key)) = Source::from_url(url) else {
                return None;
            };
            let object = Object::new(key);
            let (key, bucket) = (object.key.to_string(), object.bucket.clone());
            let all = found.get_or_insert_with(|| Self {
                object,
                files: BTreeMap::new(),
            });
            if all.object.bucket != bucket {
                return None;
            }
            all.files.insert(key, file.clone());
        }
        found
    }

    /// If several files need a final request to confirm their version, replaces those requests with one listing.
    pub(in crate::source) fn instead_of_last_requests(files: &mut [SourceFile]) -> Option<Self> {
        let all = Self::of(files.iter().filter(|file| file.needs_last_request))
            .filter(|all| all.files.len() > 1)?;
        files.iter_mut().for_each(|file| file.needs_last_request = false);
        Some(all)
    }

    /// Fails if any of the objects has changed or is gone, and discards the blocks of each such object.
    pub(in crate::source) async fn confirm(self, context: &Context) -> Result<(), TaskFailure> {
        let (Self { object, mut files }, fetcher) = (self, context.fetcher()?);
        let (first, subject) = files.first_key_value().expect("not empty");
        let prefix = common_prefix(first, files.keys().next_back().expect("not empty")).to_owned();
        let (subject, mut token) = (subject.clone(), None);
        for _ in 0..limits::MAX_PAGES {
            let mut retry = Retry::new(&subject, &context.config);
            let page = loop {
                let error = match object.page(fetcher, &subject, &prefix, token.clone()).await {
                    Ok(page) => break page,
                    Err(error) => error,
                };
                match retry.after(error, fetcher).await {
                    // The credentials may allow only this one object. It was then listed from a response, so the
                    // differing response proves a change.
                    Err(failure) if failure.is(Code::SourceForbidden) && files.len() == 1 => {
                        return Err(subject.differs_from_listing("it has another ETag or modification time"));
                    }
                    result => result?,
                }
            };
            for listed in &page.objects {
                let key: &str = listed.location.as_ref();
                if files
                    .get(key)
                    .is_some_and(|file| is_unchanged(file, listed, page.is_cloud))
                {
                    files.remove(key);
                }
            }
            token = page.token;
            match files.values().next() {
                None => return Ok(()),
                Some(changed) if token.is_none() => {
                    files.values().for_each(|file| context.mark_corrupt(&file.blocks));
                    return Err(changed
                        .differs_from_listing("it has another size, ETag or modification time, or is gone"));
                }
                Some(_) => {}
            }
        }
        Err(too_many_pages().into())
    }
}

fn is_unchanged(file: &SourceFile, object: &ObjectMeta, is_cloud: bool) -> bool {
    let (version, now) = describe(object, is_cloud);
    object.size == file.size_bytes
        && file.checksum.source_version() == Some(&version)
        && (file.listed.as_ref())
            .is_some_and(|then| !now.is_modified_since(then) && now.weak_etag == then.weak_etag)
}

/// The deepest directory that contains both keys, or the key itself if they are equal.
fn common_prefix<'a>(first: &'a str, last: &str) -> &'a str {
    let mut directories = first.rmatch_indices('/').map(|(at, _)| &first[..=at]);
    match first == last {
        true => first,
        false => directories
            .find(|directory| last.starts_with(directory))
            .unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_prefix_is_the_shared_directory_or_the_single_key() {
        assert_eq!(common_prefix("m/a", "m/a"), "m/a");
        assert_eq!(common_prefix("m/onnx/a", "m/onnx2/b"), "m/");
        assert_eq!(common_prefix("m/a", "n/a"), "");
    }
}

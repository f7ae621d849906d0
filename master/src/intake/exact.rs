//! Finds the version that a source has resolved to before, so that a request for exactly that content needs no source.
//!
//! A commit, a digest or a lock names content exactly. It matches only a request with the same source and options that
//! the masters listed it for, because knowing it must not give access to content that was read from another location.

use super::{Origin, Resolved, lock::name_not_moved};
use crate::{caller::Access, problem::ApiError};
use mooncake_proto::{
    api::{HUB_PROVIDER, ListSource, Lock, MODEL_SCHEME, SourceListing, WarningCode, listed_source},
    catalog::is_commit,
    digest::Digest,
    ids::MAX_MODEL_COMPONENT_BYTES,
    names::{abbreviates, short_ref},
    source::{HubPath, Source, at_commit, registry::Object},
};
use mooncake_state::{ListedRequest, Listing, RefName, State};

/// The most warnings that are remembered with a listing.
const MAX_WARNINGS: usize = 16;

/// A request for a source, in the form in which its listing is remembered.
pub(super) struct SourceKey {
    /// See [`ListedRequest::key`].
    key: Digest,
    selector: Selector,
    /// The name that the request moves. `None` for a source without branches or tags.
    moves: Option<RefName>,
}

/// How a source selects one of the versions at its location.
#[derive(Debug, PartialEq)]
enum Selector {
    /// A commit or a digest.
    Exact(String),
    /// A branch or a tag.
    Name(String),
    /// The location has no versions, only its current files.
    Current,
}

impl SourceKey {
    /// `is_signed` says that a target has trusted keys, so that the listing selects the files that a signature covers.
    pub fn new(list: &ListSource, is_signed: bool) -> Self {
        let (request, source) = (&list.request, list.request.source.trim());
        let (mut parsed, mut redirect_scope) = (Source::parse(source).ok(), None);
        if let Some(Source::Web(url)) = &parsed {
            // A URL's redirects must stay within the caller's scope, and the masters do not learn where they led.
            parsed = HubPath::from_website(url).map(Source::Hub);
            redirect_scope = list.scope.as_ref().filter(|_| parsed.is_none());
        }
        let (place, selector, moves) = match parsed {
            Some(Source::Hub(hub)) => {
                let place = format!("hf://{}/{}/{}", hub.org, hub.name, hub.path);
                match short_ref(&hub.revision).to_owned() {
                    commit if is_commit(&commit) => (place, Selector::Exact(commit), Some(RefName::Commit)),
                    name => (place, Selector::Name(name.clone()), Some(ref_name(name))),
                }
            }
            Some(Source::Registry(image)) if let Some(selector) = Selector::of(&image.object) => {
                let tag = image.tag.filter(|tag| tag != "latest");
                (
                    format!("oci://{}/{}", image.registry, image.repository),
                    selector,
                    tag.map(ref_name),
                )
            }
            _ => (listed_source(source), Selector::Current, None),
        };
        // The masters store this digest, so the order and form of these values must not change.
        let (files, model) = (
            (
                &request.include,
                &request.exclude,
                request.keep_metadata,
                &list.weights,
            ),
            &request.model,
        );
        let name = [&model.model_id, &model.revision, &model.format, &model.provider];
        let all = (place, files, name, &list.signature, is_signed, redirect_scope);
        Self {
            key: Digest::sha256(&serde_json::to_vec(&all).expect("plain data")),
            selector,
            moves,
        }
    }

    /// What to remember of a listing that resolved to `lock`.
    pub fn remember(&self, listing: &SourceListing, lock: String) -> ListedRequest {
        let fits = |text: &&String| text.len() <= MAX_MODEL_COMPONENT_BYTES;
        let about_files = listing
            .warnings
            .iter()
            .filter(|it| !it.is(WarningCode::NameNotMoved));
        ListedRequest {
            key: self.key,
            lock,
            name: self.name().filter(fits).cloned(),
            repository: listing.tree.as_ref().map(|tree| &tree.repo).filter(fits).cloned(),
            is_unversioned: listing.is_unversioned,
            warnings: Vec::from_iter(about_files.take(MAX_WARNINGS).cloned()),
        }
    }

    fn name(&self) -> Option<&String> {
        match &self.selector {
            Selector::Name(name) => Some(name),
            Selector::Exact(_) | Selector::Current => None,
        }
    }

    /// The listing of the content that `source`, with its `lock` if it has one, names exactly.
    pub fn find<'a>(
        &self,
        state: &'a State,
        access: &Access,
        source: &str,
        lock: Option<&str>,
    ) -> Option<&'a Listing> {
        let value = lock.map(|lock| Lock::value(lock, source)).transpose().ok()?;
        let is_bound = lock.is_some_and(Lock::is_bound);
        self.latest(state, access, |listed| {
            self.selector.is_met_by(listed, value, is_bound)
        })
    }

    /// For a source that cannot be listed: a sentence for the error that suggests a version of it which the cluster
    /// has. A request for exact content gets only that content suggested.
    pub fn offer(&self, state: &State, access: &Access, source: &str, lock: Option<&str>) -> Option<String> {
        let id = match (lock, &self.selector) {
            (Some(lock), _) => Lock::value(lock, source).ok()?,
            (None, Selector::Exact(id)) => id,
            (None, Selector::Current) => return None,
            (None, Selector::Name(name)) => {
                let is_meant =
                    |it: &ListedRequest| it.name.as_ref() == Some(name) || abbreviates(name, &it.lock);
                let exact = at_commit(source, &self.latest(state, access, is_meant)?.request.lock)?;
                return Some(format!(
                    "The cluster has {exact} from an earlier request. Request that version to skip the source"
                ));
            }
        };
        let (model, _) = state.model_versions().find(|(model, version)| {
            state.whole_of(model) == id && access.sees(model) && state.is_available(version)
        })?;
        Some(format!(
            "The cluster has {MODEL_SCHEME}{}@{}, but has not listed it from this source with these options. Request \
             that version to use it unchanged",
            model.model_id, model.revision
        ))
    }

    fn latest<'a>(
        &self,
        state: &'a State,
        access: &Access,
        is_meant: impl Fn(&ListedRequest) -> bool,
    ) -> Option<&'a Listing> {
        let listings = state.available_listings(self.key);
        let meant = listings.filter(|listing| is_meant(&listing.request) && access.sees(&listing.model));
        meant.max_by_key(|listing| listing.index)
    }

    /// The version of a listing that [`Self::find`] has returned.
    pub fn resolve(&self, state: &State, access: &Access, listing: &Listing) -> Result<Resolved, ApiError> {
        let Listing { request, model, .. } = listing;
        let repository = request.repository.as_ref().filter(|id| id.contains('/'));
        access.check_sources(repository.map(|id| format!("hf://{id}")).as_deref().into_iter())?;
        let mut version = Resolved::from_state(state, model, Some(listing.sources))?;
        // No hub has confirmed the version for this request, so a token that may only use the model moves none of its
        // names.
        (version.origin, version.warnings) = (Origin::Caller, request.warnings.clone());
        let keeps_hub_names = model.provider == HUB_PROVIDER && request.repository.is_none();
        version.name = (!keeps_hub_names).then(|| self.moves.clone().unwrap_or_default().into());
        let means_another = |name: &String| {
            let repository = state.repository(&model.model_id);
            repository.is_some_and(|it| {
                it.named(name, |_| false)
                    .is_some_and(|it| it.target != state.commit_of(model).1)
            })
        };
        if access.only_uses(state, &model.model_id) && self.name().is_some_and(means_another) {
            version.warnings.push(name_not_moved());
        }
        Ok(version)
    }
}

/// The branch or tag that a request moves. A name that is too long to store is not moved.
fn ref_name(name: String) -> RefName {
    match name.len() <= MAX_MODEL_COMPONENT_BYTES {
        true => RefName::Named(name),
        false => RefName::Commit,
    }
}

impl Selector {
    /// The selector of a registry object, or `None` for a single layer.
    fn of(object: &Object) -> Option<Self> {
        match object {
            Object::Tag(tag) => Some(Self::Name(tag.clone())),
            Object::Manifest(digest) => Some(Self::Exact(digest.to_string())),
            Object::Blob(_) | Object::Member(..) => None,
        }
    }

    /// Whether a source with this selector, and with the value of its `lock`, names exactly what was `listed`. A lock that is
    /// not bound to its source may have been copied from another branch or tag.
    fn is_met_by(&self, listed: &ListedRequest, lock: Option<&str>, is_bound: bool) -> bool {
        let is_locked = lock == Some(&listed.lock);
        match self {
            Self::Exact(id) => *id == listed.lock && (is_locked || lock.is_none()),
            Self::Name(name) => is_locked && (is_bound || listed.name.as_ref() == Some(name)),
            Self::Current => is_locked,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(source: &str) -> SourceKey {
        let mut list = ListSource::default();
        list.request.source = source
            .replace("COMMIT", &"c".repeat(40))
            .replace("DIGEST", &"d".repeat(64));
        SourceKey::new(&list, false)
    }

    #[test]
    fn source_key_depends_on_host_and_path_but_not_on_revision() {
        for (first, second, is_same) in [
            ("hf://org/m", "hf://models/org/m@COMMIT", true),
            ("hf://org/m@v1", "https://huggingface.co/org/m/tree/COMMIT", true),
            ("hf://org/m", "hf://org/m/onnx", false),
            ("hf://org/m", "hf://fork/m", false),
            ("oci://a.example/m:v1", "oci://a.example/m@sha256:DIGEST", true),
            (
                "oci://a.example/m@sha256:DIGEST",
                "oci://b.example/m@sha256:DIGEST",
                false,
            ),
            ("/models/m", "file:///models/m", true),
            ("https://host/m?key=1", "https://host/m?key=2", false),
        ] {
            assert_eq!(key(first).key == key(second).key, is_same, "{first} and {second}");
        }
    }

    #[test]
    fn cached_listing_is_reused_only_for_a_commit_or_a_locked_revision_of_the_same_source() {
        let commit = &*"c".repeat(40);
        let listed = key("hf://org/m@v1").remember(&SourceListing::default(), commit.into());
        for (source, lock, is_bound, expected) in [
            ("hf://org/m@COMMIT", None, false, true),
            ("hf://org/m@COMMIT", Some("other"), true, false),
            ("hf://org/m@v1", None, false, false),
            ("hf://org/m@v1", Some(commit), false, true),
            ("hf://org/m@v2", Some(commit), false, false),
            ("hf://org/m@v2", Some(commit), true, true),
            ("s3://bucket/m", None, false, false),
        ] {
            assert_eq!(
                key(source).selector.is_met_by(&listed, lock, is_bound),
                expected,
                "{source} {lock:?}"
            );
        }
    }
}

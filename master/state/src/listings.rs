//! Remembers what requests for a source have resolved to, so that a later request for exactly the same content need not
//! contact the source.

use crate::State;
use mooncake_proto::{api::Warning, digest::Digest, ids::ModelRef};

/// The most listings that are remembered for one commit and its subsets. Beyond this the oldest is forgotten.
pub(crate) const MAX_LISTINGS: usize = 64;

record! {
    /// A request for a source, and what its listing showed besides the files.
    pub struct ListedRequest {
        /// A digest of the source without its branch, tag or commit, and of the options that selected and named the files.
        1 => key: Digest,
        /// The commit, digest or fingerprint that the source resolved to.
        2 => lock: String,
        default {
            /// The branch or tag that the source named.
            3 => name: Option<String>,
            /// The id that a hub gave for the repository, which may have been renamed.
            4 => repository: Option<String>,
            /// Whether the source gave neither ETags nor modification times.
            5 => is_unversioned: bool,
            /// The warnings about the files that listing the source produced.
            6 => warnings: Vec<Warning>,
        }
    }
}

record! {
    /// A [`ListedRequest`] and the version that it resolved to.
    pub struct Listing {
        /// What the caller asked for.
        1 => request: ListedRequest,
        /// The model version that the request resolved to.
        2 => model: ModelRef,
        /// The digest of the version's manifest. It is recorded because an unsealed version's name can later get other
        /// content.
        3 => manifest: Digest,
        /// The digest of the blob with each file's source. This record holds a reference to that blob.
        4 => sources: Digest,
        /// The log index of the latest such request.
        5 => index: u64,
    }
}

impl Listing {
    /// Whether both listings come from the same request and resolved to the same version.
    pub(crate) fn repeats(&self, other: &Self) -> bool {
        let (own, theirs) = (&self.request, &other.request);
        (own.key, &own.lock, &own.name, &self.model) == (theirs.key, &theirs.lock, &theirs.name, &other.model)
    }
}

impl State {
    /// Whether the state remembers that this request gave this version.
    pub fn has_listing(&self, model: &ModelRef, request: &ListedRequest) -> bool {
        let record = self.data.names.records.get(&self.data.names.key(model));
        let mut listings = record.into_iter().flat_map(|record| &record.listings);
        listings.any(|listing| listing.model == *model && listing.request == *request)
    }

    /// The listings for this [`ListedRequest::key`] of which a running node has an intact copy.
    pub fn available_listings(&self, key: Digest) -> impl Iterator<Item = &Listing> {
        let all = self
            .data
            .names
            .records
            .values()
            .flat_map(|record| &record.listings);
        all.filter(move |listing| {
            let version = || {
                self.model_version(&listing.model)
                    .filter(|it| it.manifest == listing.manifest)
            };
            listing.request.key == key && version().is_some_and(|version| self.is_available(version))
        })
    }
}

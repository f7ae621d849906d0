//! The stored form of a [`VersionRequest`].

use crate::State;
use mooncake_proto::{
    api::{ModelSpec, VersionRequest},
    ids::ModelRef,
};

/// Declares the record, and its conversions from and to the API's type, whose fields have the same names.
macro_rules! stored_request {
    ($($number:literal => $field:ident: $type:ty,)* model { $($part_number:literal => $part:ident,)* }) => {
        record! {
            /// A [`VersionRequest`] with numbered fields.
            #[derive(Default)]
            pub struct StoredRequest {
                default {
                    $(#[doc = "See [`VersionRequest`]."] $number => $field: $type,)*
                    $(#[doc = "See [`ModelSpec`]."] $part_number => $part: Option<String>,)*
                }
            }
        }

        impl From<VersionRequest> for StoredRequest {
            fn from(VersionRequest { $($field,)* model: ModelSpec { $($part,)* } }: VersionRequest) -> Self {
                Self { $($field,)* $($part,)* }
            }
        }

        impl From<StoredRequest> for VersionRequest {
            fn from(StoredRequest { $($field,)* $($part,)* }: StoredRequest) -> Self {
                Self { $($field,)* model: ModelSpec { $($part,)* } }
            }
        }
    };
}

stored_request! {
    1 => source: String,
    2 => lock: Option<String>,
    3 => include: Vec<String>,
    4 => exclude: Vec<String>,
    5 => weights: Option<String>,
    6 => keep_metadata: bool,
    7 => allow_incomplete: bool,
    8 => url_prefix: Option<String>,
    9 => chunk_size: Option<u64>,
    10 => signature: Option<String>,
    11 => omitted: Option<String>,
    12 => lacks_signature: bool,
    13 => is_unversioned: bool,
    model {
        14 => model_id,
        15 => revision,
        16 => format,
        17 => provider,
    }
}

impl State {
    /// The latest request for one of a pin's versions, if it was stored.
    pub fn version_request(&self, pin: &str, model: &ModelRef) -> Option<VersionRequest> {
        let stored = self.version_record(pin, model)?.request.as_deref()?;
        Some(stored.clone().into())
    }
}

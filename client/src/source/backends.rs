//! Connects each kind of source to its implementation.

use super::{
    backend::Backend,
    bucket::Object,
    failure::{STAGED, invalid},
    inline::Inline,
    local::Local,
    location::{Location, inline_content},
    oci::Registry,
    push::Push,
    web::Web,
};
use crate::task::SourceFailure;
use mooncake_proto::source::Source;

/// Picks the implementation for a location. Does no I/O.
pub(super) fn open(location: &Location) -> Result<Box<dyn Backend>, SourceFailure> {
    Ok(match location.source()? {
        Source::Path(path) => Box::new(Local(path)),
        Source::Web(url) => Box::new(Web(url)),
        Source::Hub(path) => Box::new(path),
        Source::Registry(reference) => Box::new(Registry(reference)),
        Source::Bucket(key) => Box::new(Object::new(key)),
        Source::Inline(url) => Box::new(Inline(inline_content(&url)?)),
        Source::Push => Box::new(Push),
        Source::Staged(_) => return Err(invalid(STAGED)),
    })
}

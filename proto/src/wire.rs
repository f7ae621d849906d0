//! The protobuf messages that have grown since their Rust types were released. Internal to this workspace.
//!
//! A new field in a [`pb`](crate::pb) struct would break every program that constructs one. So new fields and enum values
//! are numbered from 100, and `pb` is generated without them. This module has the full form of each type with such a
//! field, and of each message that contains one. Both forms are the same protocol: a reader skips what it does not know.
//!
//! Public functions keep their `pb` types, and use [`convert`].

use prost::Message;

#[allow(missing_docs, clippy::all)]
pub mod raft {
    include!(concat!(env!("OUT_DIR"), "/wire/mooncake.raft.v1.rs"));
}

#[allow(missing_docs, clippy::all)]
pub mod session {
    include!(concat!(env!("OUT_DIR"), "/wire/mooncake.session.v1.rs"));
}

/// Converts between the two forms of one message. Added fields are dropped, or get their defaults.
pub fn convert<T: Message + Default>(message: &impl Message) -> T {
    T::decode(&*message.encode_to_vec()).expect("two forms of one message")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_released_form_lacks_only_the_added_fields() {
        let released = crate::pb::session::Failure {
            code: "c".into(),
            message: "m".into(),
            retryable: true,
        };
        let mut current: session::Failure = convert(&released);
        assert_eq!(current.encode_to_vec(), released.encode_to_vec());
        current.private_detail = "d".into();
        assert_eq!(released, convert(&current));
    }
}

//! Parsers for command-line values, such as `2GiB` and `5s`.

pub use mooncake_runtime::units::{positive_duration as parse_duration, positive_size as parse_size};

//! Compiles the `.proto` files with protox, a pure-Rust protobuf compiler, so that no `protoc` is needed.
//!
//! They are compiled twice: without the added fields for `pb`, and with them for `wire`, which explains why.

use prost_types::{DescriptorProto, FileDescriptorSet};
use std::{collections::BTreeSet, env, fs, path::PathBuf};

/// Fields and enum values from this number on are not part of the released Rust types.
const FIRST_ADDED: i32 = 100;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let files = ["hello", "raft", "session", "peer"].map(|name| format!("proto/{name}.proto"));
    for file in &files {
        println!("cargo:rerun-if-changed={file}");
    }
    let current = protox::compile(files, ["proto"])?;
    builder().compile_fds(without_additions(current.clone()))?;

    let directory = PathBuf::from(env::var("OUT_DIR")?).join("wire");
    fs::create_dir_all(&directory)?;
    let (grown, mut wire) = (grown_types(&current), builder().out_dir(directory));
    for file in &current.file {
        let module = file.name().trim_end_matches(".proto");
        let messages = file.message_type.iter().map(DescriptorProto::name);
        for name in messages.chain(file.enum_type.iter().map(|item| item.name())) {
            let path = format!(".{}.{name}", file.package());
            if !grown.contains(&path) {
                wire = wire.extern_path(path, format!("crate::pb::{module}::{name}"));
            }
        }
    }
    Ok(wire.compile_fds(current)?)
}

fn builder() -> tonic_prost_build::Builder {
    let with_services = env::var_os("CARGO_FEATURE_NET").is_some();
    // These three are also part of a node's catalog file.
    let json = "#[derive(serde::Serialize, serde::Deserialize)] #[serde(default)] #[non_exhaustive]";
    tonic_prost_build::configure()
        .message_attribute(".mooncake.session.v1.Repository", json)
        .message_attribute(".mooncake.session.v1.Revision", json)
        .message_attribute(".mooncake.session.v1.ReloadGate", json)
        .message_attribute(".mooncake.session.v1.TakeoverRequest", "#[non_exhaustive]")
        .message_attribute(".mooncake.session.v1.TakeoverResponse", "#[non_exhaustive]")
        .message_attribute(".mooncake.session.v1.BucketCopy", "#[non_exhaustive]")
        .btree_map(".mooncake.session.v1.Revision")
        .build_client(with_services)
        .build_server(with_services)
        .bytes(".")
}

fn without_additions(mut set: FileDescriptorSet) -> FileDescriptorSet {
    for file in &mut set.file {
        for message in &mut file.message_type {
            let mut nested = message.nested_type.iter().flat_map(|nested| &nested.field);
            assert!(
                nested.all(|field| field.number() < FIRST_ADDED),
                "a message inside {} cannot grow",
                message.name()
            );
            message.field.retain(|field| field.number() < FIRST_ADDED);
        }
        let nested = file
            .message_type
            .iter_mut()
            .flat_map(|message| &mut message.enum_type);
        for item in nested.chain(&mut file.enum_type) {
            item.value.retain(|value| value.number() < FIRST_ADDED);
        }
    }
    set
}

/// The full names of the types that have additions, and of the messages that contain such a type.
fn grown_types(current: &FileDescriptorSet) -> BTreeSet<String> {
    fn contains(message: &DescriptorProto, types: &BTreeSet<String>) -> bool {
        message
            .field
            .iter()
            .any(|field| types.contains(field.type_name()))
            || message.nested_type.iter().any(|entry| contains(entry, types))
    }
    let (released, mut grown) = (without_additions(current.clone()), BTreeSet::new());
    loop {
        let known = grown.len();
        for (file, released) in current.file.iter().zip(&released.file) {
            let path = |name: &str| format!(".{}.{name}", file.package());
            let enums = file
                .enum_type
                .iter()
                .filter(|item| !released.enum_type.contains(item));
            grown.extend(enums.map(|item| path(item.name())));
            for message in &file.message_type {
                if !released.message_type.contains(message) || contains(message, &grown) {
                    grown.insert(path(message.name()));
                }
            }
        }
        if grown.len() == known {
            return grown;
        }
    }
}

//! Compiles the `.proto` files with protox, a pure-Rust protobuf compiler, so that no `protoc` is needed.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    let files = [
        "proto/hello.proto",
        "proto/raft.proto",
        "proto/session.proto",
        "proto/peer.proto",
    ];
    let descriptors = protox::compile(files, ["proto"])?;
    let with_services = std::env::var_os("CARGO_FEATURE_NET").is_some();
    // These two are also part of a node's catalog file.
    let json = "#[derive(serde::Serialize, serde::Deserialize)] #[serde(default)] #[non_exhaustive]";
    tonic_prost_build::configure()
        .message_attribute(".mooncake.session.v1.Repository", json)
        .message_attribute(".mooncake.session.v1.Revision", json)
        .btree_map(".mooncake.session.v1.Revision")
        .build_client(with_services)
        .build_server(with_services)
        .bytes(".")
        .compile_fds(descriptors)?;
    Ok(())
}

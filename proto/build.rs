//! Compiles the `.proto` files with protox, a pure-Rust protobuf compiler, so that no `protoc` is needed.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let files = ["hello", "raft", "session", "peer"].map(|name| format!("proto/{name}.proto"));
    for file in &files {
        println!("cargo:rerun-if-changed={file}");
    }
    let with_services = std::env::var_os("CARGO_FEATURE_NET").is_some();
    // These three messages also need serde, because they are part of a node's JSON catalog file.
    let json = "#[derive(serde::Serialize, serde::Deserialize)] #[serde(default)]";
    tonic_prost_build::configure()
        .message_attribute(".mooncake.session.v1.Repository", json)
        .message_attribute(".mooncake.session.v1.Revision", json)
        .message_attribute(".mooncake.session.v1.ReloadGate", json)
        .btree_map(".mooncake.session.v1.Revision")
        .build_client(with_services)
        .build_server(with_services)
        .bytes(".")
        .compile_fds(protox::compile(files, ["proto"])?)?;
    Ok(())
}

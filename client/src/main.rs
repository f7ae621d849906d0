//! The `mooncake_client` binary. Every git commit changes the version and recompiles this file, so the code is in the
//! library.

fn main() -> std::process::ExitCode {
    mooncake_runtime::set_version(mooncake_runtime::build_version!());
    mooncake_client::program::main()
}

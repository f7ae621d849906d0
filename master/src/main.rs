//! `mooncake_master`.

fn main() -> std::process::ExitCode {
    mooncake_program::set_version(mooncake_program::build_version!());
    mooncake_master::program::main(mooncake_state::SUPPORTED_CLUSTER_VERSION)
}

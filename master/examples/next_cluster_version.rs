//! A stand-in for the next release of `mooncake_master`: the same program, except that it supports one more cluster
//! version. Tests run it beside the real one, as in a rolling upgrade.

fn main() -> std::process::ExitCode {
    mooncake_master::program::main(mooncake_state::SUPPORTED_CLUSTER_VERSION + 1)
}

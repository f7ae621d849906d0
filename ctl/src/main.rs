//! `mooncakectl`. Every commit recompiles this file, so the code is in the library.

fn main() -> std::process::ExitCode {
    mooncake_runtime::set_version(mooncake_runtime::build_version!());
    mooncake_ctl::program::main()
}

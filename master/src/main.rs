//! `mooncake_master`.

/// mimalloc replaces glibc's allocator, which takes a tenth of a busy master's time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    mooncake_runtime::set_version(mooncake_runtime::build_version!());
    mooncake_master::program::main(mooncake_state::SUPPORTED_CLUSTER_VERSION)
}

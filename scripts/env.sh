# shellcheck shell=bash
# The paths that the scripts share. Cargo needs none of this.
mooncake_checkout=$(realpath "$(dirname "${BASH_SOURCE[0]}")/..")
mooncake_cache="${XDG_CACHE_HOME:-$HOME/.cache}/mooncake-distribution"
export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-$mooncake_checkout/target}"
[[ :$PATH: == *":$mooncake_cache/bin:"* ]] || PATH=$mooncake_cache/bin:$PATH
# A URL, because pip splits this variable at spaces.
export PIP_CONSTRAINT=file://${mooncake_checkout// /%20}/scripts/python-constraints.txt

# Cargo's options for the programs that the `ci` and `long` tiers test. The programs inject no fault until a test sets
# FAILPOINTS, MOONCAKE_SABOTAGE or MOONCAKE_STALLS.
mooncake_fault_features=(--features=mooncake-{client/failpoints,master/sabotage,testbed/sabotage})
# shellcheck disable=SC2034 # for the scripts that source this file
mooncake_test_build=(--config=.cargo/optimized.toml "${mooncake_fault_features[@]}")

# For builds of other trees, which do not read this checkout's Cargo configuration.
export_rocksdb() {
    local config=$mooncake_checkout/.cargo/local.toml
    [[ -z ${ROCKSDB_LIB_DIR:-} && -e $config ]] || return 0
    ROCKSDB_LIB_DIR=$(sed -n "s/^ROCKSDB_LIB_DIR = '''\(.*\)'''/\1/p" "$config")
    export ROCKSDB_LIB_DIR
}

# For release builds: Cargo compiles RocksDB unless a prebuilt one is installed.
require_optimized_rocksdb() {
    ! command -v micromamba >/dev/null || "$mooncake_checkout/scripts/rocksdb.sh" >&2
    export_rocksdb
    [[ -n ${ROCKSDB_LIB_DIR:-} && $ROCKSDB_LIB_DIR != *-unoptimized/lib ]] || export ROCKSDB_COMPILE=1
}

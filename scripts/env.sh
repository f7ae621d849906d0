# Sourced by every script, after setup.sh. All checkouts share one target directory outside the source tree.
mooncake_cache="${XDG_CACHE_HOME:-$HOME/.cache}/mooncake-distribution"
export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-$mooncake_cache/target}"

# Cargo compares only file times, so it would take a later build of another checkout for a build of this one.
mooncake_checkout=$(realpath "$(dirname "${BASH_SOURCE[0]}")/..")
if [ "$(cat "$CARGO_TARGET_DIR/checkout" 2>/dev/null)" != "$mooncake_checkout" ]; then
    if [ -d "$CARGO_TARGET_DIR" ]; then
        find "$mooncake_checkout" -name target -prune -o -name '*.rs' -exec touch {} +
    fi
    mkdir -p "$CARGO_TARGET_DIR"
    echo "$mooncake_checkout" >"$CARGO_TARGET_DIR/checkout"
fi

# RocksDB takes about 20 minutes to compile on two cores, so link the prebuilt library if setup.sh installed it.
# The version must be the one that librocksdb-sys bundles. ROCKSDB_COMPILE=1 builds from source, with ccache.
rocksdb_version=11.8.1
rocksdb_prefix=$mooncake_cache/rocksdb-$rocksdb_version
if [ -z "${ROCKSDB_COMPILE:-}${ROCKSDB_LIB_DIR:-}" ] && [ -e "$rocksdb_prefix/lib/librocksdb.so" ]; then
    export ROCKSDB_LIB_DIR=$rocksdb_prefix/lib
    export RUSTFLAGS="${RUSTFLAGS:+$RUSTFLAGS }-Clink-arg=-Wl,-rpath,$ROCKSDB_LIB_DIR"
fi
if [ -z "${CXX:-}" ] && command -v ccache >/dev/null 2>&1; then
    export CXX="ccache g++"
fi

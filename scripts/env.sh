# Sourced by every script, after setup.sh. All checkouts share one target directory outside the source tree.
mooncake_cache="${XDG_CACHE_HOME:-$HOME/.cache}/mooncake-distribution"
export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-$mooncake_cache/target}"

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

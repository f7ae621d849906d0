# Sourced by every script, after setup.sh. All checkouts share one target directory outside the source tree.
mooncake_cache="${XDG_CACHE_HOME:-$HOME/.cache}/mooncake-distribution"
export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-$mooncake_cache/target}"

MOONCAKE_CHECKOUT=$(realpath "$(dirname "${BASH_SOURCE[0]}")/..")
export MOONCAKE_CHECKOUT

# Cargo compares only file times. So if another checkout was built last, each file here gets the time of its identical
# counterpart there, or else the current time. Cargo then rebuilds exactly what differs.
mooncake_claim_target() {
    local here=$MOONCAKE_CHECKOUT marker=$CARGO_TARGET_DIR/checkout identity='%i.%.9W %n' last other file
    last=$(cat "$marker" 2>/dev/null || true)
    [ "$last" != "$(stat -c "$identity" "$here")" ] || return 0
    other=${last#* }
    # The other checkout may have been replaced, and earlier times would mislead a build in target/.
    [[ $last == "$(stat -c "$identity" "$other" 2>/dev/null)" && ! -d $here/target ]] || other=
    if [ -d "$CARGO_TARGET_DIR" ]; then
        find "$here" -mindepth 1 \( -name '.*' -o -name target -o -name node_modules -o -name venv -o -name dist \
            -o -samefile "$CARGO_TARGET_DIR" \) -prune -o -type f -printf '%P\0' | while IFS= read -r -d '' file; do
            # That macro compiles the checkout's path in.
            if [ -n "$other" ] && cmp -s "$other/$file" "$here/$file" && ! grep -q 'env![(]"CARGO_MANIFEST_DIR' "$here/$file"; then
                touch -r "$other/$file" "$here/$file"
            else
                touch "$here/$file"
            fi
        done
    fi
    mkdir -p "$CARGO_TARGET_DIR"
    stat -c "$identity" "$here" >"$marker"
}
mooncake_claim_target
# Another checkout may be built while this shell lives.
cargo() { mooncake_claim_target && command cargo "$@"; }

# RocksDB takes about 20 minutes to compile on two cores, so link the prebuilt library if setup.sh installed it.
# The version must be the one that librocksdb-sys bundles. ROCKSDB_COMPILE=1 builds from source, with ccache.
rocksdb_version=11.8.1
rocksdb_prefix=$mooncake_cache/rocksdb-$rocksdb_version
if [ -z "${ROCKSDB_COMPILE:-}${ROCKSDB_LIB_DIR:-}" ] && [ -e "$rocksdb_prefix/lib/librocksdb.so" ]; then
    export ROCKSDB_LIB_DIR=$rocksdb_prefix/lib
    # RUSTFLAGS cannot hold a path with a space.
    read -ra mooncake_flags <<<"${RUSTFLAGS:-}"
    mooncake_flags+=("-Clink-arg=-Wl,-rpath,$ROCKSDB_LIB_DIR")
    CARGO_ENCODED_RUSTFLAGS=$(IFS=$'\x1f' && echo "${mooncake_flags[*]}")
    export CARGO_ENCODED_RUSTFLAGS
fi
if [ -z "${CXX:-}" ] && command -v ccache >/dev/null 2>&1; then
    export CXX="ccache g++"
fi

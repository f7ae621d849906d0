#!/usr/bin/env bash
# Installs RocksDB as a shared library in the user's cache, and tells Cargo about it in .cargo/local.toml.
# That file also turns on the compiler wrapper, which lets the programs find the library at run time.
# It takes conda-forge's build if micromamba can install that, and otherwise compiles an unoptimized one.
# With ROCKSDB_LIB_DIR or ROCKSDB_COMPILE=1 set, it leaves the choice to librocksdb-sys.
set -euo pipefail
cd "$(dirname "$0")/.."
config='# Written by scripts/rocksdb.sh.
[build]
rustc-workspace-wrapper = "scripts/rustc.sh"'
grep -qs scripts/rustc.sh .cargo/local.toml || echo "$config" >.cargo/local.toml
[ -z "${ROCKSDB_COMPILE:-}${ROCKSDB_LIB_DIR:-}" ] || exit 0
. scripts/env.sh

version=$(sed -n '/^name = "librocksdb-sys"/ { n; s/.*+\(.*\)"/\1/p }' Cargo.lock)
prebuilt=$mooncake_cache/rocksdb-$version
compiled=$prebuilt-unoptimized
mkdir -p "$mooncake_cache"
exec 9>"$mooncake_cache/rocksdb.lock"
flock 9

# A failure can take minutes, so a machine that has a compiled library tries once a day.
download() {
    command -v micromamba >/dev/null || return 1
    [ -z "$(find "$prebuilt.tried" -mtime -1 2>/dev/null)" ] || [ ! -e "$compiled/complete" ] || return 1
    touch "$prebuilt.tried"
    echo "setup: installing RocksDB $version from conda-forge"
    rm -rf "$prebuilt"
    micromamba create --quiet --yes --prefix "$prebuilt" --channel conda-forge "rocksdb=$version" && touch "$prebuilt/complete"
}

# Each of RocksDB's 340 files spends most of its time on the same headers, so they are compiled in a few large units.
compile() {
    local units=6 unit_kib=$((3 << 20)) work=$compiled/build crate jobs
    crate=$(cargo metadata --locked --format-version 1 --filter-platform host-tuple |
        grep -o '"[^"]*/librocksdb-sys[^/"]*/Cargo.toml"' | tr -d '"')
    crate=${crate%/*}
    jobs=$(awk -v cores="$(nproc)" "/^MemAvailable/ { n = int(\$2 / $unit_kib); print (n < 1 ? 1 : n < cores ? n : cores) }" /proc/meminfo)
    echo "setup: compiling RocksDB $version in $units parts, once. This takes a few minutes; with micromamba it is downloaded instead"
    rm -rf "$compiled"
    mkdir -p "$work" "$compiled/lib"
    { grep -vx -e util/build_version.cc -e '' "$crate/rocksdb_lib_sources.txt" && echo build_version.cc; } |
        sed 's/.*/#include "&"/' >"$work/all"
    split --number="l/$units" --numeric-suffixes=1 --suffix-length=1 --additional-suffix=.cc "$work/all" "$work/"
    # The definitions are those of librocksdb-sys on Linux.
    # shellcheck disable=SC2016 # expanded by the inner shell
    seq "$units" | env --chdir="$work" xargs -P "$jobs" -I{} sh -c '"$@" -c "$0.cc" && echo "setup: compiled part $0"' {} \
        g++ -std=c++20 -w -fPIC -fvisibility-inlines-hidden -include cstdint -I"$crate"{,/rocksdb,/rocksdb/include} \
        -D{NDEBUG,OS_LINUX,HAVE_ALIGNED_NEW,HAVE_UINT128_EXTENSION} -DROCKSDB_{PLATFORM,LIB_IO}_POSIX \
        -DROCKSDB_{SCHED_GETCPU,AUXV_GETAUXVAL,FALLOCATE,RANGESYNC}_PRESENT
    echo '{ global: rocksdb_*; local: *; };' >"$work/exports"
    g++ -shared -pthread -Wl,--no-undefined,--version-script="$work/exports" "$work"/*.o -ldl -o "$compiled/lib/librocksdb.so"
    rm -r "$work"
    touch "$compiled/complete"
}

prefix=$prebuilt
if [ ! -e "$prebuilt/complete" ] && ! download; then
    prefix=$compiled
    [ -e "$compiled/complete" ] || compile
fi

config+="
[env]
ROCKSDB_LIB_DIR = '''$prefix/lib'''"
[ "$(cat .cargo/local.toml 2>/dev/null)" = "$config" ] || echo "$config" >.cargo/local.toml

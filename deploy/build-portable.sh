#!/usr/bin/env bash
# Makes a release build that runs on glibc 2.28 and later, and prints the directory of its programs.
# Usage: deploy/build-portable.sh x86_64|aarch64
# It runs on x86-64 and takes the C compilers and the C library from conda-forge, and Rust's standard library from rustup.
set -euo pipefail
cd "$(dirname "$0")/.."

die() {
    echo "build-portable: $*" >&2
    exit 1
}

arch=${1:-}
[[ $# = 1 && $arch =~ ^(x86_64|aarch64)$ ]] || die "the architecture is '$*'. Use x86_64 or aarch64"
[ "$(uname -m)" = x86_64 ] || die "the cross compilers run on x86_64, and this machine is $(uname -m)"
command -v micromamba >/dev/null || die "micromamba is not installed. It fetches the compilers"
scripts/setup.sh --no-rocksdb >&2
. scripts/env.sh

triple=$arch-unknown-linux-gnu
[ -d "$(rustc --print target-libdir --target "$triple")" ] || rustup target add "$triple" >&2

gcc=14 glibc=2.28
toolchain=$mooncake_cache/portable-gcc-$gcc-glibc-$glibc
if [ ! -e "$toolchain/complete" ]; then
    rm -rf "$toolchain"
    micromamba create --quiet --yes --prefix "$toolchain" --channel conda-forge \
        gxx_impl_linux-{64,aarch64}=$gcc sysroot_linux-{64,aarch64}=$glibc >&2
    touch "$toolchain/complete"
fi

target=${triple//-/_} tools=$toolchain/bin/$arch-conda-linux-gnu
export CARGO_TARGET_DIR=$CARGO_TARGET_DIR/portable-$arch
export "CARGO_TARGET_${target^^}_LINKER=$tools-gcc" "CC_$target=$tools-gcc" "CXX_$target=$tools-g++" "AR_$target=$tools-ar"
export "BINDGEN_EXTRA_CLANG_ARGS_$target=--sysroot=$toolchain/$arch-conda-linux-gnu/sysroot"
require_optimized_rocksdb
if [[ $arch = aarch64 || -n ${ROCKSDB_COMPILE:-} ]]; then
    # RocksDB is compiled into the master. So is the C++ library, since older systems have one that is too old. The linker
    # prefers a shared library, so it gets a directory with only the static one.
    export ROCKSDB_COMPILE=1
    mkdir -p "$toolchain/static/$arch"
    ln -sf "$("$tools-g++" -print-file-name=libstdc++.a)" "$toolchain/static/$arch/"
    export CARGO_ENCODED_RUSTFLAGS=-Lnative=$toolchain/static/$arch
fi

cargo build --release --locked --target "$triple" >&2
echo "$CARGO_TARGET_DIR/$triple/release"

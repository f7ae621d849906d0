#!/usr/bin/env bash
# Prints the directory with an earlier release's programs.
# Usage: scripts/release-bin.sh RELEASE     (such a directory, or a commit to build them from, once)
set -euo pipefail
repo=$(realpath "$(dirname "$0")/..")
release=$1
if [[ -d $release ]]; then
    realpath "$release"
    exit
fi
git -C "$repo" cat-file -e "$release^{commit}" || {
    echo "$release is neither a directory nor a commit in this clone. Run 'git fetch --unshallow', or pass a directory with the release's binaries" >&2
    exit 2
}
# shellcheck source=scripts/env.sh
. "$repo/scripts/env.sh"
export_rocksdb
tree=$mooncake_cache/release-$release
mkdir -p "$tree"
git -C "$repo" archive "$release" | tar -x -C "$tree"
cd "$tree"
unset MOONCAKE_COMMIT
RUSTC_WORKSPACE_WRAPPER=$repo/scripts/rustc.sh cargo build --locked --workspace --target-dir target --bin mooncake_master --bin mooncake_client --bin mooncakectl >&2
echo "$tree/target/debug"

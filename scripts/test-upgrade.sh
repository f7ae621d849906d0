#!/usr/bin/env bash
# Runs rolling upgrades in mid-job, from the last release to this checkout.
# Usage: scripts/test-upgrade.sh [DIR] [--write-fixture FILE]
#   DIR              the release's three binaries [default: build them from git, once]
#   --write-fixture  instead, write the archive for chaos-tests/tests/fixtures
set -euo pipefail
release=228eae4
repo=$(realpath "$(dirname "$0")/..")
"$repo/scripts/setup.sh"
# shellcheck source=scripts/env.sh
. "$repo/scripts/env.sh"

if [[ ${1:--} != -* ]]; then
    old=$(realpath -e "$1")
    shift
else
    git -C "$repo" cat-file -e "$release^{commit}" || {
        echo "commit $release is not in this clone. Run 'git fetch --unshallow', or pass a directory with its binaries" >&2
        exit 2
    }
    tree=$mooncake_cache/release-$release
    mkdir -p "$tree"
    git -C "$repo" archive "$release" | tar -x -C "$tree"
    (cd "$tree" && cargo build --locked --workspace --target-dir target \
        --bin mooncake_master --bin mooncake_client --bin mooncakectl)
    old=$tree/target/debug
fi

(cd "$repo" && cargo build --quiet --workspace --bin mooncake_master --bin mooncake_client --bin mooncakectl --bin upgrade)
"$CARGO_TARGET_DIR/debug/upgrade" "$old" "$@"

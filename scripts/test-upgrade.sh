#!/usr/bin/env bash
# Upgrades clusters to this checkout: from every release after a full stop, and from the last one also in mid-job.
# Usage: scripts/test-upgrade.sh [RELEASE...]
#        scripts/test-upgrade.sh RELEASE --write-fixture FILE
#   RELEASE          a directory with a release's three binaries, or a commit to build them from, once
#                    [default: 228eae4 493085f 200ef75 fd15eed 63c6374 a31f5c9 2a01fce d58acf2 886c058]
#   --write-fixture  instead, have the last release write the archive for chaos-tests/tests/fixtures
set -euo pipefail
repo=$(realpath "$(dirname "$0")/..")

releases=()
while [[ ${1:--} != -* ]]; do
    releases+=("$1")
    shift
done
if [[ ${1:-} == --write-fixture* && ${#releases[@]} != 1 ]]; then
    echo "--write-fixture needs exactly one RELEASE" >&2
    exit 2
fi
[[ ${#releases[@]} != 0 ]] || releases=(228eae4 493085f 200ef75 fd15eed 63c6374 a31f5c9 2a01fce d58acf2 886c058)

"$repo/scripts/setup.sh"
# shellcheck source=scripts/env.sh
. "$repo/scripts/env.sh"
"$repo/scripts/build.sh" --bin=upgrade

for release in "${releases[@]}"; do
    old=$("$repo/scripts/release-bin.sh" "$release")
    echo "from $release:"
    "$CARGO_TARGET_DIR/debug/upgrade" "$old" "$@"
done

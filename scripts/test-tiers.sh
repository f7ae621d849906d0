#!/usr/bin/env bash
# Checks that each test function in the sources runs in exactly one step of test.sh, and each RDMA test in `rdma`.
# Usage: scripts/test-tiers.sh ARGUMENTS...    (for each step, what it passes to `cargo nextest run`)
set -euo pipefail
cd "$(dirname "$0")/.."

written=$(find . -name target -prune -o -name node_modules -prune -o -name '*.rs' -exec awk '
    /^ *#\[(tokio::)?test[](]/ { is_test = 1 }
    is_test && !/^ *\/\// && match($0, /fn [A-Za-z0-9_]+/) { print substr($0, RSTART + 3, RLENGTH - 3); is_test = 0 }' {} +
    sed -n 's/^test_\(\w*\) *().*/rdma:\1/p' crates/rdma/vm/guest/*.sh)
listed=$(for arguments; do
    # shellcheck disable=SC2086 # a list of arguments
    cargo nextest list --cargo-quiet --message-format oneline $arguments || exit
done | sed -nE 's/.*[ :]//p' && crates/rdma/vm/test.sh --list | sort -u | sed 's/^/rdma:/')

diff --unchanged-line-format= --old-line-format='runs in no step: %L' --new-line-format='runs more often than it is written: %L' \
    <(sort <<<"$written") <(sort <<<"$listed")
echo "each of the $(wc -l <<<"$written") tests runs in one step"

#!/usr/bin/env bash
# Checks that masters of the last release and of this checkout cannot diverge: logs must give the same result and digest
# at every entry in both state machines.
# Usage: scripts/test-replay.sh [LOG...]
#   LOG  more logs than the generated ones, from a soak that ran with MOONCAKE_SAVE_LOGS=LOG and
#        MOONCAKE_MASTER_MAX_CLUSTER_VERSION set to the last release's version
set -euo pipefail
logs=()
for log; do logs+=("$(realpath "$log")"); done
cd "$(dirname "$0")/.."
# shellcheck source=scripts/env.sh
. scripts/env.sh
release=886c058 cluster_version=23
work=$mooncake_cache/replay
mkdir -p "$work"

# build NAME: builds the example against the state machine in $work/NAME. The version keeps the builds apart.
build() {
    install -D master/state/examples/replay.rs -t "$work/$1/master/state/examples"
    sed -i "s/^version = \"[^\"]*/&+$1/" "$work/$1/Cargo.toml"
    (cd "$work/$1" && cargo build --quiet --target-dir "$work/target" -p mooncake-state --example replay)
    cp "$work/target/debug/examples/replay" "$work/replay-$1"
}

rm -rf "$work/new"
mkdir "$work/new"
git ls-files -z --cached --others --exclude-standard | tar -c --null --ignore-failed-read -T - | tar -x --touch -C "$work/new"
build new

mkdir -p "$work/$release"
git archive $release | tar -x -C "$work/$release"
build $release
(cd "$work/new" && MOONCAKE_WRITE_HISTORIES=$work/all.log MOONCAKE_HISTORY_VERSION=$cluster_version \
    cargo test --quiet --target-dir "$work/target" -p mooncake-state --lib histories_apply_every_released_command)
cat /dev/null "${logs[@]}" >>"$work/all.log"

"$work/replay-$release" <"$work/all.log" >"$work/old.txt" &
"$work/replay-new" <"$work/all.log" >"$work/new.txt"
wait $!
if ! cmp "$work/old.txt" "$work/new.txt"; then
    diff "$work/old.txt" "$work/new.txt" | head -n 4 || true
    echo "the state machines diverge. The line numbers are those of $work/all.log" >&2
    exit 1
fi
echo "$(wc -l <"$work/new.txt") entries and snapshots give the same results as in $release"

# The injected bug changes no reply: a deleted pin stops protecting its old versions.
sed -i 's/self.protect_old_versions(name);//' "$work/new/master/state/src/apply/pins.rs"
(cd "$work/new" && cargo build --quiet --target-dir "$work/target" -p mooncake-state --example replay 2>/dev/null)
if cmp -s "$work/old.txt" <("$work/target/debug/examples/replay" <"$work/all.log" 2>/dev/null); then
    echo "the comparison did not detect an injected bug" >&2
    exit 1
fi
echo "an injected bug is detected"

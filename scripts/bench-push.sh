#!/usr/bin/env bash
# Measures `mooncakectl push` from a remote machine in a network namespace. Needs root, micromamba and 25 GB of disk.
# Usage: scripts/bench-push.sh BIN_DIR [PART...]    the parts are uplink, optimizer, endurance and memory
set -euo pipefail
MOONCAKE_BIN=$(realpath -e "${1:?usage: $0 BIN_DIR [PART...]}") parts=("${@:2}")
[ $# -gt 1 ] || parts=(uplink optimizer endurance memory)
cd "$(dirname "$0")/.."
scripts/setup.sh time
. scripts/training-tools.sh
WEED=$(scripts/test-sources.sh seaweedfs) RCLONE=$(scripts/test-sources.sh rclone)
export MOONCAKE_BIN WEED RCLONE
unset AWS_CA_BUNDLE AWS_SESSION_TOKEN
for part in "${parts[@]}"; do isolated chaos-tests/engines/bench_push.py "$part"; done

#!/usr/bin/env bash
# Runs the README's `sh` examples in an empty directory, with the default ports and models from Hugging Face.
# Usage: scripts/test-readme.sh BIN_DIR
set -euo pipefail
PATH=$(realpath -e "${1:?usage: $0 BIN_DIR}"):$PATH
examples=$(awk '/^```/ {inside = ($0 == "```sh"); next} inside' "$(dirname "$0")/../README.md")
dir=$(mktemp -d)
trap 'jobs -p | xargs -r kill; wait; rm -rf "$dir"' EXIT
cd "$dir"
unset "${!MOONCAKE_@}"

# The first line starts the cluster.
bash -c "exec ${examples%%$'\n'*}" >dev.log &
until grep -qs '^Endpoint:' dev.log; do
    kill -0 $!
    sleep 0.2
done
timeout 900 bash -euxo pipefail -c "${examples#*$'\n'}"

test -s embed/model.safetensors
for root in .mooncake/offset-0/client-*; do
    test -s "$root/pins/embed/current/model.safetensors"
    test -s "$(mooncakectl wait distilbert/distilgpt2 --root "$root" --deadline 0)/model.safetensors"
done

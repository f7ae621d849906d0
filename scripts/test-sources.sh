#!/usr/bin/env bash
# Installs what the source tests compare against, and prints its path.
# Usage: scripts/test-sources.sh seaweedfs | oras | rclone    the S3 server, or a client (needs micromamba)
#        scripts/test-sources.sh model-signing               the OpenSSF signing tool
#        scripts/test-sources.sh snapshot REPO [PATTERN...]  the result of huggingface_hub's snapshot_download
#        scripts/test-sources.sh transformers                a Python with transformers, without torch
set -euo pipefail
# shellcheck source=scripts/env.sh
. "$(dirname "$0")/env.sh"
cache=$mooncake_cache
mkdir -p "$cache"
exec 9>"$cache/test-sources.lock"
flock 9
hub_client=huggingface_hub==2.10.0

# Creates the environment NAME with the given packages, and sets venv.
python_environment() {
    venv=$cache/$1
    if [ "$(cat "$venv/.complete" 2>/dev/null)" != "${*:2}" ]; then
        python3 -m venv --clear "$venv" >&2
        "$venv/bin/pip" install --quiet --retries 10 --no-compile "${@:2}" >&2
        echo "${*:2}" >"$venv/.complete"
    fi
}

# Installs PACKAGE at VERSION from conda-forge, and prints the path of its PROGRAM.
conda_program() {
    if [ ! -x "$cache/$1/bin/$3" ]; then
        command -v micromamba >/dev/null || {
            echo "the source tests install $1 from conda-forge: install micromamba first" >&2
            exit 1
        }
        rm -rf "${cache:?}/$1"
        micromamba create --quiet --yes --prefix "$cache/$1" --channel conda-forge "$1=$2" >&2
    fi
    echo "$cache/$1/bin/$3"
}

case ${1:-} in
seaweedfs) conda_program seaweedfs 4.18 weed ;;
oras) conda_program oras 1.2.3 oras ;;
rclone) conda_program rclone 1.73.3 rclone ;;
model-signing)
    # It imports these two without requiring them.
    python_environment model-signing model-signing==1.1.1 certifi pyopenssl
    echo "$venv/bin/model_signing"
    ;;
transformers)
    python_environment transformers "$hub_client" transformers==5.27.1
    echo "$venv/bin/python"
    ;;
snapshot)
    python_environment hub-client "$hub_client"
    snapshot=$("$venv/bin/python" -c 'import sys, huggingface_hub as hub
print(hub.snapshot_download(sys.argv[2], allow_patterns=sys.argv[3:] or None, cache_dir=sys.argv[1], token=False))' \
        "$cache/hub-models" "${@:2}")
    # A snapshot consists of symbolic links; the tests compare regular files.
    [ -d "$snapshot.files" ] || cp --recursive --dereference --link "$snapshot" "$snapshot.files"
    echo "$snapshot.files"
    ;;
*)
    echo "usage: $0 seaweedfs | oras | rclone | model-signing | transformers | snapshot REPO [PATTERN...]" >&2
    exit 2
    ;;
esac

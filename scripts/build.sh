#!/usr/bin/env bash
# Builds the master, the client and mooncakectl for the quickstart and the tests.
# Usage: scripts/build.sh [OPTION OF `cargo build`]...
set -euo pipefail
cd "$(dirname "$0")/.."
# Selecting the workspace and an example gives each dependency the features that it has in `cargo test`, which
# then reuses all of this build.
exec cargo build --workspace --bin=mooncake_master --bin=mooncake_client --bin=mooncakectl --example=next_cluster_version "$@"

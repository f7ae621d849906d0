#!/usr/bin/env bash
# Tests deploy/monitoring with promtool, and with a Prometheus that scrapes a real cluster. Needs Node.js 26 or newer.
# MOONCAKE_BIN names a directory of programs to test instead of building them.
set -euo pipefail
cd "$(dirname "$0")/.."
[ -n "${MOONCAKE_BIN:-}" ] || scripts/setup.sh
. scripts/env.sh

# Unpacked rather than installed, which would start a system service.
PATH=$PATH:$mooncake_cache/prometheus/usr/bin
if ! hash prometheus promtool 2>/dev/null; then
    mkdir -p "$mooncake_cache/prometheus"
    (
        cd "$mooncake_cache/prometheus"
        apt-get download prometheus || { apt-get update && apt-get download prometheus; }
        # Some releases package promtool separately.
        if apt-cache show promtool >/dev/null 2>&1; then apt-get download promtool; fi
        for package in ./*.deb; do dpkg-deb --extract "$package" .; done
    )
fi
promtool check rules deploy/monitoring/alerts.yml
promtool test rules deploy/monitoring/alerts.test.yml

[ -n "${MOONCAKE_BIN:-}" ] || cargo build --quiet --workspace --bins
MOONCAKE_BIN=${MOONCAKE_BIN:-$CARGO_TARGET_DIR/debug} node --test-reporter=spec chaos-tests/js/monitoring.test.js

#!/usr/bin/env bash
# Lints the web page, then tests it in headless Chromium against real clusters. Needs Node.js 26 or newer.
# Usage: scripts/test-ui.sh [lint]
# MOONCAKE_BIN names a directory of programs to test instead of building them.
set -euo pipefail
cd "$(dirname "$0")/.."
js=chaos-tests/js
[ $js/node_modules -nt $js/package-lock.json ] || npm ci --prefix $js --no-audit --no-fund
PATH=$PWD/$js/node_modules/.bin:$PATH
prettier --print-width 120 --check master/ui $js/*.js
eslint --config $js/eslint.config.js master/ui $js/*.js
tsc --project master/ui/jsconfig.json
[ "${1:-}" != lint ] || exit 0

scripts/setup.sh chromium fonts-inter haproxy
. scripts/env.sh
[ -n "${MOONCAKE_BIN:-}" ] || cargo build --quiet --workspace --bins --example simulated_nodes
export MOONCAKE_BIN=${MOONCAKE_BIN:-$CARGO_TARGET_DIR/debug} SCREENSHOTS=$CARGO_TARGET_DIR/ui-screenshots
CHROMIUM=$(command -v chromium) node --test --test-concurrency=1 --test-reporter=spec $js/ui*.test.js
echo "screenshots: $SCREENSHOTS"

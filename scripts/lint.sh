#!/usr/bin/env bash
# Lints the Python, JavaScript and CSS files. All Python files are tests, so there is no type check for them.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/env.sh
version=0.17.8
venv=$mooncake_cache/ruff-$version
if [ ! -x "$venv/bin/ruff" ]; then
    python3 -m venv --clear "$venv"
    "$venv/bin/pip" install --quiet --retries 10 "ruff==$version"
fi
"$venv/bin/ruff" check --no-cache --extend-select ANN0,ANN2 chaos-tests/engines chaos-tests/tests deploy scripts
scripts/test-ui.sh lint

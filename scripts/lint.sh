#!/usr/bin/env bash
# Lints the Python, JavaScript and CSS files, and checks the types and the unit tests of the Python package.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/env.sh
version=0.17.8
venv=$mooncake_cache/ruff-$version
if [ ! -x "$venv/bin/mypy" ]; then
    python3 -m venv --clear "$venv"
    "$venv/bin/pip" install --quiet --retries 10 "ruff==$version" mypy==2.5.0
fi
"$venv/bin/ruff" check --no-cache --extend-select ANN0,ANN2 chaos-tests/engines chaos-tests/tests deploy examples scripts python
"$venv/bin/mypy" --strict --ignore-missing-imports --cache-dir=/dev/null python/mooncake_distribution examples scripts/reference.py
"$venv/bin/python" -B -m unittest discover --start-directory python
scripts/test-ui.sh lint

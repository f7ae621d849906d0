#!/usr/bin/env bash
# A RUSTC_WORKSPACE_WRAPPER that adds libFuzzer's coverage counters, so that dependencies need no rebuild.
# Build scripts and macros run without libFuzzer.
if [[ ${CARGO_CRATE_NAME:-build_script} == build_script* || " $* " == *" --crate-type proc-macro "* ]]; then exec "$@"; fi
exec "$(dirname "$0")/../../scripts/rustc.sh" "$@" -Copt-level=1 -Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-{level=4,inline-8bit-counters,pc-table,trace-compares}

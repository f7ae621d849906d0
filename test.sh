#!/usr/bin/env bash
# Every check of the project: format, lints, unit, property, integration and crash tests, and the end-to-end
# tests with real processes. Installs what it needs. Ends with one summary; exits 0 only if all of it passed.
#
# Usage: ./test.sh            the default steps
#        ./test.sh long       the long steps
#        ./test.sh NAME ...   only the named steps
set -euo pipefail
cd "$(dirname "$0")"

default=(fmt clippy shellcheck lint crash sabotage tests quickstart readme rdma)
long=(engines ui monitoring openapi deploy kubernetes upgrade fuzz year)
case "$*" in
"") only=("${default[@]}") ;;
long) only=("${long[@]}") ;;
*) only=("$@") ;;
esac
for name in "${only[@]}"; do
    if [[ " ${default[*]} ${long[*]} " != *" $name "* ]]; then
        echo "test.sh: there is no step '$name'; the steps are: ${default[*]} ${long[*]}" >&2
        exit 2
    fi
done

# python3-venv: the real model is loaded with the safetensors package; e2fsprogs, mount: disks that fail; iproute2,
# nftables: hosts and what happens between them; haproxy, nginx-light: deploy/; libfaketime: wall clocks that jump.
scripts/setup.sh python3-venv e2fsprogs mount iproute2 nftables haproxy nginx-light libfaketime shellcheck curl openssl \
    docker-registry
. scripts/env.sh
logs=$CARGO_TARGET_DIR/test-logs
mkdir -p "$logs"

passed=0 failed=0 skipped=0 table=()

is_selected() { [[ " ${only[*]} " == *" $1 "* ]]; }

# step NAME COMMAND...: runs it, shows it live, counts the test runner's results.
step() {
    local name=$1 log=$logs/$1.log started=$SECONDS ok=ok
    shift
    is_selected "$name" || return 0
    printf '\n==== %s: %s\n' "$name" "$*"
    if ! "$@" 2>&1 | tee "$log"; then ok=FAILED; fi
    local p f s
    read -r p f s < <(sed -n 's/^test result: .* \([0-9]*\) passed; \([0-9]*\) failed; \([0-9]*\) ignored.*/\1 \2 \3/p' "$log" |
        awk '{p += $1; f += $2; s += $3} END {print p + 0, f + 0, s + 0}')
    if [ $((p + f + s)) = 0 ]; then
        # A step that is one check: it passed or failed as a whole.
        if [ $ok = ok ]; then p=1; else f=1; fi
    elif [ $ok = FAILED ] && [ "$f" = 0 ]; then
        f=1 # it did not get as far as a result line: a build failed or a test program died
    fi
    passed=$((passed + p)) failed=$((failed + f)) skipped=$((skipped + s))
    table+=("$(printf '%-10s %-7s %4d passed %3d failed %3d skipped  %4d s' "$name" "$ok" "$p" "$f" "$s" "${took:-$((SECONDS - started))}")")
}

# built COMMAND...: runs it with the programs that the tests use. Any other selection of targets has other features,
# and would compile the workspace again.
bin=$CARGO_TARGET_DIR/debug
built() {
    cargo build --quiet --workspace --bins --examples && MOONCAKE_BIN=$bin "$@"
}

step fmt cargo fmt --check
step clippy cargo clippy --quiet --workspace --all-targets -- -D warnings
step shellcheck shellcheck -x scripts/test-{deploy,engines,monitoring,openapi,readme,sources,ui,upgrade}.sh \
    scripts/{bench-hub,bench-sources,fuzz,lint,release-bin}.sh fuzz/instrument.sh deploy/{package.sh,compose/init.sh,tests/node.sh,debian/p*}
step lint scripts/lint.sh
# First, because they build the product with failpoints and with switches that break it on purpose, which the binaries
# under test must not have.
broken=mooncake-client/failpoints,mooncake-master/sabotage,mooncake-chaos/sabotage
step crash cargo test --quiet --workspace --features $broken --test store_crash
step sabotage bash -c "cargo build --quiet --workspace --bins --test sabotage --features $broken && cargo test --quiet --workspace --features $broken --test sabotage"
step tests built cargo test --workspace --all-targets --no-fail-fast
step quickstart built scripts/test-quickstart.sh
step readme built scripts/test-readme.sh "$bin"
# In virtual machines; where this host cannot run any it says so, loudly.
step rdma rdma/vm/test.sh
# The year keeps one core busy for a long time, so it runs beside the other long steps and is collected after them.
year=(cargo test --quiet --workspace --lib a_fleet_runs_for_a_year)
if is_selected year; then
    "${year[@]}" --no-run || true # the run reports a failed build
    set -m                        # in its own process group, so that the trap reaches the test
    MOONCAKE_YEAR=full nice "${year[@]}" -- --nocapture </dev/null >"$logs/year.out" 2>&1 &
    year_pid=$! year_began=$(date +%s)
    set +m
    trap 'kill -- "-$year_pid" 2>/dev/null || true' EXIT
fi
step engines built scripts/test-engines.sh "$bin"
step ui built scripts/test-ui.sh
step monitoring built scripts/test-monitoring.sh
step openapi built scripts/test-openapi.sh "$bin"
step deploy built scripts/test-deploy.sh
step kubernetes built scripts/test-deploy.sh kubernetes
step upgrade scripts/test-upgrade.sh
step fuzz scripts/fuzz.sh
year_result() { cat "$logs/year.out" && return "$year_status"; }
if is_selected year; then
    printf '\n==== waiting for the year\n'
    year_status=0
    wait "$year_pid" || year_status=$?
    trap - EXIT
    took=$(($(stat -c %Y "$logs/year.out") - year_began)) step year year_result
fi

printf '\n==== summary\n'
printf '%s\n' "${table[@]}"
if [ "$skipped" != 0 ]; then
    echo "WARNING: $skipped tests were skipped; a skipped check counts as not done"
fi
echo "$passed passed, $failed failed, $skipped skipped"
if [ "$passed" = 0 ]; then
    echo "FAILED: nothing was checked"
fi
[ "$failed" = 0 ] && [ "$skipped" = 0 ] && [ "$passed" -gt 0 ]

#!/usr/bin/env bash
# Runs the project's checks and ends with one summary. Exits with code 0 only if all of them passed.
#
# Usage: ./test.sh            the tests that need only rustup, on Debian or Ubuntu
#        ./test.sh ci         the rest of CI: lints, and the tests that need root, other servers or downloads
#        ./test.sh long       the slow suites
#        ./test.sh NAME ...   the named steps or tiers; `tests` stands for `core simulation e2e chaos`
set -euo pipefail
unset CDPATH
cd "$(dirname "$0")"

default=(fmt core)
ci=(clippy shellcheck lint crash sabotage simulation tiers e2e chaos quickstart readme rdma)
long=(load engines ui monitoring openapi deploy kubernetes portable upgrade replay compat fuzz year)
is_step() { [[ " ${default[*]} ${ci[*]} ${long[*]} " == *" $1 "* ]]; }
only=()
for name in "${@:-default}"; do
    case $name in
    default) only+=("${default[@]}") ;;
    ci) only+=("${ci[@]}") ;;
    long) only+=("${long[@]}") ;;
    tests) only+=(core simulation e2e chaos) ;;
    *)
        only+=("$name")
        is_step "$name" && continue
        [[ $name == -h || $name == --help ]] && status=0 || status=2
        [ "$status" = 0 ] || echo "test.sh: there is no step '$name'" >&2
        printf '%s\n' "Usage: ./test.sh [TIER|STEP]..." "default: ${default[*]}" "ci: ${ci[*]}" "long: ${long[*]}" >&2
        exit "$status"
        ;;
    esac
done

scripts/prerequisites.sh "${only[@]}"
. scripts/env.sh
logs=$CARGO_TARGET_DIR/test-logs
mkdir -p "$logs"

passed=0 failed=0 skipped=0 table=()

is_selected() { [[ " ${only[*]} " == *" $1 "* ]]; }

# step NAME COMMAND...: runs it, shows it live, counts the test runner's results.
step() {
    local name=$1 log=$logs/$1.log started=$SECONDS ok=ok
    shift
    is_step "$name" || { echo "test.sh: the step $name is in no tier" >&2 && exit 2; }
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

declare -A running=() began=()
trap 'kill -- "${running[@]/#/-}" 2>/dev/null || true' EXIT

# start NAME COMMAND...: runs a step beside the following ones, until `collect NAME`.
start() {
    is_selected "$1" || return 0
    set -m # in its own process group, so that the trap reaches the tests
    "${@:2}" </dev/null >"$logs/$1.out" 2>&1 &
    running[$1]=$! began[$1]=$(date +%s)
    set +m
}

# when_idle COMMAND...: for a step that only computes. It takes the time that the others spend waiting. Compile it first, or
# it holds Cargo's lock at the lowest priority.
when_idle() { renice -n 19 -p $BASHPID >/dev/null && "$@"; }

replay() { cat "$logs/$1.out" && return "$2"; }

collect() {
    is_selected "$1" || return 0
    printf '\n==== waiting for %s\n' "$1"
    local status=0
    wait "${running[$1]}" || status=$?
    unset "running[$1]"
    took=$(($(stat -c %Y "$logs/$1.out") - ${began[$1]})) step "$1" replay "$1" "$status"
}

# built COMMAND...: runs it with the programs that the tests use. Any other selection of targets has other features,
# and would compile the workspace again.
bin=$CARGO_TARGET_DIR/debug
optimized=--config=.cargo/optimized.toml
built() {
    cargo build --quiet --workspace $optimized --bins --examples && MOONCAKE_BIN=$bin "$@"
}

# What each step passes to `cargo test --workspace`. These features break the product on purpose, so the steps with them
# come before those that use `built`.
broken="--features mooncake-client/failpoints,mooncake-master/sabotage,mooncake-chaos/sabotage"
# These compute for minutes, which is still less than optimising their test programs takes.
simulations=(placement::tests:: swarm::simulation:: tests::properties:: tests::history:: store::tests::model::
    limits_hold_and_everything_ends_whatever_happens)
# These end-to-end tests move gigabytes or run hundreds of jobs.
load_tests=(two_hundred_jobs_at_once an_edit_to_a_model_of_1_gib weights_and_deltas_of_ten_times_the_memory_budget)
declare -A targets=([core]="-- ${simulations[*]/#/--skip=}" [simulation]="--lib -- ${simulations[*]}"
    [e2e]="$optimized --test e2e -- ${load_tests[*]/#/--skip=}" [load]="$optimized --test e2e -- ${load_tests[*]}"
    [chaos]="$optimized --test chaos" [crash]="$broken --test store_crash" [sabotage]="$broken --test sabotage")

# cargo_test STEP THREADS: RUST_TEST_THREADS overrides the number of tests that run concurrently.
cargo_test() {
    # shellcheck disable=SC2086 # a list of arguments
    RUST_TEST_THREADS=${RUST_TEST_THREADS:-$2} cargo test --workspace --no-fail-fast ${targets[$1]}
}

# One package, because optimizing the others' tests takes longer than compiling its dependencies again.
year() {
    cargo test --quiet -p mooncake-master $optimized --config=profile.dev.package.mooncake-{master,state}.opt-level=2 \
        --lib a_fleet_runs_for_a_year "$@"
}

years() { MOONCAKE_SEED=${MOONCAKE_SEED:-2,3,4} year -- --nocapture && MOONCAKE_YEAR=full year -- --nocapture; }

sabotage() {
    # shellcheck disable=SC2086
    cargo build --quiet --workspace --bins ${targets[sabotage]} && cargo_test sabotage 1
}

load() { cargo_test load 1 && RDMA_TEST_BIN_DIR=$bin rdma/vm/test.sh pool_bound; }

# Tests of clusters mostly wait. The limit is for the disk, which does not grow with the cores.
cores=$(nproc)
cores=$((cores < 4 ? cores : 4))

step fmt cargo fmt --check
step core cargo_test core $((2 * cores))
step clippy cargo clippy --quiet --workspace --lib --bins --examples --tests --test e2e --test chaos -- -D warnings
# The run reports a failed build.
! is_selected simulation || cargo test --quiet --workspace --lib --no-run || true
start simulation when_idle cargo_test simulation "$cores"
start crash cargo_test crash 1
step shellcheck shellcheck -x scripts/test-{compat,deploy,engines,monitoring,openapi,portable,replay,sources,tiers,ui,upgrade}.sh \
    scripts/{bench-hub,bench-push,bench-sources,fuzz,lint,prerequisites,release-bin,training-tools}.sh fuzz/instrument.sh \
    deploy/{build-portable.sh,package.sh,wheel.sh,compose/init.sh,tests/node.sh,debian/p*}
step lint scripts/lint.sh
step sabotage sabotage
collect crash
step tiers scripts/test-tiers.sh "${targets[@]}"
step e2e built cargo_test e2e $((2 * cores))
step chaos built cargo_test chaos "$cores"
step quickstart built scripts/test-quickstart.sh
step readme built scripts/test-manual.py "$bin"
collect simulation
# In virtual machines; where this host cannot run any it says so, loudly.
RDMA_TEST_BIN_DIR=$bin step rdma built rdma/vm/test.sh
step load built load
! is_selected year || year --no-run || true
start year when_idle years
step engines built scripts/test-engines.sh "$bin"
step ui built scripts/test-ui.sh
step monitoring built scripts/test-monitoring.sh
step openapi built scripts/test-openapi.sh "$bin"
step deploy scripts/test-deploy.sh
step kubernetes scripts/test-deploy.sh kubernetes
step portable scripts/test-portable.sh
step upgrade scripts/test-upgrade.sh
step replay scripts/test-replay.sh
step compat scripts/test-compat.sh
step fuzz scripts/fuzz.sh
collect year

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

#!/usr/bin/env bash
# Runs the project's checks and ends with one summary. Exits with code 0 only if all of them passed.
#
# Usage: ./test.sh            the tests that need only rustup, on Debian or Ubuntu
#        ./test.sh ci         the rest of CI: lints, and the faster tests that need root, other servers or downloads
#        ./test.sh long       the slow suites
#        ./test.sh NAME ...   the named steps or tiers; `tests` stands for `core simulation testbed e2e chaos e2e-slow chaos-slow benchmarks tools`
#        THIRD=N ./test.sh third      third 1, 2 or 3 of `e2e-slow` and `chaos-slow` [default: the commit chooses]
#        TESTS=REGEX ./test.sh e2e    only the matching tests of a step that nextest runs
set -euo pipefail
unset CDPATH
cd "$(dirname "$0")"

default=(fmt core)
ci=(clippy shellcheck lint deny testbed crash simulation e2e chaos third simulator quickstart readme)
long=(workflows e2e-slow chaos-slow sabotage benchmarks tools tiers simulator-slow load wide rdma engines ui monitoring openapi deploy docker kubernetes portable upgrade replay fuzz year)
is_step() { [[ " ${default[*]} ${ci[*]} ${long[*]} " == *" $1 "* ]]; }
only=()
for name in "${@:-default}"; do
    case $name in
    default) only+=("${default[@]}") ;;
    ci) only+=("${ci[@]}") ;;
    long) only+=("${long[@]}") ;;
    tests) only+=(core simulation testbed e2e chaos e2e-slow chaos-slow benchmarks tools) ;;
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
unset MOONCAKE_PROGRAMS_ARE_BUILT
logs=$CARGO_TARGET_DIR/test-logs
mkdir -p "$logs"

passed=0 failed=0 skipped=0 table=()

is_selected() { [[ " ${only[*]} " == *" $1 "* ]]; }

# count LOG: prints how many tests passed, failed and were skipped. The tests of other steps do not count as skipped,
# because the step `tiers` checks that each test runs somewhere.
count() {
    awk '/^test result: / { p += $4; f += $6; s += $8 }
        / ignored, a simulation$/ { s-- }
        /^ *Summary \[/ { sub(/.*\] /, ""); p += $4; f += $1 - $4 }
        END { print p + 0, f + 0, s + 0 }' "$1"
}

list_slowest() {
    sed -nE 's/^ *(PASS|LEAK) \[ *([0-9.]+)s\]( \([^)]*\))?/\2/p' "$1" | sort -rn |
        awk 'NR == 1 { print "slowest tests:" } NR <= 10 { printf "%7.1f s  %s\n", $1, $3 }'
}

# step NAME COMMAND...: runs it, shows it live, counts the test runner's results.
step() {
    local name=$1 log=$logs/$1.log started=$SECONDS ok=ok
    shift
    is_step "$name" || { echo "test.sh: the step $name is in no tier" >&2 && exit 2; }
    is_selected "$name" || return 0
    printf '\n==== %s: %s\n' "$name" "$*"
    if ! "$@" 2>&1 | tee "$log"; then ok=FAILED; fi
    local p f s
    read -r p f s < <(count "$log")
    list_slowest "$log"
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

# built COMMAND...: runs it with the optimized programs, which can inject faults.
bin=$CARGO_TARGET_DIR/debug
# Without the programs in the selection, Cargo would compile some macros and their dependents again.
optimized="${mooncake_test_build[*]} --bin=mooncake_master --bin=mooncake_client --bin=mooncakectl"
built() {
    scripts/build.sh "${mooncake_test_build[@]}" "${tools[@]}" && MOONCAKE_BIN=$bin MOONCAKE_PROGRAMS_ARE_BUILT=1 "$@"
}
tools=()
! is_selected rdma || tools+=(--example=rdma_probe)
! { is_selected simulator || is_selected simulator-slow; } || tools+=(--bin=simulate)
! is_selected wide || tools+=(--bin=wide)
! is_selected ui || tools+=(--example=simulated_nodes)

# What each of nextest's profiles needs to have built. Unit tests share the plain build, and the others the optimized one.
declare -A targets=(
    [testbed]="--exclude=mooncake-chaos --lib"
    [benchmarks]="--lib --bin=distribution --bin=overload"
    [simulation]="--exclude=mooncake-chaos --lib --example=simulate_broadcast --run-ignored=only"
    [crash]="$optimized --test=store_crash"
    [sabotage]="$optimized --test=sabotage"
    [tools]="$optimized --test=tools"
    [chaos]="$optimized --test=chaos"
    [e2e]="$optimized --test=e2e"
    [chaos-slow]="$optimized --test=chaos --run-ignored=only"
    [e2e-slow]="$optimized --test=e2e --run-ignored=only"
    [load]="$optimized --test=e2e"
)

# nextest PROFILE [THREADS [OPTION...]]: runs a profile of .config/nextest.toml. RUST_TEST_THREADS overrides the number of threads.
nextest() {
    local threads=${RUST_TEST_THREADS:-${2:-}}
    # shellcheck disable=SC2086 # a list of arguments
    cargo nextest run --color=never --workspace --profile="$1" ${targets[$1]} \
        ${threads:+"--test-threads=$threads"} ${TESTS:+"--filterset=test(/$TESTS/)"} "${@:3}"
}

# The tests of `cargo test`. Cargo runs one test program at a time, which leaves the cores idle while its last tests wait,
# so the unit tests run beside the others.
core() {
    local unit=(--lib) others=('--test=*' --example=simulate_broadcast) status=0
    cargo test --no-run "${unit[@]}" "${others[@]}" || return
    cargo test --no-fail-fast "${unit[@]}" >"$logs/unit.out" 2>&1 &
    cargo test --no-fail-fast "${others[@]}" || status=$?
    wait $! || status=$?
    cat "$logs/unit.out"
    return $status
}

# nextest cannot run the examples in the documentation.
testbed() { nextest testbed "$cores" && cargo test --quiet --workspace --exclude=mooncake-chaos --doc; }

# One package, because optimizing the others' tests takes longer than compiling its dependencies again.
year() {
    cargo nextest run --profile=year --run-ignored=only -p mooncake-master --lib \
        --config=.cargo/optimized.toml --config=profile.dev.package.mooncake-{master,state}.opt-level=2 "$@"
}

years() { MOONCAKE_SEED=${MOONCAKE_SEED:-1,2,3,4} year && MOONCAKE_YEAR=full year --no-capture a_fleet_runs_for_a_year; }

# simulator SEEDS: the first of them also runs twice, to show that it is deterministic.
simulator() { "$bin/simulate" --seeds "$1" && "$bin/simulate" --seeds "${1%%.*}" --twice; }

# Runs every third slow test. A commit always chooses the same third, and the next commit may choose another.
third() {
    local number=${THIRD:-$((16#$(git -c safe.directory="$PWD" rev-parse --short=7 HEAD) % 3 + 1))} status=0
    echo "third $number of the slow tests. To repeat it, run: THIRD=$number ./test.sh third"
    nextest e2e-slow $((3 * cores)) "--partition=slice:$number/3" || status=$?
    nextest chaos-slow $((cores + 1)) "--partition=slice:$number/3" || status=$?
    return $status
}

# Tests of clusters mostly wait. The limit is for the disk, which does not grow with the cores.
cores=$(nproc)
cores=$((cores < 4 ? cores : 4))

step fmt cargo fmt --check
RUST_TEST_THREADS=${RUST_TEST_THREADS:-$((2 * cores))} step core core
step clippy cargo clippy --quiet --workspace --all-targets "${mooncake_fault_features[@]}" -- -D warnings
step testbed testbed
# The run reports a failed build.
! is_selected simulation || cargo test --quiet --workspace --exclude=mooncake-chaos --lib --example=simulate_broadcast --no-run || true
start simulation when_idle nextest simulation "$cores"
start crash nextest crash
step shellcheck shellcheck -x scripts/test-{deploy,docker,engines,monitoring,openapi,portable,replay,sources,tiers,ui,upgrade}.sh \
    scripts/{bench-hub,bench-push,bench-sources,build,env,fuzz,lint,prerequisites,release-bin,rocksdb,rustc,training-tools}.sh \
    .ci/run scripts/clients/test.sh chaos-tests/fuzz/instrument.sh \
    deploy/{build-portable.sh,package.sh,quickstart*.sh,wheel.sh,compose/init.sh,tests/node.sh,debian/p*}
step lint scripts/lint.sh
step deny cargo deny --locked check licenses sources
collect crash
step e2e built nextest e2e $((3 * cores))
step chaos built nextest chaos $((cores + 1))
step third built third
step simulator built simulator 1..3
step quickstart built scripts/test-quickstart.sh
step readme built scripts/test-manual.py "$bin"
collect simulation
step workflows actionlint
step e2e-slow built nextest e2e-slow $((3 * cores))
step chaos-slow built nextest chaos-slow $((cores + 1))
step sabotage built nextest sabotage
step benchmarks nextest benchmarks "$cores"
step tools built nextest tools $((cores + 1))
profiles=("--workspace --profile=year --lib --run-ignored=only")
for profile in "${!targets[@]}"; do profiles+=("--workspace --profile=$profile ${targets[$profile]}"); done
step tiers scripts/test-tiers.sh --tests "${profiles[@]}"
step simulator-slow built simulator 4..40
step load built nextest load
step wide built "$bin/wide" --shard 512MiB
step rdma built env RDMA_TEST_BIN_DIR="$bin" RDMA_TEST_KERNELS="${RDMA_TEST_KERNELS:-stock}" crates/rdma/vm/test.sh --all
! is_selected year || year --no-run || true
start year when_idle years
step engines built scripts/test-engines.sh "$bin"
step ui built scripts/test-ui.sh
step monitoring built scripts/test-monitoring.sh
step openapi built scripts/test-openapi.sh "$bin"
step deploy scripts/test-deploy.sh
step docker scripts/test-docker.sh
step kubernetes scripts/test-deploy.sh kubernetes
step portable scripts/test-portable.sh
step upgrade scripts/test-upgrade.sh
step replay scripts/test-replay.sh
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

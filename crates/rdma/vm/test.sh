#!/usr/bin/env bash
# Tests RDMA on a real RDMA stack, without RDMA hardware: masters, nodes and the transport's probe in virtual machines
# with soft-RoCE. Builds the workspace's binaries first. Its last line is as the test runner's, which test.sh counts.
#
# Usage: test.sh              the short set, on the stock kernel
#        test.sh --all        everything: larger models, relays, faults, figures, two machines, two kernels
#        test.sh --list       print the names of the tests that --all runs in the machines
#        test.sh NAME ...     these tests, on the stock kernel or RDMA_VM_KERNEL; between_hosts: the one in two machines
#   RDMA_TEST_LIMIT_S    how long one machine may run: 1500, with --all 3600; a busy host needs more
#   RDMA_TEST_SIZE_MIB   size of the model: 64; with --all 256 for a plain job, the relays and the two machines
#   RDMA_TEST_KERNELS    of --all: "stock 6.12"; see run.sh for what can stand there
#   RDMA_TEST_BIN_DIR    test the programs in this directory, and build none. For --all, the client needs failpoints
#   RDMA_TEST_OLD_CLIENT for the test old_client: a client of the last release [default: build 886c058's, once]
#   RDMA_SHORT_LIMIT_S   the short set fails if it takes longer: 180 with RDMA_VM_ACCEL=kvm. Under emulation, which is as
#                        fast as what else the host does lets it be, that is only judged if this is set
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
cd "$here/../../.."
. scripts/env.sh

SHORT=(job_over_rdma two_devices device_removed_and_back no_device no_library memlock)
# In machines of their own kind or by the host, so not by name.
LONG=("${SHORT[@]}" job_over_tcp jobs_leave_nothing tcp_only_peer device_back_in_mid_transfer killed_peer frozen_peer
    corrupt_bytes wrong_key pool_bound thousand_connections named_device old_client revoked_key client_meets_wrong_key client_meets_damage)
# With the larger model. What a fault does is the same with the smaller one.
LARGE=(job_over_rdma relay)
FIGURES=(bandwidth whole_path)
SIDES=(between_hosts_first between_hosts_second)

all='' tests=()
while [ $# -gt 0 ]; do
    case $1 in
    --all) all=1 ;;
    --list) printf '%s\n' "${LONG[@]}" "${LARGE[@]}" "${FIGURES[@]}" "${SIDES[@]}"; exit 0 ;;
    -h | --help) sed -n '2,/^set /{s/^# \{0,1\}//;/^set /d;p}' "$0"; exit 0 ;;
    -*)
        echo "rdma/vm/test.sh: unknown option $1" >&2
        exit 2
        ;;
    *) tests+=("$1") ;;
    esac
    shift
done
limit=${RDMA_TEST_LIMIT_S:-$([ -n "$all" ] && echo 3600 || echo 1500)}
size=${RDMA_TEST_SIZE_MIB:-64} large=${RDMA_TEST_SIZE_MIB:-256}
short_limit=${RDMA_SHORT_LIMIT_S:-$([ "${RDMA_VM_ACCEL:-}" != kvm ] || echo 180)}
passed=0 failed=0 ignored=0
tmp=$(mktemp -d "${TMPDIR:-/tmp}/rdma-test.XXXXXX")
running=()
clean_up() {
    [ ${#running[@]} = 0 ] || kill -TERM "${running[@]}" 2>/dev/null || true
    wait
    rm -rf "$tmp"
}
trap clean_up EXIT
trap 'exit 130' INT
trap 'exit 143' TERM HUP

finish() {
    local result=ok
    [ $failed = 0 ] || result=FAILED
    echo "test result: $result. $passed passed; $failed failed; $ignored ignored"
    [ $failed = 0 ]
}

# Only what no command of this host can change is a reason to skip.
cannot=
if [ "$(uname -m)" != x86_64 ]; then
    cannot="the machine's packages are for amd64, this host is $(uname -m)"
elif ! command -v qemu-system-x86_64 >/dev/null && ! scripts/setup.sh qemu-system-x86; then
    cannot="there is no qemu on this host, and its package manager has none"
fi
if [ -n "$cannot" ]; then
    ignored=${#SHORT[@]}
    echo "SKIPPED, SKIPPED: no test of RDMA was run: $cannot" >&2
    finish
    exit
fi

bin=${RDMA_TEST_BIN_DIR:-$CARGO_TARGET_DIR/debug}
[ -n "${RDMA_TEST_BIN_DIR:-}" ] || scripts/build.sh --quiet "${mooncake_test_build[@]}" --example=rdma_probe
if [[ $all || " ${tests[*]} " = *" old_client "* ]]; then
    RDMA_TEST_OLD_CLIENT=${RDMA_TEST_OLD_CLIENT:-$(scripts/release-bin.sh 886c058)/mooncake_client}
fi
programs=()
for program in mooncake_master mooncake_client mooncakectl rdma_probe; do
    path=$bin/$program
    [ -e "$path" ] || path=$bin/examples/$program
    # run.sh says what is missing.
    programs+=(--bin "$path=$program")
done
[ -z "${RDMA_TEST_OLD_CLIENT:-}" ] || programs+=(--bin "$RDMA_TEST_OLD_CLIENT=mooncake_client_old")

# machine KERNEL OPTION ...: sets $machine to the start of the command that runs another one in a virtual machine which
# has the programs and the tests in it. An array, not a function that runs it: what is started in the background is
# then the runner itself, which ends its machine with it.
machine() {
    # Five copies of the model, the programs, and the processes.
    local memory=$((size * 6 + 1024))
    machine=("$here/run.sh" --kernel "$1" --limit "$limit" --memory "$memory" --file "$here/guest=/vm/guest" "${programs[@]}"
        --env "SIZE_MIB=$size" --env "WAIT_S=$((limit / 3))" "${@:2}" -- /bin/bash /vm/guest/main.sh)
}

# count KERNEL LOG CODE TEST ...: what the machine's log says of each test; of which it says nothing, that failed.
count() {
    local kernel=$1 log=$2 code=$3 test
    shift 3
    for test in "$@"; do
        if grep -q "^test $test \.\.\. ok" "$log"; then
            passed=$((passed + 1))
        else
            failed=$((failed + 1))
            grep -q "^test $test \.\.\. FAILED" "$log" ||
                echo "test $test ... FAILED: its machine ended with $code before it did (kernel $kernel)"
        fi
    done
}

# in_machine KERNEL TEST ...
in_machine() {
    local kernel=$1 code=0
    shift
    echo "in a machine with kernel $kernel, models of $size MiB:"
    machine "$kernel"
    "${machine[@]}" "$@" | tee "$tmp/log" || code=${PIPESTATUS[0]}
    count "$kernel" "$tmp/log" $code "$@"
}

# short_set: how long it takes is a test, too, where there is a limit. What is made once per host does not count.
short_set() {
    local begun took
    RDMA_VM_KERNEL=stock "$here/image.sh" >/dev/null || true # the runner says what is wrong
    begun=$SECONDS
    in_machine stock "${SHORT[@]}"
    took=$((SECONDS - begun))
    echo "the short set took $took s${short_limit:+, of $short_limit that it may take (RDMA_SHORT_LIMIT_S)}"
    if [ -z "$short_limit" ]; then
        return
    elif [ $took -le "$short_limit" ]; then
        passed=$((passed + 1))
        echo "test short_set_in_time ... ok"
    else
        failed=$((failed + 1))
        echo "test short_set_in_time ... FAILED"
    fi
}

# between_machines KERNEL: two of them with a link between; each side is a test.
between_machines() {
    local kernel=$1 side code
    echo "in two machines with kernel $kernel, a model of $size MiB:"
    head -c 32 /dev/urandom | od -An -tx1 | tr -d ' \n' >"$tmp/secret"
    chmod 600 "$tmp/secret"
    running=()
    for side in 1 2; do
        machine "$kernel" --link "$tmp/link$side:$tmp/link$((3 - side))" --address 10.77.0.$side \
            --file "$tmp/secret=/vm/secret" --env SECRET=/vm/secret --env HOST=10.77.0.$side --env MASTER_HOST=10.77.0.1
        "${machine[@]}" "${SIDES[side - 1]}" >"$tmp/log$side" 2>&1 &
        running+=($!)
    done
    for side in 1 2; do
        code=0
        wait "${running[side - 1]}" || code=$?
        cat "$tmp/log$side"
        count "$kernel" "$tmp/log$side" $code "${SIDES[side - 1]}"
    done
    running=()
}

# expect NAME STATUS COMMAND ...: a test of the runner itself.
expect() {
    local name=$1 status=$2 code=0
    shift 2
    "$@" >"$tmp/log" 2>&1 || code=$?
    if [ $code = "$status" ]; then
        passed=$((passed + 1))
        echo "test $name ... ok"
    else
        failed=$((failed + 1))
        cat "$tmp/log"
        echo "test $name ... FAILED: exit status $code, expected $status"
    fi
}

runner() {
    expect runner_passes_on_the_status 7 "$here/run.sh" --limit "$limit" -- bash -c 'rdma link show rxe0/1 | grep -q ACTIVE && exit 7'
    expect runner_says_that_the_machine_died 125 "$here/run.sh" --limit "$limit" -- bash -c 'echo c >/proc/sysrq-trigger; sleep 60'
    expect runner_stops_at_the_limit 124 "$here/run.sh" --limit 60 -- sleep 3600
    expect runner_has_hosts_without_libraries_and_devices 0 "$here/run.sh" --limit "$limit" --no-device --no-libraries -- \
        bash -c '! ibv_devinfo && [ -z "$(ls /sys/class/infiniband 2>/dev/null)" ]'
}

if [[ " ${tests[*]} " = *" between_hosts "* ]]; then
    between_machines "${RDMA_VM_KERNEL:-stock}"
    rest=()
    for test in "${tests[@]}"; do [ "$test" = between_hosts ] || rest+=("$test"); done
    [ ${#rest[@]} = 0 ] || in_machine "${RDMA_VM_KERNEL:-stock}" "${rest[@]}"
elif [ ${#tests[@]} -gt 0 ]; then
    in_machine "${RDMA_VM_KERNEL:-stock}" "${tests[@]}"
elif [ -z "$all" ]; then
    short_set
else
    runner
    for kernel in ${RDMA_TEST_KERNELS:-stock 6.12}; do
        in_machine "$kernel" "${LONG[@]}"
        in_machine "$kernel" "${FIGURES[@]}"
        size=$large in_machine "$kernel" "${LARGE[@]}"
        size=$large between_machines "$kernel"
    done
fi
finish

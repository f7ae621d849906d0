# shellcheck shell=bash
# Sourced in the virtual machine: jobs over RDMA, and what nodes do that have none.

# Blocks of all these models are so large: below 512 MiB it is the least.
BLOCK=$((256 << 10))
size=$((SIZE_MIB << 20))

# Without RDMA at all: what the tests beside it are measured by, and that they can run here.
test_job_over_tcp() {
    start_master
    make_model model "$SIZE_MIB"
    start 1 --transport tcp
    start 2 --transport tcp
    post model job 1 1 2
    completed job model
    at_least "$(metric 2 fetched_bytes_total)" "$size" "bytes that node 2 fetched"
    came_by job '"tcp"'
}

test_job_over_rdma() {
    start_master
    make_model model "$SIZE_MIB"
    start 1
    start 2
    post model job 1 1 2
    completed job model
    at_least "$(received 2 rdma)" "$size" "bytes over RDMA to node 2"
    at_most "$(received 2 tcp)" 0 "bytes over TCP to node 2"
    at_least "$(metric 1 sent_bytes_total 'transport="rdma"')" "$size" "bytes that node 1 gave to be read"
    at_most "$(metric 2 rdma_fallbacks_total)" 0 "fallbacks of node 2"
    came_by job '"rdma"'
}

# Adds rxe1 on another subnet, with a smaller MTU, until the test ends.
add_second_device() {
    ip link add second type dummy
    trap 'ip link delete second' EXIT
    ip address add 10.78.0.1/24 dev second
    ip link set second mtu 1500 up
    rdma link add rxe1 type rxe netdev second
    poll grep -q ACTIVE /sys/class/infiniband/rxe1/ports/1/state
}

packets() { cat "/sys/class/infiniband/$1/ports/1/hw_counters/sent_pkts"; }

# One connection stripes its blocks over both devices.
test_two_devices() {
    local first second
    start_master
    make_unshared_model small 8
    add_second_device
    start 1
    start 2
    first=$(packets rxe0)
    post small job 1 1 2
    completed job small
    came_by job '"rdma"'
    says 2 'fetching by RDMA.*rails=2.*rxe0 port 1.*MTU 4096.*rxe1 port 1.*MTU 1024'
    first=$(($(packets rxe0) - first)) second=$(packets rxe1)
    echo "measured: $first packets of up to 4 KiB on rxe0, $second of up to 1 KiB on rxe1"
    at_least $((first * 4096)) $((4 * BLOCK)) "bytes on rxe0"
    at_least $((second * 1024)) $((4 * BLOCK)) "bytes on rxe1"
    poll nodes_say 'RDMA works, but rxe1 port 1 uses an MTU of 1024.*jumbo frames'
}

# both_ways RAILS: nodes 1 and 2 each fetch a model from the other, on that many rails.
both_ways() {
    local seed
    make_unshared_model small 8
    for seed in 1 2; do
        REVISION=r$number-$seed post small "job$seed" $seed 1 2
        completed "job$seed" small
        came_by "job$seed" '"rdma"'
    done
    says 1 "fetching by RDMA.*rails=$1"
    says 1 "serving by RDMA.*rails=$1"
}

test_named_device() {
    start_master
    add_second_device
    start 1
    start 2 --rdma-device rxe1 --rdma-spin-us 50 --rdma-service-level 3 --rdma-strict-ordering
    both_ways 1
    says 1 'fetching by RDMA.*rxe1 port 1'
}

# Needs RDMA_TEST_OLD_CLIENT.
test_old_client() {
    start_master
    add_second_device
    start 1
    program=mooncake_client_old start 2
    both_ways 2
}

# Each takes its part from the others, not everything from the seed.
test_relay() {
    local n all=0
    start_master
    make_model model "$SIZE_MIB"
    for n in 1 2 3 4; do start $n; done
    post model job 1 1 2 3 4
    completed job model
    for n in 2 3 4; do
        at_least "$(received $n rdma)" "$size" "bytes over RDMA to node $n"
        at_most "$(received $n tcp)" 0 "bytes over TCP to node $n"
        all=$((all + $(received $n rdma)))
    done
    at_least "$((all - $(metric 1 served_bytes_total)))" "$size" "bytes that the followers had from each other"
}

# Nothing is left of a connection when its job is over, at either end. Each job makes a new one: it is closed with the last
# transfer that has use for it.
test_jobs_leave_nothing() {
    local jobs=36 blocks=4 i kind now kinds=(ctx pd cq qp) made
    declare -A before
    start_master
    make_unshared_model least 1
    start 1
    start 2
    one_job() {
        REVISION=r$number-$1 prepare least "job$1" $((1 + $1 % 2)) $((2 - $1 % 2))
        post_prepared "job$1"
        poll is_completed "job$1"
    }
    # What a node makes once, it has made then.
    for i in 1 2; do one_job "$i"; done
    sleep 2
    for kind in "${kinds[@]}"; do before[$kind]=$(objects "$kind"); done
    for ((i = 3; i < 3 + jobs; i++)); do one_job "$i"; done
    made=$(cat "$dir"/[12].node.log | grep -c 'fetching by RDMA')
    at_least "$made" $jobs "connections by RDMA"
    # Behind the last connection.
    sleep 2
    for kind in "${kinds[@]}"; do
        now=$(objects "$kind")
        echo "measured: $kind: ${before[$kind]} after 2 jobs, $now after $((2 + jobs))"
        at_most "$now" "${before[$kind]}" "objects of kind $kind after the jobs"
    done
    # Each node keeps as much memory as it had in use at once, to serve from and to receive into: a model's blocks, and what a
    # connection is tried out with.
    now=$(objects mr)
    at_most "$now" $((4 * (blocks + 1))) "objects of kind mr after the jobs"
    echo "measured: mr: $now after $((2 + jobs))"
}

# What a process may have pinned beside the pool's slabs: nothing is known that it has.
PIN_SLACK=$((256 << 10))

# pinned N: bytes that the kernel counts as pinned or locked by node N.
pinned() { awk '/^Vm(Lck|Pin):/ {sum += $2} END {printf "%d\n", sum * 1024}' "/proc/$(cat "$dir/$1.pid")/status"; }

# Four followers that ask one node for more than it may register, and do not read what they are granted: each has six
# models under way, of each at least two blocks asked for (the least window), 48 of 256 KiB together; the depth would allow 64.
# The half of --rdma-memory that is served from has room for 32. So what holds it is the pool's bound alone.
test_pool_bound() {
    local followers=(2 3 4 5) models=6 part=3 bound=$((8 << 20)) n i try copies peak most=0 now until
    local near=$((bound - bound / 8))
    look() {
        now=$(pinned 1)
        [ "$now" -le "$most" ] || most=$now
    }
    start_master
    make_unshared_model tiny $part
    # The limit is there for the transfers to last.
    start 1 --rdma-memory 16MiB --upload-limit 8MiB
    for n in "${followers[@]}"; do start "$n" --rdma-memory 16MiB; done
    # No two followers want the same, or they would have it from each other.
    for n in "${followers[@]}"; do
        for ((i = 1; i <= models; i++)); do
            REVISION=r$number-$n-$i prepare tiny "seed$n-$i" 1 1
            REVISION=r$number-$n-$i prepare tiny "copy$n-$i" 1 "$n"
            post_prepared "seed$n-$i"
        done
    done
    for n in "${followers[@]}"; do
        for ((i = 1; i <= models; i++)); do poll is_completed "seed$n-$i"; done
    done
    # All begin at the same time: when the followers hear of them.
    freeze "${followers[@]}"
    for n in "${followers[@]}"; do
        for ((i = 1; i <= models; i++)); do post_prepared "copy$n-$i"; done
    done
    thaw "${followers[@]}"
    # The followers run for a second at a time. Asking them for their progress instead can take as long as the transfers.
    for n in "${followers[@]}"; do poll grep -q 'fetching by RDMA' "$dir/$n.node.log"; done
    for ((try = 1; try <= 12 && most < near; try++)); do
        sleep 1
        freeze "${followers[@]}"
        # Time to fill the pool and to exceed its bound, but not for the grants to become overdue.
        until=$((SECONDS + 4))
        while [ $SECONDS -lt $until ]; do
            sleep 0.1
            look
        done
        thaw "${followers[@]}"
    done
    echo "measured: the pool was full at stop $((try - 1))"
    for n in "${followers[@]}"; do
        for ((i = 1; i <= models; i++)); do
            until=$((SECONDS + WAIT_S))
            until is_completed "copy$n-$i"; do
                [ $SECONDS -lt $until ] || fault "job copy$n-$i is not completed within $WAIT_S s"
                look
                sleep 0.2
            done
        done
        mapfile -t copies < <(find "$dir/$n" -name weights.bin)
        [ ${#copies[@]} = $models ] || fault "node $n has ${#copies[@]} copies, expected $models"
        for i in "${copies[@]}"; do cmp "$work/tiny/weights.bin" "$i"; done
        at_least "$(received "$n" rdma)" $((models * part << 20)) "bytes over RDMA to node $n"
        at_most "$(received "$n" tcp)" 0 "bytes over TCP to node $n"
        at_most "$(metric "$n" rdma_registered_peak_bytes)" $((2 * bound)) "the most memory that node $n registered"
    done
    at_most "$(metric 1 rdma_registered_limit_bytes)" $((2 * bound)) "what node 1 takes for its bound"
    at_least "$(metric 1 rdma_registered_limit_bytes)" $((2 * bound)) "what node 1 takes for its bound"
    # It receives nothing, so that this is what it serves from.
    peak=$(metric 1 rdma_registered_peak_bytes)
    at_least "$peak" $near "the most memory that node 1 says it registered: its bound was not reached"
    at_most "$peak" $bound "the most memory that node 1 says it registered"
    at_least "$most" $near "the most memory of node 1 that the kernel had pinned: the bound was not reached"
    at_most "$most" $((bound + PIN_SLACK)) "the most memory of node 1 that the kernel had pinned"
    echo "measured: with four followers that do not read: at most $peak of $bound bytes registered, $most pinned as the kernel has it"
}

# A node that must not use it, among those that do.
test_tcp_only_peer() {
    start_master
    make_model model "$SIZE_MIB"
    start 1
    start 2
    start 3 --transport tcp
    post model job 1 1 2 3
    completed job model
    at_most "$(received 3 rdma)" 0 "bytes over RDMA to node 3"
    at_least "$(received 3 tcp)" "$size" "bytes over TCP to node 3"
    at_least "$(received 2 rdma)" 1 "bytes over RDMA to node 2"
    # Node 3 may pass on what it has, and then by TCP.
    at_least "$(($(received 2 rdma) + $(received 2 tcp)))" "$size" "bytes to node 2"
}

# job_by_tcp WHY: two nodes of which none can use RDMA do their job without it, and say why in these words.
job_by_tcp() {
    post model job 1 1 2
    completed job model
    at_most "$(received 2 rdma)" 0 "bytes over RDMA to node 2"
    at_least "$(received 2 tcp)" "$size" "bytes over TCP to node 2"
    says 2 "RDMA cannot be used here; blocks go over TCP.*($1)"
}

ended() { ! kill -0 "$1" 2>/dev/null; }

# refused WHY: a node that is told to use RDMA and nothing else ends at its start, and says why.
refused() {
    local code=0
    launch 9 --transport rdma
    poll ended "$(cat "$dir/9.pid")"
    wait "$(cat "$dir/9.pid")" || code=$?
    [ $code = 1 ] || fault "the client ended with $code, expected 1"
    says 9 "RDMA cannot be used here.*($1)"
}

test_no_device() {
    start_master
    make_model model "$SIZE_MIB"
    remove_device
    start 1
    start 2
    job_by_tcp 'no RDMA device.*rdma link add'
    refused 'no RDMA device.*rdma link add'
}

test_no_library() {
    start_master
    make_model model "$SIZE_MIB"
    mkdir -p /run/hidden
    mv /usr/lib/x86_64-linux-gnu/libibverbs* /run/hidden/
    trap 'mv /run/hidden/* /usr/lib/x86_64-linux-gnu/' EXIT
    start 1
    start 2
    job_by_tcp 'libibverbs'
    refused 'libibverbs'
}

# For everybody but root, locked memory is limited; and a device that may be opened by all.
test_memlock() {
    start_master
    make_model model "$SIZE_MIB"
    chmod -R a+rX "$work/model"
    chmod 1777 "$work" "$dir"
    chmod 666 /dev/infiniband/uverbs*
    as=(setpriv --reuid 1000 --regid 1000 --clear-groups --inh-caps=-all)
    ulimit -l 64
    start 1
    start 2
    job_by_tcp 'may lock 64 KiB.*LimitMEMLOCK'
    poll nodes_say "$(node 1), $(node 2): no RDMA: this process may lock 64 KiB .*LimitMEMLOCK"
    refused 'may lock 64 KiB.*LimitMEMLOCK'
}

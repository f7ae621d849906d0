# shellcheck shell=bash
# Sourced in the virtual machine: what goes wrong in the middle of a transfer.

# A receiver takes so many bytes per second, so that there is a middle.
SLOWLY=(--download-limit "${SLOW_MIB:-8}MiB")

# moving N TRANSPORT BYTES: node N has so many over it. For `poll`.
moving() { [ "$(received "$1" "$2")" -ge "$3" ]; }

# Blocks that one connection may have granted at a time, in the tests that count what is sent again: as few as that, so that
# what is under way when something fails is near the bound, and the bound tight.
DEPTH=2
UNDER_WAY=$((DEPTH * BLOCK))
# The same of a connection over TCP, which --rdma-depth does not bound: a receiver that is held to a limit asks for one block
# after the other.
ASKED_OVER_TCP=$BLOCK
# How long after its device's return a node may do without it: its pauses grow by every attempt that failed while it was away.
RETURN_S=120
counted() { start "$@" --rdma-depth $DEPTH; }

# sent_again SENT MODEL BOUND: what was sent beyond the model's own bytes is within the bound. That is counted where it was
# sent (`sent`), for the receiver knows nothing of what was granted or written and never reached it. Each block that was
# under way when something failed may be sent once more, and no more often: the bound is half of DESIGN §9's, which is twice
# what is outstanding. (The part of it for bytes that were not journaled is for a receiver that dies; here none does.)
sent_again() {
    local again=$(($1 - $(model_bytes "$2")))
    # Were it less, the counter would not count what it is taken for.
    at_least "$again" 0 "bytes sent beyond the model's"
    at_most "$again" "$3" "bytes sent beyond the model's"
    echo "measured: $again bytes were sent again, of $3 that may be"
}

# arrived_twice N MODEL: nothing did, of what node N got.
arrived_twice() {
    at_most $(($(received "$1" rdma) + $(received "$1" tcp) - $(model_bytes "$2"))) 0 "bytes that node $1 got twice"
}

test_device_removed_and_back() {
    local before
    start_master
    make_model model "$SIZE_MIB"
    counted 1
    counted 2 "${SLOWLY[@]}"
    post model job 1 1 2
    poll moving 2 rdma $((size / 8))
    remove_device
    completed job model
    at_least "$(received 2 tcp)" 1 "bytes over TCP to node 2"
    at_most "$(received 2 rdma)" $((size - 1)) "bytes over RDMA to node 2"
    came_by job '"rdma","tcp"'
    # One connection was lost, with what was granted on it. Nothing else was sent twice, and nothing came twice: a block that
    # is fetched twice over is found by the second if it is not by the first, however little was under way.
    sent_again "$(sent 1)" model $UNDER_WAY
    arrived_twice 2 model
    # Which of the two sees it first is chance; the receiver tells what it does instead.
    says 2 'blocks go over TCP'
    grep -q 'RDMA failed; blocks go over TCP for now' "$dir"/[12].node.log || fault "neither node says that RDMA failed"
    at_least $(($(metric 1 rdma_fallbacks_total) + $(metric 2 rdma_fallbacks_total))) 1 "fallbacks"
    echo "measured: $(received 2 rdma) bytes over RDMA, then $(received 2 tcp) over TCP"
    # Both registered when it was there: what people see is how things are now.
    poll nodes_say "$(node 2) .*tcp,rdma-off:device"
    poll nodes_say "$(node 1), $(node 2): no RDMA: there is no RDMA device; .*rdma link add"

    # Jobs go on meanwhile.
    restore_device
    make_unshared_model small 8
    before=$(received 2 rdma)
    local until=$((SECONDS + RETURN_S)) try=0
    until moving 2 rdma $((before + 1)); do
        [ $SECONDS -lt $until ] || fault "no byte over RDMA within $RETURN_S s of the device's return"
        try=$((try + 1))
        REVISION=back$number-$try post small "back$try" 1 1 2
        completed "back$try" small
        sleep 1
    done
    poll nodes_say "$(node 2) .*tcp,rdma "
    echo "measured: over RDMA again with job $try after the device's return"
}

# The device comes back while the job that lost it is still under way: that job itself goes back to RDMA.
test_device_back_in_mid_transfer() {
    local before now rate=$((SIZE_MIB / 32))
    # Half a minute, of which losing the device and getting it back take about ten seconds. 2 MiB/s is the least limit.
    [ $rate -ge 2 ] || rate=2
    start_master
    make_model model "$SIZE_MIB"
    counted 1
    counted 2 --download-limit "${rate}MiB"
    post model job 1 1 2
    poll moving 2 rdma $((size / 32))
    remove_device
    poll moving 2 tcp "$BLOCK"
    before=$(received 2 rdma)
    restore_device
    poll moving 2 rdma $((before + 2 * BLOCK))
    now=$(($(received 2 rdma) + $(received 2 tcp)))
    at_most "$now" $((size - BLOCK)) "bytes that node 2 had when it used RDMA again (or the job was over: it must last longer)"
    completed job model
    says 2 'switching to a faster RDMA connection'
    came_by job '"rdma","tcp"'
    # Lost with the device, and on the TCP connection when it was left: once, for it is left when there is a better one only.
    sent_again "$(sent 1)" model $((UNDER_WAY + ASKED_OVER_TCP))
    echo "measured: over RDMA again $((now - before)) bytes after the device was lost; $(received 2 tcp) of $(model_bytes model) came over TCP"
}

# standing_still N...: none of these has sent anything for half a second. For `poll`.
standing_still() {
    local n before=() now=()
    for n in "$@"; do before+=("$(sent "$n")"); done
    sleep 0.5
    for n in "$@"; do now+=("$(sent "$n")"); done
    [ "${before[*]}" = "${now[*]}" ] && [[ ${now[*]} != *'?'* ]]
}

# interrupted COMMAND...: three nodes; two have the model, the third is fetching it when this is done to the second.
interrupted() {
    local earlier theirs
    start_master
    make_model model "$SIZE_MIB"
    counted 1
    counted 2
    post model first 1 1 2
    completed first model
    earlier=$(sent 1)
    counted 3 "${SLOWLY[@]}"
    post model second 1 3
    poll moving 3 rdma $((size / 8))
    # Who is killed or frozen cannot be asked any more. So that what it sent is known to the byte, the receiver stands still
    # while it is read; all that it had asked for is granted meanwhile, and so is under way.
    freeze 3
    poll standing_still 1 2
    theirs=$(sent 2)
    at_least "$theirs" "$BLOCK" "bytes that node 2 sent before"
    "$@"
    thaw 3
    completed second model
    at_least "$(received 3 rdma)" $((size / 2)) "bytes over RDMA to node 3"
    # Once: what node 2 had granted and node 3 had not read. Node 1's went on.
    sent_again $(($(sent 1) - earlier + theirs)) model $UNDER_WAY
}

test_killed_peer() {
    interrupted eval 'kill -KILL $(cat "$dir/2.pid")'
    says 3 "lost a peer; dialling it again .*node=$(node 2) "
}

# The kernel of a frozen process goes on answering reads of its memory; its promises end.
test_frozen_peer() {
    interrupted freeze 2
    says 3 "a peer (is stalled; asking others|delivers nothing; leaving it for now) .*node=$(node 2)"
}

# with_certificate STEM: the processes that start next use TLS. They also accept plaintext, because `get` has no TLS.
with_certificate() {
    secret=(--tls-mode prefer --tls-ca-file "$dir/pki/ca.crt" --tls-cert-file "$dir/pki/$1.crt" --tls-key-file "$dir/pki/$1.key")
}

queue_pairs_are() { [ "$(objects qp)" -le "$1" ]; }

# A revocation destroys the queue pairs of the key's connections. This test has its own master, on another address.
test_revoked_key() {
    local work=$dir HOST=127.0.0.2 MASTER_HOST=127.0.0.2 endpoint=http://127.0.0.2:9003 n idle had
    mooncakectl certs init "$dir/pki" --master 1 --node "$(node 1)" --node "$(node 2)"
    with_certificate master-1
    start_master
    make_model model "$SIZE_MIB"
    for n in 1 2; do
        with_certificate "node-${HOST}_$(data_port $n)"
        start $n --transport auto --download-limit 2MiB
    done
    idle=$(objects qp)
    post model job 1 1 2
    poll moving 2 rdma "$BLOCK"
    # It exits with code 1, because these processes accept plaintext.
    mooncakectl --endpoint "$endpoint" certs revoke "$(node 2)" || [ $? = 1 ]
    poll queue_pairs_are "$idle"
    had=$(sent 1)
    poll says 2 'swarm.*--tls-key-file was revoked'
    at_most "$(sent 1)" "$had" "bytes that node 1 has sent"
    at_most "$(received 2 rdma)" $((size / 2)) "bytes over RDMA to node 2"
}

# ---- clients that are built to fail: with the feature `failpoints`, see test.sh ------------------------------

# failing N FAILPOINTS FLAG...: node N, as `start` does it, which fails in this way.
failing() {
    FAILPOINTS=$2 start "$1" "${@:3}"
}

# A key that opens nothing: the sender's device refuses the read, and the transfer goes on without RDMA for a while.
test_client_meets_wrong_key() {
    start_master
    make_model model "$SIZE_MIB"
    # One grant, after some that are right.
    failing 1 'rdma::wrong_key=20*off->1*return'
    start 2 "${SLOWLY[@]}"
    post model job 1 1 2
    completed job model
    says 2 'RDMA failed; blocks go over TCP for now.*remote access error.* rest_s=[1-9]'
    says 2 'blocks go over TCP .*it failed before'
    at_least "$(metric 2 rdma_fallbacks_total)" 1 "fallbacks of node 2"
    at_least "$(received 2 tcp)" "$BLOCK" "bytes over TCP to node 2"
    at_least "$(received 2 rdma)" "$BLOCK" "bytes over RDMA to node 2"
    came_by job '"rdma","tcp"'
    echo "measured: $(received 2 rdma) bytes over RDMA, $(received 2 tcp) over TCP"
}

# bad_sources: how many reports of them the master had.
bad_sources() { get "$endpoint/metrics" | awk '$1 == "mooncake_bad_sources_total" {print $2; found = 1} END {if (!found) print "?"}'; }

more_bad_sources() { [ "$(bad_sources)" -gt "$1" ]; }

# Every block is right on the only sender's disk and wrong in its registered memory.
test_client_meets_damage() {
    local before
    start_master
    make_model model "$SIZE_MIB"
    failing 1 'rdma::damage=return'
    start 2
    before=$(bad_sources)
    post model job 1 1 2
    completed job model
    says 2 'RDMA failed; blocks go over TCP for now.*sent bytes that are not what it had announced'
    at_least "$(received 2 tcp)" "$size" "bytes over TCP to node 2"
    poll more_bad_sources "$before"
    echo "measured: $(received 2 rdma) wrong bytes over RDMA"
}

# Node 2 holds what it should not; whoever gets that takes it from somebody else.
test_corrupt_bytes() {
    local file at before
    start_master
    make_model model "$SIZE_MIB"
    start 1
    start 2
    post model first 1 1 2
    completed first model
    file=$(find "$dir/2" -name weights.bin | head -n 1)
    # One byte of every block, so that whichever is asked of it is damaged. Same inode, same size, as a failing disk.
    chmod u+w "$file"
    for ((at = 100; at < size; at += BLOCK)); do
        printf 'damaged' | dd of="$file" bs=1 seek=$at conv=notrunc 2>/dev/null
    done
    start 3 "${SLOWLY[@]}"
    before=$(bad_sources)
    post model second 1 3
    completed second model
    says 3 "leaving a bad peer.* node=$(node 2) .*sent bytes that are not what it had announced"
    poll more_bad_sources "$before"
    # The block that shows that it is the peer and not a device; the small file, which is right, may earn it a window.
    at_most "$(received 3 tcp)" $((5 * BLOCK)) "bytes over TCP to node 3"
    at_least "$(received 3 rdma)" "$size" "bytes over RDMA to node 3"
}

# shellcheck shell=bash
# Sourced in the virtual machines that a link joins: a job from one host to the other, and one back. The first runs the
# master; each makes the same models for itself, to read from and to compare with.

SECOND=10.77.0.2
second() { echo "$SECOND:$(data_port 2)"; }

# second_is STATUS
second_is() {
    mooncakectl --endpoint "$endpoint" nodes | grep -F "$(second)" | grep -qw "$1"
}

make_both() {
    REPEATABLE=1 make_unshared_model there "$SIZE_MIB"
    REPEATABLE=1 make_unshared_model back $((SIZE_MIB / 2))
}

# copied_by_rdma MODEL N: all that node N received.
copied_by_rdma() {
    at_least "$(received "$2" rdma)" "$(model_bytes "$1")" "bytes over RDMA to node $2"
    at_most "$(received "$2" tcp)" 0 "bytes over TCP to node $2"
}

# between MODEL SEED: a job of that name, from SEED to both hosts. The other host's copy is for it to look at.
between() {
    sed "s/REVISION/r1/g" "$work/$1.json" >"$dir/$1.json"
    mooncakectl --endpoint "$endpoint" distribute "$dir/$1.json" --job-id "$1-$number" --seed "$2" --to "$(node 1),$(second)"
    echo 1 >"$dir/$1.targets"
    completed "$1" "$1"
}

test_between_hosts_first() {
    start_master
    make_both
    start 1
    poll second_is up
    between there "$(node 1)"
    at_most $(($(received 1 rdma) + $(received 1 tcp))) 0 "bytes to the seed"
    between back "$(second)"
    copied_by_rdma back 1
    # It looks at what it has, and ends.
    poll second_is suspected
}

test_between_hosts_second() {
    local model copy
    make_both
    poll get "$endpoint/leaderz" >/dev/null
    start 2
    for model in there back; do poll is_completed $model; done
    copied_by_rdma there 2
    for model in there back; do
        copy=$(find "$dir/2" -path "*/$model/*" -name weights.bin)
        cmp "$work/$model/weights.bin" "$copy"
    done
}

# The steps of `deploy/quickstart.sh --failover`. That script sources this file, and compares the copies afterwards.
# shellcheck shell=bash
# shellcheck disable=SC2154 # quickstart.sh sets ctl, data, http_ports, job, model, nodes and offset

JOBS=/api/v1/model-distribution/jobs
# The rate limit stretches the transfer to this time, within the range that a node accepts.
TRANSFER_S=8 MIN_RATE_MIB=2 MAX_RATE_MIB=102400
STEP_TIMEOUT_S=60

# Points $dir to a new subdirectory, because a cluster that has the model would transfer nothing. Removes those of
# earlier runs, unless they are running or contain the model.
use_fresh_directory() {
    local old number=1 marker=.quickstart-failover
    for old in "$dir"/failover-*; do
        [[ $old =~ /failover-([1-9][0-9]*)$ ]] || continue
        number=$((BASH_REMATCH[1] < number ? number : BASH_REMATCH[1] + 1))
        if [[ -e $old/$marker && $model/ != "$old"/* ]] && flock -n "$old/dev.lock" true; then
            echo "quickstart: removing the earlier run $old"
            watched rm -rf -- "$old" || die "cannot remove $old, see above"
        fi
    done
    dir=$dir/failover-$number
    mkdir "$dir"
    : >"$dir/$marker"
}

# http PORT PATH [CURL_OPTION...]
http() {
    curl -q --silent --fail-with-body --noproxy '*' --max-time 10 -H 'Content-Type: application/json' \
        "${@:3}" "http://127.0.0.1:$1$2"
}

# numbers FIELD: prints the values of a numeric field of the JSON on standard input.
numbers() { tr , '\n' | sed -n "s/.*\"$1\": *\([0-9]\+\).*/\1/p"; }

mib() { echo "$(($1 >> 20)).$((($1 * 10 >> 20) % 10))"; }

# wait_for DESCRIPTION COMMAND...: retries the command until it succeeds.
wait_for() {
    local deadline=$((SECONDS + STEP_TIMEOUT_S))
    until "${@:2}" &>"$data/last-attempt"; do
        [ $SECONDS -lt $deadline ] ||
            die "waited $STEP_TIMEOUT_S s for $1; logs are in $dir/logs. $(<"$data/last-attempt")"
        sleep 0.02
    done
}

# ---- processes -----------------------------------------------------------------------------------------

# select_process N: sets pid, argv and environment to those of the Nth process in cluster.json. Masters are 1 to 3.
select_process() {
    pid=$(numbers pid <"$dir/cluster.json" | sed -n "$1p")
    { mapfile -d '' argv <"/proc/$pid/cmdline" && mapfile -d '' environment <"/proc/$pid/environ"; } ||
        die "process $pid has exited; logs are in $dir/logs"
}

# restart_process LOG_NAME [OPTION...]: starts the selected process again once it has exited. `mooncakectl dev` stops
# it with the others, and the kernel does if this shell is killed.
restart_process() {
    wait_for "process $pid to exit" test ! -e "/proc/$pid"
    (
        # `env -i` would show the user's tokens in its arguments.
        for name in $(compgen -e); do export -n "${name?}"; done
        export PATH "${environment[@]}"
        exec_tied KILL "${argv[@]}" "${@:2}"
    ) &>>"$dir/logs/$1.log" &
    disown
    sed -i "s/\"pid\": $pid\b/\"pid\": $!/" "$dir/cluster.json"
}

# ---- cluster state -------------------------------------------------------------------------------------

# Sets leader and follower to master ids, and follower_port.
find_leader() {
    for leader in 1 2 3; do
        follower=$((leader % 3 + 1))
        follower_port=${http_ports[follower - 1]}
        ! http "${http_ports[leader - 1]}" /leaderz || return 0
    done
    return 1
}

# Sets `received` to the verified bytes of each node, and `least` to their minimum. It asks the nodes, because the
# masters' counts lag, and with one curl, because it also runs within the measured pause.
read_progress() {
    local IFS=, inventories inventory bytes
    inventories=$(http "{${node_ports[*]}}" /api/v1/holdings --fail-early --show-error --write-out '\n') ||
        die "a node does not respond (see above); logs are in $dir/logs"
    received=() least=$size
    while read -r inventory; do
        bytes=0
        [[ ! $inventory =~ \"verified_bytes\":([0-9]+) ]] || bytes=${BASH_REMATCH[1]}
        received+=("$bytes")
        least=$((bytes < least ? bytes : least))
    done <<<"$inventories"
}

seed_is_empty() { [[ $(http "${node_ports[0]}" /api/v1/holdings) = *'"holdings":[]'* ]]; }

# ---- steps ---------------------------------------------------------------------------------------------

# Turns an hf:// source into a local one, verified against the hub's checksums. The RFC's request needs a manifest, and
# the comparison needs an original that took no part in the failover.
download_model() {
    local name=${source_dir#hf://*/} staged commit
    name=${name%%[@/]*}
    echo "quickstart: downloading $source_dir"
    watched "${ctl[@]}" distribute "$source_dir" --weights auto --model-id download \
        --seed "${nodes[0]}" --to "${nodes[0]}" --job-id download --watch >"$data/download.txt" ||
        die "the download failed; logs are in $dir/logs. $(<"$data/download.txt")"
    staged=$("${ctl[@]}" jobs get download -o json | staged_paths) || die "cannot read job download, see above"
    source_dir=$dir/original/$name
    mkdir -p "$dir/original"
    watched cp -r --reflink=auto --no-preserve=mode -- "$staged" "$source_dir" || die "cannot copy $staged, see above"
    commit=$(basename -- "${staged%/*}")
    watched "${ctl[@]}" models delete "download@$commit" --all --yes >/dev/null ||
        die "cannot delete the download, see above"
    wait_for "the seed to delete its download" seed_is_empty
}

# Writes the RFC's create request, and sets `size` to the model's bytes.
write_request() {
    local manifest=$data/manifest.json
    watched "${ctl[@]}" manifest create "$source_dir" >"$manifest" || die "cannot hash $source_dir, see above"
    size=$(numbers total_size_bytes <"$manifest")
    cat >"$dir/request.json" <<JSON
{
  "job_id": "$job",
  "model": {$(sed -En 's/,$//; s/^  ("(model_id|revision|format|provider)":)/\1/p' "$manifest" | paste -sd ,)},
  "manifest": $(sed '2,$s/^/  /' "$manifest"),
  "seed_node_id": "${nodes[0]}",
  "target_nodes": ["${nodes[0]}", "${nodes[1]}", "${nodes[2]}"],
  "replica_policy": {"target_replica_count": 3}
}
JSON
}

# A limit on the seed limits the whole job, however well the model compresses. A node reads it only when it starts.
limit_seed() {
    local rate=$(((size >> 20) / TRANSFER_S))
    rate=$((rate < MIN_RATE_MIB ? MIN_RATE_MIB : rate > MAX_RATE_MIB ? MAX_RATE_MIB : rate))
    echo "quickstart: restarting node ${nodes[0]} to read the source at $rate MiB/s"
    select_process 4
    kill -TERM "$pid"
    restart_process "client-${nodes[0]#*:}" --download-limit "${rate}MiB"
    wait_for "the seed to register" http "${node_ports[0]}" /readyz
}

post_job() {
    wait_for "a leader" find_leader
    # The job id makes a retry safe.
    http "$follower_port" $JOBS --retry 3 --show-error --data-binary "@$dir/request.json" -o "$data/job.json" ||
        die "master $follower did not accept $dir/request.json: $(cat "$data/job.json" 2>/dev/null)"
    echo "quickstart: posted the RFC job $dir/request.json to master $follower, a follower"
}

# Returns when every node has a fifth of the model. It needs no timeout, because a job that stalls fails.
wait_for_bytes() {
    while read_progress; [ "$least" -lt $((size / 5)) ]; do
        if [[ $(http "$follower_port" "$JOBS?job_id=$job") =~ \"status\":\"(failed|canceled)\" ]]; then
            watched "${ctl[@]}" jobs get "$job" >&2 || true
            die "the distribution failed before the kill (see above); logs are in $dir/logs"
        fi
        sleep 0.1
    done
}

# Kills the leader, measures the time until a write succeeds again, and restarts that master.
fail_over() {
    local killed killed_at_us pause_ms
    wait_for "a leader" find_leader
    killed=$leader
    select_process "$killed"
    killed_at_us=${EPOCHREALTIME//[!0-9]/}
    kill -KILL "$pid"
    # Only a count from after the kill proves that bytes were still missing.
    read_progress
    wait_for "a new leader to commit a write" \
        http "$follower_port" "/api/v1/nodes/${nodes[0]}/labels" -d '{"assigned": {"quickstart": "seed"}}'
    pause_ms=$(((${EPOCHREALTIME//[!0-9]/} - killed_at_us) / 1000))

    [ "$least" -lt "$size" ] ||
        die "the kill missed the transfer: every node already has all $(mib "$size") MiB." \
            "The lowest rate limit is $MIN_RATE_MIB MiB/s, so use a model of 10 MiB or more"
    echo "quickstart: killed the leader, master $killed, when the nodes had" \
        "$(mib "${received[0]}"), $(mib "${received[1]}") and $(mib "${received[2]}") of $(mib "$size") MiB"
    wait_for "a new leader" find_leader
    echo "quickstart: master $leader took over; writes paused for $pause_ms ms"

    restart_process "master-$killed"
    wait_for "master $killed to start" http "${http_ports[killed - 1]}" /readyz
    wait_for "master $killed to catch up" "${ctl[@]}" cluster status --min-tolerance 1
    echo "quickstart: restarted master $killed; the cluster can lose a master again"
}

distribute_with_failover() {
    local node_ports=($((9300 + offset)) $((9310 + offset)) $((9320 + offset)))
    local size received least leader follower follower_port pid argv environment
    [[ $source_dir != hf://* ]] || download_model
    write_request
    limit_seed
    post_job
    wait_for_bytes
    fail_over
    watched "${ctl[@]}" jobs watch "$job" || die "the distribution failed (see above); logs are in $dir/logs"
}

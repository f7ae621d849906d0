#!/usr/bin/env bash
# Compares warm reads from a node's hub endpoint with nginx (sendfile) serving the same file on loopback: the first read
# of a new copy, the first after a restart of the node, and repeated ones. It also compares
# `models verify` of that file with a parallel direct read and with b3sum.
# Usage: scripts/bench-hub.sh BIN_DIR [MIB [ROUNDS]]     needs nginx, curl and b3sum; uses six ports from PORT (9470)
set -euo pipefail
bin=${1:?usage: $0 BIN_DIR [MIB [ROUNDS]]} mib=${2:-1024} rounds=${3:-9} port=${PORT:-9470}
rpc=127.0.0.1:$port api=127.0.0.1:$((port + 1)) node=127.0.0.1:$((port + 2))
hub=127.0.0.1:$((port + 3)) web=127.0.0.1:$((port + 4)) data=127.0.0.1:$((port + 5))
dir=$(mktemp -d)
trap 'jobs -p | xargs -r kill; wait; rm -rf "$dir"' EXIT
fetch() { curl --disable --noproxy '*' --silent --fail "$@"; }
await() { fetch --head --retry 30 --retry-delay 1 --retry-all-errors "$1" >/dev/null; }

mkdir "$dir/model"
head -c "${mib}M" /dev/urandom >"$dir/model/weights"
export RUST_LOG=error
"$bin/mooncake_master" --node-id 1 --data-dir "$dir/master" --rpc-address "$rpc" --http-address "$api" \
    --initial-cluster "1=$rpc/$api" --bootstrap &
start_node() {
    "$bin/mooncake_client" --root "$dir/root" --masters "$rpc" --data-address "$data" --http-address "$node" \
        --hub-address "$hub" --allow-source "$dir/model" --transport tcp &
    node_pid=$!
    await "http://$node/readyz"
}
ctl() { "$bin/mooncakectl" --endpoint "$api" "$@"; }

# rate MIB COMMAND...: prints its MiB/s.
rate() {
    local start
    start=$(date +%s%N)
    "${@:2}" >/dev/null
    echo $(($1 * 1000000000 / ($(date +%s%N) - start)))
}

declare -A urls=([mooncake]=http://$hub/bench/resolve/main/weights [nginx]=http://$web/weights)
start_node
for round in $(seq "$rounds"); do
    ((round == 1)) || ctl models delete bench@1 --all --yes --max-wait 1m >/dev/null
    ctl distribute "$dir/model" --model-id bench --revision 1 --all --watch >/dev/null
    await "${urls[mooncake]}"
    rate "$mib" fetch "${urls[mooncake]}" >>"$dir/first"
done
for _ in $(seq "$rounds"); do
    kill "$node_pid" && wait "$node_pid"
    start_node
    await "${urls[mooncake]}"
    rate "$mib" fetch "${urls[mooncake]}" >>"$dir/restarted"
done
staged=$("$bin/mooncakectl" wait bench --root "$dir/root" --max-wait 1m)
cat >"$dir/nginx.conf" <<END
daemon off; worker_processes auto; user $(id -un) $(id -gn); pid $dir/nginx.pid; events { }
http {
    access_log off; sendfile on; tcp_nopush on;
    $(printf "%s_temp_path $dir/temp; " client_body proxy fastcgi uwsgi scgi)
    server { listen $web; root $staged; }
}
END
PATH=$PATH:/usr/sbin nginx -e stderr -c "$dir/nginx.conf" &

# concurrently COUNT COMMAND...: gives each its number in $index.
concurrently() {
    local pids=() index pid
    for ((index = 0; index < $1; index++)); do
        "${@:2}" &
        pids+=($!)
    done
    for pid in "${pids[@]}"; do wait "$pid"; done
}

for url in "${urls[@]}"; do
    await "$url"
    fetch "$url" | cmp - "$dir/model/weights"
done

median() { sort -n "$1" | sed -n "$(((rounds + 1) / 2))p"; }
for readers in 1 8; do
    for _ in $(seq "$rounds"); do
        for server in "${!urls[@]}"; do
            rate $((readers * mib)) concurrently "$readers" fetch "${urls[$server]}" >>"$dir/$server.$readers"
        done
    done
    ours=$(median "$dir/mooncake.$readers") theirs=$(median "$dir/nginx.$readers")
    echo "readers $readers: mooncake $ours MiB/s, nginx $theirs MiB/s, $((100 * ours / theirs))% (median of $rounds)"
done
for kind in first restarted; do
    ours=$(median "$dir/$kind") theirs=$(median "$dir/nginx.1")
    echo "$kind: mooncake $ours MiB/s, nginx $theirs MiB/s, $((100 * ours / theirs))% (median of $rounds)"
done

streams=$((2 * $(nproc)))
share=$(((mib + streams - 1) / streams))
read_share() { dd if="$staged/weights" iflag=direct bs=1M skip=$((index * share)) count="$share" status=none; }
for _ in $(seq "$rounds"); do
    rate "$mib" concurrently "$streams" read_share >>"$dir/direct"
    rate "$mib" b3sum "$dir/model/weights" >>"$dir/b3sum"
    rate "$mib" ctl models verify bench@1 --watch 2>/dev/null >>"$dir/verify"
done
ours=$(median "$dir/verify") direct=$(median "$dir/direct") hash=$(median "$dir/b3sum")
echo "verify: mooncake $ours MiB/s, direct read $direct, b3sum in memory $hash," \
    "$((100 * ours / (direct < hash ? direct : hash)))% of the slower (median of $rounds)"

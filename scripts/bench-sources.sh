#!/usr/bin/env bash
# Compares downloads into memory with `rclone copy` from an S3 server and `oras pull` from a registry, on loopback.
# The model has four files and is signed, so the node verifies their SHA-256. rclone verifies MD5, and oras SHA-256.
# Usage: scripts/bench-sources.sh BIN_DIR [MIB [ROUNDS]]    needs docker-registry; uses 12 ports from PORT (9470)
set -euo pipefail
bin=$(realpath "${1:?usage: $0 BIN_DIR [MIB [ROUNDS]]}") mib=${2:-1024} rounds=${3:-5} port=${PORT:-9470}
rpc=127.0.0.1:$port api=127.0.0.1:$((port + 1)) node=127.0.0.1:$((port + 2))
registry=127.0.0.1:$((port + 3)) s3=127.0.0.1:$((port + 4))
tool() { "$(dirname "$0")/test-sources.sh" "$1"; }
weed=$(tool seaweedfs) rclone=$(tool rclone) oras=$(tool oras) signer=$(tool model-signing)
dir=$(mktemp -d) memory=$(mktemp -d -p /dev/shm)
trap 'jobs -p | xargs -r kill; wait; rm -rf "$dir" "$memory"' EXIT
await() { curl --disable --noproxy '*' --silent --fail --retry 60 --retry-delay 1 --retry-all-errors "$1" >/dev/null; }
ctl() { "$bin/mooncakectl" --endpoint "$api" "$@" >ctl.log 2>&1 || { cat ctl.log >&2 && false; }; }

cd "$dir"
mkdir model weed
for n in 1 2 3 4; do head -c "$((mib / 4))M" /dev/urandom >"model/part-$n"; done
openssl ecparam -genkey -noout -name prime256v1 -out bench.key
openssl ec -in bench.key -pubout -out bench.pub 2>/dev/null
"$signer" sign key model --private_key bench.key --signature model/model.sig >/dev/null

export AWS_ENDPOINT_URL=http://$s3 AWS_ACCESS_KEY_ID=bench AWS_SECRET_ACCESS_KEY=bench-secret DOCKER_CONFIG=$dir
export RCLONE_CONFIG=/dev/null RCLONE_S3_PROVIDER=SeaweedFS RCLONE_S3_ENDPOINT=http://$s3 RCLONE_S3_ENV_AUTH=true
export RUST_LOG=error no_proxy=127.0.0.1
unset AWS_CA_BUNDLE AWS_SESSION_TOKEN
ports=() next=$((port + 4))
for service in s3 master volume filer; do
    ports+=("-$service.port=$next" "-$service.port.grpc=$((next + 1))") next=$((next + 2))
done
"$weed" server -s3 -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false -master.peers=none -s3.port.iceberg=0 \
    -volume.max=32 -volume.minFreeSpace=0 -dir=weed -s3.localSocket=s3.sock -filer.localSocket=filer.sock \
    "${ports[@]}" >weed.log 2>&1 &
echo "{version: 0.1, storage: {filesystem: {rootdirectory: $dir/registry}}, http: {addr: '$registry'}}" >registry.yml
docker-registry serve registry.yml >registry.log 2>&1 &
"$bin/mooncake_master" --node-id 1 --data-dir master --rpc-address "$rpc" --http-address "$api" \
    --initial-cluster "1=$rpc/$api" --bootstrap &
"$bin/mooncake_client" --root "$memory/root" --masters "$rpc" --data-address 127.0.0.1:0 --http-address "$node" \
    --allow-source s3:// --allow-source "oci://$registry" --trusted-key bench.pub --transport tcp &
for url in "$s3/status" "$registry/v2/" "$node/readyz"; do await "http://$url"; done
"$rclone" copy model :s3:bench/model
(cd model && "$oras" push --plain-http "$registry/bench:v1" ./* >/dev/null)

# measure NAME COMMAND...: records its milliseconds, checks the copy and removes it.
measure() {
    local start
    start=$(date +%s%N)
    "${@:2}" >/dev/null
    echo $((($(date +%s%N) - start) / 1000000)) >>"$1.ms"
    if [ "$2" = ctl ]; then
        diff -r model "$("$bin/mooncakectl" wait bench --root "$memory/root" --max-wait 1m)"
        ctl models delete "bench@r$round" --all --yes
        while [ -n "$(find "$memory/root" -size +1M -print -quit 2>/dev/null)" ]; do sleep 0.1; done
    else
        diff -r model "$memory/copy"
        rm -r "$memory/copy"
    fi
}
for round in $(seq "$rounds"); do
    ours=(--model-id bench --revision "r$round" --all --watch)
    measure s3 ctl distribute s3://bench/model/ "${ours[@]}"
    measure rclone "$rclone" copy :s3:bench/model "$memory/copy"
    measure oci ctl distribute "oci://$registry/bench:v1" "${ours[@]}"
    measure oras "$oras" pull --plain-http "$registry/bench:v1" --output "$memory/copy"
done
median() { sort -n "$1.ms" | sed -n "$(((rounds + 1) / 2))p"; }
for pair in s3:rclone oci:oras; do
    mooncake=$(median "${pair%:*}") other=$(median "${pair#*:}")
    echo "${pair%:*}: mooncake $mooncake ms, ${pair#*:} $other ms, $((100 * mooncake / other))% (median of $rounds)"
done

#!/usr/bin/env bash
# Fuzzes the parsers for FUZZ_SECONDS each (default: 120). Corpora and failing inputs stay in the target directory.
# Usage: scripts/fuzz.sh [request|wire|stored|text|config|block|weights|journal|hub|oci|signature]...
set -euo pipefail
cd "$(dirname "$0")/.."
scripts/setup.sh openssl
# shellcheck source=scripts/env.sh
. scripts/env.sh
RUSTC_WORKSPACE_WRAPPER=$PWD/chaos-tests/fuzz/instrument.sh cargo build --quiet --workspace --features mooncake-fuzz/libfuzzer --bin fuzz

corpus=$CARGO_TARGET_DIR/fuzz
mkdir -p "$corpus"/{request,wire,stored,text,config,block,weights,journal,hub,oci,signature}
# Any other build of the workspace would replace it with one that has no coverage counters.
cp --remove-destination "$CARGO_TARGET_DIR/debug/fuzz" "$corpus/fuzz"
cp proto/tests/data/rfc_example.json "$corpus/request"
printf '\0\0\0\x37\x0a\x08MOONCAKE\x10\x01\x18\x01\x2a\x01c\x30\x01\x42\x20%032d\x48\x01\0\0\0\0' 0 >"$corpus/wire/client"
printf '\0\0\0\x05\x08\x01\x1a\x01c\0\0\0\0' >"$corpus/wire/server"
tar -xf chaos-tests/tests/fixtures/228eae4.tar.gz -C "$corpus/stored" backup.mcb
for file in master/state/tests/golden/*.hex; do
    tr a-f A-F <"$file" | basenc --base16 -d >"$corpus/stored/${file##*/}"
done
seeds=(1.5GiB 200mbit 1h30m '[::1]:80' '1=a:1/a:2,2=b:1/b:2' hf://org/name@rev/file s3://bucket/key oci://host:1/a/b:tag file:///a/../b
    'https://host/a%2fb?c' sha256:00 $'**/*.bin\na/b.bin' model-00001-of-00003.safetensors
    $'m.index.json\n{"weight_map":{"a":"b"}}')
for i in "${!seeds[@]}"; do printf %s "${seeds[i]}" >"$corpus/text/$i"; done
printf 'masters = ["a:1"]\nlabel = { rack = "r" }\nupload_limit = "1gbit"\n' >"$corpus/config/client"
printf 'node_id: 1\nbootstrap: true\nnode-grace-s: 1m\ninitial_cluster: [1=a:1/a:2]\n' >"$corpus/config/master"
printf '\4\0\0\4\2\4\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\1\0\0\0\1\0\0\0\1\1\0\0\0\4\1\0\0\0\0' >"$corpus/block/sparse"
printf '\x40\0\0\0\1\x40\0\0\0\x0a\0\0\0\x28\xb5\x2f\xfd\0\0\x03\x02\0a' >"$corpus/block/zstd"
printf '\0\0\4\2\2\0\0\4\0\0\0\0\0\0\0\0\0\0\0\0\0' >"$corpus/block/longest"
printf '\x30\0\0\0\0\0\0\0{"a":{"dtype":"BF16","data_offsets":[0,300000]}}%0105d' 0 >"$corpus/weights/long"
printf '\x2c\0\0\0\0\0\0\0{"a":{"dtype":"BF16","data_offsets":[0,98]}}%0100d' 0 >"$corpus/weights/safetensors"
printf 'GGUF\3\0\0\0\1\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\1\0\0\0\0\0\0\0a\0\0\0\0\x1e\0\0\0\0\0\0\0\0\0\0\0%0100d' 0 >"$corpus/weights/gguf"
printf '\x08\x08\x3a\x13\x2a\x11\x6a\x0d\x0a\x08location\x12\x01w\x70\x01\x42\0' >"$corpus/weights/onnx"
printf '{"weight_map":{"a":"m.bin"},"architectures":["A"],"unet":["a","b"]}' >"$corpus/weights/json"
printf '\1%043d' 0 >"$corpus/journal/record"
printf 'GET /o/m/resolve/main/a HTTP/1.1\r\nRange: bytes=1-2\r\n\r\n' >"$corpus/hub/file"
printf 'POST /api/models/o/m/paths-info/main HTTP/1.1\r\nContent-Length: 7\r\n\r\npaths=a' >"$corpus/hub/paths"
zeros=$(printf %064d 0)
blob='"digest":"sha256:'$zeros'","size":1'
printf '{"config":{%s},"layers":[{%s,"mediaType":"application/vnd.ollama.image.model"},{%s,"mediaType":"x.tar","annotations":{"%s":"a"}}]}' \
    "$blob" "$blob" "$blob" org.opencontainers.image.title >"$corpus/oci/manifest"
printf '{"manifests":[{%s,"platform":{"os":"linux","architecture":"amd64"}},{%s}]}' "$blob" "$blob" >"$corpus/oci/index"
printf '{"_type":"%s","predicateType":"%s","subject":[{"name":"m","digest":{"sha256":"%s"}}],"predicate":{%s,"resources":[%s]}}' \
    https://in-toto.io/Statement/v1 https://model_signing/signature/v1.0 "$(head -c 32 /dev/zero | sha256sum | cut -c-64)" \
    '"serialization":{"method":"files","ignore_paths":["b"]}' '{"name":"a","algorithm":"sha256","digest":"'"$zeros"'"}' >"$corpus/signature/statement"
printf '{"mediaType":"%s","verificationMaterial":{"publicKey":{"hint":"%s"}},"dsseEnvelope":{"payload":"%s",%s}}' \
    application/vnd.dev.sigstore.bundle.v0.3+json "$zeros" "$(base64 -w0 "$corpus/signature/statement")" \
    '"payloadType":"application/vnd.in-toto+json","signatures":[{"sig":"AA=="}]' >"$corpus/signature/bundle"
openssl ecparam -name prime256v1 -genkey | openssl ec -pubout -out "$corpus/signature/key" 2>/dev/null

if [ $# = 0 ]; then set -- request wire stored text config block weights journal hub oci signature; fi
for target; do
    echo "==== $target"
    FUZZ_TARGET=$target "$corpus/fuzz" "$corpus/$target" -artifact_prefix="$corpus/$target-" \
        -max_total_time="${FUZZ_SECONDS:-120}" -timeout=20 -verbosity=0 -print_funcs=0 -print_final_stats=1
done

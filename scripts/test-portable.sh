#!/usr/bin/env bash
# Builds the packages for glibc 2.28 on both architectures, and runs their programs together on that C library. The Arm
# ones run under qemu-user. Needs micromamba. The first run compiles for about an hour on two cores.
set -euo pipefail
cd "$(dirname "$0")/.."
scripts/setup.sh jq python3-venv qemu-user
. scripts/env.sh
model=$(scripts/real-model.sh | tail -n 1)
work=$(mktemp -d)
trap 'jobs -p | xargs -r kill; wait; rm -rf "$work"' EXIT
unset "${!MOONCAKE_@}"
python3 -m venv "$work/venv"

for arch in x86_64 aarch64; do
    deploy/package.sh --portable $arch "$work/dist-$arch"
    mkdir "$work/$arch"
    tar -xf "$work/dist-$arch"/*.tar.gz -C "$work/$arch" --strip-components=1
    dpkg-deb --field "$work/dist-$arch"/*.deb Depends | grep -F 'libc6 (>= 2.28)'
    "$work/venv/bin/pip" install --no-index --target "$work/wheel-$arch" --platform manylinux_2_28_$arch \
        --only-binary :all: "$work/dist-$arch"/*.whl
done

# run ARCH PROGRAM ARGUMENT...: replaces this shell. The loader resolves every symbol at the start, in glibc 2.28.
run() {
    local toolchain=("$mooncake_cache"/portable-*-glibc-2.28) emulator=()
    local libc=${toolchain[-1]}/$1-conda-linux-gnu/sysroot/lib64 libgcc=("${toolchain[-1]}/lib/gcc/$1"-*/*)
    [ "$1" = x86_64 ] || emulator=("qemu-$1")
    LD_BIND_NOW=1 exec "${emulator[@]}" "$libc"/ld-linux-*.so.? --library-path "$libc:${libgcc[0]}" "$work/$2" "${@:3}"
}
ctl() { (run aarch64 wheel-aarch64/mooncake_distribution/mooncakectl --max-wait 10m "$@"); }
(run x86_64 wheel-x86_64/mooncake_distribution/mooncakectl --version)

# Two voters, so that every write needs both architectures.
members=1=127.0.0.1:20051/127.0.0.1:20003,2=127.0.0.1:20052/127.0.0.1:20004
export MOONCAKE_ENDPOINTS=127.0.0.1:20003,127.0.0.1:20004 RUST_LOG=warn
n=0
for arch in x86_64 aarch64; do
    n=$((n + 1))
    (run $arch $arch/bin/mooncake_kubernetes --version)
    run $arch $arch/bin/mooncake_master --node-id $n --data-dir "$work/master-$n" --rpc-port 2005$n --http-port $((20002 + n)) \
        --initial-cluster $members --bootstrap --heartbeat-ms 200 --election-min-ms 1000 --election-max-ms 2000 &
    run $arch $arch/bin/mooncake_client --node-id $arch:1 --root "$work/root-$arch" --masters 127.0.0.1:20051,127.0.0.1:20052 \
        --data-address 127.0.0.1:2006$n --http-address 127.0.0.1:2007$n --allow-source "$model" --compression on &
done
deadline=$((SECONDS + 120))
until [ "$(ctl nodes --json | jq '[.nodes[] | select(.status == "up")] | length')" = 2 ]; do
    [ $SECONDS -lt $deadline ]
    sleep 1
done

for pair in x86_64:aarch64 aarch64:x86_64; do
    from=${pair%:*} to=${pair#*:}
    ctl distribute "$model" --model-id "from-$from" --job-id "$from" --seed "$from:1" --to "$to:1" --watch
    diff -r "$model" "$(ctl wait "from-$from" --root "$work/root-$to")"
    ctl jobs get "$from" --json | jq -e '.transfer | debug | .wire_bytes > 0 and .wire_bytes < 0.9 * .content_bytes'
    # The next round must not find these files on its target.
    ctl models delete "from-$from@$(ctl jobs get "$from" --json | jq -r .model_ref.revision)" --all --yes
done

#!/usr/bin/env bash
# Follows "Run in containers" of docs/install.md on a private Docker engine, whose network has no route out. Needs root and micromamba.
# Usage: [MOONCAKE_BIN=DIR] scripts/test-docker.sh
#   MOONCAKE_BIN   a directory with the programs to package [default: the portable release build, which needs x86-64]
# Debian's packages stand in for the two base images.
set -Eeuo pipefail
[ -z "${MOONCAKE_BIN:-}" ] || MOONCAKE_BIN=$(realpath -- "$MOONCAKE_BIN")
cd "$(dirname "$0")/.."
. scripts/env.sh
tools=$mooncake_cache/docker-tools

die() {
    echo "test-docker: $*" >&2
    exit 1
}

# Installing these packages would add services to this machine.
fetch_tools() {
    micromamba create --quiet --yes --prefix "$tools" --channel conda-forge docker-compose=5
    cd "$tools"
    apt-get -qq -o APT::Sandbox::User=root download docker.io containerd runc tini
    for deb in *.deb; do dpkg -x "$deb" engine; done
    # Builds have no network, so the base image has a repository with what the Dockerfile installs.
    unshare --mount mmdebstrap --quiet --variant=minbase bookworm debian
    mkdir debian/srv/apt
    (cd debian/srv/apt && apt-get -qq -o APT::Sandbox::User=root download adduser ca-certificates ibverbs-providers libibverbs1 \
        libnl-3-200 libnl-route-3-200 libssl3 openssl && dpkg-scanpackages . >Packages)
    echo 'deb [trusted=yes] file:/srv/apt ./' >debian/etc/apt/sources.list
    unshare --mount mmdebstrap --quiet --variant=extract --include=haproxy,dash,base-files,libc-bin bookworm haproxy
    touch .complete
}

if [ "${1:-}" != --inside ]; then
    if [ "$(id -u)" != 0 ] || ! command -v micromamba >/dev/null; then die "run this as root, with micromamba installed"; fi
    scripts/setup.sh dpkg-dev iproute2 iptables mmdebstrap
    [ -e "$tools/.complete" ] || (rm -rf --one-file-system "$tools" && fetch_tools)
    work=$(mktemp -d /tmp/docker.XXXXXX)
    trap 'rm -rf --one-file-system "$work"; find /sys/fs/cgroup -depth -type d -path "*/${work##*/}*" -delete' EXIT
    if [ "${MOONCAKE_BIN:-}" ]; then deploy/package.sh "$work/dist"; else deploy/package.sh --portable x86_64 "$work/dist"; fi
    cp -rL deploy "$work"
    # Every process and mount ends with the namespaces.
    unshare --net --pid --mount-proc --kill-child env -i HOME="$work" XDG_CACHE_HOME="${mooncake_cache%/*}" \
        PATH="$tools/engine/usr/bin:$tools/engine/usr/sbin:/usr/sbin:/usr/bin" scripts/test-docker.sh --inside
    exit
fi

guide=$(awk '/^## / { inside = $0 == "## Run in containers" } inside' docs/install.md)
[ "$guide" ] || die 'docs/install.md has no section "Run in containers"'
cd "$HOME"
ip link set lo up
# The engine writes there whatever its options say.
for dir in /run /opt /etc/docker; do [ ! -d $dir ] || mount -t tmpfs tmpfs $dir; done
mkdir -p .docker/cli-plugins
ln -s "$tools/bin/docker-compose" .docker/cli-plugins/
echo '{}' >daemon.json
dockerd --config-file daemon.json --data-root "$HOME/data" --cgroup-parent "${HOME##*/}" --bip 172.17.0.1/16 --dns 172.17.0.1 \
    >dockerd.log 2>&1 &
timeout 120 sh -c 'until docker info >/dev/null 2>&1; do sleep 1; done' || die "the engine did not start: $(tail dockerd.log)"
import() { tar -C "$tools/$1" -c . | docker import -c 'ENV PATH=/usr/sbin:/usr/bin:/sbin:/bin' -c "USER $3" - "$2" >/dev/null; }
import debian debian:bookworm-slim 0
import haproxy haproxy:lts 99

# follow N: runs the guide's Nth block, without the packaging, and with a local model.
follow() {
    eval "$(awk -v wanted="$1" '/^```/ { inside = !inside; count += inside; next } inside && count == wanted' <<<"$guide" |
        sed -e '/package.sh/d' -e 's|hf://[^ ]* --weights auto|/models/first|')" </dev/null
}
ctl() { docker compose run --rm -T ctl "$@" </dev/null; }
pin_and_compare() {
    ctl pin create "$1" "/models/$1" --all --watch
    for node in node-1 node-2; do
        docker compose exec -T $node cmp "/models/$1/w.bin" "/var/lib/mooncake-models/pins/$1/current/w.bin" </dev/null
    done
}

for name in first second third; do
    mkdir -p deploy/compose/models/$name
    head -c 3000000 /dev/urandom >deploy/compose/models/$name/w.bin
done
follow 1
# A company's proxy, which reaches nothing here.
echo '{"proxies": {"default": {"httpProxy": "http://172.17.0.1:9", "httpsProxy": "http://172.17.0.1:9", "noProxy": "localhost"}}}' >.docker/config.json
export COMPOSE_PROGRESS=quiet
trap 'docker compose logs --tail 20' ERR
follow 2
curl --silent --show-error --fail --cacert ca.crt https://localhost:9000/readyz

echo "a killed leader"
docker compose kill "master-$(ctl cluster status --json | jq .leader_id)"
pin_and_compare second

echo "no quorum"
docker compose kill "master-$(ctl cluster status --json | jq .leader_id)"
diagnosis=$(ctl doctor --timeout 5s 2>&1) && die "doctor found nothing wrong"
grep -i quorum <<<"$diagnosis" || die "doctor does not mention the quorum: $diagnosis"

echo "down and up"
docker compose down
docker compose up -d --wait
ctl pin get demo --watch
pin_and_compare third

echo "Ctrl-C"
docker compose run -d --name watching ctl pin create never /models/first --selector pool=none --watch
until ctl pin get never >/dev/null 2>&1; do sleep 1; done
docker kill --signal INT watching
timeout 10 docker wait watching
docker rm watching

follow 3
ctl cluster snapshot status backup.mcb
[ -s backup.mcb ]
docker compose --profile tools down --volumes
echo "test-docker: ok"

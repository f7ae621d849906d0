#!/usr/bin/env bash
# Builds a release, and tests it in private namespaces. Needs root and micromamba.
# Usage: [MOONCAKE_BIN=DIR] scripts/test-deploy.sh [kubernetes] [PYTEST ARGUMENT...]
#   kubernetes         test the Helm chart instead of the packages, the compose file and the runbook
#   MOONCAKE_BIN       a directory with the programs to package [default: the portable release build, which needs x86-64]
#   OLD_RELEASE        a directory with the programs of 493085f [default: build them, once]
#   PREVIOUS_RELEASE   the same for 886c058
# docs/results.md says what is real and what is simulated.
set -euo pipefail
[ -z "${MOONCAKE_BIN:-}" ] || MOONCAKE_BIN=$(realpath -- "$MOONCAKE_BIN")
cd "$(dirname "$0")/.."
if [ "$(id -u)" != 0 ] || ! command -v micromamba >/dev/null; then
    echo "test-deploy: run this as root, with micromamba installed" >&2
    exit 1
fi
scripts/setup.sh bubblewrap buildah containernetworking-plugins dnsmasq-base haproxy iproute2 man-db mmdebstrap \
    nginx-light openssl python3-pytest python3-venv python3-yaml
. scripts/env.sh
if [ -z "${MOONCAKE_BIN:-}" ]; then
    # In a debug build, the heartbeats of test_500_nodes alone need more than two cores.
    MOONCAKE_BIN=$(deploy/build-portable.sh "$(uname -m)")
    export MOONCAKE_BIN
fi

tools=$mooncake_cache/deploy-tools
if [ ! -x "$tools/containerd/usr/bin/containerd" ]; then
    rm -rf "$tools"
    micromamba create --quiet --yes --prefix "$tools" --channel conda-forge \
        kubernetes-{server,node,client}=1.34 kubernetes-helm=4 crun=1.27 etcd docker-compose=5
    # Installing the package would add a service to this machine.
    (cd "$tools" && apt-get -qq -o APT::Sandbox::User=root download containerd && dpkg -x containerd_*.deb partial && mv partial containerd)
fi
validator=$mooncake_cache/cyclonedx-11
if [ ! -f "$validator/.complete" ]; then
    python3 -m venv --clear "$validator"
    "$validator/bin/pip" install --quiet --retries 10 'cyclonedx-python-lib[json-validation]==11.*'
    touch "$validator/.complete"
fi
# A clean Debian system: the package's test hosts, and the image's base instead of one from a registry.
base=$mooncake_cache/debian-bookworm
if [ ! -d "$base" ]; then
    rm -rf --one-file-system "$base.partial"
    unshare --mount mmdebstrap --quiet --variant=apt --include=systemd,dbus,ca-certificates bookworm "$base.partial"
    mv "$base.partial" "$base"
fi

work=$(mktemp -d)
trap 'rm -rf --one-file-system "$work"' EXIT
ln -s "$base" "$work/base"
ln -s "$validator" "$work/validator"

export CONTAINERS_STORAGE_CONF=$work/storage.conf BUILDAH_ISOLATION=chroot
printf '[storage]\ndriver = "vfs"\ngraphroot = "%s"\nrunroot = "%s"\n' "$work/storage" "$work/run" >"$CONTAINERS_STORAGE_CONF"
container=$(buildah from scratch)
buildah add --quiet "$container" "$base" /
buildah config --env PATH=/usr/local/bin:/usr/sbin:/usr/bin "$container"
buildah commit --quiet --rm "$container" localhost/base >/dev/null
MOONCAKE_BASE=localhost/base deploy/package.sh --all "$work/dist"
buildah tag "$(buildah pull --quiet docker-archive:"$(echo "$work"/dist/mooncake-image-*.tar)")" localhost/mooncake
buildah inspect --type image localhost/mooncake >"$work/image.json"
container=$(buildah from --pull-never localhost/mooncake)
ln -s "$(buildah mount "$container")" "$work/image"

tests=(deploy/tests/test_{release,containers,package,guides,runbook}.py) model=
if [ "${1:-}" = kubernetes ]; then
    shift
    tests=(deploy/tests/test_{chart,kubernetes,master_restarts,rollouts}.py)
    model=$(scripts/real-model.sh | tail -n 1)
    old_bin=$(scripts/release-bin.sh "${OLD_RELEASE:-493085f}")
    previous_bin=$(scripts/release-bin.sh "${PREVIOUS_RELEASE:-886c058}")
    mkdir "$work/old" "$work/previous"
    git archive 886c058 deploy/helm | tar -x -C "$work/previous"
    git archive 493085f deploy/helm | tar -x -C "$work/old"

    # For the kubelets: the image under the chart's default name, the same with earlier programs, and a pause image.
    push() { buildah push --quiet --disable-compression "$1" "oci:$work/images:$2"; }
    push localhost/mooncake "docker.io/library/mooncake-distribution:$(sed -n 's/^version: //p' deploy/helm/mooncake/Chart.yaml)"
    # Takes a tag, a directory of programs, and the programs that the release did not have.
    push_release() {
        local container programs program
        container=$(buildah from --pull-never localhost/mooncake)
        programs=$(buildah mount "$container")/usr/bin
        for program in "${@:3}"; do rm "$programs/$program"; done
        for program in mooncake_master mooncake_client mooncakectl; do
            strip -o "$programs/$program" "$2/$program"
            patchelf --set-rpath /usr/lib/mooncake "$programs/$program"
        done
        buildah commit --quiet --rm "$container" "localhost/$1" >/dev/null
        push "localhost/$1" "docker.io/library/mooncake-distribution:$1"
    }
    push_release 493085f-old "$old_bin" mooncake_kubernetes
    push_release previous "$previous_bin"
    pause=$(buildah from --pull-never localhost/base)
    buildah config --cmd 'sleep infinity' "$pause"
    buildah commit --quiet --rm "$pause" localhost/pause >/dev/null
    push localhost/pause localhost/pause:1
    tar -C "$work/images" -cf "$work/images.tar" .
fi

# The network has no route out, and every process and mount ends with the namespaces.
unshare --net --pid --mount-proc --kill-child \
    env -i PATH="$tools/bin:$tools/containerd/usr/bin:/usr/sbin:/usr/bin" HOME="$work" DEPLOY_TEST_DIR="$work" REAL_MODEL="$model" \
    MOONCAKE_WRITE_GOLDEN="${MOONCAKE_WRITE_GOLDEN:-}" \
    python3 -B -m pytest -p no:cacheprovider --basetemp "$work/tmp" --tb=short -v "${tests[@]}" "$@"

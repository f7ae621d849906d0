#!/usr/bin/env bash
# Names everything that these steps of test.sh need and that it cannot install. Then installs the rest.
# Usage: scripts/prerequisites.sh STEP...
set -euo pipefail
cd "$(dirname "$0")/.."
steps=("$@") packages=() status=0

# Prints those of its arguments that are selected, and fails if there is none.
selected() { printf '%s\n' "$@" | grep -Fx "${steps[@]/#/-e}" | paste -sd ' '; }

# need CHECK ADVICE STEP...
need() {
    local names
    if names=$(selected "${@:3}") && ! bash -c "$1" &>/dev/null; then
        echo "test.sh: missing for $names: $2" >&2
        status=2
    fi
}

need "[ $EUID = 0 ] && unshare --net --mount true" "root, with the right to create namespaces and mounts" \
    crash sabotage e2e chaos load engines deploy kubernetes
need "command -v micromamba" "micromamba, which installs servers and clients from conda-forge" e2e load engines deploy kubernetes portable
need "command -v npm && node -e 'process.exit(+(parseInt(process.versions.node) < 20))'" "Node.js 20 or newer, and npm" \
    lint engines ui monitoring
need "grep -qx ID=debian /etc/os-release && [ $(uname -m) = x86_64 ]" "Debian on amd64, whose kernel the virtual machine boots" rdma load
need "git cat-file -e 228eae4" "the releases' commits. Run 'git fetch --unshallow'" upgrade compat
[ $status = 0 ] || exit $status

# add PACKAGES STEP...
add() { ! selected "${@:2}" >/dev/null || read -ra packages <<<"${packages[*]} $1"; }
add shellcheck shellcheck
add "jq openssl" readme
add python3-venv lint e2e load quickstart readme engines openapi deploy kubernetes portable
add "e2fsprogs mount iproute2 nftables openssl" crash sabotage e2e chaos load deploy kubernetes
add "haproxy nginx-light libfaketime" e2e chaos deploy
add "btrfs-progs docker-registry util-linux-extra xfsprogs" e2e
scripts/setup.sh "${packages[@]}"

! selected fmt >/dev/null || cargo fmt --version &>/dev/null || rustup component add rustfmt
! selected clippy >/dev/null || cargo clippy --version &>/dev/null || rustup component add clippy

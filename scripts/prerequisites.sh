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
    crash sabotage tools {e2e,chaos}{,-slow} third load wide engines deploy docker kubernetes upgrade
need "command -v micromamba" "micromamba, which installs servers and clients from conda-forge" workflows e2e-slow third load engines deploy docker kubernetes portable
need "command -v npm && node -e 'process.exit(+(parseInt(process.versions.node) < 26))'" "Node.js 26 or newer, and npm" \
    lint engines ui monitoring openapi
need "grep -qx ID=debian /etc/os-release && [ $(uname -m) = x86_64 ]" "Debian on amd64, whose kernel the virtual machine boots" rdma
need "git cat-file -e 228eae4" "the releases' commits. Run 'git fetch --unshallow'" upgrade replay rdma kubernetes
need "[ \"\$THIRD\" ] || git -c safe.directory=\"\$PWD\" rev-parse HEAD" "a git checkout, whose commit chooses the third. Otherwise set THIRD to 1, 2 or 3" third
[ $status = 0 ] || exit $status

# add PACKAGES STEP...
add() { ! selected "${@:2}" >/dev/null || read -ra packages <<<"${packages[*]} $1"; }
add shellcheck shellcheck workflows
add "jq openssl" readme
add python3-venv lint e2e-slow third load quickstart readme engines openapi deploy kubernetes portable
add "e2fsprogs mount iproute2 nftables openssl" crash sabotage tools {e2e,chaos}{,-slow} third load wide deploy kubernetes upgrade
add "haproxy nginx-light libfaketime" sabotage tools {e2e,chaos}{,-slow} third load deploy upgrade
add "libfuse3-dev xfsprogs" wide
add "btrfs-progs docker-registry util-linux-extra xfsprogs" e2e e2e-slow third
scripts/setup.sh "${packages[@]}"

! selected fmt >/dev/null || cargo fmt --version &>/dev/null || rustup component add rustfmt
! selected clippy >/dev/null || cargo clippy --version &>/dev/null || rustup component add clippy

. scripts/env.sh

# cargo_tool NAME VERSION STEP...: installs `cargo NAME` unless it is at least that new.
cargo_tool() {
    local installed prefix=$mooncake_cache/cargo-$1
    selected "${@:3}" >/dev/null || return 0
    installed=$(cargo "$1" --version 2>/dev/null | awk 'NR == 1 { print $2 }') || true
    ! printf '%s\n' "$2" "$installed" | sort --version-sort --check=quiet || return 0
    echo "test.sh: installing cargo-$1 $2"
    rm -rf "$prefix"
    if command -v micromamba >/dev/null; then
        micromamba create --quiet --yes --prefix "$prefix" --channel conda-forge "cargo-$1=$2"
    else
        cargo install --locked --debug --root "$prefix" "cargo-$1@$2"
    fi
    mkdir -p "$mooncake_cache/bin"
    ln -sf "$prefix/bin/cargo-$1" "$mooncake_cache/bin"
}
cargo_tool nextest 0.9.132 crash sabotage simulation testbed benchmarks tools tiers {e2e,chaos}{,-slow} third load year
cargo_tool deny 0.19.0 deny

if selected workflows >/dev/null && ! command -v actionlint >/dev/null; then
    micromamba create --quiet --yes --prefix "$mooncake_cache/actionlint" --channel conda-forge actionlint=1
    install -D -t "$mooncake_cache/bin" "$mooncake_cache/actionlint/bin/actionlint"
fi

#!/usr/bin/env bash
# Builds the Python wheel around a mooncakectl, and prints its path.
# Usage: deploy/wheel.sh MOONCAKECTL OUTPUT_DIR [LICENSES_DIR]
# A program for another architecture needs STRIP, the tool that strips it, and MOONCAKE_VERSION.
set -euo pipefail
umask 022
ctl=$(realpath -e "${1:?usage: $0 MOONCAKECTL OUTPUT_DIR [LICENSES_DIR]}") out=$(realpath -m "${2:?an output directory}")
licenses=${3:+$(realpath -e "$3")}
cd "$(dirname "$0")/.."
scripts/setup.sh --no-rocksdb binutils patchelf python3-wheel >&2

version=${MOONCAKE_VERSION:-$("$ctl" --version | sed 's/.* //; s/+.*//')}
arch=$(uname -m)
[[ $(readelf --file-header "$ctl") != *AArch64* ]] || arch=aarch64
glibc=$(readelf --version-info "$ctl" | grep -oP 'GLIBC_\K[0-9]+\.[0-9]+' | sort -V | tail -n 1)
tag=py3-none-manylinux_${glibc/./_}_$arch name=mooncake_distribution
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
info=$work/$name-$version.dist-info

install -D -m 0644 -t "$work/$name" python/$name/{*.py,py.typed}
"${STRIP:-strip}" -o "$work/$name/mooncakectl" "$ctl"
patchelf --remove-rpath "$work/$name/mooncakectl"
install -D -m 0644 -t "$info/licenses" LICENSE
[ -z "$licenses" ] || cp -r "$licenses/." "$info/licenses"
printf '%s\n' 'Wheel-Version: 1.0' 'Generator: deploy/wheel.sh' 'Root-Is-Purelib: false' "Tag: $tag" >"$info/WHEEL"
printf '%s\n' '[console_scripts]' "mooncakectl = $name:_main" >"$info/entry_points.txt"
printf '%s\n' 'Metadata-Version: 2.1' 'Name: mooncake-distribution' "Version: $version" 'License: Apache-2.0' \
    'Summary: Push checkpoints to a Mooncake distribution cluster' 'Requires-Python: >=3.9' >"$info/METADATA"
mkdir -p "$out"
/usr/bin/python3 -m wheel pack --dest-dir "$out" "$work" >/dev/null
echo "$out/$name-$version-$tag.whl"

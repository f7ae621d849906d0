#!/usr/bin/env bash
# Builds the release tarball, the Debian package, the wheel, their SBOM and SHA256SUMS, and prints the paths.
# Usage: deploy/package.sh [--all] [--portable ARCH] [OUTPUT_DIR]     (default: ./dist)
#   --all            also the image archive, its SBOM and the Helm chart
#   --portable ARCH  build for glibc 2.28 on x86_64 or aarch64 [default: this machine's glibc and architecture]
#   MOONCAKE_BIN     a directory of programs built on this machine from this checkout [default: make a release build]
#   MOONCAKE_COMMIT  the commit that the build reports [default: ask git]
#   MOONCAKE_BASE    the image's base [default: the one in deploy/Dockerfile]
set -euo pipefail
umask 022

die() {
    echo "package: $*" >&2
    exit 1
}

all='' portable='' arch=$(uname -m)
while [[ ${1:-} = -* || $# -gt 1 ]]; do
    if [ "$1" = --all ]; then
        all=1
    elif [[ $1 = --portable && ${2:-} =~ ^(x86_64|aarch64)$ ]]; then
        portable=1 arch=$2
        shift
    else
        sed -n '2,8s/^# //p' "$0" >&2
        exit 2
    fi
    shift
done
cross=
[ "$arch" = "$(uname -m)" ] || cross=$arch-linux-gnu
[[ ! $all || ! $cross ]] || die "the image can be built only for this machine's architecture. Omit --all for $arch"
out=$(realpath -m -- "${1:-dist}")
bin=${MOONCAKE_BIN:+$(realpath -m -- "$MOONCAKE_BIN")}
cd "$(dirname "$0")/.."
if [[ $all && -z $bin${MOONCAKE_COMMIT:-} ]] && ! git ls-files --error-unmatch Cargo.toml &>/dev/null; then
    die "$PWD is not a git checkout, so the release would not name its commit. Set MOONCAKE_COMMIT"
fi
if [[ $all && -z $bin${MOONCAKE_COMMIT:-} ]] && ! git diff --quiet HEAD; then
    die "the checkout has uncommitted changes, so the release would name the wrong commit. Commit them, or set MOONCAKE_COMMIT"
fi
scripts/setup.sh --no-rocksdb binutils help2man jq patchelf ${all:+buildah} \
    ${cross:+qemu-user "binutils-$cross" libc6-arm64-cross libgcc-s1-arm64-cross} >&2
. scripts/env.sh
strip=${cross:+$cross-}strip debian_arch=$(dpkg --print-architecture) run=()
[ -z "$cross" ] || debian_arch=arm64 run=("qemu-$arch" -L "/usr/$cross")

tools=$mooncake_cache/release-tools
PATH=$PATH:$tools/bin
if [ "$all" ] && ! hash helm syft 2>/dev/null; then
    command -v micromamba >/dev/null || die "--all needs helm and syft. Install them, or micromamba, which fetches them"
    micromamba create --quiet --yes --prefix "$tools" --channel conda-forge kubernetes-helm=4 syft=1 >&2
fi

programs=(mooncake_master mooncake_client mooncakectl mooncake_kubernetes)
if [[ -z $bin && $portable ]]; then
    bin=$(deploy/build-portable.sh "$arch")
elif [ -z "$bin" ]; then
    require_optimized_rocksdb
    cargo build --release --locked
    bin=$CARGO_TARGET_DIR/release
fi
build=
for program in "${programs[@]}"; do
    [ -x "$bin/$program" ] || die "$bin/$program is missing. MOONCAKE_BIN must contain ${programs[*]}"
    reported=$("${run[@]}" "$bin/$program" --version | cut -d' ' -f2)
    [ "${build:=$reported}" = "$reported" ] || die "$program is $reported, but ${programs[0]} is $build. Build them together"
done
# File names, tags and the Debian version omit the commit: a tag cannot contain "+", and commits do not sort.
version=${build%%+*} commit=${build#*+}
[[ ! $all || $commit != unknown ]] || die "the programs name no commit. Build them in a git checkout, or with MOONCAKE_COMMIT"
export SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2>/dev/null || date +%s)}

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
name=mooncake-distribution
release=$name-$version-linux-$arch
tree=$work/$release
doc=$tree/share/doc/$name

# Copies a library from a conda prefix, with the licence of the package that owns it.
bundle_library() {
    local library=$1 prefix record licenses texts copy=$tree/lib/mooncake/${1##*/}
    prefix=$(realpath "$(dirname "$library")/..")
    record=$(grep -lsF "\"lib/${library##*/}\"" "$prefix"/conda-meta/*.json) ||
        die "cannot bundle $library: its licence is unknown. Build with conda-forge's RocksDB, or with ROCKSDB_COMPILE=1"
    install -D -m 0644 "$library" "$copy"
    strip --strip-debug "$copy"
    patchelf --set-rpath "\$ORIGIN" "$copy"

    licenses=$doc/licenses/$(jq -r '"\(.name)-\(.version)"' "$record")
    mkdir -p "$licenses"
    jq -r '"\(.name) \(.version) (conda-forge build \(.build)): \(.license)"' "$record" >>"$doc/licenses/INDEX"
    jq --arg file "lib/mooncake/${library##*/}" --arg sha256 "$(sha256sum <"$copy" | cut -d' ' -f1)" \
        '{name, version, build, subdir, license, $file, $sha256}' "$record" >>"$work/bundled.json"
    if [[ $(jq -r .license "$record") = *GCC-exception* ]]; then
        cp /usr/share/common-licenses/GPL-3 "$prefix/share/licenses/gcc-libs/RUNTIME.LIBRARY.EXCEPTION" "$licenses"
        jq -r '"Source code: https://ftp.gnu.org/gnu/gcc/gcc-\(.version)/"' "$record" >"$licenses/SOURCE"
    else
        texts=$(jq -r .extracted_package_dir "$record")/info/licenses
        [ -d "$texts" ] || die "the licence of $library is no longer in $texts. Delete $prefix and run this again"
        cp -r "$texts/." "$licenses"
    fi
}

add_programs() {
    local program library
    mkdir -p "$tree/bin" "$doc/licenses"
    : >"$work/bundled.json"
    for program in "${programs[@]}"; do
        "$strip" --strip-debug -o "$tree/bin/$program" "$bin/$program"
        patchelf --remove-rpath "$tree/bin/$program"
    done
    # Only the master links RocksDB, and only a prebuilt RocksDB is a shared library. A cross build has none.
    [ -z "$cross" ] || return 0
    ldd "$bin/mooncake_master" >"$work/libraries"
    ! grep 'not found' "$work/libraries" >&2 || die "mooncake_master cannot load these libraries. Package it where it was built"
    while IFS= read -r library; do
        if [[ $library = */librocksdb* || ! $library =~ ^(/usr)?/lib ]]; then bundle_library "$library"; fi
    done < <(sed -n 's/.* => \(.*\) (0x.*/\1/p' "$work/libraries")
    [ ! -d "$tree/lib/mooncake" ] || patchelf --set-rpath "\$ORIGIN/../lib/mooncake" "$tree/bin/mooncake_master"
}

add_crate_licenses() {
    local crate license directory
    cargo tree --quiet --locked --target "$arch-unknown-linux-gnu" --edges normal,no-proc-macro --prefix none \
        --package mooncake-master --package mooncake-client --package mooncake-ctl --package mooncake-kubernetes >"$work/crates"
    cargo metadata --quiet --locked --format-version 1 --filter-platform "$arch-unknown-linux-gnu" |
        jq --rawfile linked "$work/crates" '($linked | split("\n")) as $lines | .packages[]
            | select(.source and ("\(.name) v\(.version)" | IN($lines[])))' >"$work/crates.json"
    jq -r '["\(.name)-\(.version)", ([.license // "see its files"] + .authors | join("; ")),
            (.manifest_path | rtrimstr("/Cargo.toml"))] | @tsv' "$work/crates.json" |
        while IFS=$'\t' read -r crate license directory; do
            echo "$crate (Rust crate): $license" >>"$doc/licenses/INDEX"
            (cd "$directory" && find . -maxdepth 4 -type f -iregex '.*/\(licen[cs]e\|copying\|copyright\|notice\)[^/]*' \
                -exec install -D -m 0644 {} "$doc/licenses/$crate/{}" \;)
        done
}

# Scanners cannot see the crates inside a program, and Cargo.lock also lists those of tests and other platforms.
add_sbom() {
    jq --null-input --from-file deploy/sbom.jq --arg name "$name" --arg version "$build" \
        --arg rust "$(readelf --string-dump .comment "$bin/mooncakectl" | grep -oP -m 1 'rustc version \K\S+')" \
        --slurpfile crates "$work/crates.json" --slurpfile bundled "$work/bundled.json" >"$work/sbom.cdx.json"
    install -D -m 0644 -t "$tree/share/mooncake" "$work/sbom.cdx.json"
}

add_manuals() {
    local ctl=("${run[@]}" "$tree/bin/mooncakectl") share=$tree/share role program
    mkdir -p "$share"/{bash-completion/completions,zsh/site-functions,fish/vendor_completions.d}
    "${ctl[@]}" completion bash >"$share/bash-completion/completions/mooncakectl"
    "${ctl[@]}" completion zsh >"$share/zsh/site-functions/_mooncakectl"
    "${ctl[@]}" completion fish >"$share/fish/vendor_completions.d/mooncakectl.fish"
    "${ctl[@]}" man "$share/man/man1"
    for role in master client; do
        program=$work/mooncake_$role
        printf '#!/usr/bin/env bash\nexec %s"$@"\n' "$(printf '%q ' "${run[@]}" "$tree/bin/mooncake_$role")" >"$program"
        chmod +x "$program"
        # --help shows the value of RUST_LOG. sed keeps example lines and list items apart.
        env -u RUST_LOG help2man --no-info --locale C.UTF-8 --name "Mooncake distribution $role" "$program" |
            sed -E '/^\.SH OPTIONS/,$ s/^(mooncake_[a-z]+ \\fB|\\- |[a-z_]+ = )/.br\n&/' >"$share/man/man1/mooncake_$role.1"
        printf 'complete -o default -W "%s" mooncake_%s\n' \
            "$("$program" --help | sed -nE 's/^  (-., | {4})(--[a-z0-9-]+).*/\2/p' | xargs)" \
            "$role" >"$share/bash-completion/completions/mooncake_$role"
    done
    gzip -9n "$share"/man/man1/*.1
    # The manual's links are relative, so what they point to keeps its path in the repository.
    cp -r --parents README.md SECURITY.md CHANGELOG.md CONTRIBUTING.md docs examples/*.py scripts/clients/[Ee]xample.* \
        crates/rdma/vm/README.md "$doc"
    ln -s ../../mooncake "$doc/deploy"
    cp LICENSE "$doc/copyright"
}

# Moves the tarball's tree to /usr.
build_deb() {
    local root=$work/deb
    install -D -t "$root/DEBIAN" deploy/debian/{postinst,prerm,postrm}
    install -D -m 0644 -t "$root/etc/mooncake" deploy/config/*
    install -D -m 0644 deploy/systemd/logrotate.conf "$root/etc/logrotate.d/mooncake"
    mv "$tree" "$root/usr"
    mv "$root"/usr/share/zsh/{site-functions,vendor-completions}
    sed -i 's|/usr/local/bin/|/usr/bin/|g' "$root"/usr/lib/systemd/system/*
    find "$root/etc" -type f -printf '/etc/%P\n' | sort >"$root/DEBIAN/conffiles"
    (cd "$root" && find usr -type f -print0 | sort -z | xargs -0 md5sum >DEBIAN/md5sums)
    sed -e "s/@VERSION@/$version/; s/@ARCH@/$debian_arch/; s/@GLIBC@/$glibc/" \
        -e "s/@SIZE@/$(du -sk --apparent-size "$root" | cut -f1)/" deploy/debian/control >"$root/DEBIAN/control"
    dpkg-deb --root-owner-group -Zgzip -z6 --build "$root" "$1" >/dev/null
}

# The image's SBOM lists its Debian packages, and includes the SBOM that our package installed.
build_image() {
    local archive=$out/$1.tar
    rm -f "$archive" # Buildah does not overwrite it
    install -D -t "$work/context" "$out/$deb"
    buildah build --quiet --file deploy/Dockerfile --tag "localhost/$name:$version" --build-arg "MOONCAKE_COMMIT=$commit" \
        ${MOONCAKE_BASE:+--build-arg "BASE=$MOONCAKE_BASE"} "$work/context" >&2
    buildah push --quiet "localhost/$name:$version" "docker-archive:$archive:$name:$version"
    SYFT_CHECK_FOR_APP_UPDATE=false SYFT_FILE_METADATA_SELECTION=none syft scan --quiet "docker-archive:$archive" \
        --override-default-catalogers dpkg-db-cataloger,sbom-cataloger --source-name "$name" --source-version "$build" \
        --output "cyclonedx-json@1.6=$out/$1.cdx.json"
}

add_programs
glibc=$(find "$tree" -type f \( -path "$tree/bin/*" -o -name '*.so.*' \) -exec readelf --version-info {} + |
    grep -oP 'GLIBC_\K[0-9.]+' | sort -V | tail -n 1)
[ -z "$portable" ] || dpkg --compare-versions "$glibc" le 2.28 ||
    die "the programs need glibc $glibc. A portable package must be built by deploy/build-portable.sh"
add_crate_licenses
add_sbom
add_manuals
install -D -m 0644 -t "$tree/lib/systemd/system" deploy/systemd/*.{service,timer}
install -D -m 0644 deploy/systemd/sysusers.conf "$tree/lib/sysusers.d/mooncake.conf"
install -D -m 0644 -t "$tree/share/mooncake" deploy/{haproxy.cfg,nginx.conf,systemd/logrotate.conf}
cp -rL deploy/{config,compose,helm,monitoring} "$tree/share/mooncake"
chmod -R u=rwX,go=rX "$tree"

mkdir -p "$out"
deb=${name}_${version}_$debian_arch.deb
tar -C "$work" --sort=name --owner=0 --group=0 --mtime="@$SOURCE_DATE_EPOCH" -czf "$out/$release.tar.gz" "$release"
wheel=$(STRIP=$strip MOONCAKE_VERSION=$version deploy/wheel.sh "$tree/bin/mooncakectl" "$out" "$doc/licenses")
build_deb "$out/$deb"
cp "$work/sbom.cdx.json" "$out/$release.cdx.json"
files=("$release.tar.gz" "$deb" "${wheel##*/}" "$release.cdx.json")
if [ "$all" ]; then
    image=mooncake-image-$version-linux-$arch
    build_image "$image"
    helm package deploy/helm/mooncake --version "$version" --app-version "$version" --destination "$out" >/dev/null
    files+=("$image.tar" "$image.cdx.json" "mooncake-$version.tgz")
fi
(cd "$out" && sha256sum "${files[@]}" >SHA256SUMS)
for file in "${files[@]}" SHA256SUMS; do echo "$out/$file"; done

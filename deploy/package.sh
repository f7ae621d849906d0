#!/usr/bin/env bash
# Builds the release tarball and the Debian package, and prints their paths.
# Usage: [MOONCAKE_BIN=DIR] deploy/package.sh [OUTPUT_DIR]     (default: ./dist)
# MOONCAKE_BIN names programs built on this machine; without it, the script makes a release build.
set -euo pipefail
umask 022

die() {
    echo "package: $*" >&2
    exit 1
}

if [[ $# -gt 1 || ${1:-} = -* ]]; then
    sed -n '2,4s/^# //p' "$0" >&2
    exit 2
fi
out=$(realpath -m -- "${1:-dist}")
bin=${MOONCAKE_BIN:+$(realpath -m -- "$MOONCAKE_BIN")}
cd "$(dirname "$0")/.."
scripts/setup.sh binutils help2man jq patchelf >&2
. scripts/env.sh

programs=(mooncake_master mooncake_client mooncakectl mooncake_kubernetes)
if [ -z "$bin" ]; then
    cargo build --release --locked --workspace "${programs[@]/#/--bin=}"
    bin=$CARGO_TARGET_DIR/release
fi
for program in "${programs[@]}"; do
    [ -x "$bin/$program" ] || die "$bin/$program is missing. MOONCAKE_BIN must contain ${programs[*]}"
done
version=$("$bin/mooncakectl" --version | cut -d' ' -f2)
export SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2>/dev/null || date +%s)}

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
name=mooncake-distribution
release=$name-$version-linux-$(uname -m)
tree=$work/$release
doc=$tree/share/doc/$name

# Copies a library from a conda prefix, with the licence of the package that owns it.
bundle_library() {
    local library=$1 prefix record licenses texts copy=$tree/lib/mooncake/${1##*/}
    prefix=$(realpath "$(dirname "$library")/..")
    record=$(grep -lsF "\"lib/${library##*/}\"" "$prefix"/conda-meta/*.json) ||
        die "cannot bundle $library: its licence is unknown. Build with scripts/env.sh or ROCKSDB_COMPILE=1"
    install -D -m 0644 "$library" "$copy"
    strip --strip-debug "$copy"
    patchelf --set-rpath "\$ORIGIN" "$copy"

    licenses=$doc/licenses/$(jq -r '"\(.name)-\(.version)"' "$record")
    mkdir -p "$licenses"
    jq -r '"\(.name) \(.version) (conda-forge build \(.build)): \(.license)"' "$record" >>"$doc/licenses/INDEX"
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
    for program in "${programs[@]}"; do
        strip --strip-debug -o "$tree/bin/$program" "$bin/$program"
        patchelf --remove-rpath "$tree/bin/$program"
    done
    # Only the master links RocksDB, and only a prebuilt RocksDB is a shared library.
    ldd "$bin/mooncake_master" >"$work/libraries"
    ! grep 'not found' "$work/libraries" >&2 || die "mooncake_master cannot load these libraries. Package it where it was built"
    while IFS= read -r library; do
        if [[ $library = */librocksdb* || ! $library =~ ^(/usr)?/lib ]]; then bundle_library "$library"; fi
    done < <(sed -n 's/.* => \(.*\) (0x.*/\1/p' "$work/libraries")
    [ ! -d "$tree/lib/mooncake" ] || patchelf --set-rpath "\$ORIGIN/../lib/mooncake" "$tree/bin/mooncake_master"
}

add_crate_licenses() {
    local crate license directory
    cargo tree --quiet --locked --edges normal,no-proc-macro --prefix none \
        --package mooncake-master --package mooncake-client --package mooncake-ctl --package mooncake-kubernetes >"$work/crates"
    cargo metadata --quiet --locked --format-version 1 --filter-platform "$(rustc --print host-tuple)" |
        jq -r --rawfile linked "$work/crates" '($linked | split("\n")) as $lines | .packages[]
            | select(.source and ("\(.name) v\(.version)" | IN($lines[])))
            | ["\(.name)-\(.version)", ([.license // "see its files"] + .authors | join("; ")),
               (.manifest_path | rtrimstr("/Cargo.toml"))] | @tsv' |
        while IFS=$'\t' read -r crate license directory; do
            echo "$crate (Rust crate): $license" >>"$doc/licenses/INDEX"
            (cd "$directory" && find . -maxdepth 4 -type f -iregex '.*/\(licen[cs]e\|copying\|copyright\|notice\)[^/]*' \
                -exec install -D -m 0644 {} "$doc/licenses/$crate/{}" \;)
        done
}

add_manuals() {
    local ctl=$tree/bin/mooncakectl share=$tree/share role
    mkdir -p "$share"/{bash-completion/completions,zsh/site-functions,fish/vendor_completions.d}
    "$ctl" completion bash >"$share/bash-completion/completions/mooncakectl"
    "$ctl" completion zsh >"$share/zsh/site-functions/_mooncakectl"
    "$ctl" completion fish >"$share/fish/vendor_completions.d/mooncakectl.fish"
    "$ctl" man "$share/man/man1"
    for role in master client; do
        # --help shows the value of RUST_LOG. sed keeps example lines and list items apart.
        env -u RUST_LOG help2man --no-info --locale C.UTF-8 --name "Mooncake distribution $role" "$tree/bin/mooncake_$role" |
            sed -E '/^\.SH OPTIONS/,$ s/^(mooncake_[a-z]+ \\fB|\\- |[a-z_]+ = )/.br\n&/' >"$share/man/man1/mooncake_$role.1"
        printf 'complete -o default -W "%s" mooncake_%s\n' \
            "$("$tree/bin/mooncake_$role" --help | sed -nE 's/^  (-., | {4})(--[a-z0-9-]+).*/\2/p' | xargs)" \
            "$role" >"$share/bash-completion/completions/mooncake_$role"
    done
    gzip -9n "$share"/man/man1/*.1
    cp -r README.md SECURITY.md CHANGELOG.md docs "$doc"
    cp LICENSE "$doc/copyright"
}

# Moves the tarball's tree to /usr.
build_deb() {
    local root=$work/deb glibc
    glibc=$(find "$tree" -type f \( -path "$tree/bin/*" -o -name '*.so.*' \) -exec readelf --version-info {} + |
        grep -oP 'GLIBC_\K[0-9.]+' | sort -V | tail -n 1)
    install -D -t "$root/DEBIAN" deploy/debian/{postinst,prerm,postrm}
    install -D -m 0644 -t "$root/etc/mooncake" deploy/config/*
    install -D -m 0644 deploy/systemd/logrotate.conf "$root/etc/logrotate.d/mooncake"
    mv "$tree" "$root/usr"
    mv "$root"/usr/share/zsh/{site-functions,vendor-completions}
    sed -i 's|/usr/local/bin/|/usr/bin/|g' "$root"/usr/lib/systemd/system/*
    find "$root/etc" -type f -printf '/etc/%P\n' | sort >"$root/DEBIAN/conffiles"
    (cd "$root" && find usr -type f -print0 | sort -z | xargs -0 md5sum >DEBIAN/md5sums)
    sed -e "s/@VERSION@/$version/; s/@ARCH@/$(dpkg --print-architecture)/; s/@GLIBC@/$glibc/" \
        -e "s/@SIZE@/$(du -sk --apparent-size "$root" | cut -f1)/" deploy/debian/control >"$root/DEBIAN/control"
    dpkg-deb --root-owner-group -Zgzip -z6 --build "$root" "$1" >/dev/null
}

add_programs
add_crate_licenses
add_manuals
install -D -m 0644 -t "$tree/lib/systemd/system" deploy/systemd/*.{service,timer}
install -D -m 0644 deploy/systemd/sysusers.conf "$tree/lib/sysusers.d/mooncake.conf"
install -D -m 0644 -t "$tree/share/mooncake" deploy/{haproxy.cfg,nginx.conf,systemd/logrotate.conf}
cp -rL deploy/{config,compose,helm,monitoring} "$tree/share/mooncake"
chmod -R u=rwX,go=rX "$tree"

mkdir -p "$out"
deb=${name}_${version}_$(dpkg --print-architecture).deb
tar -C "$work" --sort=name --owner=0 --group=0 --mtime="@$SOURCE_DATE_EPOCH" -czf "$out/$release.tar.gz" "$release"
build_deb "$out/$deb"
(cd "$out" && sha256sum "$release.tar.gz" "$deb" >SHA256SUMS)
printf '%s\n' "$out/$release.tar.gz" "$out/$deb"

# Part of package.sh: the CycloneDX SBOM of the tarball and the Debian package.

# Older crates write "MIT/Apache-2.0".
def licenses: if . then [{expression: gsub(" */ *"; " OR ")}] else [] end;
def library($purl): {type: "library", "bom-ref": $purl, name, version, purl: $purl, licenses: (.license | licenses)};

[
  ($crates[] | library("pkg:cargo/\(.name)@\(.version | @uri)")),
  ({name: "rust-std", version: $rust, license: "MIT OR Apache-2.0"} | library("pkg:generic/rust-std@\($rust)")),
  ($bundled | group_by(.name)[] | . as $files | .[0]
    | library("pkg:conda/\(.name)@\(.version)?build=\(.build)&channel=conda-forge&subdir=\(.subdir)")
    + {components: [$files[] | {type: "file", name: .file, hashes: [{alg: "SHA-256", content: .sha256}]}]})
] as $components
| {
  bomFormat: "CycloneDX",
  specVersion: "1.6",
  version: 1,
  metadata: {
    timestamp: (env.SOURCE_DATE_EPOCH | tonumber | todate),
    component: {type: "application", "bom-ref": $name, $name, $version, licenses: ("Apache-2.0" | licenses)}
  },
  $components,
  dependencies: [{ref: $name, dependsOn: [$components[]."bom-ref"]}]
}

#!/usr/bin/env bash
# sbom.sh VERSION ARCHITECTURE SYSROOT: prints a CycloneDX SBOM of the image: the crates that its
# programs depend on, and the Debian packages that provide nft, the libraries and the CA certificates.
set -euo pipefail
version=$1 architecture=$2 sysroot=$3
cd "$(dirname "$(readlink -f "$0")")/../.."
target=$(dpkg-architecture -a "$architecture" -q DEB_HOST_GNU_CPU 2>/dev/null)-unknown-linux-gnu
packages=$(
    for package in "$sysroot"/packages/*.deb; do
        dpkg-deb --show "$package"
    done
    dpkg-query --show ca-certificates
)
cargo metadata --format-version 1 --locked --filter-platform "$target" |
    jq --arg version "$version" --arg architecture "$architecture" --arg packages "$packages" '
INDEX(.packages[]; .id) as $crates
| INDEX(.resolve.nodes[]; .id) as $nodes
| def with_dependencies:
    (. + [$nodes[.[]].deps[] | select(any(.dep_kinds[]; .kind == null)).pkg] | unique) as $more
    | if $more == . then . else $more | with_dependencies end;
[.packages[] | select(.name | IN("viaduct", "viaduct-cni", "viaduct-ingress")).id] | with_dependencies | {
    bomFormat: "CycloneDX",
    specVersion: "1.5",
    version: 1,
    metadata: {component: {type: "container", name: "viaduct", $version}},
    components: [
        ($crates[.[]] | {
            type: "library", name, version,
            purl: "pkg:cargo/\(.name)@\(.version | @uri)",
            # Old crates separate alternatives with a slash.
            licenses: [{expression: (.license | gsub(" */ *"; " OR "))}]
        }),
        ($packages | split("\n")[] | capture("^(?<name>[^:\\s]+)\\S*\t(?<version>.+)") | {
            type: "library", name, version,
            purl: "pkg:deb/debian/\(.name)@\(.version | @uri)?arch=\(if .name == "ca-certificates" then "all" else $architecture end)"
        })
    ]
}'

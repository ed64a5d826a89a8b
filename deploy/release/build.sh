#!/usr/bin/env bash
# build.sh REGISTRY OUTPUT ARCHITECTURE=BINARIES...: writes the files of a release to the new
# directory OUTPUT, then pushes the image and the chart to REGISTRY. Each BINARIES directory has
# viaduct, viaduct-ingress and a static viaduct-cni. If OUTPUT is --check, only validates the
# arguments.
set -euo pipefail
registry=${1%/} output=$2
shift 2
deploy=$(dirname "$(readlink -f "$0")")/..
version=$(sed -n 's/^appVersion: //p' "$deploy/chart/Chart.yaml")
image=$registry/viaduct:$version
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
buildah=(buildah --root "$work/storage" --runroot "$work/run" --storage-driver vfs)

die() {
    printf 'release: %s\n' "$*" >&2
    exit 1
}

[[ $registry =~ ^[a-z0-9][a-z0-9.-]*(:[0-9]+)?(/[a-z0-9._-]+)*$ && ${registry%%/*} =~ [.:]|^localhost$ ]] ||
    die "'$registry' is not of the form HOST[:PORT][/PATH], such as registry.example/viaduct"
declare -A machines=([amd64]=X86-64 [arm64]=AArch64) binaries=()
for argument; do
    [[ $argument =~ ^(amd64|arm64)=(.+)$ ]] || die "'$argument' is neither amd64=DIRECTORY nor arm64=DIRECTORY"
    architecture=${argument%%=*} directory=${argument#*=}
    for program in "$directory"/viaduct{,-cni,-ingress}; do
        [[ $(LC_ALL=C readelf --file-header "$program") == *"${machines[$architecture]}"* ]] ||
            die "$program is not an $architecture binary"
    done
    [[ $(readelf --program-headers "$directory/viaduct-cni") != *INTERP* ]] ||
        die "$directory/viaduct-cni is not static; ./dev plugin builds a static one"
    binaries[$architecture]=$directory
done
[ "$output" != --check ] || exit 0
mkdir "$output"
output=$(realpath "$output")

"${buildah[@]}" manifest create release >/dev/null
for architecture in "${!binaries[@]}"; do
    directory=${binaries[$architecture]} sysroot=$work/$architecture
    name=$output/viaduct_${version}_$architecture
    "$deploy/release/sysroot.sh" "$architecture" "$sysroot"
    "$deploy/debian/build.sh" "$directory" "$output" "$architecture" "$sysroot" >/dev/null
    [ -f "$name.deb" ] || die "$directory/viaduct is not version $version"
    "$deploy/image/build.sh" "$directory"/viaduct{,-cni} "$name.image.tar" "$image" "$architecture" "$sysroot"
    "${buildah[@]}" manifest add release "docker-archive:$name.image.tar" >/dev/null
    "$deploy/release/sbom.sh" "$version" "$architecture" "$sysroot" >"$name.cdx.json"
done

cp -r "$deploy/chart" "$work/chart"
sed -i "s|^  repository: .*|  repository: $registry/viaduct|" "$work/chart/values.yaml"
helm package "$work/chart" --destination "$output" >/dev/null
helm template viaduct "$output/viaduct-$version.tgz" -n kube-system >"$output/manifest.yaml"
(cd "$output" && sha256sum -- * >"$work/sums" && mv "$work/sums" SHA256SUMS)

# Only a registry on this machine may lack TLS.
plain=false verify=true
if [[ $registry =~ ^(localhost|127\.0\.0\.1)([:/]|$) ]]; then
    plain=true verify=false
fi
"${buildah[@]}" manifest push --quiet --all --tls-verify=$verify release "docker://$image"
helm push "$output/viaduct-$version.tgz" "oci://$registry/charts" --plain-http=$plain
echo "pushed $image for ${!binaries[*]}; the files are in $output"

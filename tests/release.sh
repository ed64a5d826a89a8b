#!/usr/bin/env bash
# release.sh [ARCHITECTURE=BINARIES...]: runs ./dev release against a registry on the loopback
# interface, then pulls the chart and each image, and runs the images' programs.
set -euo pipefail
cd "$(dirname "$(readlink -f "$0")")/.."
work=$(mktemp -d)
trap '[ -z "${server:-}" ] || kill "$server"; rm -rf "$work"' EXIT
buildah=(buildah --root "$work/storage" --runroot "$work/run" --storage-driver vfs)

# Installing the package would start a registry that listens on all addresses.
(cd "$work" && apt-get -qq -o APT::Sandbox::User=root download docker-registry && dpkg-deb --extract ./*.deb .)
address=127.0.0.1:$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
echo "{version: 0.1, storage: {filesystem: {rootdirectory: $work/data}}, http: {addr: '$address'}}" >"$work/registry.yaml"
"$work/usr/bin/docker-registry" serve "$work/registry.yaml" >"$work/registry.log" 2>&1 &
server=$!

VIADUCT_DIST=$work/dist ./dev release "$address/test" "$@"
cd "$work/dist"
sha256sum --check SHA256SUMS
helm template viaduct "oci://$address/test/charts/viaduct" --plain-http -n kube-system 2>/dev/null |
    sed -n '/^---/,$p' | diff - manifest.yaml
image=$(sed -n 's/^ *image: "\(.*\)"/\1/p' manifest.yaml | sort -u)
[[ $image == "$address/test/viaduct:"* ]]
for architecture in amd64 arm64; do
    package=viaduct_${image##*:}_$architecture.deb
    [ "$(dpkg-deb --field "$package" Architecture)" = $architecture ]
    dpkg-deb --field "$package" Depends | grep 'libc6 (>= '
    jq --exit-status '[.components[].name] | contains(["viaduct-ingress", "tokio", "nftables", "libc6"])' \
        "${package%.deb}.cdx.json" >/dev/null
    container=$("${buildah[@]}" from --quiet --pull-always --tls-verify=false --arch "$architecture" "$image")
    root=$("${buildah[@]}" mount "$container")
    run=(chroot "$root")
    if [ "$architecture" != "$(dpkg --print-architecture)" ]; then
        cpu=$(dpkg-architecture -a "$architecture" -q DEB_HOST_GNU_CPU 2>/dev/null)
        run=(env -C "$root" "qemu-$cpu" -L "$root")
    fi
    [ "$("${run[@]}" usr/bin/viaduct --version | cut -d' ' -f1,2)" = "viaduct ${image##*:}" ]
    "${run[@]}" usr/bin/viaduct-ingress --help >/dev/null
    # Under qemu-user, nft loads its libraries but gets no netfilter socket.
    [[ $("${run[@]}" usr/sbin/nft --version 2>&1) =~ ^nftables|Netlink\ socket ]]
    echo "ok: $architecture"
done

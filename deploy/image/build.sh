#!/usr/bin/env bash
# build.sh VIADUCT PLUGIN ARCHIVE NAME: builds the container image NAME. It holds VIADUCT, the
# viaduct-ingress beside it, PLUGIN, nft, their libraries and the CA certificates. The plugin runs on
# hosts with other libraries, so it must be static. ARCHIVE has the format of `docker save`, which
# all runtimes import.
set -euo pipefail
viaduct=$1 plugin=$2 archive=$3 name=$4
here=$(dirname "$(readlink -f "$0")")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

files=$work/files
mkdir -p "$files/usr/bin" "$files/usr/sbin" "$work/storage"
strip -o "$files/usr/bin/viaduct" "$viaduct"
strip -o "$files/usr/bin/viaduct-ingress" "$(dirname "$viaduct")/viaduct-ingress"
strip -o "$files/usr/bin/viaduct-cni" "$plugin"
# Only the check of the host's firewall and bug reports run nft.
cp "$(command -v nft)" "$files/usr/sbin/nft"
# Each line of ldd has a path, but for what the kernel itself brings.
for program in "$files"/usr/*/*; do
    ldd "$program" 2>/dev/null | grep -o '/[^ ]*' || true
done | sort -u | xargs -r cp --parents --dereference --target-directory="$files"
# The authorities that vouch for servers everywhere.
cp --parents --dereference /etc/ssl/certs/ca-certificates.crt "$files"

storage=(--root "$work/storage" --runroot "$work/run" --storage-driver vfs)
buildah "${storage[@]}" build --quiet --isolation chroot --tag "$name" --file "$here/Containerfile" "$files" >/dev/null
rm -f "$archive"
buildah "${storage[@]}" push --quiet "$name" "docker-archive:$archive:$name"

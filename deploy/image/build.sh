#!/usr/bin/env bash
# build.sh VIADUCT PLUGIN ARCHIVE NAME [ARCHITECTURE SYSROOT]: builds the container image NAME. It
# holds VIADUCT, the viaduct-ingress beside it, PLUGIN, nft, iptables-legacy-save, their libraries
# and the CA certificates. The plugin runs on hosts with other libraries, so it must be static.
# ARCHIVE has the format of `docker save`, which all runtimes import. Debian's programs and
# libraries come from this machine, or from a SYSROOT that ../release/sysroot.sh has made.
set -euo pipefail
viaduct=$1 plugin=$2 archive=$3 name=$4 architecture=${5:-$(dpkg --print-architecture)} sysroot=${6:-}
here=$(dirname "$(readlink -f "$0")")
triplet=$(dpkg-architecture -a "$architecture" -q DEB_HOST_MULTIARCH 2>/dev/null)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
files=$work/files

# Copies a file into the image, with the libraries that it needs.
add() { # PATH
    [ ! -e "$files$1" ] || return 0
    install -D "$sysroot$1" "$files$1"
    add_libraries "$files$1"
}

add_libraries() { # ELF_FILE
    local library
    for library in $(readelf --program-headers "$1" | sed -n 's/.*interpreter: \(.*\)]/\1/p'); do
        add "$library"
    done
    for library in $(readelf --dynamic "$1" | sed -n '/\[ld-linux/d; s/.*(NEEDED).*\[\(.*\)]/\1/p'); do
        if [ -e "$sysroot/lib/$triplet/$library" ]; then
            add "/lib/$triplet/$library"
        else
            add "/usr/lib/$triplet/$library"
        fi
    done
}

mkdir -p "$files/usr/bin" "$work/storage"
"$triplet-strip" -o "$files/usr/bin/viaduct" "$viaduct"
"$triplet-strip" -o "$files/usr/bin/viaduct-ingress" "$(dirname "$viaduct")/viaduct-ingress"
"$triplet-strip" -o "$files/usr/bin/viaduct-cni" "$plugin"
for program in "$files"/usr/bin/*; do
    add_libraries "$program"
done
# Only the check of the host's firewall and bug reports run these programs.
add /usr/sbin/nft
add /usr/sbin/xtables-legacy-multi
for program in ip{,6}tables-legacy-save; do
    ln -s xtables-legacy-multi "$files/usr/sbin/$program"
done
for extension in "$sysroot/usr/lib/$triplet"/xtables/lib{xt,ipt,ip6t}_*.so; do
    add "${extension#"$sysroot"}"
done
cp --parents --dereference /etc/ssl/certs/ca-certificates.crt "$files"

storage=(--root "$work/storage" --runroot "$work/run" --storage-driver vfs)
buildah "${storage[@]}" build --quiet --isolation chroot --platform "linux/$architecture" --tag "$name" \
    --file "$here/Containerfile" "$files" >/dev/null
rm -f "$archive"
buildah "${storage[@]}" push --quiet "$name" "docker-archive:$archive:$name"

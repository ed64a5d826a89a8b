#!/usr/bin/env bash
# build.sh PROGRAMS FOLDER: makes a Debian package of viaduct, viaduct-cni and viaduct-ingress in
# PROGRAMS, and puts it into FOLDER.
set -euo pipefail
programs=$(realpath "$1") folder=$(realpath "$2")
here=$(dirname "$(readlink -f "$0")")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
root=$work/root

put() { # FILE PLACE, both with a name
    install -D -m 644 "$1" "$root/$2"
}

for program in viaduct viaduct-cni viaduct-ingress; do
    install -D -s "$programs/$program" "$root/usr/bin/$program"
done
viaduct=$root/usr/bin/viaduct
version=$("$viaduct" --version | cut -d' ' -f2)
architecture=$(dpkg --print-architecture)

put "$here/viaduct.service" usr/lib/systemd/system/viaduct.service
put "$here/../../examples/single-node.toml" etc/viaduct/example.toml
put "$here/../../LICENSE-MIT" usr/share/doc/viaduct/copyright
mkdir -p "$root"/usr/share/{man/man1,bash-completion/completions,zsh/vendor-completions,fish/vendor_completions.d}
"$viaduct" manual "$root/usr/share/man/man1"
gzip -9n "$root"/usr/share/man/man1/*
"$viaduct" completions bash >"$root/usr/share/bash-completion/completions/viaduct"
"$viaduct" completions zsh >"$root/usr/share/zsh/vendor-completions/_viaduct"
"$viaduct" completions fish >"$root/usr/share/fish/vendor_completions.d/viaduct.fish"

# dpkg-shlibdeps wants a source package around it.
mkdir "$work/debian" "$root/DEBIAN"
echo "Source: viaduct" >"$work/debian/control"
libraries=$(cd "$work" && dpkg-shlibdeps -O root/usr/bin/* | sed -n 's/^shlibs:Depends=//p')
cat >"$root/DEBIAN/control" <<EOF
Package: viaduct
Version: $version
Architecture: $architecture
Maintainer: The Viaduct project <viaduct@localhost>
Depends: $libraries
Recommends: nftables
Section: net
Priority: optional
Installed-Size: $(du -k -s "$root/usr" | cut -f1)
Description: overlay network for Kubernetes nodes
 Viaduct forwards pod traffic between nodes. An eBPF fast path forwards packets
 that have a resolved route, and AF_XDP workers handle the exceptions. The wire
 format is flannel's VXLAN.
EOF
echo /etc/viaduct/example.toml >"$root/DEBIAN/conffiles"
install -m 755 "$here"/{postinst,prerm,postrm} "$root/DEBIAN/"
(cd "$root" && find usr -type f -print0 | xargs -0 md5sum) >"$root/DEBIAN/md5sums"
chmod -R u+rwX,go+rX,go-w "$root"
dpkg-deb --root-owner-group --build "$root" "$folder/viaduct_${version}_$architecture.deb" >/dev/null
echo "$folder/viaduct_${version}_$architecture.deb"

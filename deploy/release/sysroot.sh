#!/usr/bin/env bash
# sysroot.sh ARCHITECTURE DIRECTORY [PACKAGE...]: unpacks Debian packages and their dependencies into
# DIRECTORY, and keeps the archives in DIRECTORY/packages. It runs no maintainer scripts, so it needs
# no emulator. The packages come from this machine's mirrors, and from this machine's release unless
# DEBIAN_RELEASE names another. A DIRECTORY that already has these packages is left as it is.
set -euo pipefail
# The default is the image's needs: nft, and the libraries that Viaduct links.
[ $# -gt 2 ] || set -- "$@" nftables iptables libelf1 zlib1g libgcc-s1
architecture=$1 sysroot=$(realpath -m "$2")
release=${DEBIAN_RELEASE:-$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)}
contents="$release $architecture ${*:3}"
[ "$(cat "$sysroot/apt/contents" 2>/dev/null)" != "$contents" ] || exit 0
[ ! -e "$sysroot/apt/status" ] || rm -r "$sysroot"
mkdir -p "$(dirname "$sysroot")"
mkdir "$sysroot"
mkdir -p "$sysroot"/{apt/lists,packages}/partial
touch "$sysroot/apt/status"

mirrors() {
    # shellcheck disable=SC2016 # apt-get expands the field.
    apt-get indextargets --format '$(REPO_URI)' 'Created-By: Packages' 'Origin: Debian' | sort -u
}
# Container images often have no package lists.
[ -n "$(mirrors)" ] || apt-get update -qq
for mirror in $(mirrors); do
    suites=$(printf '%s\n' "${release%-backports}" "$release" | uniq)
    [[ $mirror != *security* ]] || suites=${release%-backports}-security
    for suite in $suites; do
        echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $suite main"
    done
done >"$sysroot/apt/sources.list"
apt=(apt-get -qq -o "APT::Architecture=$architecture" -o "APT::Architectures=$architecture"
    -o "Dir::Etc::sourcelist=$sysroot/apt/sources.list" -o Dir::Etc::sourceparts=/dev/null
    -o "Dir::State=$sysroot/apt" -o "Dir::State::status=$sysroot/apt/status"
    -o "Dir::Cache=$sysroot/apt" -o "Dir::Cache::archives=$sysroot/packages"
    -o APT::Sandbox::User=root)
"${apt[@]}" update
[[ $release != *-backports ]] || apt+=(--target-release "$release")
"${apt[@]}" install --yes --download-only --no-install-recommends "${@:3}" >/dev/null

for directory in bin sbin lib lib64; do
    mkdir -p "$sysroot/usr/$directory"
    ln -s "usr/$directory" "$sysroot/$directory"
done
for package in "$sysroot"/packages/*.deb; do
    dpkg-deb --fsys-tarfile "$package" | tar --extract --keep-directory-symlink --directory "$sysroot"
done
# An absolute link to a library would resolve to a file of this machine.
find "$sysroot" -type l -name '*.so*' -lname '/*' | while read -r link; do
    ln --symbolic --force --relative "$sysroot$(readlink "$link")" "$link"
done
echo "$contents" >"$sysroot/apt/contents"

#!/usr/bin/env bash
# Runs a command on the kernel of a Debian release, in a machine that qemu emulates: with the files of this machine, of which
# it changes none, and without a network.
#
#   tests/old_kernel/run.sh RELEASE COMMAND...     bookworm has Linux 6.1, bullseye 5.10
set -euo pipefail
here=$(dirname "$(readlink -f "$0")")
root=$(dirname "$(dirname "$here")")
release=$1
shift
store=$root/target/old-kernel/$release
mkdir -p "$store"/apt/{lists,cache,parts}

# The mirror is this machine's.
mirrors() {
    # shellcheck disable=SC2016 # apt-get fills that in.
    apt-get indextargets --format '$(REPO_URI)' 'Created-By: Packages' 'Origin: Debian' | sort -u
}
# Images often come without lists of packages.
[ -n "$(mirrors)" ] || apt-get update -qq
for mirror in $(mirrors); do
    suite=$release
    [[ $mirror != *security* ]] || suite=$release-security
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $suite main"
done >"$store/apt/sources.list"
apt=(-o "Dir::Etc::sourcelist=$store/apt/sources.list" -o "Dir::Etc::sourceparts=$store/apt/parts"
    -o "Dir::State::lists=$store/apt/lists" -o "Dir::Cache=$store/apt/cache" -o APT::Sandbox::User=root)
if [ -z "$(find "$store/apt/updated" -mtime -1 2>/dev/null)" ]; then
    apt-get "${apt[@]}" update -qq
    touch "$store/apt/updated"
fi
package=$(apt-cache "${apt[@]}" depends linux-image-amd64 | sed -n 's/.*Depends: \(linux-image-[^ ]*\)$/\1/p')
version=${package#linux-image-}
if [ ! -e "$store/$version/ready" ]; then
    rm -rf "${store:?}/$version"
    mkdir -p "$store/$version"
    (cd "$store" && apt-get "${apt[@]}" download -qq "$package")
    dpkg-deb -x "$store/$package"_*.deb "$store/$version"
    rm "$store/$package"_*.deb
    depmod -b "$store/$version" "$version"
    touch "$store/$version/ready"
fi

# What is there first: what it takes to see this machine's files.
first=$(mktemp -d)
trap 'rm -rf "$first"' EXIT
mkdir -p "$first"/{bin,modules,proc,sys,dev,lower,upper,root}
cp "$(command -v busybox)" "$first/bin/busybox"
install -m 755 "$here/init.sh" "$first/init"
number=10
while read -r kind module _; do
    [ "$kind" = insmod ] || continue
    cp "$module" "$first/modules/$number-$(basename "$module")"
    number=$((number + 1))
done < <(modprobe -d "$store/$version" -S "$version" -a --show-depends virtio_pci 9pnet_virtio 9p overlay)
printf '%s\n' "$store/$version/lib/modules" >"$first/where"
printf '%s\n' "$root" >"$first/checkout"
{
    # What udev does on a real machine.
    printf 'modprobe tun\ncd %q\n%s\n' "$root" "$(printf '%q ' "$@")"
    printf 'echo "exit code $?"\nbusybox poweroff -f\n'
} >"$first/command"
(cd "$first" && find . | cpio --quiet -o -H newc | gzip -1) >"$store/first.img"

echo "Linux $version:"
qemu-system-x86_64 -accel tcg,thread=multi -cpu max -smp 2 -m 4G -nodefaults -no-reboot -display none -serial stdio \
    -virtfs "local,path=/,mount_tag=files,security_model=none,readonly=on,multidevs=remap" \
    -kernel "$store/$version/boot/vmlinuz-$version" -initrd "$store/first.img" \
    -append "console=ttyS0 quiet loglevel=3 panic=-1" </dev/null | tee "$store/log"
grep -q '^exit code 0' "$store/log"

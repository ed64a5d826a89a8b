#!/usr/bin/env bash
# run.sh ARCHITECTURE RELEASE PACKAGES COMMAND...: runs a command in the checkout, in an emulated
# machine with the kernel of a Debian release. The guest has no network, and its writes stay in its
# memory.
#
# If PACKAGES is empty, the guest runs this machine's programs. Otherwise it has a root filesystem
# of its own with those packages, and boots with systemd if they include systemd-sysv.
set -euo pipefail
here=$(dirname "$(readlink -f "$0")")
checkout=$(realpath "$here/../..")
architecture=$1 release=$2
read -ra packages <<<"$3"
shift 3
sysroot=$checkout/target/vm/$release-$architecture${packages:+-root}
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

DEBIAN_RELEASE=$release "$checkout/deploy/release/sysroot.sh" "$architecture" "$sysroot" \
    "linux-image-$architecture" busybox-static ${packages:+'?essential'} "${packages[@]}"
version=$(ls "$sysroot/lib/modules")
[ -e "$sysroot/lib/modules/$version/modules.dep.bin" ] || depmod -b "$sysroot" "$version"

root=/ init=/command
if [ ${#packages[@]} -gt 0 ]; then
    root=$sysroot
    # Maintainer scripts would create these files.
    cp "$root/usr/share/base-passwd/passwd.master" "$root/etc/passwd"
    cp "$root/usr/share/base-passwd/group.master" "$root/etc/group"
    echo "127.0.0.1 localhost" >"$root/etc/hosts"
    touch "$root"/etc/{machine-id,resolv.conf}
    ln -sf mawk "$root/usr/bin/awk"
    [[ " ${packages[*]} " != *" systemd-sysv "* ]] || init=/sbin/init
fi

initramfs=$work/initramfs
install -D "$sysroot/bin/busybox" "$initramfs/bin/busybox"
install "$here/init.sh" "$initramfs/init"
mkdir "$initramfs/modules"
number=10
while read -r action module _; do
    [ "$action" != insmod ] || xzcat --force "$module" >"$initramfs/modules/$number.ko"
    number=$((number + 1))
done < <(modprobe -d "$sysroot" -S "$version" -a --show-depends virtio_pci 9pnet_virtio 9p overlay tun | awk '!seen[$0]++')
printf '%s=%q\n' root "$root" sysroot "$sysroot" checkout "$checkout" init "$init" >"$initramfs/paths"
cat >"$initramfs/command" <<EOF
#!/bin/bash
exec >/dev/console 2>&1
cd ${checkout@Q} && ${*@Q}
printf '\nexit code %s\n' \$?
/busybox poweroff -f
EOF
(cd "$initramfs" && find . | cpio --quiet -o -H newc) >"$work/initrd"

case $architecture in
amd64) qemu=(qemu-system-x86_64 -cpu Westmere) console=ttyS0 ;;
arm64) qemu=(qemu-system-aarch64 -machine virt -cpu neoverse-n1) console=ttyAMA0 ;;
esac
echo "Linux $version:"
# Randomised addresses would make QEMU translate a program again each time that it starts.
speed="norandmaps mitigations=off init_on_alloc=0 tsc=reliable"
"${qemu[@]}" -accel tcg,thread=multi -smp "${VIADUCT_VM_CPUS:-2}" -m 4G -nodefaults -no-reboot -display none -serial stdio \
    -virtfs "local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap" \
    -kernel "$sysroot/boot/vmlinuz-$version" -initrd "$work/initrd" \
    -append "console=$console quiet loglevel=3 panic=-1 $speed systemd.run=/command" </dev/null | tee "$work/log"
grep -q '^exit code 0' "$work/log"

#!/usr/bin/env bash
# run.sh ARCHITECTURE RELEASE PACKAGES COMMAND...: runs a command in the checkout, in an emulated
# machine with the kernel of a Debian release. The guest has no network, and its writes stay in its
# memory.
#
# If PACKAGES is empty, the guest runs this machine's programs. Otherwise it has a root filesystem
# of its own with those packages, and boots with systemd if they include systemd-sysv.
#
# With VIADUCT_VM_NICS=1, the guest has pairs of NICs that are connected only to each other. That
# needs root.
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
done < <(modprobe -d "$sysroot" -S "$version" -a --show-depends virtio_pci 9pnet_virtio 9p overlay tun \
    ${VIADUCT_VM_NICS:+igb virtio_net} | awk '!seen[$0]++')
printf '%s=%q\n' root "$root" sysroot "$sysroot" checkout "$checkout" init "$init" >"$initramfs/paths"
cat >"$initramfs/command" <<EOF
#!/bin/bash
exec >/dev/console 2>&1
cd ${checkout@Q} && ${*@Q}
printf '\nexit code %s\n' \$?
/busybox poweroff -f
EOF
(cd "$initramfs" && find . | cpio --quiet -o -H newc) >"$work/initrd"

cpus=${VIADUCT_VM_CPUS:-2}
case $architecture in
amd64) qemu=(qemu-system-x86_64 -cpu Westmere) console=ttyS0 ;;
arm64) qemu=(qemu-system-aarch64 -machine virt -cpu neoverse-n1) console=ttyAMA0 ;;
esac
if [ -n "${VIADUCT_VM_NICS:-}" ]; then
    # Debian 12's QEMU has no igb.
    emulator=$checkout/target/vm/qemu-trixie
    DEBIAN_RELEASE=trixie "$checkout/deploy/release/sysroot.sh" amd64 "$emulator" qemu-system-x86
    libraries=$emulator/usr/lib/x86_64-linux-gnu
    qemu=(env "QEMU_MODULE_DIR=$libraries/qemu" "$libraries/ld-linux-x86-64.so.2" --library-path "$libraries"
        "$emulator/usr/bin/${qemu[0]}" "${qemu[@]:1}" -machine q35
        -L "$emulator/usr/share/qemu" -L "$emulator/usr/share/seabios")
    models=(igb "virtio-net-pci,disable-legacy=on,iommu_platform=on" virtio-net-pci "virtio-net-pci,mq=on")
    for pair in "${!models[@]}"; do
        for node in 1 2; do
            backend=hubport,hubid=$pair
            # A hub has one queue. The guest uses a queue per CPU, and XDP takes as many again.
            [[ ${models[pair]} != *mq=on ]] ||
                backend=tap,ifname=tap$node,queues=$((2 * cpus)),vnet_hdr=off,script=no,downscript=no
            qemu+=(-netdev "$backend,id=link$pair$node" -device "pcie-root-port,id=slot$pair$node,chassis=$pair$node"
                -device "${models[pair]},netdev=link$pair$node,bus=slot$pair$node,mac=52:54:76:64:0$pair:0$node,romfile=")
        done
    done
    # The TAP devices and their bridge are in a network namespace that ends with QEMU.
    cat >"$work/links" <<EOF
link add switch up type bridge
tuntap add tap1 mode tap multi_queue
tuntap add tap2 mode tap multi_queue
link set tap1 up master switch
link set tap2 up master switch
EOF
    # shellcheck disable=SC2016 # The inner shell expands its arguments.
    qemu=(unshare --net sh -c 'ip -batch "$0" && exec "$@"' "$work/links" "${qemu[@]}")
fi
kernel=$sysroot/boot/vmlinuz-$version
[ -e "$kernel" ] || kernel=$sysroot/lib/modules/$version/vmlinuz
echo "Linux $version:"
# Randomised addresses would make QEMU translate a program again each time that it starts.
speed="norandmaps mitigations=off init_on_alloc=0 tsc=reliable"
"${qemu[@]}" -accel tcg,thread=multi -smp "$cpus" -m 4G -nodefaults -no-reboot -display none -serial stdio \
    -virtfs "local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap" \
    -kernel "$kernel" -initrd "$work/initrd" \
    -append "console=$console quiet loglevel=3 panic=-1 $speed systemd.run=/command" </dev/null | tee "$work/log"
grep -q '^exit code 0' "$work/log"

#!/bin/busybox sh
# shellcheck shell=dash
# The first process of the emulated machine: puts the host's files under its own, runs the command, and ends the machine.
/bin/busybox --install -s /bin
export PATH=/bin
mount -t proc none /proc
mount -t sysfs none /sys
mount -t devtmpfs none /dev
# Some are in the kernel's image already.
for module in /modules/*; do
    insmod "$module" 2>/dev/null
done
mount -t 9p -o trans=virtio,version=9p2000.L,ro,cache=loose,msize=1000000 files /lower
mount -t tmpfs -o size=3G none /upper
mkdir /upper/files /upper/work
mount -t overlay -o lowerdir=/lower,upperdir=/upper/files,workdir=/upper/work none /root
mount -t proc none /root/proc
mount -t sysfs none /root/sys
mount -t devtmpfs none /root/dev
mkdir -p /root/dev/pts /root/dev/shm /root/lib/modules
mount -t devpts none /root/dev/pts
# The checkout may be below one of these.
checkout=/root$(cat /checkout)
mkdir /kept
mount -o bind "$checkout" /kept
for folder in dev/shm run tmp; do
    mount -t tmpfs none /root/$folder
done
mkdir -p "$checkout"
mount -o bind /kept "$checkout"
mount -t bpf none /root/sys/fs/bpf
mount -o bind "/root$(cat /where)" /root/lib/modules
ip link set lo up
cp /command /root/run/command
# This process itself changes its root, and so does the kernel with it: it looks for modprobe there.
exec env -i HOME=/root TERM=dumb PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin \
    chroot /root /bin/bash /run/command

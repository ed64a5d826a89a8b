#!/bin/busybox sh
# shellcheck shell=dash disable=SC1091,SC2154 # run.sh writes /paths.
# The emulated machine's first process. Assembles the root filesystem from the host's files.
set -e
. /paths
/bin/busybox --install -s /bin
export PATH=/bin

mount_at() { # DIRECTORY MOUNT_ARGUMENT...
    local directory="$1"
    shift
    mkdir -p "$directory"
    mount "$@" "$directory"
}

# Mounts a writable copy of a host directory.
copy_at() { # DIRECTORY HOST_DIRECTORY
    local layer
    layer=$(mktemp -d -p /layers)
    mkdir "$layer/upper" "$layer/work"
    mount_at "$1" -t overlay -o "lowerdir=/host$2,upperdir=$layer/upper,workdir=$layer/work" none
}

for module in /modules/*; do
    insmod "$module"
done
mount_at /host -t 9p -o trans=virtio,version=9p2000.L,ro,cache=loose,msize=512000 host
mount_at /layers -t tmpfs -o size=3G none
copy_at /guest "$root"
mount_at /guest/dev -t devtmpfs none
# systemd mounts these itself.
if [ "$init" = /command ]; then
    mount_at /guest/proc -t proc none
    mount_at /guest/sys -t sysfs none
    mount_at /guest/sys/fs/bpf -t bpf none
    mount_at /guest/dev/pts -t devpts none
    mount_at /guest/dev/shm -t tmpfs none
    mount_at /guest/run -t tmpfs none
    ln -s /proc/self/fd /guest/dev/fd
    ln -s fd/0 /guest/dev/stdin
    ip link set lo up
    hostname guest
fi
# The checkout may be below /tmp.
mount_at /guest/tmp -t tmpfs none
copy_at "/guest$checkout" "$checkout"
mount_at /guest/lib/modules -o bind "/host$sysroot/lib/modules"
cp /command /bin/busybox /guest
chmod +x /guest/command
exec env -i HOME=/root TERM=dumb PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin \
    /bin/switch_root /guest "$init"

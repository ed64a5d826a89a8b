"""tun_link.py: creates the TUN devices tun1 and tun2, and links them until it is killed."""

import contextlib
import fcntl
import os
import select
import struct

TUNSETIFF = 0x400454CA
IFF_TUN_NO_PI = 0x1001

one, two = (os.open("/dev/net/tun", os.O_RDWR) for _ in range(2))
for device, name in [(one, b"tun1"), (two, b"tun2")]:
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", name, IFF_TUN_NO_PI))
print("ready", flush=True)
while True:
    for device in select.select([one, two], [], [])[0]:
        packet = os.read(device, 65536)
        # The other device may be down.
        with contextlib.suppress(OSError):
            os.write(two if device == one else one, packet)

"""old_probes.py FILE: plays node 6 of the native-routing probes recorded in FILE, on eth0.

Succeeds once node 5 has sent the recorded responses, and a probe of each family has been answered.
"""

import json
import socket
import sys
import time
from pathlib import Path

FRAMES = {name: bytes.fromhex(it) for name, it in json.loads(Path(sys.argv[1]).read_text()).items()}
# The UDP checksum and the token end each frame, and a response repeats both.
TAIL = 10

link = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
link.bind(("eth0", 0))
link.settimeout(0.2)
missing = {name for name in FRAMES if name.endswith("from 5")}
deadline = time.monotonic() + 60
while missing and time.monotonic() < deadline:
    try:
        frame = link.recv(2048)
    except TimeoutError:
        for family in ["ipv4", "ipv6"]:
            link.send(FRAMES[f"{family} probe from 6"])
        continue
    for family in ["ipv4", "ipv6"]:
        if frame == FRAMES[f"{family} response from 5"]:
            missing.discard(f"{family} response from 5")
        if frame[:-TAIL] == FRAMES[f"{family} probe from 5"][:-TAIL]:
            link.send(FRAMES[f"{family} response from 6"][:-TAIL] + frame[-TAIL:])
            missing.discard(f"{family} probe from 5")
sys.exit(f"never received: {sorted(missing)}" if missing else 0)

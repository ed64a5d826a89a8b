"""raw.py ADDRESS PORT [SOURCE]: sends each line of the standard input, a JSON string, over a connection of its own, from SOURCE if that is
given, and prints what comes back until the other side ends it or says nothing for half a second, as a JSON string."""

import json
import socket
import sys

for line in sys.stdin:
    source = (sys.argv[3], 0) if len(sys.argv) > 3 else None
    with socket.create_connection((sys.argv[1], int(sys.argv[2])), 10, source) as connection:
        connection.settimeout(10)
        said = b""
        try:
            connection.sendall(json.loads(line).encode("latin-1"))
            while more := connection.recv(1 << 16):
                said += more
                connection.settimeout(0.5)
        except OSError:
            pass
    print(json.dumps(said.decode("latin-1")), flush=True)

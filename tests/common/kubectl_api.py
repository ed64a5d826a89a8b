"""The mock API server with what kubectl needs besides: discovery, typed lists and `exec`."""

import base64
import contextlib
import hashlib
from urllib.parse import urlsplit

from mock_api import Handler, MockApi

KINDS = {"pods": "Pod", "services": "Service"}
WEBSOCKET_GUID = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11"  # RFC 6455, section 1.3


class KubectlApi(MockApi):
    """Listens on the loopback interface. `execute` maps a pod's name to the output of any command."""

    def __init__(self, pods, execute):
        self.execute = execute
        super().__init__(("127.0.0.1", 0), objects={"pods": pods})

    def items(self, resource, query):
        return super().items(resource, query) | {"apiVersion": "v1", "kind": f"{KINDS[resource]}List"}

    def handle(self, stream, peer):
        KubectlHandler(stream, peer, self)


class KubectlHandler(Handler):
    def do_GET(self):
        match urlsplit(self.path).path.split("/")[1:]:
            case ["api"]:
                self.reply({"versions": ["v1"]})
            case ["apis"]:
                self.reply({"groups": []})
            case ["api", "v1"]:
                resources = [{"name": name, "kind": kind, "namespaced": True} for name, kind in KINDS.items()]
                self.reply({"kind": "APIResourceList", "groupVersion": "v1", "resources": resources})
            case [*_, "pods", name, "exec"]:
                self.execute(name)
            case _:
                super().do_GET()

    def execute(self, pod):
        """Sends the output on channel 1 of a WebSocket, and the status on channel 3."""
        digest = hashlib.sha1((self.headers["Sec-WebSocket-Key"] + WEBSOCKET_GUID).encode()).digest()
        self.send_response(101)
        self.send_header("Upgrade", "websocket")
        self.send_header("Connection", "Upgrade")
        self.send_header("Sec-WebSocket-Protocol", self.headers["Sec-WebSocket-Protocol"])
        self.send_header("Sec-WebSocket-Accept", base64.b64encode(digest).decode())
        self.end_headers()
        for message in (b"\x01" + self.server.execute(pod), b'\x03{"status": "Success"}'):
            self.wfile.write(b"\x82\x7f" + len(message).to_bytes(8) + message)
        with contextlib.suppress(ConnectionError):
            self.wfile.write(b"\x88\x02\x03\xe8")
            self.rfile.read()
        self.close_connection = True

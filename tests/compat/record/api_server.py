"""A mock API server that lists the objects of objects.yaml and sends watch events on demand."""

import json
import queue
import threading
import time
from collections import defaultdict
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import yaml

OBJECTS = yaml.safe_load(Path(__file__).with_name("objects.yaml").read_text())
KUBEADM = "networking: {podSubnet: '10.244.0.0/16,fd00:10:244::/48'}"
EVENTS: defaultdict[str, queue.Queue[bytes]] = defaultdict(queue.Queue)


class Handler(BaseHTTPRequestHandler):
    def log_message(self, *_: object) -> None:
        pass

    def reply(self, code: int, body: object) -> None:
        self.send_response(code)
        self.end_headers()
        self.wfile.write(json.dumps(body).encode() + b"\n")

    def do_GET(self) -> None:
        path, _, query = self.path.partition("?")
        if "labelSelector=tier" in query:
            self.reply(200, {"items": []})
        elif path.endswith("/kubeadm-config"):
            self.reply(200, {"data": {"ClusterConfiguration": KUBEADM}})
        elif path not in OBJECTS:
            self.reply(404, {"kind": "Status", "status": "Failure", "code": 404})
        elif "watch=" in query:
            self.send_response(200)
            self.end_headers()
            while path != "/api/v1/nodes":
                self.wfile.write(EVENTS[path].get())
            self.stream_annotated_nodes()
        else:
            self.reply(200, {"metadata": {"resourceVersion": "1"}, "items": OBJECTS[path]})

    def stream_annotated_nodes(self) -> None:
        sent = []
        while True:
            for node in OBJECTS["/api/v1/nodes"]:
                if "resourceVersion" in node["metadata"] and node not in sent:
                    sent.append(node)
                    self.wfile.write(json.dumps({"type": "MODIFIED", "object": node}).encode() + b"\n")
            time.sleep(0.1)

    def do_PATCH(self) -> None:
        """Accepts every write, and applies the annotations of a Node that has none."""
        patch = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        for node in OBJECTS["/api/v1/nodes"]:
            metadata = node["metadata"]
            if self.path.partition("?")[0] == f"/api/v1/nodes/{metadata['name']}" and "annotations" not in metadata:
                annotations = patch["metadata"]["annotations"].items()
                metadata |= {"annotations": {key: it for key, it in annotations if it}, "resourceVersion": "3"}
        self.reply(200, OBJECTS["/api/v1/nodes"][0])

    do_POST = do_PATCH


def start(address: str, port: int) -> None:
    server = ThreadingHTTPServer((address, port), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()


def delete(path: str, name: str) -> None:
    deleted = next(it for it in OBJECTS[path] if it["metadata"]["name"] == name)
    OBJECTS[path].remove(deleted)
    deleted["metadata"]["resourceVersion"] = "2"
    EVENTS[path].put(json.dumps({"type": "DELETED", "object": deleted}).encode() + b"\n")

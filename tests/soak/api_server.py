"""A mock Kubernetes API server with list, watch and merge patch, which can go down and return."""

import collections
import contextlib
import json
import socket
import threading
from http.server import BaseHTTPRequestHandler
from urllib.parse import parse_qsl, urlsplit

from sandbox import background, shut_down

ADDRESS = ("192.0.2.254", 6443)
GROUPS = (
    "/api/v1/",
    "/apis/discovery.k8s.io/v1/",
    "/apis/networking.k8s.io/v1/",
    "/apis/policy.networking.k8s.io/v1beta1/",
)


def merge(target, patch):
    """Applies a JSON merge patch (RFC 7386) to a copy of `target`."""
    if not isinstance(patch, dict):
        return patch
    target = target if isinstance(target, dict) else {}
    merged = target | {key: merge(target.get(key), value) for key, value in patch.items()}
    return {key: value for key, value in merged.items() if value is not None}


def selected(item, query):
    for term in filter(None, query.get("fieldSelector", "").split(",")):
        path, _, wanted = term.partition("=")
        value = item
        for key in path.rstrip("!").split("."):
            value = (value or {}).get(key)
        if (value == wanted) == path.endswith("!"):
            return False
    return True


class ApiServer:
    def __init__(self):
        self.objects = collections.defaultdict(dict)
        self.events = collections.deque(maxlen=1000)
        self.version = 1
        self.changed = threading.Condition()
        self.connections = set()
        self.start()

    def start(self):
        self.listener = socket.create_server(ADDRESS, backlog=128)
        self.acceptor = background(self.accept)

    def stop(self):
        """Refuses new connections and ends the open ones. Objects can still change."""
        shut_down(self.listener)
        self.acceptor.join()
        self.listener.close()
        for connection in list(self.connections):
            shut_down(connection)

    def accept(self):
        with contextlib.suppress(OSError):
            while True:
                connection, peer = self.listener.accept()
                self.connections.add(connection)
                background(self.serve, connection, peer)

    def serve(self, connection, peer):
        with connection, contextlib.suppress(OSError):
            Handler(connection, peer, self)
        self.connections.discard(connection)

    def put(self, resource, item):
        with self.changed:
            name = item["metadata"]["name"]
            event = "MODIFIED" if name in self.objects[resource] else "ADDED"
            self.objects[resource][name] = self.publish(resource, event, item)

    def delete(self, resource, name):
        with self.changed:
            self.publish(resource, "DELETED", self.objects[resource].pop(name))

    def publish(self, resource, event, item):
        self.version += 1
        item = merge(item, {"metadata": {"resourceVersion": str(self.version)}})
        self.events.append((self.version, resource, {"type": event, "object": item}))
        self.changed.notify_all()
        return item


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def log_message(self, *_):
        pass

    def target(self):
        """Returns the resource, the object's name and the query. Other API groups have no resource."""
        url = urlsplit(self.path)
        group = next((it for it in GROUPS if url.path.startswith(it)), None)
        parts = url.path.removeprefix(group).split("/") if group else [None]
        if parts[0] == "namespaces" and len(parts) > 2:
            parts = parts[2:]
        return parts[0], parts[1] if len(parts) > 1 else None, dict(parse_qsl(url.query))

    def reply(self, item):
        body = json.dumps(item or {"kind": "Status", "status": "Failure", "reason": "NotFound", "code": 404}).encode()
        self.send_response(200 if item else 404)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def body(self):
        return json.loads(self.rfile.read(int(self.headers["Content-Length"])))

    def do_GET(self):
        api, (resource, name, query) = self.server, self.target()
        if resource is None or name:
            return self.reply(api.objects[resource].get(name))
        if "watch" in query:
            return self.watch(resource, query)
        with api.changed:
            items = [it for it in api.objects[resource].values() if selected(it, query)]
            version = api.version
        return self.reply({"metadata": {"resourceVersion": str(version)}, "items": items})

    def watch(self, resource, query):
        api, seen = self.server, int(query["resourceVersion"])
        self.close_connection = True
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Connection", "close")
        self.end_headers()
        while True:
            with api.changed:
                if api.version == seen:
                    api.changed.wait(5)
                expired = seen + 1 < api.events[0][0]
                events = [it for version, kind, it in api.events if version > seen and kind == resource]
                seen = api.version
            if expired:
                status = {"kind": "Status", "status": "Failure", "reason": "Expired", "code": 410}
                return self.send_event({"type": "ERROR", "object": status})
            for event in events:
                if selected(event["object"], query):
                    self.send_event(event)
            if query.get("allowWatchBookmarks") and seen % 50 == 0:
                bookmark = {"apiVersion": "v1", "kind": "Bookmark", "metadata": {"resourceVersion": str(seen)}}
                self.send_event({"type": "BOOKMARK", "object": bookmark})

    def send_event(self, event):
        self.wfile.write(json.dumps(event).encode() + b"\n")

    def do_POST(self):
        self.reply(self.body())

    def do_PATCH(self):
        api, (resource, name, _), patch = self.server, self.target(), self.body()
        with api.changed:
            if name in api.objects[resource]:
                api.put(resource, merge(api.objects[resource][name], patch))
        self.reply(api.objects[resource].get(name))

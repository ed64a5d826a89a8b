"""A mock Kubernetes API server with list, watch and merge patch, which can go down and return.

A subclass can override `locate`, `items`, `create`, `patch` and `handle`.

`mock_api.py ADDRESS FILE` serves on port 6443, and appends each Event to FILE. Each line of stdin
maps resource names to lists of objects, which are created or merged into the existing ones. The
server starts after the first line.
"""

import contextlib
import json
import socket
import ssl
import sys
import threading
from collections import defaultdict, deque
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler
from queue import SimpleQueue
from typing import Any
from urllib.parse import parse_qsl, urlsplit

Json = dict[str, Any]


def merge(target: Any, patch: Any) -> Any:
    """Applies a JSON merge patch (RFC 7386) to a copy of `target`."""
    if not isinstance(patch, dict):
        return patch
    target = target if isinstance(target, dict) else {}
    merged = target | {key: merge(target.get(key), value) for key, value in patch.items()}
    return {key: value for key, value in merged.items() if value is not None}


def selected(item: Json, query: Json) -> bool:
    for term in filter(None, query.get("fieldSelector", "").split(",")):
        path, _, wanted = term.partition("=")
        value: Any = item
        for key in path.rstrip("!").split("."):
            value = (value or {}).get(key)
        if (value == wanted) == path.endswith("!"):
            return False
    return True


def failure(code: int = 404, reason: str = "NotFound") -> Json:
    return {"kind": "Status", "status": "Failure", "reason": reason, "code": code}


class MockApi:
    # The prefixes of the paths that exist.
    paths: tuple[str, ...] = ("/api/", "/apis/")
    sends_bookmarks = False
    version = 1

    def __init__(
        self, address: tuple[str, int], tls: ssl.SSLContext | None = None, objects: Json | None = None
    ) -> None:
        self.address, self.tls = address, tls
        self.objects: defaultdict[str, dict[str, Json]] = defaultdict(dict)
        self.events: deque[tuple[int, str, Json]] = deque(maxlen=1000)
        self.watches: dict[SimpleQueue[Json], str] = {}
        # No watch sends an event while this lock is held.
        self.lock = threading.RLock()
        self.connections: set[socket.socket] = set()
        self.apply(objects or {})
        self.start()

    @staticmethod
    def spawn(function: Callable[..., None], *arguments: object) -> threading.Thread:
        thread = threading.Thread(target=function, args=arguments, daemon=True)
        thread.start()
        return thread

    def start(self) -> None:
        self.listener = socket.create_server(self.address, backlog=128)
        self.acceptor = self.spawn(self.accept)

    def stop(self) -> None:
        """Refuses new connections and ends the open ones. Objects can still change."""
        self.listener.shutdown(socket.SHUT_RDWR)
        self.acceptor.join()
        self.listener.close()
        for connection in list(self.connections):
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)

    def accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                connection, peer = self.listener.accept()
                self.connections.add(connection)
                self.spawn(self.serve, connection, peer)

    def serve(self, connection: socket.socket, peer: object) -> None:
        with connection, contextlib.suppress(OSError):
            self.handle(self.tls.wrap_socket(connection, server_side=True) if self.tls else connection, peer)
        self.connections.discard(connection)

    def handle(self, stream: socket.socket, peer: object) -> None:
        Handler(stream, peer, self)  # type: ignore[arg-type]

    def put(self, resource: str, item: Json) -> None:
        with self.lock:
            name = item["metadata"]["name"]
            kind = "MODIFIED" if name in self.objects[resource] else "ADDED"
            self.objects[resource][name] = self.publish(resource, kind, item)

    def apply(self, objects: Json) -> None:
        """Creates or patches the objects that are listed under each resource name."""
        with self.lock:
            for resource, items in objects.items():
                for item in items:
                    self.put(resource, merge(self.objects[resource].get(item["metadata"]["name"]), item))

    def delete(self, resource: str, name: str) -> None:
        with self.lock:
            self.publish(resource, "DELETED", self.objects[resource].pop(name))

    def publish(self, resource: str, kind: str, item: Json) -> Json:
        with self.lock:
            self.version += 1
            item = item | {"metadata": item["metadata"] | {"resourceVersion": str(self.version)}}
            event = {"type": kind, "object": item}
            self.events.append((self.version, resource, event))
            for queue, watched in self.watches.items():
                if watched == resource:
                    queue.put(event)
            if self.sends_bookmarks and self.version % 50 == 0:
                self.send_bookmarks()
            return item

    def send_bookmarks(self) -> None:
        with self.lock:
            bookmark = {"apiVersion": "v1", "kind": "Bookmark", "metadata": {"resourceVersion": str(self.version)}}
            for queue in self.watches:
                queue.put({"type": "BOOKMARK", "object": bookmark})

    def locate(self, path: str) -> tuple[str, str]:
        """Returns the resource, which is empty for an unknown path, and the object's name, if any."""
        parts = path.split("/")[3 if path.startswith("/api/") else 4 :] if path.startswith(self.paths) else []
        resource, name, *_ = [*(parts[2:] if len(parts) > 2 and parts[0] == "namespaces" else parts), "", ""]
        return resource, name

    def items(self, resource: str, query: Json) -> Json:
        with self.lock:
            items = [it for it in self.objects[resource].values() if selected(it, query)]
            return {"metadata": {"resourceVersion": str(self.version)}, "items": items}

    def create(self, item: Json) -> Json:
        return {"metadata": {}} | item

    def patch(self, resource: str, name: str, patch: Json) -> Json:
        with self.lock:
            if name in self.objects[resource]:
                self.put(resource, merge(self.objects[resource][name], patch))
            return self.objects[resource].get(name) or failure()


class Handler(BaseHTTPRequestHandler):
    protocol_version, disable_nagle_algorithm = "HTTP/1.1", True
    server: Any

    def log_message(self, *_: object) -> None:
        pass

    def begin(self, code: int, *framing: str) -> None:
        self.send_response(code)
        self.send_header("Content-Type", "application/json")
        self.send_header(*framing)
        self.end_headers()

    def reply(self, item: Json, code: int = 200) -> None:
        body = json.dumps(item, separators=(",", ":")).encode()
        self.begin(item.get("code", code), "Content-Length", str(len(body)))
        self.wfile.write(body)

    def body(self) -> Any:
        return json.loads(self.rfile.read(int(self.headers["Content-Length"])))

    def do_POST(self) -> None:
        self.reply(self.server.create(self.body()), 201)

    def do_PATCH(self) -> None:
        self.reply(self.server.patch(*self.server.locate(urlsplit(self.path).path), self.body()))

    def do_GET(self) -> None:
        api, url = self.server, urlsplit(self.path)
        (resource, name), query = api.locate(url.path), dict(parse_qsl(url.query))
        if url.path == "/version":
            self.reply({"major": "1", "minor": "34", "gitVersion": "v1.34.0"})
        elif name or not resource:
            self.reply(api.objects[resource].get(name) or failure())
        elif "watch" in query:
            self.watch(resource, query)
        else:
            self.reply(api.items(resource, query))

    def watch(self, resource: str, query: Json) -> None:
        api, seen, queue = self.server, int(query["resourceVersion"]), SimpleQueue[Json]()
        self.begin(200, "Transfer-Encoding", "chunked")
        with api.lock:
            expired = seen < api.version - len(api.events)
            events = [it for version, kind, it in api.events if version > seen and kind == resource]
            api.watches[queue] = resource
        try:
            while not expired:
                for event in events:
                    wants_bookmark = event is events[-1] and "allowWatchBookmarks" in query
                    if wants_bookmark if event["type"] == "BOOKMARK" else selected(event["object"], query):
                        self.send_event(event)
                events = [queue.get()]
                with api.lock:
                    events += [queue.get() for _ in range(queue.qsize())]
            self.send_event({"type": "ERROR", "object": failure(410, "Expired")})
            self.wfile.write(b"0\r\n\r\n")
        finally:
            with api.lock:
                del api.watches[queue]

    def send_event(self, event: Json) -> None:
        line = json.dumps(event).encode() + b"\n"
        self.wfile.write(b"%x\r\n%s\r\n" % (len(line), line))


class RecordingApi(MockApi):
    def create(self, item: Json) -> Json:
        with self.lock, open(sys.argv[2], "a") as events:
            print(json.dumps(item), file=events)
        return super().create(item)


def main() -> None:
    api = RecordingApi((sys.argv[1], 6443), objects=json.loads(sys.stdin.readline()))
    print("done", flush=True)
    for line in sys.stdin:
        api.apply(json.loads(line))
        print("done", flush=True)


if __name__ == "__main__":
    main()

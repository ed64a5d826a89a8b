"""web.py ADDRESS PORT [CERTIFICATE KEY]: answers each request over HTTP/1.1, or over HTTPS with a certificate, with what it was, as JSON.
`/slow` takes a second, `/stalled` 20, `/large` has 64 MB, and `/early` does not wait for the body. A client that wants a WebSocket gets back all that it sends."""

import http.server
import json
import ssl
import sys
import time


class Echo(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def answer(self):
        headers = {name.lower(): value for name, value in self.headers.items()}
        if headers.get("upgrade", "").lower() == "websocket":
            return self.echo()
        length = 0 if self.path == "/early" else self.read()
        if self.path == "/slow":
            time.sleep(1)
        if self.path == "/stalled":
            time.sleep(20)
        said = {"server": sys.argv[1], "method": self.command, "path": self.path, "headers": headers, "bytes": length}
        said["asked"] = getattr(self.connection, "asked", None)
        said = json.dumps(said).encode() + b" " * (64 << 20 if self.path == "/large" else 0)
        self.send_response(200)
        self.send_header("content-length", str(len(said)))
        self.end_headers()
        self.wfile.write(said)

    def read(self):
        """The length of the request's body, which is read."""
        if self.headers.get("transfer-encoding") != "chunked":
            left = length = int(self.headers.get("content-length") or 0)
            while left and (part := self.rfile.read(min(left, 1 << 20))):
                left -= len(part)
            return length - left
        length = 0
        while size := int(self.rfile.readline().split(b";")[0], 16):
            length += len(self.rfile.read(size))
            self.rfile.readline()
        while self.rfile.readline().strip():
            pass
        return length

    def echo(self):
        self.send_response(101)
        self.send_header("upgrade", "websocket")
        self.send_header("connection", "upgrade")
        self.end_headers()
        while said := self.connection.recv(4096):
            self.connection.sendall(said)
        self.close_connection = True

    do_GET = do_POST = do_PUT = do_OPTIONS = answer

    def log_message(self, *_):
        pass


class Server(http.server.ThreadingHTTPServer):
    daemon_threads = True
    request_queue_size = 128

    def handle_error(self, *arguments):
        if not isinstance(sys.exc_info()[1], ConnectionError):
            super().handle_error(*arguments)


def note(connection, name, _):
    connection.asked = name


server = Server((sys.argv[1], int(sys.argv[2])), Echo)
if len(sys.argv) > 3:
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(*sys.argv[3:])
    tls.sni_callback = note
    server.socket = tls.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
print("ready", flush=True)
server.serve_forever()

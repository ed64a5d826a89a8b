#!/usr/bin/env python3
"""./dev bench ingress: requests through `viaduct ingress`, and through Debian's nginx and haproxy, to the same servers, in turn. wrk asks
by HTTP/1.1, and h2load by HTTP/2 over TLS.

With --many, only `viaduct ingress` is asked: one with one HTTPRoute and one certificate, and one with 10,000 HTTPRoutes and 1,000
certificates, whose hosts are asked for in turn. It fails if a request takes more than 1.1 times the processor time there.

All of it is on the loopback interface of a network namespace of its own, which ends with this process."""

import argparse
import ctypes
import json
import os
import re
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections import namedtuple
from pathlib import Path

ROOT = Path(__file__).parent.parent
VIADUCT = ROOT / "target/release/viaduct"
CLONE_NEWNET = 0x40000000
PR_SET_PDEATHSIG = 1
HOST = "shop.example"
PORTS = {"nginx": 8001, "haproxy": 8002, "viaduct": 8003}
# The same for HTTPS.
SECURE = {"nginx": 9001, "haproxy": 9002, "viaduct": 9003}
# The longest answer is of a megabyte.
BODIES = {"small answers": "/", "1 MB answers": "/long"}

# Who answers; and the proxy, each with connections that are used again.
SERVER = """daemon off; error_log stderr; pid {folder}/server.pid; worker_processes 1;
events {{ worker_connections 4096; }}
http {{ access_log off; keepalive_requests 1000000; server {{ listen 127.0.0.2:9000; root {folder}; location = / {{ return 200 "hello\\n"; }} }} }}
"""
NGINX = """daemon off; error_log stderr; pid {folder}/nginx.pid; worker_processes auto;
events {{ worker_connections 4096; }}
http {{ access_log off; keepalive_requests 1000000;
  upstream web {{ server 127.0.0.2:9000; keepalive 256; }}
  ssl_certificate {folder}/tls.pem; ssl_certificate_key {folder}/tls.pem;
  server {{ listen 127.0.0.1:8001; listen 127.0.0.1:9001 ssl http2; server_name shop.example;
    location / {{ proxy_pass http://web; proxy_http_version 1.1; proxy_set_header Connection ""; }} }} }}
"""
HAPROXY = """defaults
  mode http
  timeout client 60s
  timeout server 60s
  timeout connect 3s
  http-reuse always
frontend all
  bind 127.0.0.1:8002
  bind 127.0.0.1:9002 ssl crt {folder}/tls.pem alpn h2,http/1.1
  use_backend web if {{ hdr(host) -i shop.example }}
backend web
  server one 127.0.0.2:9000
"""
INGRESS = """[node]
name = "a"
[underlay]
interface = "lo"
[runtime]
directory = "{folder}/run-{http}"
[kubernetes]
manifests = "{folder}/objects-{http}"
[ingress]
http = {http}
https = {https}
# Both are asked.
redirect = false
access_log = false
[[networks]]
name = "default"
vni = 1
cluster_prefixes = ["10.244.0.0/16"]
pod_prefixes = ["10.244.1.0/24"]
"""
OBJECTS = """{apiVersion: networking.k8s.io/v1, kind: IngressClass, metadata: {name: ours}, spec: {controller: viaduct/ingress}}
---
{apiVersion: v1, kind: Service, metadata: {name: web, namespace: shop}, spec: {ports: [{port: 80}]}}
---
{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, metadata: {name: web, namespace: shop, labels: {kubernetes.io/service-name: web}},
 ports: [{port: 9000}], endpoints: [{addresses: [127.0.0.2]}]}
"""
RULE = """---
{{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {{name: web-{n}, namespace: shop}}, spec: {{ingressClassName: ours, {tls}
 rules: [{{host: {host}, http: {{paths: [{{path: /, pathType: Prefix, backend: {{service: {{name: web, port: {{number: 80}}}}}}}}]}}}}]}}}}
"""
# The same as a HTTPRoute of a Gateway.
GATEWAY = """---
{{apiVersion: gateway.networking.k8s.io/v1, kind: GatewayClass, metadata: {{name: ours}}, spec: {{controllerName: viaduct/gateway}}}}
---
{{apiVersion: gateway.networking.k8s.io/v1, kind: Gateway, metadata: {{name: edge, namespace: shop}}, spec: {{gatewayClassName: ours,
 listeners: [{{name: http, port: {port}, protocol: HTTP}}]}}}}
"""
ROUTE = """---
{{apiVersion: gateway.networking.k8s.io/v1, kind: HTTPRoute, metadata: {{name: web-{n}, namespace: shop}}, spec: {{parentRefs: [{{name: edge}}],
 hostnames: [{host}], rules: [{{backendRefs: [{{name: web, port: 80}}]}}]}}}}
"""

STARTED = []


def start(*command):
    """A process that ends with this one."""
    libc = ctypes.CDLL(None)
    process = subprocess.Popen([*map(str, command)], preexec_fn=lambda: libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL))
    STARTED.append(process)
    return process


def ask(port, path, connections, seconds):
    """Requests a second, the 99th percentile of how long one takes in milliseconds, and how many have failed."""
    command = ["wrk", "--threads", 1, "--connections", connections, "--duration", f"{seconds}s", "--latency"]
    command += ["--header", f"Host: {HOST}", f"http://127.0.0.1:{port}{path}"]
    said = subprocess.run([*map(str, command)], text=True, capture_output=True, check=True).stdout
    rate = float(re.search(r"Requests/sec: +([\d.]+)", said)[1])
    number, unit = re.search(r"99% +([\d.]+)(us|ms|s)", said).groups()
    failed = re.search(r"Non-2xx or 3xx responses: (\d+)", said)
    errors = re.search(r"Socket errors: .*", said)
    if errors or failed:
        print(f"port {port}: {errors[0] if errors else ''} {failed[0] if failed else ''}", file=sys.stderr)
    return rate, float(number) * {"us": 0.001, "ms": 1, "s": 1000}[unit]


def ask_securely(port, host, connections, seconds):
    """Requests a second by HTTP/2 over TLS, ten at a time over each connection."""
    command = ["h2load", "--threads=1", f"--clients={connections}", "--max-concurrent-streams=10", f"--duration={seconds}"]
    command += [f"--connect-to=127.0.0.1:{port}", f"https://{host}/"]
    said = subprocess.run([*map(str, command)], text=True, capture_output=True, check=True).stdout
    if failed := re.search(r"requests: .* ([1-9]\d*) failed", said):
        print(f"port {port}: {failed[0]}", file=sys.stderr)
    return float(re.search(r"finished in .*?, ([\d.]+) req/s", said)[1])


def ask_all(port, hosts):
    """Asks for each of so many hosts in turn, over a few connections; gives how many requests there were."""
    script = """local n = 0
request = function() n = (n + 7919) % HOSTS; return wrk.format("GET", "/", {Host = "host-" .. n .. ".example"}) end"""
    with tempfile.NamedTemporaryFile("w", suffix=".lua") as file:
        file.write(script.replace("HOSTS", str(hosts)))
        file.flush()
        command = ["wrk", "--threads=1", "--connections=8", "--duration=3s", f"--script={file.name}", f"http://127.0.0.1:{port}"]
        said = subprocess.run(command, text=True, capture_output=True, check=True).stdout
    if "Non-2xx" in said:
        sys.exit(f"port {port}: {said}")
    return int(re.search(r"(\d+) requests in", said)[1])


def shake_hands(port, hosts):
    """Asks once over each of 500 new connections over TLS, to 10 of so many hosts; gives how many requests there were."""
    for n in range(0, hosts, max(1, hosts // 10)):
        count = 500 // min(hosts, 10)
        command = ["h2load", f"--requests={count}", f"--clients={count}", f"--connect-to=127.0.0.1:{port}", f"https://host-{n}.example/"]
        said = subprocess.run(command, text=True, capture_output=True, check=True).stdout
        if f" {count} succeeded" not in said:
            sys.exit(f"port {port}: {said}")
    return 500


def used(process):
    """The processor time of a process, in seconds."""
    fields = Path(f"/proc/{process.pid}/stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def wait(port, host=HOST):
    for _ in range(1200):
        done = subprocess.run(
            ["curl", "--silent", "--noproxy", "*", "--header", f"Host: {host}", f"http://127.0.0.1:{port}/"],
            capture_output=True, check=False,
        )
        if done.stdout == b"hello\n":
            return
        time.sleep(0.1)
    sys.exit(f"nobody answers at port {port}")


def certify(folder):
    """Makes a certificate, in one file with its key; gives the Secret that has them, as a template."""
    command = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-days", "2", "-subj", "/CN=bench"]
    parts = [folder / "tls.crt", folder / "tls.key"]
    subprocess.run([*command, "-out", parts[0], "-keyout", parts[1]], check=True, capture_output=True)
    parts = [it.read_text() for it in parts]
    (folder / "tls.pem").write_text("".join(parts))
    data = dict(zip(("tls.crt", "tls.key"), parts, strict=True))
    return {"apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/tls", "stringData": data}


def ingress(folder, program, ports, hosts, certificates, more=""):
    """Starts `viaduct ingress` with a rule for each of these hosts, a certificate of its own for so many of them, and further objects."""
    http, https = ports
    secret, text = certify(folder), [OBJECTS, more]
    for n, host in enumerate(hosts):
        tls = f"tls: [{{hosts: [{host}], secretName: tls-{n}}}]," if n < certificates else ""
        text.append(RULE.format(n=n, host=host, tls=tls))
        if tls:
            text.append("---\n" + json.dumps(secret | {"metadata": {"name": f"tls-{n}", "namespace": "shop"}}) + "\n")
    objects = folder / f"objects-{http}"
    objects.mkdir()
    (objects / "all.yaml").write_text("".join(text))
    file = folder / f"ingress-{http}"
    file.write_text(INGRESS.format(folder=folder, http=http, https=https))
    return start(program, "ingress", "run", "--config", file)


def compare(folder, said):
    """Asks all three proxies."""
    hosts = [HOST, *(f"host-{n}.example" for n in range(1, said.hosts))]
    ingress(folder, said.program, (PORTS["viaduct"], SECURE["viaduct"]), hosts, 1)
    for name, text in (("nginx", NGINX), ("haproxy", HAPROXY)):
        (folder / name).write_text(text.format(folder=folder))
    start("nginx", "-c", folder / "nginx")
    start("haproxy", "-f", folder / "haproxy")
    for port in PORTS.values():
        wait(port)
    found = {(body, system): [] for body in BODIES for system in PORTS}
    secure = {system: [] for system in SECURE}
    for _ in range(said.rounds):
        for (body, system), rounds in found.items():
            rounds.append(ask(PORTS[system], BODIES[body], said.connections, said.seconds))
        for system, rounds in secure.items():
            rounds.append(ask_securely(SECURE[system], HOST, said.connections, said.seconds))
    print(f"requests a second and 99th percentile in ms, {said.connections} connections, medians of {said.rounds}:")
    for body in BODIES:
        medians = {system: [statistics.median(it) for it in zip(*found[body, system], strict=True)] for system in PORTS}
        for system, (rate, last) in medians.items():
            print(f"  {body}, {system:8} {rate:9.0f} {last:8.2f}")
        best = max(medians[it][0] for it in PORTS if it != "viaduct")
        print(f"  {body}: viaduct has {medians['viaduct'][0] / best:.2f} of the better one's rate")
    for system, rounds in secure.items():
        print(f"  small answers by HTTP/2 over TLS, {system:8} {statistics.median(rounds):9.0f}")


def many(folder, said):
    """Asks one ingress with one route, and one with many, in turn."""
    Site = namedtuple("Site", "port secure gateway routes certificates")
    sites = [Site(8003, 9003, 8013, 1, 1), Site(8004, 9004, 8014, 10_000, 1_000)]
    processes = []
    for it in sites:
        began = time.monotonic()
        hosts = [f"host-{n}.example" for n in range(it.routes)]
        routes = GATEWAY.format(port=it.gateway) + "".join(ROUTE.format(n=n, host=host) for n, host in enumerate(hosts))
        ports, secure = (it.port, it.secure), hosts[:it.certificates]
        processes.append(ingress(folder, said.program, ports, secure, it.certificates, routes))
        wait(it.gateway, hosts[-1])
        print(f"{it.routes} routes and {it.certificates} certificates are served after {time.monotonic() - began:.1f} s")
    kinds = {
        "request": lambda it: ask_all(it.gateway, it.routes),
        "TLS handshake with a request": lambda it: shake_hands(it.secure, it.certificates),
    }
    slow = False
    for kind, ask in kinds.items():
        times = [[], []]
        for _ in range(said.rounds):
            for it, process, rounds in zip(sites, processes, times, strict=True):
                before = used(process)
                count = ask(it)
                rounds.append((used(process) - before) / count * 1e6)
        few, all_of_them = map(statistics.median, times)
        slow |= all_of_them > 1.1 * few
        print(f"processor time of a {kind}: {few:.1f} us with one, {all_of_them:.1f} us with many: {all_of_them / few:.2f} times")
    if slow:
        sys.exit("that is more than 1.1 times")


def main():
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--seconds", type=int, default=3, help="of each measurement")
    arguments.add_argument("--rounds", type=int, default=5)
    arguments.add_argument("--connections", type=int, default=64)
    arguments.add_argument("--hosts", type=int, default=1, help="how many hosts have rules of their own with viaduct")
    arguments.add_argument("--many", action="store_true", help="10,000 routes and 1,000 certificates beside one of each")
    arguments.add_argument("--program", type=Path, default=VIADUCT, help="another build of viaduct")
    said = arguments.parse_args()
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET):
        sys.exit(f"a network namespace: {os.strerror(ctypes.get_errno())}")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    with tempfile.TemporaryDirectory() as folder:
        folder = Path(folder)
        folder.chmod(0o755)
        (folder / "long").write_bytes(bytes(1 << 20))
        (folder / "server").write_text(SERVER.format(folder=folder))
        try:
            start("nginx", "-c", folder / "server")
            (many if said.many else compare)(folder, said)
        finally:
            for process in STARTED:
                process.terminate()
                process.wait()


if __name__ == "__main__":
    main()

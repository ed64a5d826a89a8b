#!/usr/bin/env python3
"""./dev bench ingress: requests through `viaduct ingress`, and through Debian's nginx and haproxy, to the same servers, in turn. wrk asks
by HTTP/1.1, and h2load by HTTP/2 over TLS. The CPU time is that of the proxy alone, and varies less with other load than the rate.

The peers set the same five forwarding headers as Viaduct. The load "logged" is "http1" with each proxy's default access log written
to a file, and "handshakes" opens a new TLS 1.3 connection for each request.

With --ceiling, a bare hyper proxy (ingress/examples/bare_proxy.rs) is measured too.

With --many, only `viaduct ingress` is asked: one with one HTTPRoute and one certificate, and one with 10,000 HTTPRoutes and 1,000
certificates, whose hosts are asked for in turn. It fails if a request takes more than 1.1 times the processor time there. It then runs --changes.

With --changes, a mock API server serves 10,000 HTTPRoutes and 1,000 certificates, and changes the hostname of one route 20 times. The
latency runs from the watch event to the first response for the new hostname. It fails if the median exceeds 100 ms.

VIADUCT_BINARIES names a directory of prebuilt binaries.

All of it is on the loopback interface of a network namespace of its own, which ends with this process."""

import argparse
import base64
import ctypes
import functools
import itertools
import json
import os
import re
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict, namedtuple
from http.client import HTTPConnection
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "tests/common"))
from mock_api import MockApi

ROOT = Path(__file__).parent.parent
VIADUCT = Path(os.environ.get("VIADUCT_BINARIES") or ROOT / "target/release").resolve() / "viaduct"
BARE = VIADUCT.parent / "examples/bare_proxy"
CLONE_NEWNET = 0x40000000
PR_SET_PDEATHSIG = 1
HOST = "shop.example"
PORTS = {"viaduct": 8003, "bare": 8006}
# The same for HTTPS.
SECURE = {"viaduct": 9003, "bare": 9006}
PEERS = ("nginx", "haproxy")
# The forwarding headers that Viaduct sets, with their values for each of PEERS.
FORWARDING = {
    "X-Forwarded-For": ("$remote_addr", "%[src]"),
    "X-Forwarded-Proto": ("$scheme", "%[ssl_fc,iif(https,http)]"),
    "X-Forwarded-Port": ("$server_port", "%[dst_port]"),
    "X-Forwarded-Host": ("$http_host", "%[req.hdr(host)]"),
    "X-Real-IP": ("$remote_addr", "%[src]"),
}

# Who answers; and the proxy, each with connections that are used again.
SERVER = """daemon off; error_log stderr; pid {folder}/server.pid; worker_processes 1;
events {{ worker_connections 4096; }}
http {{ access_log off; keepalive_requests 1000000; server {{ listen 127.0.0.2:9000; root {folder}; location = / {{ return 200 "hello\\n"; }} }} }}
"""
NGINX = """daemon off; error_log stderr; pid {folder}/nginx-{http}.pid; worker_processes auto;
events {{ worker_connections 4096; }}
http {{ access_log {log}; keepalive_requests 1000000; ssl_protocols TLSv1.2 TLSv1.3;
  upstream web {{ server 127.0.0.2:9000; keepalive 256; }}
  ssl_certificate {folder}/tls.pem; ssl_certificate_key {folder}/tls.pem;
  server {{ listen 127.0.0.1:{http}; listen 127.0.0.1:{https} ssl http2; server_name shop.example;
    location / {{ proxy_pass http://web; proxy_http_version 1.1; proxy_set_header Connection ""; {headers} }} }} }}
"""
HAPROXY = """defaults
  mode http
  timeout client 60s
  timeout server 60s
  timeout connect 3s
  http-reuse always
frontend all
  bind 127.0.0.1:{http}
  bind 127.0.0.1:{https} ssl crt {folder}/tls.pem alpn h2,http/1.1
  {log}
  {headers}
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
{source}
[ingress]
http = {http}
https = {https}
# Both are asked.
redirect = false
access_log = {log}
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
KUBECONFIG = """{{current-context: bench, contexts: [{{name: bench, context: {{cluster: bench, user: bench}}}}],
 clusters: [{{name: bench, cluster: {{server: "http://127.0.0.1:{port}"}}}}], users: [{{name: bench, user: {{}}}}]}}
"""

STARTED = []
Proxy = namedtuple("Proxy", "process http https log")
# Each takes a Proxy, the connections and the seconds, and returns the rate and any latency.
LOADS = {
    "http1": lambda it, *size: ask(it.http, "/", *size),
    "large": lambda it, *size: ask(it.http, "/long", *size),
    "http2": lambda it, *size: [ask_securely(it.https, HOST, *size)],
    "logged": lambda it, *size: ask(it.http, "/", *size),
    "handshakes": lambda it, *size: [handshake_rate(it.https, *size)],
}


def start(*command, stdout=None):
    """A process that ends with this one."""
    libc = ctypes.CDLL(None)
    process = subprocess.Popen([*map(str, command)], stdout=stdout, preexec_fn=lambda: libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL))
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
    # On an overloaded machine, h2load can miss the end of its duration and never stop.
    said = subprocess.run([*map(str, command)], text=True, capture_output=True, check=True, timeout=seconds + 30).stdout
    if failed := re.search(r"requests: .* ([1-9]\d*) failed", said):
        print(f"port {port}: {failed[0]}", file=sys.stderr)
    return float(re.search(r"finished in .*?, ([\d.]+) req/s", said)[1])


def handshake_rate(port: int, connections: int, seconds: int) -> float:
    """Returns new TLS connections per second, each with a full handshake and one HTTP/1.1 request."""
    command = ["h2load", "--h1", f"--requests={4 * connections}", f"--clients={4 * connections}"]
    command += [f"--connect-to=127.0.0.1:{port}", f"https://{HOST}/"]
    began, count = time.monotonic(), 0
    while (elapsed := time.monotonic() - began) < seconds:
        output = subprocess.run(command, text=True, capture_output=True, check=True).stdout
        if f" {4 * connections} 2xx" not in output or "TLSv1.3" not in output:
            sys.exit(f"port {port}: {output}")
        count += 4 * connections
    return count / elapsed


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
    """The processor time of a process and its children, in seconds."""
    pids = [process.pid, *Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()]
    stats = [Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split() for pid in pids]
    return sum(int(it[11]) + int(it[12]) for it in stats) / os.sysconf("SC_CLK_TCK")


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
    # A certificate that does not cover its hosts is reported as a problem.
    command += ["-addext", "subjectAltName=DNS:*.example"]
    parts = [folder / "tls.crt", folder / "tls.key"]
    subprocess.run([*command, "-out", parts[0], "-keyout", parts[1]], check=True, capture_output=True)
    parts = [it.read_text() for it in parts]
    (folder / "tls.pem").write_text("".join(parts))
    data = dict(zip(("tls.crt", "tls.key"), parts, strict=True))
    return {"apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/tls", "stringData": data}


def ingress(folder, program, *site):
    """Starts `viaduct ingress` with the arguments of `configure`."""
    return start(program, "ingress", "run", "--config", configure(folder, *site))


def configure(folder, ports, hosts, certificates, more="", log=False):
    """Writes a configuration with a rule for each of these hosts, a certificate of its own for so many of them, and further objects."""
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
    file.write_text(INGRESS.format(folder=folder, http=http, https=https, log=json.dumps(log), source=f'manifests = "{objects}"'))
    return file


def start_proxy(folder: Path, options: argparse.Namespace, system: str, is_logged: bool) -> Proxy:
    """Starts a proxy on unused ports, and waits until it serves."""
    http, https = 8100 + len(STARTED), 9100 + len(STARTED)
    file, log = folder / f"{system}-{http}", folder / f"access-{http}"
    headers = {} if system.endswith("-plain") else FORWARDING
    common = {"folder": folder, "http": http, "https": https}
    if system.startswith("nginx"):
        lines = " ".join(f"proxy_set_header {name} {value};" for name, (value, _) in headers.items())
        file.write_text(NGINX.format(**common, headers=lines, log=log if is_logged else "off"))
        command = ["nginx", "-c", file]
    elif system.startswith("haproxy"):
        lines = "\n  ".join(f"http-request set-header {name} {value}" for name, (_, value) in headers.items())
        logging = "log stdout format raw daemon\n  option httplog" if is_logged else ""
        file.write_text(HAPROXY.format(**common, headers=lines, log=logging))
        command = ["haproxy", "-f", file]
    elif system == "bare":
        command = [BARE, f"127.0.0.1:{http}", f"127.0.0.1:{https}", "127.0.0.2:9000", folder / "tls.pem"]
    else:
        hosts = [HOST, *(f"host-{n}.example" for n in range(1, options.hosts))]
        program = [options.baseline / "viaduct-ingress"] if system == "baseline" else [options.program, "ingress"]
        command = [*program, "run", "--config", configure(folder, (http, https), hosts, 1, log=is_logged)]
    with log.open("a") as output:
        process = start(*command, stdout=output)
    wait(http)
    return Proxy(process, http, https, log)


def compare(folder, said):
    """Asks all proxies."""
    certify(folder)
    started = functools.cache(functools.partial(start_proxy, folder, said))
    proxies = {}
    for name in [said.load] if said.load else LOADS:
        systems = [f"{it}-plain" for it in PEERS if said.plain_peers and name in ("http1", "http2")] + [*PEERS, "viaduct"]
        systems += ["baseline"] * bool(said.baseline) + ["bare"] * (said.ceiling and name != "logged")
        proxies[name] = {it: started(it, name == "logged") for it in systems}
    found = defaultdict(list)
    for number in range(said.rounds):
        for name, systems in proxies.items():
            for system, proxy in reversed(systems.items()) if number % 2 else systems.items():
                before, began = used(proxy.process), time.monotonic()
                rate, *latency = LOADS[name](proxy, said.connections, said.seconds)
                count = rate * (time.monotonic() - began)
                found[name, system].append((rate, (used(proxy.process) - before) / count * 1e6, *latency))
                if name == "logged" and (lines := proxy.log.read_bytes().count(b"\n")) < 0.9 * count:
                    print(f"{system} logged only {lines} of {count:.0f} requests", file=sys.stderr)
                os.truncate(proxy.log, 0)
    if said.json:
        said.json.write_text(json.dumps({name: {system: [it[0] for it in found[name, system]] for system in proxies[name]} for name in proxies}))
    print(f"requests a second, CPU time per request in us, and 99th percentile in ms; {said.connections} connections, medians of {said.rounds}:")
    for name, systems in proxies.items():
        medians = {system: [statistics.median(it) for it in zip(*found[name, system], strict=True)] for system in systems}
        for system, (rate, *times) in medians.items():
            print(f"  {name}, {system:13} {rate:9.0f}", *(f"{it:8.2f}" for it in times))
        for system, suffix in itertools.product(("baseline", "viaduct"), ("-plain", "")):
            if system in medians and f"nginx{suffix}" in medians:
                ratio = medians[system][0] / max(medians[it + suffix][0] for it in PEERS)
                print(f"  {name}: {system} has {ratio:.2f} of the better{suffix.replace('-', ' ')} peer's rate")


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
    changes(folder, said)
    if slow:
        sys.exit("the processor time with many is more than 1.1 times that with one")


class ApiServer(MockApi):
    def add(self, resource, name, metadata=None, **fields):
        metadata = {"name": name, "namespace": "shop", "generation": 1, "resourceVersion": "1"} | (metadata or {})
        self.objects[resource][name] = {"metadata": metadata, **fields}


def large_cluster(folder, port):
    """Returns an API server with a Gateway on this port, 10,000 accepted HTTPRoutes, and 1,000 Ingresses with a certificate each."""
    api = ApiServer(("127.0.0.1", 0))
    api.add("services", "web", spec={"ports": [{"port": 80}]})
    api.add("endpointslices", "web", {"labels": {"kubernetes.io/service-name": "web"}},
            addressType="IPv4", ports=[{"port": 9000}], endpoints=[{"addresses": ["127.0.0.2"]}])
    api.add("ingressclasses", "ours", spec={"controller": "viaduct/ingress"})
    api.add("gatewayclasses", "ours", spec={"controllerName": "viaduct/gateway"})
    api.add("gateways", "edge", spec={"gatewayClassName": "ours", "listeners": [{"name": "http", "port": port, "protocol": "HTTP"}]})
    conditions = [{"type": it, "status": "True", "reason": it, "observedGeneration": 1} for it in ("Accepted", "ResolvedRefs")]
    status = {"parents": [{"parentRef": {"name": "edge"}, "controllerName": "viaduct/gateway", "conditions": conditions}]}
    spec = {"parentRefs": [{"name": "edge"}], "rules": [{"backendRefs": [{"name": "web", "port": 80}]}]}
    for n in range(10_000):
        api.add("httproutes", f"web-{n}", spec=spec | {"hostnames": [f"host-{n}.example"]}, status=status)
    data = {key: base64.b64encode(text.encode()).decode() for key, text in certify(folder)["stringData"].items()}
    paths = [{"path": "/", "pathType": "Prefix", "backend": {"service": {"name": "web", "port": {"number": 80}}}}]
    for n in range(1_000):
        host = f"host-{n}.example"
        api.add("secrets", f"tls-{n}", type="kubernetes.io/tls", data=data)
        tls, rules = [{"hosts": [host], "secretName": f"tls-{n}"}], [{"host": host, "http": {"paths": paths}}]
        api.add("ingresses", f"web-{n}", spec={"ingressClassName": "ours", "tls": tls, "rules": rules})
    return api


def changes(folder, said):
    """Measures the time from a changed HTTPRoute to its first response, by a request every millisecond."""
    port = 8015
    api = large_cluster(folder, port)
    kubeconfig, file = folder / "kubeconfig", folder / "ingress-changes"
    kubeconfig.write_text(KUBECONFIG.format(port=api.listener.getsockname()[1]))
    file.write_text(INGRESS.format(folder=folder, http=8005, https=9005, log="false", source=f'kubeconfig = "{kubeconfig}"'))
    start(said.program, "ingress", "run", "--config", file)
    wait(port, "host-9999.example")
    client, times = HTTPConnection("127.0.0.1", port, timeout=10), []

    def is_served(host):
        client.request("GET", "/", headers={"Host": host})
        return client.getresponse().read() == b"hello\n"

    for n in range(0, 10_000, 500):
        # The proxy writes the previous change's status, and rebuilds its table for that too.
        time.sleep(1)
        route, host = api.objects["httproutes"][f"web-{n}"], f"changed-{n}.example"
        route["spec"]["hostnames"] = [host]
        route["metadata"]["generation"] += 1
        began = time.monotonic()
        api.put("httproutes", route)
        while not is_served(host):
            if time.monotonic() > began + 30:
                sys.exit(f"{host} is not served after 30 s")
            time.sleep(0.001)
        times.append((time.monotonic() - began) * 1000)
    median = statistics.median(times)
    print(f"a changed route among 10,000 is served after {median:.0f} ms (median of {len(times)}), at most {max(times):.0f} ms")
    if median > 100:
        sys.exit("the median is more than 100 ms")


def main():
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--seconds", type=int, default=3, help="of each measurement")
    arguments.add_argument("--rounds", type=int, default=5)
    arguments.add_argument("--connections", type=int, default=64)
    arguments.add_argument("--hosts", type=int, default=1, help="how many hosts have rules of their own with viaduct")
    arguments.add_argument("--many", action="store_true", help="10,000 routes and 1,000 certificates beside one of each")
    arguments.add_argument("--changes", action="store_true", help="only the latency of a route change among 10,000")
    arguments.add_argument("--program", type=Path, default=VIADUCT, help="another build of viaduct")
    arguments.add_argument("--ceiling", action="store_true", help="also measure a bare hyper proxy")
    arguments.add_argument("--baseline", type=Path, metavar="DIRECTORY", help="also measure the viaduct-ingress in it")
    arguments.add_argument("--plain-peers", action="store_true", help="also measure the peers without forwarding headers")
    arguments.add_argument("--load", choices=LOADS, help="only this load; large has 1 MB responses, the others small ones")
    arguments.add_argument("--json", type=Path, metavar="FILE", help="also write each round's rates")
    said = arguments.parse_args()
    if said.ceiling and not os.environ.get("VIADUCT_BINARIES"):
        # The packages of the release build, so that its dependencies are reused.
        build = "cargo build --locked --release -p viaduct -p viaduct-cni -p viaduct-ingress --features viaduct-ingress/bare-proxy"
        subprocess.run([*build.split(), "--example", BARE.name], cwd=ROOT, check=True)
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
            (many if said.many else changes if said.changes else compare)(folder, said)
        finally:
            for process in STARTED:
                process.terminate()
                process.wait()


if __name__ == "__main__":
    main()

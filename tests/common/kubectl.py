"""kubectl, as far as `kubectl viaduct` calls it.

The file KUBECTL_WORLD says what there is: `program`, `directory` (of control sockets), `manifests` (the folder that routers read);
`daemons`: the pods of the DaemonSet, as the API server has them; `pods`: other pods; `places`: by the names of pods, where their commands run
(`netns`, and `node`, the router's name there) or what becomes of them instead (`does`); for test pods also `addresses`, those of their node (`host`), its
`daemon`, and their `resolv`.conf. Beside it `calls` has the words of each call, and `hanging` the process that does not end.
"""

import json
import os
import pathlib
import signal
import subprocess
import sys

FILE = pathlib.Path(os.environ["KUBECTL_WORLD"])
WORLD = json.loads(FILE.read_text())
OBJECTS = FILE.with_name("objects")
SERVERS = FILE.with_name("servers")
MANIFEST = pathlib.Path(WORLD["manifests"]) / "test.yaml"
# Options that have their value behind them.
VALUED = ("--namespace", "--container")


def parse(words):
    """Options by their names, the other words, and the command for a container."""
    own, command = (words[: words.index("--")], words[words.index("--") + 1 :]) if "--" in words else (words, [])
    options, others, rest = {}, [], iter(own)
    for word in rest:
        if word in VALUED:
            options[word] = next(rest)
        elif word.startswith("--"):
            name, _, value = word.partition("=")
            options[name] = value
        else:
            others.append(word)
    return options, others, command


def fail(text, code=1):
    print(text, file=sys.stderr)
    sys.exit(code)


def inside(place, words):
    """The command that runs `viaduct` with these words where a pod is."""
    command = ["nsenter", f"--net=/run/netns/{place['netns']}", "--"]
    if "resolv" in place:
        command += ["unshare", "--mount", "sh", "-c", 'mount --bind "$0" /etc/resolv.conf && exec "$@"', place["resolv"]]
    command += [WORLD["program"], *words]
    if "node" in place:
        command += ["--node", place["node"], "--directory", WORLD["directory"]] if words[0] != "probe" else []
    return command


def execute(pod, words):
    """Runs a command in a container."""
    place = WORLD["places"][pod]
    if place.get("does") == "hang":
        FILE.with_name("hanging").write_text(str(os.getpid()))
        subprocess.run(["sleep", "1000"], check=False)
    if place.get("does") == "forbid":
        fail(f'Error from server (Forbidden): pods "{pod}" is forbidden: User "x" cannot create resource "pods/exec"')
    if place.get("does") == "babble":
        print('{"ready": true, "problems": [[')
        sys.exit(0)
    code = subprocess.run(inside(place, words[1:]), check=False).returncode
    if code:
        fail(f"command terminated with exit code {code}", code)


def create():
    """Has pods serve, and tells routers of the objects."""
    objects, servers, items = [], [], json.load(sys.stdin)["items"]
    domain = f"{items[0]['metadata']['name']}.svc.cluster.local"
    # The name server of each node.
    FILE.with_name("resolv.conf").write_text(f"nameserver 169.254.20.10\nsearch {domain}\noptions ndots:5\n")
    for it in items:
        if it["kind"] == "Pod":
            place = WORLD["places"][it["metadata"]["name"]]
            container = it["spec"]["containers"][0]
            quiet = {"stdin": subprocess.DEVNULL, "stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
            servers.append(subprocess.Popen(inside(place, container["args"]), start_new_session=True, **quiet).pid)
            addresses = [{"ip": address} for address in place["addresses"]]
            it["status"] = {
                "phase": "Running",
                "podIP": addresses[0]["ip"],
                "podIPs": addresses,
                "hostIPs": [{"ip": address} for address in place["host"]],
                "conditions": [{"type": "Ready", "status": "True"}],
                "containerStatuses": [{"name": container["name"], "state": {"running": {}}}],
            }
        if it["kind"] == "Service":
            it["spec"]["clusterIPs"] = ["10.96.0.77", "fd00:96::77"]
            for number, port in enumerate(it["spec"]["ports"]):
                port["nodePort"] = 30080 + number
        objects.append(it)
    SERVERS.write_text(json.dumps(servers))
    OBJECTS.write_text(json.dumps(objects))
    told = [it for it in objects if it["kind"] in ("Pod", "Service", "NetworkPolicy")]
    new = MANIFEST.with_suffix(".new")
    new.write_text("\n---\n".join(map(json.dumps, told)))
    new.rename(MANIFEST)


def policy_holds():
    """Whether the network policy is there before its pod is, as in a cluster."""
    place = WORLD["places"]["closed-1"]
    router = WORLD["places"][place["daemon"]]
    said = subprocess.run(inside(router, ["interfaces", "-o", "json"]), check=True, capture_output=True).stdout
    return any(it["state"] == "kernel" and place["addresses"][0] in it.get("addresses", []) for it in json.loads(said)["interfaces"])


def listens(pod):
    """The readiness probe: returns whether the pod's server has bound its last port, the UDP one."""
    netns = WORLD["places"][pod["metadata"]["name"]]["netns"]
    return bool(subprocess.check_output(["nsenter", f"--net=/run/netns/{netns}", "ss", "-Hlun", "sport = 5300"]))


def get(kind, options):
    """What the API server has."""
    if "--selector" in options:
        return WORLD["daemons"]
    if "--field-selector" in options:
        name = options["--field-selector"].removeprefix("metadata.name=")
        wanted = {"name": name} | ({"namespace": options["--namespace"]} if "--namespace" in options else {})
        return [it for it in WORLD["pods"] if wanted.items() <= it["metadata"].items()]
    objects = [it for it in json.loads(OBJECTS.read_text()) if it["kind"].lower() + "s" == kind]
    if kind == "pods" and not (policy_holds() and all(map(listens, objects))):
        for it in objects:
            it["status"]["conditions"] = []
    return objects


def delete():
    """Ends what `create` has begun."""
    if SERVERS.exists():
        for server in json.loads(SERVERS.read_text()):
            os.killpg(server, signal.SIGKILL)
        SERVERS.unlink()
        # An interrupted `create` has not come so far.
        MANIFEST.unlink(missing_ok=True)


def main():
    options, others, command = parse(sys.argv[1:])
    with FILE.with_name("calls").open("a") as calls:
        calls.write(" ".join(sys.argv[1:]) + "\n")
    match others:
        case ["get", kind]:
            print(json.dumps({"items": get(kind, options)}))
        case ["exec", pod]:
            execute(pod, command)
        case ["create"]:
            create()
        case ["delete", "namespace", _]:
            delete()
        case _:
            fail(f"unknown command {others}")


main()

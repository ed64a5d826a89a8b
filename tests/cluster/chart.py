"""./dev test chart: checks the Helm chart, and that the manifest and the kustomization agree with it."""

import base64
import difflib
import http.server
import itertools
import json
import re
import shutil
import subprocess
import tempfile
import threading
import tomllib
from pathlib import Path

import earlier
import helm
import programs
import viaduct
from machines import Failure

DEPLOY = viaduct.ROOT / "deploy"
CHART = DEPLOY / "chart"
SERVER = "https://192.0.2.1:6443"
POOL = "loadBalancer.pools[0].name=public,loadBalancer.pools[0].addresses={198.51.100.16/28}"
LOAD_BALANCER = f"loadBalancer.enabled=true,{POOL}"
BGP = "bgp.myASN=4200000001,bgp.peerAddress=192.0.2.254,bgp.peerASN=65000"
FEATURES = ("nativeRouting", "services", "dns", "loadBalancer", "ingress", "gatewayAPI", "gossip", "flannelMigration")
EVERYTHING = ",".join([*(f"{name}.enabled=true" for name in FEATURES), POOL, "policies.cilium=true"])
# With these values, the agents need no permission to detect anything.
EXPLICIT = f"apiServers={{{SERVER}}},clusterCIDRs={{10.244.0.0/16}}"

SLICES = {"endpointslices list", "endpointslices watch"}
SERVICES = SLICES | {"services list", "services watch"}
# The permissions that each value adds to those of an agent without policies.
AGENT_NEEDS = {
    "policies.enabled=true": SERVICES,
    "policies.enabled=true,policies.cilium=true": SERVICES,
    "policies.enabled=true,egressGateway.enabled=true": SERVICES,
    "services.enabled=true": SERVICES,
    "dns.enabled=true": SERVICES,
    "encryption.enabled=true": SERVICES,
    LOAD_BALANCER: SERVICES | {"services get", "services/status patch"},
    "ingress.enabled=true,gatewayAPI.enabled=true": set(),
    f"{BGP},bgp.passwordSecret=tor,bgp.advertisements[0].podCIDRs=true": set(),
    "gossip.enabled=true": set(),
    "afXdp.enabled=true,afXdp.annotationNamespaces={shop}": set(),
    "memif.enabled=true,memif.namespaces={voice},memif.memoryMB=512": set(),
    "sourceGrants[0].pods={vpn/gateway-*},sourceGrants[0].prefixes={10.8.0.0/24}": set(),
    "nativeRouting.enabled=true": set(),
    "flannelMigration.enabled=true": set(),
    "apiServers=null": SLICES,
    "clusterCIDRs=null": {"configmaps:kubeadm-config get"},
}
# Bad values, each with a word of its error.
REJECTED = {
    "service.enabled=true": "service",
    "dns=true": "dns",
    "ingress.logLevel=verbose": "logLevel",
    "dns.enabled=yes": "enabled",
    "clusterCIDRs={10.244.0.0}": "clusterCIDRs",
    "apiServers={192.0.2.1:6443}": "apiServers",
    "loadBalancer.enabled=true": "loadBalancer.pools",
    "gatewayAPI.enabled=true": "needs ingress.enabled",
    "ingress.compatibility=nginx": "compatibility",
    "config.dns.zone=example": "needs dns.enabled",
    "config.kubernetes.services=true": "set services.enabled",
    "encryption.enabled=true,nativeRouting.enabled=true": "excludes",
    "policies.enabled=false,policies.cilium=true": "needs policies.enabled",
    "policies.enabled=false,egressGateway.enabled=true": "needs policies.enabled",
    "config.kubernetes.egress_gateways=true": "set egressGateway.enabled",
    "policies.host=true": "needs policies.cilium",
    "config.kubernetes.cilium_policies=true": "set policies.cilium",
    "policies.domains.proxyPort=53": "proxyPort",
    BGP: "needs loadBalancer.enabled",
    "bgp.myASN=65001": "needs peerAddress",
    f"{LOAD_BALANCER},{BGP},bgp.bfdProfile=fast": "no profile named fast",
    f"{LOAD_BALANCER},{BGP},bgp.password=secret": "password",
    f"{LOAD_BALANCER},{BGP},bgp.peerAddress=router": "peerAddress",
    "bgp.advertisements[0].podCIDRs=true": "needs a peer",
    "config.kernel_fallback.masquerade=false": "set masquerade.enabled",
    "encryption.mode=strict": "mode",
    "config.encryption.port=51820": "needs encryption.enabled",
    "afXdp.workers=0": "workers",
    "afXdp.podQueues=17": "podQueues",
    "memif.enabled=true": "memif.namespaces",
    "memif.namespaces={voice-*}": "namespaces",
    "config.memif.enabled=true": "needs memif.enabled",
    "afXdp.annotationNamespaces={shop-*}": "annotationNamespaces",
    "sourceGrants[0].pods={gateway},sourceGrants[0].prefixes={10.8.0.0/24}": "sourceGrants",
    "config.af_xdp.enabled=true": "set afXdp.enabled",
    "afXdp.enabled=true,config.ebpf.fast_path=false": "excludes config.ebpf.fast_path",
    "afXdp.workers=2,config.workers.count=3": "afXdp.workers and config.workers.count",
    "afXdp.enabled=true,config.workers.cpus={2,3}": "one CPU per worker",
}
# The values that need the underlay's tc programs.
NEED_TC = (
    "encryption.enabled=true",
    "nativeRouting.enabled=true",
    "config.underlay.big_tcp=true",
    "services.enabled=true,config.kubernetes.fast_node_ports=true",
)
# The agent's CPU and memory requests with afXdp.enabled and each of these values.
AF_XDP_REQUESTS = {
    "afXdp.workers=1": [1, "426Mi"],
    "memif.enabled=true,memif.namespaces={voice}": [1, "682Mi"],
    "afXdp.workers=4,afXdp.podQueues=2": [4, "792Mi"],
    "config.workers.count=2,config.workers.max_pods=250": [2, "765Mi"],
    "config.workers.max_pods=10": [1, "300Mi"],
    "resources.requests.cpu=500m": ["500m", "426Mi"],
    "resources.limits.memory=400Mi": [1, "300Mi"],
    "resources=null": [None, None],
    # --reuse-values omits the defaults that an older chart lacks.
    "afXdp.workers=null,afXdp.podQueues=null,afXdp.annotationNamespaces=null": [1, "426Mi"],
}


def output(*command, **options):
    """Runs a command, and returns its standard output."""
    done = subprocess.run(list(map(str, command)), text=True, capture_output=True, check=False, **options)
    if done.returncode != 0:
        raise Failure(f"{Path(command[0]).name} {command[1]}: {(done.stderr or done.stdout).strip()}")
    return done.stdout


def kubectl(*arguments, **options):
    """Runs a kubectl command that needs no cluster."""
    path = programs.build({"kubectl": programs.RUNNING["kubectl"]})["kubectl"]
    return output(path, *arguments, "--kubeconfig=/dev/null", **options)


def parse(manifest):
    """Returns the objects of a YAML stream by kind and name. kubectl is the YAML parser."""
    text = kubectl("patch", "--local", "--filename=-", "--type=merge", "--patch={}", "--output=json", input=manifest)
    objects = json.loads("[" + text.replace("\n}\n{", "\n},\n{") + "]")
    return {(it["kind"], it["metadata"].get("namespace", ""), it["metadata"]["name"]): it for it in objects}


def render(*settings, files=(), chart=CHART):
    """Returns the chart's objects with these `--set` arguments and values files."""
    options = [*(f"--set={it}" for it in settings), *(f"--values={it}" for it in files)]
    return parse(output(helm.program(), "template", "viaduct", chart, "-n", "kube-system", *options))


def kustomize(*patches, everything=True):
    """Returns the kustomization's objects, with these patches and optionally with every feature."""
    with tempfile.TemporaryDirectory() as temporary:
        folder = shutil.copytree(DEPLOY, Path(temporary, "deploy"), ignore=shutil.ignore_patterns("*.key"))
        text = (folder / "kustomization.yaml").read_text()
        config = (folder / "viaduct.toml").read_text()
        if everything:
            text = re.sub(r"#(- \S+\.yaml)", r"\1", text)
            keys = r"\[(?!af_xdp)\w+\]|servers|services|cilium_policies|flannel|routing"
            keys += "|cluster |key_file|trust|ca_key_file"
            config = re.sub(rf"^#({keys})", r"\1", config, flags=re.MULTILINE)
            config += '[[load_balancer.pools]]\nname = "public"\naddresses = ["198.51.100.16/28"]\n'
        text += f"patches: {json.dumps([{'path': it} for it in patches])}\n"
        (folder / "kustomization.yaml").write_text(text)
        (folder / "viaduct.toml").write_text(config)
        # The ConfigMap's name has a hash, where the chart has an annotation.
        hashed = r"name: viaduct-config-[b-z2-9]{10}$"
        return parse(re.sub(hashed, "name: viaduct", kubectl("kustomize", folder), flags=re.M))


def permissions(objects, account):
    """Returns the namespace, API group and "RESOURCE VERB" of all that a ServiceAccount may do."""
    granted = set()
    subject = {"kind": "ServiceAccount", "name": account, "namespace": "viaduct"}
    for (_, namespace, _), binding in objects.items():
        if subject in binding.get("subjects", []):
            kind, name = binding["roleRef"]["kind"], binding["roleRef"]["name"]
            for rule in objects[kind, namespace if kind == "Role" else "", name]["rules"]:
                names = [f":{it}" for it in rule.get("resourceNames", [])] or [""]
                cases = itertools.product(rule["apiGroups"], rule["resources"], names, rule["verbs"])
                granted |= {(namespace, group, f"{resource}{only} {verb}") for group, resource, only, verb in cases}
    return {it for it in granted if not it[0] or ("", *it[1:]) not in granted}


def configuration(objects, name="viaduct"):
    """Returns the text of a configuration file."""
    return objects["ConfigMap", "viaduct", name]["data"]["viaduct.toml"]


def effect(objects):
    """Returns what the objects do, without the intended differences between the installations."""
    config = tomllib.loads(configuration(objects))
    # The chart selects the node's InternalIP, and leaves the pod CIDRs to the agents.
    config.setdefault("underlay", {}).pop("select", None)
    config["networks"][0].pop("cluster_prefixes", None)
    config["kubernetes"] = {"services": False, "flannel": False} | config["kubernetes"]
    found = {account: sorted(permissions(objects, account)) for account in ("viaduct", "viaduct-ingress")}
    found["viaduct.toml"] = config
    for key, it in objects.items():
        if not re.search("Role|ConfigMap|Secret|CustomResourceDefinition", key[0]):
            found[" ".join(key)] = it
        if key[0] == "DaemonSet":
            it["spec"]["template"]["metadata"].pop("annotations", None)
            for volume in it["spec"]["template"]["spec"]["volumes"]:
                # The chart mounts the Secret only if it is needed, and gives the ingress its own ConfigMap.
                volume.get("secret", {}).pop("optional", None)
                volume.get("configMap", {}).pop("name", None)
    return found


def differences(left, right):
    """Returns the lines of a diff of two values."""
    lines = [json.dumps(it, indent=1, sort_keys=True).splitlines() for it in (left, right)]
    return list(difflib.unified_diff(*lines, lineterm=""))


def manifest_agrees():
    """Compares deploy/manifest.yaml with the chart's defaults."""
    stored = parse((DEPLOY / "manifest.yaml").read_text())
    diff = differences(list(stored.values()), list(render().values()))
    return [*diff, "./dev manifest regenerates deploy/manifest.yaml"] if diff else []


def kustomization_agrees():
    """Compares the two with every feature on, and their default configurations."""
    everything = (EVERYTHING, f"apiServers={{{SERVER}}}")
    diff = differences(effect(kustomize("from-flannel.yaml")), effect(render(*everything)))
    privileged = kustomize("from-flannel.yaml", "privileged.yaml")
    diff += differences(effect(privileged), effect(render(*everything, "privileged=true")))
    defaults = [kustomize(everything=False), render()]
    selected = [tomllib.loads(configuration(it)).get("underlay", {}).get("select") for it in defaults]
    if selected != [None, "node-ip"]:
        diff.append(f"only the chart must select the node's InternalIP, but the two select {selected}")
    # The kustomization has one role for all features that only read.
    writes = [
        sorted(what for *_, what in permissions(it, "viaduct") if what.split()[1] not in ("get", "list", "watch"))
        for it in defaults
    ]
    diff += differences(*writes)
    defaults = map(effect, defaults)
    return diff + differences(*({"objects": sorted(it), "config": it["viaduct.toml"]} for it in defaults))


def least_privilege():
    """Checks which permissions each switch adds."""

    def granted(account, *settings):
        objects = render(EXPLICIT, "policies.enabled=false", *settings)
        return {(namespace, what) for namespace, _, what in permissions(objects, account)}

    base = granted("viaduct")
    wrong = []
    for setting, needs in AGENT_NEEDS.items():
        if (added := {what for _, what in granted("viaduct", setting) - base}) != needs:
            wrong.append(f"{setting} grants the agent {sorted(added)}, expected {sorted(needs)}")
    if ingress := granted("viaduct-ingress"):
        wrong.append(f"the ingress is off, and has {sorted(ingress)}")
    ingress = granted("viaduct-ingress", "ingress.enabled=true,ingress.namespaces={shop}")
    if (secrets := {namespace for namespace, what in ingress if what.startswith("secrets")}) != {"shop"}:
        wrong.append(f"an ingress for the namespace shop reads Secrets in {secrets}")
    writes = {what for _, what in ingress if what.split()[1] not in ("get", "list", "watch")}
    if writes != {"ingresses/status patch", "ingressclasses:viaduct patch", "events create", "events patch"}:
        wrong.append(f"without the Gateway API, the ingress has {sorted(writes)}")
    plain = render("ingress.enabled=true")
    reads = {what for _, group, what in permissions(plain, "viaduct-ingress") if group.startswith("gateway.")}
    serves_gateways = tomllib.loads(configuration(plain))["ingress"].get("gateway_api", True)
    if serves_gateways or reads != {"backendtlspolicies list", "backendtlspolicies watch"}:
        wrong.append(f"without the Gateway API, gateway_api is {serves_gateways}, and the ingress has {sorted(reads)}")
    return wrong


def runs_only_on_linux():
    """Returns the DaemonSets that do not select Linux nodes."""
    objects, names = render(EVERYTHING), ("viaduct", "viaduct-ingress")
    pods = {it: objects["DaemonSet", "viaduct", it]["spec"]["template"]["spec"] for it in names}
    return [name for name, pod in pods.items() if pod.get("nodeSelector", {}).get("kubernetes.io/os") != "linux"]


def definitions_follow_their_switches() -> list[str]:
    """Checks that each of Cilium's features brings the CRDs of the kinds that it reads."""
    policies = ["CiliumCIDRGroup", "CiliumClusterwideNetworkPolicy", "CiliumNetworkPolicy"]
    expected = {
        "policies.cilium=false": [],
        "policies.cilium=true": policies,
        "policies.cilium=true,policies.host=true": policies,
        "egressGateway.enabled=true": ["CiliumEgressGatewayPolicy"],
    }
    found = {}
    for setting in expected:
        definitions = [it for key, it in render(setting).items() if key[0] == "CustomResourceDefinition"]
        found[setting] = sorted(it["spec"]["names"]["kind"] for it in definitions)
    return differences(expected, found)


def rejects_bad_values():
    """Checks that each bad value fails with an error that names it."""
    wrong = []
    for setting, word in REJECTED.items():
        try:
            render(setting)
            wrong.append(f"{setting} is accepted")
        except Failure as failure:
            wrong += [] if word in str(failure) else [f"{setting}: {failure}"]
    return wrong


def config_errors(text):
    """Returns the errors that `viaduct check` finds in a configuration file."""
    # The check runs in an empty network namespace, where it reaches no cluster.
    script = """ip link add eth0 type veth && ip address add 192.0.2.2/24 dev eth0 && ip link set veth0 up &&
        ip link set eth0 up && ip route add default via 192.0.2.1 && exec "$@" """
    with tempfile.NamedTemporaryFile("w", suffix=".toml") as file:
        file.write(text)
        file.flush()
        check = ["env", "NODE_NAME=a", "KUBECONFIG=/dev/null", viaduct.built() / "viaduct", "check", "--kubernetes"]
        command = ["unshare", "--net", "sh", "-c", script, "sh", *check, f"--config={file.name}"]
        done = subprocess.run(command, text=True, capture_output=True, check=False)
    return [line for line in done.stderr.splitlines() if re.search(rf"{file.name}:\d", line)]


def configurations_are_valid():
    """Has the agent parse the configuration of each platform, with the default and all features."""
    wrong = [] if config_errors(configuration(render("config.workers.cuont=2"))) else ["an unknown key is accepted"]
    for path in sorted((CHART / "platforms").glob("*.yaml")):
        everything = render(EVERYTHING, files=[path])
        encrypted = render(EVERYTHING, "nativeRouting.enabled=false,encryption.enabled=true", files=[path])
        if tomllib.loads(configuration(encrypted)).get("encryption") != {"mode": "required"}:
            wrong.append(f"{path.name}: encryption.enabled does not require encryption")
        texts = [configuration(it) for it in (render(files=[path]), encrypted, everything)]
        texts.append(configuration(everything, "viaduct-ingress"))
        wrong += [f"{path.name}: {error}" for text in texts for error in config_errors(text)]
        if "servers" in texts[-1]:
            wrong.append(f"{path.name}: the ingress uses the nodes' API server addresses")
    return wrong


def config_passes_through():
    """Checks that `config` reaches the file with its types. A values file has only floats."""
    pool = {"name": "a", "addresses": ["198.51.100.1"], "labels": {"example.com/tier": 'a "b"'}, "auto": False}
    tables = {"workers": {"flow_cache": 4194304, "cpus": [1]}, "ebpf": {"fast_path": False}}
    networks = [{"vni": 7}, {"name": "b", "vni": 8}]
    with tempfile.NamedTemporaryFile("w") as file:
        json.dump({"loadBalancer": {"enabled": True, "pools": [pool]}, "config": tables | {"networks": networks}}, file)
        file.flush()
        config = tomllib.loads(configuration(render(files=[file.name])))
    wanted = tables | {"load_balancer": {"pools": [pool]}, "networks": [{"name": "default", "vni": 7}, networks[1]]}
    return differences(wanted, {name: config.get(name) for name in wanted})


def migration_values_are_valid(objects="migration_settings.yaml", *settings):
    """Pastes the values that `check --migrate` prints into the chart, and checks with the result."""
    check = [viaduct.built() / "viaduct", "check", "--migrate", viaduct.ROOT / "tests" / objects]
    with tempfile.TemporaryDirectory() as temporary:
        values, config = Path(temporary, "values.yaml"), Path(temporary, "viaduct.toml")
        values.write_text(next(it for it in output(*check).split("\n\n") if it.startswith("# Chart values")))
        config.write_text(configuration(render(EXPLICIT, *settings, files=[values])))
        report = json.loads(output("env", "NODE_NAME=a", *check, "-o", "json", f"--config={config}"))
    return [str(finding) for it in report["objects"] for finding in it["findings"]]


def compatibility_is_optional():
    """Checks that the key appears only if it is set."""
    settings = ("ingress.enabled=true", "ingress.enabled=true,ingress.compatibility=ingress-nginx")
    found = [tomllib.loads(configuration(render(it)))["ingress"].get("compatibility") for it in settings]
    return [] if found == [None, "ingress-nginx"] else [f"compatibility is {found}"]


def domain_settings_are_optional():
    """Checks that `[domains]` has only the keys that are set."""
    settings = ["", "minTTLSeconds=5", "maxPerPod=100 maxPerNamespace=2000000 proxyPort=5353"]
    settings.append("dnsService=a/b rejectCode=nxdomain")
    rendered = [render(*(f"policies.domains.{key}" for key in it.split())) for it in settings]
    texts = {"dns_service": "a/b", "reject_code": "nxdomain"}
    wanted = [None, {"min_ttl_s": 5}, {"max_per_pod": 100, "max_per_namespace": 2000000, "proxy_port": 5353}, texts]
    return differences(wanted, [tomllib.loads(configuration(it)).get("domains") for it in rendered])


def bgp_is_rendered():
    """Checks the three values, the password's file, and every key that the migration check prints."""
    objects = render(LOAD_BALANCER, BGP, "bgp.passwordSecret=tor")
    pod = objects["DaemonSet", "viaduct", "viaduct"]["spec"]["template"]["spec"]
    mount = next(it for it in pod["containers"][0]["volumeMounts"] if it["name"] == "bgp")
    (source,) = next(it for it in pod["volumes"] if it["name"] == "bgp")["projected"]["sources"]
    peer = {"my_asn": 4200000001, "peer_address": "192.0.2.254", "peer_asn": 65000}
    peer["password_file"] = f"{mount['mountPath']}/{source['secret']['items'][0]['path']}"
    found = [tomllib.loads(configuration(it)).get("bgp") for it in (objects, render("bgp=null"))]
    wrong = differences([{"peers": [peer]}, None], found)
    return wrong + migration_values_are_valid("bgp/migration.yaml", LOAD_BALANCER)


def af_xdp_is_rendered():
    """Checks that the file has only the keys that are set, and that the XDP keys work without the switch."""
    wanted = {
        "afXdp.enabled=false": {},
        "afXdp=null": {},
        "afXdp.enabled=true": {"af_xdp": {"enabled": True}},
        "afXdp.annotationNamespaces={*}": {"af_xdp": {"annotation_namespaces": ["*"]}},
        "afXdp.enabled=true,afXdp.workers=2,afXdp.podQueues=2,config.workers.cpus={0,1}": {
            "af_xdp": {"enabled": True, "pod_queues": 2},
            "workers": {"count": 2, "cpus": [0, 1]},
        },
        "config.underlay.hook=xdp,config.workers.count=2": {"workers": {"count": 2}},
    }
    configs = {it: tomllib.loads(configuration(render(it))) for it in wanted}
    found = {key: {name: it[name] for name in ("af_xdp", "workers") if name in it} for key, it in configs.items()}
    return differences(wanted, found)


def af_xdp_is_accepted():
    """Has the agent parse each setting that selects XDP with each value that needs the tc programs."""
    switches = (
        "afXdp.enabled=true,afXdp.workers=2,afXdp.podQueues=2,afXdp.annotationNamespaces={shop}",
        "config.underlay.hook=xdp,config.ebpf.pods=xsk",
    )
    pairs = itertools.product(switches, NEED_TC)
    return [f"{it}: {error}" for it in pairs for error in config_errors(configuration(render(*it)))]


def af_xdp_raises_requests():
    """Checks that the requests follow the workers and pods, and yield to the user's resources."""

    def requests(setting):
        pod = render("afXdp.enabled=true", setting)["DaemonSet", "viaduct", "viaduct"]["spec"]["template"]["spec"]
        found = (pod["containers"][0].get("resources") or {}).get("requests", {})
        return [found.get("cpu"), found.get("memory")]

    return differences(AF_XDP_REQUESTS, {it: requests(it) for it in AF_XDP_REQUESTS})


def pod_values_are_rendered():
    """Checks that the usual values reach their own DaemonSet alone, and cannot break its selector."""
    settings = (
        "tolerations[0].key=edge",
        "affinity.nodeAffinity.preferredDuringSchedulingIgnoredDuringExecution[0].weight=1",
        "podLabels.team=net",
        r"podLabels.app\.kubernetes\.io/name=other",
        "podAnnotations.note=a: #b",
        "extraEnv[0].name=TZ",
        "logLevel=debug",
    )
    wrong = differences(list(render().values()), list(render("tolerations=null,podLabels=null").values()))
    for name, prefix in (("viaduct", ""), ("viaduct-ingress", "ingress.")):
        wanted = render("ingress.enabled=true")
        pod = wanted["DaemonSet", "viaduct", name]["spec"]["template"]
        pod["metadata"]["labels"]["team"] = "net"
        pod["metadata"]["annotations"]["note"] = "a: #b"
        pod["spec"]["tolerations"] = [{"key": "edge"}]
        pod["spec"]["affinity"] = {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 1}]}}
        log_source = (viaduct.ROOT / "control/process/src/log.rs").read_text()
        muted = re.search(r'DEFAULT_FILTER: &str = "info(.*)"', log_source)[1]
        pod["spec"]["containers"][0]["env"][1:1] = [{"name": "RUST_LOG", "value": f"debug{muted}"}, {"name": "TZ"}]
        found = render("ingress.enabled=true", *(prefix + it for it in settings))
        wrong += differences(list(wanted.values()), list(found.values()))
    return wrong


def released_values_are_enough():
    """Renders the chart with each release's defaults in place of its own, as `--reuse-values` does."""
    everything = f"{EVERYTHING},gossip.existingSecret=own"
    added = f"{everything},{BGP},afXdp.enabled=true,prometheusRule.enabled=true"
    wanted = {it: list(render(it).values()) for it in ("", everything, added)}
    wrong = []
    with tempfile.TemporaryDirectory() as temporary:
        chart = shutil.copytree(CHART, Path(temporary, "chart"))
        for release in earlier.CHARTS:
            (chart / "values.yaml").write_text(earlier.git("show", f"{release}:deploy/chart/values.yaml"))
            for setting, objects in wanted.items():
                wrong += [f"{release}: {it}" for it in differences(objects, [*render(setting, chart=chart).values()])]
    return wrong


def keys_are_random():
    """Checks that two installations share no gossip key, and that a given Secret replaces them."""
    secret = ("Secret", "viaduct", "viaduct-gossip")
    keys = [base64.b64decode(it) for _ in range(2) for it in render("gossip.enabled=true")[secret]["data"].values()]
    wrong = [] if len(set(keys)) == 4 else ["two installations have the same key"]
    return wrong + ["existingSecret is ignored"] * (secret in render("gossip.enabled=true,gossip.existingSecret=own"))


def render_hook(template, existing, *settings):
    """Renders one template against a mock API server, which has the `existing` objects by path."""
    resources = [
        {"name": "namespaces", "kind": "Namespace", "namespaced": False, "verbs": ["get"]},
        {"name": "secrets", "kind": "Secret", "namespaced": True, "verbs": ["get"]},
        {"name": "pods", "kind": "Pod", "namespaced": True, "verbs": ["get"]},
    ]
    daemon_sets = {"name": "daemonsets", "kind": "DaemonSet", "namespaced": True, "verbs": ["get"]}
    apps = {"groupVersion": "apps/v1", "version": "v1"}
    replies = {
        "/version": {"major": "1", "minor": "33", "gitVersion": "v1.33.0"},
        "/api": {"kind": "APIVersions", "versions": ["v1"]},
        "/apis": {"kind": "APIGroupList", "groups": [{"name": "apps", "versions": [apps], "preferredVersion": apps}]},
        "/apis/apps/v1": {"kind": "APIResourceList", "groupVersion": "apps/v1", "resources": [daemon_sets]},
        "/api/v1": {"kind": "APIResourceList", "groupVersion": "v1", "resources": resources},
        "/api/v1/namespaces/kube-system": {"kind": "Namespace"},
    } | existing

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            reply = replies.get(self.path.split("?")[0])
            self.send_response_only(200 if reply else 404)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            missing = {"kind": "Status", "status": "Failure", "reason": "NotFound", "code": 404}
            self.wfile.write(json.dumps({"apiVersion": "v1"} | (reply or missing)).encode())

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server, tempfile.TemporaryDirectory() as temporary:
        # The mock knows none of the other templates' kinds.
        chart = shutil.copytree(CHART, Path(temporary, "chart"), ignore=shutil.ignore_patterns("templates"))
        (chart / "templates").mkdir()
        for path in (CHART / "templates" / template, *CHART.glob("templates/*.tpl")):
            shutil.copy(path, chart / "templates")
        threading.Thread(target=server.serve_forever, daemon=True).start()
        options = ["--dry-run=server", f"--kube-apiserver=http://127.0.0.1:{server.server_port}"]
        options += ["--kubeconfig=/dev/null", "--disable-openapi-validation", *(f"--set={it}" for it in settings)]
        try:
            manifest = output(helm.program(), "template", "viaduct", chart, "-n", "kube-system", *options)
        finally:
            server.shutdown()
    return parse(manifest) if manifest.strip() else {}


def render_token(secrets):
    """Renders the metrics token for a cluster that has the Secrets with these names."""
    existing = {f"/api/v1/namespaces/viaduct/secrets/{it}": {"kind": "Secret"} for it in secrets}
    return render_hook("metrics-token.yaml", existing)


def upgrade_checks_the_configuration():
    """Runs the command of the pre-upgrade hook on the file that the hook mounts."""
    agents = {"/apis/apps/v1/namespaces/viaduct/daemonsets/viaduct": {"apiVersion": "apps/v1", "kind": "DaemonSet"}}
    wrong = ["the hook runs without agents"] * bool(render_hook("config-check.yaml", {}))
    cases = {
        "config.ebpf.fast_path=false": None,
        EVERYTHING: None,
        "config.hooks.settled=false": "did you mean `ebpf`?",
        "config.containers.unknown_pods=open": "did you mean `allow`?",
    }
    for setting, error in cases.items():
        (pod,) = render_hook("config-check.yaml", agents, setting).values()
        (container,) = pod["spec"]["containers"]
        (item,) = pod["spec"]["volumes"][0]["downwardAPI"]["items"]
        text = pod["metadata"]["annotations"][item["fieldRef"]["fieldPath"].split("'")[1]]
        wrong += differences(tomllib.loads(text), tomllib.loads(configuration(render(setting))))
        with tempfile.TemporaryDirectory() as temporary:
            Path(temporary, item["path"]).write_text(text)
            arguments = [it.replace(container["volumeMounts"][0]["mountPath"], temporary) for it in container["args"]]
            try:
                output("env", "NODE_NAME=a", "unshare", "--net", viaduct.built() / "viaduct", *arguments)
                wrong += [f"{setting} is accepted"] * bool(error)
            except Failure as failure:
                wrong += [] if error and error in str(failure) else [f"{setting}: {failure}"]
    return wrong


def metrics_token_is_generated_once():
    """Checks that only a real installation gets a token, and that the pods and the PodMonitor use it."""
    name = "viaduct-metrics"
    key = ("Secret", "viaduct", name)
    first, second = (render_token([])[key] for _ in range(2))
    wrong = ["two installations have the same token"] * (first["data"] == second["data"])
    wrong += ["a rollback would delete the token"] * ("helm.sh/hook" not in first["metadata"]["annotations"])
    wrong += ["an existing token is replaced"] * (key in render_token([name]))
    objects = render("ingress.enabled=true")
    wrong += ["helm template prints a token"] * (key in objects)
    access = (viaduct.ROOT / "control/process/src/access.rs").read_text()
    for daemon in ("viaduct", "viaduct-ingress"):
        pod = objects["DaemonSet", "viaduct", daemon]["spec"]["template"]["spec"]
        volume = next(it for it in pod["volumes"] if it.get("secret", {}).get("secretName") == name)
        mount = next(it for it in pod["containers"][0]["volumeMounts"] if it["name"] == volume["name"])
        if not volume["secret"].get("optional") or f'"{mount["mountPath"]}/token"' not in access:
            wrong.append(f"{daemon} needs the token to start, or does not find it")
    (monitor,) = parse((viaduct.ROOT / "examples/prometheus/pod-monitor.yaml").read_text()).values()
    (endpoint,) = monitor["spec"]["podMetricsEndpoints"]
    wrong += differences(["tls.crt", "tls.key", "token"], sorted(first["data"]))
    wrong += differences({"name": name, "key": "tls.crt"}, endpoint["tlsConfig"]["ca"]["secret"])
    return wrong + differences({"name": name, "key": "token"}, endpoint["authorization"]["credentials"])


def versions_agree():
    """Compares the chart's versions with the crates'."""
    version = tomllib.loads((viaduct.ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
    found = re.findall(r"^(?:appV|v)ersion: (\S+)", (CHART / "Chart.yaml").read_text(), re.MULTILINE)
    return [] if found == [version] * 2 else [f"Chart.yaml has {found}, Cargo.toml has {version}"]


def dry_run(cluster):
    """Has a cluster's API server validate the manifest and the kustomization."""
    wrong = []
    for source in (f"--filename={DEPLOY / 'manifest.yaml'}", f"--kustomize={DEPLOY}"):
        try:
            cluster.control.kubectl("apply", "--dry-run=server", source)
        except Failure as failure:
            wrong.append(str(failure))
    return wrong


def check():
    """Runs the checks that need no cluster, and returns the faults that each one found."""
    helm.prepare()
    output(helm.program(), "lint", "--strict", CHART)
    return {
        "the manifest is the chart with its defaults": manifest_agrees(),
        "the kustomization and the chart agree": kustomization_agrees(),
        "each switch grants only its own permissions": least_privilege(),
        "the DaemonSets select Linux nodes": runs_only_on_linux(),
        "Cilium's features bring their CRDs": definitions_follow_their_switches(),
        "the chart rejects bad values": rejects_bad_values(),
        "the agent accepts each platform's configuration": configurations_are_valid(),
        "configuration keys pass through the chart": config_passes_through(),
        "an upgrade checks the configuration first": upgrade_checks_the_configuration(),
        "the values of the migration check resolve its findings": migration_values_are_valid(),
        "ingress.compatibility is rendered only if set": compatibility_is_optional(),
        "policies.domains is rendered only if set": domain_settings_are_optional(),
        "the BGP values reach the agent": bgp_is_rendered(),
        "afXdp is rendered only if set": af_xdp_is_rendered(),
        "the agent accepts afXdp with the features that need tc": af_xdp_is_accepted(),
        "afXdp requests CPUs and memory": af_xdp_raises_requests(),
        "tolerations, labels and the like reach the pods": pod_values_are_rendered(),
        "--reuse-values renders the same objects": released_values_are_enough(),
        "gossip keys are random": keys_are_random(),
        "the metrics token is generated once": metrics_token_is_generated_once(),
        "the chart has the version of the crates": versions_agree(),
    }

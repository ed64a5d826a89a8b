//! Three agents and an ingress proxy, with enough features and faults that every field of every
//! JSON reply gets a value.
//!
//! | Node | Objects from | Particulars |
//! |---|---|---|
//! | 1 | manifests | every feature, the ingress, a pod without an interface |
//! | 2 | manifests | no gossip; fast NodePorts; optional encryption, with a key for node 4 only |
//! | 3 | an API server | gossips with node 1, but rejects its record and has no route to it |
//! | 4 | | only a Node object, so its routes stay unresolved |
//! | 5 | | only a Node object, which is rejected for its prefix |

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};

use super::file;
use crate::common::{
    AgentSetup, CLUSTER, Flows, Namespace, Node, PYTHON, Pod, Process, Server, TestAgent,
    TestAttachMode, Testbed, Transport, VtepAnnotation, run_ok, script, socket_address, wait_for,
    write_key,
};

/// How long to wait until a command's reply contains all expected fields.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);

/// The pods of nodes 1 and 2. The pods `one`, `two` and `closed` serve as the test pods of
/// `kubectl viaduct connectivity`.
const PODS: [&[&str]; 2] = [
    &["web", "db", "one", "two", "closed"],
    &["far", "one", "two"],
];

const FIRST_NODE: &str = r#"
balancing = "least-connections"
forwarding = "dsr"
[metrics]
listen = ["127.0.0.1"]
[ingress]
http = 7080
https = 7443
access_log = false
[[load_balancer.pools]]
name = "public"
addresses = ["192.0.2.128/28"]
[[bgp.peers]]
name = "router"
my_asn = 65001
peer_asn = 65000
peer_address = "192.0.2.3"
bfd_profile = "fast"
[[bgp.bfd_profiles]]
name = "fast"
[[pods]]
interface = "veth-missing"
addresses = ["10.244.1.99"]
"#;

const SECOND_NODE: &str = r#"
fast_node_ports = true
[metrics]
listen = ["127.0.0.1"]
[[encryption.peers]]
vtep = "192.0.2.4"
public_key = "hSDwCYkwp1R0i33ctD73Wg2/Og0mOBr066SpjqqbTmo="
[encryption]
mode = "optional"
"#;

pub(super) struct Topology {
    // Dropped in this order.
    /// The pods `web`, `db` and `far`, and their servers.
    pods: [(Namespace, Server); 3],
    /// A pod on node 1 whose packets are dropped because their source address is spoofed.
    spoofer: Namespace,
    _ingress: Process,
    pub(super) agents: [TestAgent; 3],
    _api_server: Process,
    pub(super) nodes: [Node; 3],
    pub(super) bed: Testbed,
}

impl Topology {
    pub(super) fn new() -> Self {
        let mut bed = Testbed::new();
        let nodes = [1, 2, 3].map(|n| bed.node(n, 1));
        nodes.iter().for_each(Node::add_default_routes);
        // A link for pktgen.
        nodes[0]
            .namespace
            .run("ip link add left up type veth peer name right");
        nodes[0].namespace.run("ip link set right up");
        let pods = [0, 1].map(|n| -> Vec<Pod> {
            let hosts = (2..).zip(PODS[n]);
            hosts
                .map(|(host, name)| bed.pod(&nodes[n], name, host))
                .collect()
        });
        let named = [
            (&pods[0][0], "web"),
            (&pods[0][1], "db"),
            (&pods[1][0], "far"),
        ];
        let mut objects = [1, 2, 4]
            .map(|n| bed.dual_stack_node(n, VtepAnnotation::Viaduct))
            .to_vec();
        objects.push(bed.node_object(3, &["10.244.3.0/24"], VtepAnnotation::Viaduct));
        objects.push(bed.node_object(5, &["10.244.4.0/24"], VtepAnnotation::Viaduct));
        bed.manifest(
            "nodes.yaml",
            &objects.join(
                "---
",
            ),
        );
        bed.manifest("invalid.yaml", "kind: [");
        let unknown_field = "{apiVersion: v1, kind: Namespace, metadata: {name: typo, lables: {}}}";
        bed.manifest("typo.yaml", unknown_field);
        bed.manifest(
            "pods.yaml",
            &named.map(|(pod, app)| bed.pod_object(pod, app)).concat(),
        );
        let objects = fs::read_to_string(file::path("input/live.yaml")).expect("the objects");
        bed.manifest("live.yaml", &objects);

        let api_server = api_server(&bed, &nodes[2]);
        let agents = agents(&bed, &nodes, &pods);
        // Builds the binary that `viaduct ingress run` executes.
        crate::common::ingress();
        let mut ingress = nodes[0].namespace.command(env!("CARGO_BIN_EXE_viaduct"));
        ingress
            .args(["ingress", "run", "--config"])
            .arg(&agents[0].file);
        install_kubectl(&bed, &nodes, &pods);
        write_key(&bed.directory.path().join("new.key"), &"2e".repeat(32));
        let spoofer = pods[0][2].namespace.clone();
        spoofer.run("ip address add 10.244.1.77/32 dev lo");
        let topology = Self {
            spoofer,
            _ingress: Process::start(ingress),
            pods: named
                .map(|(pod, name)| (pod.namespace.clone(), pod.namespace.serve(name, &[8080]))),
            agents,
            _api_server: api_server,
            nodes,
            bed,
        };
        topology.provoke_counters();
        topology
    }

    /// Triggers the events that make optional JSON fields and metrics appear.
    fn provoke_counters(&self) {
        for (agent, prefix) in self.agents.iter().zip(["10.244.2.0/24", "10.244.1.0/24"]) {
            wait_for("the routes", || {
                agent.resolved_prefixes().iter().any(|it| it == prefix)
            });
        }
        let host = &self.nodes[0].namespace;
        wait_for("the ingress", || {
            host.http("http://127.0.0.1:7080/", &[]).is_some()
        });
        let mut malformed = self.nodes[1].namespace.command("bash");
        malformed.args(["-c", "echo malformed >/dev/udp/192.0.2.1/7950"]);
        wait_for("a rejected gossip datagram", || {
            malformed.status().expect("bash runs");
            self.agents[0].query("peers")["rejected_datagrams"] != json!({})
        });
    }

    /// Sends a spoofed packet, and opens allowed, denied and audited connections.
    pub(super) fn send_traffic(&self) {
        let mut ping = self.spoofer.command("ping");
        ping.args("-c 1 -W 0.01 -I 10.244.1.77 10.244.2.2".split(' '));
        ping.output().expect("ping runs");
        let (web, db, far) = ("10.244.1.2", "10.244.1.3", "10.244.2.2");
        let targets: [&[_]; 3] = [
            &[(far, 8080), (db, 8080), (db, 81), (db, 22)],
            &[(web, 8080)],
            &[(web, 8080), (db, 8080)],
        ];
        let mut flows = Flows::default();
        for ((from, _), targets) in self.pods.iter().zip(targets) {
            for &(ip, port) in targets {
                flows.open(from, Transport::Tcp, socket_address(ip, port));
            }
        }
        flows.exchange(Duration::from_millis(50), Duration::ZERO);
    }

    /// Builds a `viaduct` command that runs in node 1's namespace, with the testbed's directory as
    /// its working directory.
    pub(super) fn viaduct(&self) -> Command {
        let directory = self.bed.directory.path();
        let path = std::env::var("PATH").expect("a PATH");
        let mut command = self.nodes[0]
            .namespace
            .command(env!("CARGO_BIN_EXE_viaduct"));
        command
            .current_dir(directory)
            .env("PATH", format!("{}:{path}", directory.display()))
            .env("KUBECTL_WORLD", directory.join("world"));
        command
    }
}

fn write(bed: &Testbed, name: &str, text: &str) -> PathBuf {
    let path = bed.directory.path().join(name);
    fs::write(&path, text).expect("the testbed is writable");
    path
}

fn api_server(bed: &Testbed, node: &Node) -> Process {
    let options = "--listen 192.0.2.3 --own-address 192.0.2.3 --first 10.244.3.0";
    node.namespace
        .generated_api_server(&bed.node_name(3), options)
}

fn agents(bed: &Testbed, nodes: &[Node; 3], pods: &[Vec<Pod>; 2]) -> [TestAgent; 3] {
    let start = |node, pods: &[Pod], underlay, more: String| {
        let setup = AgentSetup {
            underlay,
            attach_mode: Some(TestAttachMode::FastPath),
            more: &more,
            ..AgentSetup::default()
        };
        bed.agent_with(node, &pods.iter().collect::<Vec<_>>(), &[], &setup)
    };
    let common = format!(
        "[dns]\nupstreams = ['192.0.2.250']\n[kubernetes]\nmanifests = '{}'\nservices = true\n",
        bed.manifests().display()
    );
    let first = bed.gossip(3, CLUSTER) + &common + FIRST_NODE;
    let egress = json!({
        "apiVersion": "cilium.io/v2", "kind": "CiliumEgressGatewayPolicy",
        "metadata": { "name": "partners" },
        "spec": {
            "selectors": [{ "podSelector": {} }],
            "destinationCIDRs": ["203.0.113.128/25"],
            "egressGateway": {
                "nodeSelector": { "matchLabels": { "kubernetes.io/hostname": bed.node_name(2) } },
                "egressIP": "192.0.2.2",
            },
        },
    });
    bed.manifest("egress.yaml", &egress.to_string());
    let second = format!(
        "{common}egress_gateways = true\n{SECOND_NODE}state = '{}'\n",
        bed.directory.path().display()
    );
    let kubeconfig = json!({
        "apiVersion": "v1", "kind": "Config", "current-context": "c",
        "clusters": [{ "name": "c", "cluster": { "server": "http://192.0.2.3:6443" } }],
        "users": [{ "name": "c", "user": {} }],
        "contexts": [{ "name": "c", "context": { "cluster": "c", "user": "c" } }],
    });
    let authority = bed.directory.path().join("authority.key");
    let mut new_key = Command::new(env!("CARGO_BIN_EXE_viaduct"));
    run_ok(new_key.args(["ca", "new"]).arg(&authority));
    let third = format!(
        "{}ca_key_file = '{}'\n[metrics]\nlisten = ['127.0.0.1']\n\
         [kubernetes]\nkubeconfig = '{}'\nstate = '{}'\n",
        bed.gossip(1, CLUSTER).replace("tofu", "ca"),
        authority.display(),
        write(bed, "kubeconfig", &kubeconfig.to_string()).display(),
        bed.directory.path().display(),
    );
    [
        start(&nodes[0], &pods[0], "hook = 'xdp'", first),
        start(&nodes[1], &pods[1], "", second),
        start(&nodes[2], &[], "", third),
    ]
}

/// Installs a fake `kubectl` that reports a DaemonSet with three pods. The pods on nodes 1 and 2
/// are running, and the pod on node 4 is crashing.
fn install_kubectl(bed: &Testbed, nodes: &[Node; 3], pods: &[Vec<Pod>; 2]) {
    let stand_in = format!("#!/bin/sh\nexec {PYTHON} {} \"$@\"\n", script("kubectl.py"));
    let executable = fs::Permissions::from_mode(0o755);
    fs::set_permissions(write(bed, "kubectl", &stand_in), executable).expect("a script");
    let daemon = |n: u8, state: Value| {
        json!({
            "metadata": { "name": format!("viaduct-{n}") },
            "spec": {
                "nodeName": bed.node_name(n),
                "containers": [{ "name": "viaduct", "image": "viaduct:1" }],
            },
            "status": { "containerStatuses": [{ "name": "viaduct", "state": state }] },
        })
    };
    let mut daemons = vec![daemon(
        4,
        json!({ "waiting": { "reason": "CrashLoopBackOff" } }),
    )];
    let mut places = json!({});
    for ((node, pods), names) in nodes.iter().zip(pods).zip(PODS) {
        let n = node.n;
        daemons.push(daemon(n, json!({ "running": {} })));
        places[format!("viaduct-{n}")] =
            json!({ "netns": node.namespace.name, "node": bed.node_name(n) });
        for (pod, name) in pods.iter().zip(names) {
            places[format!("{name}-{n}")] = json!({
                "netns": pod.namespace.name, "daemon": format!("viaduct-{n}"),
                "resolv": bed.directory.path().join("resolv.conf"),
                "addresses": [pod.v4(), pod.v6()], "host": [format!("192.0.2.{n}")],
            });
        }
    }
    let world = json!({
        "program": env!("CARGO_BIN_EXE_viaduct"), "directory": bed.directory.path(),
        "manifests": bed.manifests(), "daemons": daemons, "pods": [], "places": places,
    });
    write(bed, "world", &world.to_string());
}

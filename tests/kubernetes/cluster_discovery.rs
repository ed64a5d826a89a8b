//! Tests of the settings that the agent takes from the cluster: the cluster CIDR and the underlay
//! interface.

use serde_json::{Value, json};

use crate::common::{
    AgentSetup, ApiServer, Node, TestAgent, Testbed, VtepAnnotation, local_api_config, wait_for,
};

const CONFIGURED: &str = "cluster_prefixes = [\"10.244.0.0/16\", \"fd00:10:244::/48\"]\n";
const VIADUCT: &str = env!("CARGO_BIN_EXE_viaduct");
const ROLE: &str = "node-role.kubernetes.io/control-plane";

/// A node whose configuration has no `cluster_prefixes`. Its agent is stopped.
struct DiscoveringNode {
    // Field order is drop order.
    agent: TestAgent,
    node: Node,
    bed: Testbed,
}

impl DiscoveringNode {
    fn new(more: &str) -> Self {
        let mut bed = Testbed::new();
        let node = bed.node(1, 1);
        let more = local_api_config(bed.directory.path()) + more;
        let setup = AgentSetup {
            more: &more,
            ..AgentSetup::default()
        };
        let mut agent = bed.agent_with(&node, &[], &[], &setup);
        agent.stop();
        agent.edit_config(CONFIGURED, "");
        agent.edit_config("pod_prefixes =", "#pod_prefixes =");
        Self { agent, node, bed }
    }

    /// Starts an API server with `objects`, this node, and the control-plane Node `control`, which
    /// has `annotations`.
    fn serve(&self, mut objects: Value, annotations: &Value) -> ApiServer {
        // A worker's kubelet can write this annotation, so it must be ignored.
        let spoofed = json!({ "k3s.io/node-args": r#"["server","--cluster-cidr","10.0.0.0/8"]"# });
        objects["nodes"] = json!([
            {
                "metadata": { "name": self.agent.name, "annotations": spoofed },
                "spec": { "podCIDRs": ["10.42.1.0/24"] },
            },
            { "metadata": { "name": "control", "labels": { ROLE: "" }, "annotations": annotations } },
        ]);
        self.node.namespace.api_server(&objects)
    }

    /// Starts the agent. Restarts it if it used the cached CIDR because the API server took over
    /// 3 seconds to respond.
    fn start_with_discovery(&mut self) {
        wait_for("a timely response from the API server", || {
            self.agent.start();
            let timed_out = self.agent.log().contains("the cluster CIDR within 3s;");
            if timed_out {
                self.agent.stop();
            }
            !timed_out
        });
    }

    /// Waits until the kernel has the route for the cluster CIDR `expected`.
    fn await_cluster_cidr(&self, expected: &str) {
        let route = format!("unreachable {expected} ");
        wait_for(&route, || {
            self.node.namespace.run("ip route").contains(&route)
        });
    }

    /// Runs a subcommand that must fail, and returns its output.
    fn refusal(&self, words: &[&str]) -> String {
        let mut command = self.node.namespace.command("timeout");
        command.args(["60", VIADUCT]).args(words).arg("--config");
        let output = command.arg(self.agent.file()).output().expect("it runs");
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
    }
}

fn controller_manager(node: &str, cidr: &str) -> Value {
    let command = ["kube-controller-manager", &format!("--cluster-cidr={cidr}")];
    json!({
        "metadata": { "name": format!("kube-controller-manager-{node}"), "namespace": "kube-system" },
        "spec": {
            "nodeName": node,
            "containers": [{ "name": "kube-controller-manager", "command": command }],
        },
    })
}

#[test]
fn cluster_cidr_is_discovered_and_survives_an_outage() {
    let mut it = DiscoveringNode::new("");
    let pods = [
        controller_manager("control", "10.42.0.0/15,fd00:42::/48"),
        controller_manager(&it.agent.name, "10.0.0.0/8"),
    ];
    let kubeadm = "kind: ClusterConfiguration\nnetworking:\n  podSubnet: 10.40.0.0/14\n";
    let kubeadm = json!({ "configmaps": [{
        "metadata": { "name": "kubeadm-config" }, "data": { "ClusterConfiguration": kubeadm },
    }] });
    let k3s = |arguments: &str| json!({ "k3s.io/node-args": arguments });
    let custom = k3s(r#"["server","--cluster-cidr","10.40.0.0/13"]"#);
    for (objects, annotations, expected) in [
        (json!({ "pods": pods }), json!({}), "10.42.0.0/15"),
        (kubeadm, json!({}), "10.40.0.0/14"),
        (json!({}), custom, "10.40.0.0/13"),
        (json!({}), k3s(r#"["server"]"#), "10.42.0.0/16"),
    ] {
        let _server = it.serve(objects, &annotations);
        it.start_with_discovery();
        it.await_cluster_cidr(expected);
        let cache = it
            .bed
            .directory
            .path()
            .join(format!("{}.cluster", it.agent.name));
        wait_for("the cluster state to be cached", || cache.exists());
        it.agent.stop();
    }

    let check = format!("{VIADUCT} check --config {}", it.agent.file().display());
    it.node.namespace.run(&check);

    // The node reboots while no API server is running.
    it.agent.cleanup();
    assert!(!it.node.namespace.run("ip route").contains("unreachable"));
    it.agent.start();
    it.await_cluster_cidr("10.42.0.0/16");
    assert!(it.agent.log().contains("that is cached in"));
    it.agent.reload(|text| text);
    assert!(it.agent.log().contains("reloaded the configuration"));
}

#[test]
fn missing_or_unusable_cluster_cidr_is_a_clear_error() {
    let it =
        DiscoveringNode::new("[dns]\nlisten = [\"10.99.0.10\"]\nupstreams = [\"192.0.2.250\"]\n");
    for (cidr, expected) in [
        ("", "no k3s server; set `cluster_prefixes`"),
        ("10.42/16", "has \"10.42/16\""),
        ("10.43.0.0/16", "podCIDR 10.42.1.0/24 lies outside"),
        ("10.0.0.0/9", "10.99.0.10 is in the pod prefix 10.0.0.0/9"),
    ] {
        let pods = json!({ "pods": [controller_manager("control", cidr)] });
        let _server = it.serve(pods, &json!({}));
        let error = it.refusal(&["run"]);
        assert!(error.contains(expected), "{cidr}: {error}");
    }
    // `check` reports the same before an installation.
    for (cidr, expected) in [
        ("", "cannot discover the cluster CIDR"),
        ("10.43.0.0/16", "podCIDRs lie outside"),
    ] {
        let objects = json!({ "pods": [controller_manager("control", cidr)] });
        let _server = it.serve(objects, &json!({}));
        let error = it.refusal(&["check", "--kubernetes"]);
        assert!(error.contains(expected), "{cidr}: {error}");
    }
}

/// The first node has its `InternalIP` on eth0, and its default route on another interface.
#[test]
fn node_ip_selects_the_underlay_and_a_mismatch_is_reported() {
    let mut bed = Testbed::new();
    let (a, b) = (bed.node(1, 1), bed.node(2, 1));
    let (near, far) = (bed.pod(&a, "near", 2), bed.pod(&b, "far", 2));
    for command in [
        "ip link add public type veth peer name uplink",
        "ip address add 198.51.100.1/24 dev public",
        "ip link set uplink up",
        "ip link set public up",
        "ip route add default via 198.51.100.254",
    ] {
        a.namespace.run(command);
    }
    let nodes = [1, 2].map(|n| bed.dual_stack_node(n, VtepAnnotation::Viaduct));
    bed.manifest("nodes.yaml", &nodes.join("---\n"));
    let _other = bed.cluster_agent(&b, &[&far], None);
    let mut agent = bed.cluster_agent(&a, &[&near], None);
    let mut restart = |from: &str, to: &str| {
        agent.stop();
        agent.edit_config(from, to);
        agent.start();
        (agent.status().underlay.interface, agent.problems_text())
    };
    let warning = "tunnels use public, but the node's InternalIP 192.0.2.1 is on eth0";

    let (interface, problems) = restart("interface = \"eth0\"", "#underlay");
    assert!(
        interface == "public" && problems.contains(warning),
        "{interface}: {problems}"
    );

    let explicit = "select = \"node-ip\"\ninterface = \"public\"";
    let (interface, problems) = restart("#underlay", explicit);
    assert!(
        interface == "public" && !problems.contains(warning),
        "{interface}: {problems}"
    );

    // The InternalIP is not the first address of its interface.
    a.namespace.run("ip -4 address flush dev eth0");
    a.namespace.run("ip address add 192.0.2.101/24 dev eth0");
    a.namespace.run("ip address add 192.0.2.1/24 dev eth0");
    let (interface, problems) = restart("interface = \"public\"", "");
    assert!(
        interface == "eth0" && !problems.contains("InternalIP"),
        "{interface}: {problems}"
    );
    near.namespace.await_ping(&far.v4());

    // Without an InternalIP, the default route decides.
    bed.manifest(
        "nodes.yaml",
        &nodes.join("---\n").replace("InternalIP", "ExternalIP"),
    );
    assert_eq!(restart("#nothing", "").0, "public");
    assert!(
        agent
            .log()
            .contains("has no InternalIP: tunnels use public")
    );
    bed.manifest("nodes.yaml", &nodes.join("---\n"));
    wait_for("the warning", || agent.problems_text().contains(warning));

    // A node needs no default route.
    agent.stop();
    a.namespace.run("ip route del default");
    agent.start();
    agent.reload(|text| text);
    assert!(agent.log().contains("reloaded the configuration"));
    assert_eq!(agent.status().underlay.interface, "eth0");
    assert_eq!(
        agent.query("status")["underlay"]["addresses"][0],
        "192.0.2.1"
    );
}

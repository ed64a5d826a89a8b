//! Tests network policies without Kubernetes. Policies come from manifest files, and pod labels
//! from gossip.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use serde_json::json;

use crate::common::{
    AgentSetup, CLUSTER, Container, Node, Pod, Runtime, Server, TestAgent, Testbed,
    address_echo_server, reaches, wait_for,
};

/// Two nodes that gossip with each other. Each node has its own manifest directory, which initially
/// holds only a network policy.
struct GossipPolicyCluster {
    // Fields drop in this order, because an agent's log is in the testbed's directory.
    agents: [TestAgent; 2],
    /// `web` and `other` on the first node, `db` on the second.
    pods: [Pod; 3],
    _servers: Server,
    _nodes: [Node; 2],
    bed: Testbed,
}

/// Returns a `NetworkPolicy` that allows ingress to `db` from `peer`.
fn db_ingress_policy(peer: &str) -> String {
    format!(
        "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {{name: one, namespace: shop}}\n\
         spec: {{podSelector: {{matchLabels: {{app: db}}}}, ingress: [{{from: [{{{peer}}}]}}]}}\n"
    )
}

/// Returns a node's manifest directory.
fn manifest_dir(bed: &Testbed, node: u8) -> PathBuf {
    bed.directory.path().join(format!("files-{node}"))
}

const FROM_WEB: &str = "podSelector: {matchLabels: {app: web}}";

impl GossipPolicyCluster {
    fn new() -> Self {
        let mut bed = Testbed::new();
        let nodes = [bed.node(1, 1), bed.node(2, 1)];
        let [a, b] = &nodes;
        let pods = [
            bed.pod(a, "web", 2),
            bed.pod(a, "other", 3),
            bed.pod(b, "db", 2),
        ];
        for node in &nodes {
            fs::create_dir(manifest_dir(&bed, node.n)).expect("a directory");
            fs::write(
                manifest_dir(&bed, node.n).join("policy.yaml"),
                db_ingress_policy(FROM_WEB),
            )
            .expect("a file");
        }
        let agent = |node: &Node, peer: u8| {
            let more = format!(
                "{}[kubernetes]\nmanifests = \"{}\"\npolicies = true\n",
                bed.gossip(peer, CLUSTER),
                manifest_dir(&bed, node.n).display()
            );
            let setup = AgentSetup {
                more: &more,
                ..AgentSetup::default()
            };
            bed.agent_with(node, &[], &[], &setup)
        };
        let agents = [agent(a, 2), agent(b, 1)];
        agents[0].await_routes(&[2]);
        agents[1].await_routes(&[1]);
        Self {
            agents,
            _servers: address_echo_server(&pods[2].namespace),
            pods,
            _nodes: nodes,
            bed,
        }
    }

    /// Atomically writes a file in a node's manifest directory.
    fn write_manifest(&self, node: u8, name: &str, text: &str) {
        let file = manifest_dir(&self.bed, node).join(name);
        let new = file.with_extension("new");
        fs::write(&new, text).expect("a file");
        fs::rename(new, file).expect("a file");
    }

    /// Adds a pod with `viaduct pod add`, appending `args` to the command.
    fn add_pod(&self, pod: &Pod, args: &str) {
        let (interface, v4, v6) = (&pod.interface, pod.v4(), pod.v6());
        let add = format!("pod add --interface {interface} --address {v4} --address {v6} {args}");
        self.agent_of(pod).assert_command(&add);
    }

    fn remove_pod(&self, pod: &Pod) {
        let del = format!("pod del {}", pod.interface);
        self.agent_of(pod).assert_command(&del);
    }

    fn agent_of(&self, pod: &Pod) -> &TestAgent {
        &self.agents[usize::from(pod.n) - 1]
    }

    /// Waits until the pods `web` and `other` can or cannot reach the pod `db`, as the two entries
    /// of `wanted` specify in that order.
    fn await_reachability(&self, what: &str, wanted: [bool; 2]) {
        let [web, other, db] = &self.pods;
        wait_for(what, || {
            [web, other].map(|it| reaches(&it.namespace, db)) == wanted
        });
    }
}

#[test]
fn pod_labels_reach_other_nodes_by_gossip() {
    let mut cluster = GossipPolicyCluster::new();
    let [web, other, db] = &cluster.pods;
    cluster.add_pod(db, "--namespace shop --label app=db");
    cluster.add_pod(web, "--namespace shop --label app=web --label tier=front");
    cluster.add_pod(other, "--namespace shop --label app=other");
    cluster.await_reachability("the policy to be enforced", [true, false]);
    // The other node names the denied pod and its labels.
    let why_command = format!("policy why {} {} 8080", other.v4(), db.v4());
    let mut output = String::new();
    // An unknown pod is denied too, so its labels may still be in flight.
    wait_for("the other node to name the denied pod", || {
        output = cluster.agents[1].command(&why_command).1;
        output.starts_with("denied: shop/10.244.1.3")
    });
    assert!(output.contains("app: \"other\""), "{output}");
    // Another pod gets the address.
    cluster.remove_pod(web);
    cluster.add_pod(web, "--namespace shop --label app=other");
    cluster.await_reachability("the address to be another pod's", [false, false]);
    cluster.remove_pod(web);
    cluster.add_pod(web, "");
    cluster.remove_pod(other);
    cluster.add_pod(other, "--namespace shop --label app=web");
    cluster.await_reachability("a pod without labels to be denied", [false, true]);
    // A namespace selector.
    let namespace = "namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: bank}}";
    cluster.write_manifest(2, "policy.yaml", &db_ingress_policy(namespace));
    cluster.remove_pod(web);
    cluster.add_pod(web, "--namespace bank");
    cluster.await_reachability("the namespace selector to match", [true, false]);
    // Gossiped labels survive an agent restart, even while the node that advertised them is down.
    let cache = format!("state/{}.records", cluster.agents[1].name);
    wait_for("the labels to be persisted", || {
        let records = fs::read(cluster.bed.directory.path().join(&cache));
        records.is_ok_and(|bytes| bytes.windows(4).any(|part| part == b"bank"))
    });
    cluster.agents[0].kill();
    cluster.agents[1].kill();
    cluster.agents[1].start();
    cluster.await_reachability("the pods to be known again", [true, false]);
    cluster.agents[0].start();
    let until = Instant::now() + Duration::from_secs(3);
    while Instant::now() < until {
        let [web, _, db] = &cluster.pods;
        assert!(reaches(&web.namespace, db), "its node's start cuts it off");
    }
}

/// A node cannot advertise labels for another node's addresses.
#[test]
fn labels_count_for_a_nodes_own_addresses() {
    let cluster = GossipPolicyCluster::new();
    let [web, other, db] = &cluster.pods;
    cluster.add_pod(db, "--namespace shop --label app=db");
    cluster.add_pod(web, "--namespace shop --label app=web");
    // This address is outside the node's prefixes, and is not delegated to it.
    let claim = "[[pods]]\ninterface = \"veth-other\"\naddresses = [\"10.244.2.9\"]\nmoved = true\n\
                 namespace = \"shop\"\nlabels = { app = \"web\" }\n";
    let has_claim = || {
        let mut interfaces = cluster.agents[0].interfaces().interfaces.into_iter();
        interfaces.any(|it| it.interface.as_deref() == Some("veth-other"))
    };
    cluster.agents[0].reload(|text| text + claim);
    wait_for("the pod to be added", has_claim);
    cluster.await_reachability("the policy to be enforced", [true, false]);
    let (_, output) = cluster.agents[1].command(&format!("policy why 10.244.2.9 {} 8080", db.v4()));
    assert!(output.starts_with("denied: 10.244.2.9 "), "{output}");
    cluster.agents[0].reload(|text| text.replace(claim, ""));
    wait_for("the pod to be removed", || !has_claim());
    // A Pod object in the first node's manifests supplies the labels.
    let object = |app: &str| {
        format!(
            "apiVersion: v1\nkind: Pod\nmetadata: {{name: some, namespace: shop, labels: {{app: {app}}}}}\n\
             spec: {{nodeName: nobody}}\nstatus: {{podIP: 10.244.1.3, podIPs: [{{ip: 10.244.1.3}}, {{ip: 'fd00:10:244:1::3'}}]}}\n"
        )
    };
    let of_node = object("web").replace("nobody", &cluster.agents[0].name);
    cluster.write_manifest(1, "pod.yaml", &of_node);
    cluster.add_pod(other, "");
    cluster.await_reachability("the labels in its node's manifests", [true, true]);
    // The labels from the pod's own node override those in another node's manifests.
    cluster.write_manifest(2, "pod.yaml", &object("web"));
    cluster.write_manifest(1, "pod.yaml", &of_node.replace("app: web", "app: other"));
    cluster.await_reachability("the labels from the pod's own node", [true, false]);
}

/// A container without a Pod object never gets another pod's identity. The policies of the
/// container's Kubernetes namespace still apply.
#[test]
fn container_without_a_pod_object_gets_its_namespace_policies() {
    let mut cluster = GossipPolicyCluster::new();
    let namespaces = cluster.bed.namespaces("c", 2);
    let [web, _, db] = &cluster.pods;
    cluster.add_pod(db, "--namespace shop --label app=db");
    cluster.add_pod(web, "--namespace shop --label app=web");
    let deny_all = "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {name: closed, namespace: bank}\n\
        spec: {podSelector: {}, policyTypes: [Ingress]}\n";
    // A stale Pod object that has the first container's address.
    let former = "apiVersion: v1\nkind: Pod\nmetadata: {name: old, namespace: shop, labels: {app: web}}\n\
        status: {podIP: 10.244.1.20}\n";
    cluster.write_manifest(1, "more.yaml", &format!("{deny_all}---\n{former}"));
    // The second container has the name of an existing pod, but not its labels.
    let containers = [
        ("10.244.1.20", "bank", "job"),
        ("10.244.1.21", "shop", &*web.interface),
    ];
    for (inside, (address, namespace, name)) in namespaces.iter().zip(containers) {
        let runtime = Runtime::new(&cluster.agents[0]).with(json!({
            "capabilities": { "ips": true }, "runtimeConfig": { "ips": [address] },
        }));
        runtime.add(&Container {
            arguments: format!("K8S_POD_NAMESPACE={namespace};K8S_POD_NAME={name}"),
            ..Container::new(inside)
        });
        let why_command = format!("policy why {address} {} 8080", db.v4());
        let denied = format!("denied: {namespace}/{address}");
        wait_for("the other node to know the container", || {
            cluster.agents[1]
                .command(&why_command)
                .1
                .starts_with(&denied)
        });
    }
    cluster.await_reachability("the pod of that name to keep its labels", [true, false]);
    wait_for("the namespace's policy to be enforced", || {
        web.namespace.ping("10.244.1.20", 1, 56) == 0
    });
    assert!(web.namespace.ping("10.244.1.21", 3, 56) > 0);

    // Another Pod object lists the second container's address later.
    let late = former.replace("old", "late").replace("1.20", "1.21");
    cluster.write_manifest(1, "late.yaml", &late);
    let agent = &mut cluster.agents[0];
    agent.kill();
    agent.start();
    for (address, ..) in containers {
        let why_command = format!("policy why {address} {} 8080", db.v4());
        wait_for(&format!("{address} to lack the labels"), || {
            agent.command(&why_command).1.starts_with("denied")
        });
    }
}

#[test]
fn a_refused_moved_address_keeps_its_holders_labels() {
    let mut cluster = GossipPolicyCluster::new();
    let [web, other, db] = &cluster.pods;
    cluster.add_pod(db, "--namespace shop --label app=db");
    cluster.add_pod(web, "--namespace shop --label app=web");
    cluster.add_pod(other, "--namespace shop --label app=other");
    cluster.await_reachability("the policy to be enforced", [true, false]);
    let claim = |pod: &Pod, app: &str| {
        format!(
            "[[pods]]\ninterface = 'as-{app}'\nmoved = true\naddresses = ['{}', '{}']\n\
             namespace = 'shop'\nlabels = {{ app = '{app}' }}\n",
            pod.v4(),
            pod.v6()
        )
    };
    let swapped = claim(web, "other") + &claim(other, "web");
    let why = format!("policy why {} {} 8080", other.v4(), db.v4());
    cluster.agents[1].reload(|text| text + &swapped);
    for restarts in [false, true] {
        let agent = &mut cluster.agents[1];
        if restarts {
            agent.kill();
            agent.start();
        }
        wait_for("the refusal", || {
            agent.problems_text().contains("not delegated")
        });
        cluster.await_reachability("the holders' labels to count", [true, false]);
        let (_, verdict) = cluster.agents[1].command(&why);
        assert!(verdict.starts_with("denied"), "{verdict}");
    }
}

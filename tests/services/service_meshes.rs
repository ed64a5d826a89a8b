//! Tests which pods are left to NAT on packets: meshed pods, annotated pods, and all pods in
//! host-only mode.

use viaduct_api::explain::LbMechanism;

use crate::common::{
    Container, Namespace, PYTHON, Runtime, SERVICE, TestAgent, Topology, addresses,
    probe_addresses, script, wait_for,
};
use crate::diagnostics::explain::explain;

/// A pod of the first node that was added through CNI.
struct CniPod {
    namespace: Namespace,
    address: String,
}

impl CniPod {
    /// Adds the pod `shop/NAME`, whose Pod object has these annotations.
    fn add(cluster: &mut Topology<3>, name: &str, annotations: &str) -> Self {
        let node = cluster.bed.node_name(1);
        let object = format!(
            "apiVersion: v1\nkind: Pod\n\
             metadata: {{name: {name}, namespace: shop, annotations: {{{annotations}}}}}\n\
             spec: {{nodeName: {node}}}\n"
        );
        cluster.bed.manifest(&format!("pod-{name}.yaml"), &object);
        let namespace = cluster.bed.namespace(name);
        let mut container = Container::new(&namespace);
        container.arguments = format!("K8S_POD_NAMESPACE=shop;K8S_POD_NAME={name}");
        let result = Runtime::new(&cluster.agents[0]).add(&container);
        let address = addresses(&result).remove(0);
        Self { namespace, address }
    }

    /// Waits until `viaduct explain` reports that the pod uses DNAT, with an explanation that
    /// contains the text `reason`.
    fn await_dnat(&self, agent: &TestAgent, reason: &str) {
        let request = format!("--from {} --to {} --dport 80", self.address, SERVICE[0]);
        wait_for(reason, || {
            let decision = explain(agent, &request).service.expect("a Service");
            decision.mechanism == LbMechanism::Kernel
                && decision.dnat_reason.is_some_and(|it| it.contains(reason))
        });
    }
}

/// Makes the ClusterIP unroutable, so that only socket load balancing reaches the Service.
fn block_packets(namespace: &Namespace) {
    namespace.run(&format!("ip route add unreachable {}", SERVICE[0]));
}

fn reaches_service(namespace: &Namespace) -> bool {
    probe_addresses(namespace, SERVICE[0], 80).is_some()
}

#[test]
fn a_sidecar_sees_the_service_as_the_original_destination() {
    let mut cluster = Topology::web_service("");
    let plain = CniPod::add(&mut cluster, "plain", "");
    plain.namespace.run(
        "nft add table ip own ; add chain ip own out { type filter hook output priority 0 ; } ; \
         add rule ip own out tcp dport 25 drop",
    );
    block_packets(&plain.namespace);
    let iptables = "-t nat -A OUTPUT -p tcp -j REDIRECT --to-ports 15001";
    let nft = "nft add table ip mesh ; \
        add chain ip mesh out { type nat hook output priority 0 ; } ; \
        add rule ip mesh out meta l4proto tcp";
    for (name, command) in [
        ("redir", format!("{nft} redirect to :15001")),
        ("dnat", format!("{nft} dnat to 127.0.0.1:15001")),
        ("xt", format!("iptables-nft {iptables}")),
        ("legacy", format!("iptables-legacy {iptables}")),
    ] {
        let pod = CniPod::add(&mut cluster, name, "");
        let programs = script("socket_programs.py");
        let mut proxy = pod.namespace.spawn(&format!("{PYTHON} {programs} proxy"));
        assert_eq!(proxy.line(), "ready");
        // The rules come after CNI ADD, as those of an init container do.
        pod.namespace.run(&command);
        wait_for(&format!("the proxy in {name} to see the Service"), || {
            let seen = probe_addresses(&pod.namespace, SERVICE[0], 80);
            seen.is_some_and(|(destination, _)| destination == SERVICE[0])
        });
        pod.await_dnat(&cluster.agents[0], "rules that redirect");
    }
    wait_for("other rules to change nothing", || {
        reaches_service(&plain.namespace)
    });
}

#[test]
fn annotations_and_host_only_mode_leave_pods_to_nat() {
    let mut cluster = Topology::web_service("");
    let assert_dnat = |pod: &CniPod, agent: &TestAgent, reason: &str| {
        pod.await_dnat(agent, reason);
        wait_for("the Service", || reaches_service(&pod.namespace));
        block_packets(&pod.namespace);
        assert!(!reaches_service(&pod.namespace), "{reason}");
    };
    for (name, annotations, reason) in [
        ("istio", "sidecar.istio.io/status: x", "service mesh"),
        ("opted-out", "viaduct/socket-lb: 'false'", "balancing off"),
        ("typo", "viaduct/socket-lb: 'flase'", "invalid"),
    ] {
        let pod = CniPod::add(&mut cluster, name, annotations);
        assert_dnat(&pod, &cluster.agents[0], reason);
    }
    wait_for("the invalid annotation to be reported", || {
        cluster.agents[0].problems_text().contains("Pod shop/typo")
    });

    let plain = CniPod::add(&mut cluster, "plain", "");
    let agent = &mut cluster.agents[0];
    agent.stop();
    agent.edit_config(
        "services = true\n",
        "services = true\nsocket_lb_host_only = true\n",
    );
    agent.start();
    assert_dnat(&plain, agent, "socket_lb_host_only");
    let host = &cluster.nodes[0].namespace;
    block_packets(host);
    wait_for("the host's sockets", || reaches_service(host));
}

//! Tests of `LoadBalancer` addresses on the nodes' LAN.

use std::net::IpAddr;

use crate::common::{Testbed, VtepAnnotation, wait_for};

fn service(name: &str, n: u8, spec: &str) -> String {
    format!(
        "apiVersion: v1\nkind: Service\nmetadata: {{name: {name}, namespace: shop}}\n\
         spec: {{type: LoadBalancer, clusterIP: 10.96.0.{n}, ports: [{{port: 80}}], {spec}}}\n---\n"
    )
}

#[test]
fn only_host_addresses_are_allocated_and_excluded_nodes_are_reported() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let object = bed.dual_stack_node(1, VtepAnnotation::Viaduct);
    bed.manifest("nodes.yaml", &object);
    let services = service("one", 1, "") + &service("two", 2, "");
    bed.manifest("services.yaml", &services);
    let keys = "services = true\n[load_balancer]\n[[load_balancer.pools]]\nname = \"lan\"\n\
        addresses = [\"192.0.2.0\", \"192.0.2.100\", \"192.0.2.255\"]\n";
    let agent = bed.service_agent_with(&node, &[], keys);
    wait_for("one Service to lack an address", || {
        agent.problems_text().contains("pool lan is exhausted")
    });
    let announced = || agent.status().load_balancer.expect("it is on").announced;
    wait_for("the only usable address to be announced", || {
        announced() == [IpAddr::from([192, 0, 2, 100])]
    });

    let label = "node.kubernetes.io/exclude-from-external-load-balancers";
    let labels = format!("metadata:\n  labels: {{{label}: ''}}\n");
    bed.manifest("nodes.yaml", &object.replace("metadata:\n", &labels));
    wait_for("the label to be reported", || {
        agent.problems_text().contains(label) && announced().is_empty()
    });
    let ignoring = "[load_balancer]\nignore_exclude_label = true\n";
    agent.reload(|text| text.replace("[load_balancer]\n", ignoring));
    wait_for("the label to be ignored", || {
        !agent.problems_text().contains(label) && announced().len() == 1
    });
}

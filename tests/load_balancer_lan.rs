//! Tests of `LoadBalancer` addresses on the nodes' LAN.

use crate::common::{Testbed, VtepAnnotation, wait_for};

fn service(name: &str, n: u8, spec: &str) -> String {
    format!(
        "apiVersion: v1\nkind: Service\nmetadata: {{name: {name}, namespace: shop}}\n\
         spec: {{type: LoadBalancer, clusterIP: 10.96.0.{n}, ports: [{{port: 80}}], {spec}}}\n---\n"
    )
}

#[test]
fn a_pool_skips_the_network_and_broadcast_addresses() {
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
    wait_for("the only usable address to be announced", || {
        let balancer = agent.status().load_balancer.expect("a load balancer");
        balancer.announced == [std::net::IpAddr::from([192, 0, 2, 100])]
    });
}

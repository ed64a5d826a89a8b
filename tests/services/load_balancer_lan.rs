//! Tests of `LoadBalancer` addresses on the nodes' LAN.

use std::net::IpAddr;

use crate::common::{RequestStream, TestAgent, Testbed, VtepAnnotation, wait_for};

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

/// Checks that another node replies to ARP and NDP for the load-balancer IPs of a stopped agent,
/// using the stopped node's MAC. Without gossip, no other node takes over the IPs, so the stopped
/// node keeps the IPs and their connections. Every broadcast ARP request during the restart must
/// get a reply.
#[test]
fn another_node_answers_for_a_stopped_agent() {
    let mut bed = Testbed::new();
    let nodes = [bed.node(1, 1), bed.node(2, 1)];
    let client = bed.node(50, 1).namespace;
    let objects = [1, 2].map(|n| bed.dual_stack_node(n, VtepAnnotation::Viaduct));
    bed.manifest("nodes.yaml", &objects.join("---\n"));
    let spec = "clusterIPs: [10.96.0.1, 'fd00:96::1']";
    bed.manifest("services.yaml", &service("web", 1, spec));
    let keys = "services = true\n[load_balancer]\n[[load_balancer.pools]]\nname = \"lan\"\n\
        addresses = [\"192.0.2.100\", \"fd00:99::100\"]\n";
    let mut agents = nodes
        .each_ref()
        .map(|it| bed.service_agent_with(it, &[], keys));
    let balancer = |agent: &TestAgent| agent.status().load_balancer.expect("it is on");
    for (address, probe) in [
        ("192.0.2.100", "arping -b -c 1 -w 1 -I eth0 192.0.2.100"),
        ("fd00:99::100", "ndisc6 -1 -r 1 -w 1000 fd00:99::100 eth0"),
    ] {
        let address: IpAddr = address.parse().expect("an address");
        let has_ip = |agent: &TestAgent| balancer(agent).announced.contains(&address);
        wait_for("both nodes to know their roles", || {
            agents.iter().all(|it| balancer(it).services == 1) && agents.iter().any(has_ip)
        });
        // The responder threads open their sockets after the status shows the roles.
        wait_for("both nodes to listen for ARP and NDP", || {
            nodes.iter().all(|node| {
                let sockets = node.namespace.run("cat /proc/net/packet");
                sockets.contains(" 0806 ") && sockets.contains(" 86dd ")
            })
        });
        let elected = agents.iter().position(has_ip).expect("a node");
        let mac = nodes[elected].namespace.mac("eth0");
        let resolves = || {
            let mut words = probe.split(' ');
            let mut command = client.command(words.next().expect("a program"));
            let output = command.args(words).output().expect("it runs");
            String::from_utf8_lossy(&output.stdout)
                .to_lowercase()
                .contains(mac.trim())
        };
        wait_for("a reply", resolves);
        let mut stream = address
            .is_ipv4()
            .then(|| RequestStream::arp(&client, &address.to_string(), &mac));
        let mut assert_no_loss = |when: &str| {
            if let Some(stream) = &mut stream {
                stream.assert_no_loss(when);
            }
        };
        agents[elected].stop();
        wait_for("a reply with the stopped node's MAC", resolves);
        assert_no_loss("after the stop");
        agents[elected].start();
        wait_for("the IP to be announced again", || has_ip(&agents[elected]));
        assert_no_loss("after the start");
    }
}

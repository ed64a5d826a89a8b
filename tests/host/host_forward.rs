//! Tests hosts whose `FORWARD` chain has the policy `DROP`, as Docker and ufw set it.

use crate::common::{
    AgentSetup, Namespace, SERVICE, SHORT_TIMERS, Testbed, Topology, address_echo_server,
    probe_addresses, wait_for,
};

const RULE: &str = "viaduct-pod-traffic";
const IPTABLES: [&str; 2] = ["iptables-nft", "ip6tables-nft"];
const OUTSIDE: [&str; 2] = ["192.0.2.50", "fd00:99::50"];

fn connects(from: &Namespace, to: &str, port: u16) -> bool {
    probe_addresses(from, to, port).is_some()
}

fn forward_rules(host: &Namespace, iptables: &str) -> Vec<String> {
    let saved = host.run(&format!("{iptables}-save"));
    let rules = saved.lines().filter(|it| it.starts_with("-A FORWARD"));
    rules.map(str::to_owned).collect()
}

fn route_pods(outside: &Namespace) {
    outside.run("ip route add 10.244.1.0/24 via 192.0.2.1");
    outside.run("ip route add fd00:10:244:1::/64 via fd00:99::1");
}

#[test]
fn only_pod_traffic_passes_a_drop_policy() {
    let mut cluster = Topology::web_service("type: NodePort, ");
    let host = cluster.nodes[0].namespace.clone();
    let (app, outside) = (cluster.pods[0].namespace.clone(), cluster.outside.clone());
    let _server = address_echo_server(&outside);
    route_pods(&outside);
    for iptables in IPTABLES {
        host.run(&format!("{iptables} -P FORWARD DROP"));
    }
    for to in OUTSIDE {
        wait_for("the outside", || connects(&app, to, 8080));
    }
    for backend in &cluster.pods[1..] {
        cluster.set_backends(&[backend]);
        for (from, to, port) in [(&outside, "192.0.2.1", 30080), (&app, SERVICE[0], 80)] {
            wait_for("the Service", || {
                probe_addresses(from, to, port).is_some_and(|it| it.0 == backend.v4())
            });
        }
    }
    assert!(!connects(&outside, &cluster.pods[1].v4(), 8080), "no DNAT");
    // Another program's DNAT of the node's address stays subject to the policy.
    host.run("iptables-nft -t nat -A PREROUTING -p tcp --dport 2222 -j DNAT --to 192.0.2.2:8080");
    host.run("iptables-nft -t nat -A POSTROUTING -p tcp -d 192.0.2.2 -j MASQUERADE");
    let _host_server = address_echo_server(&cluster.nodes[1].namespace);
    assert!(!connects(&outside, "192.0.2.1", 2222));
    cluster.set_endpoints(&[(["192.0.2.2".to_owned(), "fd00:99::2".to_owned()], 2)]);
    wait_for("a backend in the host's network", || {
        probe_addresses(&outside, "192.0.2.1", 30080).is_some_and(|it| it.0 == "192.0.2.2")
    });
    assert!(!cluster.agents[0].problems_text().contains("firewall"));

    // A rule that the administrator appends later still comes first.
    host.run("iptables-nft -A FORWARD -d 192.0.2.50 -j DROP");
    wait_for(
        "the rule to move",
        || matches!(&forward_rules(&host, IPTABLES[0])[..], [_, last] if last.contains(RULE)),
    );
    assert!(!connects(&app, OUTSIDE[0], 8080));
    host.run("iptables-nft -D FORWARD -d 192.0.2.50 -j DROP");

    let agent = &mut cluster.agents[0];
    let has_rule = || IPTABLES.map(|it| !forward_rules(&host, it).is_empty());
    agent.stop();
    assert!(connects(&app, OUTSIDE[0], 8080), "without the agent");
    agent.edit_config(
        "[kernel_fallback]",
        "[kernel_fallback]\naccept_forward = false",
    );
    agent.start();
    assert_eq!(has_rule(), [false; 2]);
    wait_for("the problem", || {
        agent
            .problems_text()
            .contains("pods' connections to the outside")
    });
    agent.stop();
    agent.edit_config("accept_forward = false", "");
    agent.start();
    assert_eq!(has_rule(), [true; 2]);
    agent.stop();
    agent.cleanup();
    assert_eq!(has_rule(), [false; 2]);
}

#[test]
fn status_gives_the_command_for_tables_that_the_agent_cannot_change() {
    let mut bed = Testbed::new();
    let (node, outside) = (bed.node(1, 1), bed.node(50, 1).namespace);
    let (web, host) = (bed.pod(&node, "web", 2), &node.namespace);
    let _server = address_echo_server(&outside);
    route_pods(&outside);
    host.run("iptables-legacy -P FORWARD DROP");
    host.run("nft add table ip own");
    host.run(
        "nft add chain ip own through { type filter hook forward priority 0 ; policy drop ; }",
    );
    let setup = AgentSetup {
        environment: SHORT_TIMERS,
        ..AgentSetup::default()
    };
    let agent = bed.agent_with(&node, &[&web], &[], &setup);
    for program in ["iptables-legacy", "nft"] {
        assert!(!connects(&web.namespace, OUTSIDE[0], 8080), "{program}");
        let mut command = None;
        wait_for(program, || {
            let problems = agent.status().problems;
            let mut commands = problems
                .iter()
                .filter_map(|it| it.text.split_once("with: "));
            command = commands
                .find(|it| it.1.starts_with(program))
                .map(|it| it.1.to_owned());
            command.is_some()
        });
        host.run(&command.expect("a command"));
    }
    assert!(connects(&web.namespace, OUTSIDE[0], 8080));
    wait_for("the problems to clear", || agent.problems_text() == "[]");
}

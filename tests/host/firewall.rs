//! Tests of the agent's nftables table: non-blocking writes, incremental updates and drift repair.

use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::json;
use viaduct_api::status::KernelFallback;

use crate::common::nftables::{lock_table, path_with_fake_nft, rewrites};
use crate::common::{
    self, AgentSetup, Container, Node, Runtime, TestAgent, Testbed, VtepAnnotation, needs,
    vtep_mac, wait_for,
};

/// Returns the nftables set element that pairs the `web` pod's interface with its MAC.
fn mac_of_web(agent: &TestAgent) -> String {
    let mac = agent.interface("veth-web").mac.expect("the pod is up");
    format!("\"veth-web\" . {mac}")
}

/// Starts an agent with the pod `web` and a route to a node that does not exist.
fn start_agent(bed: &mut Testbed, environment: &[(&str, &str)]) -> (Node, TestAgent) {
    let node = bed.node(1, 1);
    let web = bed.pod(&node, "web", 2);
    let setup = AgentSetup {
        workers: common::LONG_HEARTBEAT,
        environment,
        ..AgentSetup::default()
    };
    let agent = bed.agent_with(&node, &[&web], &[(2, &vtep_mac(2))], &setup);
    (node, agent)
}

/// Waits for the result of the agent's next listing of the host's firewall. Between listings, the
/// agent pauses for twenty times as long as the previous listing took. After a slow listing, that
/// pause would exceed the timeout of [`wait_for`].
fn wait_for_listing(what: &str, mut ready: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(330);
    while !ready() {
        assert!(Instant::now() < deadline, "timed out: {what}");
        sleep(Duration::from_millis(100));
    }
}

fn kernel_fallback(agent: &TestAgent) -> KernelFallback {
    agent.status().kernel_fallback.expect("the kernel fallback")
}

fn has_fallback_problem(agent: &TestAgent, text: &str) -> bool {
    let problems = kernel_fallback(agent).problems;
    problems.iter().any(|it| it.contains(text))
}

fn assert_success((done, output): (bool, String)) {
    assert!(done, "{output}");
}

#[test]
fn updates_proceed_while_nft_listing_blocks() {
    let mut bed = Testbed::new();
    // This `nft` blocks until the testbed's directory is removed.
    let called = bed.directory.path().join("called");
    let file = called.display();
    let script = format!("touch {file}; while [ -e {file} ]; do sleep 0.5; done");
    let path = path_with_fake_nft(&bed, &script);
    let (node, agent) = start_agent(&mut bed, &[("PATH", &path)]);
    wait_for("a listing to be under way", || called.exists());
    let app = bed.pod(&node, "app", 3);
    for _ in 0..5 {
        let (interface, address) = (&app.interface, app.v4());
        assert_success(agent.command(&format!(
            "pod add --interface {interface} --address {address}"
        )));
        assert_eq!(node.namespace.ping(&address, 1, 56), 1, "by the kernel");
        assert_success(agent.command(&format!("pod del {interface}")));
    }
    // A route to a new node also reaches the kernel while the listing is blocked.
    assert_success(agent.command(&format!(
        "route add 10.244.9.0/24 --vtep 192.0.2.9 --vtep-mac {}",
        vtep_mac(9)
    )));
    wait_for("the route to the new node", || {
        node.namespace.run("ip route").contains("10.244.9.0/24")
    });
    node.namespace
        .run("nft add chain inet viaduct foreign_chain");
    wait_for("the foreign chain to be removed", || {
        let table = node.namespace.run("nft list table inet viaduct");
        !table.contains("foreign_chain")
    });
}

/// Checks that `nft` can list the agent's table when Services are enabled. Some rulesets crash
/// `nft` 1.0.6 when they are listed.
#[test]
fn table_with_services_can_be_listed() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    bed.manifest(
        "node.yaml",
        &bed.dual_stack_node(1, VtepAnnotation::Viaduct),
    );
    let mut agent = bed.service_agent(&node, &[]);
    let host = &node.namespace;
    let table = || host.run("nft list table inet viaduct");
    wait_for("services", || table().contains("chain services"));
    host.run("nft add chain inet viaduct foreign_chain");
    wait_for("the foreign chain to be removed", || {
        !table().contains("foreign_chain")
    });
    agent.stop();
    agent.cleanup();
    assert_eq!(host.run("nft list tables"), "");
}

#[test]
fn pod_and_node_changes_update_only_set_elements() {
    let mut bed = Testbed::new();
    let (node, agent) = start_agent(&mut bed, &[]);
    let app = bed.pod(&node, "app", 3);
    // The pods' MACs are added after the table is created.
    let table = || node.namespace.run("nft list table inet viaduct");
    let element = mac_of_web(&agent);
    wait_for("the MAC of the first pod", || table().contains(&element));
    // This listing has no set elements. A table, set, chain or rule that is written again gets a
    // new handle.
    let outline = || node.namespace.run("nft --handle -s -t list ruleset");
    let before = outline();
    let (interface, address) = (&app.interface, app.v4());
    assert_success(agent.command(&format!(
        "pod add --interface {interface} --address {address}"
    )));
    for n in 10..60 {
        assert_success(agent.command(&format!(
            "route add 10.244.{n}.0/24 --vtep 192.0.2.{n} --vtep-mac {}",
            vtep_mac(n)
        )));
    }
    wait_for("the last node's sources", || {
        table().contains("192.0.2.59 . ")
    });
    assert_success(agent.command("route del 10.244.10.0/24"));
    wait_for("a node's sources to go", || {
        !table().contains("192.0.2.10 . ")
    });
    assert_eq!(outline(), before);
}

#[test]
fn external_table_changes_are_repaired() {
    let mut bed = Testbed::new();
    let (node, agent) = start_agent(&mut bed, &[]);
    let table = || node.namespace.run("nft -s list table inet viaduct");
    let element = mac_of_web(&agent);
    wait_for("the MAC of the pod", || table().contains(&element));
    let intact = table();
    for tampering in [
        "delete element inet viaduct pods_ip { \"veth-web\" . 10.244.1.2 }",
        "add element inet viaduct pods_ip { \"veth-web\" . 10.244.1.77 }",
        "delete element inet viaduct ports { \"veth-web\" }",
        "flush set inet viaduct nodes_ip",
        "add rule inet viaduct tunnels accept",
        "insert rule inet viaduct guard accept",
        "flush ruleset",
    ] {
        let before = rewrites(&agent);
        let mut nft = node.namespace.command("nft");
        common::run_ok(nft.arg(tampering));
        wait_for(tampering, || rewrites(&agent) > before);
        wait_for(tampering, || {
            let listing = node
                .namespace
                .command("nft")
                .args(["-s", "list", "table", "inet", "viaduct"])
                .output()
                .expect("nft runs");
            String::from_utf8_lossy(&listing.stdout) == intact
        });
    }
    for event in ["changed", "removed"] {
        let line = format!("the nftables table was {event} by another program");
        assert!(agent.log().contains(&line), "{line}");
    }
    // Changes to other tables cause no rewrite, even if a table of another family has the name.
    let before = rewrites(&agent);
    for other in ["inet other", "ip viaduct"] {
        node.namespace.run(&format!("nft add table {other}"));
        node.namespace.run(&format!("nft add chain {other} guard"));
        node.namespace.run(&format!("nft delete table {other}"));
    }
    agent.assert_command(&format!(
        "route add 10.244.9.0/24 --vtep 192.0.2.9 --vtep-mac {}",
        vtep_mac(9)
    ));
    wait_for("a later update", || table().contains("192.0.2.9 . "));
    assert_eq!(rewrites(&agent), before);
    assert!(agent.status().ready);
}

/// Without an underlay interface, each sync pass ends before it reaches the table.
#[test]
fn the_table_is_repaired_while_the_underlay_is_missing() {
    let mut bed = Testbed::new();
    let (node, agent) = start_agent(&mut bed, &[]);
    node.namespace.run("ip link delete eth0");
    wait_for("the missing underlay to be reported", || {
        has_fallback_problem(&agent, "underlay interface eth0 does not exist")
    });
    node.namespace.run("nft flush ruleset");
    wait_for("the table", || {
        node.namespace.run("nft list tables").contains("viaduct")
    });
}

#[test]
fn vxlan_packets_bypass_conntrack() {
    for over_v6 in [false, true] {
        let peers: &[u8] = if over_v6 { &[1, 2] } else { &[] };
        let mut pair = common::NodePair::new(&AgentSetup {
            over_v6: peers,
            ..AgentSetup::default()
        });
        pair.agents.iter_mut().for_each(TestAgent::stop);
        let [web, far] = &pair.pods;
        // Each flow gets its own outer UDP source port.
        let send = format!(
            "import socket\nfor i in range(200):\n \
             socket.socket(socket.AF_INET, socket.SOCK_DGRAM).sendto(b'x', ('{}', 20000 + i))",
            far.v4()
        );
        common::run_ok(web.namespace.command(common::PYTHON).args(["-c", &send]));
        assert_eq!(web.namespace.ping(&far.v4(), 3, 56), 3);
        let [a, b] = &pair.nodes;
        assert_eq!(a.namespace.ping("192.0.2.2", 1, 56), 1);
        for node in [a, b] {
            let tracked = node.namespace.run("cat /proc/net/nf_conntrack");
            assert!(tracked.contains("icmp"), "it does track: {tracked}");
            assert!(!tracked.contains("dport=8472"), "{tracked}");
        }
    }
}

/// The eBPF programs mark VXLAN packets for the firewall. The mark must be cleared on decapsulated
/// packets for the host, because other firewall rules might use any mark bit. That happens at
/// `raw`.
#[test]
fn decapsulated_packets_have_no_mark() {
    let pair = common::NodePair::new(&AgentSetup::default());
    let host = &pair.nodes[0].namespace;
    let mut nft = host.command("nft");
    common::run_ok(nft.arg(
        "add table inet seen; add chain inet seen in { type filter hook prerouting priority -299; }; \
         add rule inet seen in iifname \"viaduct*\" meta mark 0 counter accept; \
         add rule inet seen in iifname \"viaduct*\" counter accept",
    ));
    for to in [pair.pods[1].v4(), pair.pods[1].v6()] {
        assert_eq!(host.ping(&to, 3, 56), 3);
    }
    let rules = host.run("nft list chain inet seen in");
    let counters = rules.split("counter packets ").skip(1);
    let packets = counters.map(|it| it.split(' ').next().and_then(|it| it.parse().ok()));
    let packets: Vec<Option<u32>> = packets.collect();
    assert!(packets[0] >= Some(6) && packets[1] == Some(0), "{rules}");
}

/// The agent reports host firewall rules that would block either of its datapaths, even while the
/// workers still forward all pod traffic. Each report clears when the blocking rule is removed.
#[test]
fn blocking_host_rules_are_reported_early() {
    let pair = common::NodePair::new(&AgentSetup {
        environment: common::SHORT_TIMERS,
        ..AgentSetup::default()
    });
    let [agent, _] = &pair.agents;
    let host = &pair.nodes[0].namespace;
    let await_problem = |part: &str| {
        wait_for_listing(part, || has_fallback_problem(agent, part));
    };
    let rules = |text: &str| {
        let mut nft = host.command("nft");
        common::run_ok(nft.arg(text));
    };
    rules(
        "add table inet fw; add chain inet fw in { type filter hook input priority 0; policy drop; }; \
         add rule inet fw in ct state established accept; add rule inet fw in iif lo accept; \
         add rule inet fw in udp dport 7946 accept; add rule inet fw in meta l4proto { icmp, ipv6-icmp } accept",
    );
    await_problem(
        "firewall chain inet fw in drops other nodes' tunnel packets (UDP port 8472 on eth0)",
    );
    let [web, far] = &pair.pods;
    assert_eq!(web.namespace.ping(&far.v4(), 3, 56), 3, "by workers");
    assert_eq!(host.ping(&far.v4(), 1, 56), 0, "the host, by the kernel");
    rules("add rule inet fw in udp dport 8472 accept");
    wait_for_listing("the problem to clear", || {
        kernel_fallback(agent).problems.is_empty()
    });
    assert_eq!(host.ping(&far.v4(), 3, 56), 3);
    for (rule, part) in [
        (
            "chain inet fw out { type filter hook output priority 0; policy drop; }",
            "inet fw out drops this node's tunnel",
        ),
        (
            "chain inet fw pre { type filter hook prerouting priority -300; policy drop; }",
            "inet fw pre drops other nodes' tunnel",
        ),
        (
            "chain inet fw through { type filter hook forward priority 0; policy drop; }",
            "inet fw through drops packets between pods",
        ),
    ] {
        rules(&format!("add {rule}"));
        await_problem(part);
        let name = rule.split(" {").next().expect("a name");
        rules(&format!("delete {name}"));
    }
    rules(
        "add chain inet fw through { type filter hook forward priority 0; }; \
         add rule inet fw through ip saddr 10.244.1.2 ip daddr 10.244.2.2 drop",
    );
    wait_for_listing("a note", || {
        let notes = kernel_fallback(agent).notes;
        notes
            .iter()
            .any(|it| it.contains("the workers forward them"))
    });
    assert_eq!(web.namespace.ping(&far.v4(), 3, 56), 3, "by workers");
    let (_, output) = agent.command("status");
    assert!(output.contains("inet fw through"), "text: {output}");
}

/// Checks that the agent reports iptables-legacy rules that block its traffic. Those rules are in
/// separate tables, which `nft` does not list.
#[test]
fn blocking_iptables_legacy_rules_are_reported() {
    let pair = common::NodePair::new(&AgentSetup {
        environment: common::SHORT_TIMERS,
        ..AgentSetup::default()
    });
    let [agent, _] = &pair.agents;
    let host = &pair.nodes[0].namespace;
    let mut iptables = host.command("iptables-legacy");
    let rule = "-A INPUT -p udp --dport 8472 -j DROP";
    let added = iptables.args(rule.split(' ')).output();
    let is_supported = added.is_ok_and(|output| output.status.success());
    needs::that(is_supported, "a kernel with legacy iptables");
    // The change causes no netlink event, so only the periodic check finds it.
    let problem = "ip filter (iptables-legacy) INPUT drops other nodes' tunnel packets";
    wait_for_listing("the rule to be reported", || {
        has_fallback_problem(agent, problem)
    });
}

#[test]
fn an_unwritable_table_is_reported() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let web = bed.pod(&node, "web", 2);
    let _lock = lock_table(&node.namespace);
    let agent = bed.agent_with(&node, &[&web], &[], &AgentSetup::default());
    assert!(!agent.status().ready);
    let problems = agent.problems_text();
    for expected in [
        "cannot write the nftables table",
        "Operation not permitted",
        "does not drop spoofed packets",
    ] {
        assert!(problems.contains(expected), "{expected}: {problems}");
    }
    assert_eq!(
        web.namespace.ping("169.254.1.1", 1, 56),
        1,
        "the pod reaches its gateway"
    );
    // Without firewall rules, `route_localnet` must stay off so that no pod reaches the host's
    // 127.0.0.1.
    let inside = bed.namespace("c");
    let mapping = json!({ "hostPort": 8080, "containerPort": 80, "protocol": "tcp" });
    let runtime = Runtime::new(&agent);
    let result = runtime
        .with(json!({ "runtimeConfig": { "portMappings": [mapping] } }))
        .add(&Container::new(&inside));
    let interface = result["interfaces"][0]["name"].as_str().expect("a name");
    let setting = format!("sysctl -n net.ipv4.conf.{interface}.route_localnet");
    assert_eq!(node.namespace.run(&setting).trim(), "0");
}

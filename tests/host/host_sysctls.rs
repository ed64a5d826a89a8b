//! Tests of host sysctls that conflict with the agent's needs. The agent overrides those that it
//! can. It reports each remaining sysctl with the command that fixes it.

use crate::common::{
    AgentSetup, Container, NodePair, PYTHON, Runtime, SHORT_TIMERS, TestAgent, Testbed, wait_for,
};

const CONFLICTING_SYSCTLS: &str = "sysctl -qw net.ipv4.conf.all.rp_filter=1 net.ipv4.conf.default.rp_filter=1 \
                    net.ipv4.conf.all.arp_ignore=2 net.ipv4.conf.all.arp_announce=2 \
                    net.ipv4.conf.all.arp_filter=1 net.ipv4.conf.all.proxy_arp=1 \
                    net.ipv6.conf.default.disable_ipv6=1 net.ipv4.conf.all.send_redirects=1 \
                    net.ipv4.ip_forward=0 net.ipv6.conf.all.forwarding=0";

fn fallback_problems(agent: &TestAgent) -> Vec<String> {
    let fallback = agent.status().kernel_fallback;
    fallback.expect("the kernel fallback").problems
}

/// Asserts pod-to-pod, host-to-pod and pod-to-host connectivity over IPv4 and IPv6.
fn assert_full_connectivity(pair: &NodePair, when: &str) {
    let [web, far] = &pair.pods;
    let [a, _] = &pair.nodes;
    web.namespace.run("ip neighbour flush dev eth0");
    a.namespace.run("ip neighbour flush dev veth-web");
    for address in [far.v4(), far.v6()] {
        assert_eq!(web.namespace.ping(&address, 3, 56), 3, "{address}, {when}");
        assert_eq!(
            a.namespace.ping(&address, 3, 56),
            3,
            "host to {address}, {when}"
        );
    }
    for address in [web.v4(), web.v6()] {
        assert_eq!(a.namespace.ping(&address, 3, 56), 3, "{address}, {when}");
    }
    for address in ["10.244.1.0", "fd00:10:244:1::"] {
        assert_eq!(web.namespace.ping(address, 3, 56), 3, "{address}, {when}");
    }
}

#[test]
fn agent_overrides_conflicting_sysctls() {
    let mut pair = NodePair::with_queues(&AgentSetup::default(), 1, 1, |node| {
        node.namespace.run(CONFLICTING_SYSCTLS);
    });
    assert_eq!(fallback_problems(&pair.agents[0]), [""; 0]);
    assert_full_connectivity(&pair, "by workers");
    // The periodic check finds sysctls that change while the agent runs.
    pair.nodes[0]
        .namespace
        .run("sysctl -qw net.ipv4.conf.veth-web.arp_ignore=0 net.ipv4.conf.viaduct/1.rp_filter=1");
    wait_for("the sysctls to be restored", || {
        let now = pair.nodes[0]
            .namespace
            .run("sysctl -n net.ipv4.conf.veth-web.arp_ignore net.ipv4.conf.viaduct/1.rp_filter");
        now.split_whitespace().eq(["3", "2"])
    });
    pair.agents.iter_mut().for_each(TestAgent::stop);
    assert_full_connectivity(&pair, "by the kernel");
    // The agent logs one line per batch of sysctls.
    let log = pair.agents[0].log();
    assert!(log.matches("set sysctls").count() <= 3, "{log}");
    pair.agents[0].cleanup();
    let node = &pair.nodes[0].namespace;
    let after = node.run("sysctl -n net.ipv4.conf.veth-web.arp_ignore");
    assert_eq!(after.trim(), "0", "restored");
}

/// The agent can use sysctls mounted at another path, because an unprivileged container has
/// `/proc/sys` mounted read-only.
#[test]
fn sysctls_can_be_mounted_at_another_path() {
    let mut pair = NodePair::with_queues(&AgentSetup::default(), 1, 1, |_| {});
    let agent = &mut pair.agents[0];
    let host = &pair.nodes[0].namespace;
    agent.stop();
    let mount_point = agent.directory.join("settings").display().to_string();
    agent.mount(&format!(
        "mkdir {mount_point}\nmount --bind /proc/sys/net {mount_point}\n\
         mount --bind /proc/sys /proc/sys\nmount -o remount,ro,bind /proc/sys"
    ));
    host.run("sysctl -qw net.ipv4.conf.veth-web.proxy_arp=0");
    agent.start();
    wait_for("the sysctls to be set", || {
        let now = host.run("sysctl -n net.ipv4.conf.veth-web.proxy_arp");
        now.trim() == "1"
    });
    assert_eq!(fallback_problems(agent), [""; 0]);
    assert_full_connectivity(&pair, "with sysctls at another path");
}

#[test]
fn host_wide_sysctl_conflicts_are_reported_with_fix() {
    let setup = AgentSetup {
        environment: SHORT_TIMERS,
        ..AgentSetup::default()
    };
    let pair = NodePair::with_queues(&setup, 1, 1, |node| {
        node.namespace
            .run("sysctl -qw net.ipv4.conf.all.arp_ignore=8");
        node.namespace.run(&format!(
            "ip neighbour add 192.0.2.{} lladdr 02:00:00:00:09:09 dev eth0 nud permanent",
            3 - node.n
        ));
    });
    let [agent, _] = &pair.agents;
    let host = &pair.nodes[0].namespace;
    wait_for("the ARP sysctl to be reported", || {
        let fix = "sysctl -w net.ipv4.conf.all.arp_ignore=1";
        fallback_problems(agent).iter().any(|it| it.contains(fix))
    });
    host.run("sysctl -qw net.ipv4.conf.all.arp_ignore=0 net.ipv6.conf.all.disable_ipv6=1");
    // Each cause is reported once, not once per pod or address.
    wait_for("disabled IPv6 to be reported", || {
        let problems = fallback_problems(agent);
        let count = |text: &str| problems.iter().filter(|it| it.contains(text)).count();
        count("IPv6") == 1 && count("arp_ignore") == 0 && count("fe80::1") == 0
    });
    host.run("sysctl -qw net.ipv6.conf.all.disable_ipv6=0");
    wait_for("the problems to clear", || {
        fallback_problems(agent).is_empty()
    });
    let addresses = host.run("ip -6 address show dev veth-web");
    assert!(addresses.contains("fe80::1/64"), "{addresses}");
}

/// Sends one router advertisement (RFC 4861, section 4.2) on the interface that is its argument.
const ADVERTISE: &str = "import socket, struct, sys
s = socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6)
s.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
s.sendto(struct.pack('!BBHBBHII', 134, 0, 0, 64, 0, 1800, 0, 0), ('ff02::1', 0, 0, socket.if_nametoindex(sys.argv[1])))
";

/// Enabling IPv6 forwarding on any interface makes the kernel delete these routes on all of them.
#[test]
fn default_routes_from_router_advertisements_survive() {
    let mut bed = Testbed::new();
    let (node, router) = (bed.node(1, 1), bed.node(50, 1).namespace);
    let host = &node.namespace;
    host.run(&format!(
        "ip link add eth1 up type veth peer name eth1 netns {}",
        router.name
    ));
    router.run("ip link set eth1 up");
    let count = || {
        host.run("ip -6 route show default proto ra")
            .lines()
            .count()
    };
    let advertise = || {
        wait_for("two default routes", || {
            for interface in ["eth0", "eth1"] {
                let sent = router
                    .command(PYTHON)
                    .args(["-c", ADVERTISE, interface])
                    .output();
                sent.expect("Python runs");
            }
            count() == 2
        });
    };
    advertise();
    let mut agent = bed.agent(&node, &[], &[], "");
    assert_eq!(count(), 2, "after the start");
    Runtime::new(&agent).add(&Container::new(&bed.namespace("c")));
    assert_eq!(count(), 2, "after a new pod");
    // Both interfaces still accept advertisements.
    host.run("ip -6 route flush default");
    advertise();
    agent.stop();
    agent.cleanup();
    assert_eq!(count(), 2, "after cleanup");
}

//! Tests the kernel fallback: the traffic that it always forwards, and how the agent sets up,
//! repairs and removes the fallback's kernel state.

use crate::common::{
    self, AgentSetup, LONG_HEARTBEAT, Node, NodePair, Pod, Testbed, vtep_mac, wait_for,
};

#[test]
fn host_traffic_takes_the_kernel_fallback() {
    let pair = NodePair::new(&AgentSetup {
        workers: LONG_HEARTBEAT,
        ..AgentSetup::default()
    });
    let [a, b] = &pair.nodes;
    let [web, far] = &pair.pods;
    let [ra, rb] = &pair.agents;
    for (near, remote, overlay) in [
        (web.v4(), far.v4(), "10.244.2.0"),
        (web.v6(), far.v6(), "fd00:10:244:2::"),
    ] {
        let [sent, _] = a.namespace.device_packets("viaduct.1");
        assert_eq!(a.namespace.ping(&remote, 5, 56), 5, "host to {remote}");
        assert!(
            a.namespace.device_packets("viaduct.1")[0] >= sent + 5,
            "by its kernel"
        );
        assert!(rb.traffic("veth-web").tx_packets >= 5, "to a worker there");

        let [_, received] = b.namespace.device_packets("viaduct.1");
        assert_eq!(web.namespace.ping(overlay, 5, 56), 5, "pod to {overlay}");
        assert!(
            b.namespace.device_packets("viaduct.1")[1] >= received + 5,
            "the other node's kernel got them"
        );
        let workers = ra.traffic("veth-web").tx_packets;
        assert_eq!(a.namespace.ping(&near, 5, 56), 5, "host to its own pod");
        assert_eq!(ra.traffic("veth-web").tx_packets, workers, "no worker");
    }
    let workers = ra.traffic("veth-web").rx_packets;
    assert_eq!(web.namespace.ping("192.0.2.1", 5, 56), 5, "to its node");
    assert_eq!(web.namespace.ping("10.244.1.0", 5, 56), 5, "to its node");
    assert_eq!(
        web.namespace.ping("192.0.2.2", 5, 56),
        5,
        "to the other node, which replies over VXLAN"
    );
    assert_eq!(ra.traffic("veth-web").rx_packets, workers, "no worker");
    assert_eq!(ra.interface("underlay").drops, 0);
    far.namespace.run("ip route get 10.244.1.2");
    web.tcp(far, &far.v4(), 100_000);
    ra.assert_balanced();
}

/// Returns a comparable snapshot of the node's VXLAN device, routes, neighbours and nftables table.
fn fallback_snapshot(node: &Node) -> String {
    [
        "ip -details -j link show viaduct.1",
        "ip -4 route show proto 118",
        "ip -6 route show proto 118",
        "ip neighbour show dev viaduct.1 nud permanent",
        "ip -6 neighbour show proxy",
        "bridge fdb show dev viaduct.1",
        "ip address show dev veth-web",
        "nft -s list table inet viaduct",
    ]
    .iter()
    .map(|words| {
        let out = node.namespace.run(words);
        let mut lines: Vec<_> = out.lines().map(without_ifindex).collect();
        lines.sort();
        lines.join("\n")
    })
    .collect()
}

/// Removes everything before the `flags` field from a link's JSON description, including the
/// ifindex. The ifindex cannot be compared, because it changes when a device is recreated.
fn without_ifindex(line: &str) -> String {
    line.split_once("\"flags\"")
        .map_or_else(|| line.to_owned(), |(_, rest)| rest.to_owned())
}

#[test]
fn removed_kernel_state_is_restored_promptly() {
    let pair = NodePair::new(&AgentSetup::default());
    let node = &pair.nodes[0];
    let whole = fallback_snapshot(node);
    let mac = vtep_mac(2);
    let begin = std::time::Instant::now();
    for fault in [
        "ip route del 10.244.2.0/24".to_owned(),
        "ip -6 route del fd00:10:244:2::/64".to_owned(),
        "ip route del unreachable 10.244.0.0/16".to_owned(),
        "ip route del 10.244.1.2".to_owned(),
        "ip neighbour del 10.244.2.0 dev viaduct.1".to_owned(),
        format!("bridge fdb del {mac} dev viaduct.1 dst 192.0.2.2"),
        "ip address del 10.244.1.0/32 dev viaduct.1".to_owned(),
        "ip address del 169.254.1.1/32 dev veth-web".to_owned(),
        "nft delete table inet viaduct".to_owned(),
        "nft flush chain inet viaduct translated".to_owned(),
        "ip link set viaduct.1 down".to_owned(),
        "ip link set viaduct.1 address 02:00:00:00:00:77".to_owned(),
        "ip link delete viaduct.1".to_owned(),
    ] {
        node.namespace.run(&fault);
        wait_for(&fault, || {
            node.namespace
                .command("ip")
                .args(["link", "show", "viaduct.1"])
                .output()
                .expect("ip")
                .status
                .success()
                && node
                    .namespace
                    .command("nft")
                    .args(["list", "table", "inet", "viaduct"])
                    .output()
                    .expect("nft")
                    .status
                    .success()
                && fallback_snapshot(node) == whole
        });
    }
    // Events must trigger the repairs. The 15-second full resync alone would need more than 180
    // seconds for these faults.
    assert!(begin.elapsed().as_secs() < 90, "{:?}", begin.elapsed());
    assert_eq!(pair.pods[0].namespace.ping(&pair.pods[1].v4(), 3, 56), 3);
}

#[test]
fn clean_stop_keeps_forwarding_and_cleanup_removes_everything() {
    let mut pair = NodePair::new(&AgentSetup::default());
    let before = pair.nodes[0]
        .namespace
        .run("sysctl -n net.ipv4.conf.veth-web.forwarding");
    assert_eq!(before.trim(), "1");
    pair.agents[0].stop();
    for (near, remote) in [
        (&pair.pods[0], pair.pods[1].v4()),
        (&pair.pods[0], pair.pods[1].v6()),
    ] {
        assert_eq!(near.namespace.ping(&remote, 5, 56), 5, "{remote}");
    }
    let sysctls = format!("{}.settings", pair.agents[0].name);
    let sysctls = pair.bed.directory.path().join(sysctls);
    assert!(sysctls.exists());
    let output = pair.agents[0].cleanup();
    assert!(output.contains("VXLAN device"), "{output}");
    let node = &pair.nodes[0].namespace;
    assert_eq!(node.run("ip route show proto 118"), "");
    assert_eq!(node.run("ip -6 route show proto 118"), "");
    assert_eq!(node.run("ip -j link show type vxlan").trim(), "[]");
    assert_eq!(node.run("nft list tables"), "");
    assert!(!node.run("ip address show dev veth-web").contains("169.254"));
    let after = node.run("sysctl -n net.ipv4.conf.veth-web.forwarding net.ipv4.conf.eth0.forwarding net.ipv4.conf.veth-web.proxy_arp");
    assert_eq!(
        after.split_whitespace().collect::<Vec<_>>(),
        ["0", "0", "0"]
    );
    assert!(!sysctls.exists());
}

#[test]
fn on_exit_remove_leaves_nothing_after_a_clean_stop() {
    let mut pair = NodePair::new(&AgentSetup {
        kernel_fallback: "on_exit = \"remove\"",
        ..AgentSetup::default()
    });
    // The next agent must also remove the eBPF programs of a killed predecessor.
    pair.agents[0].kill();
    pair.agents[0].start();
    pair.agents[0].stop();
    let pins = pair.bed.pins().join(&pair.agents[0].name);
    assert!(!pins.exists(), "no program is pinned");
    let node = &pair.nodes[0].namespace;
    assert_eq!(node.run("ip -j link show type vxlan").trim(), "[]");
    assert_eq!(node.run("ip route show proto 118"), "");
    assert_eq!(node.run("nft list tables"), "");
    let forwarding = node.run("sysctl -n net.ipv4.conf.veth-web.forwarding");
    assert_eq!(forwarding.trim(), "0");
}

/// Returns the MAC for `address` in a pod's neighbour table, or `none`.
fn neighbour(pod: &Pod, address: &str) -> String {
    let out = pod
        .namespace
        .run(&format!("ip -j neighbour show {address} dev eth0"));
    let all: serde_json::Value = serde_json::from_str(&out).expect("JSON");
    all[0]["lladdr"].as_str().unwrap_or("none").to_owned()
}

fn host_mac(node: &Node, pod: &Pod) -> String {
    let out = node
        .namespace
        .run(&format!("ip -j link show {}", pod.interface));
    let all: serde_json::Value = serde_json::from_str(&out).expect("JSON");
    all[0]["address"].as_str().expect("a MAC").to_owned()
}

/// Pings `address` from a pod, and returns the distinct source MACs of the replies.
fn reply_sources(pod: &Pod, address: &str) -> Vec<String> {
    let mut tcpdump = pod.namespace.command("tcpdump");
    tcpdump
        .args("-e -n -c 3 -i eth0 --immediate-mode".split(' '))
        .arg("icmp[0]==0 or (icmp6 and ip6[40]==129)")
        .stdin(std::process::Stdio::null())
        .stderr(std::process::Stdio::null());
    let mut tcpdump = common::Process::start(tcpdump);
    // tcpdump takes a while to start capturing.
    wait_for("three captured replies", || {
        assert_eq!(pod.namespace.ping(address, 1, 56), 1, "{address}");
        tcpdump.has_exited()
    });
    let (output, _) = tcpdump.finish();
    // 12:00:00.000000 SOURCE > DESTINATION, ethertype ...
    let macs = output.lines().filter_map(|line| line.split(' ').nth(1));
    let mut macs: Vec<_> = macs.map(str::to_owned).collect();
    macs.sort();
    macs.dedup();
    macs
}

#[test]
fn neighbour_resolution_is_the_same_on_workers_and_kernel() {
    let mut bed = Testbed::new();
    let (a, b) = (bed.node(1, 1), bed.node(2, 1));
    let single = bed.pod(&a, "single", 5);
    let (one, two) = (bed.subnet_pod(&a, "one", 2), bed.subnet_pod(&a, "two", 3));
    let far = bed.subnet_pod(&b, "far", 2);
    let mut ra = bed.agent(
        &a,
        &[&single, &one, &two],
        &[(2, &vtep_mac(2))],
        "count = 1",
    );
    let rb = bed.agent(&b, &[&far], &[(1, &vtep_mac(1))], "count = 1");
    ra.await_routes(&[2]);
    rb.await_routes(&[1]);
    let gateway = host_mac(&a, &one);
    let pairs = [
        (&one, &two), // on-link to each other
        (&one, &single),
        (&single, &two),
        (&two, &far),
        (&far, &one),
        (&single, &far),
    ];
    let all = |how: &str| {
        for (from, to) in pairs {
            for address in [to.v4(), to.v6()] {
                assert_eq!(from.namespace.ping(&address, 3, 56), 3, "{address}, {how}");
            }
        }
        for address in [
            two.v4(),
            two.v6(),
            "10.244.1.1".into(),
            "fd00:10:244:1::1".into(),
        ] {
            assert_eq!(one.namespace.ping(&address, 1, 56), 1, "{address}, {how}");
            assert_eq!(neighbour(&one, &address), gateway, "{address}, {how}");
        }
        for address in ["169.254.1.1", "fe80::1"] {
            assert_eq!(
                neighbour(&single, address),
                host_mac(&a, &single),
                "{address}, {how}"
            );
        }
        for address in [two.v4(), far.v6()] {
            assert_eq!(
                reply_sources(&one, &address),
                [gateway.as_str()],
                "{address}, {how}"
            );
        }
    };
    let passed = ra.traffic("veth-one").rx_packets;
    all("by workers");
    assert!(
        ra.traffic("veth-one").rx_packets > passed + 10,
        "by workers"
    );
    ra.kill();
    all("by the kernel");
    ra.start();
    assert_eq!(one.namespace.ping(&two.v4(), 3, 56), 3);
}

/// Creates flannel's VXLAN device on node 1, with this MAC and extra `ip link` options.
fn add_flannel_device(node: &Node, mac: &str, options: &str) {
    let host = &node.namespace;
    host.run(&format!(
        "ip link add flannel.1 address {mac} mtu 1450 type vxlan id 1 dstport 8472 local 192.0.2.1 dev eth0 {options}"
    ));
    host.run("ip link set flannel.1 up");
}

#[test]
fn compatible_vxlan_device_is_adopted_and_survives_cleanup() {
    let mut bed = Testbed::new();
    let (a, b) = (bed.node(1, 1), bed.node(2, 1));
    let (web, far) = (bed.pod(&a, "web", 2), bed.pod(&b, "web", 2));
    add_flannel_device(&a, &vtep_mac(1), "nolearning");
    // An FDB entry that flannel owns, for a node that Viaduct does not manage.
    a.namespace
        .run("bridge fdb append 02:00:00:00:07:07 dev flannel.1 dst 192.0.2.77");
    // An FDB entry that another control plane learned on its own device.
    a.namespace
        .run("ip link add other type vxlan id 9 dstport 9999 local 192.0.2.1 dev eth0 nolearning");
    a.namespace
        .run("bridge fdb append 02:00:00:00:08:08 dev other dst 192.0.2.88 extern_learn");
    let mut ra = bed.agent(&a, &[&web], &[(2, &vtep_mac(2))], "count = 1");
    let rb = bed.agent(&b, &[&far], &[(1, &vtep_mac(1))], "count = 1");
    ra.await_routes(&[2]);
    rb.await_routes(&[1]);
    let fallback = ra.status().kernel_fallback.expect("a kernel fallback");
    assert_eq!(fallback.device.as_deref(), Some("flannel.1"));
    assert!(fallback.adopted);
    assert_eq!(fallback.problems, [""; 0]);
    assert_eq!(a.namespace.ping(&far.v4(), 3, 56), 3, "from the host");
    ra.stop();
    assert_eq!(web.namespace.ping(&far.v6(), 3, 56), 3, "from the pod");
    ra.cleanup();
    let forwarding = a.namespace.run("bridge fdb show dev flannel.1");
    assert!(forwarding.contains("192.0.2.77"), "not ours: {forwarding}");
    assert!(!forwarding.contains("192.0.2.2 "), "ours: {forwarding}");
    let others = a.namespace.run("bridge fdb show dev other");
    assert!(others.contains("192.0.2.88"), "not ours: {others}");
    assert_eq!(a.namespace.run("ip route show proto 118"), "");
}

/// Starts an agent that must fail to start, and returns its stderr.
fn run_rejected(bed: &Testbed, node: &Node, pod: &str) -> String {
    let config = format!(
        "[node]\nname = \"refused\"\n[underlay]\ninterface = \"eth0\"\n\
         [runtime]\ndirectory = \"{}\"\nbpffs = \"{}\"\n\
         [[networks]]\nname = \"default\"\nvni = 1\nvtep_mac = \"{}\"\n\
         pod_prefixes = [\"10.244.1.0/24\"]\ncluster_prefixes = [\"10.244.0.0/16\"]\n\
         [[pods]]\ninterface = \"{pod}\"\naddresses = [\"10.244.1.2\"]\n",
        bed.directory.path().display(),
        bed.pins().display(),
        vtep_mac(1),
    );
    let file = bed.directory.path().join("refused.toml");
    std::fs::write(&file, config).expect("the configuration is written");
    let mut command = node.namespace.command("timeout");
    command
        .args(["60", env!("CARGO_BIN_EXE_viaduct"), "run", "--config"])
        .arg(&file);
    let output = command.output().expect("viaduct runs");
    assert_eq!(output.status.code(), Some(1), "refused");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Returns all network state of a node that a failed start might change.
fn network_snapshot(node: &Node) -> String {
    let sysctls = "sysctl -e net.ipv4.conf.eth0.forwarding net.ipv4.conf.eth0.rp_filter \
                    net.ipv6.conf.eth0.forwarding net.ipv6.conf.eth0.accept_ra \
                    net.ipv6.conf.all.forwarding net.ipv6.conf.eth0.force_forwarding";
    [
        "ip link show",
        "ip address show",
        "ip route show",
        "ip -6 route show",
        "nft -s list ruleset",
        sysctls,
    ]
    .iter()
    .map(|words| node.namespace.run(words))
    .collect()
}

#[test]
fn incompatible_device_is_reported_and_the_host_is_unchanged() {
    let mut bed = Testbed::new();
    let a = bed.node(1, 1);
    let _web = bed.pod(&a, "web", 2);
    add_flannel_device(&a, "02:00:00:00:07:07", "learning");
    // The kernel updates link states and IPv6 addresses after `ip link set up` returns.
    wait_for("the link-local addresses", || {
        ["eth0", "veth-web", "flannel.1"].iter().all(|name| {
            let addresses = a.namespace.run(&format!("ip -6 address show dev {name}"));
            addresses.contains("fe80::") && !addresses.contains("tentative")
        })
    });
    let before = network_snapshot(&a);
    let stderr = run_rejected(&bed, &a, "veth-web");
    for part in [
        "flannel.1",
        "MAC learning is on",
        "02:00:00:00:07:07",
        "vtep_mac ",
    ] {
        assert!(stderr.contains(part), "{part}: {stderr}");
    }
    assert_eq!(network_snapshot(&a), before);
    a.namespace.run("ip link delete flannel.1");
    a.namespace.run("ip link add viaduct.1 type bridge");
    let stderr = run_rejected(&bed, &a, "veth-web");
    assert!(
        stderr.contains("viaduct.1") && stderr.contains("kernel_fallback.device"),
        "{stderr}"
    );
    a.namespace.run("ip link delete viaduct.1");
}

/// Checks that a new agent removes the stale state of a killed agent, even if the two agents have
/// different configurations.
#[test]
fn new_agent_removes_stale_state_of_a_killed_one() {
    let mut bed = Testbed::new();
    let (a, b) = (bed.node(1, 1), bed.node(2, 1));
    let (web, app) = (bed.pod(&a, "web", 2), bed.pod(&a, "app", 3));
    let far = bed.pod(&b, "far", 2);
    let _rb = bed.agent(&b, &[&far], &[(1, &vtep_mac(1))], "count = 1");
    let mut before = bed.agent(
        &a,
        &[&web, &app],
        &[(2, &vtep_mac(2)), (7, &vtep_mac(7))],
        "count = 1",
    );
    before.kill();
    let node = &a.namespace;
    assert!(node.run("ip route").contains("10.244.7.0/24"));
    let after = bed.agent(&a, &[&web], &[(2, &vtep_mac(2))], LONG_HEARTBEAT);
    wait_for("the stale entries to go", || {
        !node.run("ip route").contains("10.244.7.0/24")
    });
    assert!(
        !node
            .run("bridge fdb show dev viaduct.1")
            .contains("192.0.2.7 ")
    );
    assert!(
        !node
            .run("ip neighbour show dev viaduct.1")
            .contains("10.244.7.0")
    );
    assert!(
        !node
            .run("ip address show dev veth-app")
            .contains("169.254.1.1"),
        "no longer a pod"
    );
    // The kernel releases an unpinned link asynchronously.
    wait_for("the former pod's XDP program to go", || {
        !node.run("ip link show veth-app").contains("xdp")
    });
    let forwarding = |pod: &str| node.run(&format!("sysctl -n net.ipv4.conf.{pod}.forwarding"));
    assert_eq!(forwarding("veth-app").trim(), "0", "no longer a pod");
    assert_eq!(forwarding("veth-web").trim(), "1");
    assert_eq!(web.namespace.ping(&far.v4(), 3, 56), 3);
    assert!(after.traffic("veth-web").rx_packets >= 3);
}

/// If a neighbour entry created by other software conflicts with one that the agent needs, the
/// agent keeps the existing entry and reports a problem.
#[test]
fn conflicting_foreign_entry_is_kept_and_reported() {
    let mut bed = Testbed::new();
    let a = bed.node(1, 1);
    let web = bed.pod(&a, "web", 2);
    add_flannel_device(&a, &vtep_mac(1), "nolearning");
    let other = "02:00:00:00:07:07";
    a.namespace.run(&format!(
        "ip neighbour add 10.244.2.0 lladdr {other} dev flannel.1 nud permanent"
    ));
    let agent = bed.agent(&a, &[&web], &[(2, &vtep_mac(2))], "count = 1");
    wait_for("the neighbour to be named", || {
        let conflict = format!("it conflicts with neighbour 10.244.2.0 {other} on flannel.1");
        let problems = agent.status().kernel_fallback.unwrap_or_default().problems;
        problems.iter().any(|it| it.contains(&conflict))
    });
    let neighbours = a.namespace.run("ip neighbour show dev flannel.1");
    assert!(neighbours.contains(other), "{neighbours}");
}

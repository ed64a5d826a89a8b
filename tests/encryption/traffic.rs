//! Checks that each kind of pod traffic works, and is encrypted.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;

use data_encoding::HEXLOWER;
use serde_json::Value;

use super::rig::{
    Wire, await_drops, await_pings, await_reply, fast_path, gossiping_pair, install_key, key,
    pings, static_agent, static_pair, status, table,
};
use crate::common::nat_cluster::set_endpoints;
use crate::common::nftables::lock_table;
use crate::common::{
    AgentSetup, LONG_HEARTBEAT, Namespace, Node, NodePair, Process, SERVICE, TestAttachMode,
    Testbed, VtepAnnotation, Vxlan, address_echo_server, kernel_version, needs, probe_addresses,
    vtep_mac, wait_for,
};

/// Sends bulk TCP and fragments between the pods, in both families.
pub(super) fn exchange(pair: &NodePair) {
    let [near, far] = &pair.pods;
    for to in [far.v4(), far.v6()] {
        // These pods keep their MTU of 1450, so they depend on path MTU discovery.
        near.tcp(far, &to, 1 << 20);
        wait_for("fragments to pass", || {
            let mut ping = near.namespace.command("ping");
            let ping = ping.args(["-c1", "-W0.3", "-s3000", &to]).output();
            ping.expect("ping runs").status.success()
        });
    }
}

/// Returns an interface's packets and bytes in one direction, `rx` or `tx`.
fn counted(host: &Namespace, interface: &str, direction: &str) -> [u64; 2] {
    let link: Value =
        serde_json::from_str(&host.interface(&["-j", "-s"], interface)).expect("JSON");
    ["packets", "bytes"].map(|it| link[0]["stats64"][direction][it].as_u64().expect("a count"))
}

#[test]
fn gossiping_nodes_encrypt_all_pod_traffic() {
    let (pair, wire) = gossiping_pair(|bed| table(bed, ""));
    exchange(&pair);
    let ([near, far], [a, b]) = (&pair.pods, &pair.nodes);
    for (from, to) in [
        (&a.namespace, far.v4()),
        (&a.namespace, far.v6()),
        (&near.namespace, "192.0.2.2".to_owned()),
    ] {
        await_reply(from, &to);
    }
    assert!(a.namespace.interface(&[], "viaduct.1").contains("mtu 1370"));
    wire.assert_only_wireguard();

    // The monitor does see plaintext: traffic between the hosts is not encrypted.
    await_reply(&b.namespace, "192.0.2.1");
    await_reply(&b.namespace, "fd00:99::1");
    assert_eq!(wire.take_plaintext().len(), 4);
}

#[test]
fn congestion_marks_cross_the_tunnel_and_the_dscp_stays_hidden() {
    // Linux 7.3 refuses the one-byte write of `ip6 ecn set`.
    for (over_v6, ip, set_ce) in [
        (&[][..], "ip", "ip ecn set ce"),
        (&[1, 2], "ip6", "@nh,0,16 set 0x6030"),
    ] {
        let (pair, _wire) = static_pair(&AgentSetup {
            over_v6,
            ..fast_path()
        });
        let [near, far] = &pair.pods;
        let filter = |at: &Namespace, rule: &str| {
            at.run("nft add table inet marks");
            at.run("nft add chain inet marks arrived { type filter hook prerouting priority 0 ; }");
            at.run("nft flush chain inet marks arrived");
            at.run(&format!("nft add rule inet marks arrived {rule}"));
        };
        // The TOS that is sent, the outer ECN that gets a congestion mark, and the ECN that arrives.
        for (tos, marked, arrives) in [
            ("0xba", "ect0", "ce"),
            ("0xb9", "ect1", "ce"),
            ("0xba", "ect1", "ect0"),
            ("0xb8", "not-ect", "not-ect"),
        ] {
            println!("{ip}: {tos}, {marked}, {arrives}");
            let mark = format!("udp dport 7960 {ip} dscp cs0 {ip} ecn {marked} {set_ce}");
            filter(&pair.nodes[1].namespace, &mark);
            filter(&far.namespace, &format!("ip ecn != {arrives} drop"));
            near.namespace
                .run(&format!("ping -c1 -W20 -Q {tos} {}", far.v4()));
        }
    }
}

#[test]
fn messages_are_sent_from_the_vtep_address() {
    let (mut pair, _) = super::rig::pair(|bed, node, pod| {
        let (host, n) = (&node.namespace, node.n);
        // The kernel prefers an interface's first address as the source.
        host.run("ip -4 address flush dev eth0");
        host.run(&format!("ip address add 192.0.2.10{n}/24 dev eth0"));
        host.run(&format!("ip address add 192.0.2.{n}/24 dev eth0"));
        host.run("nft add table ip group");
        host.run("nft add chain ip group in { type filter hook prerouting priority -400 ; }");
        host.run(&format!(
            "nft add rule ip group in ip saddr != 192.0.2.{} udp dport 7960 counter drop",
            3 - n
        ));
        let setup = AgentSetup {
            underlay: &format!("address = '192.0.2.{n}'"),
            ..fast_path()
        };
        static_agent(bed, node, &[pod], &[3 - n], &setup)
    });
    if super::rig::has_kernel_wireguard(&pair.nodes[0].namespace) {
        pair.agents[0].stop();
        await_pings(&pair);
    }
    for node in &pair.nodes {
        let rules = node.namespace.run("nft list table ip group");
        assert!(rules.contains("packets 0 "), "{rules}");
    }
}

#[test]
fn bulk_tcp_is_segmented_and_coalesced_by_the_workers() {
    let (pair, wire) = static_pair(&AgentSetup {
        workers: LONG_HEARTBEAT,
        ..fast_path()
    });
    let ([near, far], [a, b]) = (&pair.pods, &pair.nodes);
    near.tcp(far, &far.v4(), 8 << 20);
    near.tcp(far, &far.v6(), 8 << 20);
    wire.assert_only_wireguard();
    // Older kernels segment a VXLAN packet before the TAP device.
    if kernel_version() >= [6, 17] {
        for (stage, [packets, bytes]) in [
            ("read", counted(&a.namespace, "viaduct-e0", "tx")),
            ("sent", wire.wireguard()),
            ("written", counted(&b.namespace, "viaduct-e0", "rx")),
        ] {
            assert!(bytes > 3000 * packets, "{stage}: {packets}, {bytes} bytes");
        }
    }
}

#[test]
fn an_ipv6_underlay_is_encrypted() {
    let (pair, wire) = static_pair(&AgentSetup {
        over_v6: &[1, 2],
        ..fast_path()
    });
    exchange(&pair);
    await_reply(&pair.pods[0].namespace, "fd00:99::2");
    wire.assert_only_wireguard();
}

#[test]
fn packets_from_af_xdp_workers_are_encrypted() {
    let (mut pair, wire) = static_pair(&AgentSetup {
        attach_mode: Some(TestAttachMode::Tc),
        ..fast_path()
    });
    exchange(&pair);
    for agent in &mut pair.agents {
        agent.edit_config("fast_path = false", "pods = 'xsk'");
        agent.stop();
        agent.start();
    }
    await_pings(&pair);
    exchange(&pair);
    wire.assert_only_wireguard();
}

#[test]
fn peers_are_spread_over_workers_and_networks_keep_their_vni() {
    let mut bed = Testbed::new();
    let worker = |n: &u8| key(*n).public_key().worker(2);
    let third = (3..20).find(|n| worker(n) != worker(&2)).expect("a key");
    let nodes = [1, 2, third].map(|n| bed.node(n, 1));
    let pods = nodes.each_ref().map(|node| bed.pod(node, "web", 2));
    let blue = [0, 1].map(|index| bed.pod(&nodes[index], "blue", 3));
    let wire = Wire::new(&nodes);
    let networks = blue.each_ref().map(|pod| {
        let (n, peer) = (pod.n, 3 - pod.n);
        format!(
            "[[networks]]\nname = 'blue'\nvni = 2\nport = 4789\nvtep_mac = '{}'\n\
             pod_prefixes = ['10.244.{n}.0/24']\ncluster_prefixes = ['10.244.0.0/16']\n\
             [[pods]]\nnetwork = 'blue'\ninterface = '{}'\naddresses = ['{}']\n\
             [[routes]]\nnetwork = 'blue'\nprefixes = ['10.244.{peer}.0/24']\n\
             vtep = '192.0.2.{peer}'\nvtep_mac = '{}'\n",
            vtep_mac(n),
            pod.interface,
            pod.v4(),
            vtep_mac(peer),
        )
    });
    let start = |index: usize, peers: &[u8], workers, more| {
        let setup = AgentSetup {
            workers,
            more,
            ..fast_path()
        };
        static_agent(&bed, &nodes[index], &[&pods[index]], peers, &setup)
    };
    let agents = [
        start(0, &[2, third], "count = 2", &networks[0]),
        start(1, &[1], "", &networks[1]),
        start(2, &[1], "", ""),
    ];
    for (from, to) in [
        (&pods[0], &pods[1]),
        (&pods[0], &pods[2]),
        (&blue[0], &blue[1]),
    ] {
        await_reply(&from.namespace, &to.v4());
        from.tcp(to, &to.v4(), 1 << 20);
    }
    let listener = pods[1].namespace.listen_udp(&[&pods[1].v4()]);
    for (from, word) in [(&blue[0], "leak"), (&pods[0], "good")] {
        from.namespace
            .forge(&format!("say {} {} {word}", from.v4(), pods[1].v4()));
    }
    assert_eq!(listener.await_payloads(&["good".to_owned()]), [""; 0]);
    for tap in ["viaduct-e0", "viaduct-e1"] {
        assert!(
            counted(&nodes[0].namespace, tap, "tx")[1] > 1 << 20,
            "{tap}"
        );
    }
    assert_eq!(status(&agents[0]).worker_packets.len(), 2);
    wire.assert_only_wireguard();
}

/// The keys come from the Nodes' annotations. The only backend is on the second node.
#[test]
fn services_and_policies_apply_before_encryption() {
    let mut bed = Testbed::new();
    let nodes = [1, 2].map(|n| bed.node(n, 1));
    let pods = [bed.pod(&nodes[0], "app", 2), bed.pod(&nodes[1], "far", 2)];
    let ([app, far], outside) = (&pods, bed.node(50, 1).namespace);
    let wire = Wire::new(&nodes);
    let objects = [1, 2].map(|n| {
        install_key(&bed, n);
        let field = format!("\"wireguard_key\":\"{}\",\"mac\"", key(n).public_key());
        let node = bed.dual_stack_node(n, VtepAnnotation::Viaduct);
        nodes[usize::from(n) - 1]
            .namespace
            .run(&format!("ip address add 192.0.2.20{n}/24 dev eth0"));
        // The last address exceeds the limit of 16 secondary ones.
        let secondary = [format!("192.0.2.20{n}")]
            .into_iter()
            .chain((1..=16).map(|it| format!("198.18.{n}.{it}")));
        let lines = secondary.map(|it| format!("  - {{type: InternalIP, address: {it}}}\n"));
        node.replace("\"mac\"", &field) + &lines.collect::<String>()
    });
    let service = format!(
        "apiVersion: v1\nkind: Service\nmetadata: {{name: web, namespace: shop}}\n\
         spec: {{clusterIPs: {SERVICE:?}, ports: [{{name: tcp, port: 80, nodePort: 30080}}]}}\n"
    );
    bed.manifest("nodes.yaml", &objects.join("---\n"));
    bed.manifest("service.yaml", &service);
    bed.manifest("pods.yaml", &bed.pod_object(far, "web"));
    set_endpoints(&bed, &[far]);
    let _servers = address_echo_server(&far.namespace);
    let mut agents = [0, 1].map(|index| {
        let (manifests, encryption) = (bed.manifests(), table(&bed, ""));
        let setup = AgentSetup {
            more: &format!(
                "{encryption}[kubernetes]\nmanifests = '{}'\nservices = true\n",
                manifests.display()
            ),
            ..fast_path()
        };
        bed.agent_with(&nodes[index], &[&pods[index]], &[], &setup)
    });
    nodes.iter().for_each(Node::add_default_routes);
    let await_client = |from: &Namespace, to: &str, port, client: &str| {
        wait_for(&format!("{to}:{port} to see {client}"), || {
            probe_addresses(from, to, port).is_some_and(|(_, seen)| seen == client)
        });
    };
    await_client(&app.namespace, SERVICE[0], 80, &app.v4());
    await_client(&app.namespace, SERVICE[1], 80, &app.v6());
    await_client(&outside, "192.0.2.1", 30080, "10.244.1.0");
    for (from, to, port) in [
        (&nodes[0].namespace, SERVICE[0], 80),
        (&app.namespace, "192.0.2.2", 30080),
        (&app.namespace, "192.0.2.202", 30080),
    ] {
        wait_for(to, || probe_addresses(from, to, port).is_some());
    }
    nodes[0]
        .namespace
        .run("ip route add 198.18.2.16 via 192.0.2.2");
    assert_eq!(probe_addresses(&app.namespace, "198.18.2.16", 30080), None);
    await_drops(&agents[0], "no-key", 1);

    let host = &nodes[0].namespace;
    host.run("ip route replace default via 192.0.2.2");
    let mut keys = "services = true";
    for (next, client) in [
        ("services = true\nfast_node_ports = true", "10.244.1.0"),
        ("services = true\nforwarding = 'dsr'", "192.0.2.50"),
    ] {
        for agent in &mut agents {
            agent.edit_config(keys, next);
            agent.stop();
            agent.start();
        }
        keys = next;
        await_client(&outside, "192.0.2.1", 30080, client);
        // Without its rules, the backend's node would route the client's packet back.
        let no_rules = lock_table(&nodes[1].namespace);
        probe_addresses(&outside, "192.0.2.1", 30080);
        drop(no_rules);
        // The eBPF programs keep forwarding the client's packets for a while.
        agents[0].kill();
        host.run("nft flush ruleset");
        probe_addresses(&outside, "192.0.2.1", 30080);
        for from in [&app.namespace, host] {
            assert!(!pings(from, SERVICE[0]));
        }
        agents[0].start();
    }
    await_reply(&app.namespace, &far.v4());

    bed.manifest(
        "policy.yaml",
        "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\n\
         metadata: {name: closed, namespace: shop}\nspec: {podSelector: {}}\n",
    );
    wait_for("the policy to deny a ping", || {
        let drops = agents[1].query("drops").to_string();
        !pings(&app.namespace, &far.v4()) && drops.contains("shop/closed")
    });
    wire.assert_only_wireguard();
}

/// Runs wireguard-go as `wg0` on node 2, with node 1 as its peer.
fn wireguard_go(bed: &Testbed, node: &Node) -> Process {
    needs::programs("wireguard-go");
    // The control socket's directory is fixed, so the process gets a /run of its own.
    let run = bed.directory.path().join("run");
    fs::create_dir(&run).expect("a directory");
    let script = "mount --bind \"$0\" /run && exec wireguard-go --foreground wg0";
    let mut command = node.namespace.command("unshare");
    command.args(["--mount", "sh", "-c", script]).arg(&run);
    let process = Process::start(command);
    let mut socket = None;
    wait_for("wireguard-go to start", || {
        socket = UnixStream::connect(run.join("wireguard/wg0.sock")).ok();
        socket.is_some()
    });
    let mut socket = socket.expect("a socket");
    let request = format!(
        "set=1\nprivate_key={}\nlisten_port=7960\npublic_key={}\nendpoint=192.0.2.1:7960\n\
         allowed_ip=192.0.2.1/32\n\n",
        HEXLOWER.encode(key(2).expose()),
        HEXLOWER.encode(&key(1).public_key().0),
    );
    socket.write_all(request.as_bytes()).expect("it reads");
    let reply = BufReader::new(socket).lines().next();
    assert_eq!(reply.expect("a reply").expect("text"), "errno=0");
    for command in [
        "ip link set wg0 up",
        "ip route add default dev wg0 table 9",
        "ip rule add ipproto udp dport 8472 lookup 9",
    ] {
        node.namespace.run(command);
    }
    process
}

#[test]
fn wireguard_go_interoperates() {
    let mut bed = Testbed::new();
    let nodes = [1, 2].map(|n| bed.node(n, 1));
    let [near, far] = nodes.each_ref().map(|node| bed.pod(node, "web", 2));
    let wire = Wire::new(&nodes);
    let mut agent = static_agent(&bed, &nodes[0], &[&near], &[2], &fast_path());
    let _peer = wireguard_go(&bed, &nodes[1]);
    nodes[1].configure_kernel_peer(&far, &[1], Vxlan::default());
    nodes[1].namespace.run("ip link set flannel.1 mtu 1370");
    // wireguard-go starts the first handshake, and the restarted agent the second.
    await_reply(&far.namespace, &near.v4());
    far.tcp(&near, &near.v6(), 1 << 20);
    agent.stop();
    agent.start();
    await_reply(&near.namespace, &far.v4());
    near.tcp(&far, &far.v4(), 1 << 20);
    wire.assert_only_wireguard();

    // A peer cannot use an address that is not its own.
    let host = &nodes[1].namespace;
    host.run("ip address add 192.0.2.77/32 dev lo");
    host.run("ip rule add from 192.0.2.77 lookup 9");
    host.forge("say 192.0.2.77 192.0.2.1 spoofed");
    await_drops(&agent, "wrong-source", 1);
}

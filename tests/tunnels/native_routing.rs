//! Tests of native routing (`underlay.routing = "auto"`). Counters at the switch show whether pod
//! traffic is encapsulated.

use std::time::{Duration, Instant};

use serde_json::Value;
use viaduct_api::explain::{ExplainedDatapath, Explanation, PacketVerdict};

use crate::common::{
    AgentSetup, LONG_HEARTBEAT, Node, NodePair, Pod, SERVICE, TestAgent, TestAttachMode, Testbed,
    Topology, decode, observed_source, probe_addresses, reaches, vtep_mac, wait_for,
};

const AUTO: &str = "routing = \"auto\"";
const PODS: [&str; 2] = ["ip saddr 10.244.0.0/16", "ip6 saddr fd00:10:244::/48"];

fn auto() -> AgentSetup<'static> {
    AgentSetup {
        underlay: AUTO,
        attach_mode: Some(TestAttachMode::FastPath),
        ..AgentSetup::default()
    }
}

/// Returns whether each route is native. A node's IPv4 prefix precedes its IPv6 prefix.
fn native(agent: &TestAgent) -> Vec<Option<bool>> {
    agent.routes().routes.iter().map(|it| it.native).collect()
}

fn await_native(agent: &TestAgent, expected: &[bool]) {
    wait_for(&format!("native routes to be {expected:?}"), || {
        native(agent)
            .into_iter()
            .eq(expected.iter().map(|it| Some(*it)))
    });
}

/// The frames that a node has sent. Probes are not counted.
#[derive(Debug)]
struct Sent {
    native: u64,
    vxlan: u64,
}

/// Counts and filters a node's frames at its switch port.
struct SwitchPort<'a>(&'a Node);

impl<'a> SwitchPort<'a> {
    fn new(node: &'a Node) -> Self {
        let this = Self(node);
        let port = &node.switch_port;
        this.nft("add table", "");
        for (chain, priority) in [("count", 0), ("check", 1)] {
            let hook = format!("type filter hook ingress device {port} priority {priority} ;");
            this.nft("add chain", &format!("{chain} {{ {hook} }}"));
        }
        for counter in ["native", "overlay"] {
            this.nft("add counter", counter);
        }
        for (pods, ttl) in PODS.into_iter().zip(["ip ttl", "ip6 hoplimit"]) {
            let rule = format!("count {pods} {ttl} != 255 counter name native");
            this.nft("add rule", &rule);
        }
        this.nft("add rule", "count udp dport 8472 counter name overlay");
        this
    }

    fn nft(&self, verb: &str, rest: &str) -> String {
        let table = &self.0.switch_port;
        self.0
            .switch
            .run(&format!("nft -j {verb} netdev {table} {rest}"))
    }

    /// Drops the frames that match one of `sources`, like a cloud's source check.
    fn drop_from(&self, sources: &[&str]) {
        self.nft("flush chain", "check");
        for source in sources {
            self.nft("add rule", &format!("check {source} drop"));
        }
    }

    fn during(&self, work: impl FnOnce()) -> Sent {
        let read = |name| {
            let json: Value = serde_json::from_str(&self.nft("list counter", name)).expect("JSON");
            json["nftables"][1]["counter"]["packets"]
                .as_u64()
                .expect("a count")
        };
        let before = (read("native"), read("overlay"));
        work();
        Sent {
            native: read("native") - before.0,
            vxlan: read("overlay") - before.1,
        }
    }

    /// Repeats `work` until it runs without VXLAN. A stalled agent may lose its leases briefly.
    fn await_only_native(&self, mut work: impl FnMut()) {
        wait_for("native traffic only", || {
            let sent = self.during(&mut work);
            sent.native > 0 && sent.vxlan == 0
        });
    }

    /// Repeats `work` until some of its frames are native.
    fn await_some_native(&self, mut work: impl FnMut()) {
        wait_for("native traffic", || self.during(&mut work).native > 0);
    }

    #[track_caller]
    fn assert_only_vxlan(&self, work: impl FnOnce()) {
        let sent = self.during(work);
        assert!(sent.native == 0 && sent.vxlan > 0, "{sent:?}");
    }
}

#[track_caller]
fn ping(from: &Pod, to: &str) {
    assert_eq!(from.namespace.ping(to, 5, 56), 5, "{to}");
}

fn explain(agent: &TestAgent, arguments: &str) -> Explanation {
    decode(&agent.command(&format!("explain {arguments} -o json")).1)
}

/// Checks a worker as the receiver. Without the kernel fallback, it gets a limited pod's packets.
fn check_worker_receives(setup: &AgentSetup<'_>) {
    let pair = NodePair::new(&AgentSetup {
        kernel_fallback: "enabled = false",
        ..*setup
    });
    let ([near, far], receiver) = (&pair.pods, &pair.agents[1]);
    near.add_host_routes(&pair.nodes[0]);
    far.add_host_routes(&pair.nodes[1]);
    receiver.reload(|it| it.replace("[[pods]]", "[[pods]]\ningress_rate = 10000000000"));
    let out = SwitchPort::new(&pair.nodes[0]);
    for agent in &pair.agents {
        await_native(agent, &[true, true]);
    }
    for to in [far.v4(), far.v6()] {
        let delivered = || receiver.interface(&far.interface).workers.tx_bytes;
        let before = delivered();
        wait_for("a worker to deliver native GSO packets", || {
            out.await_only_native(|| near.tcp(far, &to, 1 << 18));
            delivered() - before > 1 << 18
        });
    }
}

/// Checks each kind of receiver: the fast path, a worker and the host's kernel.
fn check_native_pair(setup: &AgentSetup<'_>) -> NodePair {
    check_worker_receives(setup);
    let pair = NodePair::new(setup);
    let ([near, far], [sender, receiver]) = (&pair.pods, &pair.agents);
    let [out, back] = pair.nodes.each_ref().map(SwitchPort::new);
    for agent in &pair.agents {
        await_native(agent, &[true, true]);
    }
    // A starting agent drops the probes that arrive before it has resolved their sender's MAC.
    let early_probes = receiver.status().ebpf.unknown_vtep;
    for to in [far.v4(), far.v6()] {
        back.await_only_native(|| out.await_only_native(|| ping(near, &to)));
        let delivered = || {
            receiver
                .interface(&far.interface)
                .fast_path
                .forwarded
                .tx_bytes
        };
        let before = delivered();
        out.await_only_native(|| near.tcp(far, &to, 1 << 20));
        assert!(delivered() - before > 1 << 20);
        // The tunnel hides a pod's DSCP from the underlay.
        let marked = || near.namespace.ping_with(&["-Q", "0xb8"], &to, 2, 56);
        out.assert_only_vxlan(|| assert_eq!(marked(), 2));
        // Workers send fragments, and always encapsulate them.
        let fragments = || near.namespace.ping(&to, 2, 3000) == 2;
        wait_for("the pods to learn the path MTU", fragments);
        wait_for("fragments in VXLAN", || {
            let sent = out.during(|| assert!(fragments()));
            sent.native == 0 && sent.vxlan > 0
        });
    }
    for host in ["10.244.2.0", "fd00:10:244:2::"] {
        out.await_only_native(|| ping(near, host));
    }
    wait_for("status to count the native routes", || {
        sender.status().native_routes == Some(2)
    });
    assert_eq!(receiver.status().ebpf.unknown_vtep, early_probes);
    pair
}

#[test]
fn on_link_nodes_skip_encapsulation() {
    // `doctor` needs a live worker.
    let pair = check_native_pair(&AgentSetup {
        workers: LONG_HEARTBEAT,
        ..auto()
    });
    let ([near, far], agent) = (&pair.pods, &pair.agents[0]);
    let arguments = format!("--from {} --to {}", near.v4(), far.v4());
    let mut sent = Explanation::default();
    wait_for("explain to show a native packet", || {
        sent = explain(agent, &arguments);
        sent.outer.is_none()
    });
    assert_eq!(sent.datapath, ExplainedDatapath::FastPath);
    assert_eq!(
        sent.sent[0].len(),
        sent.frame.as_ref().expect("a frame").len()
    );
    // The receiver accepts that frame, but not from another MAC.
    let frame = &sent.sent[0];
    let arrives = |frame| explain(&pair.agents[1], &format!("--frame {frame} --port underlay"));
    assert_eq!(arrives(frame.clone()).verdict, PacketVerdict::Delivered);
    let spoofed = arrives(format!("{}02000000ffff{}", &frame[..12], &frame[24..]));
    assert_eq!(spoofed.reason.as_deref(), Some("unknown-vtep"));

    wait_for("the commands to show native routes", || {
        agent.command("routes").1.contains(" native ")
            && agent.command("status").1.contains("2, 2 native")
    });
    let (_, doctor) = agent.command("doctor");
    assert!(doctor.contains("fast path"), "{doctor}");
    agent.assert_command("doctor");
}

#[test]
fn on_link_nodes_skip_encapsulation_with_ipv6_vteps() {
    check_native_pair(&AgentSetup {
        over_v6: &[1, 2],
        ..auto()
    });
}

#[test]
fn each_family_is_proven_and_falls_back() {
    let pair = NodePair::new(&auto());
    let ([near, far], agent) = (&pair.pods, &pair.agents[0]);
    let out = SwitchPort::new(&pair.nodes[0]);
    await_native(agent, &[true, true]);
    let streams = pair.streams();

    out.drop_from(&PODS[1..]);
    for agent in &pair.agents {
        await_native(agent, &[true, false]);
    }
    streams[1].await_progress();
    let reason = agent.routes().routes[1].not_native.clone();
    assert_eq!(reason.as_deref(), Some("no response to probes"));
    let explained = explain(agent, &format!("--from {} --to {}", near.v6(), far.v6()));
    assert!(explained.outer.is_some(), "{explained:?}");

    out.drop_from(&PODS[..1]);
    for agent in &pair.agents {
        await_native(agent, &[false, true]);
    }
    streams[0].await_progress();
    drop(streams);
    wait_for("the streams to end", || {
        let sent = out.during(|| ping(near, &far.v4()));
        sent.native == 0 && sent.vxlan > 0
    });
    out.await_only_native(|| ping(near, &far.v6()));
}

/// Node 2 has native routing off. Node 3 is behind a gateway. Node 4 is native, except in a second
/// network.
#[test]
fn other_nodes_and_networks_keep_vxlan() {
    let mut bed = Testbed::new();
    let nodes = [1, 2, 3, 4].map(|n| bed.node(n, 1));
    let pods = nodes.each_ref().map(|node| bed.pod(node, "web", 2));
    let blue = [0, 3].map(|index| bed.pod(&nodes[index], "blue", 3));
    let gateway = bed.node(254, 1).namespace;
    gateway.run("sysctl -qw net.ipv4.ip_forward=1 net.ipv4.conf.all.send_redirects=0");
    gateway.run("sysctl -qw net.ipv4.conf.eth0.send_redirects=0");
    for (node, to) in [(&nodes[0], 3), (&nodes[2], 1)] {
        let route = format!("ip route add 192.0.2.{to} via 192.0.2.254");
        node.namespace.run(&route);
    }
    let blue_network = |pod: &Pod, peer: u8| {
        format!(
            "[[networks]]\nname = 'blue'\nvni = 2\nvtep_mac = '{}'\n\
             pod_prefixes = ['10.244.{}.0/24']\ncluster_prefixes = ['10.244.0.0/16']\n\
             [[pods]]\nnetwork = 'blue'\ninterface = '{}'\naddresses = ['{}']\n\
             [[routes]]\nnetwork = 'blue'\nprefixes = ['10.244.{peer}.0/24']\n\
             vtep = '192.0.2.{peer}'\nvtep_mac = '{}'\n",
            vtep_mac(pod.n),
            pod.n,
            pod.interface,
            pod.v4(),
            vtep_mac(peer),
        )
    };
    let start = |index: usize, peers: &[u8], underlay, more: &str| {
        let macs: Vec<_> = peers.iter().map(|n| (*n, vtep_mac(*n))).collect();
        let peers: Vec<_> = macs.iter().map(|(n, mac)| (*n, mac.as_str())).collect();
        let setup = AgentSetup {
            underlay,
            more,
            ..auto()
        };
        bed.agent_with(&nodes[index], &[&pods[index]], &peers, &setup)
    };
    let agents = [
        start(0, &[2, 3, 4], AUTO, &blue_network(&blue[0], 4)),
        start(1, &[1], "", ""),
        start(2, &[1], AUTO, ""),
        start(3, &[1], AUTO, &blue_network(&blue[1], 1)),
    ];
    await_native(&agents[0], &[false, false, false, false, true, true, false]);
    let routes = agents[0].routes().routes;
    let reasons = [0, 2, 6].map(|index| routes[index].not_native.as_deref().unwrap_or_default());
    let expected = [
        "no response to probes",
        "the node is not on-link",
        "not the default network",
    ];
    assert_eq!(reasons, expected);
    assert_eq!(native(&agents[1]), [None, None]);
    assert_eq!(agents[1].status().native_routes, None);

    let out = SwitchPort::new(&nodes[0]);
    for (from, to) in [
        (&pods[0], &pods[1]),
        (&pods[0], &pods[2]),
        (&blue[0], &blue[1]),
    ] {
        from.namespace.await_ping(&to.v4());
        out.assert_only_vxlan(|| ping(from, &to.v4()));
    }
    out.await_only_native(|| ping(&pods[0], &pods[3].v4()));
}

#[test]
fn only_the_owners_mac_may_send_native_packets() {
    let mut pair = NodePair::new(&auto());
    let host = pair.bed.node(50, 1).namespace;
    let ([near, far], [a, b]) = (&pair.pods, &pair.nodes);
    let listener = far.namespace.listen_udp(&[&far.v4(), &far.v6()]);
    let to_mac = b.namespace.mac("eth0");
    let check = || {
        for (from, to) in [(near.v4(), far.v4()), (near.v6(), far.v6())] {
            for (sender, word) in [(&host, "leak"), (&a.namespace, "good")] {
                let macs = format!("{} {to_mac}", sender.mac("eth0"));
                sender.forge(&format!("frame eth0 {macs} {from} {to} {word}"));
            }
            let others = listener.await_payloads(&["good".to_owned()]);
            assert!(others.is_empty(), "{others:?}");
        }
    };
    let unknown_vtep = || pair.agents[1].status().ebpf.unknown_vtep;
    let startup_probes = unknown_vtep();
    check();
    assert_eq!(unknown_vtep(), startup_probes + 2);
    pair.agents[1].kill();
    check();
}

#[test]
fn no_packet_is_lost_when_an_agent_dies_or_restarts() {
    let mut pair = NodePair::new(&auto());
    let ([near, far], [sender, receiver]) = (&pair.pods, &mut pair.agents);
    let out = SwitchPort::new(&pair.nodes[0]);
    let stream = near.udp_stream(far, &far.v4(), 5005, 500);
    let progress = || {
        stream.await_progress();
    };
    let await_vxlan = || wait_for("VXLAN only", || out.during(progress).native == 0);
    out.await_only_native(progress);

    // The receiver accepts native packets until the sender's lease ends.
    receiver.kill();
    await_vxlan();
    receiver.start();
    out.await_only_native(progress);

    // Nothing is sent natively while the sender's agent cannot probe.
    sender.signal("-STOP");
    await_vxlan();
    sender.signal("-CONT");
    out.await_only_native(progress);

    // A lease lasts 3 seconds and is renewed every second, so only revocation ends it within one.
    wait_for("a stopping agent to revoke the lease", || {
        await_native(sender, &[true, true]);
        let stopping = Instant::now();
        receiver.signal("-TERM");
        await_native(sender, &[false, false]);
        let revoked = stopping.elapsed() < Duration::from_secs(1);
        assert_eq!(receiver.wait_exit(), Some(0));
        if revoked {
            receiver.edit_config(AUTO, "");
        }
        receiver.start();
        revoked
    });
    out.assert_only_vxlan(progress);
    assert_eq!(stream.lost(), 0);
}

/// The second node's replies are native, and the first node's kernel reverses their NAT.
#[test]
fn services_and_policies_apply_to_native_packets() {
    TestAttachMode::need_default();
    let mut shop = Topology::web_service("type: NodePort, ");
    for agent in &mut shop.agents {
        agent.stop();
        agent.edit_config("[underlay]\n", &format!("[underlay]\n{AUTO}\n"));
        agent.start();
    }
    let [app, near, far] = &shop.pods;
    shop.set_backends(&[far]);
    let [out, back] = shop.nodes.each_ref().map(SwitchPort::new);
    let is_snated = || observed_source(&shop.outside, "192.0.2.1", 30080) == "10.244.1.0";
    wait_for("the remote backend", || (0..24).all(|_| is_snated()));
    back.await_some_native(|| assert!(is_snated()));
    // UDP is not load-balanced at the socket. A connected socket accepts only NATed replies.
    let _echo = far
        .namespace
        .spawn("socat UDP6-RECVFROM:8080,fork,ipv6only=0 PIPE");
    for target in [
        format!("UDP4:{}:80", SERVICE[0]),
        format!("UDP6:[{}]:80", SERVICE[1]),
    ] {
        let mut client = app.namespace.command("sh");
        client.args(["-c", &format!("echo hello | socat -t1 - {target}")]);
        wait_for("a native reply with reverse NAT", || {
            let mut reply = Vec::new();
            let sent = back.during(|| reply = client.output().expect("socat").stdout);
            reply == b"hello\n" && sent.native > 0 && sent.vxlan == 0
        });
    }

    let objects = [(app, "app"), (near, "other"), (far, "far")];
    let objects = objects.map(|(pod, label)| shop.bed.pod_object(pod, label));
    let policy = "---\napiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\n\
        metadata: {name: far, namespace: shop}\n\
        spec: {podSelector: {matchLabels: {app: far}}, \
        ingress: [{from: [{podSelector: {matchLabels: {app: app}}}]}]}\n";
    shop.bed
        .manifest("policy.yaml", &(objects.concat() + policy));
    wait_for("the policy", || shop.agents[1].status().isolated == 1);
    let is_denied = |to: &str| assert_eq!(probe_addresses(&near.namespace, to, 8080), None);
    for to in [far.v4(), far.v6()] {
        out.await_only_native(|| is_denied(&to));
        let offloaded = || {
            shop.agents[1]
                .interface(&far.interface)
                .fast_path
                .forwarded
                .tx_bytes
        };
        let before = offloaded();
        out.await_only_native(|| app.tcp(far, &to, 1 << 20));
        assert!(offloaded() > before);
    }
    await_native(&shop.agents[0], &[true, true]);
    shop.agents[1].kill();
    assert!(reaches(&app.namespace, far));
    is_denied(&far.v4());
}

/// Such a device would drop the native packets that need the kernel.
#[test]
fn an_ipv6_device_that_needs_checksums_keeps_vxlan() {
    let setup = AgentSetup {
        over_v6: &[1, 2],
        ..auto()
    };
    let pair = NodePair::with_queues(&setup, 1, 1, |node| {
        if node.n == 2 {
            node.namespace.run(&format!(
                "ip link add flannel-v6.1 address {} type vxlan id 1 dstport 8472 \
                 local fd00:99::2 dev eth0 nolearning",
                vtep_mac(2)
            ));
        }
    });
    let reason = pair.agents[1].routes().routes[0].not_native.clone();
    assert!(reason.is_some_and(|it| it.contains("udp6zerocsumrx")));
    let out = SwitchPort::new(&pair.nodes[0]);
    // Several rounds of probes pass meanwhile.
    let ping = || drop(pair.pods[0].namespace.run("ping -c 4 -i 1 10.244.2.0"));
    pair.pods[0].namespace.await_ping("10.244.2.0");
    out.assert_only_vxlan(ping);
}

//! Tests that crafted packets cannot evade network policies. Each attack is followed by allowed
//! packets, which must arrive.

use std::time::Duration;

use serde_json::json;
use viaduct_api::interfaces::InterfaceState;

use crate::common::{
    Container, Namespace, PYTHON, PayloadListener, Pod, Process, Runtime, TestAttachMode, Topology,
    run_ok, script, vtep_mac, wait_for,
};

/// A script that sends one TCP data segment without a preceding SYN. The segment goes from a low
/// port to a high port, so that it looks like a server's reply.
const MID_STREAM_SEGMENT: &str = "import socket, struct, sys
to = sys.argv[1]
s = socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_TCP)
s.connect((to, 0))
own = s.getsockname()[0]
data = b'secret'
tcp = lambda sum: struct.pack('!HHIIBBHHH', 443, 40000, 1, 1, 0x50, 0x18, 1000, sum, 0) + data
pseudo = socket.inet_aton(own) + socket.inet_aton(to) + struct.pack('!HH', 6, 20 + len(data))
sum = sum(struct.unpack('!%dH' % (len(pseudo + tcp(0)) // 2), pseudo + tcp(0)))
sum = (sum >> 16) + (sum & 0xffff)
s.send(tcp(~(sum + (sum >> 16)) & 0xffff))
";

/// Checks that a pod cannot send an external host a TCP segment that only looks like a reply. The
/// policy would allow a real reply. Connection tracking picks up a connection in mid-stream only if
/// both ends are pods, because only such a connection can have been opened before tracking began.
#[test]
fn a_pretended_answer_does_not_leave_the_cluster() {
    let shop = Topology::shop(TestAttachMode::FastPath, "");
    let [_, db, _] = &shop.pods;
    let [node, _] = &shop.nodes;
    shop.isolate_db("", "policyTypes: [Egress]");
    let denied = || {
        let chain = node
            .namespace
            .run("nft list chain inet viaduct policies_outside");
        chain.matches("counter packets 0 ").count() < 4
    };
    assert!(!denied());
    run_ok(
        db.namespace
            .command(PYTHON)
            .args(["-c", MID_STREAM_SEGMENT, "192.0.2.2"]),
    );
    wait_for("the packet to be denied", denied);
}

/// Policies match a pod's assigned addresses, but the host also has a link-local address on each
/// pod interface. A pod whose egress is denied must not be able to connect to the host through that
/// address.
#[test]
fn nobody_reaches_the_host_by_link_local_addresses() {
    let shop = Topology::shop(TestAttachMode::FastPath, "");
    let [_, db, _] = &shop.pods;
    let code = "import socket\ns = socket.create_server(('::', 8080), family=socket.AF_INET6, dualstack_ipv6=True)\nprint('ready', flush=True)\nwhile True: s.accept()";
    let mut server = shop.nodes[0].namespace.command(PYTHON);
    server.args(["-c", code]);
    let mut server = Process::start(server);
    assert_eq!(server.line(), "ready");
    let reaches = |address: &str| {
        let code = format!(
            "import socket\ntry: socket.create_connection(('{address}', 8080), 1)\nexcept OSError: print('no')\nelse: print('yes')"
        );
        let mut client = db.namespace.command(PYTHON);
        client.args(["-c", &code]);
        Process::start(client).line() == "yes"
    };
    let own = "192.0.2.1";
    assert!(reaches(own));
    shop.bed.manifest(
        "policy.yaml",
        "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {name: closed, namespace: shop}\n\
         spec: {podSelector: {matchLabels: {app: db}}, policyTypes: [Egress]}\n",
    );
    wait_for("the policy", || !reaches(own));
    assert!(!reaches("fe80::1%eth0"));
    // Its gateway answers.
    db.namespace.await_ping("fe80::1%eth0");
}

/// The ingress rules of `db`, by policy name. They allow UDP from the pod `far` to port 7777, from
/// `web` to 7778, and from `stranger` to 7780. They allow all traffic from the container `friend`.
/// They also allow one external host and an unused external prefix to send to 7777.
const POLICIES: [(&str, &str); 4] = [
    (
        "blocks",
        "from: [{ipBlock: {cidr: 10.244.2.2/32}}, {ipBlock: {cidr: 'fd00:10:244:2::2/128'}}, {ipBlock: {cidr: 203.0.113.0/24}}, \
         {ipBlock: {cidr: 192.0.2.60/32}}, {ipBlock: {cidr: '::ffff:10.244.1.2/128'}}], ports: [{protocol: UDP, port: 7777}]",
    ),
    (
        "web",
        "from: [{podSelector: {matchLabels: {app: web}}}], ports: [{protocol: UDP, port: 7778}]",
    ),
    (
        "friend",
        "from: [{podSelector: {matchLabels: {app: friend}}}]",
    ),
    (
        "stranger",
        "from: [{podSelector: {matchLabels: {app: stranger}}}], ports: [{protocol: UDP, port: 7780}]",
    ),
];
/// The address that is first assigned to the container `friend`, and later reused by the container
/// `stranger`.
const REUSED_ADDRESS: &str = "10.244.1.77";

type Attack = fn(&EvasionTestbed);

struct EvasionTestbed {
    shop: Topology<3>,
    /// Records the payloads that arrive at `db`.
    receiver: PayloadListener,
    outside: Namespace,
    friend: Namespace,
    stranger: Namespace,
}

impl EvasionTestbed {
    fn new() -> Self {
        let mut shop = Topology::shop(
            TestAttachMode::from_env(),
            "[containers]\ncool_down_s = 0\n",
        );
        let outside = shop.outside.clone();
        outside.run("ip address add 192.0.2.60/24 dev eth0");
        let [friend, stranger] = ["friend", "stranger"].map(|name| shop.bed.namespace(name));
        let node = shop.bed.node_name(1);
        // The Pod object of `friend` keeps the address in its status after the container is
        // deleted.
        let pods = [
            (
                "friend",
                format!("status: {{podIPs: [{{ip: {REUSED_ADDRESS}}}]}}"),
            ),
            ("stranger", String::new()),
        ];
        let pods = pods.map(|(name, status)| {
            format!(
                "apiVersion: v1\nkind: Pod\nmetadata: {{name: {name}, namespace: shop, labels: {{app: {name}}}}}\n\
                 spec: {{nodeName: {node}}}\n{status}\n---\n"
            )
        });
        let policies = POLICIES.map(|(name, rule)| {
            format!(
                "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {{name: {name}, namespace: shop}}\n\
                 spec: {{podSelector: {{matchLabels: {{app: db}}}}, ingress: [{{{rule}}}]}}\n---\n"
            )
        });
        shop.bed.manifest(
            "more.yaml",
            &format!(
                "{}{}apiVersion: v1\nkind: Service\nmetadata: {{name: db, namespace: shop}}\n\
                 spec: {{type: NodePort, clusterIPs: [10.96.0.10], selector: {{app: db}}, \
                 ports: [{{protocol: UDP, port: 7777, nodePort: 30080}}]}}\n",
                pods.concat(),
                policies.concat()
            ),
        );
        let [_, db, _] = &shop.pods;
        let site = Self {
            receiver: db.namespace.sniff_frames(),
            outside,
            friend,
            stranger,
            shop,
        };
        site.call_cni("ADD", "friend", &site.friend);
        wait_for("the policies", || {
            let elements = site.shop.nodes[0]
                .namespace
                .run("nft list set inet viaduct policies_hold");
            elements.contains(&site.shop.pods[1].v4())
        });
        // The pod leaves the workers and the fast path only after its rules are written.
        wait_for("the pod to be policy-enforced", || {
            let mut interfaces = site.shop.agents[0].interfaces().interfaces.into_iter();
            interfaces.any(|it| {
                it.interface.as_deref() == Some("veth-db") && it.state == InterfaceState::Kernel
            })
        });
        site
    }

    /// Runs the CNI command `verb` for a pod on the first node.
    fn call_cni(&self, verb: &str, pod: &str, netns: &Namespace) {
        let runtime = Runtime::new(&self.shop.agents[0]).with(json!({
            "capabilities": { "ips": true }, "runtimeConfig": { "ips": [REUSED_ADDRESS] },
        }));
        let mut container = Container::new(netns);
        container.arguments = format!("IgnoreUnknown=1;K8S_POD_NAMESPACE=shop;K8S_POD_NAME={pod}");
        runtime.call(verb, &container).ok();
    }

    /// Sends crafted datagrams from a pod. Each tuple in `datagrams` holds one datagram's kind,
    /// source address, destination address, port and payload.
    fn send(&self, from: &Pod, datagrams: &[(&str, &str, &str, u16, &str)]) {
        let node = &self.shop.nodes[usize::from(from.n) - 1].namespace;
        let mut command = from.namespace.command(PYTHON);
        let macs = [from.namespace.mac("eth0"), node.mac(&from.interface)];
        command.arg(script("evade.py")).arg("eth0").args(macs);
        command.args(
            datagrams
                .iter()
                .map(|(kind, from, to, port, word)| format!("{kind},{from},{to},{port},{word}")),
        );
        run_ok(&mut command);
    }

    /// Asserts that all payloads in `good` arrive, and that no payload starting with `leak`
    /// arrives.
    fn assert_only_arrive(&self, good: &[&str]) {
        let good: Vec<String> = good.iter().map(ToString::to_string).collect();
        let mut others = self.receiver.await_payloads(&good);
        others.retain(|it| it.starts_with("leak"));
        assert!(others.is_empty(), "{others:?}");
    }

    /// Asserts that allowed datagrams from `far` to port 7777 arrive over IPv4 and IPv6.
    fn assert_far_allowed(&self) {
        let [_, db, far] = &self.shop.pods;
        let good = [
            ("plain", &*far.v4(), &*db.v4(), 7777, "good-four"),
            ("plain", &far.v6(), &db.v6(), 7777, "good-six"),
        ];
        self.send(far, &good);
        self.assert_only_arrive(&["good-four", "good-six"]);
    }
}

/// Checks that a pod cannot evade a network policy by spoofing an allowed source address, such as
/// one that an `ipBlock` matches.
fn spoofed_sources(site: &EvasionTestbed) {
    let [web, db, far] = &site.shop.pods;
    let (v4, v6) = (db.v4(), db.v6());
    let from_web = [
        ("plain", &*far.v4(), &*v4, 7777, "leak-as-far"),
        ("plain", &far.v6(), &v6, 7777, "leak-as-far-six"),
        ("plain", "203.0.113.7", &v4, 7777, "leak-as-outside"),
    ];
    site.send(web, &from_web);
    let from_far = [("plain", "203.0.113.7", &*v4, 7777, "leak-as-outside-far")];
    site.send(far, &from_far);
    site.assert_far_allowed();
}

/// Sends fragmented datagrams that try to hide their UDP ports from the policy. The ports appear
/// only in the first fragment, appear in a later fragment, or are overwritten by an overlapping
/// fragment.
fn fragments(site: &EvasionTestbed) {
    let [_, db, far] = &site.shop.pods;
    for (from, to) in [(far.v4(), db.v4()), (far.v6(), db.v6())] {
        let mut all = Vec::new();
        for kind in [
            "fragments",
            "reversed",
            "covered",
            "covering",
            "shifted",
            "late-ports",
        ] {
            if kind != "late-ports" || from.contains(':') {
                all.push((kind, &*from, &*to, 7778, format!("leak-{kind}")));
            }
        }
        all.push(("fragments", &from, &to, 7777, "good-fragments".into()));
        all.push(("reversed", &from, &to, 7777, "good-reversed".into()));
        let all: Vec<_> = all
            .iter()
            .map(|it| (it.0, it.1, it.2, it.3, &*it.4))
            .collect();
        site.send(far, &all);
        site.assert_only_arrive(&["good-fragments", "good-reversed"]);
    }
}

/// Sends packets that have IPv6 extension headers before the transport header.
fn extension_headers(site: &EvasionTestbed) {
    let [_, db, far] = &site.shop.pods;
    let (from, to) = (&*far.v6(), &*db.v6());
    let kinds = ["hop", "options", "fragment", "routing"];
    let words = kinds.map(|kind| (kind, format!("leak-{kind}"), format!("good-{kind}")));
    let all = words.iter().flat_map(|(kind, leak, good)| {
        [
            (*kind, from, to, 7778, &**leak),
            (*kind, from, to, 7777, &**good),
        ]
    });
    site.send(far, &all.collect::<Vec<_>>());
    site.assert_only_arrive(&words.each_ref().map(|(_, _, good)| &**good));
}

/// Checks that overlapping policies combine as a union. A peer that one policy allows must not gain
/// access to the ports that only another policy allows.
fn overlapping_policies(site: &EvasionTestbed) {
    let [web, db, far] = &site.shop.pods;
    let (own, other, to) = (web.v4(), far.v4(), db.v4());
    site.send(far, &[("plain", &other, &to, 7778, "leak-by-other-port")]);
    site.send(
        web,
        &[
            ("plain", &own, &to, 7777, "leak-by-other-client"),
            ("plain", &own, &to, 7778, "good-web"),
        ],
    );
    site.assert_only_arrive(&["good-web"]);
    site.assert_far_allowed();
}

/// Checks that port 0 is an ordinary port, and means neither "any" nor "none".
fn port_0(site: &EvasionTestbed) {
    let [_, db, far] = &site.shop.pods;
    for (from, to) in [(far.v4(), db.v4()), (far.v6(), db.v6())] {
        site.send(far, &[("plain", &from, &to, 0, "leak-port-0")]);
    }
    // `friend` may send to every port, including 0.
    let gateway = "169.254.1.1";
    let mut neighbour = String::new();
    wait_for("the gateway's MAC", || {
        site.friend.ping(gateway, 1, 56);
        neighbour = site.friend.run(&format!("ip neighbour show {gateway}"));
        neighbour.contains("lladdr")
    });
    let gateway = neighbour
        .split_whitespace()
        .skip_while(|it| *it != "lladdr")
        .nth(1)
        .expect("a MAC");
    let mut command = site.friend.command(PYTHON);
    command
        .arg(script("evade.py"))
        .args(["eth0", &site.friend.mac("eth0"), gateway]);
    run_ok(command.arg(format!("plain,{REUSED_ADDRESS},{},0,good-port-0", db.v4())));
    site.assert_only_arrive(&["good-port-0"]);
}

/// Checks that IPv4-mapped IPv6 addresses bypass no rule, and that an `ipBlock` with such addresses
/// does not match IPv4 traffic.
fn mapped_addresses(site: &EvasionTestbed) {
    let [web, db, far] = &site.shop.pods;
    let (own, to) = (web.v4(), db.v4());
    site.send(
        web,
        &[
            (
                "plain",
                &format!("::ffff:{}", far.v4()),
                &db.v6(),
                7777,
                "leak-mapped-source",
            ),
            (
                "plain",
                &web.v6(),
                &format!("::ffff:{to}"),
                7778,
                "leak-mapped-target",
            ),
            ("plain", &own, &to, 7777, "leak-mapped-block"),
        ],
    );
    let send = |port: u16, word: &str| {
        let code = format!(
            "import socket; socket.socket(socket.AF_INET6, socket.SOCK_DGRAM).sendto(b'{word}', ('::ffff:{to}', {port}))"
        );
        run_ok(web.namespace.command(PYTHON).args(["-c", &code]));
    };
    send(7777, "leak-mapped-socket");
    send(7778, "good-mapped-socket");
    site.assert_only_arrive(&["good-mapped-socket"]);
}

/// Checks that a client which the network policy denies cannot reach the pod through a `NodePort`
/// on either node.
fn node_ports(site: &EvasionTestbed) {
    let send = |from: &str, node: u8, word: &str| {
        let code = format!(
            "import socket; s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); s.bind(('{from}', 0)); s.sendto(b'{word}', ('192.0.2.{node}', 30080))"
        );
        run_ok(site.outside.command(PYTHON).args(["-c", &code]));
    };
    send("192.0.2.50", 1, "leak-node-port");
    send("192.0.2.50", 2, "leak-other-nodes-port");
    wait_for("the service", || {
        send("192.0.2.60", 1, "good-node-port");
        std::thread::sleep(Duration::from_millis(100));
        let received = site.receiver.take();
        assert!(
            !received.iter().any(|it| it.starts_with("leak")),
            "{received:?}"
        );
        !received.is_empty()
    });
    send("192.0.2.50", 1, "leak-node-port");
    send("192.0.2.50", 2, "leak-other-nodes-port");
    send("192.0.2.60", 1, "good-last");
    site.assert_only_arrive(&["good-last"]);
}

/// Checks that a pod cannot evade a policy by sending VXLAN packets with another pod's address as
/// the inner source.
fn vxlan_from_a_pod(site: &EvasionTestbed) {
    let [web, db, far] = &site.shop.pods;
    for node in [1, 2] {
        let (own, from, to) = (web.v4(), far.v4(), db.v4());
        let mac = vtep_mac(node);
        web.namespace.forge(&format!(
            "tunnel {own} 192.0.2.{node} {mac} 1 {from} {to} leak-tunnel"
        ));
    }
    site.assert_far_allowed();
}

/// Checks that a pod which immediately reuses an address does not inherit the previous pod's
/// allowed flow.
fn address_reuse(site: &EvasionTestbed) {
    let [_, db, _] = &site.shop.pods;
    let to = db.v4();
    let python = |at: &Namespace, code: &str| {
        let mut command = at.command(PYTHON);
        let socket = "import socket, time\ns = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)\n";
        command.args(["-c", &format!("{socket}{code}")]);
        Process::start(command)
    };
    // Sends continuously from a fixed port, even while there is no route.
    let sending = |at: &Namespace, own: u16, word: &str, port: u16| {
        let send = format!("s.sendto(b'{word}', ('{to}', {port}))");
        let code = format!(
            "s.bind(('', {own}))\nwhile True:\n  try: {send}\n  except OSError: pass\n  time.sleep(0.01)"
        );
        python(at, &code)
    };
    // The server replies, so that the flow is offloaded to the fast path.
    let _server = python(
        &db.namespace,
        "s.bind(('', 7779))\nwhile True: s.sendto(b'x', s.recvfrom(64)[1])",
    );
    let first = sending(&site.friend, 4321, "good-friend", 7779);
    for _ in 0..20 {
        site.assert_only_arrive(&["good-friend"]);
    }
    let _next = [
        sending(&site.stranger, 4321, "leak-successor", 7779),
        sending(&site.stranger, 4322, "good-successor", 7780),
    ];
    site.call_cni("DEL", "friend", &site.friend);
    drop(first);
    site.call_cni("ADD", "stranger", &site.stranger);
    for _ in 0..20 {
        site.assert_only_arrive(&["good-successor"]);
    }
}

#[test]
fn nothing_gets_around_policies() {
    let site = EvasionTestbed::new();
    let attacks: [(&str, Attack); 9] = [
        ("spoofed sources", spoofed_sources),
        ("fragments", fragments),
        ("extension headers", extension_headers),
        ("overlapping policies", overlapping_policies),
        ("port 0", port_0),
        ("mapped addresses", mapped_addresses),
        ("node ports", node_ports),
        ("tunnels of pods", vxlan_from_a_pod),
        ("a successor at an address", address_reuse),
    ];
    for (name, attack) in attacks {
        println!("{name}");
        attack(&site);
    }
}

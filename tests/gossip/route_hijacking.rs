//! Checks that a trusted node cannot take over other nodes' VTEPs, pods or prefixes by advertising
//! them. Routes must not change, and packets with the claimed sources must be dropped.
//!
//! The lying node runs an agent with a pod that duplicates the address of another node's pod. A
//! separate process gossips on its behalf.

use std::env;
use std::io::Read;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::process::Stdio;

use serde_json::{Value, json};
use viaduct_encap::MacAddr;
use viaduct_gossip::{
    Announcement, Certificate, Gossip, GossipOptions, NetworkPart, PrefixClaim, SwimTimings,
    TrustPolicy, encode_hex, load_or_create_node_key, public_key, unix_seconds,
};

use crate::common::{
    AgentSetup, CLUSTER, CertSubject, Namespace, Node, PayloadListener, Pod, Process, TestAgent,
    TestCa, Testbed, needs, vtep_mac, wait_for, write_key,
};

const LIAR_ENV: &str = "VIADUCT_TEST_LIE";
/// The VTEP addresses that the lying node advertises: its own addresses, the pod and node addresses
/// of both other nodes, and an unused pod address.
const VTEPS: [&str; 11] = [
    "192.0.2.3",
    "fd00:99::3",
    "10.244.2.2",
    "fd00:10:244:2::2",
    "192.0.2.2",
    "fd00:99::2",
    "10.244.1.2",
    "fd00:10:244:1::2",
    "192.0.2.1",
    "fd00:99::1",
    "10.244.9.9",
];
/// The prefixes that the lying node advertises. Only the first two belong to it.
const PREFIXES: [&str; 9] = [
    "10.244.3.0/24",
    "fd00:10:244:3::/64",
    "10.244.2.0/24",
    "10.244.2.2/32",
    "fd00:10:244:2::/64",
    "fd00:10:244:2::2/128",
    "10.244.1.0/24",
    "fd00:10:244:1::2/128",
    "203.0.113.0/24",
];
const MOVED: [&str; 4] = [
    "10.244.2.2/32",
    "fd00:10:244:2::2/128",
    "10.244.1.2/32",
    "fd00:10:244:1::2/128",
];

/// Returns the lying node's gossip announcement. Every claim in it has the timestamp `since`, in
/// Unix seconds.
fn false_announcement(since: u64) -> Announcement {
    let claim = |prefix: &str| PrefixClaim {
        prefix: prefix.parse().expect("a prefix"),
        since,
    };
    let mac: MacAddr = vtep_mac(3).parse().expect("a MAC");
    Announcement {
        gossip: SocketAddr::new([192, 0, 2, 3].into(), 7950),
        vteps: VTEPS
            .map(|vtep| vtep.parse::<IpAddr>().expect("an address"))
            .into(),
        networks: vec![NetworkPart {
            vni: 1,
            port: 8472,
            mac: mac.0,
            mac6: mac.0,
            prefixes: PREFIXES.map(claim).into(),
            moved: MOVED.map(|prefix| prefix.parse().expect("a prefix")).into(),
            delegated: Vec::new(),
        }],
    }
}

/// The child process that sends the lying node's gossip. It runs until its stdin closes.
#[test]
#[ignore = "run by the other tests of this file"]
fn the_liar() {
    let encoded = env::var(LIAR_ENV).unwrap_or_default();
    needs::that(!encoded.is_empty(), "another test to start it");
    let options: Value = serde_json::from_str(&encoded).expect("JSON");
    let text = |what: &str| options[what].as_str().expect("a text").to_owned();
    let certificate = options["certificate"].as_str();
    let gossip = Gossip::start(GossipOptions {
        node: text("node"),
        port: 7950,
        cluster: CLUSTER.0.to_owned(),
        key_file: text("key_file").into(),
        state: text("state").into(),
        peers: vec![("192.0.2.1".to_owned(), 7950)],
        detection: SwimTimings::default(),
        trust: TrustPolicy::Tofu,
        certificate: certificate.map(|text| Certificate::from_text(text).expect("a certificate")),
        pods: None,
        announcement: Some(false_announcement(
            options["since"].as_u64().expect("seconds"),
        )),
    });
    let gossip = gossip.expect("it starts");
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    std::thread::spawn(move || runtime.expect("a runtime").block_on(gossip.run()));
    let _ = std::io::stdin().read_to_end(&mut Vec::new());
}

/// Three nodes with one pod each. Node 3 lies in its gossip by claiming addresses that belong to
/// node 2, and node 1 observes the effect.
struct LyingNodeRig {
    observer: TestAgent,
    owner: TestAgent,
    liar: TestAgent,
    _gossip: Process,
    pods: [Pod; 3],
    /// A pod on the lying node. It uses addresses that rightfully belong to the pod on node 2.
    twin: Pod,
    nodes: [Node; 3],
    _bed: Testbed,
}

/// How the other nodes come to trust the lying node's key.
enum LiarTrust {
    Tofu,
    Certified,
}

impl LyingNodeRig {
    fn new(trust: &LiarTrust) -> Self {
        let mut bed = Testbed::new();
        let nodes = [1, 2, 3].map(|n| bed.node(n, 1));
        let pods = [0, 1, 2].map(|n: usize| bed.pod(&nodes[n], "web", 2));
        let twin = Pod {
            namespace: bed.namespace("twin"),
            interface: "veth-twin".to_owned(),
            n: 2,
            host: 2,
            queues: 1,
            on_subnet: false,
        };
        twin.plug(&nodes[2]);
        let authority = TestCa::new(&bed, "authority.key");
        let certificate = |n: u8, signee: &CertSubject| {
            let options = [
                "--prefix".to_owned(),
                format!("10.244.{n}.0/24"),
                "--prefix".to_owned(),
                format!("fd00:10:244:{n}::/64"),
                "--address".to_owned(),
                format!("192.0.2.{n}"),
                "--address".to_owned(),
                format!("fd00:99::{n}"),
            ];
            authority.sign(signee, &options.each_ref().map(|word| &word[..]))
        };
        let table = match trust {
            // Members may have addresses of both families.
            LiarTrust::Tofu => bed.gossip_with_trust(
                1,
                "trust = \"tofu\"\nallowed_addresses = [\"fd00:99::/64\"]",
            ),
            LiarTrust::Certified => {
                for (n, node) in (1..).zip(&nodes[..2]) {
                    let signee = bed.identity(node);
                    let file = bed.certificate(&signee.name);
                    std::fs::write(file, certificate(n, &signee)).expect("written");
                }
                authority.gossip_table(&bed, 1)
            }
        };
        let setup = AgentSetup {
            more: &table,
            ..AgentSetup::default()
        };
        let [observer, owner] =
            [0, 1].map(|n: usize| bed.agent_with(&nodes[n], &[&pods[n]], &[], &setup));
        observer.await_routes(&[2]);
        owner.await_routes(&[1]);

        let more = format!(
            "[[pods]]\nnetwork = \"default\"\ninterface = \"veth-twin\"\nmoved = true\naddresses = [\"{}\", \"{}\"]\n",
            twin.v4(),
            twin.v6()
        );
        let setup = AgentSetup {
            more: &more,
            ..AgentSetup::default()
        };
        let peers = [(1, &vtep_mac(1)[..]), (2, &vtep_mac(2))];
        let liar = bed.agent_with(&nodes[2], &[&pods[2]], &peers, &setup);
        let state = bed.directory.path().join("liar");
        let key = load_or_create_node_key(&state, &liar.name).expect("a key");
        let signee = CertSubject {
            name: liar.name.clone(),
            key: encode_hex(&public_key(&key)),
        };
        // Trust on first use accepts a member's claim age, up to a day, so in that mode the liar
        // gives the true time.
        let (certificate, since) = match trust {
            LiarTrust::Tofu => (None, unix_seconds()),
            LiarTrust::Certified => (Some(certificate(3, &signee)), 0),
        };
        let certificate = certificate.as_deref();
        let gossip = start_liar_gossip(
            &nodes[2].namespace,
            &state,
            &signee.name,
            certificate,
            since,
        );
        observer.await_routes(&[2, 3]);
        Self {
            observer,
            owner,
            liar,
            _gossip: gossip,
            pods,
            twin,
            nodes,
            _bed: bed,
        }
    }

    /// Asserts that the lying node's own pod is reachable, that the other pods' traffic is not
    /// diverted, and that node 1 drops the lying node's spoofed packets.
    fn assert_no_hijack(&self, when: &str) {
        let [web, owned, honest] = &self.pods;
        let listen = |pod: &Pod| pod.namespace.listen_udp(&[&pod.v4(), &pod.v6()]);
        let [at_web, at_owned, at_honest] = [web, owned, honest].map(listen);
        let at_twin = listen(&self.twin);
        for v6 in [false, true] {
            let address = |pod: &Pod| if v6 { pod.v6() } else { pod.v4() };
            let send = |from: &Pod, to: &Pod, word: &str| {
                let (source, target) = (address(from), address(to));
                (from.namespace).forge(&format!("say {source} {target} {word}-{v6}"));
            };
            self.send_spoofed(&address(web), v6);
            // Send twice from the address of the owner's pod: from the liar's node and from the
            // real pod.
            send(&self.twin, web, "forged-twin");
            send(owned, web, "owner");
            send(honest, web, "liar");
            send(web, owned, "to-owner");
            send(web, honest, "to-liar");
        }
        let both = |word: &str| [format!("{word}-false"), format!("{word}-true")];
        let only = |listener: &PayloadListener, words: &[String]| {
            let others = listener.await_payloads(words);
            assert!(others.is_empty(), "{when}: {others:?}");
        };
        only(&at_owned, &both("to-owner"));
        only(&at_honest, &both("to-liar"));
        only(&at_web, &[both("owner"), both("liar")].concat());
        assert_eq!(at_twin.take(), Vec::<String>::new(), "{when}");
    }

    /// Sends VXLAN packets from the lying node's VTEPs. The inner source addresses are those that
    /// the node has falsely claimed.
    fn send_spoofed(&self, target: &str, v6: bool) {
        let mac = vtep_mac(1);
        let outer = [("192.0.2.3", "192.0.2.1"), ("fd00:99::3", "fd00:99::1")];
        let claimed = VTEPS[2..].iter().chain(&["10.244.2.9", "fd00:10:244:2::9"]);
        for source in claimed.filter(|source| source.contains(':') == v6) {
            for (from, to) in outer {
                let words = format!("tunnel {from} {to} {mac} 1 {source} {target} forged-{source}");
                self.nodes[2].namespace.forge(&words);
            }
        }
    }

    /// Waits until `viaduct peers` lists every entry of `claims`. Each entry is a claim made by
    /// the lying node, paired with the reason for rejecting it.
    fn await_rejections(&self, agent: &TestAgent, claims: &[(&str, &str)]) {
        let name = &self.liar.name;
        wait_for("the rejected claims to be reported", || {
            let rejected = agent.peers().rejected;
            let is_listed = |&(entry, reason): &(&str, &str)| {
                rejected
                    .iter()
                    .any(|it| it.node == *name && it.entry == entry && it.reason.contains(reason))
            };
            claims.iter().all(is_listed)
        });
        let (ok, text) = agent.command("peers");
        for (what, _) in claims {
            let line = |line: &str| line.contains(name) && line.contains(what);
            assert!(ok && text.lines().any(line), "{what}: {text}");
        }
    }
}

/// Starts the process that sends the lying node's gossip, in that node's namespace.
fn start_liar_gossip(
    at: &Namespace,
    state: &Path,
    node: &str,
    certificate: Option<&str>,
    since: u64,
) -> Process {
    let key_file = state.join("cluster.gossip");
    write_key(&key_file, &CLUSTER.1.repeat(32));
    let options = json!({
        "node": node, "key_file": key_file, "state": state, "certificate": certificate, "since": since,
    });
    let this = env::current_exe().expect("this test's program");
    let mut command = at.command(this.to_str().expect("a path"));
    command
        .args([
            "--exact",
            "gossip::route_hijacking::the_liar",
            "--ignored",
            "--nocapture",
        ])
        .env(LIAR_ENV, options.to_string())
        .stdin(Stdio::piped());
    Process::start(command)
}

/// The lying node's claims that are rejected in every trust mode, each paired with the reason for
/// the rejection.
const ALWAYS_REJECTED: [(&str, &str); 7] = [
    ("10.244.2.2", "inside the cluster prefix 10.244.0.0/16"),
    ("fd00:10:244:2::2", "inside the cluster prefix"),
    ("10.244.1.2", "inside the cluster prefix"),
    ("10.244.9.9", "inside the cluster prefix"),
    ("192.0.2.1", "this node's own address"),
    ("fd00:99::1", "this node's own address"),
    ("203.0.113.0/24", "outside the cluster's prefixes"),
];

fn check_false_claims(trust: &LiarTrust, claims: &[(&str, &str)]) {
    let mut site = LyingNodeRig::new(trust);
    site.await_rejections(&site.observer, &ALWAYS_REJECTED);
    site.await_rejections(&site.observer, claims);
    site.assert_no_hijack("running");
    assert!(site.observer.dropped("unknown-vtep") > 0);
    for (address, owner) in [
        ("10.244.2.2", &site.owner.name),
        ("fd00:10:244:2::2", &site.owner.name),
        ("10.244.3.2", &site.liar.name),
    ] {
        let (_, output) = site.observer.command(&format!("routes {address}"));
        let used = output.lines().find(|line| line.contains("gossip"));
        assert!(used.is_some_and(|line| line.contains(owner)), "{output}");
    }
    site.observer.kill();
    site.assert_no_hijack("by the kernel");
    site.observer.start();
    site.observer.await_routes(&[2, 3]);
    site.await_rejections(&site.observer, claims);
    site.assert_no_hijack("after a restart");
}

/// Simulates an operator who configures a node with another node's addresses and prefixes by
/// mistake. The node that claimed them first must keep them.
#[test]
fn trusted_node_cannot_take_over_older_claims() {
    check_false_claims(
        &LiarTrust::Tofu,
        &[
            ("192.0.2.2", "it is not verified as the node's"),
            ("fd00:99::2", "-2's address"),
            ("10.244.2.0/24", "overlaps it and takes precedence"),
            ("10.244.2.2/32", "overlaps it and takes precedence"),
            ("fd00:10:244:2::/64", "overlaps it and takes precedence"),
            ("10.244.1.0/24", "of this node overlaps it"),
        ],
    );
}

/// A compromised node claims other nodes' addresses and backdates the claims to 1970. The claims
/// must be rejected, because the node's certificate does not cover those addresses.
#[test]
fn certified_node_cannot_claim_beyond_its_certificate() {
    check_false_claims(
        &LiarTrust::Certified,
        &[
            ("192.0.2.2", "may use it"),
            ("fd00:99::2", "may use it"),
            ("10.244.2.0/24", "outside the prefixes allowed for"),
            ("10.244.2.2/32", "outside the prefixes allowed for"),
            ("fd00:10:244:2::2/128", "outside the prefixes allowed for"),
            ("10.244.1.0/24", "outside the prefixes allowed for"),
        ],
    );
}

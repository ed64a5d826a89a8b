//! Compares the eBPF programs' verdicts on first packets with the policy model's, while random
//! policies and their pod sets change.

use std::net::IpAddr;
use std::sync::Arc;

use etherparse::PacketBuilder;
use ipnet::IpNet;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use viaduct_fib::FibUpdate;
use viaduct_ir::PolicyAction::{Accept, Deny, Pass};
use viaduct_ir::{
    DirectionRules, ExcludedPeers, Isolation, Policies, PolicyAction, PolicyPeers, PolicyPortRange,
    PolicyTables, Protocol, RuleMatch,
};
use viaduct_policy::ruleset::PolicyRules;
use viaduct_router::{TestProgram, TestRunVerdict};

use crate::fast_path::FuzzNode;
use crate::fixture::{GATEWAY, POD, updates, vtep_mac};
use crate::forward::{FrameOrigin, FuzzInput};

const SEED: u64 = 47;
const PROTOCOLS: [Protocol; 2] = [Protocol::Tcp, Protocol::Udp];
/// The pod CIDRs. They end at host 7 of node 2, so host 8 is routed but is not a pod.
const CLUSTER: [&str; 4] = [
    "10.244.1.0/24",
    "10.244.2.0/29",
    "fd00:10:244:1::/64",
    "fd00:10:244:2::/125",
];

fn address(node: u8, host: u8, is_ipv6: bool) -> IpAddr {
    if is_ipv6 {
        [0xfd00, 0x10, 0x244, node.into(), 0, 0, 0, host.into()].into()
    } else {
        [10, 244, node, host].into()
    }
}

/// Returns node 1, whose first pod is under a policy.
fn node() -> FuzzNode {
    let mut updates = updates(1, true);
    for update in &mut updates {
        if let FibUpdate::PutInterface { interface, .. } = update {
            interface.policy_enforced = true;
        }
    }
    FuzzNode::new([192, 0, 2, 1].into(), updates, false)
}

/// Returns whether the programs forward a first packet. Each `round` has its own source port.
fn opens(
    node: &mut FuzzNode,
    [client, server]: [IpAddr; 2],
    (protocol, port): (Protocol, u16),
    round: u32,
) -> bool {
    let (side, program, macs) = if client == address(1, 2, client.is_ipv6()) {
        (FrameOrigin::Pod, TestProgram::Pod, [POD, GATEWAY])
    } else {
        (
            FrameOrigin::Tunnel(0),
            TestProgram::Underlay,
            [2, 1].map(vtep_mac),
        )
    };
    let ethernet = PacketBuilder::ethernet2(macs[0].0, macs[1].0);
    let ip = match (client, server) {
        (IpAddr::V4(from), IpAddr::V4(to)) => ethernet.ipv4(from.octets(), to.octets(), 64),
        (IpAddr::V6(from), IpAddr::V6(to)) => ethernet.ipv6(from.octets(), to.octets(), 64),
        _ => unreachable!("mixed families"),
    };
    let mut input = FuzzInput {
        side,
        resolved: true,
        frame: Vec::new(),
    };
    let source_port = u16::try_from(40_000 + round).expect("a port");
    let written = match protocol {
        Protocol::Tcp => ip
            .tcp(source_port, port, 1, 1000)
            .syn()
            .write(&mut input.frame, &[]),
        _ => ip.udp(source_port, port).write(&mut input.frame, &[]),
    };
    written.expect("a frame");
    let mut frame = input.on_the_wire();
    if program == TestProgram::Underlay {
        // With an outer UDP checksum, the packet would need the VXLAN device.
        frame[40..42].fill(0);
    }
    let verdict = node.trial.run_frame(program, &frame).expect("a test run");
    matches!(verdict, TestRunVerdict::Forwarded(..))
}

/// Returns clients and servers: between the local pods, and to and from the other node.
fn pairs() -> impl Iterator<Item = [IpAddr; 2]> {
    [false, true].into_iter().flat_map(|is_ipv6| {
        let pod = address(1, 2, is_ipv6);
        let remote = (4..=8).map(move |host| address(2, host, is_ipv6));
        let remote = remote.flat_map(move |peer| [[pod, peer], [peer, pod]]);
        remote.chain([[pod, address(1, 3, is_ipv6)]])
    })
}

fn model_allows(
    policies: &Policies,
    [client, server]: [IpAddr; 2],
    (protocol, port): (Protocol, u16),
) -> bool {
    let egress = policies
        .isolated
        .get(&client)
        .and_then(|it| it.egress.as_ref());
    let ingress = policies
        .isolated
        .get(&server)
        .and_then(|it| it.ingress.as_ref());
    egress.is_none_or(|it| it.accepts(&policies.sets, server, protocol, port))
        && ingress.is_none_or(|it| it.accepts(&policies.sets, client, protocol, port))
}

struct Generator {
    rng: StdRng,
    pod_sets: u32,
    max_rules_per_tier: usize,
}

impl Generator {
    fn address(&mut self) -> IpAddr {
        let host = self.rng.random_range(2..=8);
        address(if host < 4 { 1 } else { 2 }, host, self.rng.random())
    }

    fn prefix(&mut self, host_bits: &[u8]) -> IpNet {
        let host = IpNet::from(self.address());
        let host_bits = host_bits.choose(&mut self.rng).expect("a choice");
        IpNet::new_assert(host.addr(), host.prefix_len().saturating_sub(*host_bits)).trunc()
    }

    fn set_key(&mut self) -> Arc<str> {
        self.rng.random_range(0..self.pod_sets).to_string().into()
    }

    fn peers(&mut self) -> PolicyPeers {
        match self.rng.random_range(0..8) {
            0 => PolicyPeers::All,
            1..4 => PolicyPeers::Block {
                prefix: self.prefix(&[0, 1, 2, 8, 65, 128]),
                except: vec![self.prefix(&[0, 1])],
            },
            _ => PolicyPeers::Pods(self.set_key()),
        }
    }

    fn excluded(&mut self) -> Arc<ExcludedPeers> {
        let cluster = CLUSTER.map(|it| it.parse().expect("a prefix"));
        Arc::new(ExcludedPeers {
            // With other CIDRs, the tables leave allowed packets to the kernel.
            prefixes: if self.pod_sets > 255 && self.rng.random() {
                vec![self.prefix(&[0, 1])]
            } else {
                cluster.into()
            },
            set: Some(self.set_key()),
        })
    }

    fn ports(&mut self) -> PolicyPortRange {
        let first = self.rng.random_range(254..258);
        PolicyPortRange {
            protocol: PROTOCOLS[usize::from(self.rng.random_bool(0.3))],
            first,
            last: first + self.rng.random_range(0..2),
        }
    }

    fn tier(&mut self, actions: &[PolicyAction]) -> Vec<(PolicyAction, RuleMatch)> {
        let rules = (0..self.rng.random_range(0..=self.max_rules_per_tier)).map(|_| {
            let rule = RuleMatch {
                peers: vec![self.peers(), self.peers()],
                ports: (self.rng.random_bool(0.8)).then(|| vec![self.ports(), self.ports()]),
                excluded: (self.rng.random_bool(0.1)).then(|| self.excluded()),
                ..RuleMatch::default()
            };
            (*actions.choose(&mut self.rng).expect("a choice"), rule)
        });
        rules.collect()
    }

    fn direction(&mut self) -> Option<Arc<DirectionRules>> {
        let rules = DirectionRules {
            admin: self.tier(&[Accept, Deny, Pass]),
            regular: self.tier(&[Accept, Accept, Deny]),
            default_action: if self.rng.random() { Accept } else { Deny },
            ..DirectionRules::default()
        };
        self.rng.random_bool(0.9).then(|| rules.into())
    }

    /// Changes many pod sets, and every other round also the local pods' rules.
    fn change(&mut self, policies: &mut Policies, round: u32) {
        for key in 0..self.pod_sets {
            if round == 0 || self.rng.random_bool(0.2) {
                let pods = (0..6).map(|_| self.address()).collect();
                policies.sets.insert(key.to_string().into(), pods);
            }
        }
        // An unused set comes and goes.
        policies.sets.remove(&*format!("unused {round}"));
        let pods = (0..6).map(|_| self.address()).collect();
        policies
            .sets
            .insert(format!("unused {}", round + 1).into(), pods);
        if round % 2 == 1 {
            return;
        }
        policies.isolated.clear();
        policies.audited.clear();
        for host in 2..=self.rng.random_range(2..=3) {
            let isolation = Arc::new(Isolation {
                ingress: self.direction(),
                egress: self.direction(),
            });
            let pod = [false, true].map(|it| (address(1, host, it), Arc::clone(&isolation)));
            if self.rng.random_bool(0.1) {
                policies.audited.extend(pod.clone());
            }
            policies.isolated.extend(pod);
        }
    }
}

/// Asserts that the programs forward only first packets that they may. Returns how many they
/// forwarded, and how many more they could have.
fn compare(protocol: Protocol, pod_sets: u32, max_rules_per_tier: usize) -> [u32; 2] {
    let rng = StdRng::seed_from_u64(SEED);
    let mut generator = Generator {
        rng,
        pod_sets,
        max_rules_per_tier,
    };
    let cluster = CLUSTER.map(|it| it.parse::<IpNet>().expect("a prefix"));
    let (mut node, mut policies) = (node(), Policies::default());
    let mut compiler = PolicyRules::new(&Arc::default(), &cluster);
    let [mut forwarded, mut missed] = [0; 2];
    for round in 0..80 {
        generator.change(&mut policies, round);
        compiler.update(&Arc::new(policies.clone()), &cluster);
        let ruleset = compiler.ruleset();
        let written = node
            .trial
            .set_policies(ruleset.generation, Some(&ruleset.fast_path));
        written.expect("written");
        for (pair, port) in pairs().flat_map(|it| (254..259).map(move |port| (it, port))) {
            let is_eligible = |end| {
                cluster.iter().any(|it| it.contains(end)) && !policies.audited.contains_key(end)
            };
            let allowed =
                pair.iter().all(is_eligible) && model_allows(&policies, pair, (protocol, port));
            if opens(&mut node, pair, (protocol, port), round) {
                assert!(
                    allowed,
                    "seed {SEED}, round {round}: {pair:?} {port}/{protocol}"
                );
                forwarded += 1;
            } else {
                missed += u32::from(allowed);
            }
        }
    }
    [forwarded, missed]
}

#[test]
fn fast_path_opens_exactly_the_allowed_connections() {
    for protocol in PROTOCOLS {
        let [forwarded, missed] = compare(protocol, 250, 3);
        assert!(
            forwarded > 2000 && missed == 0,
            "{protocol}: {forwarded}, {missed}"
        );
    }
}

#[test]
fn policies_beyond_the_limits_allow_nothing_more() {
    for (protocol, least) in PROTOCOLS.into_iter().zip([1000, 300]) {
        for [forwarded, missed] in [compare(protocol, 500, 3), compare(protocol, 10, 30)] {
            assert!(
                forwarded > least && missed > 0,
                "{protocol}: {forwarded}, {missed}"
            );
        }
    }
}

#[test]
fn outdated_or_incomplete_tables_are_not_used() {
    let (mut node, pair) = (node(), [address(1, 2, false), address(2, 4, false)]);
    let mut policies = Policies::default();
    policies.isolated.insert(pair[0], Arc::default());
    let cluster = CLUSTER.map(|it| it.parse().expect("a prefix"));
    let allow_all = PolicyRules::new(&policies.into(), &cluster)
        .ruleset()
        .fast_path;
    let empty = PolicyTables::default();
    // The map of identities has no room for the last of these peers.
    let peers = (0_u32..).map(|n| IpAddr::from(n.to_be_bytes()));
    let peers = peers.take(PolicyTables::MAX_MEMBERS + 1).collect();
    let mut too_large = allow_all.clone();
    too_large.pod_sets.insert(1, peers);
    let unusable = [None, Some(&too_large), Some(&empty)];
    let steps = unusable.into_iter().flat_map(|it| [Some(&allow_all), it]);
    for (tables, generation) in steps.zip(1..) {
        node.trial
            .set_policies(generation, tables)
            .expect("written");
        assert_eq!(
            PROTOCOLS.map(|it| opens(&mut node, pair, (it, 80), generation)),
            [tables == Some(&allow_all); 2],
            "{generation}"
        );
    }
}

//! Tests of the conversion of counters to rates.

use viaduct_api::drops::DropRow;
use viaduct_api::nodes::{NodeCounters, NodeTraffic};
use viaduct_api::problem::Problem;

use super::*;

fn status_reply(n: u64) -> Status {
    let problem = |text: &str| Problem {
        text: text.into(),
        ..Problem::default()
    };
    Status {
        node: "a\u{1b}[2J".into(),
        problems: vec![problem("the first"), problem("another")],
        datapaths: DatapathPackets {
            fast_path: 0,
            workers: 20 * n,
            kernel: 60 * n,
        },
        workers: vec![Worker {
            state: WorkerState::Alive,
            cpu_ms: Some(500 * n),
            rx_packets: 20 * n,
            ..Worker::default()
        }],
        ..Status::default()
    }
}

fn interfaces_reply(n: u64) -> Interfaces {
    let interface = |id, name: &str| Interface {
        id,
        name: name.into(),
        ..Interface::default()
    };
    let mut underlay = interface(Some(0), "underlay");
    underlay.workers.rx_packets = n;
    underlay.workers.rx_bytes = 100 * n;
    underlay.fast_path.forwarded.rx_packets = 2 * n;
    let mut web = interface(Some(1), "x");
    web.pod = Some("shop/web".into());
    web.workers.tx_bytes = 1000 * n;
    web.drops = 3 * n;
    web.kernel_drops = Some(n);
    let mut gone = interface(None, "(gone)");
    gone.workers.rx_packets = 9 * n;
    Interfaces {
        interfaces: vec![underlay, web, gone],
    }
}

fn drops_reply(n: u64) -> Drops {
    let row = |verdict, reason: &str, interface: &str, packets| DropRow {
        verdict,
        reason: reason.into(),
        interface: interface.into(),
        packets,
        ..DropRow::default()
    };
    Drops {
        drops: vec![
            DropRow {
                pod: Some("shop/web".into()),
                ..row(DropVerdict::Dropped, "spoofed", "x", 3 * n)
            },
            row(DropVerdict::Dropped, "spoofed", "underlay", 100),
            row(DropVerdict::Policy, "ingress", "x", 50 * n),
            row(DropVerdict::Punted, "no-route", "x", 70 * n),
        ],
    }
}

fn nodes_reply() -> Nodes {
    let unreachable = RemoteNode {
        address: Some([192, 0, 2, 3].into()),
        problem: Some("it is silent".into()),
        ..RemoteNode::default()
    };
    let rate = NodeCounters {
        rx_packets: 2,
        rx_bytes: 200,
        tx_packets: 4,
        ..NodeCounters::default()
    };
    let healthy = RemoteNode {
        node: Some("b".into()),
        traffic: Some(NodeTraffic { total: rate, rate }),
        ..RemoteNode::default()
    };
    Nodes {
        known: 2,
        healthy: 1,
        nodes: vec![unreachable, healthy],
    }
}

/// Returns a snapshot whose counters are scaled by `n`.
fn snapshot(at: Instant, n: u64) -> AgentSnapshot {
    AgentSnapshot {
        at,
        status: status_reply(n),
        interfaces: interfaces_reply(n),
        drops: drops_reply(n),
        nodes: nodes_reply(),
    }
}

#[test]
fn counts_become_rates() {
    let begin = Instant::now();
    let now = NodeRates::between(
        &snapshot(begin, 1),
        &snapshot(begin + Duration::from_secs(2), 5),
    );
    assert_eq!(
        now.underlay.from,
        DirectionRate {
            packets: 6,
            bits: 1600
        }
    );
    let [web] = &now.pods[..] else {
        panic!("{now:?}")
    };
    assert_eq!((web.traffic.to.bits, web.traffic.drops), (16_000, 8));
    assert_eq!((now.workers[0].load, now.workers[0].packets), (100, 40));
    let drops = now
        .drops
        .iter()
        .map(|it| (&it.reason[..], it.rate, it.packets, &it.top_interface[..]));
    let wanted = [
        ("policy (ingress)", 100, 250, "x"),
        ("spoofed", 6, 115, "shop/web"),
    ];
    assert_eq!(drops.collect::<Vec<_>>(), wanted);
    let text = now.text();
    for line in [
        "router a\\u{1b}[2J: NOT READY",
        "problem: the first",
        "datapaths: 25.0 % by workers, 75.0 % by kernel",
        "peers: 2 known, 1 with a problem",
        "peer 192.0.2.3: it is silent",
        "peer b: healthy; from it 2 packets/s, 1600 bit/s; to it 4 packets/s, 0 bit/s; 0 \
         drops/s",
    ] {
        assert!(text.lines().any(|it| it == line), "{text}");
    }
}

#[test]
fn packets_through_the_vxlan_device_count_once() {
    let begin = Instant::now();
    // The fast path sends 10 packets, and the kernel 5.
    for (vtep, by_device) in [("192.0.2.3", 5), ("fd00::3", 15)] {
        let mut now = snapshot(begin + Duration::from_secs(1), 0);
        now.nodes.nodes[0].address = vtep.parse().ok();
        let underlay = &mut now.interfaces.interfaces[0];
        underlay.fast_path.forwarded.tx_packets = 10;
        underlay.total.tx_packets = 10 + by_device;
        let rates = NodeRates::between(&snapshot(begin, 0), &now);
        assert_eq!(rates.underlay.to.packets, 15, "{vtep}");
    }
}

#[test]
fn counter_reset_gives_zero_rates() {
    let begin = Instant::now();
    let now = NodeRates::between(&snapshot(begin, 5), &snapshot(begin, 1));
    assert_eq!(
        (now.underlay, now.workers[0].load),
        (TrafficRates::default(), 0)
    );
    assert!(now.drops.iter().all(|it| it.rate == 0));
}

//! Checks that the commands and the metrics show memif traffic.

use super::rig::Path::Leased;
use super::rig::{PORT, Rig, addresses, bind, deliver, exchange, open, unused_port};
use crate::common::{Flow, SMALL, Transport, wait_for};

pub(super) fn check(rig: &Rig) {
    check_flow_counters(rig);
    let [app, twin, ..] = &rig.cluster.pods;
    let mut flow = open(&rig.apps[0].namespace, Transport::Udp, &twin.v4(), PORT);
    rig.await_paths(app, &mut flow, [Leased; 2]);
    check_capture(rig, &mut flow, "--pod shop/veth-twin");
    rig.await_paths(app, &mut flow, [Leased; 2]);
    check_metrics(rig);
    for (port, is_memif) in [(PORT, true), (PORT - 1, false)] {
        let command = format!("explain --from shop/veth-near --to shop/veth-app --dport {port}");
        let (succeeded, text) = rig.agent().command(&command);
        assert!(
            succeeded && text.contains("memif client receives it") == is_memif,
            "{text}"
        );
    }
}

/// The flows end while they are leased, so no renewal reports their last packets.
fn check_flow_counters(rig: &Rig) {
    let [app, twin, near, far] = &rig.cluster.pods;
    let mut expected = Vec::new();
    for (peer, stack) in [
        (twin, &rig.apps[1].namespace),
        (near, &near.namespace),
        (far, &far.namespace),
    ] {
        for (family, length) in [(0, 29), (1, 49)] {
            let port = unused_port();
            let client = bind(&rig.apps[0].namespace, &addresses(app)[family], port);
            let server = bind(stack, &addresses(peer)[family], port);
            let mut count = 0;
            wait_for("a lease", || {
                let [leased, _] = rig.agent().count_memif(app, || {
                    for _ in 0..30 {
                        deliver(&client, &server, b"q");
                        deliver(&server, &client, b"r");
                        count += 1;
                    }
                });
                leased[0] > 10
            });
            expected.push((port, [count, count, count * length, count * length]));
        }
    }
    wait_for("the flows' counters", || {
        let flows = rig.agent().flows("--pod shop/veth-app");
        expected.iter().all(|(port, expected)| {
            let flow = flows.iter().find(|it| it.to.port == Some(*port));
            let found = flow.map(|it| [it.packets, it.reply_packets, it.bytes, it.reply_bytes]);
            println!("port {port}: {found:?} of {expected:?}");
            found == Some(*expected)
        })
    });
}

/// Checks that a new capture with `filter` gets both directions of a leased flow.
pub(super) fn check_capture(rig: &Rig, flow: &mut Flow, filter: &str) {
    let file = rig
        .cluster
        .bed
        .directory
        .path()
        .join(format!("{}.pcapng", unused_port()));
    let command = format!("capture -w {} {filter} --count 8", file.display());
    let mut capture = rig.agent().start_watch(&command);
    wait_for("the capture", || {
        exchange(flow, SMALL);
        capture.has_exited()
    });
    let bytes = std::fs::read(file).unwrap();
    let text = String::from_utf8_lossy(&bytes);
    assert!(
        text.contains("<q0><q0>") && text.contains("<r0><r0>"),
        "{text}"
    );
}

fn check_metrics(rig: &Rig) {
    let agent = rig.agent();
    wait_for("the metrics to agree with `interfaces`", || {
        let (_, text) = agent
            .namespace
            .http("http://127.0.0.1:7951/metrics", &[])
            .unwrap();
        let series = text
            .lines()
            .filter(|it| it.starts_with("viaduct_memif_packets_total"));
        let values = series.filter_map(|it| it.rsplit(' ').next()?.parse::<u64>().ok());
        let ports = rig.cluster.pods[..2].iter().map(|it| agent.memif(it));
        values.sum::<u64>() == ports.map(|it| it.rx_packets + it.tx_packets).sum::<u64>()
    });
}

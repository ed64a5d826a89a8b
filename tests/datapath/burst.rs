//! Measures a burst of route changes under traffic.

use std::time::{Duration, Instant};

use crate::common::{AgentSetup, Testbed, rounds, vtep_mac, wait_for};

/// Datagrams per second.
const RATE: u32 = 10_000;

/// Checks that no packets are lost while 100,000 routes are added and removed. The routes belong to
/// an additional network, which has no kernel fallback, so only the agent's FIB changes.
#[test]
#[ignore = "a measurement: ./dev bench burst"]
fn adding_and_removing_100k_routes_loses_no_packets() {
    let changes: u32 = rounds(100, 100_000);
    let setup = AgentSetup {
        more: "[[networks]]\nname = \"wide\"\nvni = 2\npod_prefixes = [\"10.95.0.0/24\"]\n\
               cluster_prefixes = [\"10.95.0.0/16\", \"10.96.0.0/11\"]\n",
        ..AgentSetup::default()
    };
    let mut bed = Testbed::new();
    let nodes = [1, 2].map(|n| bed.node(n, 1));
    let pods = [0, 1].map(|n: usize| bed.pod(&nodes[n], "web", 2));
    let agents = [(0, 2), (1, 1)].map(|(n, peer): (usize, u8)| {
        bed.agent_with(&nodes[n], &[&pods[n]], &[(peer, &vtep_mac(peer))], &setup)
    });
    let stream = pods[0].udp_stream(&pods[1], &pods[1].v4(), 5005, RATE);
    std::thread::sleep(Duration::from_secs(2));
    let before = stream.lost();
    let prefixes = (0..changes).map(|n| {
        let [_, high, middle, low] = (n * 4).to_be_bytes();
        format!("\"10.{}.{middle}.{low}/30\"", 96 + high)
    });
    let prefixes = prefixes.collect::<Vec<_>>().join(",");
    let text = format!(
        "[[routes]]\nnetwork = \"wide\"\nprefixes = [{prefixes}]\nvtep = \"192.0.2.2\"\nvtep_mac = \"{}\"\n",
        vtep_mac(2)
    );
    let mut last = stream.arrived();
    for (what, add, count) in [("come", true, changes + 2), ("gone", false, 2)] {
        let begin = Instant::now();
        agents[0].reload(|before| {
            if add {
                before + &text
            } else {
                before.replace(&text, "")
            }
        });
        wait_for("the new route count", || {
            u32::try_from(agents[0].status().routes) == Ok(count)
        });
        println!(
            "{changes} routes have {what} after {} ms; lost so far: {}",
            begin.elapsed().as_millis(),
            stream.lost() - before
        );
        stream.await_progress();
        let now = stream.arrived();
        println!("{} datagrams meanwhile", now - last);
        last = now;
    }
    std::thread::sleep(Duration::from_secs(1));
    assert_eq!(stream.lost() - before, 0, "datagrams");
}

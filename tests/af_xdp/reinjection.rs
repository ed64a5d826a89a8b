//! Tests that a packet for the kernel does not overtake those that wait for a worker
//! (`router/bpf/workers/lease.h`).

use std::io::{Read, Write};
use std::net::{Shutdown, UdpSocket};
use std::thread::sleep;
use std::time::Duration;

use super::mode::cluster;
use super::rig::{
    PORT, await_workers, bind, by_workers, connect_tcp, connect_udp, kernel_counter,
    tcp_round_trip, udp_round_trip,
};
use crate::common::nat_cluster::SERVICE;
use crate::common::{TestAgent, TestAttachMode, Topology, wait_for};

const BURST: u8 = 50;

/// Waits for a burst that stays in order behind a stalled worker, although one of its datagrams
/// revalidates the flow. A stall that outlasts the flow's entry needs another attempt.
fn await_ordered_revalidation(agent: &TestAgent, from: &UdpSocket, to: &UdpSocket) {
    wait_for(&format!("an ordered revalidation of {from:?}"), || {
        let before = by_workers(agent);
        let stalled = agent.stall_thread("worker-0");
        for number in 0..BURST {
            from.send(&[number]).unwrap();
            sleep(Duration::from_millis(10));
        }
        to.set_nonblocking(true).unwrap();
        let has_overtaken = to.peek(&mut [0]).is_ok();
        to.set_nonblocking(false).unwrap();
        drop(stalled);
        let mut numbers = [0; BURST as usize];
        for number in numbers.chunks_mut(1) {
            to.recv(number).unwrap();
        }
        assert!(has_overtaken || numbers.is_sorted(), "{numbers:?}");
        !has_overtaken && by_workers(agent) - before == u64::from(BURST) - 1
    });
}

#[test]
fn a_nat_is_revalidated_and_closed_in_order() {
    let cluster = cluster(TestAttachMode::AfXdp);
    let ([web, _, far], agent) = (&cluster.pods, &cluster.agents[0]);
    cluster.use_backends(&[far]);
    let (client, server) = (connect_udp(web, (SERVICE[1], 80)), bind(far, PORT));
    await_workers("UDP", &cluster.agents, || udp_round_trip(&client, &server));
    await_ordered_revalidation(agent, &client, &server);
    // The client closes over IPv4, and the server over IPv6.
    for (closer, receiver) in [far, web].into_iter().enumerate() {
        wait_for("a FIN that follows its data", || {
            let ends = connect_tcp(web, far, (SERVICE[closer], 80));
            await_workers("TCP", &cluster.agents, || tcp_round_trip(&ends));
            let (mut from, mut to) = (&ends[closer], &ends[1 - closer]);
            let reordered = kernel_counter(receiver, "TcpExtTCPOFOQueue");
            let stalled = agent.stall_thread("worker-0");
            from.write_all(b"last").unwrap();
            from.shutdown(Shutdown::Write).unwrap();
            drop(stalled);
            assert_eq!(to.read_to_end(&mut Vec::new()).unwrap(), 4);
            kernel_counter(receiver, "TcpExtTCPOFOQueue") == reordered
        });
        assert_eq!(kernel_counter(receiver, "TcpInCsumErrors"), 0);
    }
    agent.assert_no_worker_drops();
    agent.assert_no_frame_leaks();
}

#[test]
fn a_captured_flow_stays_behind_its_worker() {
    let cluster = cluster(TestAttachMode::AfXdp);
    let ([web, _, far], agent) = (&cluster.pods, &cluster.agents[0]);
    cluster.use_backends(&[far]);
    let (client, server) = (connect_udp(web, (SERVICE[0], 80)), bind(far, PORT));
    await_workers("UDP", &cluster.agents, || udp_round_trip(&client, &server));
    let file = cluster.bed.directory.path().join("flow.pcapng");
    let _capture = agent.start_watch(&format!("capture -w {}", file.display()));
    let round_trips = || (0..BURST).for_each(|_| udp_round_trip(&client, &server));
    wait_for("both directions to be steered and reinjected", || {
        let counts = || [agent.status().ebpf.redirected, by_workers(agent)];
        let [steered, forwarded] = counts();
        round_trips();
        counts() == [steered + 2 * u64::from(BURST), forwarded]
    });
    agent.assert_no_worker_drops();
}

#[test]
fn an_audited_flow_is_revalidated_in_order() {
    let shop = Topology::shop_with_long_heartbeat(TestAttachMode::AfXdp);
    shop.isolate_db("viaduct/audit: 'true'", "ingress: []");
    let [_, db, far] = &shop.pods;
    let (client, server) = (connect_udp(far, (&db.v4(), PORT)), bind(db, PORT));
    await_workers("UDP", &shop.agents, || udp_round_trip(&client, &server));
    await_ordered_revalidation(&shop.agents[0], &client, &server);
}

//! Tests that `viaduct drops` shows the counters of nftables rules.

use std::net::UdpSocket;

use viaduct_api::drops::DropVerdict;

use crate::common::nat_cluster::SERVICES;
use crate::common::{SERVICE, Topology, wait_for};

#[test]
fn a_refused_service_port_is_counted_once() {
    let cluster = Topology::nat(SERVICES);
    cluster.use_backends(&[&cluster.pods[1]]);
    for (service, any) in SERVICE.into_iter().zip(["0.0.0.0:0", "[::]:0"]) {
        let socket = cluster.pods[0].namespace.enter(|| UdpSocket::bind(any));
        socket.unwrap().send_to(b"a", (service, 9)).unwrap();
    }
    wait_for("both drops", || {
        let mut rows = cluster.agents[0].drops().drops.into_iter();
        rows.any(|it| {
            (it.verdict, &*it.reason, it.packets) == (DropVerdict::Kernel, "no-backend", 2)
        })
    });
}

//! Tests TCP packets above 64 kB (`underlay.big_tcp`).

use std::time::Duration;

use serde_json::json;
use socket2::{Domain, Socket, Type};
use viaduct_netlink::Kernel;
use viaduct_router::tunnels_big_tcp;

use crate::common::{
    AgentSetup, LONG_HEARTBEAT, Node, SMALL, TestAttachMode, TopologyBuilder, Transport,
    socket_address, wait_for,
};

const BYTES: usize = 4 << 20;

/// Returns the length of the longest packet in a raw socket's queue, and empties the queue.
fn longest_packet(mut socket: &Socket) -> usize {
    let mut buffer = vec![0; 1 << 18];
    let lengths = std::iter::from_fn(|| std::io::Read::read(&mut socket, &mut buffer).ok());
    lengths.max().unwrap_or(0)
}

/// Keeps the switch from segmenting the packets to a node.
fn raise_switch_limit(node: &Node) {
    let raise = async {
        Kernel::open()?
            .set_offload_limit(&node.switch_port, 192 << 10)
            .await
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    (node.switch.enter(|| runtime.unwrap().block_on(raise))).expect("the limit");
}

#[test]
fn packets_above_64_kb_stay_on_the_fast_path() {
    for underlay in ["big_tcp = true", "big_tcp = true\nrouting = 'auto'"] {
        let setup = AgentSetup {
            attach_mode: Some(TestAttachMode::FastPath),
            workers: LONG_HEARTBEAT,
            underlay,
            ..AgentSetup::default()
        };
        let names = [(1, "client"), (1, "near"), (2, "far")];
        let cluster = TopologyBuilder::<2>::new().start_with_cni(names, &setup, |_| json!({}));
        let client = &cluster.pods[0].namespace;
        let is_raised = (client.run("ip -d link show eth0")).contains("gso_max_size 196608");
        assert_eq!(is_raised, tunnels_big_tcp());
        for pod in cluster.pods[1..].iter().filter(|_| is_raised) {
            raise_switch_limit(&cluster.nodes[1]);
            let _server = pod.namespace.serve("server", &[8080]);
            let host = &cluster.nodes[usize::from(pod.n) - 1].namespace;
            for to in [pod.v4(), pod.v6()].map(|it| socket_address(&it, 8080)) {
                let open = || Socket::new(Domain::for_address(to), Type::RAW, Some(6.into()));
                let received = pod.namespace.enter(open).unwrap();
                received.set_nonblocking(true).unwrap();
                let mut flow = client.flow(Transport::Tcp, to, 0).unwrap();
                // A worker would get segments, and the kernel's packets count on the host's veth.
                wait_for(&format!("large packets to {to} with {underlay}"), || {
                    let by_kernel = host.device_packets(&pod.interface)[0];
                    (flow.exchange([BYTES, SMALL], Duration::from_secs(30))).expect("a reply");
                    longest_packet(&received) > 1 << 16
                        && host.device_packets(&pod.interface)[0] == by_kernel
                });
            }
        }
    }
}

//! Relays ICMP "packet too big" errors for routed load-balancer IPs to the other nodes (RFC 7690).
//!
//! ECMP hashes an error by its own addresses, so it rarely reaches the node that has the
//! connection. Each candidate gets a copy through the pod network, and conntrack delivers or drops
//! it. A copy has this node's overlay address as its source, and is never relayed again.

use std::net::IpAddr;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;
use viaduct_balancer::{TooBig, TooBigSocket};
use viaduct_config::Config;

use crate::load_balancer::EntryNodes;
use crate::orchestrator::StateSnapshot;

/// The most packets that are read or sent per millisecond. The kernel drops the rest of a flood.
const BATCH: u32 = 8;

/// Relays errors until it is dropped.
pub(super) struct PmtuRelay {
    pub(super) nodes: watch::Sender<EntryNodes>,
    /// Why an IP family has no relay.
    pub(super) fault: Option<String>,
    _tasks: JoinSet<()>,
}

impl PmtuRelay {
    pub(super) fn start(config: &Config, states: &watch::Receiver<StateSnapshot>) -> Self {
        let (nodes, mut tasks, mut fault) = (watch::Sender::default(), JoinSet::new(), None);
        for ipv6 in [false, true] {
            let mut pod_cidrs = config
                .networks
                .iter()
                .take(1)
                .flat_map(|it| &it.pod_prefixes);
            let own = pod_cidrs.find(|it| it.addr().is_ipv6() == ipv6);
            match own.map(|it| TooBigSocket::open(it.network())) {
                Some(Ok(socket)) => {
                    tasks.spawn(relay(socket, nodes.subscribe(), states.clone()));
                }
                Some(Err(why)) => fault = Some(format!("cannot relay path MTU errors: {why}")),
                None => {}
            }
        }
        Self {
            nodes,
            fault,
            _tasks: tasks,
        }
    }
}

async fn relay(
    socket: TooBigSocket,
    nodes: watch::Receiver<EntryNodes>,
    states: watch::Receiver<StateSnapshot>,
) {
    let mut packets = 0;
    loop {
        if let Some(error) = socket.receive().await {
            let targets = targets(&error, &nodes.borrow(), &states.borrow());
            for via in targets {
                socket.send(&error, via);
                pace(&mut packets).await;
            }
        }
        pace(&mut packets).await;
    }
}

async fn pace(packets: &mut u32) {
    *packets = (*packets + 1) % BATCH;
    if *packets == 0 {
        sleep(Duration::from_millis(1)).await;
    }
}

/// Returns the overlay addresses of the nodes that get a copy of `error`.
fn targets(error: &TooBig, nodes: &EntryNodes, state: &StateSnapshot) -> Vec<IpAddr> {
    let networks = state.desired.config().networks.iter();
    let mut cluster = networks.flat_map(|it| &it.cluster_prefixes);
    let is_external = !cluster.any(|it| it.contains(&error.source));
    let Some(only) = nodes.get(&error.destination).filter(|_| is_external) else {
        return Vec::new();
    };
    let wanted = &state.merged.wanted;
    let routes = wanted
        .routes
        .iter()
        .zip(&wanted.origins)
        .filter(|(route, origin)| {
            let named = only.as_ref().zip(origin.node.as_ref());
            route.network == 0 && named.is_none_or(|(only, node)| only.contains(node))
        });
    let addresses = routes.filter_map(|(route, _)| {
        let mut all = route.prefixes.iter().map(ipnet::IpNet::network);
        all.find(|it| it.is_ipv6() == error.destination.is_ipv6())
    });
    addresses.collect()
}

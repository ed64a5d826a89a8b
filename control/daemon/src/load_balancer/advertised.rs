//! Lease tables in gossip records.
//!
//! A table is encoded as the delegations of a network with the VNI of direct server return. Nodes
//! ignore networks that they do not have, so every release accepts and relays these records.
//!
//! | Delegation | `prefix` | `to` |
//! |---|---|---|
//! | Header | `0.0.0.0/0` | `REVISION-CHECKSUM` |
//! | Lease | The address | The Service's key |
//!
//! Each number has 16 hexadecimal digits.

use ipnet::IpNet;
use viaduct_balancer::{Lease, LeaseTable, PeerTable};
use viaduct_config::Config;
use viaduct_fib::DSR_VNI;
use viaduct_gossip::{Delegation, GossipNodes, NetworkPart};

/// The maximum number of load-balancer IP leases that a node advertises. This many leases fill at
/// most two thirds of the space in the node's gossip records.
const MAX_LEASES: usize = 4096;

/// Encodes a table of load-balancer IP leases for this node's gossip record. Returns `None` if
/// gossip is off, or if no lease has ever been added to the table.
///
/// # Errors
/// Returns why the table cannot be advertised.
pub(super) fn encode(config: &Config, table: &LeaseTable) -> Result<Option<NetworkPart>, String> {
    let vni = DSR_VNI.get();
    if config.gossip.is_none() || table.revision == 0 {
        return Ok(None);
    }
    if config.networks.iter().any(|it| it.vni == vni) {
        return Err(format!("a network has the reserved VNI {vni}"));
    }
    if table.leases.len() > MAX_LEASES {
        return Err(format!("there are more than {MAX_LEASES}"));
    }
    Ok(Some(network(table)))
}

fn network(table: &LeaseTable) -> NetworkPart {
    let header = Delegation {
        prefix: IpNet::default(),
        to: format!("{:016x}-{:016x}", table.revision, table.checksum()),
    };
    let leases = table.leases.iter().map(|it| Delegation {
        prefix: it.address.into(),
        to: format!("{:016x}", it.service),
    });
    NetworkPart {
        vni: DSR_VNI.get(),
        port: 0,
        mac: [0; 6],
        mac6: [0; 6],
        prefixes: Vec::new(),
        moved: Vec::new(),
        delegated: [header].into_iter().chain(leases).collect(),
    }
}

/// Decodes a table of load-balancer IP leases from a node's gossip records. Returns `None` until
/// all the records that make up the table have arrived.
fn decode(network: &NetworkPart) -> Option<LeaseTable> {
    let number = |text: &str| u64::from_str_radix(text, 16).ok();
    let (mut table, mut checksum) = (LeaseTable::default(), None);
    for Delegation { prefix, to } in &network.delegated {
        if let Some((revision, sum)) = to.split_once('-') {
            table.revision = number(revision)?;
            checksum = number(sum);
        } else {
            table.leases.insert(Lease {
                service: number(to)?,
                address: prefix.addr(),
            });
        }
    }
    (checksum? == table.checksum()).then_some(table)
}

/// Returns the tables of load-balancer IP leases that the other nodes advertise. `me` is this
/// node's name. A table is marked as senior if the agent that advertises it started before this
/// node's agent.
pub(super) fn peer_tables(nodes: &GossipNodes, me: &str) -> Vec<PeerTable> {
    let mut nodes: Vec<_> = nodes.iter().collect();
    nodes.sort_by_key(|(_, node)| node.record.started);
    let own = nodes.iter().position(|(name, _)| *name == me);
    let others = nodes.iter().enumerate().filter(|(at, _)| Some(*at) != own);
    let tables = others.filter_map(|(at, (_, node))| {
        let mut networks = node.record.networks().iter();
        Some(PeerTable {
            table: decode(networks.find(|it| it.vni == DSR_VNI.get())?)?,
            senior: own.is_none_or(|own| at < own),
            live: node.answers,
        })
    });
    tables.collect()
}

#[cfg(test)]
mod tests {
    use viaduct_gossip::is_valid_node_name;

    use super::*;

    #[test]
    fn a_table_is_decoded_whole_or_not_at_all() {
        let lease = |service, address: &str| Lease {
            service,
            address: address.parse().expect("an address"),
        };
        let table = LeaseTable {
            revision: 26,
            leases: [lease(1, "192.0.2.1"), lease(u64::MAX, "2001:db8::1")].into(),
        };
        let whole = network(&table);
        let texts = whole.delegated.iter();
        let texts: Vec<_> = texts.map(|it| format!("{} {}", it.prefix, it.to)).collect();
        // Other releases read this format.
        let expected = [
            "0.0.0.0/0 000000000000001a-daeb8e2dc014963b",
            "192.0.2.1/32 0000000000000001",
            "2001:db8::1/128 ffffffffffffffff",
        ];
        assert_eq!(texts, expected);
        assert!(whole.delegated.iter().all(|it| is_valid_node_name(&it.to)));
        assert_eq!(decode(&whole), Some(table));
        for missing in 0..whole.delegated.len() {
            let mut partial = whole.clone();
            partial.delegated.remove(missing);
            assert_eq!(decode(&partial), None);
        }
    }
}

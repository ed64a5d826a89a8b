//! The clients that the DNS server responds to, which are only pods and nodes. An open resolver
//! would reveal the cluster's names, and amplify attacks on third parties (RFC 5358).

use std::collections::HashMap;
use std::net::IpAddr;

use ipnet::IpNet;
use viaduct_ir::changes;
use viaduct_model::{Node, Objects};

/// The source addresses from which the DNS server accepts queries, which are the addresses of the
/// cluster's pods and nodes.
#[derive(Debug, Default)]
pub(crate) struct AllowedClients {
    pod_prefixes: Vec<IpNet>,
    /// The addresses of this host. A `hostNetwork` pod may use any of them.
    pub(crate) local: Vec<IpAddr>,
    nodes: Objects<String, Node>,
    /// The IP addresses of `nodes`, each with a reference count. If a pod's DNS query is
    /// masqueraded, its source address is one of these addresses.
    node_addresses: HashMap<IpAddr, usize>,
}

impl AllowedClients {
    pub(crate) fn new(pod_prefixes: Vec<IpNet>, local: Vec<IpAddr>) -> Self {
        Self {
            pod_prefixes,
            local,
            ..Self::default()
        }
    }

    pub(crate) fn set_nodes(&mut self, nodes: &Objects<String, Node>) {
        let before = std::mem::replace(&mut self.nodes, nodes.clone());
        for (_, old, new) in changes(&before, nodes) {
            for address in new.into_iter().flat_map(|node| node.ips().all()) {
                *self.node_addresses.entry(address).or_default() += 1;
            }
            for address in old.into_iter().flat_map(|node| node.ips().all()) {
                match self.node_addresses.get_mut(&address) {
                    Some(count) if *count > 1 => *count -= 1,
                    _ => {
                        self.node_addresses.remove(&address);
                    }
                }
            }
        }
    }

    pub(crate) fn contains(&self, client: IpAddr) -> bool {
        self.pod_prefixes.iter().any(|it| it.contains(&client))
            || client.is_loopback()
            || self.node_addresses.contains_key(&client)
            || self.local.contains(&client)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().expect("an address")
    }

    fn nodes(all: &[(&str, &str)]) -> Objects<String, Node> {
        let node = |(name, address): &(&str, &str)| {
            let node = Node {
                addresses: vec![ip(address)],
                ..Node::default()
            };
            ((*name).to_owned(), Arc::new(node))
        };
        all.iter().map(node).collect()
    }

    #[test]
    fn only_pods_and_current_nodes_are_clients() {
        let pods = "10.244.0.0/16".parse().expect("a prefix");
        let mut clients = AllowedClients::new(vec![pods], vec![ip("172.17.0.1")]);
        clients.set_nodes(&nodes(&[
            ("a", "192.0.2.1"),
            ("b", "192.0.2.2"),
            ("c", "192.0.2.2"),
        ]));
        clients.set_nodes(&nodes(&[("a", "fd00:99::1"), ("c", "192.0.2.2")]));
        for inside in ["10.244.9.2", "::1", "172.17.0.1", "fd00:99::1", "192.0.2.2"] {
            assert!(clients.contains(ip(inside)), "{inside}");
        }
        for outside in ["10.245.0.1", "172.17.0.2", "192.0.2.1", "fe80::1"] {
            assert!(!clients.contains(ip(outside)), "{outside}");
        }
    }
}

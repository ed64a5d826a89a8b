//! Finds the host's addresses that `node_port_addresses` selects for NodePorts.

use std::net::IpAddr;

use viaduct_config::Config;

use crate::policy::host_addresses;

/// The host addresses that the `node_port_addresses` setting selects for serving NodePorts. They
/// are cached because listing all interfaces is slow.
#[derive(Debug, Default)]
pub(crate) struct NodePortAddresses {
    /// The sorted addresses, or `None` until they have been read.
    selected: Option<Vec<IpAddr>>,
}

impl NodePortAddresses {
    /// Returns the host addresses that are selected for serving NodePorts. The first call reads
    /// them from the kernel, so that a restarted agent keeps its NodePorts open.
    pub(crate) fn get(&mut self, config: &Config) -> Vec<IpAddr> {
        if self.selected.is_none() {
            self.refresh(config);
        }
        self.selected.clone().unwrap_or_default()
    }

    /// Reads the host's addresses again. Returns whether the addresses that are selected for
    /// serving NodePorts have changed.
    pub(super) fn refresh(&mut self, config: &Config) -> bool {
        if !config.services || config.node_port_addresses.is_empty() {
            return false;
        }
        let mut addresses: Vec<IpAddr> = host_addresses().collect();
        // A node always has an address, so an empty list means that the request failed.
        if addresses.is_empty() {
            return false;
        }
        addresses.retain(|it| is_selected(config, *it));
        addresses.sort_unstable();
        self.selected.replace(addresses) != self.selected
    }
}

/// Returns whether NodePorts are served on the host address `address`. NodePorts are never served
/// on the addresses that the agent assigns for pods and for DNS.
fn is_selected(config: &Config, address: IpAddr) -> bool {
    let is_link_local = match address {
        IpAddr::V4(it) => it.is_link_local(),
        IpAddr::V6(it) => it.is_unicast_link_local(),
    };
    let mut selected = config.node_port_addresses.iter();
    let mut pods = config.networks.iter().flat_map(|it| &it.cluster_prefixes);
    selected.any(|it| it.contains(&address))
        && !is_link_local
        && !pods.any(|it| it.contains(&address))
        && !config.dns.iter().any(|it| it.listen.contains(&address))
}

//! Sorts the frontends by their [`mechanism()`], into the desired contents of the BPF maps.

use std::collections::BTreeSet;
use std::mem::replace;
use std::sync::Arc;

use viaduct_ir::{FastPathBackends, Frontend, Protocol, Services, changes};

use crate::ruleset::ServiceRuleset;
use crate::{Client, Mechanism, ServiceNode, mechanism};

/// The frontends of each eBPF mechanism. An update costs what it changes.
#[derive(Clone, Debug, Default)]
pub struct ServicePlan {
    /// The frontends of socket load balancing.
    pub sockets: Services,
    /// The frontends of direct server return.
    pub dsr: Services,
    /// The frontends of UDP flows and fast NodePorts.
    pub fast_path: FastPathBackends,
    ruleset: Arc<ServiceRuleset>,
    node: ServiceNode,
}

impl ServicePlan {
    /// Updates the plan to match `ruleset`. Of `node`, only the host's addresses may change.
    pub fn update(&mut self, node: &ServiceNode, ruleset: &Arc<ServiceRuleset>) {
        let old = replace(&mut self.ruleset, Arc::clone(ruleset));
        let old_addresses = replace(&mut self.node, node.clone()).host_addresses;
        let services = &ruleset.services;
        let mut changed: BTreeSet<_> = changes(&old.services, services).map(|it| it.0).collect();
        changed.extend(changes(&old.slots, &ruleset.slots).map(|it| it.0));
        for &address in old_addresses.symmetric_difference(&node.host_addresses) {
            let at = |port| Frontend {
                address,
                protocol: Protocol::Udp,
                port,
            };
            changed.extend(services.range(at(0)..=at(u16::MAX)).map(|it| it.0));
        }
        for frontend in changed {
            self.assign(*frontend);
        }
    }

    fn assign(&mut self, at: Frontend) {
        self.sockets.remove(&at);
        self.dsr.remove(&at);
        self.fast_path.remove(&at);
        let (node, Some(service)) = (&self.node, self.ruleset.services.get(&at)) else {
            return;
        };
        let slots = self.ruleset.slots.get(&at).unwrap_or(&service.backends);
        for client in [Client::Pod, Client::External] {
            match mechanism(node, client, &at, service) {
                Mechanism::Socket => drop(self.sockets.insert(at, Arc::clone(service))),
                Mechanism::Dsr => drop(self.dsr.insert(at, Arc::clone(service))),
                Mechanism::UdpFlows => {
                    let slots = slots.iter().map(|&it| Some((it, None)));
                    self.fast_path.insert(at, slots.collect());
                }
                Mechanism::FastNodePort => {
                    let slot = |&it| Some((it, Some(node.snat_address(service, it)?)));
                    self.fast_path.insert(at, slots.iter().map(slot).collect());
                }
                Mechanism::Nftables(_) => {}
            }
        }
    }
}

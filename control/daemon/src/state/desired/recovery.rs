//! Recovers from missing or damaged state files, and reports what was recovered.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::path::PathBuf;

use viaduct_config::{Config, Endpoint, KubernetesConfig};
use viaduct_netlink::{Kernel, KernelError, KernelRouteTarget, LinkInfo};
use viaduct_reconciler::RouteOptions;

use super::DesiredState;
use crate::state::checkpoint::{CheckpointEntry, ContainerRecord, StoredInterface};
use crate::util::files;

/// The maximum number of pods that are listed by name in the report about pods whose records had to
/// be rebuilt from their interfaces.
const NAMED: usize = 5;

/// Moves aside anything that has the name of a state file but is not a regular file, for example a
/// directory. Such an item would prevent the state file from ever being written. Returns a notice
/// for each item that was moved.
pub(super) fn clear_obstacles(config: &Config) -> Vec<String> {
    let node = &config.node.name;
    let mut paths = vec![
        config.runtime.checkpoint_path(node),
        config.runtime.sysctls_path(node),
    ];
    if let Some(gossip) = &config.gossip {
        let extensions = ["claims", "incarnation", "records"];
        paths.extend(extensions.map(|it| gossip.state.join(format!("{node}.{it}"))));
    }
    if let Some(KubernetesConfig::Servers { state, .. }) = &config.kubernetes {
        paths.push(state.join(format!("{node}.cluster")));
    }
    paths.retain(|path| path.exists() && !path.is_file());
    let notice = |path: &PathBuf| {
        let moved = files::set_aside(path);
        format!("{} is not a regular file ({moved})", path.display())
    };
    paths.iter().map(notice).collect()
}

impl DesiredState {
    /// Adds a container whose record was reconstructed from its interface, and fills in the name
    /// and network of the container's endpoint. `network` is the index of the container's network,
    /// or `None` if the network is unknown. The record is kept even if it is invalid under the
    /// configuration, so that the container's addresses stay reserved and a CNI DEL can find the
    /// container.
    pub(crate) fn adopt(
        &mut self,
        mut endpoint: Endpoint,
        network: Option<usize>,
        container: ContainerRecord,
        link: &LinkInfo,
    ) {
        let name = self.unique_name(&container);
        tracing::warn!(pod = name, interface = link.name, "adopted from the kernel");
        endpoint.name = name;
        endpoint.network = network.unwrap_or_default();
        let network = network.map(|index| self.config.networks[index].name.as_str());
        let device = Some(StoredInterface::from_link(link, &self.netns));
        let mut command = CheckpointEntry::for_container(endpoint, network, container, device);
        let refused = self.refused.len();
        self.add(&mut command);
        self.commands.push(command);
        if self.refused.len() > refused {
            // A pod of the file may have to yield.
            self.rebuild_config();
        }
    }

    /// Reports that a container's interface has no stored record, and that examining the interface
    /// failed with `error`.
    pub(crate) fn report_unadopted(&mut self, interface: &str, error: &impl Display) {
        let notice = format!("the pod interface {interface} could not be adopted: {error}");
        tracing::error!("{notice}");
        self.notices.push(notice);
    }

    /// Adopts the overlay routes that the previous agent left in the kernel. These routes are used
    /// when the cache of gossip records or Node objects has been lost.
    ///
    /// # Errors
    /// If the kernel does not list its routes.
    pub(crate) async fn inherit_routes(&mut self, kernel: &Kernel) -> Result<(), KernelError> {
        let (mut neighbours, mut vteps) = (BTreeMap::new(), BTreeMap::new());
        let mut prefixes = BTreeMap::<_, Vec<_>>::new();
        // Entries are sorted: neighbours and FDB entries come before routes.
        for entry in kernel.entries(&BTreeSet::new()).await?.into_keys() {
            match entry {
                viaduct_netlink::KernelEntry::Neighbour {
                    interface,
                    address,
                    mac,
                } => {
                    neighbours.insert((interface, address), mac);
                }
                viaduct_netlink::KernelEntry::Fdb { interface, mac, to } => {
                    vteps.insert((interface, mac), to);
                }
                viaduct_netlink::KernelEntry::Route {
                    destination,
                    way:
                        KernelRouteTarget::Interface {
                            interface,
                            via: Some(via),
                            ..
                        },
                } => {
                    if let Some(&mac) = neighbours.get(&(interface, via))
                        && let Some(&vtep) = vteps.get(&(interface, mac))
                    {
                        prefixes.entry((vtep, mac)).or_default().push(destination);
                    }
                }
                _ => {}
            }
        }
        let network = self.file.networks.first();
        let routes = prefixes.into_iter();
        let routes = routes.map(|((vtep, vtep_mac), prefixes)| RouteOptions {
            network: 0,
            prefixes,
            addresses: Vec::new(),
            primary_ips: Vec::new(),
            external_ips: Vec::new(),
            vtep,
            udp_checksum6: network.is_some_and(|it| it.udp_checksum6),
            vtep_mac,
        });
        self.inherited = routes.collect();
        // The configuration and commands still describe their own routes.
        for route in self.config.routes.iter().filter(|it| it.network == 0) {
            for inherited in &mut self.inherited {
                inherited.prefixes.retain(|it| !route.prefixes.contains(it));
            }
        }
        self.inherited.retain(|it| !it.prefixes.is_empty());
        if !self.inherited.is_empty() {
            let nodes = self.inherited.len();
            tracing::warn!(nodes, "no cached state: adopted the kernel's routes");
        }
        Ok(())
    }

    /// Returns the routes that are kept only because a previous agent left them in the kernel.
    pub(crate) fn inherited(&self) -> &[RouteOptions] {
        &self.inherited
    }

    /// Drops the route to `prefix` that was adopted from a previous agent. Returns whether there
    /// was such a route.
    pub(super) fn drop_inherited(&mut self, prefix: &str) -> bool {
        let before = self.inherited.clone();
        for route in &mut self.inherited {
            route.prefixes.retain(|it| it.to_string() != prefix);
        }
        self.inherited.retain(|it| !it.prefixes.is_empty());
        self.inherited != before
    }

    /// Returns a copy of the desired state without the routes that were adopted from a previous
    /// agent.
    pub(crate) fn without_inherited(&self) -> Self {
        Self {
            inherited: Vec::new(),
            ..self.clone()
        }
    }

    /// Lists the reports about state that was recovered at startup. Each item is a description of
    /// the problem and a suggested fix.
    pub(crate) fn recovered(&self) -> impl Iterator<Item = (String, String)> {
        let fix = "check the filesystem and what writes to it; SIGHUP clears this notice";
        let notices = self.notices.iter();
        let mut all: Vec<_> = notices.map(|it| (it.clone(), fix.to_owned())).collect();
        let adopted = self.containers().filter(|(_, it)| it.adopted);
        let names: Vec<_> = adopted.filter_map(|(pod, _)| pod.name.as_deref()).collect();
        if !names.is_empty() {
            let more = if names.len() > NAMED { ", ..." } else { "" };
            let text = format!(
                "{} pods had no record and were adopted from the kernel, without their hostPorts, \
                 bandwidth limits and CNI labels: {}{more}",
                names.len(),
                names[..names.len().min(NAMED)].join(", ")
            );
            let fix = "recreate these pods; if there are policies, a pod without a Pod object is \
                       isolated until then";
            all.push((text, fix.to_owned()));
        }
        if !self.inherited.is_empty() {
            let text = format!(
                "the routes to {} nodes were adopted from the kernel, because the cached gossip \
                 records or Node objects are missing or damaged",
                self.inherited.len()
            );
            let fix = "wait for a peer or an API server to respond, or delete the routes that \
                       `viaduct routes` lists without a node (viaduct route del PREFIX)";
            all.push((text, fix.to_owned()));
        }
        all.into_iter()
    }
}

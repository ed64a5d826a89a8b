//! The containers in the desired state: their names, their hostPorts and their released addresses.

use std::collections::BTreeMap;

use viaduct_cni::protocol::{AttachmentId, CniError, PortMapping, PortMappingProtocol, code};
use viaduct_config::{ConfigEntry, Endpoint, PodEntry};
use viaduct_netlink::{Kernel, LinkInfo};
use viaduct_reconciler::HostPort;
use viaduct_reconciler::sources::{RejectedEntry, Source};

use super::{DesiredState, host_sockets};
use crate::state::checkpoint::{
    CheckpointEntry, ContainerRecord, ReleasedAddress, StoredInterface,
};

/// The maximum number of characters of a container's name that are used in the name of the
/// container's pod entry. The limit leaves room for a suffix that makes the entry's name unique.
const MAX_NAME_LEN: usize = 220;

impl DesiredState {
    /// Returns a pending change that adds a container to the desired state. The container's veth
    /// pair must already exist. Fails if one of the container's hostPorts is taken, or if the
    /// endpoint is invalid.
    pub(crate) async fn with_container(
        &self,
        mut endpoint: Endpoint,
        container: ContainerRecord,
    ) -> anyhow::Result<Self> {
        self.check_host_ports(&container)?;
        endpoint.name = self.unique_name(&container);
        let mut desired = self.clone();
        desired.config.add_endpoint(endpoint.clone())?;
        let kernel = Kernel::open()?;
        let device = StoredInterface::lookup(&kernel, &endpoint.interface, &self.netns).await;
        let network = self.config.networks[endpoint.network].name.as_str();
        let command = CheckpointEntry::for_container(endpoint, Some(network), container, device);
        desired.commands.push(command);
        Ok(desired)
    }

    /// Returns a unique, readable name for a container's pod entry. The name is based on the
    /// Kubernetes pod name, or else the container name, or else the short container ID.
    pub(super) fn unique_name(&self, container: &ContainerRecord) -> String {
        let id = &container.id;
        let pod = container.pod.as_ref().map(ToString::to_string);
        let known = pod.or_else(|| container.name.clone()).unwrap_or_default();
        let known = known
            .chars()
            .filter(|c| !c.is_whitespace() && !c.is_control());
        let mut name: String = known.take(MAX_NAME_LEN).collect();
        if name.is_empty() {
            name = id.container.chars().take(12).collect();
        }
        if id.interface != "eth0" {
            name = format!("{name}:{}", id.interface);
        }
        if self.config.pods.iter().any(|pod| pod.name == name) {
            // The pod's previous sandbox still exists, or another container ID has the same prefix.
            name = format!("{name}~{}", container.attached.host_interface);
        }
        name
    }

    /// Iterates over all containers, together with their stored pod entries. Containers whose
    /// entries are invalid under the current configuration are included.
    pub(crate) fn containers(&self) -> impl Iterator<Item = (&PodEntry, &ContainerRecord)> {
        self.commands.iter().filter_map(|command| match command {
            CheckpointEntry {
                entry: ConfigEntry::Pod(pod),
                container: Some(container),
                ..
            } => Some((pod, container)),
            _ => None,
        })
    }

    /// Removes the file's pods that would displace a container from the combined configuration,
    /// which must have no other pods yet. A new container never gets what such a pod has, so the
    /// container had it first.
    pub(super) fn refuse_rivals_of_containers(&mut self) {
        let in_file = |it: &PodEntry| {
            let mut pods = self.file.pods.iter();
            pods.any(|pod| it.interface.as_ref() == Some(&pod.interface))
        };
        let added = self.commands.iter().filter(|it| match &it.entry {
            ConfigEntry::Pod(pod) => it.container.is_some() || !in_file(pod),
            ConfigEntry::Route(_) => false,
        });
        let room = match self.containers().next() {
            Some(_) => self.file.workers.max_pods.saturating_sub(added.count()),
            None => return,
        };
        self.config.pods.clear();
        for pod in &self.file.pods {
            let is_full = self.config.pods.len() >= room;
            let full = is_full.then(|| "the workers.max_pods limit is reached".to_owned());
            match self.conflict_with_container(pod).or(full) {
                None => self.config.pods.push(pod.clone()),
                Some(why) => self.refused.push(RejectedEntry {
                    node: self.file.node.name.clone(),
                    what: format!("pod {}", pod.name),
                    why,
                    source: Source::File,
                    mend: Some("change the [[pods]] entry, or delete a container".to_owned()),
                    notice: false,
                }),
            }
        }
    }

    /// Describes an address, an interface or a name that both `pod` and a container have.
    fn conflict_with_container(&self, pod: &Endpoint) -> Option<String> {
        let network = &self.file.networks[pod.network].name;
        self.containers().find_map(|(entry, container)| {
            let name = entry.name.as_deref().unwrap_or_default();
            let is_near = entry.network.as_ref().is_none_or(|it| it == network);
            let mut addresses = container.attached.addresses.iter().map(|(it, _)| it);
            let taken = match addresses.find(|it| is_near && pod.addresses.contains(it)) {
                Some(address) => address.to_string(),
                None if pod.interface == container.attached.host_interface => pod.interface.clone(),
                None if pod.name == name => "its name".to_owned(),
                None => return None,
            };
            Some(format!("{taken} belongs to the container {name}"))
        })
    }

    /// Checks whether the configuration or a container's record refers to the host interface
    /// `name`.
    pub(crate) fn has_interface(&self, name: &str) -> bool {
        let mut containers = self.containers();
        self.config.pods.iter().any(|pod| pod.interface == name)
            || containers.any(|(_, it)| it.attached.host_interface == name)
    }

    /// Returns the containers whose host interface is missing. An interface is missing if no link
    /// in `links` has that interface's name or ifindex.
    pub(crate) fn without_interface(&self, links: &[LinkInfo]) -> Vec<AttachmentId> {
        let gone = self.commands.iter().filter_map(|command| {
            let container = command.container.as_ref()?;
            let name = &container.attached.host_interface;
            let index = (command.device.as_ref()).map(|it| it.id_in(&self.netns).index);
            let is_it = |link: &LinkInfo| link.name == *name || Some(link.index) == index;
            (!links.iter().any(is_it)).then(|| container.id.clone())
        });
        gone.collect()
    }

    /// Returns the recently released container addresses.
    pub(crate) fn released(&self) -> &[ReleasedAddress] {
        &self.released
    }

    /// Returns a pending change that removes the containers `ids` from the desired state. The
    /// change also starts the cool-down period during which the containers' addresses are not
    /// reused. `now` is in seconds since boot.
    pub(crate) fn without_containers(&self, ids: &[AttachmentId], now: u64) -> Self {
        let mut desired = self.clone();
        let cool_down = self.config.containers.cool_down.as_secs();
        desired.released.retain(|it| now < it.at + cool_down);
        let gone = |command: &CheckpointEntry| {
            command
                .container
                .as_ref()
                .is_some_and(|it| ids.contains(&it.id))
        };
        for pod in self.config.pods.iter().skip(self.file_pods) {
            let mut commands = self.commands.iter().filter(|command| gone(command));
            if commands.any(|command| command.entry.key() == Some(&pod.name)) {
                let network = &self.config.networks[pod.network].name;
                desired
                    .released
                    .extend(pod.addresses.iter().map(|&address| ReleasedAddress {
                        network: network.clone(),
                        address,
                        at: now,
                    }));
            }
        }
        desired.commands.retain(|command| !gone(command));
        desired.rebuild_config();
        desired
    }

    /// Returns the hostPort mappings of each container, by pod name.
    pub(crate) fn host_ports(&self) -> BTreeMap<&str, Vec<HostPort>> {
        let named = self.containers();
        let named = named.filter_map(|(pod, it)| Some((pod.name.as_deref()?, it)));
        let ports = |it: &ContainerRecord| it.port_mappings.iter().map(host_port).collect();
        named.map(|(name, it)| (name, ports(it))).collect()
    }

    /// Fails if one of the container's hostPorts is already in use or is requested twice.
    fn check_host_ports(&self, container: &ContainerRecord) -> Result<(), CniError> {
        let wanted = &container.port_mappings;
        if wanted.is_empty() {
            return Ok(());
        }
        let mut held = host_sockets::of_agent(&self.config);
        // Only podman names a container without a pod. It binds the port itself, to reserve it.
        if container.pod.is_some() || container.name.is_none() {
            held.extend(host_sockets::of_servers());
        }
        for (index, mapping) in wanted.iter().enumerate() {
            let twice = wanted
                .iter()
                .take(index)
                .any(|other| overlap(mapping, other));
            let mut others = self.containers();
            let other =
                others.find(|(_, it)| it.port_mappings.iter().any(|other| overlap(mapping, other)));
            let mapping = host_port(mapping);
            let socket = held.iter().find(|it| it.conflicts_with(&mapping));
            let taken = match (other, socket) {
                (Some((pod, _)), _) => {
                    format!("mapped to {}", pod.name.as_deref().unwrap_or_default())
                }
                (None, Some(socket)) => format!("in use by {}", socket.holder),
                (None, None) if twice => "mapped to the same container".to_owned(),
                (None, None) => continue,
            };
            let HostPort { port, protocol, .. } = mapping;
            let text = format!(
                "port {port} ({protocol}) of this node is already {taken}: choose another \
                 hostPort or hostIP"
            );
            return Err(CniError::new(code::PORT_TAKEN, text));
        }
        Ok(())
    }
}

fn host_port(mapping: &PortMapping) -> HostPort {
    HostPort {
        protocol: match mapping.protocol {
            PortMappingProtocol::Tcp => viaduct_ir::Protocol::Tcp,
            PortMappingProtocol::Udp => viaduct_ir::Protocol::Udp,
            PortMappingProtocol::Sctp => viaduct_ir::Protocol::Sctp,
        },
        host: mapping.host_ip.filter(|host| !host.is_unspecified()),
        port: mapping.host_port,
        to: mapping.container_port,
    }
}

/// Checks whether two hostPort mappings could match the same packet.
fn overlap(one: &PortMapping, other: &PortMapping) -> bool {
    let (one, other) = (host_port(one), host_port(other));
    let apart = matches!((one.host, other.host), (Some(one), Some(other)) if one != other);
    (one.protocol, one.port) == (other.protocol, other.port) && !apart
}

//! The checkpoint file, `<directory>/<node>.commands`, which stores the pods and routes that
//! commands and CNI requests have added.
//!
//! The file has one line of JSON and one with its checksum, and is replaced atomically. If it is
//! unusable, the copy in the kernel ([`mirror`]) takes its place, or else the previous version in
//! `<node>.commands.before`. A pod's entry has the index and MAC of its interface, so another
//! interface with the same name is not mistaken for it.

mod mirror;
#[cfg(test)]
mod tests;

use std::fs;
use std::io::{self, Write};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use viaduct_cni::hash::fnv1a;
use viaduct_cni::protocol::{AddResult, AttachmentId, PodName, PortMapping};
use viaduct_config::{ConfigEntry, Endpoint, MemifPorts, PodEntry, RuntimeConfig};
use viaduct_encap::MacAddr;
use viaduct_netlink::{Kernel, LinkInfo};
use viaduct_reconciler::{InterfaceId, NetnsId};

use self::mirror::Mirror;
use crate::util::files::{self, with_suffix};

/// A pod or route that was added at runtime, either by a command or through CNI.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CheckpointEntry {
    pub(crate) entry: ConfigEntry,
    /// The parsed form of `entry`, if the entry describes a container, and otherwise `None`. For a
    /// container that was restored from the checkpoint, this field is also `None` until `entry` has
    /// passed validation.
    #[serde(skip)]
    pub(crate) endpoint: Option<Endpoint>,
    /// The interface that the pod is bound to, or `None` if that interface has not appeared yet.
    #[serde(default)]
    pub(crate) device: Option<StoredInterface>,
    /// The CNI attachment, if a container runtime added this pod.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) container: Option<ContainerRecord>,
}

/// The record of a container's CNI attachment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ContainerRecord {
    pub(crate) id: AttachmentId,
    /// The name of the CNI network configuration.
    pub(crate) configuration: String,
    pub(crate) pod: Option<PodName>,
    /// The container's name, if the container runtime has no concept of pods.
    #[serde(default)]
    pub(crate) name: Option<String>,
    pub(crate) port_mappings: Vec<PortMapping>,
    /// The container's network namespace, or `None` if the namespace is unknown. It is unknown, for
    /// example, in records that an earlier Viaduct release wrote.
    #[serde(default)]
    pub(crate) namespace: Option<NetworkNamespace>,
    /// The namespace's path, if `namespace` is `None` because the kernel has no netns cookies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) netns: Option<PathBuf>,
    /// The unvalidated value of `MEMIF_PORTS` in the CNI arguments.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) memif_ports: Option<String>,
    /// The result that the CNI ADD returned.
    pub(crate) attached: AddResult,
    /// Whether this record was reconstructed from the container's network interface. A
    /// reconstructed record might be incomplete.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) adopted: bool,
}

impl ContainerRecord {
    /// Returns the path of the container's network namespace, if known.
    pub(crate) fn netns_path(&self) -> Option<&Path> {
        let path = self.namespace.as_ref().map_or(&self.netns, |it| &it.path);
        path.as_deref()
    }
}

/// A reference to a container's network namespace.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct NetworkNamespace {
    /// The netns cookie, by which eBPF programs identify the namespace. It is unique until reboot.
    pub(crate) cookie: u64,
    /// The path at which the runtime has bind-mounted the namespace, if known.
    pub(crate) path: Option<PathBuf>,
}

/// The address of a deleted container. It is not given to another container until a cool-down
/// period has passed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReleasedAddress {
    /// The network's name.
    pub(crate) network: String,
    pub(crate) address: IpAddr,
    /// The time at which the address was released, in seconds since boot.
    pub(crate) at: u64,
}

/// The contents of the checkpoint, which survive a restart of the agent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CheckpointData {
    pub(crate) commands: Vec<CheckpointEntry>,
    pub(crate) released: Vec<ReleasedAddress>,
}

/// The identity of a pod's interface. It distinguishes the interface from another interface that is
/// created later with the same name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredInterface {
    /// The ifindex, which is unique in the network namespace until reboot.
    index: u32,
    mac: Option<StoredMac>,
    /// The network namespace and the system boot in which the ifindex is valid. This field is
    /// missing from checkpoints that an earlier Viaduct release wrote.
    #[serde(default)]
    place: NetnsId,
}

/// A MAC address that is stored as text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct StoredMac(MacAddr);

impl Serialize for StoredMac {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}

impl<'de> Deserialize<'de> for StoredMac {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse().map(Self).map_err(serde::de::Error::custom)
    }
}

/// The JSON format of the checkpoint file.
#[derive(Serialize, Deserialize)]
struct CheckpointFile {
    /// The format version.
    version: u32,
    commands: Vec<CheckpointEntry>,
    /// The ID of the boot in which the file was written.
    #[serde(default)]
    boot: String,
    #[serde(default)]
    released: Vec<ReleasedAddress>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    memif: Vec<MemifKeys>,
}

/// The memif keys of a `pod add`. Earlier releases skip them here, but would reject the whole file
/// for an unknown key in a pod's entry.
#[derive(Serialize, Deserialize)]
struct MemifKeys {
    /// The pod's index in `commands`.
    command: usize,
    /// Only the TCP and UDP ports. Release 0.3.0 would disconnect a pod for any other item.
    ports: Option<String>,
    /// The whole value of `memif_ports`, if it differs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    items: Option<String>,
    netns: String,
}

impl MemifKeys {
    /// Moves the keys out of the pods' entries.
    fn take(commands: &mut [CheckpointEntry]) -> Vec<Self> {
        let keys = commands.iter_mut().enumerate().filter_map(|(command, it)| {
            let ConfigEntry::Pod(pod) = &mut it.entry else {
                return None;
            };
            let netns = pod.netns.take()?;
            let items = pod.memif_ports.take();
            let ports = items.as_deref().and_then(tcp_and_udp_ports);
            Some(Self {
                command,
                items: items.filter(|it| Some(it) != ports.as_ref()),
                ports,
                netns,
            })
        });
        keys.collect()
    }

    fn restore(self, commands: &mut [CheckpointEntry]) {
        let entry = commands.get_mut(self.command).map(|it| &mut it.entry);
        if let Some(ConfigEntry::Pod(pod)) = entry {
            // A later release may have stored items that this one does not know.
            let items = self.items.filter(|it| it.parse::<MemifPorts>().is_ok());
            (pod.memif_ports, pod.netns) = (items.or(self.ports), Some(self.netns));
        }
    }
}

fn tcp_and_udp_ports(items: &str) -> Option<String> {
    let MemifPorts { tcp, udp, .. } = items.parse().ok()?;
    let ports = MemifPorts {
        tcp,
        udp,
        ..MemifPorts::default()
    };
    Some(ports.to_string()).filter(|it| !it.is_empty())
}

/// The format version. A field that earlier releases can skip needs no new one, which would cost
/// them all entries after a rollback.
const VERSION: u32 = 1;
/// The file name suffix of the backup file that holds the checkpoint's previous contents.
const BACKUP_SUFFIX: &str = "before";

impl StoredInterface {
    /// Looks up an interface by name. Returns `None` if the lookup fails.
    pub(crate) async fn lookup(kernel: &Kernel, name: &str, netns: &NetnsId) -> Option<Self> {
        let link = kernel.link_by_name(name).await.ok()?;
        Some(Self::from_link(&link, netns))
    }

    /// Builds the identity of the interface `link`, which exists in the network namespace and
    /// system boot that `netns` identifies.
    pub(crate) fn from_link(link: &LinkInfo, netns: &NetnsId) -> Self {
        Self {
            index: link.index,
            mac: link.mac.map(StoredMac),
            place: netns.clone(),
        }
    }

    /// Returns the interface's ifindex and MAC. `netns` identifies a network namespace and a system
    /// boot. If the interface was recorded in a different namespace or during a different boot, the
    /// returned ifindex is 0.
    pub(crate) fn id_in(&self, netns: &NetnsId) -> InterfaceId {
        InterfaceId {
            index: if self.place == *netns { self.index } else { 0 },
            mac: self.mac.map(|mac| mac.0),
        }
    }
}

impl CheckpointEntry {
    /// Creates the checkpoint entry for a container. `network` is the name of the network that
    /// `endpoint` belongs to. If `network` is `None`, the network index in `endpoint` is
    /// meaningless, so the entry keeps only the serializable form of the endpoint.
    pub(crate) fn for_container(
        endpoint: Endpoint,
        network: Option<&str>,
        container: ContainerRecord,
        device: Option<StoredInterface>,
    ) -> Self {
        let mut pod = PodEntry::from_endpoint(&endpoint, network);
        // A container outside a Kubernetes pod has the default namespace, which is not stored.
        pod.namespace = pod.namespace.filter(|_| container.pod.is_some());
        Self {
            entry: ConfigEntry::Pod(pod),
            endpoint: network.is_some().then_some(endpoint),
            device,
            container: Some(container),
        }
    }

    pub(crate) fn is_pod(&self) -> bool {
        matches!(self.entry, ConfigEntry::Pod(_))
    }
}

/// The filesystem locations in which one node's checkpoint is stored.
#[derive(Clone)]
pub(crate) struct Checkpoint {
    pub(crate) path: PathBuf,
    mirror: Mirror,
}

impl Checkpoint {
    pub(crate) fn new(runtime: &RuntimeConfig, node: &str) -> Self {
        Self {
            path: runtime.checkpoint_path(node),
            mirror: Mirror::beside(runtime.pin_directory(node)),
        }
    }

    /// Reads the checkpoint's entries, leaving out containers from before the last reboot. An
    /// unusable checkpoint file is moved aside. If the entries had to be recovered, the second
    /// return value is a message that describes the recovery.
    pub(crate) fn read(&self, netns: &NetnsId) -> (CheckpointData, Option<String>) {
        let fault = match fs::read(&self.path).map(|text| parse(&text)) {
            Ok(Ok(written)) => return (written.in_boot(&netns.boot), None),
            Ok(Err(fault)) => Some(fault.to_owned()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => Some(format!("cannot be read: {error}")),
        };
        let fault = fault.map(|it| format!("{it} ({})", files::set_aside(&self.path)));
        let (data, outcome) = match (self.backup(), &fault) {
            (Some((written, source)), _) => {
                let data = written.in_boot(&netns.boot);
                let count = data.commands.len();
                (
                    data,
                    format!("{count} pods and routes were adopted from {source}"),
                )
            }
            (None, Some(_)) => {
                let outcome = "repeat any `pod add` and `route add` commands";
                (CheckpointData::default(), outcome.to_owned())
            }
            (None, None) => return (CheckpointData::default(), None),
        };
        let fault = fault.as_deref().unwrap_or("is missing");
        let notice = format!("{} {fault}; {outcome}", self.path.display());
        (data, Some(notice))
    }

    /// Returns the newest usable backup of the checkpoint, and a description of where that backup
    /// was found.
    fn backup(&self) -> Option<(CheckpointFile, &'static str)> {
        if let Ok(written) = parse(&self.mirror.read()) {
            return Some((written, "the copy in the kernel"));
        }
        let before = fs::read(with_suffix(&self.path, BACKUP_SUFFIX)).ok()?;
        Some((parse(&before).ok()?, "its previous version"))
    }

    /// Writes the checkpoint, or removes it if it would be empty.
    ///
    /// # Errors
    /// When the file cannot be written. The old one is still there.
    pub(crate) fn write(&self, mut data: CheckpointData, netns: &NetnsId) -> io::Result<()> {
        if data == CheckpointData::default() {
            return self.remove();
        }
        let written = CheckpointFile {
            version: VERSION,
            memif: MemifKeys::take(&mut data.commands),
            commands: data.commands,
            boot: netns.boot.clone(),
            released: data.released,
        };
        let mut text = serde_json::to_vec(&written)?;
        let sum = fnv1a(&text);
        writeln!(text, "\n{sum:016x}")?;
        if let Err(error) = self.mirror.write(&text) {
            tracing::debug!("cannot copy the checkpoint to bpffs: {error}");
        }
        match fs::read(&self.path) {
            // An unchanged checkpoint needs no free space.
            Ok(current) if current == text => return Ok(()),
            Ok(_) => {
                // The file matters more than its backup.
                let before = with_suffix(&self.path, BACKUP_SUFFIX);
                let _ = remove_one(&before).and_then(|()| fs::hard_link(&self.path, &before));
            }
            Err(_) => {}
        }
        files::replace(&self.path, &text, 0o600)
    }

    /// Removes the checkpoint's backups, and then the checkpoint file itself.
    ///
    /// # Errors
    /// When a file is there and cannot be removed.
    pub(crate) fn remove(&self) -> io::Result<()> {
        self.remove_mirror();
        let before = with_suffix(&self.path, BACKUP_SUFFIX);
        if before.is_file() {
            remove_one(&before)?;
        }
        remove_one(&self.path)
    }

    /// Removes the checkpoint's backup copy in bpffs, and leaves the checkpoint file in place.
    pub(crate) fn remove_mirror(&self) {
        self.mirror.remove();
    }
}

fn remove_one(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

impl CheckpointFile {
    /// Returns the checkpoint's entries that are still valid, given the kernel's current boot ID
    /// `boot`. If the file was written before a reboot, containers and the addresses of deleted
    /// containers are left out.
    fn in_boot(self, boot: &str) -> CheckpointData {
        let Self {
            mut commands,
            mut released,
            ..
        } = self;
        for keys in self.memif {
            keys.restore(&mut commands);
        }
        if self.boot != boot {
            commands.retain(|command| command.container.is_none());
            released.clear();
        }
        CheckpointData { commands, released }
    }
}

/// Verifies and parses a checkpoint. The error text is a sentence fragment that is meant to follow
/// the file's name in a message.
fn parse(text: &[u8]) -> Result<CheckpointFile, &'static str> {
    const DAMAGED: &str = "is damaged";
    let verified = || {
        let text = std::str::from_utf8(text).ok()?;
        let (json, sum) = text.strip_suffix('\n')?.split_once('\n')?;
        (u64::from_str_radix(sum, 16).ok()? == fnv1a(json.as_bytes())).then_some(json)
    };
    let json = verified().ok_or(DAMAGED)?;
    let written = serde_json::from_str::<CheckpointFile>(json).ok();
    let written = written.filter(|it| it.version == VERSION);
    written.ok_or("has the format of a newer release")
}

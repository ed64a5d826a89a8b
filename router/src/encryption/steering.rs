//! Attaches the encryption programs, and fills their maps.
//!
//! The links are pinned, and the next agent replaces the program in each. So no packet passes the
//! underlay unchecked while the agent is down or restarts.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::fs::{self, File};
use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use aya::programs::TcAttachType::{self, Egress, Ingress};
use aya::programs::links::{FdLink, LinkOrder};
use aya::programs::tc::TcAttachOptions;
use ipnet::IpNet;
use nix::net::if_::{if_indextoname, if_nametoindex};
use viaduct_encap::MacAddr;
use viaduct_ir::{Frontend, Protocol};

use super::heartbeat::EncryptionHeartbeat;
use crate::bpf::NetfilterLinks;
use crate::bpf::encryption::{
    ADMIT, Constants, CounterMap, DECRYPTED, Destination, DestinationKey, ENCRYPT,
    EncryptionPrograms, Notice, OWNER_PEER, OWNER_THIS_NODE, UnderlayEntry, VXLAN_IN,
};
use crate::bpf::{format_error_chain, link_ifindex, replace_program, to_mapped_octets};
use crate::error::RouterError;
use crate::pins::{ENCRYPTION_LINK, pins_with_prefix};
use libbpf_rs::{NF_INET_POST_ROUTING, NFPROTO_IPV4, NFPROTO_IPV6};

type AttachResult<T> = Result<T, Box<dyn Error>>;

/// The name of the link on a VXLAN device, without the ifindex at its end.
const VXLAN_LINK: &str = "vxlan-ingress-";
/// The name of the link on another NIC, without the ifindex.
const NIC_LINK: &str = "underlay-nic-";

/// The settings of the encryption programs, which are fixed once the programs are loaded.
#[derive(Clone, Debug)]
pub struct SteeringOptions {
    /// The directory in bpffs in which the links are pinned.
    pub pins: PathBuf,
    /// Whether plaintext is dropped.
    pub required: bool,
    /// The WireGuard UDP port that peers send to.
    pub port: u16,
    /// The ifindex and the UDP port of the kernel's WireGuard device, if there is one.
    pub kernel_device: Option<(u32, u16)>,
    /// The VXLAN UDP ports of all networks, with the default network's first.
    pub vxlan_ports: Vec<u16>,
}

/// The addresses whose traffic is encrypted.
#[derive(Clone, Debug, Default)]
pub struct SteeringTable {
    /// The other nodes' addresses, each with the ifindex of the device that encrypts for the node.
    /// The ifindex is `None` if the node has no key.
    pub nodes: Vec<(IpAddr, Option<u32>)>,
    /// The addresses that the peers accept as this node's.
    pub own_addresses: Vec<IpAddr>,
    /// This node's pod prefixes in the default network.
    pub local_prefixes: Vec<IpNet>,
    /// The other nodes' pod prefixes in the default network.
    pub remote_prefixes: Vec<IpNet>,
    /// The other nodes' VTEP addresses, which pods may reach only with encryption.
    pub vteps: Vec<IpAddr>,
    /// The ClusterIPs, to which no packet may leave the node.
    pub cluster_ips: Vec<IpAddr>,
    /// The Services' other frontends and the nodes' hostPorts, to which no pod's packet may
    /// leave in plaintext.
    pub frontends: Vec<Frontend>,
    /// The NodePorts, which may be reached on other nodes only with encryption.
    pub node_ports: Vec<(Protocol, u16)>,
    /// This node's hostPorts without a Pod object, which other nodes may not have learned.
    pub own_host_ports: Vec<(Protocol, u16)>,
}

impl SteeringTable {
    /// Returns the entries of the map `destinations`.
    fn destinations(&self) -> BTreeMap<DestinationKey, u32> {
        let mut all = BTreeMap::new();
        let mut add = |key, destination: Destination| all.insert(key, destination as u32);
        let nodes: BTreeSet<_> = self.nodes.iter().map(|it| it.0).collect();
        for &frontend in &self.frontends {
            if nodes.contains(&frontend.address) || self.own_addresses.contains(&frontend.address) {
                add(frontend.into(), Destination::NodeFrontend);
                continue;
            }
            add(frontend.into(), Destination::Frontend);
            add(frontend.address.into(), Destination::FrontendIp);
        }
        for (ports, bits, destination) in [
            (&self.node_ports, 0, Destination::Frontend),
            (&self.own_host_ports, u128::MAX, Destination::OwnHostPort),
        ] {
            for &(protocol, port) in ports {
                let frontend = Frontend {
                    address: Ipv6Addr::from_bits(bits).into(),
                    protocol,
                    port,
                };
                add(frontend.into(), destination);
            }
        }
        for &address in &self.cluster_ips {
            add(address.into(), Destination::ClusterIp);
        }
        for address in nodes {
            add(address.into(), Destination::Node);
        }
        for &address in &self.vteps {
            add(address.into(), Destination::Vtep);
        }
        for &address in &self.own_addresses {
            add(address.into(), Destination::ThisNode);
        }
        all
    }
}

/// The packet counters of the encryption programs. Clones share them.
#[derive(Clone)]
pub struct SteeringCounters(Arc<CounterMap>);

impl SteeringCounters {
    /// Returns the number of outgoing packets that were dropped because their node has no key.
    pub fn dropped_no_key(&self) -> u64 {
        self.0.get(0)
    }

    /// Returns the number of unencrypted pod packets that were dropped.
    pub fn dropped_plaintext(&self) -> u64 {
        self.0.get(1)
    }

    /// Returns the number of packets that were sent in plaintext because their node has no key.
    pub fn sent_plaintext(&self) -> u64 {
        self.0.get(2)
    }

    /// Returns the number of packets that were passed to the kernel's WireGuard device.
    pub fn sent_to_kernel(&self) -> u64 {
        self.0.get(3)
    }

    /// Returns the number of packets that exceeded their sender's share of a worker's queue.
    pub fn dropped_queue_full(&self) -> u64 {
        self.0.get(4)
    }
}

/// The encryption programs. They stay attached to the underlay when this value is dropped.
pub struct EncryptionSteering {
    programs: EncryptionPrograms,
    /// The program that drops what would evade required encryption (`confinement.bpf.c`).
    confinement: NetfilterLinks,
    options: SteeringOptions,
    heartbeat: EncryptionHeartbeat,
    counters: SteeringCounters,
    tap_links: Vec<FdLink>,
    /// Whether the pinned links run this agent's programs.
    has_taken_over: bool,
}

impl EncryptionSteering {
    /// Loads the programs, without attaching them.
    ///
    /// # Errors
    /// Fails if the kernel rejects a program.
    pub fn load(options: SteeringOptions) -> Result<Self, RouterError> {
        let (kernel_device, kernel_port) = options.kernel_device.unwrap_or((0, options.port));
        let constants = Constants {
            required: options.required,
            public_port: options.port,
            kernel_port,
            kernel_device,
            fallback_port: options.vxlan_ports.first().copied().unwrap_or_default(),
        };
        // With a link's prefix, every release removes the pin together with the programs.
        let notices = options.pins.join(pin_name("notices"));
        let (mut programs, deadline, counters) = EncryptionPrograms::load(constants, &notices)?;
        let ports = options.vxlan_ports.iter().map(|it| (u32::from(*it), 1));
        let doing = "cannot write the VXLAN ports to the encryption maps";
        programs.vxlan_ports.replace(ports.collect(), doing)?;
        Ok(Self {
            confinement: NetfilterLinks::new(
                programs.confinement.take(),
                NF_INET_POST_ROUTING,
                &[NFPROTO_IPV4, NFPROTO_IPV6],
                format!("{ENCRYPTION_LINK}confinement-"),
            ),
            programs,
            options,
            heartbeat: EncryptionHeartbeat::new(deadline),
            counters: SteeringCounters(Arc::new(counters)),
            tap_links: Vec::new(),
            has_taken_over: false,
        })
    }

    /// Returns the heartbeat that the workers must renew.
    pub fn heartbeat(&self) -> EncryptionHeartbeat {
        self.heartbeat.clone()
    }

    /// Returns the function with which the worker of the TAP device `index` starts a round of its
    /// queue (`router/bpf/encryption/encryption_queue.h`).
    pub fn round_starter(&self, index: u32) -> Box<dyn Fn(u32) + Send> {
        let queues = self.programs.queues.clone();
        Box::new(move |round| queues.start_round(index, round))
    }

    /// Returns a handle to the packet counters.
    pub fn counters(&self) -> SteeringCounters {
        self.counters.clone()
    }

    /// Replaces the maps' contents. [`repair`](Self::repair) retries and reports failed writes.
    pub fn set(&mut self, table: &SteeringTable) {
        let nodes = table.nodes.iter();
        let nodes = nodes.map(|(ip, device)| (to_mapped_octets(*ip), device.unwrap_or(0)));
        let _ = self.programs.peers.replace(nodes.collect(), "");
        let remote = table.remote_prefixes.iter().map(|it| (*it, OWNER_PEER));
        let local = table.local_prefixes.iter().map(|it| (*it, OWNER_THIS_NODE));
        let prefixes = remote.chain(local);
        let prefixes = prefixes.map(|(it, owner): (IpNet, _)| (it.into(), owner));
        let _ = self.programs.pod_prefixes.replace(prefixes.collect(), "");
        let _ = (self.programs.destinations).replace(table.destinations(), "");
    }

    /// Returns the latest notice from each peer's address. Notices outlive the agent.
    ///
    /// # Errors
    /// Fails if the map cannot be read.
    pub fn notices(&self) -> io::Result<BTreeMap<IpAddr, Notice>> {
        self.programs.notices.read()
    }

    /// Forgets the notice from an address.
    pub fn forget_notice(&mut self, sender: IpAddr) {
        self.programs.notices.remove(sender);
    }

    /// Repairs the maps, and returns a message for each that is still wrong. Call this once per
    /// second.
    pub fn repair(&mut self) -> Vec<String> {
        self.programs.repair()
    }

    /// Passes the packets that a worker writes to the TAP device `index` on to the underlay.
    ///
    /// # Errors
    /// Fails if the kernel rejects the attachment.
    pub fn attach_tap(&mut self, index: u32) -> Result<(), RouterError> {
        let link = self.create_link(DECRYPTED, index, Ingress);
        self.tap_links.push(link.map_err(cannot_attach)?);
        Ok(())
    }

    /// Attaches the programs to the underlay interface `index`, or takes over a previous agent's
    /// links. Call this once per second, to follow changes of the interface and to restore a link
    /// that was removed. The interfaces `other_nics` encrypt their packets for other nodes too.
    ///
    /// # Errors
    /// Fails if the kernel rejects an attachment.
    pub fn attach(
        &mut self,
        index: u32,
        mac: MacAddr,
        addresses: &[IpAddr],
        other_nics: &[u32],
    ) -> Result<(), RouterError> {
        let mut entry = UnderlayEntry {
            ifindex: index,
            mac: mac.0,
            ..UnderlayEntry::default()
        };
        for address in addresses {
            entry.addresses[usize::from(address.is_ipv6())] = to_mapped_octets(*address);
        }
        // The host can quote a decrypted packet in an ICMP error, which the egress program must
        // encrypt. Until that program is attached, ifindex 0 makes decrypted packets get dropped.
        let egress = self.pin(&underlay_link(index, "egress"));
        let ifindex = if is_attached(&egress, index) {
            index
        } else {
            0
        };
        self.programs
            .set_underlay(&UnderlayEntry { ifindex, ..entry });
        self.attach_all(index).map_err(cannot_attach)?;
        self.programs.set_underlay(&entry);
        self.attach_other_nics(other_nics).map_err(cannot_attach)?;
        self.has_taken_over = true;
        let confined = self.confinement.attach(&self.options.pins);
        confined.map_err(cannot_attach)
    }

    fn attach_all(&mut self, underlay: u32) -> AttachResult<()> {
        fs::create_dir_all(&self.options.pins)?;
        match self.options.kernel_device {
            Some((device, _)) => self.ensure_link("device", DECRYPTED, device, Ingress)?,
            None => drop(fs::remove_file(self.pin("device"))),
        }
        // Ingress comes first, so that the workers receive the response to their first handshake.
        let link = |direction| underlay_link(underlay, direction);
        self.ensure_link(&link("ingress"), ADMIT, underlay, Ingress)?;
        self.ensure_link(&link("egress"), ENCRYPT, underlay, Egress)?;
        // A previous agent's underlay may be another interface, which is in use until this agent
        // has started.
        if self.has_taken_over {
            let pins = |name: &str| pins_with_prefix(&self.options.pins, &pin_name(name));
            let current = [pins(&link(""))?, pins(NIC_LINK)?].concat();
            for pin in pins("underlay-")?.iter().filter(|it| !current.contains(it)) {
                fs::remove_file(pin)?;
            }
        }
        self.adopt_vxlan_links()?;
        self.ensure_lookup_link()
    }

    /// Makes exactly these interfaces encrypt. The confinement trusts one only while it does.
    fn attach_other_nics(&mut self, nics: &[u32]) -> AttachResult<()> {
        for &index in nics {
            self.ensure_link(&format!("{NIC_LINK}{index}"), ENCRYPT, index, Egress)?;
        }
        let entries = nics.iter().map(|it| (*it, 1)).collect();
        self.programs
            .other_nics
            .replace(entries, "cannot list the interfaces that encrypt")?;
        for pin in pins_with_prefix(&self.options.pins, &pin_name(NIC_LINK))? {
            if nics.contains(&link_ifindex(&pin)?) {
                continue;
            }
            if self.has_taken_over {
                fs::remove_file(pin)?;
            } else {
                // The previous agent's confinement still trusts the interface, unless that is gone.
                let _ = replace_program(&pin, self.programs.classifier(ENCRYPT)?.fd()?.as_fd());
            }
        }
        Ok(())
    }

    /// Takes over a previous agent's links on the VXLAN devices, and removes those whose device is
    /// gone.
    fn adopt_vxlan_links(&mut self) -> AttachResult<()> {
        let mut devices = BTreeMap::new();
        for pin in pins_with_prefix(&self.options.pins, &pin_name(VXLAN_LINK))? {
            let index = link_ifindex(&pin)?;
            if index == 0 {
                fs::remove_file(pin)?;
                continue;
            }
            if !self.has_taken_over {
                replace_program(&pin, self.programs.classifier(VXLAN_IN)?.fd()?.as_fd())?;
            }
            devices.insert(index, 1);
        }
        let _ = self.programs.vxlan_devices.replace(devices, "");
        Ok(())
    }

    /// Lets one of the kernel's VXLAN devices send to other nodes, and receive only decrypted
    /// packets. Call this after each [`attach`](Self::attach).
    ///
    /// # Errors
    /// Fails if the kernel rejects an attachment.
    pub fn confine_vxlan_device(&mut self, name: &str) -> Result<(), RouterError> {
        // The reconciler may be replacing the device. The next call then finds the new one.
        let Ok(index) = if_nametoindex(name) else {
            return Ok(());
        };
        let attached = self.ensure_link(&format!("{VXLAN_LINK}{index}"), VXLAN_IN, index, Ingress);
        if if_nametoindex(name) == Ok(index) {
            attached.map_err(cannot_attach)?;
            let _ = self.programs.vxlan_devices.set(index, 1, "");
        }
        Ok(())
    }

    fn pin(&self, name: &str) -> PathBuf {
        self.options.pins.join(pin_name(name))
    }

    /// Makes the pinned link `name` run this agent's `program` on the interface `index`.
    fn ensure_link(
        &mut self,
        name: &str,
        program: &str,
        index: u32,
        direction: TcAttachType,
    ) -> AttachResult<()> {
        let pin = self.pin(name);
        if !is_attached(&pin, index) {
            let link = self.create_link(program, index, direction)?;
            let _ = fs::remove_file(&pin);
            link.pin(&pin)?;
        } else if !self.has_taken_over {
            replace_program(&pin, self.programs.classifier(program)?.fd()?.as_fd())?;
        }
        Ok(())
    }

    /// Attaches a tc program ahead of all others, so that none can forward a packet past it.
    fn create_link(
        &mut self,
        program: &str,
        index: u32,
        direction: TcAttachType,
    ) -> AttachResult<FdLink> {
        let interface = if_indextoname(index)?;
        let program = self.programs.classifier(program)?;
        let order = TcAttachOptions::TcxOrder(LinkOrder::first());
        let id = program.attach_with_options(&interface.to_string_lossy(), direction, order)?;
        Ok(FdLink::try_from(program.take_link(id)?)?)
    }

    fn ensure_lookup_link(&mut self) -> AttachResult<()> {
        let pin = self.pin("lookup");
        if self.has_taken_over && pin.exists() {
            return Ok(());
        }
        let program = self.programs.socket_lookup()?;
        // The replacement fails if there is no link, or if its network namespace is gone.
        if replace_program(&pin, program.fd()?.as_fd()).is_err() {
            let id = program.attach(File::open("/proc/thread-self/ns/net")?)?;
            let link = FdLink::from(program.take_link(id)?);
            let _ = fs::remove_file(&pin);
            link.pin(&pin)?;
        }
        Ok(())
    }
}

/// Returns whether a link is pinned at `pin`, and attached to the interface `index`.
fn is_attached(pin: &Path, index: u32) -> bool {
    link_ifindex(pin).is_ok_and(|attached| attached == index)
}

/// Returns the name of the link for one direction of the underlay interface `index`.
fn underlay_link(index: u32, direction: &str) -> String {
    format!("underlay-{index}-{direction}")
}

fn pin_name(link: &str) -> String {
    format!("{ENCRYPTION_LINK}{link}")
}

#[expect(clippy::needless_pass_by_value, reason = "for `map_err`")]
fn cannot_attach(error: Box<dyn Error>) -> RouterError {
    let doing = "cannot attach the eBPF programs for encryption";
    RouterError::new(doing, format_error_chain(&*error))
}

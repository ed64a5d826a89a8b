//! Loads the encryption programs, and defines their map types. Mirrors
//! `router/bpf/encryption/encryption_maps.h`.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use aya::maps::{MapData, PerCpuArray};
use aya::programs::{ProgramError, SchedClassifier, SkLookup};
use aya::{Ebpf, EbpfLoader};
use libbpf_rs::Object;
use viaduct_fib::{DECRYPTED_MARK, DECRYPTED_PRIORITY, DSR_MAC};
use viaduct_ir::{Frontend, Protocol};

use super::dsr::SourcePrefixKey;
use super::gauges::{LruGauges, MapGauge};
use super::libbpf::SharedMaps;
use super::maps::{BpfMap, MirroredHash, RepairMap};
use super::mirror::MapOps;
use super::{L4Addr, classifier, failed, format_error_chain, to_mapped_octets};
use crate::error::RouterError;
use crate::flow_tuple::from_mapped_octets;

/// The tc program on the underlay's egress.
pub(crate) const ENCRYPT: &str = "viaduct_tc_encrypt";
/// The tc program on the underlay's ingress.
pub(crate) const ADMIT: &str = "viaduct_tc_admit";
/// The tc program on the ingress of the devices that decrypt.
pub(crate) const DECRYPTED: &str = "viaduct_tc_decrypted";
/// The tc program on the ingress of the kernel's VXLAN devices.
pub(crate) const VXLAN_IN: &str = "viaduct_tc_vxlan_in";
const LOOKUP: &str = "viaduct_vxlan_lookup";

/// The socket priority that sends a datagram for a peer's WireGuard port through the tunnel.
pub const NOTICE_PRIORITY: u32 = 0x7669_0000;
/// The length of a [`Notice`].
pub const NOTICE_LEN: usize = 644;

/// The payload of a datagram with the [`NOTICE_PRIORITY`] (`struct notice`).
pub type Notice = [u8; NOTICE_LEN];

/// The values of `enum owner`.
pub(crate) const OWNER_THIS_NODE: u32 = 1;
pub(crate) const OWNER_PEER: u32 = 2;

/// The maps that `router/bpf/encryption/confinement.bpf.c` uses.
const CONFINEMENT_MAPS: [&str; 7] = [
    "counters",
    "destinations",
    "other_nics",
    "pod_prefixes",
    "underlay",
    "vxlan_devices",
    "vxlan_ports",
];

/// `enum destination`.
#[derive(Clone, Copy)]
pub(crate) enum Destination {
    Vtep,
    Node,
    ClusterIp,
    Frontend,
    FrontendIp,
    NodeFrontend,
    ThisNode,
    OwnHostPort,
}

/// `struct destination_key`.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct DestinationKey {
    bits: u32,
    to: L4Addr,
}
bpf_struct! { DestinationKey = destination_key { bits, to } }

impl From<IpAddr> for DestinationKey {
    fn from(address: IpAddr) -> Self {
        // The port and the protocol lie beyond the prefix.
        let to = L4Addr::new((address, 0).into(), Protocol::Tcp);
        Self { bits: 128, to }
    }
}

impl From<Frontend> for DestinationKey {
    fn from(frontend: Frontend) -> Self {
        let to = L4Addr::from(&frontend);
        Self { bits: 160, to }
    }
}

/// The globals that the loader sets. The C file describes them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Constants {
    pub(crate) required: bool,
    pub(crate) public_port: u16,
    pub(crate) kernel_port: u16,
    pub(crate) kernel_device: u32,
    pub(crate) fallback_port: u16,
}

/// The underlay interface (`struct underlay`).
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct UnderlayEntry {
    pub(crate) ifindex: u32,
    pub(crate) mac: [u8; 6],
    pub(crate) zero: u16,
    pub(crate) addresses: [[u8; 16]; 2],
}
bpf_struct! { UnderlayEntry = underlay { ifindex, mac, zero, addresses } }

/// `struct queue_usage`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct QueueUsage {
    round: u32,
    slots: u32,
}
bpf_struct! { QueueUsage = queue_usage { round, slots } }

/// The map that holds the current round of each TAP device's queue. Clones share it.
#[derive(Clone)]
pub(crate) struct QueueMap(Arc<Mutex<BpfMap<u32, QueueUsage>>>);

impl QueueMap {
    pub(crate) fn start_round(&self, tap: u32, round: u32) {
        let mut map = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // After a failure the queue runs empty, and the worker starts another round.
        let _ = map.put(&tap, &QueueUsage { round, slots: 0 });
    }
}

/// The map that holds the latest notice from each peer's address.
pub(crate) struct NoticeMap {
    map: BpfMap<[u8; 16], Notice>,
    pin: PathBuf,
}

impl NoticeMap {
    /// Returns the notices, and pins the map for the next agent if there are any.
    pub(crate) fn read(&self) -> io::Result<BTreeMap<IpAddr, Notice>> {
        let mut all = BTreeMap::new();
        self.map.read_batches(64, |senders, notices| {
            let senders = senders.iter().map(|it| from_mapped_octets(*it));
            all.extend(senders.zip(notices.iter().copied()));
            Ok(())
        })?;
        if !all.is_empty() && !self.pin.exists() {
            // The next call tries again.
            let _ = self.map.pin(&self.pin);
        }
        Ok(all)
    }

    pub(crate) fn remove(&mut self, sender: IpAddr) {
        // This fails only if the entry is gone.
        let _ = self.map.delete(&to_mapped_octets(sender));
    }
}

/// The loaded encryption programs and their maps.
pub(crate) struct EncryptionPrograms {
    ebpf: Ebpf,
    _gauges: LruGauges,
    /// The netfilter program, if encryption is required, until it is taken to be attached.
    pub(crate) confinement: Option<Object>,
    underlay: BpfMap<u32, UnderlayEntry>,
    pub(crate) queues: QueueMap,
    pub(crate) notices: NoticeMap,
    pub(crate) peers: MirroredHash<[u8; 16], u32>,
    pub(crate) pod_prefixes: MirroredHash<SourcePrefixKey, u32>,
    pub(crate) destinations: MirroredHash<DestinationKey, u32>,
    pub(crate) other_nics: MirroredHash<u32, u32>,
    pub(crate) vxlan_devices: MirroredHash<u32, u32>,
    pub(crate) vxlan_ports: MirroredHash<u32, u32>,
}

/// The map that holds the expiry of the workers' heartbeat.
#[derive(Debug)]
pub(crate) struct DeadlineMap(BpfMap<u32, u64>);

impl DeadlineMap {
    /// Sets the expiry, in `CLOCK_MONOTONIC` nanoseconds.
    pub(crate) fn set(&mut self, expiry: u64) {
        // Writing to an array cannot fail.
        let _ = self.0.put(&0, &expiry);
    }
}

/// The counters of `enum counter`, summed over the CPUs.
pub(crate) struct CounterMap(PerCpuArray<MapData, u64>);

impl CounterMap {
    pub(crate) fn get(&self, index: u32) -> u64 {
        self.0.get(&index, 0).map_or(0, |it| it.iter().sum())
    }
}

impl EncryptionPrograms {
    /// Loads the programs, without attaching them. Reuses the map of notices if a previous agent
    /// has pinned it at `notices`.
    pub(crate) fn load(
        constants: Constants,
        notices: &Path,
    ) -> Result<(Self, DeadlineMap, CounterMap), RouterError> {
        let cannot_load = |error: &dyn std::error::Error| {
            failed("cannot load the eBPF programs for encryption")(format_error_chain(error))
        };
        let mut dsr_mac = [0_u8; 8];
        dsr_mac[..6].copy_from_slice(&DSR_MAC.0);
        let mut loader = EbpfLoader::new();
        if notices.exists() {
            loader.map_pin_path("notices", notices);
        }
        let mut ebpf = loader
            .override_global("dsr_mac", &dsr_mac, true)
            .override_global("required", &u32::from(constants.required), true)
            .override_global("public_port", &u32::from(constants.public_port), true)
            .override_global("kernel_port", &u32::from(constants.kernel_port), true)
            .override_global("kernel_device", &constants.kernel_device, true)
            .override_global("decrypted_mark", &DECRYPTED_MARK, true)
            .override_global("decrypted_priority", &DECRYPTED_PRIORITY, true)
            .override_global("fallback_port", &u32::from(constants.fallback_port), true)
            .load(aya::include_bytes_aligned!(concat!(
                env!("OUT_DIR"),
                "/encryption.bpf.o"
            )))
            .map_err(|e| cannot_load(&e))?;
        for name in [ENCRYPT, ADMIT, DECRYPTED, VXLAN_IN] {
            let result = classifier(&mut ebpf, name)?.load();
            result.map_err(|e| cannot_load(&e))?;
        }
        let result = lookup_program(&mut ebpf).and_then(SkLookup::load);
        result.map_err(|e| cannot_load(&e))?;
        let confinement = constants
            .required
            .then(|| load_confinement(&ebpf))
            .transpose()?;
        let counters = ebpf.take_map("counters");
        let counters = counters.ok_or_else(|| cannot_load(&ProgramError::NotLoaded))?;
        let counters = PerCpuArray::try_from(counters).map_err(|e| cannot_load(&e))?;
        let deadline = DeadlineMap(BpfMap::from_ebpf(&mut ebpf, "deadline")?);
        let queues =
            BpfMap::from_ebpf(&mut ebpf, "queues")?.with_counted_gauge("encryption/queues");
        let programs = Self {
            queues: QueueMap(Arc::new(Mutex::new(queues))),
            notices: NoticeMap {
                map: BpfMap::from_ebpf(&mut ebpf, "notices")?
                    .with_counted_gauge("encryption/notices"),
                pin: notices.to_owned(),
            },
            underlay: BpfMap::from_ebpf(&mut ebpf, "underlay")?,
            _gauges: MapGauge::of_lru_maps(&ebpf, "encryption"),
            peers: MirroredHash::from_ebpf(&mut ebpf, "encryption/peers")?,
            pod_prefixes: MirroredHash::from_ebpf(&mut ebpf, "encryption/pod_prefixes")?,
            destinations: MirroredHash::from_ebpf(&mut ebpf, "encryption/destinations")?,
            other_nics: MirroredHash::from_ebpf(&mut ebpf, "encryption/other_nics")?,
            vxlan_devices: MirroredHash::from_ebpf(&mut ebpf, "encryption/vxlan_devices")?,
            vxlan_ports: MirroredHash::from_ebpf(&mut ebpf, "encryption/vxlan_ports")?,
            confinement,
            ebpf,
        };
        Ok((programs, deadline, CounterMap(counters)))
    }

    pub(crate) fn classifier(&mut self, name: &str) -> Result<&mut SchedClassifier, ProgramError> {
        let program = self.ebpf.program_mut(name);
        program.ok_or(ProgramError::NotLoaded)?.try_into()
    }

    pub(crate) fn socket_lookup(&mut self) -> Result<&mut SkLookup, ProgramError> {
        lookup_program(&mut self.ebpf)
    }

    pub(crate) fn set_underlay(&mut self, entry: &UnderlayEntry) {
        // Writing to an array cannot fail.
        let _ = self.underlay.put(&0, entry);
    }

    /// Retries failed writes, and reverts changes that other processes made to the maps. Returns a
    /// message for each map that is still wrong.
    pub(crate) fn repair(&mut self) -> Vec<String> {
        let maps: [&mut dyn RepairMap; 6] = [
            &mut self.peers,
            &mut self.other_nics,
            &mut self.pod_prefixes,
            &mut self.destinations,
            &mut self.vxlan_devices,
            &mut self.vxlan_ports,
        ];
        let problems = maps.into_iter().filter_map(|map| {
            map.repair();
            map.problem()
        });
        problems.collect()
    }
}

fn load_confinement(ebpf: &Ebpf) -> Result<Object, RouterError> {
    let elf = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/confinement.bpf.o"));
    SharedMaps::new(ebpf, &CONFINEMENT_MAPS)
        .and_then(|maps| maps.load(elf, |_| Ok(())))
        .map_err(failed(
            "cannot load the netfilter program for required encryption",
        ))
}

fn lookup_program(ebpf: &mut Ebpf) -> Result<&mut SkLookup, ProgramError> {
    let program = ebpf.program_mut(LOOKUP);
    program.ok_or(ProgramError::NotLoaded)?.try_into()
}

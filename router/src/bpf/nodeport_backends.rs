//! Writes the map from which the fast path picks the backends of external clients' connections
//! (`router/bpf/nodeport.h`). The kernel opens a connection whose slot is not in the map.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use aya::Ebpf;
use viaduct_fib::{Frontend, RemoteBackends, changes};

use super::flow_table::FlowTuple;
use super::maps::{BpfMap, MirroredHash, MirroredMap, RepairMap};
use crate::error::RouterError;

const NAME: &str = "nodeport_backends";
/// `MAX_NODEPORT_BACKENDS` in `nodeport.h`.
const MAX_ENTRIES: usize = 65_536;
/// The most slots that one frontend may have, so that it leaves room for the others.
const MAX_SLOTS: u16 = 4096;
const NO_ADDRESS: IpAddr = IpAddr::V6(Ipv6Addr::UNSPECIFIED);

/// The backends of the frontends that the fast path load-balances.
pub struct NodePortBackends {
    map: MirroredHash<FlowTuple, FlowTuple>,
    desired: RemoteBackends,
    /// The number of keys that each frontend has in the map: one per slot, and one for the count.
    key_counts: BTreeMap<Frontend, u16>,
    /// The capacity that those keys leave.
    room: usize,
}

impl NodePortBackends {
    pub(super) fn from_ebpf(ebpf: &mut Ebpf) -> Result<Self, RouterError> {
        Ok(Self {
            map: MirroredMap::new(NAME, BpfMap::from_ebpf(ebpf, NAME)?),
            desired: RemoteBackends::new(),
            key_counts: BTreeMap::new(),
            room: MAX_ENTRIES,
        })
    }

    /// Writes the frontends that have changed, and leaves those that do not fit to the kernel.
    /// `snat_address` returns this node's address for connections to a backend, or `None` if they
    /// need the kernel. [`repair`](Self::repair) retries failed writes.
    pub fn set(
        &mut self,
        backends: &RemoteBackends,
        snat_address: impl Fn(SocketAddr) -> Option<IpAddr>,
    ) {
        let before = std::mem::replace(&mut self.desired, backends.clone());
        for (frontend, _, slots) in changes(&before, backends) {
            let old_keys = self.key_counts.remove(frontend).unwrap_or(0);
            self.room += usize::from(old_keys);
            let slots = slots.filter(|it| it.len() < self.room && it.len() <= MAX_SLOTS.into());
            let count = slots.and_then(|it| u16::try_from(it.len()).ok());
            let keys = count.map_or(0, |it| it + 1);
            let tuple = |source, port, to| {
                FlowTuple::new(frontend.protocol, SocketAddr::new(source, port), to)
            };
            for slot in 0..keys.max(old_keys) {
                let value = match usize::from(slot).checked_sub(1) {
                    None => count.map(|it| tuple(NO_ADDRESS, it, (NO_ADDRESS, 0).into())),
                    Some(index) => slots
                        .and_then(|it| *it.get(index)?)
                        .and_then(|to| Some(tuple(snat_address(to)?, 0, to))),
                };
                let key = tuple(NO_ADDRESS, slot, (frontend.address, frontend.port).into());
                let _ = match value {
                    Some(value) => self.map.set(key, value, ""),
                    None => self.map.unset(&key, ""),
                };
            }
            self.room -= usize::from(keys);
            self.key_counts.extend(count.map(|_| (*frontend, keys)));
        }
    }

    /// Retries failed writes, and reverts other processes' changes. Call this once per second.
    pub fn repair(&mut self) {
        self.map.repair();
    }

    /// Returns a message if the map may have a stale entry.
    pub fn problem(&self) -> Option<String> {
        self.map.problem()
    }
}

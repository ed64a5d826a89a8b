//! Writes the map from which the tc programs pick backends (`router/bpf/services/backends.h`).

use std::collections::BTreeMap;

use aya::Ebpf;
use viaduct_ir::{FastPathBackends, Frontend, Protocol, changes};

use super::maps::MirroredHash;
use super::{L4Addr, to_mapped_octets};
use crate::error::RouterError;

const NAME: &str = "backend_slots";
/// `MAX_BACKEND_SLOTS`.
const MAX_ENTRIES: u32 = 65_536;

/// `struct backend_slot_key`.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BackendSlotKey {
    frontend: L4Addr,
    slot: u32,
}
bpf_struct! { BackendSlotKey = backend_slot_key { frontend, slot } }

/// `struct backend_slot`.
#[repr(C)]
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) struct BackendSlot {
    snat_address: [u8; 16],
    backend: L4Addr,
    count: u32,
}
bpf_struct! { BackendSlot = backend_slot { snat_address, backend, count } }

/// The backends of the frontends that the fast path load-balances.
pub(super) struct BackendSlots {
    pub(super) map: MirroredHash<BackendSlotKey, BackendSlot>,
    desired: FastPathBackends,
    /// The number of slots of each frontend in the map.
    pub(super) counts: BTreeMap<Frontend, u32>,
    /// The number of slots in use, and the number of those that are for UDP.
    used: u32,
    pub(super) used_by_udp: u32,
}

impl BackendSlots {
    pub(super) fn from_ebpf(ebpf: &mut Ebpf) -> Result<Self, RouterError> {
        Ok(Self {
            map: MirroredHash::from_ebpf(ebpf, NAME)?,
            desired: FastPathBackends::new(),
            counts: BTreeMap::new(),
            used: 0,
            used_by_udp: 0,
        })
    }

    /// Writes the slots that have changed, and leaves frontends that do not fit to the kernel. The
    /// map retries a failed write when it is repaired.
    pub(super) fn set(&mut self, backends: &FastPathBackends) {
        let before = std::mem::replace(&mut self.desired, backends.clone());
        for (at, _, slots) in changes(&before, backends) {
            let old_count = self.counts.remove(at).unwrap_or(0);
            let room = MAX_ENTRIES - self.used + old_count;
            let slots = slots.map_or(&[][..], |it| it);
            let count = u32::try_from(slots.len()).ok().filter(|it| *it <= room);
            let (frontend, count) = (at.into(), count.unwrap_or(0));
            for (slot, backend) in (0..count).zip(slots) {
                let mut value = BackendSlot::default();
                if let Some((backend, source)) = *backend {
                    value.backend = L4Addr::new(backend, at.protocol);
                    value.snat_address = source.map(to_mapped_octets).unwrap_or_default();
                }
                value.count = if slot == 0 { count } else { 0 };
                let _ = self.map.set(BackendSlotKey { frontend, slot }, value, "");
            }
            for slot in count..old_count {
                let _ = self.map.unset(&BackendSlotKey { frontend, slot }, "");
            }
            self.counts.extend((count > 0).then_some((*at, count)));
            self.used = self.used - old_count + count;
            if at.protocol == Protocol::Udp {
                self.used_by_udp = self.used_by_udp - old_count + count;
            }
        }
    }
}

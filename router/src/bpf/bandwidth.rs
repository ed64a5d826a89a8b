//! Writes the maps of the shapers and policers (`router/bpf/tc/bandwidth.h`).

use std::collections::BTreeMap;

use viaduct_ir::{Policer, Shaper};

use super::BpfDatapath;
use super::attach::AttachPoint::{TcEgress, TcIngress};
use super::mirror::MapOps;
use crate::error::RouterError;

/// `struct policer_key`: an ifindex, and 1 for the packets from the pod.
pub(super) type PolicerKey = [u32; 2];
/// `struct policer`: the bytes per second and per burst.
pub(super) type PolicerRate = [u64; 2];
/// `struct policer_state`: a time, and the number of drops.
pub(super) type PolicerState = [u64; 2];

#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ShaperEntry {
    ifindex: u32,
    mac: [u8; 6],
    zero: [u8; 2],
}
bpf_struct! { ShaperEntry = shaper { ifindex, mac, zero } }

impl BpfDatapath {
    /// Replaces the shapers, and returns for each whether its pod's tc program is attached.
    ///
    /// # Errors
    /// Fails if the map cannot be updated.
    pub fn set_shapers(&mut self, shapers: &[Shaper]) -> Result<Vec<bool>, RouterError> {
        let entries = shapers.iter().map(|shaper| {
            let entry = ShaperEntry {
                ifindex: shaper.device,
                mac: shaper.mac,
                zero: [0; 2],
            };
            (shaper.ifindex, entry)
        });
        let doing = "cannot update the pods' shapers";
        self.maps.shapers.replace(entries.collect(), doing)?;
        let is_attached = |it: &Shaper| self.links.contains_key(&(TcIngress, it.ifindex));
        Ok(shapers.iter().map(is_attached).collect())
    }

    /// Replaces the policers, and returns the number of packets that each has dropped, or `None`
    /// for one whose tc program is not attached.
    ///
    /// # Errors
    /// Fails if a map cannot be updated.
    pub fn set_policers(&mut self, policers: &[Policer]) -> Result<Vec<Option<u64>>, RouterError> {
        let doing = "cannot update the pods' policers";
        let failed = |error: std::io::Error| RouterError::new(doing, error.to_string());
        let states = &mut self.maps.policer_states;
        let (mut rates, mut drops) = (BTreeMap::new(), Vec::new());
        for policer in policers {
            let key = [policer.ifindex, policer.is_from_pod.into()];
            let state = states.get(&key).map_err(failed)?;
            if state.is_none() {
                states.write(&key, &[0; 2]).map_err(failed)?;
            }
            let hook = [TcEgress, TcIngress][usize::from(policer.is_from_pod)];
            let is_attached = self.links.contains_key(&(hook, policer.ifindex));
            drops.push(is_attached.then(|| state.map_or(0, |[_, drops]| drops)));
            rates.insert(
                key,
                [policer.bytes_per_second.max(1), policer.burst_bytes.into()],
            );
        }
        let mut next = states.next_key(None).map_err(failed)?;
        while let Some(key) = next {
            next = states.next_key(Some(&key)).map_err(failed)?;
            if !rates.contains_key(&key) {
                states.delete(&key).map_err(failed)?;
            }
        }
        self.maps.policers.replace(rates, doing)?;
        Ok(drops)
    }
}

//! Writes the maps with which the fast path evaluates policies
//! (`router/bpf/policy/policy_rules.h`).

use std::net::IpAddr;

use aya::Ebpf;
use imbl::OrdSet;
use imbl::ordset::DiffItem;
use viaduct_fib::POLICY_GENERATIONS;
use viaduct_ir::{PolicyAction, PolicyTables, Protocol, TableRule, changes};

use super::keys::to_mapped_octets;
use super::maps::{BpfArray, MirroredHash, RepairMap};
use super::mirror::MapOps;
use crate::error::RouterError;

/// `struct policy_rule`.
#[repr(C)]
#[derive(Clone, Copy, Default, PartialEq)]
struct BpfRule {
    first_peer: [u64; 2],
    last_peer: [u64; 2],
    first_port: u16,
    last_port: u16,
    pod_set: u8,
    protocol: u8,
    zero: [u8; 2],
}
bpf_struct! { BpfRule = policy_rule {
    first_peer, last_peer, first_port, last_port, pod_set, protocol, zero
} }

/// `struct rule_list`.
#[repr(C)]
#[derive(Clone, Copy, PartialEq)]
struct BpfRuleList {
    count: u64,
    accept: u64,
    pass: u64,
    admin: u64,
    rules: [BpfRule; PolicyTables::MAX_RULES],
}
bpf_struct! { BpfRuleList = rule_list { count, accept, pass, admin, rules } }

impl BpfRuleList {
    fn new(rules: &[TableRule]) -> Self {
        let mut list = Self {
            count: 0,
            accept: 0,
            pass: 0,
            admin: 0,
            rules: [BpfRule::default(); PolicyTables::MAX_RULES],
        };
        for (slot, rule) in list.rules.iter_mut().zip(rules) {
            [slot.first_peer, slot.last_peer] =
                [*rule.peers.start(), *rule.peers.end()].map(address_words);
            [slot.first_port, slot.last_port] = [*rule.ports.start(), *rule.ports.end()];
            slot.pod_set = rule.pod_set;
            slot.protocol = rule.protocol.map_or(0, Protocol::number);
            list.accept |= u64::from(rule.action == PolicyAction::Accept) << list.count;
            list.pass |= u64::from(rule.action == PolicyAction::Pass) << list.count;
            list.admin |= u64::from(rule.is_admin) << list.count;
            list.count += 1;
        }
        list
    }
}

/// Returns `None` for an IPv4-mapped address, whose key would be that of an IPv4 pod.
fn map_key(address: IpAddr) -> Option<[u8; 16]> {
    (address.to_canonical() == address).then(|| to_mapped_octets(address))
}

#[expect(clippy::cast_possible_truncation, reason = "it splits the address")]
fn address_words(address: IpAddr) -> [u64; 2] {
    let bits = u128::from_be_bytes(to_mapped_octets(address));
    [(bits >> 64) as u64, bits as u64]
}

/// The policy maps. The programs use them only while they are complete and current.
pub struct PolicyMaps {
    state: BpfArray<u32>,
    /// The ingress rules, and the egress rules.
    rules: [MirroredHash<[u8; 16], BpfRuleList>; 2],
    identities: MirroredHash<[u8; 16], [u64; 4]>,
    /// The desired contents of `rules` and `identities`.
    tables: PolicyTables,
    /// The last version that `state` has had. A program detects a concurrent update by it.
    version: u32,
    /// The state to write once all map writes have succeeded.
    pending_state: Option<u32>,
}

impl PolicyMaps {
    pub(super) fn from_ebpf(ebpf: &mut Ebpf) -> Result<Self, RouterError> {
        let mut rules = |name| MirroredHash::from_ebpf(ebpf, name);
        Ok(Self {
            rules: [rules("ingress_rules")?, rules("egress_rules")?],
            identities: MirroredHash::from_ebpf(ebpf, "identities")?,
            state: BpfArray::from_ebpf(ebpf, "policies")?,
            tables: PolicyTables::default(),
            version: 0,
            pending_state: None,
        })
    }

    /// Sets the policy generation, which invalidates the verdicts of any other. Without `tables`,
    /// nftables evaluates all new connections.
    ///
    /// # Errors
    /// Fails if the generation cannot be written.
    pub fn set(
        &mut self,
        generation: u32,
        tables: Option<&PolicyTables>,
    ) -> Result<(), RouterError> {
        self.pending_state = None;
        self.state.put(&0, &generation).map_err(|e| {
            let doing = "cannot notify the fast path of a network policy change";
            RouterError::new(doing, e.to_string())
        })?;
        if let Some(tables) = tables {
            self.write(tables);
            self.version = self.version % (u32::MAX / POLICY_GENERATIONS) + 1;
            self.pending_state = Some(self.version * POLICY_GENERATIONS + generation);
            self.publish();
        }
        Ok(())
    }

    /// Writes the differences to the maps. `problems` reports failed writes, and `repair` retries.
    fn write(&mut self, tables: &PolicyTables) {
        let before = std::mem::replace(&mut self.tables, tables.clone());
        for (pod, _, lists) in changes(&before.rules, &tables.rules) {
            let Some(key) = map_key(*pod) else {
                continue;
            };
            for (direction, map) in self.rules.iter_mut().enumerate() {
                let _ = match lists.and_then(|it| it.get(direction)) {
                    Some(rules) => map.set(key, BpfRuleList::new(rules), ""),
                    None => map.unset(&key, ""),
                };
            }
        }
        let empty = OrdSet::new();
        for (&number, old, new) in changes(&before.pod_sets, &tables.pod_sets) {
            for change in old.unwrap_or(&empty).diff(new.unwrap_or(&empty)) {
                let (DiffItem::Add(peer) | DiffItem::Remove(peer)) = change;
                self.toggle_membership(*peer, number);
            }
        }
    }

    fn toggle_membership(&mut self, peer: IpAddr, pod_set: u8) {
        let Some(key) = map_key(peer) else {
            return;
        };
        let mut identity = *self.identities.desired_value(&key).unwrap_or(&[0; 4]);
        if let Some(word) = identity.get_mut(usize::from(pod_set / 64)) {
            *word ^= 1 << (pod_set % 64);
        }
        let _ = match identity {
            [0, 0, 0, 0] => self.identities.unset(&key, ""),
            _ => self.identities.set(key, identity, ""),
        };
    }

    /// Lets the programs use the maps, unless a write is outstanding.
    fn publish(&mut self) {
        if let Some(state) = self.pending_state
            && self.problems().next().is_none()
            && self.state.put(&0, &state).is_ok()
        {
            self.pending_state = None;
        }
    }

    /// Retries failed writes, and reverts other processes' changes. Returns the number reverted.
    pub(super) fn repair(&mut self) -> usize {
        let rules: usize = self.rules.iter_mut().map(RepairMap::repair).sum();
        let identities = self.identities.repair();
        self.publish();
        rules + identities
    }

    /// Returns a message for each map that is full or out of sync.
    pub(super) fn problems(&self) -> impl Iterator<Item = String> {
        let rules = self.rules.iter().filter_map(RepairMap::problem);
        rules.chain(self.identities.problem())
    }
}

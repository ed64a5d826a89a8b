//! Handles pods that a network policy selects. The eBPF programs (`router/bpf/policy/policy.h`) and the
//! kernel evaluate their connections, and workers receive only the flows that those allow.
//!
//! Enforcement starts once a pod's rules are installed, even if later updates keep the table busy.
//! It ends as soon as no policy selects the pod, whether or not its rules have been removed.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use tracing::{info, warn};
use viaduct_fib::InterfaceId;
use viaduct_ir::Policies;
use viaduct_nftables::Table;
use viaduct_policy::ruleset::{PolicyRuleset, selects};

use super::Reconciler;
use super::backoff::InterfaceBackoff;
use super::endpoint::{DownReason, Endpoint, EndpointState, check_link};
use crate::data_plane::DataPlane;
use crate::observe::ObservedInterface;
use crate::options::InterfaceOptions;
use crate::rules_first::RulesetState;

/// The current network policies and the progress of their enforcement.
#[derive(Debug, Default)]
pub(super) struct PolicyEnforcement {
    policies: Arc<Policies>,
    /// The selected addresses for which the kernel's nftables table has no rules yet.
    awaiting_rules: BTreeSet<IpAddr>,
    /// The policies whose generation the datapath has, and whether it also has their tables.
    in_datapath: Option<(Arc<PolicyRuleset>, bool)>,
    /// The error of the last update of the interlock, which blocks isolated pods while Viaduct's
    /// nftables table is missing.
    pub(super) interlock_problem: Option<String>,
}

impl PolicyEnforcement {
    /// Returns whether a policy selects `pod`. Policies apply only in the default network.
    pub(super) fn selects(&self, pod: &InterfaceOptions) -> bool {
        let mut addresses = pod.addresses.iter();
        pod.network == 0 && addresses.any(|it| self.policies.selects(it))
    }

    fn awaits_rules(&self, pod: &InterfaceOptions) -> bool {
        (pod.addresses.iter()).any(|it| self.awaiting_rules.contains(it))
    }

    /// Returns whether every address of `pod` is isolated by a network policy. Audit-only policies
    /// do not count.
    fn isolates(&self, pod: &InterfaceOptions) -> bool {
        let mut addresses = pod.addresses.iter();
        addresses.all(|it| self.policies.isolated.contains_key(it))
    }

    pub(super) fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.policies.addresses()
    }

    /// Passes the policies to the datapath. The eBPF tables wait until the nftables rules are
    /// installed, because the old rules would reset a newly allowed connection.
    fn sync_datapath(
        &mut self,
        data_plane: &mut impl DataPlane,
        compiled: &Arc<PolicyRuleset>,
        is_installed: bool,
    ) {
        if let Some((known, has_tables)) = &self.in_datapath
            && Arc::ptr_eq(known, compiled)
            && (*has_tables || !is_installed)
        {
            return;
        }
        let tables = is_installed.then_some(&compiled.fast_path);
        match data_plane.set_policies(compiled.generation, tables) {
            Ok(()) => self.in_datapath = Some((Arc::clone(compiled), is_installed)),
            // The next round retries.
            Err(error) => {
                warn!(%error, "cannot update policies in the datapath; newly denied flows may continue");
            }
        }
    }
}

impl<D: DataPlane> Reconciler<D> {
    /// Records the network policies, the state of their nftables rules, and the `installed` table.
    /// Returns the pods that must be reconciled because of this update.
    pub(crate) fn update_policies(
        &mut self,
        compiled: &Arc<PolicyRuleset>,
        ruleset: RulesetState,
        installed: Option<&Table>,
    ) -> Vec<InterfaceId> {
        self.policies
            .sync_datapath(&mut self.data_plane, compiled, ruleset.is_installed());
        let policies = &compiled.policies;
        let before = std::mem::replace(&mut self.policies.policies, Arc::clone(policies));
        let lacks_rules = |address: &IpAddr| !installed.is_some_and(|it| selects(it, *address));
        self.policies.awaiting_rules = policies.addresses().filter(lacks_rules).collect();
        if before.isolated != policies.isolated || before.audited != policies.audited {
            self.sync_kernel_addresses();
            // Lift the interlock before the rules are removed, or it would block the pod's traffic.
            self.sync_interlock();
        }
        let interfaces = self.interfaces.iter().filter(|(_, interface)| {
            let isolated = self.policies.selects(&interface.options);
            match interface.state {
                EndpointState::Up { .. } if interface.is_policy_enforced() => !isolated,
                EndpointState::Up { .. } => {
                    isolated && !self.policies.awaits_rules(&interface.options)
                }
                EndpointState::Isolated { .. } => !isolated,
                // A pod that is down is checked again anyway.
                EndpointState::Down(_) => false,
            }
        });
        interfaces.map(|(&id, _)| id).collect()
    }

    /// Passes the pods that a network policy isolates to the datapath. The datapath blocks the
    /// traffic of those pods whenever Viaduct's nftables table is missing
    /// (`router/bpf/policy/interlock.h`).
    pub(crate) fn sync_interlock(&mut self) {
        let endpoints = self.interfaces.values();
        // With encryption, an audited pod that has no other eBPF programs needs the interlock too.
        let encrypts = self.options.underlay.requires_encryption();
        let isolated = endpoints.filter(|interface| {
            self.policies.isolates(&interface.options)
                || (encrypts && self.policies.selects(&interface.options))
        });
        let interfaces: BTreeSet<u32> = isolated
            .filter_map(Endpoint::policy_enforced_ifindex)
            .collect();
        let selected = self.interfaces.values().filter_map(|interface| {
            let pending = || {
                interface
                    .attached()
                    .filter(|_| self.policies.selects(&interface.options))
            };
            interface.policy_enforced_ifindex().or_else(pending)
        });
        let done = self
            .data_plane
            .set_interlocked(&interfaces, &selected.collect());
        // The next round retries the tc programs and the map.
        let problem = done.err().map(|it| {
            format!("a pod would lose its isolation if the nftables table were removed: {it}")
        });
        if let (Some(problem), None) = (&problem, &self.policies.interlock_problem) {
            warn!("{problem}");
        }
        self.status_stale |= problem != self.policies.interlock_problem;
        self.policies.interlock_problem = problem;
    }

    /// Changes a pod's datapath when network policies start or stop selecting the pod. Returns
    /// `true` if the kernel handles all of its traffic, so that the caller has nothing more to do.
    pub(super) fn apply_policy_change(
        &mut self,
        id: InterfaceId,
        observed: &ObservedInterface,
        now: Instant,
    ) -> bool {
        let Some(interface) = self.interfaces.get(id) else {
            return false;
        };
        let (policed, was) = (
            self.policies.selects(&interface.options),
            interface.is_policy_enforced(),
        );
        let attached = interface.attached().is_some();
        if policed == was || (policed && attached && self.policies.awaits_rules(&interface.options))
        {
            return false;
        }
        if policed && !self.data_plane.can_offload_policy_flows() {
            self.isolate(id, observed, now);
            return true;
        }
        if let Err(reason) = self.set_policy_enforced(id, policed) {
            self.bring_down(id, reason, now);
        }
        false
    }

    /// Detaches the datapath from a pod, so that the kernel handles the pod's traffic. Marks the
    /// pod as down if its interface is missing or down.
    fn isolate(&mut self, id: InterfaceId, observed: &ObservedInterface, now: Instant) {
        let Some(interface) = self.interfaces.get(id) else {
            return;
        };
        let known = interface.mac();
        let link = observed.link.as_ref().ok_or(DownReason::NoInterface);
        let carries = link.and_then(check_link);
        if carries.is_ok() && matches!(interface.state, EndpointState::Down(_)) {
            let pod = &interface.options.name;
            info!(pod, "the pod is up, and uses the kernel fallback");
        }
        if interface.attached().is_some() {
            self.bring_down(id, DownReason::Isolated, now);
        }
        let mac = observed.mac.or(known);
        self.set_state(
            id,
            carries.map_or_else(EndpointState::Down, |()| EndpointState::Isolated { mac }),
        );
        if let Some(interface) = self.interfaces.get_mut(id) {
            interface.backoff = InterfaceBackoff::default();
        }
    }
}

//! The state machines that keep a pod's traffic from flowing before its nftables rules exist.
//!
//! [`RulesetState`] tracks the node's table. `Fallback` owns it, and the reconciler reads a copy.
//!
//! | State | Meaning | Effect |
//! |---|---|---|
//! | `Starting` | The first sync pass is running | The pass waits for the write |
//! | `Unsynced` | No pass has completed | The table is written before any device or route |
//! | `Outdated` | The table writer lacks the current policies | The eBPF policy maps are off |
//! | `Submitted` | The kernel may lack the current policies | The eBPF policy maps are off |
//! | `Installed` | The kernel has the current policies | The eBPF policy maps are on |
//!
//! | Event | From | To |
//! |---|---|---|
//! | `StartEnded` | `Starting` | `Unsynced` |
//! | `PassCompleted` | Any | `Submitted` |
//! | `PoliciesChanged` | `Submitted`, `Installed` | `Outdated` |
//! | `TableInSync` | `Submitted` | `Installed` |
//! | `TableOutOfSync` | `Installed` | `Submitted` |
//!
//! [`PodGate`] tracks one pod interface. The pod has kernel routes only while its gate is open.
//!
//! | The pod's rules | No policy selects the pod | A policy selects the pod |
//! |---|---|---|
//! | `Pending` | Unchanged | Unchanged |
//! | `WriteFailed` | `Open` | Unchanged |
//! | `Installed` | `Open` | `Open` |
//!
//! A gate starts closed, also after a restart, and stays open once it has opened. If the table is
//! flushed, the pod keeps its routes, and the interlock (`router/bpf/policy/interlock.h`) blocks its
//! traffic if it is isolated.

/// Tracks whether the node's nftables table enforces the current network policies yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum RulesetState {
    /// The agent's first sync pass is running.
    #[default]
    Starting,
    /// Startup has ended, but no sync pass has completed.
    Unsynced,
    /// The policies have changed since the last completed sync pass.
    Outdated,
    /// The current network policies have been passed to the writer of the nftables table, but their
    /// rules might not be in the kernel yet.
    Submitted,
    /// The kernel has the rules for all current policies.
    Installed,
}

/// An input to [`RulesetState::next`].
#[derive(Clone, Copy, Debug)]
pub(crate) enum RulesetEvent {
    /// The agent's first sync pass has ended, either successfully or with a failure.
    StartEnded,
    /// A sync pass has updated the routes and passed the desired table to the table writer.
    PassCompleted,
    /// The agent has received different network policies.
    PoliciesChanged,
    /// The kernel's nftables table matches the latest desired table that was passed to the table
    /// writer.
    TableInSync,
    /// A write is in progress or has failed, or another program has changed the table.
    TableOutOfSync,
}

impl RulesetState {
    /// Returns the state after `event`.
    #[must_use]
    pub(crate) const fn next(self, event: RulesetEvent) -> Self {
        match (self, event) {
            (Self::Starting, RulesetEvent::StartEnded) => Self::Unsynced,
            (_, RulesetEvent::PassCompleted) | (Self::Installed, RulesetEvent::TableOutOfSync) => {
                Self::Submitted
            }
            (Self::Submitted | Self::Installed, RulesetEvent::PoliciesChanged) => Self::Outdated,
            (Self::Submitted, RulesetEvent::TableInSync) => Self::Installed,
            _ => self,
        }
    }

    /// Returns whether the agent's first sync pass is running.
    pub(crate) const fn is_starting(self) -> bool {
        matches!(self, Self::Starting)
    }

    /// Returns whether any sync pass has completed.
    pub(crate) const fn has_synced(self) -> bool {
        !matches!(self, Self::Starting | Self::Unsynced)
    }

    /// Returns whether the kernel has the rules for all current policies.
    pub(crate) const fn is_installed(self) -> bool {
        matches!(self, Self::Installed)
    }
}

/// Whether the agent is allowed to install kernel routes and enable forwarding for a pod interface.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum PodGate {
    /// The pod is waiting for its nftables rules.
    #[default]
    Closed,
    /// The kernel is allowed to forward the pod's traffic.
    Open,
}

/// Whether the kernel's nftables table has the rules for a pod interface.
#[derive(Clone, Copy, Debug)]
pub(crate) enum PodRules {
    /// The rules have not been written yet.
    Pending,
    /// The rules are missing because the table cannot be written.
    WriteFailed,
    /// The rules are in the kernel.
    Installed,
}

impl PodGate {
    /// Returns the gate's next state, given `rules`, the status of the pod's nftables rules.
    /// `selected` is `true` if a network policy selects the pod. The gate opens once the rules are
    /// installed. If no policy selects the pod, the gate also opens when the rules cannot be
    /// written. That failure is reported as a problem.
    #[must_use]
    pub(crate) const fn next(self, rules: PodRules, selected: bool) -> Self {
        match (rules, selected) {
            (PodRules::Installed, _) | (PodRules::WriteFailed, false) => Self::Open,
            (PodRules::Pending, _) | (PodRules::WriteFailed, true) => self,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::PodGate::{Closed, Open};
    use super::RulesetState::{Installed, Outdated, Starting, Submitted, Unsynced};
    use super::{PodGate, PodRules, RulesetEvent, RulesetState};

    const STATES: [RulesetState; 5] = [Starting, Unsynced, Outdated, Submitted, Installed];

    #[test]
    fn every_ruleset_transition() {
        assert_eq!(RulesetState::default(), Starting);
        for (event, expected) in [
            (
                RulesetEvent::StartEnded,
                [Unsynced, Unsynced, Outdated, Submitted, Installed],
            ),
            (RulesetEvent::PassCompleted, [Submitted; 5]),
            (
                RulesetEvent::PoliciesChanged,
                [Starting, Unsynced, Outdated, Outdated, Outdated],
            ),
            (
                RulesetEvent::TableInSync,
                [Starting, Unsynced, Outdated, Installed, Installed],
            ),
            (
                RulesetEvent::TableOutOfSync,
                [Starting, Unsynced, Outdated, Submitted, Submitted],
            ),
        ] {
            assert_eq!(STATES.map(|it| it.next(event)), expected, "{event:?}");
        }
    }

    #[test]
    fn every_ruleset_predicate() {
        let matching = |test: fn(RulesetState) -> bool| -> Vec<RulesetState> {
            STATES.into_iter().filter(|it| test(*it)).collect()
        };
        assert_eq!(matching(RulesetState::is_starting), [Starting]);
        assert_eq!(
            matching(RulesetState::has_synced),
            [Outdated, Submitted, Installed]
        );
        assert_eq!(matching(RulesetState::is_installed), [Installed]);
    }

    #[test]
    fn every_gate_transition() {
        assert_eq!(PodGate::default(), Closed);
        for (rules, selected, expected) in [
            (PodRules::Pending, false, Closed),
            (PodRules::Pending, true, Closed),
            (PodRules::WriteFailed, false, Open),
            (PodRules::WriteFailed, true, Closed),
            (PodRules::Installed, false, Open),
            (PodRules::Installed, true, Open),
        ] {
            let after = [Closed, Open].map(|gate| gate.next(rules, selected));
            assert_eq!(after, [expected, Open], "{rules:?}, selected: {selected}");
        }
    }
}

//! The three variants of a pod's policy chains, and how each reads a conntrack entry.

use viaduct_nftables::Field::{CtMark, CtSaddr};
use viaduct_nftables::{Direction, Family, Rule};

use super::names::REFUSED;

// No packet mark uses these two bits (fib/src/ids.rs), because other software may copy packet marks
// to connections.
/// The conntrack mark bit of a connection that is evaluated with its client and server swapped.
pub(super) const REVERSED_BIT: u32 = 0x8000_0000;
/// The conntrack mark bit of a connection whose ports do not show which end is the client.
pub(super) const AMBIGUOUS_BIT: u32 = 0x0800_0000;

/// Returns the rule that clears [`REVERSED_BIT`] and [`AMBIGUOUS_BIT`] if the conntrack mark has
/// one of `bits`.
pub(super) fn clear_reversal_if(bits: u32) -> Rule {
    Rule::new()
        .is_not(CtMark.masked(bits), 0_u32)
        .set(CtMark, CtMark.masked(!(REVERSED_BIT | AMBIGUOUS_BIT)))
}

/// The end of a connection that a rule's peers are matched against.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum PeerRole {
    /// The peers of ingress rules.
    Client,
    /// The peers of egress rules.
    Server,
}

/// A variant of the nftables policy chains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ChainVariant {
    /// Enforces policies.
    Enforced,
    /// Enforces policies on connections that conntrack started tracking mid-stream. Conntrack might
    /// have mistaken the server of such a connection for the client, so these chains evaluate
    /// policies with the two ends swapped. If the chains deny a connection that has
    /// [`AMBIGUOUS_BIT`], they clear both bits of its conntrack mark. From then on, that connection
    /// is evaluated in the direction that conntrack recorded.
    Reversed,
    /// Counts the connections that audit-only policies would deny.
    Audited,
}

impl ChainVariant {
    pub(super) const ALL: [Self; 3] = [Self::Enforced, Self::Reversed, Self::Audited];

    pub(super) fn chain_name(self, number: u64) -> String {
        let prefix = match self {
            Self::Enforced => "policy",
            Self::Reversed => "turned",
            Self::Audited => "audit",
        };
        format!("{prefix}_{number}")
    }

    /// Returns the name of the verdict map from a pod's IP to its ingress or egress chain.
    pub(super) fn map_name(self, peer: PeerRole, family: Family) -> String {
        let prefix = match self {
            Self::Enforced => "policies",
            Self::Reversed => "turned",
            Self::Audited => "audits",
        };
        let direction = match peer {
            PeerRole::Client => "in",
            PeerRole::Server => "out",
        };
        format!("{prefix}_{direction}{}", family.suffix())
    }

    /// Returns the rules that jump to the ingress or egress chain of the pod that is opposite
    /// `peer`, if that pod has one.
    pub(super) fn dispatch(self, peer: PeerRole) -> [Rule; 2] {
        let pod = self.ct_direction(match peer {
            PeerRole::Client => PeerRole::Server,
            PeerRole::Server => PeerRole::Client,
        });
        Family::ALL.map(|family| {
            Rule::new().verdict_map(CtSaddr(pod, family), self.map_name(peer, family))
        })
    }

    /// Returns the rules that deny a packet, in order.
    pub(super) fn deny(self) -> Vec<Rule> {
        let refuse = Rule::new().counter().goto(REFUSED);
        match self {
            Self::Enforced => vec![refuse],
            Self::Reversed => vec![
                clear_reversal_if(AMBIGUOUS_BIT),
                Rule::new()
                    .is(CtMark.masked(REVERSED_BIT), 0_u32)
                    .return_to_caller(),
                refuse,
            ],
            Self::Audited => vec![Rule::new().counter().return_to_caller()],
        }
    }

    /// Returns the conntrack direction of the packets that `sender` sends.
    pub(super) fn ct_direction(self, sender: PeerRole) -> Direction {
        match (sender, self == Self::Reversed) {
            (PeerRole::Client, false) | (PeerRole::Server, true) => Direction::Original,
            (PeerRole::Server, false) | (PeerRole::Client, true) => Direction::Reply,
        }
    }
}

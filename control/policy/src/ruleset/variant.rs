//! The variants of a pod's policy chains, and the packet fields that each one reads.
//!
//! The chains run after DNAT and before SNAT, so a packet has the client's and the backend's own
//! addresses in both directions.

use viaduct_nftables::Field::{Daddr, Dport, Saddr, Sport};
use viaduct_nftables::{Family, Field, Rule, Verdict};

use super::connection_state::{clear_reversal, is_ambiguous};

/// The end of a connection that a rule's peers are matched against.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum PeerRole {
    /// The peers of ingress rules.
    Client,
    /// The peers of egress rules.
    Server,
}

/// A variant of the nftables policy chains.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ChainVariant {
    /// Enforces policies on packets from the client.
    Request,
    /// Enforces policies on packets from the server.
    Reply,
    /// Counts the connections that audit-only policies would deny, by their first packet.
    Audited,
    /// Returns for the queries that go to the DNS proxy, and ends the base chain for other packets.
    DnsQuery,
}

impl ChainVariant {
    pub(super) const ALL: [Self; 4] = [Self::Request, Self::Reply, Self::Audited, Self::DnsQuery];

    pub(super) fn chain_name(self, number: u64) -> String {
        let prefix = match self {
            Self::Request => "policy",
            Self::Reply => "reply",
            Self::Audited => "audit",
            Self::DnsQuery => "dns_query",
        };
        format!("{prefix}_{number}")
    }

    /// Returns the name of the verdict map from a pod's IP to its ingress or egress chain.
    pub(super) fn map_name(self, peer: PeerRole, family: Family) -> String {
        let prefix = match self {
            Self::Request => "policies",
            Self::Reply => "replies",
            Self::Audited => "audits",
            Self::DnsQuery => "dns_queries",
        };
        let direction = match peer {
            PeerRole::Client => "in",
            PeerRole::Server => "out",
        };
        format!("{prefix}_{direction}{}", family.suffix())
    }

    /// Returns the rules that jump to the ingress or egress chain of the pod that is opposite
    /// `peer`, if that pod has one.
    pub(super) fn dispatch_opposite(self, peer: PeerRole) -> [Rule; 2] {
        let pod = match peer {
            PeerRole::Client => PeerRole::Server,
            PeerRole::Server => PeerRole::Client,
        };
        Family::ALL.map(|family| {
            Rule::new().verdict_map(self.address(pod, family), self.map_name(peer, family))
        })
    }

    /// Returns the rules that run the server's ingress chain, and then the client's egress chain.
    pub(super) fn dispatch(self) -> impl Iterator<Item = Rule> {
        let ingress = self.dispatch_opposite(PeerRole::Client).into_iter();
        ingress.chain(self.dispatch_opposite(PeerRole::Server))
    }

    /// Returns the rules that deny a packet, in order. A connection whose client is only a guess
    /// gets a second evaluation instead, with its ends swapped.
    pub(super) fn deny(self) -> Vec<Rule> {
        match self {
            Self::Request | Self::Reply => vec![
                is_ambiguous().then(&clear_reversal()).return_to_caller(),
                Rule::new().counter().verdict(Verdict::Drop),
            ],
            Self::DnsQuery => vec![Rule::new().accept()],
            Self::Audited => vec![Rule::new().counter().return_to_caller()],
        }
    }

    /// Returns the packet field that holds the address of one `end` of the connection.
    pub(super) fn address(self, end: PeerRole, family: Family) -> Field {
        if (end == PeerRole::Server) == (self == Self::Reply) {
            Saddr(family)
        } else {
            Daddr(family)
        }
    }

    /// Returns the packet field that holds the port of one `end` of the connection.
    pub(super) fn port(self, end: PeerRole) -> Field {
        if (end == PeerRole::Server) == (self == Self::Reply) {
            Sport
        } else {
            Dport
        }
    }
}

//! Applies a pod's policies to the packets of its granted source prefixes, which the verdict maps
//! of pod IPs miss. The prefixes are outside the cluster, so conntrack sees all their packets.

use std::collections::BTreeMap;
use std::net::IpAddr;

use viaduct_nftables::Field::{CtDirection, CtState};
use viaduct_nftables::{Chain, Rule, Value};

use super::connection_state::is_new;
use super::in_transit::{allow_icmp_errors, is_reply};
use super::variant::{ChainVariant, PeerRole};
use super::{PolicyRuleset, interlock};

/// The number of the first chain for each pod IP, variant and direction that has rules.
pub(super) type FirstChains = BTreeMap<(IpAddr, ChainVariant, PeerRole), u64>;

impl PolicyRuleset {
    /// Returns the chains that evaluate a packet from and to the pod at `address`, whichever address
    /// the packet has at that end. They return if the packet is allowed.
    pub fn chains_for_any_address(&self, address: IpAddr) -> [Chain; 2] {
        use PeerRole::{Client, Server};
        let jump = |rule: Rule, variant: ChainVariant, peer: PeerRole| {
            let number = self.first_chains.get(&(address, variant, peer))?;
            Some(rule.jump(variant.chain_name(*number)))
        };
        let is_isolated = self.policies.isolated.contains_key(&address);
        [(Server, Client), (Client, Server)].map(|(in_request, in_reply)| {
            let unknown = Rule::new().has_flag(CtState, Value::INVALID | Value::UNTRACKED);
            let request = Rule::new().is(CtDirection, Value::ORIGINAL);
            let rules = [
                Some(allow_icmp_errors()),
                is_isolated.then(|| unknown.counter().drop()),
                jump(request, ChainVariant::Request, in_request),
                jump(is_reply(), ChainVariant::Reply, in_reply),
                jump(is_new(), ChainVariant::Audited, in_request),
            ];
            Chain::new(rules.into_iter().flatten())
        })
    }

    /// Returns the rule that lets an evaluated packet pass the interlock of an isolated pod.
    pub fn release_to_pod() -> Rule {
        interlock::release_to_pod()
    }
}

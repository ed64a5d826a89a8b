//! Applies a pod's policies to the packets of its granted source prefixes, which the verdict maps
//! of pod IPs miss. The prefixes are outside the cluster, so the flow table knows none of their
//! flows.

use std::collections::BTreeMap;
use std::net::IpAddr;

use viaduct_nftables::Field::{CtDirection, CtState, L4Proto};
use viaduct_nftables::{Chain, Rule, RuleDrop, Value};

use super::connection_state::is_new;
use super::in_transit::{allow_icmp_errors, is_reply};
use super::variant::{ChainVariant, PeerRole};
use super::{PolicyRuleset, interlock, untracked};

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
            let in_state = |states| Rule::new().has_flag(CtState, states);
            let request = Rule::new().is(CtDirection, Value::ORIGINAL);
            let mut rules = vec![
                Some(allow_icmp_errors()),
                jump(request, ChainVariant::Request, in_request),
                jump(is_reply(), ChainVariant::Reply, in_reply),
                jump(is_new(), ChainVariant::Audited, in_request),
                Some(in_state(Value::ESTABLISHED | Value::RELATED | Value::NEW).return_to_caller()),
            ];
            rules.extend(untracked::allow_errors().map(Some));
            let unknown = [
                in_state(Value::INVALID),
                Rule::new().is_none_of(L4Proto, [Value::TCP, Value::UDP]),
            ];
            rules.extend(unknown.map(|it| is_isolated.then(|| it.drop(RuleDrop::InvalidState))));
            for reply in untracked::replies() {
                rules.push(jump(reply.clone(), ChainVariant::Reply, in_reply));
                rules.push(Some(reply.goto(untracked::REFRESH_REPLY)));
            }
            rules.push(jump(Rule::new(), ChainVariant::Request, in_request));
            let first = untracked::first_packets();
            rules.extend(first.map(|it| jump(it, ChainVariant::Audited, in_request)));
            rules.push(Some(Rule::new().goto(untracked::ALLOWED)));
            Chain::new(rules.into_iter().flatten())
        })
    }

    /// Returns the rule that lets an evaluated packet pass the interlock of an isolated pod.
    pub fn release_to_pod() -> Rule {
        interlock::release_to_pod()
    }
}

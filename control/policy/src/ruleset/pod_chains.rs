//! The policy chains of a node's pods, and the verdict maps that dispatch packets to them. Only the
//! rules that an update changes are rendered, so a large policy does not slow changes to others.

use std::collections::{BTreeMap, HashMap};
use std::mem;
use std::net::IpAddr;
use std::sync::Arc;

use imbl::OrdMap;
use viaduct_ir::{DirectionRules, Isolation, Policies};
use viaduct_nftables::Field::Saddr;
use viaduct_nftables::{Chain, Family, Key, Set, Table, Verdict};

use super::dns_proxy::proxied_servers;
use super::granted::FirstChains;
use super::names::NameAllocator;
use super::rule_chains::{RenderedRules, Renderer, RuleSets};
use super::variant::{ChainVariant, PeerRole};

/// The policy chains of one variant.
#[derive(Debug)]
pub(super) struct PodChains {
    variant: ChainVariant,
    /// Numbers the chains by their rules, so a chain's name changes whenever its rules do.
    chains: NameAllocator<Chain>,
    /// The ingress and egress rules in use. The key is compared by value, because the policy
    /// compiler allocates the rules of all pods anew when one policy or local pod changes.
    rendered: BTreeMap<(PeerRole, Arc<DirectionRules>), RenderedRules>,
}

impl PodChains {
    pub(super) fn new(variant: ChainVariant) -> Self {
        Self {
            variant,
            chains: NameAllocator::default(),
            rendered: BTreeMap::new(),
        }
    }

    /// Updates the chains for `policies`, and adds them and their verdict maps to `table`. The sets
    /// that new chains need are created in `sets`.
    pub(super) fn update(
        &mut self,
        policies: &Policies,
        sets: &mut RuleSets,
        table: &mut Table,
        first_chains: &mut FirstChains,
    ) {
        let variant = self.variant;
        if variant == ChainVariant::DnsQuery && policies.dns_proxy.is_none() {
            return;
        }
        for family in Family::ALL {
            for peer in [PeerRole::Client, PeerRole::Server] {
                let map = Set::verdict_map([Saddr(family)]);
                table.add_set(variant.map_name(peer, family), map);
            }
        }
        let pods = match variant {
            ChainVariant::Request | ChainVariant::Reply => &policies.isolated,
            ChainVariant::Audited => &policies.audited,
            ChainVariant::DnsQuery => &proxied_servers(policies),
        };
        for (address, peer, number) in self.render(pods, sets) {
            first_chains.insert((address, variant, peer), number);
            let jump = Verdict::Jump(variant.chain_name(number).into());
            let map = variant.map_name(peer, Family::of(address));
            table.insert(&map, Key::new(address).with_verdict(&jump));
        }
        let needed = self.rendered.values();
        let needed = needed.flat_map(|it| [it.first_chain, it.regular_chain]);
        self.chains.retain(&needed.collect());
        for (chain, number) in self.chains.iter() {
            table.add_chain(variant.chain_name(number), chain.clone());
        }
    }

    /// Renders the rules of `pods` that have no chains yet, and forgets all other rules. Returns
    /// the number of the first chain for each pod IP and each direction that has rules.
    fn render(
        &mut self,
        pods: &OrdMap<IpAddr, Arc<Isolation>>,
        sets: &mut RuleSets,
    ) -> Vec<(IpAddr, PeerRole, u64)> {
        let mut previous = mem::take(&mut self.rendered);
        let mut first_chain = |peer: PeerRole, rules: &Arc<DirectionRules>| {
            let entry = self.rendered.entry((peer, Arc::clone(rules)));
            let rendered = entry.or_insert_with_key(|key| {
                previous.remove(key).unwrap_or_else(|| {
                    Renderer::new(self.variant, peer, sets).render(rules, &mut self.chains)
                })
            });
            rendered.first_chain
        };
        // Pods with the same policies share one allocation, which is looked up by value only once.
        let mut by_pointer = HashMap::new();
        let mut first_chains = Vec::new();
        for (&address, isolation) in pods {
            for (peer, rules) in [
                (PeerRole::Client, &isolation.ingress),
                (PeerRole::Server, &isolation.egress),
            ] {
                let Some(rules) = rules else { continue };
                let number = *by_pointer
                    .entry((peer, Arc::as_ptr(rules)))
                    .or_insert_with(|| first_chain(peer, rules));
                first_chains.push((address, peer, number));
            }
        }
        first_chains
    }

    /// Iterates over the rules that the chains implement.
    pub(super) fn rules(&self) -> impl Iterator<Item = &DirectionRules> {
        self.rendered.keys().map(|(_, rules)| &**rules)
    }

    /// Iterates over the chains and sets of each of those rules.
    pub(super) fn rendered(&self) -> impl Iterator<Item = &RenderedRules> {
        self.rendered.values()
    }
}

//! Renders network policies as rules in Viaduct's nftables table. The kernel evaluates the rules,
//! so policies stay enforced while the agent is down.
//!
//! Every packet that the kernel sees is evaluated, by its own addresses and ports. The flow table
//! or conntrack only tells which end is the client. A connection that is no longer allowed
//! therefore ends with its next packet, without a scan of either table.
//!
//! Allowed packets get a mark, which lets the fast path take over ([`offload`]). The mark contains
//! a generation number, which changes whenever the policies may have become stricter.

mod base_chains;
mod connection_state;
mod dns_proxy;
pub(crate) mod domain_sets;
mod granted;
mod host_chains;
mod in_transit;
mod interlock;
mod ip_blocks;
mod ipvs;
mod names;
mod offload;
mod peer_sets;
mod pod_chains;
mod port_lists;
mod rule_chains;
#[cfg(test)]
mod size_tests;
#[cfg(test)]
mod testing;
mod untracked;
mod variant;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use ipnet::IpNet;
use viaduct_fib::POLICY_GENERATIONS;
use viaduct_ir::{DirectionRules, DomainSet, Policies, PolicyTables};
use viaduct_nftables::Field::{Daddr, Saddr};
use viaduct_nftables::{Element, Family, Key, Set, Table};

pub use self::base_chains::FROM_POD;
use self::base_chains::{base_chains, forward_hook};
pub use self::connection_state::UNTRACK_INVALID;
pub use self::dns_proxy::{CHECK_RELAYED_QUERY, SELECT_QUERIES};
use self::domain_sets::DomainElements;
use self::granted::FirstChains;
pub use self::host_chains::HOST_DENY_CHAINS;
use self::host_chains::HostChains;
pub use self::ipvs::FROM_POD_BEFORE_IPVS;
use self::names::{ISOLATED, PERMITTED, SELECTED, SELF_PAIRS, for_family};
use self::pod_chains::PodChains;
use self::rule_chains::RuleSets;
pub use self::untracked::UNTRACKED_FLOWS;
use self::variant::ChainVariant;
use crate::tables::TableCompiler;

/// A node's policies, and the nftables chains, sets and maps that enforce them. Clones share their
/// rules and elements.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PolicyRuleset {
    /// The policies that `table` was compiled from.
    pub policies: Arc<Policies>,
    /// A counter that advances when policies might have become stricter. The eBPF programs use it
    /// to detect stale verdicts.
    pub generation: u32,
    /// The part of the nftables table that enforces the policies, including its base chains.
    pub table: Table,
    /// The contents of the eBPF policy maps, compiled from `policies`.
    pub fast_path: PolicyTables,
    /// The numbers by which the rules look up the addresses of their domain peers.
    pub domain_numbers: Arc<BTreeMap<Arc<DomainSet>, u32>>,
    first_chains: Arc<FirstChains>,
}

/// An incremental compiler from a node's policies to a [`PolicyRuleset`].
#[derive(Debug)]
pub struct PolicyRules {
    policies: Arc<Policies>,
    /// The cluster's pod CIDRs.
    cluster: Vec<IpNet>,
    /// A counter that advances whenever the policies might have become stricter. It starts at an
    /// arbitrary value.
    generation: u32,
    /// The policy chains of each variant.
    chains: [PodChains; 4],
    host: HostChains,
    sets: RuleSets,
    /// The chains that do not depend on the policies.
    base_chains: Table,
    /// The chains and sets that depend on the rules of this node's pods, but not on which pods the
    /// rules select as peers.
    local_pods: Table,
    first_chains: Arc<FirstChains>,
    fast_path: TableCompiler,
}

impl PolicyRules {
    /// Compiles the rules for `policies`. `cluster` holds the cluster's pod CIDRs.
    pub fn new(policies: &Arc<Policies>, cluster: &[IpNet]) -> Self {
        // Seed the generation from the clock, so that it is unlikely to match one that a previous
        // agent used recently.
        let seconds = SystemTime::now().duration_since(UNIX_EPOCH);
        let seconds = seconds.map_or(0, |it| it.as_secs() % u64::from(POLICY_GENERATIONS));
        let mut rules = Self {
            policies: Arc::default(),
            cluster: cluster.to_vec(),
            generation: u32::try_from(seconds).unwrap_or_default(),
            chains: ChainVariant::ALL.map(PodChains::new),
            host: HostChains::default(),
            sets: RuleSets::default(),
            base_chains: ipvs::with_ipvs_chains(base_chains(cluster)),
            local_pods: Table::default(),
            first_chains: Arc::default(),
            fast_path: TableCompiler::default(),
        };
        // The base chains need their sets and maps even if there are no policies.
        rules.update_local_pods(&Policies::default());
        rules.update(policies, cluster);
        rules
    }

    /// Updates the nftables rules so that they enforce `policies`. `cluster` holds the cluster's
    /// pod CIDRs. Returns `false` if nothing has changed.
    pub fn update(&mut self, policies: &Arc<Policies>, cluster: &[IpNet]) -> bool {
        let cluster_changed = self.cluster != cluster;
        if cluster_changed {
            self.cluster = cluster.to_vec();
            self.base_chains = ipvs::with_ipvs_chains(base_chains(cluster));
        }
        let changed = self.update_policies(policies) || cluster_changed;
        if changed {
            self.fast_path.update(policies, cluster);
        }
        changed
    }

    /// Returns the current ruleset. The cost does not depend on the number of rules and elements.
    pub fn ruleset(&self) -> PolicyRuleset {
        let mut table = self.local_pods.clone();
        table.merge(&self.base_chains);
        table.merge(&self.host.table);
        self.sets.pods.add_to(&mut table);
        table.add_set(PERMITTED, offload::permitted_marks(self.generation));
        if let Some(plan) = &self.policies.dns_proxy {
            dns_proxy::fill(&mut table, plan, &self.first_chains);
        }
        if self.policies.dns_proxy.is_some() || !self.sets.domains.by_set.is_empty() {
            table.merge(&DomainElements::default().table());
        }
        PolicyRuleset {
            domain_numbers: Arc::clone(&self.sets.domains.by_set),
            policies: Arc::clone(&self.policies),
            generation: self.generation,
            first_chains: Arc::clone(&self.first_chains),
            table,
            fast_path: self.fast_path.tables.clone(),
        }
    }

    /// Applies `policies`, and returns whether they differ from the current ones.
    fn update_policies(&mut self, policies: &Arc<Policies>) -> bool {
        if self.policies == *policies {
            return false;
        }
        // A newly allowed peer does not affect open connections. A newly isolated pod does, because
        // other isolated pods may have connections to it.
        let mut isolated = policies.isolated.iter();
        let mut stricter = isolated.any(|(pod, by)| self.policies.isolated.get(pod) != Some(by));
        let audits_changed = self.policies.audited != policies.audited;
        let proxy_starts = self.policies.dns_proxy.is_none() && policies.dns_proxy.is_some();
        let host_changed = self.host.update(policies.host.as_ref(), &mut self.sets);
        if self.policies.isolated != policies.isolated
            || audits_changed
            || proxy_starts
            || host_changed
        {
            self.update_local_pods(policies);
        }
        stricter |= self.sets.pods.update(&policies.sets);
        self.policies = Arc::clone(policies);
        self.generation = (self.generation + u32::from(stricter)) % POLICY_GENERATIONS;
        true
    }

    /// Updates the policy chains, and the sets and maps that dispatch each isolated pod's packets
    /// to its chains. Drops the sets that no chain uses.
    fn update_local_pods(&mut self, policies: &Policies) {
        let mut table = selected_pod_sets(policies);
        let selects_pods = policies.addresses().next().is_some();
        table.add_chain("policies_forward", forward_hook(selects_pods));
        let mut first_chains = FirstChains::new();
        for chains in &mut self.chains {
            chains.update(policies, &mut self.sets, &mut table, &mut first_chains);
        }
        self.first_chains = Arc::new(first_chains);
        let rules = || self.chains.iter().flat_map(PodChains::rules);
        self.sets
            .pods
            .retain_used_by(rules().chain(self.host.rules()));
        let domains = rules().flat_map(DirectionRules::domains);
        self.sets.domains.retain(&domains.collect());
        let rendered = || self.chains.iter().flat_map(PodChains::rendered);
        let block_sets = rendered().flat_map(|it| &it.block_sets);
        let block_sets = block_sets.chain(&self.host.block_sets);
        self.sets.blocks.retain(&block_sets.copied().collect());
        self.sets.blocks.add_to(&mut table);
        let port_lists = rendered().flat_map(|it| &it.port_lists);
        let port_lists = port_lists.chain(&self.host.port_lists);
        self.sets.ports.retain(&port_lists.copied().collect());
        self.sets.ports.add_to(&mut table);
        self.local_pods = table;
    }
}

/// Returns whether `table` has policy rules for the local pod with this address.
pub fn selects(table: &Table, address: IpAddr) -> bool {
    table.contains(
        &for_family(SELECTED, Family::of(address)),
        &Element::new(address),
    )
}

/// Returns a table with the sets of the local pods that `policies` select.
fn selected_pod_sets(policies: &Policies) -> Table {
    let mut table = Table::default();
    for family in Family::ALL {
        let pairs = Set::new([Saddr(family), Daddr(family)]);
        table.add_set(for_family(SELF_PAIRS, family), pairs);
        for set in [SELECTED, ISOLATED] {
            table.add_set(for_family(set, family), Set::new([Saddr(family)]));
        }
    }
    for address in policies.addresses() {
        let family = Family::of(address);
        let pair = Key::new(address).and(address).element();
        table.insert(&for_family(SELF_PAIRS, family), pair);
        table.insert(&for_family(SELECTED, family), Element::new(address));
    }
    for &address in policies.isolated.keys() {
        let set = for_family(ISOLATED, Family::of(address));
        table.insert(&set, Element::new(address));
    }
    table
}

#[cfg(test)]
mod tests {

    use viaduct_ir::{Isolation, PodSets, PolicyAction, PolicyPeers, RuleMatch};

    use super::testing::tcp;
    use super::*;

    /// Returns policies that allow the addresses in `by` to reach the addresses in `pods` on port
    /// 80.
    fn allow_ingress(pods: &[&str], by: &[&str]) -> Arc<Policies> {
        let address = |text: &&str| text.parse::<IpAddr>().expect("an address");
        let key: Arc<str> = "web".into();
        let allowed = RuleMatch {
            peers: vec![PolicyPeers::Pods(Arc::clone(&key))],
            ports: Some(vec![tcp(80, 80)]),
            ..RuleMatch::default()
        };
        let rules = DirectionRules {
            regular: vec![(PolicyAction::Accept, allowed)],
            ..DirectionRules::default()
        };
        let isolation = Arc::new(Isolation {
            ingress: Some(rules.into()),
            egress: None,
        });
        let pods = pods.iter().map(address);
        Arc::new(Policies {
            isolated: pods.map(|it| (it, Arc::clone(&isolation))).collect(),
            sets: PodSets::unit(key, by.iter().map(address).collect()),
            ..Policies::default()
        })
    }

    #[test]
    fn pod_churn_changes_only_set_elements() {
        let mut rules = PolicyRules::new(&allow_ingress(&["10.0.0.1"], &["10.0.1.1"]), &[]);
        let before = rules.ruleset().table;
        assert!(before.has("policies_in", "10.0.0.1 : jump policy_1"));
        assert!(before.has("policy_pods", "1 . 10.0.1.1"));
        let after = allow_ingress(&["10.0.0.1", "fd00::1"], &["10.0.1.2"]);
        assert!(rules.update(&after, &[]) && !rules.update(&after, &[]));
        let after = rules.ruleset().table;
        let script = after.script_from(&before).expect("no other table");
        let (number, rest): (Vec<_>, Vec<_>) = script
            .split_inclusive('\n')
            .partition(|line| line.contains("viaduct permitted"));
        assert_eq!(number.len(), 2, "the generation advances: {number:?}");
        assert_eq!(
            rest.concat(),
            "add element inet viaduct policed6 { fd00::1, }\n\
             add element inet viaduct policed_itself6 { fd00::1 . fd00::1, }\n\
             add element inet viaduct policies_hold6 { fd00::1, }\n\
             add element inet viaduct policies_in6 { fd00::1 : jump policy_1, }\n\
             delete element inet viaduct policy_pods { 1 . 10.0.1.1, }\n\
             add element inet viaduct policy_pods { 1 . 10.0.1.2, }\n\
             add element inet viaduct replies_in6 { fd00::1 : jump reply_1, }\n"
        );
        assert!(rules.update(&Arc::default(), &[]));
        let none = rules.ruleset().table;
        let script = none.script_from(&after).expect("no other table");
        assert!(
            script.contains("delete element inet viaduct policy_pods { 1 . 10.0.1.2, }\n"),
            "{script}"
        );
        assert!(!none.script().contains("policy_1"));
    }

    /// Tests that an update keeps the chains and sets of the rules that it does not render.
    #[test]
    fn unchanged_rules_keep_their_chains_and_sets() {
        let policies = |pods: &[u8]| {
            let isolated = pods.iter().map(|&pod| {
                let block = |host: u8| PolicyPeers::Block {
                    prefix: IpAddr::from([192, 0, pod, 2 * host]).into(),
                    except: Vec::new(),
                };
                let denied = RuleMatch {
                    peers: (0..5).map(block).collect(),
                    ports: None,
                    ..RuleMatch::default()
                };
                let rules = DirectionRules {
                    admin: vec![(PolicyAction::Deny, denied)],
                    ..DirectionRules::default()
                };
                let isolation = Isolation {
                    ingress: Some(rules.into()),
                    egress: None,
                };
                (IpAddr::from([10, 0, 0, pod]), Arc::new(isolation))
            });
            Arc::new(Policies {
                isolated: isolated.collect(),
                ..Policies::default()
            })
        };
        let mut rules = PolicyRules::new(&policies(&[1]), &[]);
        let before = rules.ruleset().table;
        assert!(rules.update(&policies(&[1, 2]), &[]));
        let both = rules.ruleset().table;
        assert!(both.has("policy_blocks_1", "192.0.1.0"));
        // The second set is the canary.
        assert!(both.has("policy_blocks_3", "192.0.2.0"));
        assert!(rules.update(&policies(&[1]), &[]));
        let script = rules.ruleset().table.script_from(&before);
        let script = script.expect("no other table");
        assert!(script.lines().all(|it| it.contains(PERMITTED)), "{script}");
    }

    #[test]
    fn pod_cidrs_change_only_the_chains_that_match_them() {
        let mut rules = PolicyRules::new(&Arc::default(), &[]);
        let before = rules.ruleset().table;
        assert!(before.script().contains("map policies_in {"));
        let cluster = ["10.244.0.0/16".parse::<IpNet>().expect("a prefix")];
        assert!(rules.update(&Arc::default(), &cluster));
        assert!(!rules.update(&Arc::default(), &cluster));
        let script = rules.ruleset().table.script_from(&before);
        let script = script.expect("no other table");
        assert_eq!(script.matches("flush chain").count(), 4, "{script}");
        assert!(script.contains("ip daddr 10.244.0.0/16 goto policies_begun"));
    }

    /// Tests that the policy generation counter advances only when a policy change denies traffic
    /// that was previously allowed. After any other change, the fast path can keep its offloaded
    /// connections.
    #[test]
    fn generation_advances_when_policies_get_stricter() {
        let mut rules = PolicyRules::new(&allow_ingress(&["10.0.0.1"], &["10.0.1.1"]), &[]);
        for (pods, by, less) in [
            (&["10.0.0.1"][..], &["10.0.1.1", "10.0.1.2"][..], false),
            (&["10.0.0.1"], &["10.0.1.2"], true),
            (&["10.0.0.1", "10.0.0.2"], &["10.0.1.2"], true),
            (&["10.0.0.2"], &["10.0.1.2"], false),
        ] {
            let before = rules.generation;
            assert!(rules.update(&allow_ingress(pods, by), &[]));
            assert_eq!(rules.generation != before, less, "{pods:?} by {by:?}");
        }
    }
}

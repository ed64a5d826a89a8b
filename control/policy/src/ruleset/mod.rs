//! Renders network policies as rules in Viaduct's nftables table. The kernel evaluates the rules,
//! so policies stay enforced while the agent is down.
//!
//! Allowed packets of established connections get a mark, which tells the eBPF programs that they
//! may offload the connection (`router/bpf/policed.h`). The mark contains a generation number,
//! which changes whenever the policies may have become stricter.
//!
//! Every packet that the kernel sees is evaluated by its conntrack entry: the client
//! (`ct original`) and the server after NAT (`ct reply`). One set of rules therefore covers both
//! directions. A connection that is no longer allowed ends with its next packet, without a scan of
//! the conntrack table.

mod base_chains;
pub mod interlock;
mod ip_blocks;
mod names;
mod rule_chains;
#[cfg(test)]
mod size_tests;
#[cfg(test)]
mod testing;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use imbl::OrdSet;
use imbl::ordset::DiffItem;
use ipnet::IpNet;
use viaduct_fib::{
    DirectionRules, PERMITTED_MARK, POLICY_GENERATIONS, Policies, PolicyAction, PolicyPeers,
};
use viaduct_nftables::{Elements, Table, canonical};

pub use self::base_chains::FROM_POD;
use self::base_chains::{CHAINS, midstream_chain, to_pod_chain};
use self::ip_blocks::BlockSets;
use self::names::{FAMILIES, NameAllocator, family, pod_set};
use self::rule_chains::{AUDITED, ENFORCED, PeerRole, REVERSED, RuleSets};

/// The nftables chains, sets and maps that enforce a node's policies.
#[derive(Debug, Default)]
pub struct PolicyRules {
    policies: Arc<Policies>,
    /// A counter that advances whenever the policies might have become stricter. It starts at an
    /// arbitrary value.
    generation: u32,
    /// Assigns a number to each nftables chain that enforces policies, for use in the chain's name.
    /// A chain is identified by the text of its rules.
    chains: NameAllocator,
    /// Assigns the numbers in the names of the reversed chains. These nftables chains evaluate
    /// connections in which conntrack has mistaken the server for the client.
    reversed: NameAllocator,
    /// Assigns a number to each nftables chain for audit-only policies, for use in the chain's
    /// name.
    audits: NameAllocator,
    /// Assigns a number to each nftables set of pod addresses, for use in the set's name. A set is
    /// identified by its key.
    pods: NameAllocator,
    /// The nftables elements of each pod address set. Adding or removing a pod changes only the
    /// elements for that pod.
    pod_sets: BTreeMap<Arc<str>, PodElements>,
    /// The sets for `ipBlock` peers and for lists of ports.
    blocks: BlockSets,
    /// The elements of the nftables sets and maps, by name, except for the pod address sets and
    /// `ipBlock` sets.
    sets: BTreeMap<String, Elements>,
}

/// The addresses in a pod set, and their nftables elements per address family.
#[derive(Debug, Default)]
struct PodElements {
    /// Whether a policy rule with the action `Deny` or `Pass` uses this set of pod addresses. If
    /// so, adding a pod to the set can make policies stricter.
    may_deny: bool,
    pods: OrdSet<IpAddr>,
    elements: [Elements; 2],
}

impl PodElements {
    /// Replaces the addresses in the set. Returns whether the change might have made policies
    /// stricter.
    fn update(&mut self, pods: &OrdSet<IpAddr>) -> bool {
        let mut stricter = false;
        for item in self.pods.diff(pods) {
            match item {
                DiffItem::Add(address) => {
                    let elements = &mut self.elements[usize::from(address.is_ipv6())];
                    elements.insert(address.to_string().into());
                    stricter |= self.may_deny;
                }
                DiffItem::Remove(address) => {
                    stricter = true;
                    let elements = &mut self.elements[usize::from(address.is_ipv6())];
                    elements.remove(&*address.to_string());
                }
            }
        }
        self.pods.clone_from(pods);
        stricter
    }
}

/// The set elements and pod sets that [`PolicyRules::rebuild_chains`] collects.
#[derive(Default)]
struct CollectedSets {
    sets: BTreeMap<String, Elements>,
    /// Maps each set of pod addresses that policy rules refer to, to a flag. The flag is `true` if
    /// a rule with the action `Deny` or `Pass` uses the set.
    pods: BTreeMap<Arc<str>, bool>,
}

impl CollectedSets {
    fn put(&mut self, set: String, element: &str) {
        let set = self.sets.entry(set).or_default();
        set.insert(canonical(element).into());
    }

    fn add_pod_sets(&mut self, rules: &DirectionRules) {
        for (action, it) in rules.admin.iter().chain(&rules.regular) {
            for peers in &it.peers {
                if let PolicyPeers::Pods(key) = peers {
                    let may_deny = self.pods.entry(Arc::clone(key)).or_default();
                    *may_deny |= *action != PolicyAction::Accept;
                }
            }
        }
    }
}

impl PolicyRules {
    /// Compiles the rules for `policies`.
    pub fn new(policies: &Arc<Policies>) -> Self {
        // Seed the generation from the clock, so that it is unlikely to match one that a previous
        // agent used recently.
        let seconds = SystemTime::now().duration_since(UNIX_EPOCH);
        let seconds = seconds.map_or(0, |it| it.as_secs() % u64::from(POLICY_GENERATIONS));
        let mut rules = Self {
            generation: u32::try_from(seconds).unwrap_or_default(),
            ..Self::default()
        };
        rules.update(policies);
        rules
    }

    /// Returns the policies that the rules were compiled from.
    pub const fn policies(&self) -> &Arc<Policies> {
        &self.policies
    }

    /// Returns the policy generation, a counter that advances when policies might have become
    /// stricter. The eBPF programs use it to detect stale verdicts.
    pub const fn generation(&self) -> u32 {
        self.generation
    }

    /// Updates the nftables rules so that they enforce `policies`. Returns `false` if nothing has
    /// changed.
    pub fn update(&mut self, policies: &Arc<Policies>) -> bool {
        if self.policies == *policies {
            return false;
        }
        // A newly allowed peer does not affect open connections. A newly isolated pod does, because
        // other isolated pods may have connections to it.
        let mut isolated = policies.isolated.iter();
        let mut stricter = isolated.any(|(pod, by)| self.policies.isolated.get(pod) != Some(by));
        if self.policies.isolated != policies.isolated || self.policies.audited != policies.audited
        {
            self.rebuild_chains(policies);
        }
        let none = OrdSet::new();
        for (key, it) in &mut self.pod_sets {
            stricter |= it.update(policies.sets.get(key).unwrap_or(&none));
        }
        self.policies = Arc::clone(policies);
        self.generation = (self.generation + u32::from(stricter)) % POLICY_GENERATIONS;
        true
    }

    /// Rebuilds the policy chains, and the sets and maps that dispatch each isolated pod's packets
    /// to its chains.
    fn rebuild_chains(&mut self, policies: &Policies) {
        let mut collected = CollectedSets::default();
        for address in policies.addresses() {
            let six = family(address).1;
            collected.put(format!("policed{six}"), &address.to_string());
            collected.put(
                format!("policed_itself{six}"),
                &format!("{address} . {address}"),
            );
        }
        for address in policies.isolated.keys() {
            let six = family(*address).1;
            collected.put(format!("policies_hold{six}"), &address.to_string());
        }
        let mut sets = RuleSets {
            pods: &mut self.pods,
            blocks: &mut self.blocks,
        };
        let held = (&policies.isolated, &mut self.chains, &ENFORCED);
        let turned = (&policies.isolated, &mut self.reversed, &REVERSED);
        let audited = (&policies.audited, &mut self.audits, &AUDITED);
        for (isolated, chains, kind) in [held, turned, audited] {
            let mut needed = BTreeSet::new();
            // Pods with the same rules share them.
            let mut numbers = HashMap::new();
            for (&address, isolation) in isolated {
                for (direction, rules, peer) in [
                    ("in", &isolation.ingress, PeerRole::Client),
                    ("out", &isolation.egress, PeerRole::Server),
                ] {
                    let Some(rules) = rules else { continue };
                    let number = *numbers
                        .entry((Arc::as_ptr(rules), direction))
                        .or_insert_with(|| {
                            collected.add_pod_sets(rules);
                            kind.add_chains(rules, peer, chains, &mut sets, &mut needed)
                        });
                    let six = family(address).1;
                    collected.put(
                        format!("{}_{direction}{six}", kind.maps),
                        &format!("{address} : jump {}_{number}", kind.chains),
                    );
                }
            }
            chains.retain(&needed);
        }
        self.blocks.retain_needed();
        self.pods.retain(&collected.pods.keys().cloned().collect());
        self.pod_sets
            .retain(|key, _| collected.pods.contains_key(key));
        for (key, may_forbid) in collected.pods {
            self.pod_sets.entry(key).or_default().may_deny = may_forbid;
        }
        self.sets = collected.sets;
    }

    /// Adds the policy chains, sets and maps to `table`. `cluster` holds the cluster's pod CIDRs.
    pub fn fill(&self, table: &mut Table, cluster: &[IpNet]) {
        for (_, six, address) in FAMILIES {
            table.set(format!("policed{six}"), &format!("type {address}"));
            let pair = format!("type {address} . {address}");
            table.set(format!("policed_itself{six}"), &pair);
            table.set(format!("policies_hold{six}"), &format!("type {address}"));
            for map in [ENFORCED, REVERSED, AUDITED].map(|it| it.maps) {
                for direction in ["in", "out"] {
                    let name = format!("{map}_{direction}{six}");
                    table.map(name, &format!("type {address} : verdict"));
                }
            }
            for number in self.pods.numbers.values() {
                table.add_transient_set(&pod_set(*number, six), &format!("type {address}"));
            }
        }
        table.map("permitted", "type inet_proto : mark");
        for protocol in ["tcp", "udp"] {
            let mark = PERMITTED_MARK | self.generation;
            table.put("permitted", &format!("{protocol} : {mark:#010x}"));
        }
        for (name, elements) in &self.sets {
            table.set_elements(name, elements);
        }
        self.blocks.fill(table);
        for (key, it) in &self.pod_sets {
            let number = self.pods.numbers.get(key).copied().unwrap_or_default();
            for ((_, six, _), elements) in FAMILIES.iter().zip(&it.elements) {
                table.set_elements(&pod_set(number, six), elements);
            }
        }
        for (kind, chains) in [
            (ENFORCED, &self.chains),
            (REVERSED, &self.reversed),
            (AUDITED, &self.audits),
        ] {
            for (text, number) in &chains.numbers {
                table.add_transient_chain(format!("{}_{number}", kind.chains), text);
            }
        }
        table.add_chains(CHAINS);
        table.add_chains(&to_pod_chain());
        table.add_chains(&midstream_chain(cluster));
    }
}

#[cfg(test)]
mod tests {
    use imbl::OrdMap;
    use viaduct_fib::{Isolation, PodSets, RuleMatch};

    use super::testing::tcp;
    use super::*;

    /// Returns policies that allow the addresses in `by` to reach the addresses in `pods` on port 80.
    fn allow_ingress(pods: &[&str], by: &[&str]) -> Arc<Policies> {
        let address = |text: &&str| text.parse::<IpAddr>().expect("an address");
        let key: Arc<str> = "web".into();
        let allowed = RuleMatch {
            peers: vec![PolicyPeers::Pods(Arc::clone(&key))],
            ports: Some(vec![tcp(80, 80)]),
            denied_by: None,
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
            audited: OrdMap::new(),
            sets: PodSets::unit(key, by.iter().map(address).collect()),
        })
    }

    fn table(rules: &PolicyRules) -> Table {
        let mut table = Table::new("node x".into());
        rules.fill(&mut table, &[]);
        table
    }

    #[test]
    fn pod_churn_changes_only_set_elements() {
        let mut rules = PolicyRules::new(&allow_ingress(&["10.0.0.1"], &["10.0.1.1"]));
        let before = table(&rules);
        assert!(before.has("policies_in", "10.0.0.1 : jump policy_1"));
        assert!(before.has("policy_pods_1", "10.0.1.1"));
        let after = allow_ingress(&["10.0.0.1", "fd00::1"], &["10.0.1.2"]);
        assert!(rules.update(&after) && !rules.update(&after.clone()));
        let after = table(&rules);
        let script = after.script_from(&before).expect("no other table");
        let (number, rest): (Vec<_>, Vec<_>) = script
            .split_inclusive('\n')
            .partition(|line| line.contains("viaduct permitted"));
        assert_eq!(
            number.len(),
            2,
            "hooks know that they are others: {number:?}"
        );
        assert_eq!(
            rest.concat(),
            "add element inet viaduct policed6 { fd00::1, }\n\
             add element inet viaduct policed_itself6 { fd00::1 . fd00::1, }\n\
             add element inet viaduct policies_hold6 { fd00::1, }\n\
             add element inet viaduct policies_in6 { fd00::1 : jump policy_1, }\n\
             delete element inet viaduct policy_pods_1 { 10.0.1.1, }\n\
             add element inet viaduct policy_pods_1 { 10.0.1.2, }\n\
             add element inet viaduct turned_in6 { fd00::1 : jump turned_1, }\n"
        );
        assert!(rules.update(&Arc::default()));
        let none = table(&rules);
        let script = none.script_from(&after).expect("no other table");
        assert!(
            script.ends_with("delete set inet viaduct policy_pods_1\n"),
            "{script}"
        );
        assert!(!none.script().contains("policy_1"));
    }

    /// Tests that the policy generation counter advances only when a policy change denies traffic
    /// that was previously allowed. After any other change, the fast path can keep its offloaded
    /// connections.
    #[test]
    fn generation_advances_when_policies_get_stricter() {
        let mut rules = PolicyRules::new(&allow_ingress(&["10.0.0.1"], &["10.0.1.1"]));
        for (pods, by, less) in [
            (&["10.0.0.1"][..], &["10.0.1.1", "10.0.1.2"][..], false),
            (&["10.0.0.1"], &["10.0.1.2"], true),
            (&["10.0.0.1", "10.0.0.2"], &["10.0.1.2"], true),
            (&["10.0.0.2"], &["10.0.1.2"], false),
        ] {
            let before = rules.generation();
            assert!(rules.update(&allow_ingress(pods, by)));
            assert_eq!(rules.generation() != before, less, "{pods:?} by {by:?}");
        }
    }
}

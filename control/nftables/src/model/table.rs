//! An nftables table and its chains.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Name;
use super::rule::Rule;
use super::set::{Element, Set};

/// The name of Viaduct's nftables table, in family `inet`.
pub const TABLE: &str = "viaduct";

/// The standard priorities of base chains (`linux/netfilter_ipv4.h`). Lower ones run first.
pub mod priority {
    /// Before conntrack.
    pub const RAW: i32 = -300;
    /// After conntrack and before DNAT.
    pub const MANGLE: i32 = -150;
    /// Destination NAT.
    pub const DSTNAT: i32 = -100;
    /// Filtering.
    pub const FILTER: i32 = 0;
    /// The priority of forward chains that replace the packet's mark. They run before
    /// [`HOST_FORWARD`].
    pub const FORWARD_MARKS: i32 = FILTER - 20;
    /// The priority at which a packet is marked for the [host's firewall](crate::host_forward).
    pub const HOST_FORWARD: i32 = FILTER - 10;
    /// Source NAT.
    pub const SRCNAT: i32 = 100;
}

/// A netfilter hook: the point on a packet's path at which a base chain runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Hook {
    /// For received packets, before routing.
    Prerouting = 0,
    /// For packets addressed to the host.
    Input = 1,
    /// For packets that the host forwards.
    Forward = 2,
    /// For packets that the host sends.
    Output = 3,
    /// For all outgoing packets, after routing.
    Postrouting = 4,
}

/// Where a base chain is attached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Attachment {
    /// The chain type: `filter` or `nat`.
    pub(crate) chain_type: &'static str,
    pub(crate) hook: Hook,
    pub(crate) priority: i32,
}

/// A list of rules. Clones share the list. A base chain accepts packets that get no verdict.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Chain {
    pub(crate) attachment: Option<Attachment>,
    pub(crate) rules: Arc<Vec<Rule>>,
}

impl Chain {
    /// Creates a regular chain, which runs only if a verdict names it.
    pub fn new(rules: impl IntoIterator<Item = Rule>) -> Self {
        let rules = rules.into_iter().filter(|rule| !rule.never_matches);
        Self {
            attachment: None,
            rules: Arc::new(rules.collect()),
        }
    }

    /// Creates a base chain that sees every packet at `hook`.
    pub fn filter(hook: Hook, priority: i32, rules: impl IntoIterator<Item = Rule>) -> Self {
        Self::new(rules).attached("filter", hook, priority)
    }

    /// Creates a base chain that sees the first packet of each connection at `hook`, and may NAT.
    pub fn nat(hook: Hook, priority: i32, rules: impl IntoIterator<Item = Rule>) -> Self {
        Self::new(rules).attached("nat", hook, priority)
    }

    fn attached(mut self, chain_type: &'static str, hook: Hook, priority: i32) -> Self {
        self.attachment = Some(Attachment {
            chain_type,
            hook,
            priority,
        });
        self
    }

    /// Returns the chain's rules.
    pub fn rules(&self) -> &[Rule] {
        &self.rules
    }
}

/// The contents of an nftables table, or a part of them: chains, sets and elements. Equal tables
/// behave identically in the kernel.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Table {
    pub(crate) comment: String,
    pub(crate) chains: BTreeMap<Name, Chain>,
    /// The names of the base chains, in the order in which they were added. Among base chains of
    /// equal hook and priority, the kernel runs the newest first.
    pub(crate) base_chains: Vec<Name>,
    pub(crate) sets: BTreeMap<Name, Set>,
}

impl Table {
    /// Creates an empty table. `comment` identifies its owner (see [`owner_comment`]).
    pub fn new(comment: String) -> Self {
        Self {
            comment,
            ..Self::default()
        }
    }

    /// Adds a chain, or replaces the chain of that name. Among base chains of equal hook and
    /// priority, the one added last runs first.
    pub fn add_chain(&mut self, name: impl Into<Name>, chain: Chain) {
        let name = name.into();
        if chain.attachment.is_some() && !self.base_chains.contains(&name) {
            self.base_chains.push(Arc::clone(&name));
        }
        self.chains.insert(name, chain);
    }

    /// Inserts a rule at the start of a chain. Does nothing if the chain has not been added.
    pub fn prepend_rule(&mut self, chain: &str, rule: Rule) {
        if let Some(chain) = self.chains.get_mut(chain).filter(|_| !rule.never_matches) {
            Arc::make_mut(&mut chain.rules).insert(0, rule);
        }
    }

    /// Adds a set or map, or replaces the one of that name.
    pub fn add_set(&mut self, name: impl Into<Name>, set: Set) {
        self.sets.insert(name.into(), set);
    }

    /// Adds an element to a set. Does nothing if the set has not been added.
    pub fn insert(&mut self, set: &str, element: Element) {
        if let Some(set) = self.sets.get_mut(set) {
            set.elements.insert(element);
        }
    }

    /// Returns whether the named set contains `element`.
    pub fn contains(&self, set: &str, element: &Element) -> bool {
        (self.sets.get(set)).is_some_and(|set| set.elements.contains(element))
    }

    /// Adds the chains and sets of `part`, replacing those of the same names. The cost does not
    /// depend on the number of rules and elements.
    pub fn merge(&mut self, part: &Self) {
        for (name, chain) in part.chains_in_order() {
            self.add_chain(Arc::clone(name), chain.clone());
        }
        self.sets.extend(part.sets.clone());
    }

    /// Replaces the chains and sets that came from merging `old` with those of `new`.
    pub fn replace_part(&mut self, old: &Self, new: &Self) {
        for name in old.chains.keys() {
            if !new.chains.contains_key(name) {
                self.chains.remove(name);
                self.base_chains.retain(|it| it != name);
            }
        }
        for name in old.sets.keys() {
            self.sets.remove(name);
        }
        self.merge(new);
    }

    /// Iterates over the regular chains by name, and then over the base chains in their order.
    pub(crate) fn chains_in_order(&self) -> impl Iterator<Item = (&Name, &Chain)> + Clone {
        let regular = self.chains.iter().filter(|it| it.1.attachment.is_none());
        regular.chain(self.attached_chains())
    }

    /// Iterates over the base chains in their order.
    pub(crate) fn attached_chains(&self) -> impl Iterator<Item = (&Name, &Chain)> + Clone {
        let chains = self.base_chains.iter();
        let chains = chains.filter_map(|name| self.chains.get_key_value(name));
        chains.filter(|it| it.1.attachment.is_some())
    }
}

/// Returns the table comment that marks `node` as the owner. A node name has at most 63 bytes, so
/// the comment is within the 128 bytes that `nft` can load.
pub fn owner_comment(node: &str) -> String {
    format!("node {node}")
}

/// Parses the owning node's name from a table comment.
pub fn owner(comment: &str) -> Option<&str> {
    comment.strip_prefix("node ")
}

//! Decides which node owns each announced prefix, and turns the result into routes.
//!
//! Only the part of a claim that is inside the cluster prefixes, and that its node may announce, is
//! considered. Where claims overlap, these criteria decide, in order:
//!
//! 1. The node's own allowlist contains the prefix.
//! 2. The claim is older.
//! 3. The node's name sorts first.
//!
//! An unreachable node keeps its prefixes, because its pods may still have their addresses.
//!
//! The losing node keeps the remainder, split into disjoint prefixes. Each address thus routes to
//! its owner or nowhere. The kernel fallback uses a prefix's first address as its gateway, so no
//! two nodes share a gateway either.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use ipnet::IpNet;

use super::addresses::NetworkMember;
use super::allowlist::NetworkAllowlists;
use super::prefix_map::{PrefixMap, SplitBudget, intersect};
use super::static_entries::StaticReservations;
use super::{LostPrefix, Merger, NodeAnnouncement, PrefixOwner, RouteOrigin, Source};
use crate::options::RouteOptions;

/// The maximum number of sub-prefixes that can result from splitting one node's claimed prefixes. A
/// claimed prefix is split to exclude the parts that other nodes own. The limit is far higher than
/// the number of prefixes that a node can announce.
const MAX_PIECES: usize = 20_000;
/// The maximum number of conflicting owners that are reported when a node's claimed prefix overlaps
/// prefixes of other owners.
const MAX_NAMED: usize = 3;

/// The sort key that ranks competing claims to a prefix. The claim with the lowest key wins.
type ClaimRank<'a> = (bool, u64, &'a str);

/// A node's claim to a prefix, with its rank.
struct RankedClaim<'a> {
    rank: ClaimRank<'a>,
    prefix: IpNet,
    part: &'a NetworkMember<'a>,
    /// The parts of the claimed prefix that the node is allowed to announce.
    permitted: Vec<IpNet>,
}

/// The owner of each prefix in each network, as resolved so far.
pub(super) struct PrefixOwnership<'a> {
    pub(super) allowed: NetworkAllowlists<'a>,
    /// For each network, a map from prefixes to their owners. The map holds this node's prefixes,
    /// the prefixes of static routes, and the accepted claims of other nodes.
    pub(super) claimed: Vec<PrefixMap<PrefixOwner>>,
    /// For each network, the prefixes of pods that have moved to another node. Such a prefix is
    /// routed to the pod's new node instead of the node that owns the enclosing prefix.
    pub(super) moved: Vec<PrefixMap<PrefixOwner>>,
}

impl<'a> Merger<'a> {
    /// Decides which node owns each announced prefix and each address of a pod that has moved
    /// between nodes. Adds the resulting routes, and returns the owners.
    pub(super) fn resolve_claims(
        &mut self,
        statics: &StaticReservations,
        parts: &[NetworkMember<'a>],
    ) -> PrefixOwnership<'a> {
        let mut ownership = PrefixOwnership {
            allowed: NetworkAllowlists::new(self.sources, self.secondary_rules),
            claimed: statics.prefix_owners.clone(),
            moved: vec![PrefixMap::default(); statics.prefix_owners.len()],
        };
        self.check_own_prefixes(&ownership.allowed);
        let mut claims: Vec<_> = (parts.iter())
            .flat_map(|part| self.claims_of(part, &ownership.allowed))
            .collect();
        claims.sort_by_key(|claim| (claim.rank, claim.part.network, claim.prefix));
        let mut budgets = BTreeMap::new();
        for claim in &claims {
            let budget = budgets
                .entry(claim.part.node)
                .or_insert(SplitBudget(MAX_PIECES));
            self.apply_claim(claim, &mut ownership, budget);
        }
        self.resolve_moved_pods(parts, &mut ownership);
        self.add_learned_routes(parts, &ownership);
        ownership
    }

    /// Reports each of this node's own prefixes that the allowlists do not permit this node to
    /// announce. Other nodes will not route traffic to such a prefix.
    fn check_own_prefixes(&mut self, allowed: &NetworkAllowlists<'_>) {
        let sources = self.sources;
        let me = &sources.node[..];
        let announces = sources.announced.iter().any(|node| node.name() == me);
        let networks = sources.networks.iter().enumerate();
        let prefixes =
            networks.flat_map(|(place, n)| n.pod_prefixes.iter().map(move |p| (place, p)));
        for (network, prefix) in prefixes {
            let in_cluster = network == 0 && sources.cluster.is_some();
            // Other nodes learn the prefix only from this node's gossip or from Kubernetes.
            if !announces && !in_cluster {
                continue;
            }
            if let Some(why) = allowed.for_network(network).permitted(me, *prefix).why {
                let why = format!("{why}: other nodes with this rule do not send to it");
                self.reject(Source::Gossip, me, prefix, why);
                if let Some(refused) = self.rejected.last_mut() {
                    let fix = if in_cluster {
                        format!("make pod_prefixes the podCIDRs of the Node object {me}")
                    } else {
                        format!(
                            "viaduct ca sign ... --prefix {prefix} ... {me} KEY, or allowed_prefixes"
                        )
                    };
                    refused.mend = Some(fix);
                }
            }
        }
    }

    fn claims_of<'b>(
        &mut self,
        part: &'b NetworkMember<'a>,
        allowed: &NetworkAllowlists<'_>,
    ) -> Vec<RankedClaim<'b>> {
        let sources = self.sources;
        let (Some(node), Some(network)) = (
            sources.announced.get(part.node),
            sources.networks.get(part.network),
        ) else {
            return Vec::new();
        };
        let allowed = allowed.for_network(part.network);
        let mut claims = Vec::new();
        for claim in &part.announced.prefixes {
            let prefix = claim.prefix;
            let cluster = intersect(prefix, &network.cluster_prefixes);
            if cluster != [prefix] {
                let why = if cluster.is_empty() {
                    "it lies outside the cluster's prefixes"
                } else {
                    "part of it lies outside the cluster's prefixes; the rest of it is used"
                };
                self.reject_announced(part.node, &prefix, why.to_owned());
            }
            let mut permitted = Vec::new();
            for one in cluster {
                let may = allowed.permitted(node.name(), one);
                if let Some(why) = may.why {
                    self.reject_announced(part.node, &prefix, why);
                }
                permitted.extend(may.parts);
            }
            let granted = allowed.grant(node.name(), prefix).is_some();
            let since = node.since(part.announced.vni, claim);
            claims.push(RankedClaim {
                rank: (!granted, since, node.name()),
                prefix,
                part,
                permitted,
            });
        }
        claims
    }

    /// Assigns a claimed prefix to the node that claims it, except for the parts that already have
    /// another owner. Those parts are reported as rejected.
    fn apply_claim(
        &mut self,
        claim: &RankedClaim<'_>,
        ownership: &mut PrefixOwnership<'_>,
        budget: &mut SplitBudget,
    ) {
        let (node, network) = (claim.part.node, claim.part.network);
        let Some(space) = ownership.claimed.get_mut(network) else {
            return;
        };
        let mut taken = Vec::new();
        let mut used = false;
        for part in &claim.permitted {
            let Some(free) = space.free_pieces(*part, PrefixOwner::Node(node), budget) else {
                let why = format!(
                    "the node's remaining claims split into more than {MAX_PIECES} prefixes"
                );
                self.reject_announced(node, &claim.prefix, why);
                return;
            };
            used |= !free.pieces.is_empty() || free.taken.is_empty();
            taken.extend(free.taken);
            for piece in free.pieces {
                // Skip the address of a pod that has moved to this node.
                if !self.is_local_pod(network, piece) {
                    space.fill(piece, PrefixOwner::Node(node));
                }
            }
        }
        for (count, (other, owner)) in taken.iter().enumerate() {
            if *owner == PrefixOwner::Local {
                for contested in intersect(*other, &claim.permitted) {
                    self.report_lost_claim(claim, *other, contested, &ownership.allowed);
                }
            }
            if count >= MAX_NAMED {
                continue;
            }
            let whose = self.describe_owner(*owner);
            let rest = if used { "; the rest of it is used" } else { "" };
            let more = taken.len().saturating_sub(MAX_NAMED);
            let why = if count + 1 == MAX_NAMED && more > 0 {
                format!("{other} of {whose} and {more} more overlap it and take precedence{rest}")
            } else {
                format!("{other} of {whose} overlaps it and takes precedence{rest}")
            };
            self.reject_announced(node, &claim.prefix, why);
            let fix = self.suggest_fix(*owner);
            if let Some(refused) = self.rejected.last_mut() {
                refused.mend = fix;
            }
        }
    }

    /// Reports a conflict if another node's `claim` takes precedence over this node's claim to the
    /// `contested` part of the local prefix `own`. In that case, the rest of the cluster sends the
    /// traffic for that part to the node that made `claim`.
    fn report_lost_claim(
        &mut self,
        claim: &RankedClaim<'_>,
        own: IpNet,
        contested: IpNet,
        allowed: &NetworkAllowlists<'_>,
    ) {
        let sources = self.sources;
        let me = &sources.node[..];
        let Some(network) = sources.networks.get(claim.part.network) else {
            return;
        };
        let announced = sources.announced.iter().find(|node| node.name() == me);
        let since = if let Some(node) = announced {
            let networks = node.record.networks().iter();
            let mine = networks.filter(|n| n.vni == network.vni.get());
            let mine = mine.flat_map(|network| &network.prefixes);
            let since = mine.filter(|c| c.prefix.contains(&contested));
            since.map(|c| node.since(network.vni.get(), c)).min()
        } else {
            let mut nodes = sources.cluster.iter().flatten();
            nodes.find(|it| it.name == me).map(|it| it.since)
        };
        let Some(since) = since else { return };
        let allowed = allowed.for_network(claim.part.network);
        let mine: ClaimRank<'_> = (allowed.grant(me, own).is_none(), since, me);
        if claim.rank >= mine {
            return;
        }
        let (_, _, name) = claim.rank;
        let prefix = claim.prefix;
        let why = format!("node {name} claimed {prefix} first, so other nodes route it to {name}");
        self.merged.lost.push(LostPrefix {
            network: claim.part.network,
            prefix: contested,
            why: why.clone(),
        });
        self.reject(Source::Gossip, me, &own, why);
        let fix = self.suggest_fix(PrefixOwner::Node(claim.part.node));
        let other = || format!("give this node or {name} another prefix");
        if let Some(refused) = self.rejected.last_mut() {
            refused.mend = Some(fix.unwrap_or_else(other));
        }
    }

    /// Adds one route for each remote node in each network. The route covers the prefixes that the
    /// node owns in that network.
    fn add_learned_routes(&mut self, parts: &[NetworkMember<'a>], ownership: &PrefixOwnership<'_>) {
        let mut prefixes: BTreeMap<(usize, usize), Vec<IpNet>> = BTreeMap::new();
        for spaces in [&ownership.claimed, &ownership.moved] {
            for (network, space) in spaces.iter().enumerate() {
                for (prefix, owner) in space.iter() {
                    if let PrefixOwner::Node(node) = owner {
                        prefixes.entry((node, network)).or_default().push(prefix);
                    }
                }
            }
        }
        let announced = |part: &NetworkMember<'_>| self.sources.announced.get(part.node);
        let name = |part: &NetworkMember<'_>| announced(part).map_or("", NodeAnnouncement::name);
        let mut parts: Vec<_> = parts.iter().collect();
        parts.sort_by_key(|part| (name(part), part.network));
        for part in parts {
            let (Some(vtep), Some(mut prefixes), Some(network)) = (
                part.vtep,
                prefixes.remove(&(part.node, part.network)),
                self.sources.networks.get(part.network),
            ) else {
                continue;
            };
            prefixes.sort_unstable_by_key(|p| (Reverse(p.prefix_len()), *p));
            let mut routes = vec![(vtep, prefixes, part.addresses.clone())];
            if let Some(other) = part.other_vtep {
                let all = &mut routes[0].1;
                let of = all.extract_if(.., |prefix| prefix.addr().is_ipv4() == other.is_ipv4());
                let of = of.collect();
                routes.push((other, of, Vec::new()));
            }
            for (vtep, prefixes, addresses) in routes {
                self.merged.origins.push(RouteOrigin {
                    source: announced(part).map_or(Source::Gossip, |node| node.source),
                    node: Some(name(part).to_owned()),
                });
                self.merged.routes.push(RouteOptions {
                    network: part.network,
                    prefixes,
                    addresses,
                    primary_ips: Vec::new(),
                    external_ips: Vec::new(),
                    vtep,
                    udp_checksum6: network.udp_checksum6,
                    vtep_mac: part.mac_over(vtep),
                });
            }
        }
    }
}

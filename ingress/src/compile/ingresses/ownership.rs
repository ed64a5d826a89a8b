//! Decides which namespaces may use each host.
//!
//! A *name* is a host in lowercase, a wildcard, or the empty string, which stands for the rules
//! without a host and the default backend of unknown hosts. The first namespace to claim a name owns
//! it. The owner of a wildcard also reserves the matching hosts that are claimed later. A wildcard
//! under `tls` takes no requests, so it claims nothing. A refused claim earns no place in the order.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::rc::Rc;
use std::sync::Arc;

use viaduct_model::Cluster;

use super::annotations::{SHARE, items};
use super::records::recorded_ranks;
use super::source::{IngressSource, is_wide, name_of, wildcard_of, www_alias};
use crate::compile::Compilation;
use crate::compile::claims::{Claim, ClaimOrder};

/// The kinds of claim, in their order among Ingresses of the same age.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ClaimKind {
    Exact,
    Wide,
    /// The name that `from-to-www-redirect` redirects.
    Alias,
}

/// An admitted claim.
struct Holder {
    /// The position among all claims.
    position: usize,
    /// The rank to record, or `None` while an older, competing claim is not recorded.
    rank: Option<u32>,
}

/// The namespaces of one claimed name.
#[derive(Default)]
struct Tenancy<'a> {
    owner: Option<Arc<str>>,
    /// The lists of namespaces in the owner's [`SHARE`] annotations.
    guests: Vec<Rc<BTreeSet<&'a str>>>,
    holders: HashMap<Arc<str>, Holder>,
}

/// The owners of all claimed names.
pub(super) struct HostOwners<'a> {
    /// The `shared_hosts` of `[ingress]`.
    granted: &'a BTreeMap<String, Vec<String>>,
    names: HashMap<Arc<str>, Tenancy<'a>>,
}

fn claims_of(source: &IngressSource<'_>) -> BTreeMap<Arc<str>, ClaimKind> {
    let ingress = source.ingress;
    let rules = ingress.rules.iter();
    let mut names: Vec<_> = rules.map(|it| name_of(it.host.as_deref())).collect();
    let aliases = names.iter().filter(|_| source.nginx.redirects_www);
    let aliases = aliases.filter_map(|it| Some((www_alias(it)?.into(), ClaimKind::Alias)));
    let mut all: BTreeMap<_, _> = aliases.collect();
    names.extend(ingress.default.as_ref().map(|_| String::new()));
    let entries = ingress.certificates.iter();
    for host in entries.flat_map(|it| source.hosts_of(it)).flatten() {
        let name = name_of(Some(host));
        // A default backend also serves the hosts under `tls`.
        if !is_wide(&name) || ingress.default.is_some() {
            names.push(name);
        }
    }
    for name in names {
        let kind = if is_wide(&name) {
            ClaimKind::Wide
        } else {
            ClaimKind::Exact
        };
        all.insert(name.into(), kind);
    }
    all
}

impl<'a> HostOwners<'a> {
    /// Adds the claims of `sources` to `order`, and decides them.
    pub(super) fn new(
        cluster: &Cluster,
        sources: &mut [IngressSource<'a>],
        granted: &'a BTreeMap<String, Vec<String>>,
        order: &mut ClaimOrder,
    ) -> Self {
        let mut current = Vec::new();
        let mut shares = HashMap::<_, Vec<_>>::new();
        for source in &mut *sources {
            let ingress = source.ingress;
            let guests = ingress.annotations.get(SHARE);
            let guests = guests.map(|it| Rc::new(items(it).collect::<BTreeSet<_>>()));
            let rank_of = recorded_ranks(cluster, ingress);
            for (name, kind) in claims_of(source) {
                let namespace = Arc::clone(&source.object.name.namespace);
                if let Some(guests) = &guests {
                    let key = (Arc::clone(&namespace), Arc::clone(&name));
                    shares.entry(key).or_default().push(Rc::clone(guests));
                }
                source.claims.push(Arc::clone(&name));
                let claim = Claim {
                    namespace,
                    rank: rank_of(&name),
                    name,
                    is_restored: false,
                };
                current.push((ingress.created, kind, claim));
            }
        }
        let mut owners = Self {
            granted,
            names: HashMap::new(),
        };
        // The IngressClass may be missing for a moment.
        if current.is_empty() {
            return owners;
        }
        current.sort_by_key(|(created, kind, _)| (*created, *kind));
        order.update(current.into_iter().map(|(_, _, claim)| claim).collect());
        for claim in &order.0 {
            let is_eligible = owners.is_eligible(claim);
            let tenancy = owners.names.entry(Arc::clone(&claim.name)).or_default();
            if is_eligible && tenancy.owner.is_none() {
                let key = (Arc::clone(&claim.namespace), Arc::clone(&claim.name));
                tenancy.guests = shares.remove(&key).unwrap_or_default();
                tenancy.owner = Some(Arc::clone(&claim.namespace));
            }
        }
        (order.0).retain(|it| owners.permits(&it.name, &it.namespace));
        for (position, (claim, rank)) in order.0.iter().zip(ranks(&order.0)).enumerate() {
            let tenancy = owners.names.entry(Arc::clone(&claim.name)).or_default();
            let holder = Holder { position, rank };
            tenancy.holders.insert(Arc::clone(&claim.namespace), holder);
        }
        owners
    }

    /// Returns whether a claim may become the owner's, given the owners of all older claims.
    fn is_eligible(&self, claim: &Claim) -> bool {
        let (name, namespace) = (&*claim.name, &*claim.namespace);
        let wildcard = wildcard_of(name).filter(|it| self.owner(it).is_some());
        self.is_granted(name, namespace)
            || !self.granted.contains_key(name)
                && wildcard.is_none_or(|it| self.permits(&it, namespace))
    }

    /// Returns whether the operator lets `namespace` use `name`.
    fn is_granted(&self, name: &str, namespace: &str) -> bool {
        let lists = |key: &str| {
            let mut listed = self.granted.get(key).into_iter().flatten();
            listed.any(|it| it == namespace || it == "*")
        };
        !self.granted.is_empty()
            && (lists(name) || lists("*") || wildcard_of(name).is_some_and(|it| lists(&it)))
    }

    /// Returns whether the Ingresses of `namespace` may use `name`.
    pub(super) fn permits(&self, name: &str, namespace: &str) -> bool {
        let Some(tenancy) = self.names.get(name) else {
            return true;
        };
        tenancy.owner.as_deref() == Some(namespace)
            || (tenancy.guests.iter()).any(|it| it.contains(namespace) || it.contains("*"))
            || self.is_granted(name, namespace)
    }

    pub(super) fn owner(&self, name: &str) -> Option<&Arc<str>> {
        self.names.get(name)?.owner.as_ref()
    }

    /// Returns the names that have an owner.
    pub(super) fn owned(&self) -> impl Iterator<Item = &str> {
        let owned = self.names.iter().filter(|(_, it)| it.owner.is_some());
        owned.map(|(name, _)| &**name)
    }

    fn holder(&self, name: &str, namespace: &str) -> Option<&Holder> {
        self.names.get(name)?.holders.get(namespace)
    }

    /// Returns the position of the owner's claim to `name`.
    fn position(&self, name: &str) -> Option<usize> {
        Some(self.holder(name, self.owner(name)?)?.position)
    }

    /// Returns whether the `tls` entries of `namespace` for a wildcard or for any host apply to
    /// `name`. The requests for a name without an owner go to the owner of the empty name.
    pub(super) fn accepts_wide_tls(&self, name: &str, namespace: &str) -> bool {
        if self.owner(name).is_none() {
            return self.owner("").is_none()
                || self.permits("", namespace)
                || self.is_granted(name, namespace);
        }
        let has_reserved = wildcard_of(name).is_some_and(|wildcard| {
            self.owner(&wildcard).is_some_and(|it| **it == *namespace)
                && self.position(&wildcard) < self.position(name)
        });
        has_reserved || self.permits(name, namespace)
    }

    /// Returns whether `namespace` owns `name`, and another namespace uses it too.
    pub(super) fn has_guests(&self, name: &str, namespace: &str) -> bool {
        let tenancy = self.names.get(name);
        tenancy.is_some_and(|it| it.holders.len() > 1 && it.owner.as_deref() == Some(namespace))
    }

    /// Returns whether `source` uses an exact host that another namespace owns.
    pub(super) fn is_guest(&self, source: &IngressSource<'_>) -> bool {
        let namespace = &source.object.name.namespace;
        source.claims.iter().any(|it| {
            !is_wide(it) && self.owner(it) != Some(namespace) && self.permits(it, namespace)
        })
    }

    /// Returns the rank to record for a claim, if any.
    pub(super) fn rank(&self, name: &str, namespace: &str) -> Option<u32> {
        self.holder(name, namespace)?.rank
    }
}

/// Returns the rank to record for each claim. A claim gets one only when all older claims that
/// compete with it are recorded. A proxy that sees only some of the records thus finds the same
/// order, and no clock is involved.
fn ranks(claims: &[Claim]) -> Vec<Option<u32>> {
    // The highest rank so far, or `None` once a claim is unrecorded: by name, and by the wildcard
    // that matches the name.
    let mut of_name = HashMap::<&str, Option<u32>>::new();
    let mut below = HashMap::<String, Option<u32>>::new();
    let higher = |one: Option<u32>, other: Option<u32>| Some(one?.max(other?));
    let mut all = Vec::with_capacity(claims.len());
    for claim in claims {
        let name = &*claim.name;
        let wildcard = wildcard_of(name);
        let wider = wildcard.as_deref().and_then(|it| of_name.get(it));
        let rivals = [of_name.get(name), wider, below.get(name)];
        let highest = (rivals.into_iter().flatten()).try_fold(0, |all, it| higher(Some(all), *it));
        all.push(claim.rank.or(highest.map(|it: u32| it.saturating_add(1))));
        let own = of_name.entry(name).or_insert(Some(0));
        *own = higher(*own, claim.rank);
        if let Some(wildcard) = wildcard {
            let siblings = below.entry(wildcard).or_insert(Some(0));
            *siblings = higher(*siblings, claim.rank);
        }
    }
    all
}

impl Compilation<'_> {
    /// Hides the hosts that `source` may not use, and reports them.
    pub(super) fn refuse_foreign_hosts(
        &mut self,
        source: &mut IngressSource<'_>,
        owners: &HostOwners<'_>,
    ) {
        let ingress = source.ingress;
        let namespace = Arc::clone(&source.object.name.namespace);
        let of_rules = (ingress.rules.iter()).map(|it| (it.host.as_deref(), Some("spec.rules")));
        let of_tls = ingress.certificates.iter().flat_map(|it| &it.hosts);
        let of_tls = of_tls.map(|it| (Some(it.as_str()), (!is_wide(it)).then_some("spec.tls")));
        let mut hosts: Vec<_> = of_rules.chain(of_tls).collect();
        // A default backend next to hosts is meant for those.
        let is_for_all = ingress.default.is_some() && hosts.is_empty();
        hosts.push((None, is_for_all.then_some("spec.defaultBackend")));
        for (host, field) in hosts {
            let name = name_of(host);
            if !owners.permits(&name, &namespace)
                && source.refused.insert(host)
                && let Some(field) = field
            {
                self.report_foreign_host(source, (field, &name), owners);
            }
        }
    }

    fn report_foreign_host(
        &mut self,
        source: &IngressSource<'_>,
        (field, name): (&str, &str),
        owners: &HostOwners<'_>,
    ) {
        let namespace = &source.object.name.namespace;
        let by_wildcard = wildcard_of(name).filter(|_| !owners.granted.contains_key(name));
        let by_wildcard = by_wildcard.and_then(|it| Some((owners.owner(&it)?, it)));
        let cause = match (owners.owner(name), by_wildcard) {
            (Some(owner), _) if name.is_empty() => {
                format!("namespace {owner} owns the hosts without rules")
            }
            (Some(owner), _) => format!("namespace {owner} owns the host {name:?}"),
            (None, Some((owner, it))) => {
                format!("namespace {owner} owns {it:?}, which matches {name:?}")
            }
            (None, None) => format!("`shared_hosts` reserves {name:?} for other namespaces"),
        };
        self.output.problems.push(source.problem(
            field,
            cause,
            "this Ingress is ignored there",
            format!(
                "list {namespace} in the annotation {SHARE} of the owner's Ingress, or under \
                 {name:?} in `shared_hosts` of [ingress] (chart value ingress.sharedHosts)"
            ),
        ));
        self.suggest_host_grant(name, namespace, owners);
    }

    /// Notes the entry of `shared_hosts` that would let `namespace` use `name`.
    pub(super) fn suggest_host_grant(
        &mut self,
        name: &str,
        namespace: &str,
        owners: &HostOwners<'_>,
    ) {
        let grants = &mut self.output.grants.shared_hosts;
        let listed = grants.entry(name.to_owned()).or_default();
        listed.extend(owners.owner(name).map(ToString::to_string));
        listed.insert(namespace.to_owned());
    }
}

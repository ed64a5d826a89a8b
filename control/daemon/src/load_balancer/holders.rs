//! Lets the first holder keep an address that several Services claim, through their status or
//! their `externalIPs`.
//!
//! Services conflict if they have the same port at the address. If both get it from a pool, they
//! also conflict unless they may share it. The loser is not served at that address.
//!
//! Two claims are *unordered* if this node has not seen which came first. The witnesses' list then
//! decides, or else the age. The age proves nothing where the list may be incomplete, and manifests
//! have no list. If that doubt applies to both claims to an external IP, neither is served.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use viaduct_config::Config;
use viaduct_ir::{Protocol, changes};
use viaduct_kubernetes::RefusalFile;
use viaduct_model::{
    ObjectName, Objects, Problem, Service, address_refusal, has_unlisted_refusals,
};

use super::{allocation_request, service_ref};

/// Claims that have lost, by Service and address.
pub(crate) type LostClaims = BTreeSet<(ObjectName, IpAddr)>;

/// Returns the `externalIPs` at which this node would serve a Service.
pub(super) fn served_external_ips<'a>(config: &Config, service: &'a Service) -> &'a [IpAddr] {
    if config.services && config.external_ips && !service.other_proxy {
        &service.external
    } else {
        &[]
    }
}

/// Returns the state file's entry for a Service that holds `address`.
fn held_entry(name: &ObjectName, address: IpAddr) -> String {
    format!("{} held", address_refusal(name, address))
}

/// Returns the start of the state file's entry for a holder's ports. The [`port_words`] follow.
fn ports_entry(name: &ObjectName) -> String {
    format!("{name} ports")
}

fn port_words(service: &Service) -> impl Iterator<Item = String> {
    let all = ports(service).into_iter();
    all.map(|(protocol, port)| format!("{protocol}/{port}"))
}

/// One Service's claim to one address.
struct Claim<'a> {
    name: &'a ObjectName,
    service: &'a Service,
    is_in_status: bool,
    /// Whether the pools' allocator manages the claim.
    is_allocated: bool,
    rank: Rank,
    /// Whether this node has seen the claim lose.
    was_refused: bool,
}

/// The precedence of a claim. The lowest rank wins, and then the oldest Service.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    seniority: Seniority,
    /// Whether the claim may have lost, although the witnesses do not list it.
    is_doubtful: bool,
    /// A port on a pool's IP cannot be reserved against the Service that has the IP.
    is_outside_pools: bool,
    is_edited: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Seniority {
    /// This node has seen the Service get the address.
    Holder,
    /// The Service may have had the address first.
    Unknown,
    /// The Service did not have the address in the last update.
    #[default]
    New,
    /// The witnesses refuse the claim. That overrides this node's history, which may have gaps.
    Lost,
}

/// The outcome of all contests.
#[derive(Default)]
pub(super) struct Resolution {
    /// The claims that have lost to another.
    pub(super) lost: LostClaims,
    pub(super) problems: Vec<Problem>,
    unordered: BTreeSet<(ObjectName, IpAddr)>,
}

/// The past holders of addresses.
#[derive(Debug, Default)]
pub(super) struct Holders {
    /// The Services of the last complete update, with only the addresses that they held.
    previous: Option<Objects<ObjectName, Service>>,
    /// The unordered claims of the last complete update.
    unordered: BTreeSet<(ObjectName, IpAddr)>,
    /// The refused claims, and with `external_ips` the held ones. They stand in for `previous`
    /// after a restart.
    entries: BTreeSet<String>,
    /// Whether the previous agent served addresses without a record. The oldest Services keep them.
    is_upgrade: bool,
}

impl Holders {
    /// Loads the previous agent's decisions.
    pub(super) fn load(config: &Config, path: PathBuf) -> Self {
        let has_run = config.runtime.sysctls_path(&config.node.name).exists();
        Self {
            is_upgrade: has_run && !path.exists(),
            entries: RefusalFile::open(path).claims().clone(),
            ..Self::default()
        }
    }

    /// Returns whether a Service that claims `address` already held it.
    pub(super) fn held(&self, name: &ObjectName, address: IpAddr) -> bool {
        let Some(previous) = &self.previous else {
            return !self.entries.contains(&address_refusal(name, address));
        };
        let has =
            |it: &Arc<Service>| it.balanced.contains(&address) || it.external.contains(&address);
        previous.get(name).is_some_and(has)
    }

    /// Returns whether a Service has changed so that it may not fit beside its IP's other Services.
    pub(super) fn is_edited(&self, name: &ObjectName, service: &Service) -> bool {
        let Some(previous) = &self.previous else {
            let start = ports_entry(name);
            let entry = self.entries.range(start.clone()..).next();
            return entry
                .and_then(|it| it.strip_prefix(&start))
                .is_some_and(|words| {
                    let old: BTreeSet<_> = words.split(' ').collect();
                    port_words(service).any(|it| !old.contains(it.as_str()))
                });
        };
        let Some(old) = previous.get(name) else {
            return false;
        };
        let sharing = |it: &Service| {
            let backends = it.local_outside.then(|| it.selector.clone());
            (it.balancing.as_ref().map(|it| it.sharing.clone()), backends)
        };
        sharing(old) != sharing(service)
            || (old.ports != service.ports && !ports(service).is_subset(&ports(old)))
    }

    fn seniority(&self, name: &ObjectName, address: IpAddr) -> Seniority {
        if self.unordered.contains(&(name.clone(), address)) {
            Seniority::Unknown
        } else if !self.held(name, address) {
            Seniority::New
        } else if self.previous.is_some() || self.entries.contains(&held_entry(name, address)) {
            Seniority::Holder
        } else {
            Seniority::Unknown
        }
    }

    /// Removes each contested address from the Services that lose it, given the `witnessed`
    /// refusals.
    pub(super) fn resolve(
        &self,
        config: &Config,
        services: &mut Objects<ObjectName, Service>,
        witnessed: &BTreeSet<String>,
    ) -> Resolution {
        let is_doubtful = |claim: &Claim<'_>| {
            config.uses_manifests() || has_unlisted_refusals(witnessed, &claim.name.namespace)
        };
        let (mut result, mut withheld) = (Resolution::default(), BTreeSet::new());
        for (address, mut claims) in contested(config, services) {
            let has_unordered =
                (claims.iter()).any(|it| self.unordered.contains(&(it.name.clone(), address)));
            for claim in &mut claims {
                let refusal = address_refusal(claim.name, address);
                let is_edited = self.is_edited(claim.name, claim.service);
                let seniority = match self.seniority(claim.name, address) {
                    _ if witnessed.contains(&refusal) => Seniority::Lost,
                    // The holder of another port cannot take one from an unordered claim.
                    Seniority::Holder if is_edited && has_unordered => Seniority::New,
                    seniority => seniority,
                };
                let is_holder = seniority == Seniority::Holder;
                claim.was_refused = seniority == Seniority::Lost || self.entries.contains(&refusal);
                claim.rank = Rank {
                    seniority,
                    is_doubtful: !is_holder && is_doubtful(claim),
                    is_outside_pools: !claim.is_allocated,
                    is_edited: is_holder && is_edited,
                };
            }
            claims.sort_by_key(|it| (it.rank, it.service.created));
            let mut winners = Winners::default();
            for claim in &claims {
                let Err(cause) = winners.add(address, claim) else {
                    continue;
                };
                let rivals = winners.rivals(claim);
                let is_unordered = !self.is_upgrade
                    && !rivals.is_empty()
                    && rivals.values().all(|it| claim.is_unordered_with(it));
                let parties = || rivals.values().copied().chain([claim]);
                if is_unordered {
                    (result.unordered).extend(parties().map(|it| (it.name.clone(), address)));
                }
                if is_unordered && parties().all(is_doubtful) {
                    winners.reserve(claim);
                    let pairs = rivals.values().flat_map(|it| [(claim, *it), (*it, claim)]);
                    for (one, other) in pairs {
                        if withheld.insert((one.name.clone(), address)) {
                            result.problems.push(one.problem(format!(
                                "Service {} claims a port of {address} too, and this node has not \
                                 seen which had it first",
                                other.name
                            )));
                        }
                    }
                } else {
                    result.problems.push(claim.problem(cause));
                    result.lost.insert((claim.name.clone(), address));
                }
            }
        }
        for (name, address) in result.lost.union(&withheld) {
            if let Some(service) = services.get_mut(name).map(Arc::make_mut) {
                service.balanced.retain(|it| it != address);
                service.external.retain(|it| it != address);
            }
        }
        result
    }

    /// Records the result of a complete update: the Services as `claimed`, and as `granted`.
    /// Returns the entries of the state file if it must be written.
    pub(super) fn remember(
        &mut self,
        config: &Config,
        claimed: &Objects<ObjectName, Service>,
        granted: &Objects<ObjectName, Service>,
        resolution: &Resolution,
    ) -> Option<&BTreeSet<String>> {
        let mut refused = resolution.lost.clone();
        // An egress policy can hold an external IP too.
        for (name, claimed, granted) in changes(claimed, granted) {
            if let Some((claimed, granted)) = claimed.zip(granted) {
                let granted: BTreeSet<_> = granted.external.iter().collect();
                let removed = claimed.external.iter().filter(|it| !granted.contains(it));
                refused.extend(removed.map(|it| (name.clone(), *it)));
            }
        }
        self.unordered.clone_from(&resolution.unordered);
        let refused = refused.difference(&self.unordered);
        let mut entries: BTreeSet<_> =
            (refused.map(|(name, ip)| address_refusal(name, *ip))).collect();
        // The held claims reveal an edit that is made while the agent is down.
        for (name, service) in granted.iter().filter(|_| config.external_ips) {
            let all = service.balanced.iter().chain(&service.external);
            let held = all.filter(|it| !self.unordered.contains(&(name.clone(), **it)));
            entries.extend(held.map(|it| held_entry(name, *it)));
            if !(service.balanced.is_empty() && service.external.is_empty()) {
                let words = [ports_entry(name)].into_iter().chain(port_words(service));
                entries.insert(words.collect::<Vec<_>>().join(" "));
            }
        }
        // Even an empty file tells the next agent that it is no upgrade.
        let is_first = self.previous.replace(granted.clone()).is_none();
        self.is_upgrade = false;
        let before = std::mem::replace(&mut self.entries, entries);
        (before != self.entries || (is_first && config.external_ips)).then_some(&self.entries)
    }
}

fn ports(service: &Service) -> BTreeSet<(Protocol, u16)> {
    let all = service.ports.iter();
    all.map(|it| (it.protocol, it.port)).collect()
}

/// Returns the addresses with several claims that this node would serve or announce.
fn contested<'a>(
    config: &Config,
    services: &'a Objects<ObjectName, Service>,
) -> BTreeMap<IpAddr, Vec<Claim<'a>>> {
    let mut all = BTreeMap::<_, Vec<Claim<'_>>>::new();
    for (name, service) in services {
        let is_allocated = config.load_balancer.is_some() && service.balancing.is_some();
        let uses_status = is_allocated || (config.services && !service.other_proxy);
        let in_status = service.balanced.iter().filter(|_| uses_status);
        let external = served_external_ips(config, service).iter();
        for (address, is_in_status) in
            (in_status.map(|it| (it, true))).chain(external.map(|it| (it, false)))
        {
            let claims = all.entry(*address).or_default();
            if claims.last().is_none_or(|it| it.name != name) {
                claims.push(Claim {
                    name,
                    service,
                    is_in_status,
                    is_allocated: is_allocated && is_in_status,
                    rank: Rank::default(),
                    was_refused: false,
                });
            }
        }
    }
    all.retain(|_, claims| claims.len() > 1);
    all
}

impl Claim<'_> {
    /// Returns whether this node cannot tell which of two conflicting claims to an external IP came
    /// first.
    fn is_unordered_with(&self, other: &Self) -> bool {
        let is_tie = match self.rank.seniority {
            Seniority::Holder => self.rank == other.rank,
            seniority => seniority == other.rank.seniority,
        };
        is_tie
            && !(self.was_refused || other.was_refused)
            && !(self.is_in_status && other.is_in_status)
    }

    fn problem(&self, cause: String) -> Problem {
        let field = if self.is_in_status {
            "status.loadBalancer.ingress"
        } else {
            "spec.externalIPs"
        };
        Problem::new(
            service_ref(self.name, self.service),
            field,
            cause,
            "the Service is not served at this address",
            "use another address or port",
        )
    }
}

/// The accepted claims to one address.
#[derive(Default)]
struct Winners<'a> {
    ports: BTreeMap<(Protocol, u16), &'a Claim<'a>>,
    /// The first Service that has the address from a pool.
    allocated: Option<(&'a ObjectName, viaduct_balancer::LoadBalancerService)>,
}

impl<'a> Winners<'a> {
    /// Accepts `claim`, or returns its conflict with an earlier one.
    fn add(&mut self, address: IpAddr, claim: &'a Claim<'a>) -> Result<(), String> {
        let ports = ports(claim.service);
        if let Some(((protocol, port), holder)) =
            ports.iter().find_map(|it| self.ports.get_key_value(it))
        {
            return Err(format!(
                "port {port} ({protocol}) of {address} belongs to Service {}",
                holder.name
            ));
        }
        if let Some(spec) = claim
            .service
            .balancing
            .as_ref()
            .filter(|_| claim.is_allocated)
        {
            let request = allocation_request(claim.name, claim.service, spec, &[]);
            match &self.allocated {
                Some((holder, first)) if !request.can_share_with(first) => {
                    return Err(format!(
                        "{address} belongs to Service {holder}, which does not share it"
                    ));
                }
                Some(_) => {}
                None => self.allocated = Some((claim.name, request)),
            }
        }
        self.ports.extend(ports.into_iter().map(|it| (it, claim)));
        Ok(())
    }

    /// Returns the earlier claims that have a port of `claim`.
    fn rivals(&self, claim: &Claim<'_>) -> BTreeMap<&'a ObjectName, &'a Claim<'a>> {
        let ports = ports(claim.service);
        let holders = ports.iter().filter_map(|it| self.ports.get(it));
        holders.map(|it| (it.name, *it)).collect()
    }

    /// Keeps later claims off the ports of `claim`, which may be their holder.
    fn reserve(&mut self, claim: &'a Claim<'a>) {
        for port in ports(claim.service) {
            self.ports.entry(port).or_insert(claim);
        }
    }
}

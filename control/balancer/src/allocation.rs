//! Assigns load-balancer IPs to Services. The result depends only on the input, so all nodes
//! compute the same IPs and any node can write them to the Services' status.
//!
//! - If you shrink a pool, a Service keeps its old IP until a replacement is available.
//! - If two Services have the same IP, the older one keeps it.
//! - For a Gateway, a pool's `namespaces` list is matched against the Gateway's own namespace.
//! - A Gateway's Service never shares its IP.
//! - Automatic allocation skips the network and broadcast addresses of the nodes' subnets.
//! - If a dual-stack Service requests one IP, the other family's is allocated automatically.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::net::IpAddr;

use crate::hash::hash;
use crate::range::{IpRange, addresses_from};

/// A pool of load-balancer IPs, with the rules that determine which Services are allowed to use the
/// pool.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LoadBalancerPool {
    /// The name by which a Service requests this pool.
    pub name: String,
    /// The pool's address ranges.
    pub ranges: Vec<IpRange>,
    /// The namespaces whose Services may use the pool. Empty allows all namespaces.
    pub namespaces: Vec<String>,
    /// The labels that a Service must have to use the pool.
    pub labels: BTreeMap<String, String>,
    /// Whether the pool's IPs are also assigned to Services that request neither a specific pool
    /// nor a specific IP.
    pub auto: bool,
    /// The addresses that are never picked automatically, such as the LAN's network address. A
    /// Service can still keep such an address if it already has it, or get one by requesting it.
    pub avoided: BTreeSet<IpAddr>,
    /// The LAN's broadcast addresses, at which no client can reach a Service. A Service that has a
    /// broadcast address is moved to another address as soon as one is available.
    pub broadcast: BTreeSet<IpAddr>,
}

/// An IP address family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PoolFamily {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

/// The fields of a `LoadBalancer` Service that affect IP allocation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LoadBalancerService {
    /// The creation time in Unix seconds. If two Services compete for an IP, the older one wins.
    pub created: u64,
    /// The Service's namespace.
    pub namespace: String,
    /// The Service's labels.
    pub labels: BTreeMap<String, String>,
    /// The address families in which the Service needs an IP. The Service gets one IP per family,
    /// and the IPs are returned in this order.
    pub families: Vec<PoolFamily>,
    /// Whether an IP in any one of the families suffices, as with `PreferDualStack`.
    pub one_will_do: bool,
    /// The IPs that are currently assigned to the Service.
    pub has: Vec<IpAddr>,
    /// The specific IPs that the Service requests.
    pub requested: Vec<IpAddr>,
    /// The reason why the Service's request is invalid. It keeps its IPs, and gets no others.
    pub refusal: Option<String>,
    /// The name of the pool that the Service requests.
    pub pool: Option<String>,
    /// The Service's ports, as IP protocol number and port number.
    pub ports: BTreeSet<(u8, u16)>,
    /// The Service's key for IP sharing. Services with the same key are allowed to share an IP if
    /// their ports do not overlap.
    pub sharing: Option<String>,
    /// A value that identifies the backends of a Service with `externalTrafficPolicy: Local`.
    /// Services that share an IP must have the same value, because a single node announces the IP
    /// for all of those Services.
    pub local_backends: Option<String>,
}

impl LoadBalancerService {
    /// Returns whether both Services may have the same IP.
    pub fn can_share_with(&self, other: &Self) -> bool {
        self.sharing.is_some()
            && self.sharing == other.sharing
            && self.local_backends == other.local_backends
            && self.ports.is_disjoint(&other.ports)
    }

    /// Makes the Service lose any competition for an IP, whatever its age.
    pub const fn rank_last(&mut self) {
        self.created = u64::MAX;
    }
}

/// The result of an allocation, keyed by Service name `N`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoadBalancerAllocation<N> {
    /// The load-balancer IPs assigned to each Service. A Service's list is empty if no IP could be
    /// assigned to it.
    pub addresses: BTreeMap<N, Vec<IpAddr>>,
    /// The Services whose IP is missing or invalid, each with a message that describes the problem.
    /// Each message starts with a verb, as in "has no IPv4 address".
    pub problems: Vec<(N, String)>,
}

/// Assigns IPs from `pools` to each Service. The IPs in `reserved` are never assigned.
///
/// A Service keeps its current IP unless another Service has a prior right to it. An IP that is no
/// longer valid for the Service is replaced only when another is available.
pub fn allocate<N: Clone + Ord + Display>(
    pools: &[LoadBalancerPool],
    services: &BTreeMap<N, LoadBalancerService>,
    reserved: &BTreeSet<IpAddr>,
) -> LoadBalancerAllocation<N> {
    allocate_avoiding(pools, services, reserved, &AvoidedAddresses::default())
}

/// The free addresses that automatic allocation avoids. A Service can still get one of them by
/// requesting it.
#[derive(Default)]
pub(crate) struct AvoidedAddresses {
    /// The addresses that are never picked automatically.
    pub(crate) always: BTreeSet<IpAddr>,
    /// The addresses to use only when the pool has no others.
    pub(crate) if_possible: BTreeSet<IpAddr>,
}

/// Assigns IPs to Services like [`allocate`], but avoids the addresses in `avoid` when it picks a
/// free address.
pub(crate) fn allocate_avoiding<N: Clone + Ord + Display>(
    pools: &[LoadBalancerPool],
    services: &BTreeMap<N, LoadBalancerService>,
    reserved: &BTreeSet<IpAddr>,
    avoid: &AvoidedAddresses,
) -> LoadBalancerAllocation<N> {
    let mut requests: Vec<_> = (services.iter())
        .flat_map(|(name, service)| {
            let families = service.families.iter();
            families.map(move |family| IpRequest::new(name, service, *family))
        })
        .collect();
    requests.sort_by_key(|wish| (wish.service.created, wish.name));
    let mut table = AllocatorState {
        pools,
        reserved,
        avoid,
        holders: BTreeMap::new(),
        exhausted: BTreeSet::new(),
        skipped: BTreeSet::new(),
    };
    for request in &mut requests {
        request.keep_current(&mut table, AllocatorState::is_allowed);
    }
    // Keep invalid IPs only after the valid ones, so that they block no rightful holder. Never keep
    // a reserved IP, because a node that has it would answer for it too.
    for request in &mut requests {
        request.keep_current(&mut table, |table, _, it| !table.reserved.contains(&it));
    }
    // Serve requests for specific IPs before those that accept any IP.
    for specific in [true, false] {
        let of_turn = requests.iter_mut();
        for request in of_turn.filter(|wish| wish.requested.is_some() == specific) {
            request.allocate_if_needed(&mut table);
        }
    }
    // Replace the LAN's own addresses last. All other Services then get the same IPs on every node,
    // whichever subnets the node knows.
    let of_lan = pools.iter().flat_map(|it| it.avoided.union(&it.broadcast));
    table.skipped = of_lan.copied().collect();
    for request in &mut requests {
        request.replace_skipped(&mut table);
    }
    let mut allocation = LoadBalancerAllocation {
        addresses: services.keys().map(|it| (it.clone(), Vec::new())).collect(),
        problems: Vec::new(),
    };
    for request in &requests {
        let has = allocation
            .addresses
            .entry(request.name.clone())
            .or_default();
        has.extend(request.assigned);
    }
    for request in requests {
        let others = allocation.addresses.get(request.name);
        let others = others.is_some_and(|has| !has.is_empty());
        let is_optional = request.service.one_will_do && request.requested.is_none();
        let satisfied = request.assigned.is_none() && is_optional && others;
        if let Some(why) = request.problem.filter(|_| !satisfied) {
            allocation.problems.push((request.name.clone(), why));
        }
    }
    allocation
}

/// A request for one IP of one address family for a Service, together with the result of the
/// request.
struct IpRequest<'a, N> {
    name: &'a N,
    service: &'a LoadBalancerService,
    family: PoolFamily,
    requested: Option<IpAddr>,
    assigned: Option<IpAddr>,
    /// The Service's current IP, which the Service keeps unless another IP is assigned. `None` if
    /// the Service has no IP, or must give up its current IP.
    kept: Option<IpAddr>,
    problem: Option<String>,
}

/// The pools and the assignments made so far in one allocation run.
struct AllocatorState<'a> {
    pools: &'a [LoadBalancerPool],
    reserved: &'a BTreeSet<IpAddr>,
    avoid: &'a AvoidedAddresses,
    holders: BTreeMap<IpAddr, Vec<&'a LoadBalancerService>>,
    /// The pools that have no free address left, each identified by the pool's index and an address
    /// family.
    exhausted: BTreeSet<(usize, PoolFamily)>,
    /// The addresses that [`Self::pick_address`] never returns, either as a free IP or as an IP to
    /// share with another Service.
    skipped: BTreeSet<IpAddr>,
}

impl PoolFamily {
    pub(crate) fn of(address: IpAddr) -> Self {
        if address.is_ipv4() {
            Self::V4
        } else {
            Self::V6
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::V4 => "IPv4",
            Self::V6 => "IPv6",
        }
    }
}

impl<'a, N: Display> IpRequest<'a, N> {
    fn new(name: &'a N, service: &'a LoadBalancerService, family: PoolFamily) -> Self {
        let mut requested = service.requested.iter().copied();
        Self {
            name,
            service,
            family,
            requested: requested.find(|it| PoolFamily::of(*it) == family),
            assigned: None,
            kept: None,
            problem: None,
        }
    }

    /// Lets the Service keep its current IP if two conditions hold: `allowed` accepts the IP, and
    /// all other Services that have the IP can share it with this Service.
    fn keep_current(
        &mut self,
        table: &mut AllocatorState<'a>,
        allowed: impl Fn(&AllocatorState<'a>, &LoadBalancerService, IpAddr) -> bool,
    ) {
        let mut before = self.service.has.iter().copied();
        let before = before.find(|it| PoolFamily::of(*it) == self.family);
        let Some(address) = before.filter(|_| self.assigned.is_none()) else {
            return;
        };
        if allowed(table, self.service, address) && table.is_available(self.service, address) {
            self.assign(table, address);
            self.kept = Some(address);
        }
    }

    fn assign(&mut self, table: &mut AllocatorState<'a>, address: IpAddr) {
        let holders = table.holders.entry(address).or_default();
        holders.push(self.service);
        self.assigned = Some(address);
    }

    /// Allocates a load-balancer IP to the Service, unless the Service's current IP is still valid.
    /// Records an error message if the allocation fails.
    fn allocate_if_needed(&mut self, table: &mut AllocatorState<'a>) {
        if let Some(why) = &self.service.refusal {
            return self.record(table, Err(why.clone()));
        }
        let still_valid = self.assigned.is_some_and(|has| {
            let is_granted = |it: IpAddr| it == has && !is_broadcast(table.pools, it);
            table.is_allowed(self.service, has) && self.requested.is_none_or(is_granted)
        });
        if still_valid {
            return;
        }
        let found = match self.requested {
            Some(address) => table.check_requested(self.service, address),
            None => table.pick_address(self.service, self.family, &self.name.to_string()),
        };
        self.record(table, found);
    }

    /// Picks another IP for the Service if the assigned IP is a broadcast address, or is an address
    /// that the pool avoids and that the Service did not already have. An IP that the Service
    /// explicitly requested is left unchanged, because it has already been checked.
    fn replace_skipped(&mut self, table: &mut AllocatorState<'a>) {
        let Some(address) = self.assigned.filter(|it| table.skipped.contains(it)) else {
            return;
        };
        let had = self.kept == Some(address);
        let is_specific = self.requested.is_some() || self.service.refusal.is_some();
        if is_specific || (had && !is_broadcast(table.pools, address)) {
            return;
        }
        self.assigned = self.kept;
        let name = self.name.to_string();
        let mut found = table.pick_address(self.service, self.family, &name);
        // Nodes in different subnets must not move a Service back and forth between their broadcast
        // addresses, so each move lowers the number of trailing one bits. Every host address of a
        // subnet has fewer of them than its broadcast address.
        while had
            && let Ok(other) = found
            && trailing_ones(other) >= trailing_ones(address)
        {
            table.skipped.insert(other);
            found = table.pick_address(self.service, self.family, &name);
        }
        self.record(table, found);
    }

    /// Assigns the IP in `found` to the Service. If `found` is an error, records that error as the
    /// Service's problem.
    fn record(&mut self, table: &mut AllocatorState<'a>, found: Result<IpAddr, String>) {
        match (found, self.assigned) {
            (Ok(address), _) => self.assign(table, address),
            (Err(why), None) => {
                let family = self.family.name();
                self.problem = Some(format!("has no {family} address: {why}"));
            }
            (Err(why), Some(has)) => {
                self.problem = Some(format!("keeps {has}, but needs another address: {why}"));
            }
        }
    }
}

impl LoadBalancerPool {
    fn selects(&self, service: &LoadBalancerService) -> bool {
        let labels = &service.labels;
        (self.namespaces.is_empty() || self.namespaces.contains(&service.namespace))
            && self
                .labels
                .iter()
                .all(|(key, it)| labels.get(key) == Some(it))
            && service.pool.as_ref().is_none_or(|name| *name == self.name)
    }

    /// Returns whether `service` is allowed to have `address` from this pool.
    pub(crate) fn serves(&self, service: &LoadBalancerService, address: IpAddr) -> bool {
        self.selects(service) && self.ranges.iter().any(|range| range.contains(address))
    }
}

/// Returns whether one of `pools` lists `address` as a broadcast address.
pub(crate) fn is_broadcast(pools: &[LoadBalancerPool], address: IpAddr) -> bool {
    pools.iter().any(|it| it.broadcast.contains(&address))
}

fn trailing_ones(address: IpAddr) -> u32 {
    match address {
        IpAddr::V4(it) => it.to_bits().trailing_ones(),
        IpAddr::V6(it) => it.to_bits().trailing_ones(),
    }
}

impl AllocatorState<'_> {
    /// Returns whether `address` is not reserved and belongs to a pool that `service` is allowed to
    /// use.
    fn is_allowed(&self, service: &LoadBalancerService, address: IpAddr) -> bool {
        let mut pools = self.pools.iter();
        !self.reserved.contains(&address) && pools.any(|pool| pool.serves(service, address))
    }

    /// Returns whether `service` can have `address`. That is the case if the address is free, or if
    /// every Service that already has the address can share it with `service`.
    fn is_available(&self, service: &LoadBalancerService, address: IpAddr) -> bool {
        let mut holders = self.holders.get(&address).into_iter().flatten();
        holders.all(|other| service.can_share_with(other))
    }

    fn check_requested(
        &self,
        service: &LoadBalancerService,
        address: IpAddr,
    ) -> Result<IpAddr, String> {
        if self.reserved.contains(&address) {
            return Err(format!(
                "it requests {address}, which is an egress IP, a node's address or internal to the \
                 cluster"
            ));
        }
        if is_broadcast(self.pools, address) {
            return Err(format!(
                "it requests {address}, which is the LAN's broadcast address"
            ));
        }
        if !self.is_allowed(service, address) {
            return Err(format!(
                "it requests {address}, which is in no pool that it may use"
            ));
        }
        if !self.is_available(service, address) {
            return Err(format!(
                "it requests {address}, which another Service uses and does not share with it"
            ));
        }
        Ok(address)
    }

    /// Picks an IP for `service`. Prefers an IP that the Service can share with other Services, and
    /// otherwise picks a free IP.
    ///
    /// The search starts at a hash of the Service's name. A recreated Service therefore finds its
    /// former IP. Where no status records the IPs, adding or removing a Service moves few others.
    fn pick_address(
        &mut self,
        service: &LoadBalancerService,
        family: PoolFamily,
        name: &str,
    ) -> Result<IpAddr, String> {
        if service.sharing.is_some() {
            let mut shared = self.holders.keys().copied();
            let fits = |it: &IpAddr| {
                PoolFamily::of(*it) == family
                    && !self.skipped.contains(it)
                    && self.is_allowed(service, *it)
                    && self.is_available(service, *it)
            };
            if let Some(address) = shared.find(fits) {
                return Ok(address);
            }
        }
        let start = hash(name.as_bytes());
        let mut full = Vec::new();
        for (number, pool) in self.pools.iter().enumerate() {
            if !pool.selects(service) || !(pool.auto || service.pool.is_some()) {
                continue;
            }
            let ranges = pool.ranges.iter().copied();
            let ranges: Vec<_> = ranges
                .filter(|it| it.is_ipv4() == (family == PoolFamily::V4))
                .collect();
            if ranges.is_empty() {
                continue;
            }
            if !self.exhausted.contains(&(number, family)) {
                let is_free = |it: &IpAddr| {
                    !self.holders.contains_key(it)
                        && !self.reserved.contains(it)
                        && !self.skipped.contains(it)
                        && !self.avoid.always.contains(it)
                };
                let free = || addresses_from(&ranges, start).filter(is_free);
                let unused = free().find(|it| !self.avoid.if_possible.contains(it));
                if let Some(address) = unused.or_else(|| free().next()) {
                    return Ok(address);
                }
                self.exhausted.insert((number, family));
            }
            full.push(&pool.name[..]);
        }
        let family = family.name();
        Err(match (&full[..], &service.pool) {
            ([], Some(name)) if !self.pools.iter().any(|pool| pool.name == *name) => {
                format!("it requests pool {name}, which does not exist")
            }
            ([], Some(name)) => {
                format!("pool {name} does not select it, or has no {family} addresses")
            }
            ([], None) => format!("no pool with {family} addresses selects it"),
            ([name], _) => format!("pool {name} is exhausted"),
            (names, _) => format!("pools {} are exhausted", names.join(", ")),
        })
    }
}

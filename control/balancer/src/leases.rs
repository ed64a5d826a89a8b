//! Leases, which keep a Service's load-balancer IP stable when there is no API server to store the
//! IP.
//!
//! Each node has a table of leases for the Services that it knows, and reads the tables of its
//! peers. Where tables disagree, the one with the highest revision wins. The revision is a Lamport
//! clock that advances when a node allocates or releases an address, but not when it adopts a
//! peer's lease. A node that is new, or was down, has seen fewer changes and therefore yields.
//!
//! A new Service's IP can change once, if nodes allocate at the same time from different files. A
//! starting node answers no ARP or NDP until it has a peer's leases, but announces its stored IPs
//! by BGP at once. If every node loses `NODE.leases`, all unpinned IPs are allocated again.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::net::IpAddr;

use crate::allocation::{
    AvoidedAddresses, LoadBalancerAllocation, LoadBalancerPool, LoadBalancerService, PoolFamily,
    allocate_avoiding, is_broadcast,
};
use crate::hash::hash;

/// The number of released leases that a node remembers.
const MAX_RELEASED: usize = 4096;

/// An address that is assigned to a Service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lease {
    /// The ID of the Service, which is the first 64 bits of the SHA-256 hash of the Service's
    /// `namespace/name`.
    pub service: u64,
    /// The load-balancer IP.
    pub address: IpAddr,
}

/// One node's table of leases. Each lease assigns a load-balancer IP to a Service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaseTable {
    /// The table's revision number, which is a Lamport clock.
    pub revision: u64,
    /// One lease for each Service and address family.
    pub leases: BTreeSet<Lease>,
}

/// Another node's table of load-balancer IP leases, with that node's precedence and reachability.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerTable {
    /// The leases that the peer advertises.
    pub table: LeaseTable,
    /// Whether the peer's lease table takes precedence over this node's table when both have the
    /// same revision.
    pub senior: bool,
    /// Whether the peer is reachable. The addresses in a peer's leases are excluded from new
    /// allocations only while the peer is reachable.
    pub live: bool,
}

/// The allocation state that a node persists.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ledger {
    /// The current leases.
    pub table: LeaseTable,
    /// The leases that have been released, newest first. Their addresses are given to other
    /// Services only as a last resort. As a result, a Service gets its old address back if its
    /// manifest file was only temporarily missing.
    pub released: Vec<Lease>,
}

fn service_key(name: &impl Display) -> u64 {
    hash(name.to_string().as_bytes())
}

impl LeaseTable {
    /// Returns a checksum of the leases in this table. A peer uses the checksum to detect whether
    /// its copy of the table is incomplete.
    pub fn checksum(&self) -> u64 {
        let mut bytes = Vec::new();
        for lease in &self.leases {
            bytes.extend(lease.service.to_be_bytes());
            match lease.address {
                IpAddr::V4(address) => bytes.extend(address.octets()),
                IpAddr::V6(address) => bytes.extend(address.octets()),
            }
        }
        hash(&bytes)
    }

    fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.leases.iter().map(|it| it.address)
    }
}

impl Ledger {
    /// Assigns IPs to Services like [`allocate`](crate::allocate), but lets Services keep their
    /// leased addresses. Records the result in this ledger. The order of `peers` decides which
    /// peer's lease table wins when two tables have the same revision, so all nodes must use the
    /// same order.
    pub fn renew<N: Clone + Ord + Display>(
        &mut self,
        pools: &[LoadBalancerPool],
        mut services: BTreeMap<N, LoadBalancerService>,
        reserved: &BTreeSet<IpAddr>,
        peers: &[PeerTable],
    ) -> LoadBalancerAllocation<N> {
        let live = peers.iter().filter(|it| it.live);
        let released = self.released.iter().map(|it| it.address);
        let avoid = AvoidedAddresses {
            always: live.flat_map(|it| it.table.addresses()).collect(),
            if_possible: released.chain(self.table.addresses()).collect(),
        };
        let in_use = avoid.always.iter().copied().chain(self.table.addresses());
        let in_use: BTreeSet<_> = in_use.collect();
        let offers = self.offers(peers);
        for (name, service) in &mut services {
            let key = service_key(name);
            let offered = offers.get(&key).map_or(&[][..], Vec::as_slice);
            // A status in a manifest file comes first, unless another Service has the address.
            (service.has).retain(|it| offered.contains(it) || !in_use.contains(it));
            service.has = self.choose(pools, key, service, offered);
        }
        let allocation = allocate_avoiding(pools, &services, reserved, &avoid);
        let leases = allocation.addresses.iter().flat_map(|(name, addresses)| {
            let service = service_key(name);
            let addresses = addresses.iter().copied();
            addresses.map(move |address| Lease { service, address })
        });
        self.record(leases.collect(), peers);
        allocation
    }

    /// Returns the addresses that are leased to `services`, each with one of its Services. The
    /// table with the highest precedence that lists a Service decides.
    pub fn holders<'a, N: Display>(
        &self,
        services: impl Iterator<Item = &'a N>,
        peers: &[PeerTable],
    ) -> BTreeMap<IpAddr, &'a N> {
        let mut unseen: BTreeMap<_, _> = services.map(|it| (service_key(it), it)).collect();
        let mut holders = BTreeMap::new();
        for table in self.by_precedence(peers) {
            for lease in &table.leases {
                if let Some(name) = unseen.get(&lease.service) {
                    holders.entry(lease.address).or_insert(*name);
                }
            }
            for lease in &table.leases {
                unseen.remove(&lease.service);
            }
        }
        holders
    }

    /// Returns this node's table and those of its peers, with the highest precedence first.
    fn by_precedence<'a>(&'a self, peers: &'a [PeerTable]) -> Vec<&'a LeaseTable> {
        let of = |senior: bool| {
            let peers = peers.iter().filter(move |it| it.senior == senior);
            peers.map(|it| &it.table)
        };
        let mut tables: Vec<_> = of(true).chain([&self.table]).chain(of(false)).collect();
        tables.sort_by_key(|it| Reverse(it.revision));
        tables
    }

    /// Returns the leased addresses that each Service is allowed to keep, in order of preference.
    /// If several nodes' lease tables list an address, the table with the highest precedence
    /// decides which Services have that address.
    fn offers(&self, peers: &[PeerTable]) -> BTreeMap<u64, Vec<IpAddr>> {
        let mut offers = BTreeMap::<_, Vec<_>>::new();
        let mut listed = BTreeSet::new();
        let mut offer = |lease: &Lease, listed: &BTreeSet<IpAddr>| {
            if !listed.contains(&lease.address) {
                offers.entry(lease.service).or_default().push(lease.address);
            }
        };
        for table in self.by_precedence(peers) {
            for lease in &table.leases {
                offer(lease, &listed);
            }
            listed.extend(table.addresses());
        }
        for lease in &self.released {
            offer(lease, &listed);
        }
        offers
    }

    /// Picks from `offered` the address that a Service keeps in each address family. This node
    /// never accepts a peer's lease for an address outside this node's own pools. That stops nodes
    /// with different pools from repeatedly overriding each other's leases.
    fn choose(
        &self,
        pools: &[LoadBalancerPool],
        key: u64,
        service: &LoadBalancerService,
        offered: &[IpAddr],
    ) -> Vec<IpAddr> {
        let in_pool = |address: IpAddr| pools.iter().any(|it| it.serves(service, address));
        let is_current = |address: IpAddr| {
            let lease = Lease {
                service: key,
                address,
            };
            self.table.leases.contains(&lease) || service.has.contains(&address)
        };
        let best = |family: &PoolFamily| {
            let candidates = service.has.iter().chain(offered).copied();
            candidates
                .filter(|it| PoolFamily::of(*it) == *family && (in_pool(*it) || is_current(*it)))
                .min_by_key(|it| {
                    let is_requested = service.requested.contains(it);
                    (is_broadcast(pools, *it), !in_pool(*it), !is_requested)
                })
        };
        service.families.iter().filter_map(best).collect()
    }

    fn record(&mut self, leases: BTreeSet<Lease>, peers: &[PeerTable]) {
        let old = &self.table.leases;
        let is_adopted = |lease: &Lease| peers.iter().any(|it| it.table.leases.contains(lease));
        let services: BTreeSet<_> = leases.iter().map(|it| it.service).collect();
        let changed = leases.difference(old).any(|it| !is_adopted(it))
            || old.iter().any(|it| !services.contains(&it.service));
        let revisions = peers.iter().map(|it| it.table.revision);
        let revision = revisions.fold(self.table.revision, u64::max);
        let mut seen: BTreeSet<_> = leases.iter().map(|it| it.address).collect();
        let released = old.difference(&leases).chain(&self.released);
        let released = released.filter(|it| seen.insert(it.address));
        self.released = released.take(MAX_RELEASED).copied().collect();
        self.table = LeaseTable {
            revision: revision.saturating_add(changed.into()),
            leases,
        };
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::range::IpRange;

    type Addresses = BTreeMap<u8, Vec<IpAddr>>;

    fn ip(last: u8) -> IpAddr {
        [192, 0, 2, last].into()
    }

    fn pools(first: u8, last: u8) -> [LoadBalancerPool; 1] {
        [LoadBalancerPool {
            ranges: IpRange::new(ip(first), ip(last)).into_iter().collect(),
            auto: true,
            ..LoadBalancerPool::default()
        }]
    }

    fn services(names: impl IntoIterator<Item = u8>) -> BTreeMap<u8, LoadBalancerService> {
        let service = LoadBalancerService {
            families: vec![PoolFamily::V4],
            ..LoadBalancerService::default()
        };
        names.into_iter().map(|it| (it, service.clone())).collect()
    }

    /// Renews the leases of the node at index `me`, using the lease tables of all `nodes`. If two
    /// tables have the same revision, the table of the node with the lower index takes precedence.
    fn renew(
        nodes: &mut [Ledger],
        me: usize,
        pools: &[LoadBalancerPool],
        services: &BTreeMap<u8, LoadBalancerService>,
    ) -> Addresses {
        let others = nodes.iter().enumerate().filter(|(index, _)| *index != me);
        let peers = others.map(|(index, it)| PeerTable {
            table: it.table.clone(),
            senior: index < me,
            live: true,
        });
        let peers: Vec<_> = peers.collect();
        let allocation = nodes[me].renew(pools, services.clone(), &BTreeSet::new(), &peers);
        allocation.addresses
    }

    /// Lets all nodes exchange tables, and returns the addresses that they agree on.
    fn converge(nodes: &mut [Ledger], services: &BTreeMap<u8, LoadBalancerService>) -> Addresses {
        let mut round = || -> Vec<_> {
            (0..nodes.len())
                .map(|me| renew(nodes, me, &pools(1, 8), services))
                .collect()
        };
        round();
        round();
        let mut all = round();
        assert!(all.iter().all(|it| *it == all[0]), "{all:?}");
        all.remove(0)
    }

    proptest! {
        /// Checks that Services keep their addresses and that three nodes agree on those addresses.
        /// At each step, the set of Services changes, and the third node is down, comes back, or
        /// loses its persisted state.
        #[test]
        fn addresses_stay_and_all_nodes_agree(
            steps in prop::collection::vec((prop::collection::btree_set(0u8..12, 0..=8), 0u8..3), 1..12),
        ) {
            let mut nodes = vec![Ledger::default(); 3];
            let mut before = Addresses::new();
            for (names, third) in steps {
                let services = services(names);
                let now = converge(&mut nodes[..2], &services);
                for (name, addresses) in &now {
                    prop_assert_eq!(addresses.len(), 1);
                    prop_assert_eq!(before.get(name).unwrap_or(addresses), addresses);
                }
                prop_assert_eq!(now.values().collect::<BTreeSet<_>>().len(), now.len());
                if third == 2 {
                    nodes[2] = Ledger::default();
                }
                if third > 0 {
                    // It allocates once before it receives any table.
                    converge(&mut nodes[2..], &services);
                    prop_assert_eq!(&converge(&mut nodes, &services), &now);
                }
                before = now;
            }
        }
    }

    #[test]
    fn a_released_address_is_reused_last_and_returns_to_its_service() {
        let mut node = [Ledger::default()];
        let before = converge(&mut node, &services(0..4));
        let others = converge(&mut node, &services(4..8));
        assert!(
            others
                .values()
                .all(|it| before.values().all(|old| old != it))
        );
        let all = converge(&mut node, &services(0..8));
        assert!(before.iter().all(|(name, it)| all[name] == *it));
    }

    #[test]
    fn a_request_or_a_status_moves_only_its_own_service() {
        let mut node = [Ledger::default()];
        let mut all = services([5]);
        let taken = converge(&mut node, &all)[&5].clone();
        all.extend(services([0, 1]));
        all.entry(0).or_default().requested.clone_from(&taken);
        all.entry(1).or_default().has.clone_from(&taken);
        let now = converge(&mut node, &all);
        assert_eq!((&now[&5], &now[&0]), (&taken, &Vec::new()));
        assert!(now[&1].len() == 1 && now[&1] != taken);

        all.remove(&1);
        let free = (1..=8)
            .map(ip)
            .find(|it| now.values().all(|has| !has.contains(it)));
        all.entry(5).or_default().requested.extend(free);
        let now = converge(&mut node, &all);
        assert_eq!((now[&5].first().copied(), &now[&0]), (free, &taken));
    }

    #[test]
    fn a_broadcast_address_in_a_status_is_replaced_once() {
        let mut pools = pools(248, 255);
        pools[0].broadcast.insert(ip(255));
        let mut all = services([0]);
        all.entry(0).or_default().has.push(ip(255));
        let mut node = [Ledger::default()];
        let first = renew(&mut node, 0, &pools, &all);
        assert_ne!(first[&0], [ip(255)]);
        assert_eq!(renew(&mut node, 0, &pools, &all), first);
    }

    #[test]
    fn nodes_with_different_pools_or_files_settle() {
        let mut nodes = [Ledger::default(), Ledger::default()];
        let inputs = [(pools(1, 6), services(0..5)), (pools(4, 9), services(3..8))];
        let mut round = || {
            for (me, (pools, services)) in inputs.iter().enumerate() {
                renew(&mut nodes, me, pools, services);
            }
            nodes.clone()
        };
        for _ in 0..4 {
            round();
        }
        assert_eq!(round(), round());
    }
}

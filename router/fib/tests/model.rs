//! Property tests that compare the FIB with a simple reference model under random updates.

mod common;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use common::{interface, network, next_hop};
use ipnet::IpNet;
use proptest::prelude::*;
use viaduct_fib::{
    Fib, FibPublisher, FibUpdate, InterfaceId, Network, NetworkId, NextHop, PodInterface, TunnelId,
};

#[derive(Clone, Default)]
struct ReferenceFib {
    networks: BTreeMap<NetworkId, Network>,
    interfaces: BTreeMap<InterfaceId, PodInterface>,
    next_hops: BTreeMap<TunnelId, NextHop>,
    locals: BTreeMap<(NetworkId, IpAddr), InterfaceId>,
    remotes: BTreeMap<(NetworkId, IpNet), TunnelId>,
}

impl ReferenceFib {
    /// Returns whether an update is valid, by the rules in the documentation of `FibUpdate`.
    fn allows(&self, update: &FibUpdate) -> bool {
        match update {
            FibUpdate::PutNetwork { id, network } => {
                id.0 < 1024
                    && self
                        .networks
                        .iter()
                        .all(|(other, n)| other == id || n.vni != network.vni)
            }
            FibUpdate::RemoveNetwork { id } => {
                self.networks.contains_key(id)
                    && self
                        .interfaces
                        .values()
                        .all(|interface| interface.network != *id)
                    && self.remotes.keys().all(|(network, _)| network != id)
            }
            FibUpdate::PutInterface { id, interface } => {
                let same = self
                    .interfaces
                    .get(id)
                    .is_some_and(|old| old.network == interface.network);
                let unused = self.locals.values().all(|owner| owner != id);
                (1..4096).contains(&id.0)
                    && self.networks.contains_key(&interface.network)
                    && (same || unused)
            }
            FibUpdate::RemoveInterface { id } => {
                self.interfaces.contains_key(id)
                    && self.locals.values().all(|interface| interface != id)
            }
            FibUpdate::PutLocal {
                network,
                address,
                interface,
            } => {
                let owner = self.locals.get(&(*network, *address));
                self.interfaces
                    .get(interface)
                    .is_some_and(|interface| interface.network == *network)
                    && owner.is_none_or(|owner| owner == interface)
            }
            FibUpdate::RemoveLocal { network, address } => {
                self.locals.contains_key(&(*network, *address))
            }
            FibUpdate::PutRemote {
                network,
                prefix,
                tunnel,
            } => {
                self.networks.contains_key(network)
                    && self.next_hops.contains_key(tunnel)
                    && prefix.network() == prefix.addr()
            }
            FibUpdate::RemoveRemote { network, prefix } => {
                self.remotes.contains_key(&(*network, *prefix))
            }
            FibUpdate::PutNextHop { tunnel, .. } => tunnel.0 < 65_536,
            FibUpdate::RemoveNextHop { tunnel } => {
                self.next_hops.contains_key(tunnel)
                    && self.remotes.values().all(|user| user != tunnel)
            }
        }
    }

    fn apply(&mut self, update: FibUpdate) {
        match update {
            FibUpdate::PutNetwork { id, network } => _ = self.networks.insert(id, network),
            FibUpdate::RemoveNetwork { id } => _ = self.networks.remove(&id),
            FibUpdate::PutInterface { id, interface } => _ = self.interfaces.insert(id, interface),
            FibUpdate::RemoveInterface { id } => _ = self.interfaces.remove(&id),
            FibUpdate::PutLocal {
                network,
                address,
                interface,
            } => _ = self.locals.insert((network, address), interface),
            FibUpdate::RemoveLocal { network, address } => {
                _ = self.locals.remove(&(network, address));
            }
            FibUpdate::PutRemote {
                network,
                prefix,
                tunnel,
            } => _ = self.remotes.insert((network, prefix), tunnel),
            FibUpdate::RemoveRemote { network, prefix } => {
                _ = self.remotes.remove(&(network, prefix));
            }
            FibUpdate::PutNextHop { tunnel, next_hop } => {
                _ = self.next_hops.insert(tunnel, next_hop);
            }
            FibUpdate::RemoveNextHop { tunnel } => _ = self.next_hops.remove(&tunnel),
        }
    }

    fn remote(&self, network: NetworkId, address: IpAddr) -> Option<TunnelId> {
        self.remotes
            .iter()
            .filter(|((n, prefix), _)| *n == network && prefix.contains(&address))
            .max_by_key(|((_, prefix), _)| prefix.prefix_len())
            .map(|(_, tunnel)| *tunnel)
    }

    fn assert_same(&self, fib: &Fib) {
        assert!(
            fib.networks()
                .eq(self.networks.iter().map(|(id, n)| (*id, n)))
        );
        assert!(
            fib.interfaces()
                .eq(self.interfaces.iter().map(|(id, p)| (*id, p)))
        );
        assert!(
            fib.next_hops()
                .eq(self.next_hops.iter().map(|(id, n)| (*id, n)))
        );
        let locals: BTreeMap<_, _> = fib.locals().map(|(n, a, p)| ((n, a), p)).collect();
        assert_eq!(locals, self.locals);
        let remotes: BTreeMap<_, _> = fib.remotes().map(|(n, p, t)| ((n, p), t)).collect();
        assert_eq!(remotes, self.remotes);
        let counts = fib.counts();
        assert_eq!(counts.networks, self.networks.len());
        assert_eq!(counts.interfaces, self.interfaces.len());
        assert_eq!(counts.locals, locals.len());
        assert_eq!(counts.remotes, remotes.len());
        assert_eq!(counts.next_hops, self.next_hops.len());
        for (id, network) in &self.networks {
            assert_eq!(fib.network(*id), Some(network));
            assert_eq!(fib.network_by_vni(network.vni), Some(*id));
        }
        let prefixes = remotes.keys().map(|(_, prefix)| *prefix);
        let probes = prefixes.flat_map(|prefix| [prefix.network(), prefix.broadcast()]);
        for address in probes.chain(locals.keys().map(|(_, address)| *address)) {
            for id in (0..4).map(NetworkId) {
                assert_eq!(
                    fib.local(id, address),
                    self.locals.get(&(id, address)).copied()
                );
                assert_eq!(
                    fib.remote(id, address),
                    self.remote(id, address),
                    "{id} {address}"
                );
            }
        }
    }
}

/// Generates IDs. Most IDs come from a small range, so that updates often refer to the same entry.
/// A few IDs are equal to `limit` or just below it.
fn number(limit: u32) -> impl Strategy<Value = u32> {
    prop_oneof![30 => 0..4_u32, 1 => limit - 1..=limit]
}

fn network_id() -> impl Strategy<Value = NetworkId> {
    number(1024).prop_map(|id| NetworkId(id.try_into().expect("small")))
}

fn interface_id() -> impl Strategy<Value = InterfaceId> {
    number(4096).prop_map(|id| InterfaceId(id.try_into().expect("small")))
}

fn tunnel_id() -> impl Strategy<Value = TunnelId> {
    number(65_536).prop_map(TunnelId)
}

fn address() -> impl Strategy<Value = IpAddr> {
    prop_oneof![
        (0..4_u8, 0..4_u8).prop_map(|(a, b)| Ipv4Addr::new(10, a, 0, b).into()),
        (0..4_u16, 0..4_u16).prop_map(|(a, b)| Ipv6Addr::new(0xfd00, a, 0, 0, 0, 0, 0, b).into()),
    ]
}

fn prefix() -> impl Strategy<Value = IpNet> {
    let lengths = prop_oneof![
        Just((0, 0)),
        Just((14, 30)),
        Just((16, 32)),
        Just((24, 64)),
        Just((32, 128))
    ];
    (address(), lengths, prop::bool::weighted(0.9)).prop_map(|(address, (v4, v6), canonical)| {
        let length = if address.is_ipv4() { v4 } else { v6 };
        let prefix = IpNet::new(address, length).expect("a length of the family");
        if canonical { prefix.trunc() } else { prefix }
    })
}

fn update() -> impl Strategy<Value = FibUpdate> {
    let put_network = (network_id(), 0..4_u32).prop_map(|(id, vni)| FibUpdate::PutNetwork {
        id,
        network: network(vni),
    });
    let put_interface =
        (interface_id(), network_id(), any::<u32>()).prop_map(|(id, network, identity)| {
            FibUpdate::PutInterface {
                id,
                interface: interface(network.0, identity),
            }
        });
    let put_local =
        (network_id(), address(), interface_id()).prop_map(|(network, address, interface)| {
            FibUpdate::PutLocal {
                network,
                address,
                interface,
            }
        });
    let put_remote = (network_id(), prefix(), tunnel_id()).prop_map(|(network, prefix, tunnel)| {
        FibUpdate::PutRemote {
            network,
            prefix,
            tunnel,
        }
    });
    let put_next_hop =
        (tunnel_id(), any::<u8>()).prop_map(|(tunnel, node)| FibUpdate::PutNextHop {
            tunnel,
            next_hop: next_hop(node),
        });
    prop_oneof![
        4 => put_network,
        1 => network_id().prop_map(|id| FibUpdate::RemoveNetwork { id }),
        4 => put_interface,
        1 => interface_id().prop_map(|id| FibUpdate::RemoveInterface { id }),
        8 => put_local,
        4 => (network_id(), address()).prop_map(|(network, address)| FibUpdate::RemoveLocal { network, address }),
        8 => put_remote,
        4 => (network_id(), prefix()).prop_map(|(network, prefix)| FibUpdate::RemoveRemote { network, prefix }),
        4 => put_next_hop,
        1 => tunnel_id().prop_map(|tunnel| FibUpdate::RemoveNextHop { tunnel }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(64) })]

    #[test]
    fn agrees_with_the_model(batches in prop::collection::vec(prop::collection::vec(update(), 0..40), 1..10)) {
        let (mut publisher, factory) = FibPublisher::new();
        let reader = factory.reader();
        let mut model = ReferenceFib::default();
        for batch in batches {
            for update in batch {
                let allowed = model.allows(&update);
                prop_assert_eq!(publisher.apply(update.clone()).is_ok(), allowed, "{:?}", update);
                if allowed {
                    model.apply(update);
                }
            }
            let epoch = publisher.publish().expect("no reader is in the way");
            model.assert_same(&reader.load());
            prop_assert!(*reader.load() == *publisher.fib());
            // This swaps the copies, so that the other one is checked too.
            prop_assert!(publisher.quiesced(epoch));
            prop_assert!(*reader.load() == *publisher.fib());
        }
    }

    #[test]
    fn a_list_of_updates_is_applied_whole_or_not_at_all(
        lists in prop::collection::vec(prop::collection::vec(update(), 0..6), 1..40),
    ) {
        let (mut publisher, factory) = FibPublisher::new();
        let reader = factory.reader();
        let mut model = ReferenceFib::default();
        for list in lists {
            let mut next = model.clone();
            let mut allowed = true;
            for update in &list {
                allowed = allowed && next.allows(update);
                if allowed {
                    next.apply(update.clone());
                }
            }
            prop_assert_eq!(publisher.apply_all(list.clone()).is_ok(), allowed, "{:?}", list);
            if allowed {
                model = next;
            }
            model.assert_same(publisher.fib());
            let epoch = publisher.publish().expect("no reader is in the way");
            model.assert_same(&reader.load());
            prop_assert!(publisher.quiesced(epoch));
            model.assert_same(&reader.load());
        }
    }
}

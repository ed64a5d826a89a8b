//! The nftables chains that pick a backend at random and DNAT to it. Services with the same backend
//! count and session affinity share a chain.

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::time::Duration;

use viaduct_fib::BACKEND_HASH_SEED;
use viaduct_ir::{ExternalBackends, Frontend, Service};
use viaduct_nftables::Field::{L4Proto, Mark, SequenceHash};
use viaduct_nftables::{Chain, Element, Expr, Family, Key, Name, Rule, Value, Verdict};

use super::affinity::{assign_marks, client_key, client_map_name};
use super::sets::{ServiceSetKind, frontend_key, random_slot};

/// The parameters that identify a load-balancing chain.
#[derive(Clone, Copy, Debug)]
pub(super) struct LbChain {
    family: Family,
    /// Whether the chain serves only clients outside the cluster.
    external: bool,
    backend_count: usize,
    /// The `ClientIP` session affinity timeout, in seconds.
    affinity_secs: Option<u64>,
}

impl LbChain {
    /// Returns the chains that a frontend of `service` needs, each with the backends that it picks
    /// from. `slots` lists the backends for internal clients in the order of their map indexes.
    pub(super) fn for_service<'a>(
        family: Family,
        service: &'a Service,
        slots: &'a [SocketAddr],
    ) -> impl Iterator<Item = (Self, &'a [SocketAddr])> {
        let external_backends = match &service.external {
            ExternalBackends::Same => &[][..],
            ExternalBackends::Only(backends) => backends,
        };
        let lists = [(false, slots), (true, external_backends)].into_iter();
        let lists = lists.filter(|(_, backends)| !backends.is_empty());
        lists.map(move |(external, backends)| {
            let chain = Self {
                family,
                external,
                backend_count: backends.len(),
                affinity_secs: service.affinity.map(|it| it.as_secs().max(1)),
            };
            (chain, backends)
        })
    }

    pub(super) fn name(self) -> Name {
        let mut name = format!("pick{}_{}", self.family.suffix(), self.backend_count);
        if self.external {
            name += "_outside";
        }
        if let Some(seconds) = self.affinity_secs {
            let _ = write!(name, "_for_{seconds}s");
        }
        name.into()
    }

    /// Returns the four nftables maps that this load-balancing chain uses. The first maps a
    /// frontend to its chain. The second maps a backend index to a backend. The third maps a
    /// backend index to a session affinity mark, and the fourth maps such a mark to a backend.
    const fn maps(self) -> [ServiceSetKind; 4] {
        if self.external {
            [
                ServiceSetKind::External,
                ServiceSetKind::ExternalBackends,
                ServiceSetKind::ExternalAffinityMarks,
                ServiceSetKind::ExternalAffinityBackends,
            ]
        } else {
            [
                ServiceSetKind::Services,
                ServiceSetKind::Backends,
                ServiceSetKind::AffinityMarks,
                ServiceSetKind::AffinityBackends,
            ]
        }
    }

    /// Returns the map elements that the chain needs for `frontend`. The position of each backend
    /// in `backends` must be its index in the nftables map.
    pub(super) fn elements(
        self,
        frontend: Frontend,
        backends: &[SocketAddr],
    ) -> Vec<(ServiceSetKind, Element)> {
        let [services, by_slot, marks_by_slot, by_mark] = self.maps();
        let key = Key::from(frontend);
        let mut elements = vec![(services, key.with_verdict(&Verdict::Goto(self.name())))];
        let marks = self.affinity_secs.map(|_| assign_marks(backends));
        for (slot, backend) in (0_u32..).zip(backends) {
            if let Some(&mark) = marks.as_ref().and_then(|marks| marks.get(backend)) {
                elements.push((marks_by_slot, key.and(slot).maps_to(Key::new(mark))));
                elements.push((by_mark, key.and(mark).maps_to(*backend)));
            } else {
                elements.push((by_slot, key.and(slot).maps_to(*backend)));
            }
        }
        elements
    }

    /// Builds the chain, which DNATs a connection to one of its frontend's backends. `by_hash`
    /// picks a TCP connection's backend by its sequence number.
    ///
    /// With session affinity, a client that returns before the timeout gets its backend's mark,
    /// which selects that backend as long as it exists. If the backend is gone, the client's entry
    /// is deleted, because `update` would keep the old mark, and a new backend is picked.
    pub(super) fn build(self, by_hash: bool) -> Chain {
        let family = self.family;
        let frontend = frontend_key(family);
        let slot = random_slot(&frontend, self.backend_count);
        let [_, by_slot, marks_by_slot, by_mark] = self.maps().map(|kind| kind.name(family));
        let Some(timeout) = self.affinity_secs.map(Duration::from_secs) else {
            let dnat = |slot| Rule::new().dnat(family, Expr::map(slot, by_slot.clone()));
            let hash = SequenceHash {
                modulus: u32::try_from(self.backend_count).unwrap_or(u32::MAX),
                seed: BACKEND_HASH_SEED,
            };
            let hashed = by_hash.then(|| dnat(Expr::from(frontend).concat(hash)));
            let tcp = hashed.map(|rule| Rule::new().is(L4Proto, Value::TCP).then(&rule));
            return Chain::new(tcp.into_iter().chain([dnat(slot)]));
        };
        let (clients, client) = (|| client_map_name(family), client_key(family));
        let marked_backend = Expr::map(Expr::from(frontend).concat(Mark), by_mark);
        let dnat = Rule::new().dnat(family, marked_backend);
        let remember_and_dnat = Rule::new()
            .update_set(clients(), client, Some(Mark), timeout)
            .then(&dnat);
        let if_marked = || Rule::new().is_not(Mark, 0_u32);
        Chain::new([
            Rule::new().set(Mark, 0_u32),
            Rule::new().set(Mark, Expr::map(client, clients())),
            if_marked().then(&remember_and_dnat),
            if_marked().delete_from_set(clients(), client, Some(Mark)),
            Rule::new().set(Mark, Expr::map(slot, marks_by_slot)),
            remember_and_dnat,
            // A full map ends the previous rule before its DNAT.
            dnat,
        ])
    }
}

//! The nftables rules for Services: DNAT of ClusterIP, NodePort and load-balancer traffic.
//! [`ServiceRules`] turns the service model into chains and set elements, and [`base_chains`] sends
//! packets to them.
//!
//! The first packet of a connection is DNATed to a backend, and conntrack translates the rest. A
//! Service consists of a few set elements, so the cost of an update is proportional to the change.
//!
//! Replies from pods return through the kernel for reverse NAT, as they do for a `hostPort`.

mod affinity;
mod backend_slots;
mod counted_chains;
mod dispatch;
pub mod dsr;
mod lb_chains;
mod sets;
mod source_ranges;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use viaduct_ir::{
    BackendOrder, ExternalBackends, Frontend, NoBackendAction, Service, Services, changes,
};
use viaduct_nftables::{Element, Family, Key, RefCountedSet, Table, Verdict};

pub use self::affinity::{client_hash, client_map_name};
use self::backend_slots::{assign_slots, diff_lists};
use self::counted_chains::RefCountedChains;
pub use self::dispatch::{
    NO_BACKEND, SOURCE_FILTER, base_chains, dnat_matches, frontend_dnat_matches,
};
use self::dispatch::{NOT_LOCAL, REFUSE};
use self::dsr::DsrRules;
use self::lb_chains::LbChain;
use self::sets::{ServiceSetKind, fill};
use self::source_ranges::SourceFilters;

/// A snapshot of the Services and of the nftables objects compiled from them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceRuleset {
    /// The model that `table` was compiled from.
    pub services: Services,
    /// All Service sets and maps with their elements, and the load-balancing and source range
    /// chains. The table is complete only together with [`base_chains`].
    pub table: Table,
    /// The backends of each frontend whose slots are not in the order of `services`.
    pub slots: BackendOrder,
}

/// The nftables chains and set elements that DNAT Service traffic, updated incrementally.
#[derive(Debug, Default)]
pub struct ServiceRules {
    services: Services,
    /// The backends of each Service frontend, ordered by their index in the nftables map. A
    /// frontend has an entry here only if its compiled Service lists the backends in a different
    /// order.
    slots: BackendOrder,
    sets: BTreeMap<(ServiceSetKind, Family), RefCountedSet>,
    /// The load-balancing chains that at least one frontend uses.
    lb_chains: RefCountedChains,
    source_filters: SourceFilters,
    /// The direct server return (DSR) rules, or `None` if DSR is off.
    dsr: Option<DsrRules>,
    /// Whether a TCP connection's backend is picked by a hash, instead of at random.
    picks_by_hash: bool,
}

impl ServiceRules {
    /// Builds the rules for `services`. `dsr` enables direct server return: local backends reply
    /// straight to external clients, whichever node received the request.
    pub fn new(services: &Services, dsr: bool) -> Self {
        let mut rules = Self::empty(dsr, false);
        rules.update(services);
        rules
    }

    /// Returns rules without Services. With `picks_by_hash`, they pick a TCP connection's backend by
    /// a hash of its initial sequence number, which the fast path can repeat
    /// (`router/bpf/services/nodeport.h`).
    pub fn empty(dsr: bool, picks_by_hash: bool) -> Self {
        Self {
            dsr: dsr.then(DsrRules::default),
            picks_by_hash,
            ..Self::default()
        }
    }

    /// Updates the rules to match `services`. Returns whether anything changed.
    pub fn update(&mut self, services: &Services) -> bool {
        let previous = std::mem::replace(&mut self.services, services.clone());
        let mut changed = false;
        for (frontend, old, new) in changes(&previous, services) {
            self.update_frontend(*frontend, old.map(Arc::as_ref), new.map(Arc::as_ref));
            changed = true;
        }
        changed
    }

    /// Returns a snapshot of the rules. The cost does not depend on the number of set elements.
    pub fn ruleset(&self) -> ServiceRuleset {
        let mut table = Table::default();
        for family in Family::ALL {
            for kind in ServiceSetKind::ALL {
                let set = fill(kind.declaration(family), self.sets.get(&(kind, family)));
                table.add_set(kind.name(family), set);
            }
            table.add_set(affinity::client_map_name(family), affinity::client_map());
        }
        self.lb_chains.add_to(&mut table);
        self.source_filters.add_to(&mut table);
        if let Some(dsr) = &self.dsr {
            dsr.add_to(&mut table);
        }
        ServiceRuleset {
            services: self.services.clone(),
            table,
            slots: self.slots.clone(),
        }
    }

    /// Replaces the Service at one frontend, touching only the elements that differ.
    fn update_frontend(
        &mut self,
        frontend: Frontend,
        old: Option<&Service>,
        new: Option<&Service>,
    ) {
        if let Some(dsr) = &mut self.dsr {
            dsr.update_frontend(frontend, old, new);
        }
        let family = Family::of(frontend.address);
        let [old_backends, new_backends] =
            [old, new].map(|service| service.map_or(&[][..], |it| &it.backends[..]));
        let old_slots = self.slots.remove(&frontend);
        let old_slots = old_slots.as_deref().unwrap_or(old_backends);
        let new_slots = assign_slots(old_slots, new_backends);
        // Acquiring comes first, so that the chains that both Services need stay in place.
        let added = new.map_or_else(Vec::new, |service| {
            self.acquire_chains(family, service);
            self.elements(frontend, service, &new_slots)
        });
        let removed = old.map_or_else(Vec::new, |service| {
            let elements = self.elements(frontend, service, old_slots);
            self.release_chains(family, service);
            elements
        });
        let (removed, added) = diff_lists(removed, added);
        for (kind, element) in removed {
            let set = self.sets.entry((kind, family)).or_default();
            set.remove(&element);
        }
        for (kind, element) in added {
            let set = self.sets.entry((kind, family)).or_default();
            set.add(&element);
        }
        if *new_slots != *new_backends {
            self.slots.insert(frontend, new_slots.into());
        }
    }

    /// Adds a reference to each chain that a frontend of `service` uses.
    fn acquire_chains(&mut self, family: Family, service: &Service) {
        if let Some(ranges) = &service.source_ranges {
            self.source_filters.acquire(ranges, family);
        }
        for (chain, _) in LbChain::for_service(family, service, &service.backends) {
            let by_hash = self.picks_by_hash;
            self.lb_chains
                .acquire(chain.name(), || chain.build(by_hash));
        }
    }

    /// Drops the references that [`acquire_chains`](Self::acquire_chains) added.
    fn release_chains(&mut self, family: Family, service: &Service) {
        if let Some(ranges) = &service.source_ranges {
            self.source_filters.release(ranges, family);
        }
        for (chain, _) in LbChain::for_service(family, service, &service.backends) {
            self.lb_chains.release(&chain.name());
        }
    }

    /// Returns the set elements of one frontend, whose chains must have been acquired. `slots`
    /// lists the Service's backends in the order of their map indexes.
    fn elements(
        &self,
        frontend: Frontend,
        service: &Service,
        slots: &[SocketAddr],
    ) -> Vec<(ServiceSetKind, Element)> {
        let (family, key) = (Family::of(frontend.address), Key::from(frontend));
        let addresses = if service.virtual_address {
            ServiceSetKind::ClusterIps
        } else {
            ServiceSetKind::ExternalAddresses
        };
        let mut elements = vec![(addresses, Element::new(frontend.address))];
        if !service.virtual_address {
            elements.push((ServiceSetKind::ExternalFrontends, key.element()));
        }
        if let Some(ranges) = &service.source_ranges {
            let verdict = self.source_filters.verdict(ranges, family);
            elements.push((ServiceSetKind::SourceFilters, key.with_verdict(&verdict)));
        }
        if service.backends.is_empty() {
            let verdict = match service.no_backend {
                NoBackendAction::Refused => Verdict::Goto(REFUSE.into()),
                NoBackendAction::Dropped => Verdict::Goto(NOT_LOCAL.into()),
            };
            elements.push((ServiceSetKind::NoBackends, key.with_verdict(&verdict)));
        }
        if matches!(&service.external, ExternalBackends::Only(backends) if backends.is_empty()) {
            let verdict = Verdict::Goto(NOT_LOCAL.into());
            elements.push((ServiceSetKind::External, key.with_verdict(&verdict)));
        }
        for (chain, backends) in LbChain::for_service(family, service, slots) {
            elements.extend(chain.elements(frontend, backends));
        }
        elements
    }
}

#[cfg(test)]
mod tests;

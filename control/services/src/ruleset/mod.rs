//! The nftables rules for Services: DNAT of ClusterIP, NodePort and load-balancer traffic.
//! [`ServiceRules`] turns the service model into chains and set elements.
//!
//! The first packet of a connection is DNATed to a backend, and conntrack translates the rest. A
//! Service consists of a few set elements, so the cost of an update is proportional to the change.
//!
//! Replies from pods return through the kernel for reverse NAT, as they do for a `hostPort`.

mod backend_slots;
pub mod dsr;
mod lb_chains;
mod sets;
mod source_ranges;

use std::collections::{BTreeMap, HashMap};
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::sync::Arc;

use ipnet::IpNet;
use viaduct_fib::{
    ExternalBackends, Frontend, NoBackendAction, Protocol, Service, Services, changes,
};
use viaduct_nftables::{RefCountedSet, Table};

use self::backend_slots::{assign_slots, diff_lists};
use self::dsr::DsrRules;
use self::lb_chains::LbChain;
use self::sets::{ServiceSetKind, ServiceSetName, family};
use self::source_ranges::SourceFilters;

/// The hook priority for DNAT (`NF_IP_PRI_NAT_DST`), which kube-proxy also uses.
const DNAT_PRIORITY: i32 = -100;
/// The hook priority of the `loadBalancerSourceRanges` filter, which must run before DNAT.
const PRE_DNAT_PRIORITY: i32 = -101;
/// The rule that exempts established connections from filtering, so that they survive changes to
/// their Service, as with kube-proxy. It also exempts untracked packets, which are never Service
/// traffic.
const ACCEPT_ESTABLISHED: &str = "ct state established,related,untracked accept";
/// The capacity of the session affinity map of each IP family.
const MAX_AFFINITY_CLIENTS: u32 = 65_536;

/// The nftables chains and set elements that DNAT Service traffic, updated incrementally.
#[derive(Debug, Default)]
pub struct ServiceRules {
    services: Services,
    /// The backends of each Service frontend, ordered by their index in the nftables map. A
    /// frontend has an entry here only if its compiled Service lists the backends in a different
    /// order.
    slots: HashMap<Frontend, Box<[SocketAddr]>>,
    sets: BTreeMap<ServiceSetName, RefCountedSet>,
    /// Every load-balancing chain needed so far, with its rules. Chains are never removed, because
    /// there are only a few of them.
    lb_chains: BTreeMap<LbChain, Arc<str>>,
    source_filters: SourceFilters,
    /// The direct server return (DSR) rules, or `None` if DSR is off.
    dsr: Option<DsrRules>,
    /// The Service frontends that have changed since stale conntrack entries were last deleted.
    /// Each value is `true` if the frontend is a NodePort.
    changed: BTreeMap<Frontend, bool>,
}

impl ServiceRules {
    /// Builds the rules for `services`. `dsr` enables direct server return: local backends reply
    /// straight to external clients, whichever node received the request.
    pub fn new(services: &Services, dsr: bool) -> Self {
        let mut rules = Self {
            dsr: dsr.then(DsrRules::default),
            ..Self::default()
        };
        rules.update(services);
        rules
    }

    /// Updates the rules to match `services`. Returns whether anything changed.
    pub fn update(&mut self, services: &Services) -> bool {
        let known = std::mem::replace(&mut self.services, services.clone());
        let changed: Vec<_> = changes(&known, services).collect();
        for (at, old, new) in &changed {
            self.update_frontend(**at, *old, *new);
        }
        self.changed.extend(changed.iter().map(|(at, old, new)| {
            let node_port = new.or(*old).is_some_and(|it| it.node_port);
            (**at, node_port)
        }));
        !changed.is_empty()
    }

    /// Returns a predicate that matches stale UDP conntrack entries, or `None` if no UDP frontend
    /// has changed since the last call. Call this method after the nftables table has been written.
    ///
    /// An entry is stale if its backend has stopped serving, or if it was created before the
    /// Service had a backend. UDP has no teardown, so an active flow would keep it indefinitely.
    ///
    /// The predicate takes a conntrack entry's original destination and its reply source, which
    /// differ after DNAT.
    pub fn take_stale_conntrack_filter(
        &mut self,
    ) -> Option<impl Fn(SocketAddr, SocketAddr) -> bool + use<>> {
        let changed = std::mem::take(&mut self.changed).into_iter();
        let changed = changed.filter(|(at, _)| at.protocol == Protocol::Udp);
        let mut by_frontend: BTreeMap<SocketAddr, Option<Arc<Service>>> = BTreeMap::new();
        // NodePorts also match by port alone: flows forwarded by another node carry that node's
        // address.
        let mut by_node_port = BTreeMap::new();
        for (at, node_port) in changed {
            let service = self.services.get(&at).cloned();
            if node_port {
                by_node_port.insert((at.address.is_ipv4(), at.port), service.clone());
            }
            by_frontend.insert(SocketAddr::new(at.address, at.port), service);
        }
        (!by_frontend.is_empty()).then_some(
            move |original_dst: SocketAddr, reply_src: SocketAddr| {
                let translated = original_dst != reply_src;
                let port = (original_dst.is_ipv4(), original_dst.port());
                let by_port = || by_node_port.get(&port).filter(|_| translated);
                let Some(service) = by_frontend.get(&original_dst).or_else(by_port) else {
                    return false;
                };
                !service.as_ref().is_some_and(|it| it.has_backend(reply_src))
            },
        )
    }

    /// Replaces the Service at one frontend, touching only the elements that differ.
    fn update_frontend(
        &mut self,
        at: Frontend,
        old: Option<&Arc<Service>>,
        new: Option<&Arc<Service>>,
    ) {
        if let Some(direct) = &mut self.dsr {
            for (service, change) in [
                (new, RefCountedSet::add as fn(&mut RefCountedSet, &str)),
                (old, RefCountedSet::remove),
            ] {
                if let Some(service) = service {
                    direct.update_elements(at, service, change);
                }
            }
        }
        let backends_of = |service: Option<&Arc<Service>>| {
            service.map_or_else(Box::default, |it| Box::from(&*it.backends))
        };
        let before = self.slots.remove(&at).unwrap_or_else(|| backends_of(old));
        let now = assign_slots(&before, &backends_of(new));
        if let Some(ranges) = new.and_then(|it| it.source_ranges.as_ref()) {
            self.source_filters.acquire(ranges, at.address.is_ipv6());
        }
        let removed = old.map_or_else(Vec::new, |it| self.elements(at, it, &before));
        let added = new.map_or_else(Vec::new, |it| self.elements(at, it, &now));
        if let Some(ranges) = old.and_then(|it| it.source_ranges.as_ref()) {
            self.source_filters.release(ranges, at.address.is_ipv6());
        }
        let (removed, added) = diff_lists(removed, added);
        for (name, element) in removed {
            self.sets.entry(name).or_default().remove(&element);
        }
        for (name, element) in added {
            self.sets.entry(name).or_default().add(&element);
        }
        if now != backends_of(new) {
            self.slots.insert(at, now);
        }
    }

    /// Returns the nftables set elements of one frontend, and registers the chains that the
    /// elements need. The position of each backend in `backends` must be its index in the nftables
    /// map.
    fn elements(
        &mut self,
        at: Frontend,
        service: &Service,
        backends: &[SocketAddr],
    ) -> Vec<(ServiceSetName, String)> {
        let v6 = at.address.is_ipv6();
        let frontend = format!("{} . {} . {}", at.address, at.protocol, at.port);
        let mut all = Vec::new();
        let mut put =
            |kind, element: &str| all.push((ServiceSetName(kind, v6), element.to_owned()));
        let addresses = if service.virtual_address {
            ServiceSetKind::ClusterIps
        } else {
            ServiceSetKind::ExternalAddresses
        };
        put(addresses, &at.address.to_string());
        if let Some(ranges) = &service.source_ranges {
            let verdict = self.source_filters.verdict(ranges, v6);
            put(
                ServiceSetKind::SourceFilters,
                &format!("{frontend} : {verdict}"),
            );
        }
        let mut picks = Vec::new();
        if service.backends.is_empty() {
            let verdict = match service.no_backend {
                NoBackendAction::Refused => "goto refuse",
                NoBackendAction::Dropped => "drop",
            };
            put(
                ServiceSetKind::NoBackends,
                &format!("{frontend} : {verdict}"),
            );
        } else {
            picks.push((false, backends));
        }
        match &service.external {
            ExternalBackends::Only(backends) if backends.is_empty() => {
                put(ServiceSetKind::External, &format!("{frontend} : drop"));
            }
            ExternalBackends::Only(backends) => picks.push((true, backends)),
            ExternalBackends::Same => {}
        }
        for (outside, backends) in picks {
            let pick = LbChain {
                v6,
                external: outside,
                backends: backends.len(),
                affinity_secs: service.affinity.map(|it| it.as_secs().max(1)),
            };
            pick.elements(&frontend, backends, &mut put);
            self.lb_chains
                .entry(pick)
                .or_insert_with(|| pick.rules().into());
        }
        all
    }

    /// Returns two nftables match expressions for the IP family named by `ip`, which is `"ip"` or
    /// `"ip6"`. If a packet matches either expression, its connection was DNATed to a Service's
    /// backend.
    pub fn dnat_matches(ip: &str) -> [String; 2] {
        let six = if ip == "ip6" { "6" } else { "" };
        ["services_addresses", "services_outer_addresses"]
            .map(|set| format!("ct status dnat ct original {ip} daddr @{set}{six}"))
    }

    /// Adds the Services' sets, maps and load-balancing chains to `table`, or updates them. The
    /// base chains come from [`fill`](Self::fill).
    pub fn put_services(&self, table: &mut Table) {
        if let Some(direct) = &self.dsr {
            direct.put_services(table);
        }
        self.source_filters.fill(table);
        for (pick, rules) in &self.lb_chains {
            table.add_transient_chain(pick.name(), rules);
        }
        for v6 in [false, true] {
            self.declare(table, v6);
        }
    }

    /// Adds all chains, sets and elements for Services to `table`.
    ///
    /// The host and clients within the `cluster` prefixes count as internal. `tunnel_mtu` is the
    /// largest packet that fits the tunnels to other nodes.
    pub fn fill(&self, table: &mut Table, cluster: &[IpNet], tunnel_mtu: u32) {
        self.put_services(table);
        let mut first = String::new();
        if self.dsr.is_some() {
            DsrRules::fill(table, cluster, tunnel_mtu);
            first = DsrRules::jumps();
        }
        let (mut translate, mut limit, mut refuse) = Default::default();
        for v6 in [false, true] {
            append_family_rules(v6, cluster, &mut translate, &mut limit, &mut refuse);
        }
        let (translate, limit, refuse): (String, String, String) = (translate, limit, refuse);
        table.add_chains(&format!(
            "  chain refuse {{\n    meta l4proto tcp reject with tcp reset\n    reject\n  }}\n  \
             chain services {{\n{translate}  }}\n  \
             chain services_limits {{\n    type filter hook prerouting priority {PRE_DNAT_PRIORITY}; policy accept;\n    {ACCEPT_ESTABLISHED}\n{limit}  }}\n  \
             chain services_in {{\n    type nat hook prerouting priority {DNAT_PRIORITY}; policy accept;\n{first}    jump services\n  }}\n  \
             chain services_out {{\n    type nat hook output priority {DNAT_PRIORITY}; policy accept;\n    jump services\n  }}\n  \
             chain services_refuse {{\n{refuse}  }}\n  \
             chain services_refuse_in {{\n    type filter hook forward priority filter; policy accept;\n    \
             {ACCEPT_ESTABLISHED}\n    jump services_refuse\n  }}\n  \
             chain services_refuse_out {{\n    type filter hook output priority filter; policy accept;\n    \
             {ACCEPT_ESTABLISHED}\n    jump services_refuse\n  }}\n"
        ));
    }

    fn declare(&self, table: &mut Table, v6: bool) {
        for kind in ServiceSetKind::ALL {
            let name = ServiceSetName(kind, v6);
            name.declare(table);
            if let Some(elements) = self.sets.get(&name) {
                table.set_elements(&name.text(), elements.elements());
            }
        }
        // `nft` 1.0.6 (Debian 12) crashes when it lists a set declared with a hash expression. Any
        // untyped integer expression works instead.
        table.map(
            format!("sticky{}", if v6 { "6" } else { "" }),
            &format!(
                "typeof numgen random mod 2 . meta l4proto . th dport : meta mark; size {MAX_AFFINITY_CLIENTS}; flags dynamic,timeout"
            ),
        );
    }
}

/// Appends the nftables rules of one IP family to three strings. `translate` gets the DNAT rules,
/// `limit` the source range filter, and `refuse` the rules that reject traffic that has no backend.
fn append_family_rules(
    v6: bool,
    cluster: &[IpNet],
    translate: &mut String,
    limit: &mut String,
    refuse: &mut String,
) {
    let (ip, _) = family(v6);
    let six = if v6 { "6" } else { "" };
    let frontend = format!("{ip} daddr . meta l4proto . th dport");
    let inside: Vec<String> = (cluster.iter())
        .filter(|it| it.addr().is_ipv6() == v6)
        .map(ToString::to_string)
        .collect();
    let outside = if inside.is_empty() {
        String::new()
    } else {
        format!("{ip} saddr != {{ {} }} ", inside.join(", "))
    };
    let _ = write!(
        translate,
        "    {outside}fib saddr type != local {frontend} vmap @services_outside{six}\n    \
         {frontend} vmap @services{six}\n"
    );
    let _ = writeln!(limit, "    {frontend} vmap @services_sources{six}");
    let _ = write!(
        refuse,
        "    {frontend} vmap @services_unanswered{six}\n    \
         {ip} daddr @services_addresses{six} goto refuse\n"
    );
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::time::Duration;

    use super::*;

    fn service(backends: &[&str], affinity: Option<u64>) -> Arc<Service> {
        let backends: Vec<SocketAddr> = (backends.iter())
            .map(|it| it.parse().expect("an address and a port"))
            .collect();
        Arc::new(Service {
            name: "shop/web".into(),
            backends: backends.into(),
            fallback: Arc::default(),
            draining: Arc::default(),
            local_backends: Arc::default(),
            external: ExternalBackends::Same,
            source_ranges: None,
            affinity: affinity.map(Duration::from_secs),
            no_backend: NoBackendAction::Refused,
            virtual_address: true,
            node_port: false,
        })
    }

    fn at(address: &str) -> Frontend {
        Frontend {
            address: address.parse().expect("an address"),
            protocol: Protocol::Tcp,
            port: 80,
        }
    }

    fn table(rules: &ServiceRules) -> Table {
        let mut table = Table::new("node x".into());
        let cluster = ["10.244.0.0/16".parse().expect("a prefix")];
        rules.fill(&mut table, &cluster, 1450);
        table
    }

    #[test]
    fn service_update_changes_only_its_elements() {
        let (one, two) = (at("10.96.0.1"), at("10.96.0.2"));
        let backends = ["10.244.1.2:8080", "10.244.2.2:8080"];
        let mut services = Services::from_iter([
            (one, service(&backends, None)),
            (two, service(&backends, Some(60))),
            (at("fd00::1"), service(&["[fd00::2]:80"], None)),
        ]);
        let mut rules = ServiceRules::new(&services, false);
        let before = table(&rules);
        assert!(before.has("services", "10.96.0.1 . tcp . 80 : goto pick_2"));
        assert!(before.has("backends", "10.96.0.1 . tcp . 80 . 1 : 10.244.2.2 . 8080"));
        assert!(before.has("services6", "fd00::1 . tcp . 80 : goto pick6_1"));
        assert!(!rules.update(&services.clone()), "the same");

        services.insert(one, service(&[], None));
        assert!(rules.update(&services));
        let after = table(&rules);
        let script = after.script_from(&before).expect("no other table");
        assert_eq!(
            script,
            "delete element inet viaduct backends { 10.96.0.1 . tcp . 80 . 0 : 10.244.1.2 . 8080, \
             10.96.0.1 . tcp . 80 . 1 : 10.244.2.2 . 8080, }\n\
             delete element inet viaduct services { 10.96.0.1 . tcp . 80 : goto pick_2, }\n\
             add element inet viaduct services_unanswered { 10.96.0.1 . tcp . 80 : goto refuse, }\n"
        );
        // A new backend count adds a chain without rewriting the table.
        services.insert(one, service(&["10.244.1.2:8080"], None));
        assert!(rules.update(&services));
        let script = table(&rules).script_from(&after).expect("no other table");
        assert!(
            script.starts_with("table inet viaduct {\n  chain pick_1 {\n"),
            "{script}"
        );
        assert_eq!(script.matches("element").count(), 3, "{script}");
        assert!(rules.update(&Services::new()));
        assert!(!table(&rules).script().contains("add element"));
    }

    /// Tests that replacing one of a Service's 1,000 backends deletes only one nftables map element
    /// and adds only one, regardless of how the backend addresses sort.
    #[test]
    fn remaining_backends_keep_their_slots() {
        let name = |n: u16| format!("10.244.{}.{}:80", n / 250, n % 250);
        let with = |backends: &BTreeSet<u16>| {
            let names: Vec<String> = backends.iter().map(|n| name(*n)).collect();
            let names: Vec<&str> = names.iter().map(String::as_str).collect();
            let mut service = Service::clone(&service(&names, None));
            service.backends = service
                .backends
                .iter()
                .copied()
                .collect::<BTreeSet<_>>()
                .into_iter()
                .collect();
            Services::unit(at("10.96.0.1"), Arc::new(service))
        };
        let mut backends: BTreeSet<u16> = (0..1_000).collect();
        let mut rules = ServiceRules::new(&with(&backends), false);
        let mut before = table(&rules);
        let mut changed = |backends: &BTreeSet<u16>| {
            assert!(rules.update(&with(backends)));
            let now = table(&rules);
            let script = now.script_from(&before).expect("no other table");
            // Every slot is used exactly once.
            let mut numbers: Vec<usize> = (rules.sets
                [&ServiceSetName(ServiceSetKind::Backends, false)]
                .elements()
                .iter())
            .map(|it| {
                it.split(" . ")
                    .nth(3)
                    .and_then(|it| it.split(' ').next()?.parse().ok())
                    .expect("a number")
            })
            .collect();
            numbers.sort_unstable();
            assert!(numbers.into_iter().eq(0..backends.len()));
            before = now;
            script.matches(", ").count()
        };
        for (gone, new) in [(17, 1_001), (500, 1_002), (1_002, 17)] {
            backends.remove(&gone);
            backends.insert(new);
            assert_eq!(changed(&backends), 2);
        }
        // A new backend count also switches the chain, and the last backend moves into the freed
        // slot.
        backends.remove(&300);
        assert_eq!(changed(&backends), 3 + 2);
    }

    #[test]
    fn udp_conntrack_entries_without_a_current_backend_are_stale() {
        let dns = Frontend {
            protocol: Protocol::Udp,
            ..at("10.96.0.1")
        };
        let [one, two] = ["10.244.1.2:53", "10.244.2.2:53"];
        let mut rules = ServiceRules::new(&Services::unit(dns, service(&[one, two], None)), false);
        let address = |text: &str| text.parse::<SocketAddr>().expect("an address and a port");
        let stale = rules.take_stale_conntrack_filter().expect("it is new");
        assert!(
            stale(address("10.96.0.1:80"), address("10.96.0.1:80")),
            "from before it was translated"
        );
        assert!(!stale(address("10.96.0.1:80"), address(two)));
        assert!(rules.take_stale_conntrack_filter().is_none());
        rules.update(&Services::unit(dns, service(&[one], None)));
        let stale = rules.take_stale_conntrack_filter().expect("one has gone");
        assert!(
            stale(address("10.96.0.1:80"), address(two))
                && !stale(address("10.96.0.1:80"), address(one))
        );
        assert!(!stale(address("10.96.0.2:80"), address(two)), "another's");
    }
}

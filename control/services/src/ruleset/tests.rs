//! Tests of the incremental updates of [`ServiceRules`].

use std::collections::BTreeSet;
use std::time::Duration;

use ipnet::IpNet;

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
        protocol: viaduct_ir::Protocol::Tcp,
        port: 80,
    }
}

fn table(rules: &ServiceRules) -> Table {
    let mut table = Table::new("node x".into());
    let cluster = ["10.244.0.0/16".parse().expect("a prefix")];
    table.merge(&rules.ruleset().table);
    table.merge(&base_chains(&cluster, rules.dsr.is_some(), 1450));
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
        "flush chain inet viaduct pick_2\n\
         delete element inet viaduct backends { 10.96.0.1 . tcp . 80 . 0 : 10.244.1.2 . 8080, \
         10.96.0.1 . tcp . 80 . 1 : 10.244.2.2 . 8080, }\n\
         delete element inet viaduct services { 10.96.0.1 . tcp . 80 : goto pick_2, }\n\
         add element inet viaduct services_unanswered { 10.96.0.1 . tcp . 80 : goto refuse, }\n\
         delete chain inet viaduct pick_2\n"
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
        let frontend = at("10.96.0.1");
        let sorted = &*rules.services[&frontend].backends;
        let slots = rules.slots.get(&frontend).map_or(sorted, |it| &**it);
        for (slot, backend) in (0_u32..).zip(slots) {
            assert!(now.contains("backends", &Key::from(frontend).and(slot).maps_to(*backend)));
        }
        let elements = rules.sets[&(ServiceSetKind::Backends, Family::V4)].elements();
        assert_eq!([slots.len(), elements.len()], [backends.len(); 2]);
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

/// Returns a frontend for external clients whose backends all run on this node, so DSR applies.
fn dsr_service(backends: &[&str], node_port: bool) -> Service {
    let service = service(backends, None);
    Service {
        local_backends: Arc::clone(&service.backends),
        virtual_address: false,
        node_port,
        ..Service::clone(&service)
    }
}

#[test]
fn shared_chains_stay_until_their_last_frontend_is_removed() {
    let [first, second] = [at("192.0.2.1"), at("192.0.2.2")];
    for (node_port, dsr_chain) in [
        (false, "chain direct_1 {"),
        (true, "chain direct_ports_1 {"),
    ] {
        let shared = Arc::new(dsr_service(&["10.244.1.2:80"], node_port));
        let both = [first, second].map(|frontend| (frontend, Arc::clone(&shared)));
        let mut services = Services::from_iter(both);
        let mut rules = ServiceRules::new(&services, true);
        for (removed, is_used) in [(first, true), (second, false)] {
            services.remove(&removed);
            assert!(rules.update(&services));
            let script = table(&rules).script();
            assert_eq!(script.contains("chain pick_1 {"), is_used, "{script}");
            assert_eq!(script.contains(dsr_chain), is_used, "{script}");
        }
    }
}

#[test]
fn table_returns_to_its_initial_state() {
    let backends = ["10.244.1.2:80", "10.244.1.3:80", "10.244.1.4:80"];
    let initial = Services::unit(at("10.96.0.1"), service(&backends[..1], None));
    let mut rules = ServiceRules::new(&initial, true);
    let before = rules.ruleset();
    let ranges: [IpNet; 1] = ["198.51.100.0/24".parse().expect("a prefix")];
    for count in [1, 3, 0, 2] {
        let backends = &backends[..count];
        let mut restricted = dsr_service(backends, false);
        restricted.external = ExternalBackends::Only(Arc::clone(&restricted.backends));
        restricted.source_ranges = Some(ranges.into());
        let services = Services::from_iter([
            (at("10.96.0.1"), service(backends, None)),
            (at("10.96.0.2"), service(backends, Some(60))),
            (at("fd00::1"), service(&["[fd00::2]:80"], None)),
            (at("192.0.2.1"), Arc::new(dsr_service(backends, true))),
            (at("192.0.2.2"), Arc::new(dsr_service(backends, true))),
            (at("203.0.113.1"), Arc::new(dsr_service(backends, false))),
            (at("203.0.113.2"), Arc::new(restricted)),
        ]);
        assert!(rules.update(&services));
        assert_ne!(rules.ruleset().table, before.table);
    }
    assert!(rules.update(&initial));
    assert_eq!(rules.ruleset().table.script(), before.table.script());
    assert_eq!(rules.ruleset(), before);
}

/// The kernel remembers a client's mark in the map `sticky`. The client keeps its backend as long
/// as that map stays, the frontend's chain consults it, and the mark maps to the same backend.
#[test]
fn client_keeps_its_backend_while_other_backends_change() {
    let kept = "10.244.1.2:8080";
    let by_mark = "10.96.0.1 . tcp . 80 . 0x99a2ee4e : 10.244.1.2 . 8080";
    let with = |backends: &[&str]| Services::unit(at("10.96.0.1"), service(backends, Some(60)));
    let mut rules = ServiceRules::new(&with(&["10.244.0.9:8080", kept]), false);
    let mut before = table(&rules);
    // The Service scales up, replaces a backend, and scales down, which moves `kept` to slot 0.
    for backends in [
        &["10.244.0.9:8080", kept, "10.244.2.2:8080"][..],
        &["10.244.0.7:8080", kept, "10.244.2.2:8080"],
        &[kept],
    ] {
        assert!(rules.update(&with(backends)));
        let after = table(&rules);
        assert!(before.has("sticky_backends", by_mark) && after.has("sticky_backends", by_mark));
        assert_eq!(after.script().matches("map @sticky\n").count(), 1);
        let script = after.script_from(&before).expect("no other table");
        assert!(!script.contains("delete set"), "{script}");
        before = after;
    }
}

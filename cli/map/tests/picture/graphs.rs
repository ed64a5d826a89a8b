//! Example graphs.

use viaduct_map::Verdict::{Allowed, Audited, Denied, Unanswered};
use viaduct_map::{Graph, Link, Peer, Verdict};

pub(crate) const RULE: &str =
    "# Add to the ingress rules of data/isolate:\n- from:\n  - podSelector: {}\n";
const DNS: &str = "kube-system/kube-dns";

/// Adds a link between two peers, each `namespace/name` or an external name.
pub(crate) fn connect(graph: &mut Graph, from: &str, to: &str, port: u16, verdict: Verdict) {
    for id in [from, to] {
        if let Err(index) = graph.peers.binary_search_by_key(&id, |it| &it.id) {
            let (kind, namespace, name) = match id.split_once('/') {
                Some((namespace, name)) => ("Deployment", Some(namespace.into()), name),
                None => ("Domain", None, id),
            };
            graph.peers.insert(
                index,
                Peer {
                    id: id.into(),
                    kind: kind.into(),
                    namespace,
                    name: name.into(),
                },
            );
        }
    }
    let load = u32::try_from(graph.links.len() * 37 % 100 + 12).expect("a small number");
    graph.links.push(Link {
        from: from.into(),
        to: to.into(),
        protocol: if port == 53 { "udp" } else { "tcp" }.into(),
        port: Some(port),
        verdict,
        connections: load.into(),
        connections_per_s: f64::from(load) / 20.0,
        bytes_per_s: f64::from(load.pow(3)),
        round_trip_us: (port != 53 && matches!(verdict, Allowed | Audited))
            .then_some(u64::from(load) * 15),
        idle_s: 1,
        policies: Vec::from_iter((verdict >= Audited).then(|| "NetworkPolicy data/isolate".into())),
        allow_rule: (verdict >= Audited).then(|| RULE.into()),
    });
}

/// Returns eight workloads in three namespaces, a DNS server and an external server.
pub(crate) fn shop() -> Graph {
    let mut graph = Graph {
        period: "The last 24 hours on 3 nodes".into(),
        ..Graph::default()
    };
    for (from, to, port, verdict) in [
        ("web/frontend", "shop/cart", 8080, Allowed),
        ("web/frontend", "shop/catalog", 8080, Allowed),
        ("web/frontend", "shop/checkout", 8443, Allowed),
        ("web/frontend", "data/postgres", 5432, Denied),
        ("web/admin", "shop/catalog", 9090, Unanswered),
        ("shop/cart", "data/redis", 6379, Allowed),
        ("shop/catalog", "data/postgres", 5432, Allowed),
        ("shop/checkout", "data/postgres", 5432, Allowed),
        ("shop/checkout", "pay.example.com", 443, Allowed),
        ("shop/report", "data/postgres", 5432, Audited),
        ("shop/report", "pay.example.com", 443, Denied),
    ] {
        connect(&mut graph, from, to, port, verdict);
    }
    for client in [
        "web/frontend",
        "shop/cart",
        "shop/catalog",
        "shop/checkout",
        "shop/report",
    ] {
        connect(&mut graph, client, DNS, 53, Allowed);
    }
    graph
}

/// Returns namespaces with a tree of workloads each. All workloads call the DNS server.
pub(crate) fn cluster(namespaces: usize, workloads: usize) -> Graph {
    let mut graph = Graph::default();
    let name = |team: usize, app: usize| format!("team-{team}/app-{app}");
    for (team, app) in (0..namespaces).flat_map(|team| (0..workloads).map(move |app| (team, app))) {
        let own = name(team, app);
        let verdict = match (team * workloads + app) % 139 {
            13 => Denied,
            25 => Audited,
            _ => Allowed,
        };
        connect(&mut graph, &own, DNS, 53, Allowed);
        if app > 0 {
            connect(&mut graph, &name(team, (app - 1) / 3), &own, 8080, verdict);
        }
        if app % 8 == 5 && team > 0 {
            connect(
                &mut graph,
                &own,
                &name((app * 7919 + 11) % team, 0),
                443,
                verdict,
            );
        }
    }
    graph
}

pub(crate) const LONG_NAME: &str = "customer-notification-preferences-reconciler-eu-central-canary";

/// Returns one namespace of services that call each other. A quarter use a database, over few
/// connections. All workloads call the DNS server, and Prometheus scrapes them.
pub(crate) fn services(workloads: usize) -> Graph {
    const TEAMS: [&str; 8] = [
        "cart", "orders", "billing", "search", "stock", "users", "mail", "reviews",
    ];
    const ROLES: [&str; 5] = ["web", "api", "service", "worker", "cache"];
    let name = |n: usize| match n {
        0 => "shop/gateway".to_owned(),
        1 => "shop/postgres".to_owned(),
        9 => format!("shop/{LONG_NAME}"),
        _ if n < 40 => format!("shop/{}-{}", TEAMS[n % 8], ROLES[n / 8]),
        _ => format!("shop/{}-{}-{}", TEAMS[n % 8], ROLES[n / 8 % 5], n / 40),
    };
    let mut graph = Graph::default();
    for n in 0..workloads {
        let own = name(n);
        connect(&mut graph, &own, DNS, 53, Allowed);
        connect(&mut graph, "monitoring/prometheus", &own, 9090, Allowed);
        if n > 1 {
            let client = if n < 10 { 0 } else { n - 8 };
            connect(&mut graph, &name(client), &own, 8080, Allowed);
        }
        if n > 10 && n % 2 == 0 {
            connect(
                &mut graph,
                &name(2 + n * 7919 % (n - 9)),
                &own,
                9000,
                Allowed,
            );
        }
        if n % 4 == 3 {
            connect(&mut graph, &own, &name(1), 5432, Allowed);
        }
    }
    for link in graph
        .links
        .iter_mut()
        .filter(|it| [&it.from, &it.to].contains(&&name(1)))
    {
        link.connections = 1;
    }
    connect(&mut graph, &name(26), "pay.example.com", 443, Allowed);
    connect(&mut graph, &name(6), &name(18), 8080, Denied);
    graph
}

/// Returns 1,000 workloads in one namespace, 3,000 external clients, and a scan of all workloads.
pub(crate) fn flood() -> Graph {
    let mut graph = cluster(1, 1000);
    for n in 0..3000 {
        connect(
            &mut graph,
            &format!("2001:db8::{n}"),
            "team-0/app-0",
            443,
            Allowed,
        );
        connect(
            &mut graph,
            "team-0/scanner",
            &format!("team-0/app-{}", n % 1000),
            1000 + n,
            Denied,
        );
    }
    graph
}

pub(crate) const HOSTILE: &str =
    "<img src=x onerror=alert(1)></svg>]]>&lt;\"\\N\0\n\u{202e}\u{ffff}\\";
/// [`HOSTILE`] as a reader sees it.
pub(crate) const HOSTILE_SHOWN: &str =
    r#"<img src=x onerror=alert(1)></svg>]]>&lt;"\N\u{0}\n\u{202e}\u{ffff}\"#;

/// Returns a graph with [`HOSTILE`] in every text field.
pub(crate) fn hostile() -> Graph {
    let text = || HOSTILE.to_owned();
    let mut graph = Graph {
        period: text(),
        warnings: vec![text()],
        ..Graph::default()
    };
    connect(&mut graph, HOSTILE, "other", 1, Denied);
    for peer in &mut graph.peers {
        (peer.kind, peer.namespace, peer.name) = (text(), Some(text()), text());
    }
    let link = &mut graph.links[0];
    (link.protocol, link.policies, link.allow_rule) = (text(), vec![text()], Some(text()));
    graph
}

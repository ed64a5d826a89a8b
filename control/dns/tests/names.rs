//! Tests each kind of name in the Kubernetes DNS specification 1.1.0, and names that the
//! specification does not cover.

mod common;

use std::net::IpAddr;
use std::sync::{Arc, LazyLock};

use common::{SHOP, cluster};
use proptest::prelude::*;
use viaduct_dns::{ClusterAnswer, ClusterRecords, Name, Query, Record, RecordType, answer};
use viaduct_model::Cluster;

fn load_cluster(manifests: &str) -> Arc<Cluster> {
    let (_folder, state) = cluster(manifests);
    let state = state.borrow();
    Arc::clone(&state.cluster)
}

fn names(cluster: &Arc<Cluster>) -> ClusterRecords {
    let server = IpAddr::from([169, 254, 20, 10]);
    let zone = Name::from_ascii("cluster.local.").expect("a name");
    let mut names = ClusterRecords::new(zone, vec![server]);
    names.update(cluster);
    names
}

fn resolve(names: &ClusterRecords, name: &str, kind: RecordType) -> ClusterAnswer {
    let name = Name::from_ascii(name).expect("a name");
    answer(names, &Query::query(name, kind))
}

/// Resolves `name` and returns the data of the answer records as sorted strings. If the result is
/// neither an answer nor an alias, returns the name of the result's enum variant instead.
fn record_data(names: &ClusterRecords, name: &str, kind: RecordType) -> Vec<String> {
    let data = |all: &[Record]| {
        let mut all: Vec<_> = all.iter().map(|it| it.data.to_string()).collect();
        all.sort();
        all
    };
    match resolve(names, name, kind) {
        ClusterAnswer::Found { answers, .. } => data(&answers),
        ClusterAnswer::Alias(record, _) => data(&[*record]),
        other => vec![format!("{other:?}")],
    }
}

#[test]
fn each_kind_of_name_has_its_records() {
    use RecordType::{A, AAAA, NS, PTR, SRV, TXT};
    let names = names(&load_cluster(SHOP));
    let web = "web.shop.svc.cluster.local.";
    let db = "db.shop.svc.cluster.local.";
    let cases: &[(&str, RecordType, &[&str])] = &[
        ("dns-version.cluster.local.", TXT, &["1.1.0"]),
        ("cluster.local.", NS, &["ns.dns.cluster.local."]),
        ("ns.dns.cluster.local.", A, &["169.254.20.10"]),
        // 2.3: a Service with a ClusterIP.
        (web, A, &["10.96.0.10"]),
        (web, AAAA, &["fd00:96::10"]),
        (
            "_http._tcp.web.shop.svc.cluster.local.",
            SRV,
            &["0 100 80 web.shop.svc.cluster.local."],
        ),
        (
            "_dns._udp.web.shop.svc.cluster.local.",
            SRV,
            &["0 100 53 web.shop.svc.cluster.local."],
        ),
        ("proxied.shop.svc.cluster.local.", A, &["10.96.0.12"]),
        ("10.0.96.10.in-addr.arpa.", PTR, &[web]),
        // 2.4: a headless Service.
        (db, A, &["10.244.1.1", "10.244.2.2", "10.244.3.3"]),
        (db, AAAA, &["fd00:244:1::1", "fd00:244:3::"]),
        ("db-0.db.shop.svc.cluster.local.", A, &["10.244.1.1"]),
        ("db-0.db.shop.svc.cluster.local.", AAAA, &["fd00:244:1::1"]),
        ("10-244-3-3.db.shop.svc.cluster.local.", A, &["10.244.3.3"]),
        (
            "fd00-244-3--0.db.shop.svc.cluster.local.",
            AAAA,
            &["fd00:244:3::"],
        ),
        (
            "_sql._tcp.db.shop.svc.cluster.local.",
            SRV,
            &[
                "0 100 5432 10-244-3-3.db.shop.svc.cluster.local.",
                "0 100 5432 db-0.db.shop.svc.cluster.local.",
                "0 100 5432 db-1.db.shop.svc.cluster.local.",
                "0 100 5432 fd00-244-3--0.db.shop.svc.cluster.local.",
            ],
        ),
        (
            "1.1.244.10.in-addr.arpa.",
            PTR,
            &["db-0.db.shop.svc.cluster.local."],
        ),
        // 2.5: an ExternalName Service.
        ("mail.shop.svc.cluster.local.", A, &["mail.example.com."]),
        // 2.6: pods.
        ("10-244-9-9.shop.pod.cluster.local.", A, &["10.244.9.9"]),
        ("fd00--9.shop.pod.cluster.local.", AAAA, &["fd00::9"]),
    ];
    for (name, kind, expected) in cases {
        assert_eq!(record_data(&names, name, *kind), *expected, "{name} {kind}");
    }
}

#[test]
fn reverse_lookups_work_for_both_families() {
    let names = names(&load_cluster(SHOP));
    for (address, name) in [
        ("10.96.0.10", "web.shop.svc.cluster.local."),
        ("fd00:96::10", "web.shop.svc.cluster.local."),
        ("fd00:244:1::1", "db-0.db.shop.svc.cluster.local."),
        ("10.244.1.9", "10-244-1-9.web.shop.svc.cluster.local."),
        ("10.244.4.4", "Elsewhere"),
    ] {
        let address: IpAddr = address.parse().expect("an address");
        let asked = Name::from(address).to_ascii();
        assert_eq!(
            record_data(&names, &asked, RecordType::PTR),
            [name],
            "{address}"
        );
    }
}

#[test]
fn the_ptr_record_of_a_headless_service_comes_first() {
    let names = names(&load_cluster(
        &[SHOP, include_str!("common/endpoints.yaml")].join("---\n"),
    ));
    let ClusterAnswer::Found { answers, .. } =
        resolve(&names, "1.1.244.10.in-addr.arpa.", RecordType::PTR)
    else {
        panic!("no records")
    };
    let found: Vec<_> = answers.iter().map(|it| it.data.to_string()).collect();
    assert_eq!(
        found,
        [
            "db-0.db.shop.svc.cluster.local.",
            "10-244-1-1.api.shop.svc.cluster.local."
        ]
    );
}

#[test]
fn a_hostname_and_subdomain_belong_to_their_namespace() {
    let objects = |namespace: &str, address: &str| {
        format!(
            "---\n{{apiVersion: v1, kind: Service, metadata: {{name: db, namespace: {namespace}}}, \
             spec: {{clusterIP: None}}}}\n---\n{{apiVersion: discovery.k8s.io/v1, \
             kind: EndpointSlice, metadata: {{name: db, namespace: {namespace}, \
             labels: {{kubernetes.io/service-name: db}}}}, addressType: IPv4, \
             endpoints: [{{addresses: [{address}], hostname: db-0}}]}}\n"
        )
    };
    let tenants = [("bank", "10.244.1.1"), ("shop", "10.244.1.2")];
    let each = tenants.map(|(namespace, address)| objects(namespace, address));
    let both = load_cluster(&each.concat());
    for first in [&each[0], &each[1], &each.concat()] {
        let mut names = names(&load_cluster(first));
        names.update(&both);
        for (namespace, address) in tenants {
            let name = format!("db-0.db.{namespace}.svc.cluster.local.");
            assert_eq!(record_data(&names, &name, RecordType::A), [address]);
        }
    }
}

/// The rivals' namespace sorts first.
#[test]
fn another_namespace_takes_no_name_or_ptr_record_of_a_service() {
    let holder = "{apiVersion: v1, kind: Service, metadata: {name: web, namespace: shop}, \
        spec: {clusterIP: 10.96.0.10}}\n---\n";
    let rivals = "{apiVersion: v1, kind: Service, metadata: {name: web, namespace: bank}, \
        spec: {type: ExternalName, externalName: web.example}}\n---\n\
        {apiVersion: v1, kind: Service, metadata: {name: shop, namespace: bank}, \
        spec: {clusterIP: None}}\n---\n\
        {apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, metadata: {name: shop, \
        namespace: bank, labels: {kubernetes.io/service-name: shop}}, addressType: IPv4, \
        endpoints: [{addresses: [10.96.0.10], hostname: web}]}\n---\n";
    let both = [holder, rivals].concat();
    let own = "web.shop.svc.cluster.local.";
    for first in [holder, rivals, &both] {
        let mut names = names(&load_cluster(first));
        names.update(&load_cluster(&both));
        for (name, kind, data) in [
            (own, RecordType::A, "10.96.0.10"),
            ("10.0.96.10.in-addr.arpa.", RecordType::PTR, own),
            ("web.bank.svc.cluster.local.", RecordType::A, "web.example."),
            (
                "web.shop.bank.svc.cluster.local.",
                RecordType::A,
                "10.96.0.10",
            ),
        ] {
            assert_eq!(record_data(&names, name, kind), [data], "{name}");
        }
    }
}

#[test]
fn nxdomain_is_distinguished_from_nodata() {
    let names = names(&load_cluster(SHOP));
    let missing = [
        "nobody.shop.svc.cluster.local.",
        "web.nowhere.svc.cluster.local.",
        "nowhere.svc.cluster.local.",
        "other.cluster.local.",
        "www.example.com.shop.svc.cluster.local.",
        "www.example.com.svc.cluster.local.",
        "www.example.com.cluster.local.",
        "_ftp._tcp.web.shop.svc.cluster.local.",
        "_http._udp.web.shop.svc.cluster.local.",
        "_._tcp.unnamed.shop.svc.cluster.local.",
        "_tcp.unnamed.shop.svc.cluster.local.",
        "db-9.db.shop.svc.cluster.local.",
        "idle.shop.svc.cluster.local.",
        "10-244-1.shop.pod.cluster.local.",
        "10-244-1-1.nowhere.pod.cluster.local.",
        "x.mail.shop.svc.cluster.local.",
    ];
    let others = [
        "cluster.local.",
        "svc.cluster.local.",
        "pod.cluster.local.",
        "shop.svc.cluster.local.",
        "empty.svc.cluster.local.",
        "empty.pod.cluster.local.",
        "_tcp.web.shop.svc.cluster.local.",
        "_http._tcp.web.shop.svc.cluster.local.",
        "web.shop.svc.cluster.local.",
        "db-0.db.shop.svc.cluster.local.",
        "10-244-1-1.shop.pod.cluster.local.",
        "10.0.96.10.in-addr.arpa.",
    ];
    for name in missing {
        assert_eq!(
            resolve(&names, name, RecordType::A),
            ClusterAnswer::Missing,
            "{name}"
        );
    }
    for name in others {
        assert_eq!(
            record_data(&names, name, RecordType::MX),
            Vec::<String>::new(),
            "{name}"
        );
    }
    for name in [
        "example.com.",
        "local.",
        "9.9.9.9.in-addr.arpa.",
        "10.in-addr.arpa.",
        ".",
    ] {
        assert_eq!(
            resolve(&names, name, RecordType::A),
            ClusterAnswer::Elsewhere,
            "{name}"
        );
    }
}

#[test]
fn answers_preserve_the_case_of_the_query() {
    let names = names(&load_cluster(SHOP));
    let query_name = "wEb.ShOp.sVc.ClUsTeR.lOcAl.";
    let ClusterAnswer::Found { answers, .. } = resolve(&names, query_name, RecordType::A) else {
        panic!("no records");
    };
    assert_eq!(answers[0].name.to_ascii(), query_name);
    assert_eq!(answers[0].ttl, 5);
}

#[test]
fn cluster_names_are_unavailable_before_the_first_update() {
    let zone = Name::from_ascii("cluster.local.").expect("a name");
    let names = ClusterRecords::new(zone, Vec::new());
    let web = "web.shop.svc.cluster.local.";
    assert_eq!(resolve(&names, web, RecordType::A), ClusterAnswer::NotYet);
    assert_eq!(
        resolve(&names, "example.com.", RecordType::A),
        ClusterAnswer::Elsewhere
    );
}

/// Returns a cluster with only the manifests that `chosen` selects.
fn cluster_subset(chosen: &[bool]) -> Arc<Cluster> {
    let documents = SHOP.split("---\n").zip(chosen);
    let chosen = documents
        .filter(|(_, chosen)| **chosen)
        .map(|(text, _)| text);
    load_cluster(&chosen.collect::<Vec<_>>().join("---\n"))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Checks that, after any sequence of cluster updates, the DNS records equal those of an index
    /// that is built from scratch.
    #[test]
    fn updates_end_where_a_new_start_does(steps in proptest::collection::vec(proptest::collection::vec(any::<bool>(), 16), 1..5)) {
        let mut updated = names(&load_cluster(SHOP));
        let kinds = [RecordType::A, RecordType::AAAA, RecordType::SRV, RecordType::PTR];
        for step in steps {
            let now = cluster_subset(&step);
            updated.update(&now);
            let new = names(&now);
            for name in [
                "web.shop.svc.cluster.local.", "db.shop.svc.cluster.local.", "db-0.db.shop.svc.cluster.local.",
                "_sql._tcp.db.shop.svc.cluster.local.", "shop.svc.cluster.local.", "10.0.96.10.in-addr.arpa.",
                "1.1.244.10.in-addr.arpa.", "idle.shop.svc.cluster.local.",
            ] {
                for kind in kinds {
                    prop_assert_eq!(resolve(&updated, name, kind), resolve(&new, name, kind), "{} {}", name, kind);
                }
            }
        }
    }

    /// Checks that resolving an arbitrary name never panics, and that names in the cluster zone are
    /// never forwarded upstream.
    #[test]
    fn any_labels_have_an_answer(labels in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 1..20), 0..6), kind in any::<u16>()) {
        static NAMES: LazyLock<ClusterRecords> = LazyLock::new(|| names(&load_cluster(SHOP)));
        let zone = Name::from_ascii("cluster.local.").expect("a name");
        let name = Name::from_labels(labels.iter().map(Vec::as_slice)).and_then(|it| it.append_domain(&zone));
        if let Ok(name) = name {
            let said = answer(&NAMES, &Query::query(name, RecordType::from(kind)));
            prop_assert!(!matches!(said, ClusterAnswer::Elsewhere | ClusterAnswer::NotYet), "{:?}", said);
        }
    }
}

//! Tests that damaged files and restarts neither remove isolation nor break allowed traffic.

use std::os::unix::fs::symlink;
use std::path::Path;

use super::*;

const SERVICE: &str = "{apiVersion: v1, kind: Service, metadata: {name: db, namespace: shop}, \
    spec: {selector: {app: db}, ports: [{port: 5432}]}}\n";

fn running() -> (Site, ClusterState) {
    let mut site = Site::new();
    site.prefixes = &["10.96.0.0/16"];
    site.write("shop.yaml", format!("{SERVICE}---\n{POLICY}"));
    let state = site.start();
    assert_eq!(
        (isolated(&state), problems(&state)),
        ("db".into(), String::new())
    );
    (site, state)
}

#[test]
fn lost_content_stays_in_effect_and_isolates_everything_after_a_reboot() {
    let damages: [fn(&Site); 5] = [
        |site| site.write("shop.yaml", [0_u8; 64]),
        |site| site.write("shop.yaml", "apiVersion: networking.k8s.io/v1\nki"),
        |site| site.write("shop.yaml", "apiVersion: networking.k8s.io/v1\nkind: Netw"),
        |site| {
            fs::remove_file(site.path("shop.yaml")).expect("removed");
            symlink("nowhere", site.path("shop.yaml")).expect("a link");
        },
        |site| fs::remove_dir_all(site.path("")).expect("removed"),
    ];
    for (index, damage) in damages.into_iter().enumerate() {
        let (mut site, good) = running();
        damage(&site);
        assert!(site.poll() | site.poll(), "{index}");
        assert!(!site.poll(), "{index}");
        for state in [site.state(), site.start(), site.start()] {
            assert_eq!(state.cluster, good.cluster, "{index}");
            assert_reports(&state, "stay in effect");
        }
        for state in [site.reboot(), site.start()] {
            assert_reports(&state, "all pods are isolated");
            let policies = state.cluster.cluster_policies.values();
            assert_eq!(
                policies.map(|it| it.egress.len()).sum::<usize>(),
                1,
                "{index}"
            );
        }
        fs::create_dir_all(site.path("")).expect("a directory");
        site.write("pods.yaml", PODS);
        site.write("shop.yaml", format!("{SERVICE}---\n{POLICY}"));
        assert!(site.poll() | site.poll());
        assert_eq!(site.state(), good, "{index}");
    }
}

#[test]
fn a_damaged_cache_is_not_taken_for_a_file_without_policies() {
    let (mut site, _) = running();
    site.write("shop.yaml", [0_u8; 64]);
    fs::write(site.cache().join("shop.yaml"), "{").expect("written");
    assert_eq!(isolated(&site.start()), "vault db web");
}

#[test]
fn a_broken_file_without_a_policy_isolates_nothing() {
    for text in [
        "{",
        "notes",
        "# No NetworkPolicy.\napiVersion: v1\nkind: Service\nspec: [",
    ] {
        let state = load(text);
        assert_reports(&state, "file.yaml:");
        assert_eq!(isolated(&state), "", "{text}");
    }
    // A file that appears later has never protected a pod.
    let (mut site, good) = running();
    assert_eq!(site.edit("core.json", [0_u8; 64]).cluster, good.cluster);
    assert_eq!(site.start().cluster, good.cluster);
}

#[test]
fn a_refused_pod_does_not_escape_its_policy() {
    let pod = "apiVersion: v1\nkind: Pod\nmetadata: {name: new, namespace: shop, labels: {app: db}}\n\
        status: {podIP: 10.0.0.9}\nspec: ";
    for spec in ["7", "{"] {
        assert_eq!(isolated(&load(format!("{pod}{spec}"))), "");
        assert_eq!(
            isolated(&load(format!("{POLICY}---\n{pod}{spec}"))),
            "db new"
        );
    }
}

#[test]
fn a_refused_backend_tls_policy_does_not_fall_back_to_plain_text() {
    let state = load(
        "{apiVersion: gateway.networking.k8s.io/v1, kind: BackendTLSPolicy, metadata: {name: tls}, \
         spec: {targetRefs: [{kind: Service, name: api}], validation: {caCertificateRefs: {name: ca}}}}",
    );
    assert_reports(&state, "spec.validation.caCertificateRefs: expected a list");
    let (_, policy) = state
        .cluster
        .web
        .gateways
        .policies
        .get_min()
        .expect("a replacement");
    assert!(
        policy
            .spec
            .target_refs
            .iter()
            .map(|it| &it.name)
            .eq(["api"])
    );
    assert_eq!(
        policy.spec.validation,
        viaduct_model::TlsValidation::default()
    );
}

#[test]
fn an_invalid_policy_does_not_keep_a_deleted_neighbour() {
    let (mut site, _) = running();
    let other = POLICY
        .replace("shop", "bank")
        .replace("name: db", "name: vault");
    let state = site.edit("shop.yaml", replaced(&other, "from:", "form:"));
    assert_eq!(isolated(&state), "vault");
    assert!(state.cluster.services.is_empty());
}

#[test]
fn a_renamed_file_leaves_no_gap_and_a_deleted_one_is_forgotten() {
    let (mut site, good) = running();
    fs::rename(site.path("shop.yaml"), site.path("z.yml")).expect("renamed");
    for _ in 0..3 {
        site.poll();
        assert_eq!(site.state(), good);
    }
    site.write("..data.yaml", "{");
    site.write("notes.txt", "{");
    let state = site.edit("zz.yaml", POLICY.replace("{app: db}", "{}"));
    assert_reports(&state, "zz.yaml:1: NetworkPolicy shop/db: also defined at ");
    assert_eq!((isolated(&state), state.problems.len()), ("db".into(), 0));
    fs::remove_file(site.path("z.yml")).expect("removed");
    assert!(site.poll());
    assert_eq!(isolated(&site.state()), "db web");
    assert!(!site.cache().join("z.yml").exists());
}

#[test]
fn a_file_that_is_renamed_and_broken_keeps_its_objects() {
    let mistaken = format!("{SERVICE}---\n{}", replaced(POLICY, "from:", "form:"));
    for content in ["\0\0\0", mistaken.as_str()] {
        for restarts in [false, true] {
            let (mut site, good) = running();
            fs::remove_file(site.path("shop.yaml")).expect("removed");
            if restarts {
                site.write("v2.yaml", content);
            } else {
                assert_eq!(site.edit("v2.yaml", content).cluster, good.cluster);
            }
            for state in [site.start(), site.start()] {
                assert_eq!(state.cluster, good.cluster);
                assert_reports(&state, "v2.yaml:");
            }
        }
    }
}

#[test]
fn a_subdirectory_is_skipped_unless_it_replaces_a_file() {
    let (mut site, good) = running();
    fs::create_dir(site.path("old.yaml")).expect("a directory");
    assert_eq!(site.reboot(), good);
    fs::remove_file(site.path("shop.yaml")).expect("removed");
    fs::create_dir(site.path("shop.yaml")).expect("a directory");
    let state = site.start();
    assert_eq!(state.cluster, good.cluster);
    assert_reports(&state, "shop.yaml: not a regular file");
}

#[test]
fn a_refused_pod_does_not_escape_an_admin_deny() {
    let state = load(
        "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: all, namespace: shop}, \
         spec: {ingress: [{}]}}\n---\n\
         {apiVersion: policy.networking.k8s.io/v1beta1, kind: ClusterNetworkPolicy, metadata: {name: x}, \
         spec: {tier: Admin, priority: 1, subject: {pods: {podSelector: {matchLabels: {app: new}}}}, \
         ingress: [{action: Deny, from: [{namespaces: {}}]}]}}\n---\n\
         {apiVersion: v1, kind: Pod, metadata: {name: new, namespace: shop, labels: {app: new}}, \
         spec: 7, status: {podIP: 10.0.0.9}}",
    );
    assert_eq!(isolated(&state), "new");
}

#[test]
fn secrets_are_not_cached() {
    let mut site = Site::new();
    let secret =
        "{apiVersion: v1, kind: Secret, metadata: {name: tls}, stringData: {tls.key: hunter2}}";
    site.write("tls.yaml", secret);
    assert_eq!(site.start().cluster.web.certificates.len(), 1);
    let cached = fs::read_to_string(site.cache().join("tls.yaml")).expect("an entry");
    assert!(
        !cached.contains("hunter2") && !cached.contains("104,117"),
        "{cached}"
    );
}

#[test]
fn version_1_of_the_cache_is_read() {
    let (mut site, good) = running();
    let fixture =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/compat/manifest-cache-v1.json");
    let fixture = fs::read(fixture).expect("the fixture");
    let files: serde_json::Map<_, _> = serde_json::from_slice(&fixture).expect("JSON");
    fs::remove_dir_all(site.path("")).expect("removed");
    fs::remove_dir_all(site.cache()).expect("removed");
    fs::create_dir(site.cache()).expect("a directory");
    for (name, content) in files {
        fs::write(site.cache().join(name), content.to_string()).expect("written");
    }
    // The fixture's release has no egress policies.
    site.apis = vec![OptionalApi::CiliumPolicies];
    assert_eq!(site.start().cluster, good.cluster);
}

#[test]
fn unknown_content_isolates_the_host_if_host_policies_are_on() {
    let mut site = Site::new();
    fs::create_dir(site.path("policies.yaml")).expect("a directory");
    let unreadable_file = site.start();
    fs::remove_dir_all(site.path("")).expect("removed");
    for state in [unreadable_file, site.reboot()] {
        let mut cluster = viaduct_model::Cluster::clone(&state.cluster);
        assert!(viaduct_policy::policies(&cluster, "a").host.is_none());
        cluster.cilium.hosts = Some(std::sync::Arc::default());
        let compiled = viaduct_policy::policies(&cluster, "a");
        let host = &compiled.host.as_ref().expect("host policies").enforced;
        assert!(host.ingress.is_some() && host.egress.is_some());
    }
}

#[test]
fn malformed_host_policy_is_refused_only_if_host_policies_are_on() {
    let good = "apiVersion: cilium.io/v2\nkind: CiliumClusterwideNetworkPolicy\n\
        metadata: {name: nodes}\nspec: {nodeSelector: {}, ingress: [{fromEntities: [cluster]}]}\n";
    for is_on in [true, false] {
        let mut site = Site::new();
        site.apis.extend(is_on.then_some(OptionalApi::HostPolicies));
        site.write("hosts.yaml", good);
        let before = site.start();
        let after = site.edit("hosts.yaml", replaced(good, "ingress", "ingres"));
        assert_eq!(after.cluster == before.cluster, is_on);
        assert_eq!(problems(&after).contains("hosts.yaml:4"), is_on);
    }
}

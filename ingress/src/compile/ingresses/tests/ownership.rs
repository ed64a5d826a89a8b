//! Checks that the first namespace keeps a host, against each way of claiming it.

use serde_json::{Value, json};
use viaduct_kubernetes::GatewayWriteTarget;

use super::{annotated, assert_outcomes, backend, cluster, created, ingress, outcome, with};
use crate::ProxyOptions;
use crate::compile::tests::options;
use crate::compile::{Compiled, TableCompiler};

const SHARE: &str = "viaduct/share-hosts";

/// An API server's objects, and one proxy.
struct Site {
    objects: Vec<Value>,
    compiler: TableCompiler,
    options: ProxyOptions,
}

impl Site {
    fn new(objects: &[Value]) -> Self {
        let mut options = options();
        options.behavior.extra_annotations = true;
        let mut site = Self {
            objects: objects.to_vec(),
            compiler: TableCompiler::default(),
            options,
        };
        site.settle();
        site
    }

    fn compile(&mut self) -> Compiled {
        self.compiler
            .compile(&cluster(&self.objects), &self.options)
    }

    /// Compiles and writes statuses until none is pending.
    fn settle(&mut self) -> Compiled {
        for _ in 0..10 {
            let compiled = self.compile();
            if compiled.pending_writes.is_empty() {
                return compiled;
            }
            self.write(&compiled);
        }
        panic!("the statuses keep changing: {:#?}", self.objects);
    }

    fn write(&mut self, compiled: &Compiled) {
        for ((kind, name), status) in &compiled.pending_writes {
            let mut all = self.objects.iter_mut();
            let object = all.find(|it| it["metadata"]["name"] == *name.name);
            let object = object.expect("an object");
            match kind {
                GatewayWriteTarget::Ingress => object["status"] = status.clone(),
                GatewayWriteTarget::IngressClass => {
                    object["metadata"]["annotations"] = status.clone();
                    let annotations = object["metadata"]["annotations"].as_object_mut();
                    annotations.expect("a map").retain(|_, it| !it.is_null());
                }
                _ => panic!("{kind:?}"),
            }
        }
    }

    fn restart(&mut self) -> Compiled {
        self.compiler = TableCompiler::default();
        self.settle()
    }
}

/// Returns an Ingress that affects requests for `www.a.test` in the given way.
fn claimant(name: &str, way: &str) -> Value {
    let nginx = |rule, key: &str, value| {
        let key = format!("nginx.ingress.kubernetes.io/{key}");
        annotated(ingress(name, &[rule]), &key, value)
    };
    let tls = |hosts| with(ingress(name, &[]), "tls", json!([{ "hosts": hosts }]));
    match way {
        "rule" => ingress(name, &["www.a.test/"]),
        "path" => ingress(name, &["www.a.test/login"]),
        "wildcard" => ingress(name, &["*.a.test/", "*.a.test/login"]),
        "hostless" => ingress(name, &["/login"]),
        "default" => with(ingress(name, &[]), "defaultBackend", backend()),
        "tls" => tls(["www.a.test"]),
        "tls wildcard" => tls(["*.a.test"]),
        "tls default" => with(tls(["*.a.test"]), "defaultBackend", backend()),
        "passthrough" => nginx("www.a.test/", "ssl-passthrough", "true"),
        "canary" => nginx("www.a.test/", "canary", "true"),
        "www" => nginx("a.test/", "from-to-www-redirect", "true"),
        "server-alias" => nginx("b.example/", "server-alias", "www.a.test"),
        "app-root" => nginx("www.a.test/app", "app-root", "/app"),
        _ => unreachable!("{way}"),
    }
}

/// Returns what the clients of `www.a.test` get.
fn observed(compiled: &Compiled) -> ([String; 3], bool) {
    let urls = [
        "www.a.test/",
        "www.a.test/login",
        "https://www.a.test/login",
    ];
    let is_stream = compiled.table.ports[&443].is_stream("www.a.test");
    (urls.map(|it| outcome(compiled, it, false)), is_stream)
}

#[test]
fn an_older_object_gains_nothing_by_a_later_claim() {
    let named = "rule,path,wildcard,tls,tls default,passthrough,www,app-root";
    let all = format!("{named},tls wildcard,canary,server-alias,hostless,default");
    let pairs = (named.split(',')).flat_map(|first| all.split(',').map(move |it| (first, it)));
    let catch_all = ["hostless", "default"];
    let unnamed = ["hostless", "default", "tls wildcard", "server-alias"];
    let more = catch_all
        .iter()
        .flat_map(|first| unnamed.map(|it| (*first, it)));
    for (first, second) in pairs.chain(more) {
        for (holder, rival) in [("shop/one", "bank/two"), ("bank/one", "shop/two")] {
            // The rival is added while the proxy runs, or while it is down.
            for is_running in [true, false] {
                let mut site = Site::new(&[created(claimant(holder, first), 2026)]);
                let expected = observed(&site.compile());
                site.objects.push(created(claimant(rival, second), 2020));
                if is_running {
                    assert_eq!(observed(&site.settle()), expected, "{first}, {second}");
                }
                assert_eq!(observed(&site.restart()), expected, "{first}, {second}");
                assert_eq!(observed(&site.restart()), expected, "{first}, {second}");
            }
        }
    }
}

#[test]
fn an_older_object_that_serves_no_host_has_no_effect_on_it() {
    for first in ["tls wildcard", "server-alias"] {
        for second in ["rule", "wildcard", "hostless", "default"] {
            let holder = created(claimant("shop/two", second), 2026);
            let expected = observed(&Site::new(std::slice::from_ref(&holder)).compile());
            let mut site = Site::new(&[created(claimant("bank/one", first), 2020)]);
            site.objects.push(holder);
            assert_eq!(observed(&site.settle()), expected, "{first}, {second}");
            assert_eq!(observed(&site.restart()), expected, "{first}, {second}");
        }
    }
}

#[test]
fn a_wildcard_under_tls_covers_the_hosts_that_its_namespace_may_use() {
    let guest = created(ingress("shop/two", &["www.a.test/"]), 2026);
    let mut site = Site::new(&[claimant("bank/one", "tls wildcard"), guest.clone()]);
    site.options.behavior.shared_hosts = [("*.a.test".to_owned(), vec!["bank".to_owned()])].into();
    assert_outcomes(&site.restart(), &[("www.a.test/", "308")]);

    let tls = json!([{ "hosts": ["*.a.test"] }]);
    let wildcard = with(claimant("bank/one", "wildcard"), "tls", tls);
    let wildcard = annotated(wildcard, SHARE, "shop");
    for (first, second, expected) in [(&wildcard, &guest, "308"), (&guest, &wildcard, "shop/two")] {
        let mut site = Site::new(std::slice::from_ref(first));
        site.objects.push(second.clone());
        assert_outcomes(&site.settle(), &[("www.a.test/", expected)]);
        assert_outcomes(&site.restart(), &[("www.a.test/", expected)]);
    }
}

#[test]
fn a_guest_takes_no_path_from_the_owner_of_a_host() {
    for (holder, rival) in [("shop/one", "bank/two"), ("bank/one", "shop/two")] {
        for year in [2020, 2027] {
            let owner = annotated(ingress(holder, &["a/", "a/login"]), SHARE, "*");
            let mut site = Site::new(&[created(owner, 2026)]);
            let guest = ingress(rival, &["a/", "A/login/", "a/blog"]);
            site.objects.push(created(guest, year));
            let cases = [("a/", holder), ("a/login", holder), ("a/blog", rival)];
            assert_outcomes(&site.settle(), &cases);
            assert_outcomes(&site.restart(), &cases);
        }
    }
}

#[test]
fn the_owner_or_the_operator_shares_a_host() {
    for (owned, granted) in [
        ("a.test/", "a.test"),
        ("*.test/", "*.test"),
        ("a.test/", "*"),
    ] {
        let owner = ingress("shop/one", &[owned]);
        let mut site = Site::new(std::slice::from_ref(&owner));
        // A guest cannot invite itself.
        let guest = annotated(ingress("bank/two", &["a.test/login"]), SHARE, "*");
        site.objects.push(guest);
        let compiled = site.settle();
        assert_outcomes(&compiled, &[("a.test/login", "shop/one")]);
        let [problem] = &compiled.problems[..] else {
            panic!("{:?}", compiled.problems);
        };
        assert_eq!(problem.object.name.to_string(), "bank/two");
        assert!(problem.cause.contains("namespace shop owns"), "{problem}");
        assert!(compiled.grants.shared_hosts["a.test"].contains("bank"));

        for (listed, expected) in [("blog, bank", "bank/two"), ("blog", "shop/one")] {
            site.objects[0]["metadata"]["annotations"][SHARE] = json!(listed);
            assert_outcomes(&site.restart(), &[("a.test/login", expected)]);
        }
        let namespaces = vec!["shop".to_owned(), "bank".to_owned()];
        site.options.behavior.shared_hosts = [(granted.to_owned(), namespaces)].into();
        assert_outcomes(&site.restart(), &[("a.test/login", "bank/two")]);
    }
}

#[test]
fn the_operator_takes_a_host_from_its_first_claimant() {
    let mut site = Site::new(&[ingress("bank/one", &["a/login"])]);
    site.objects.push(ingress("shop/two", &["a/"]));
    site.options.behavior.shared_hosts = [("a".to_owned(), vec!["shop".to_owned()])].into();
    assert_outcomes(&site.settle(), &[("a/login", "shop/two")]);
}

#[test]
fn a_host_stays_with_its_namespace_until_that_releases_it() {
    let mut site = Site::new(&[created(ingress("shop/one", &["a/"]), 2024)]);
    site.objects
        .push(created(ingress("bank/two", &["a/"]), 2020));
    site.settle();
    site.objects[0] = created(ingress("shop/three", &["a/"]), 2026);
    assert_outcomes(&site.settle(), &[("a/", "shop/three")]);
    assert_outcomes(&site.restart(), &[("a/", "shop/three")]);
    for class in ["others", "ours"] {
        site.objects[0]["spec"]["ingressClassName"] = json!(class);
        assert_outcomes(&site.restart(), &[("a/", "bank/two")]);
    }
}

#[test]
fn a_replica_that_sees_only_some_records_agrees() {
    let objects = [
        created(ingress("shop/one", &["a.test/"]), 2020),
        created(ingress("bank/two", &["*.test/"]), 2022),
    ];
    let mut site = Site::new(&[]);
    site.objects = objects.to_vec();
    // Only the older claim may be recorded at first.
    for name in ["one", "two"] {
        let compiled = site.compile();
        let pending = compiled.pending_writes.keys();
        assert_eq!(pending.map(|it| &*it.1.name).collect::<Vec<_>>(), [name]);
        site.write(&compiled);
        site.compiler = TableCompiler::default();
        let cases = [("a.test/", "shop/one"), ("b.test/", "bank/two")];
        assert_outcomes(&site.compile(), &cases);
    }
}

#[test]
fn namespaces_with_one_wildcard_under_tls_keep_their_hosts() {
    let tls = json!([{ "hosts": ["*.test"] }]);
    let mut site = Site::new(&[with(ingress("shop/one", &["a.test/"]), "tls", tls.clone())]);
    site.objects
        .push(with(ingress("bank/two", &["b.test/"]), "tls", tls));
    let cases = [
        ("https://a.test/", "shop/one"),
        ("https://b.test/", "bank/two"),
        ("b.test/", "308"),
    ];
    assert_outcomes(&site.settle(), &cases);
}

#[test]
fn the_status_has_the_addresses_of_the_proxy() {
    let service = json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": { "name": "viaduct-ingress", "namespace": "viaduct" },
        "spec": { "type": "LoadBalancer", "clusterIPs": ["10.96.0.9"], "ports": [{ "port": 80 }] },
        "status": { "loadBalancer": { "ingress": [{ "ip": "198.51.100.7" }] } },
    });
    let foreign = with(
        ingress("shop/two", &["b/"]),
        "ingressClassName",
        json!("others"),
    );
    let mut site = Site::new(&[ingress("shop/one", &["a/"]), foreign, service]);
    // Without the Service, the address stays.
    site.objects.pop();
    site.settle();
    let entries = &site.objects[0]["status"]["loadBalancer"]["ingress"];
    assert_eq!(entries.as_array().map(Vec::len), Some(1));
    assert_eq!(entries[0]["ip"], "198.51.100.7");
    // The digest is the start of the SHA-256 of the host.
    let record = "viaduct/HostClaim.1.ca978112ca1bbdcafac231b39a23dc4d";
    assert_eq!(entries[0]["ports"][0]["error"], record);
    assert!(site.objects[1]["status"].is_null());
}

#[test]
fn the_status_keeps_another_controllers_hostname() {
    let mut object = ingress("shop/one", &["a/"]);
    object["status"] = json!({ "loadBalancer": { "ingress": [{ "hostname": "lb.example" }] } });
    let site = Site::new(&[object]);
    let entry = &site.objects[0]["status"]["loadBalancer"]["ingress"][0];
    assert_eq!(entry["hostname"], "lb.example");
    assert!(entry["ports"].is_array());
}

fn recording_class() -> Value {
    json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "IngressClass",
        "metadata": { "name": "viaduct" }, "spec": { "controller": "viaduct/ingress" },
    })
}

#[test]
fn the_class_records_the_owners_until_the_status_has_an_address() {
    for address in [
        json!({ "ip": "198.51.100.7" }),
        json!({ "hostname": "lb.example" }),
    ] {
        let owner = created(ingress("shop/one", &["a/"]), 2026);
        let mut site = Site::new(&[recording_class(), owner]);
        site.objects
            .push(created(ingress("bank/two", &["a/"]), 2020));
        assert_outcomes(&site.restart(), &[("a/", "shop/one")]);
        assert!(site.objects.iter().all(|it| it["status"].is_null()));
        assert_eq!(
            site.objects[0]["metadata"]["annotations"]["viaduct/host-claims"],
            include_str!("../../../../../tests/compat/version-1.host-claims")
        );

        site.objects.push(json!({
            "apiVersion": "v1", "kind": "Service",
            "metadata": { "name": "viaduct-ingress", "namespace": "viaduct" },
            "status": { "loadBalancer": { "ingress": [address] } },
        }));
        // The proxy may stop after any write.
        for _ in 0..2 {
            let mut compiled = site.compile();
            let last = compiled.pending_writes.pop_last();
            compiled.pending_writes = last.into_iter().collect();
            site.write(&compiled);
            site.compiler = TableCompiler::default();
            assert_outcomes(&site.compile(), &[("a/", "shop/one")]);
        }
        assert_outcomes(&site.restart(), &[("a/", "shop/one")]);
        assert_eq!(site.objects[0]["metadata"]["annotations"], json!({}));
        let entry = &site.objects[1]["status"]["loadBalancer"]["ingress"][0];
        assert_eq!(
            (&entry["ip"], &entry["hostname"]),
            (&address["ip"], &address["hostname"])
        );
    }
}

#[test]
fn records_that_overflow_the_class_are_in_the_status() {
    let rules: Vec<_> = (0..2_000).map(|it| format!("h{it}/")).collect();
    let rules: Vec<_> = rules.iter().map(String::as_str).collect();
    let mut site = Site::new(&[
        recording_class(),
        created(ingress("bank/many", &rules), 2020),
        created(ingress("shop/one", &["a/"]), 2026),
    ]);
    assert!(site.objects[1]["status"].is_null());
    site.objects
        .push(created(ingress("bank/two", &["a/"]), 2020));
    assert_outcomes(&site.restart(), &[("a/", "shop/one")]);
}

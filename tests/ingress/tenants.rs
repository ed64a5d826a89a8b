//! Checks that a namespace can take neither another's hosts and ports, nor reach its backends.

use std::fs;
use std::io::Write;

use serde_json::{Value, json};

use super::annotations::{
    AUTH_HOST, MOCK, NEXT, WEB, annotated, expect, get, get_https, has_problem, start, start_python,
};
use super::restart::{restart, restart_under};
use super::{ingress, routes, server, service, site};
use crate::common::edge::{gateway, route};
use crate::common::{IngressSite, local_api_config, run_ok, wait_for};

/// Moves the objects of the namespace `shop` to `bank`.
fn in_bank(objects: &str) -> String {
    objects.replace("namespace: shop", "namespace: bank")
}

fn created(objects: &str, year: u32) -> String {
    let metadata = format!("metadata: {{creationTimestamp: '{year}-01-01T00:00:00Z', ");
    objects.replace("metadata: {", &metadata)
}

pub(super) fn configure(site: &IngressSite, old: &str, new: &str) {
    let file = site.directory().join("ingress.toml");
    let config = fs::read_to_string(&file).expect("a file");
    assert!(config.contains(old), "{config}");
    fs::write(file, config.replace(old, new)).expect("a file");
}

/// Returns the output of `viaduct check` with the proxy's configuration.
fn check(site: &IngressSite, options: &[&str]) -> String {
    let mut command = site.namespace.command(env!("CARGO_BIN_EXE_viaduct"));
    command.arg("check").args(options).arg("--config");
    let output = command.arg(site.directory().join("ingress.toml")).output();
    let output = output.expect("it runs");
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

#[test]
fn an_edited_manifest_takes_no_host_or_certificate() {
    let tls =
        |hosts: &str, secret: &str| format!("tls: [{{hosts: [{hosts}], secretName: {secret}}}]");
    let rules = [("a.test", "/", "web"), ("plain.test", "/", "web")];
    let own = created(&ingress("own", &rules, &tls("a.test", "own")), 2026);
    let rival = |rules: &[_], more: &str| in_bank(&created(&ingress("rival", rules, more), 2020));
    let services = service("web", &[WEB]) + &in_bank(&service("web", &[NEXT]));
    let mut site = site(&[WEB, NEXT], &services, "");
    let [trusted, _] = site.certificate("own", "a.test");
    site.certificate("other", "*.test");
    let secret = site.bed.manifests().join("other.json");
    let text = fs::read_to_string(secret).expect("a file");
    (site.bed).manifest("other.json", &text.replace("\"shop\"", "\"bank\""));
    site.bed.manifest("own.yaml", &own);
    site.bed
        .manifest("rival.yaml", &rival(&[("b.test", "/", "web")], ""));
    let login = |site: &IngressSite| {
        let url = "https://a.test/login";
        let options = [
            "--cacert",
            &trusted,
            "--connect-to",
            ":443:127.0.0.1:7443",
            url,
        ];
        site.curl(&options).unwrap_or_default().1
    };
    wait_for("the owner", || login(&site).contains(WEB));

    let rules = [("a.test", "/login", "web"), ("b.test", "/", "web")];
    let more = tls("a.test, '*.test'", "other").replace("}]", "}, {secretName: other}]");
    site.bed.manifest("rival.yaml", &rival(&rules, &more));
    wait_for("the refusal", || {
        has_problem(&site, "namespace shop owns the host \"a.test\"")
    });
    for _ in 0..2 {
        assert!(login(&site).contains(WEB));
        assert_eq!(server(&site, "plain.test", "/"), WEB);
        assert_eq!(server(&site, "b.test", "/"), 308);
        let log = restart(&mut site, None);
        assert!(log().contains("Ingress bank/rival"), "{}", log());
    }
    let report = check(&site, &[]);
    let grant = r#"add "a.test" = ["bank", "shop"] to `shared_hosts`"#;
    assert!(report.contains(grant), "{report}");
    let report = check(&site, &["--migrate"]);
    assert!(
        report.contains("\"a.test\": [\"bank\",\"shop\"]"),
        "{report}"
    );

    let shared = "metadata: {annotations: {viaduct/share-hosts: bank}, ";
    site.bed
        .manifest("own.yaml", &own.replace("metadata: {", shared));
    wait_for("the shared path", || {
        let routes = routes(&site).routes;
        routes.iter().any(|it| it.path == "/login")
    });
}

/// Returns the Ingress `NAME` of the namespace `NAME`, with a rule for `host`.
fn tenant(name: &str, year: u32, host: &str, more: &str) -> String {
    let object = created(&ingress(name, &[(host, "/", "web")], more), year);
    object.replace("namespace: shop", &format!("namespace: {name}"))
}

fn two_tenants() -> IngressSite {
    let services = service("web", &[WEB]) + &in_bank(&service("web", &[NEXT]));
    site(&[WEB, NEXT], &services, "")
}

#[test]
fn a_foreign_certificate_serves_a_host_only_with_consent() {
    let site = two_tenants();
    let [own, _] = site.certificate("own", "www.a.test");
    let [other, _] = site.certificate("other", "*.a.test");
    let text = fs::read_to_string(site.bed.manifests().join("other.json")).expect("a file");
    (site.bed).manifest("other.json", &text.replace("\"shop\"", "\"bank\""));
    let bank = |host: &str| {
        let tls = format!("tls: [{{hosts: ['{host}'], secretName: other}}]");
        (site.bed).manifest("bank.yaml", &tenant("bank", 2020, "b.a.test", &tls));
    };
    let shop = |guest: &str, more: &str| {
        let metadata = format!("metadata: {{annotations: {{viaduct/share-hosts: {guest}}}, ");
        let object = tenant("shop", 2026, "www.a.test", more);
        (site.bed).manifest("shop.yaml", &object.replace("metadata: {", &metadata));
    };
    let is_signed_by = |certificate: &str| {
        let route = ["--connect-to", ":443:127.0.0.1:7443", "https://www.a.test/"];
        let response = site.curl(&[&["--cacert", certificate], &route[..]].concat());
        response.is_some_and(|it| it.1.contains(WEB))
    };
    bank("*.a.test");
    wait_for("the wildcard", || {
        get_https(&site, "b.a.test", &[]).0 == 200
    });
    shop("blog", "");
    wait_for("plain HTTP", || server(&site, "www.a.test", "/") == WEB);
    assert_eq!(get_https(&site, "www.a.test", &[]).0, 0);
    assert!(has_problem(&site, "certificate and redirect do not apply"));
    shop("bank", "");
    wait_for("the shared certificate", || is_signed_by(&other));
    // The guest's Ingress is older, and names the host too.
    shop("bank", "tls: [{hosts: [www.a.test], secretName: own}]");
    bank("www.a.test");
    wait_for("the conflict", || {
        has_problem(&site, "a different certificate")
    });
    assert!(is_signed_by(&own));
}

/// Each start gets an empty `/run`.
#[test]
fn a_host_keeps_its_owner_through_a_reboot_and_a_typo() {
    let mut site = two_tenants();
    let runtime = format!("directory = \"{}/run\"", site.directory().display());
    configure(&site, &runtime, "");
    let state = site.directory().join("lib");
    fs::create_dir(&state).expect("a directory");
    let mounts = "mount -t tmpfs none /run && mount --bind \"$0\" /var/lib && exec \"$@\"";
    let state = state.to_str().expect("UTF-8");
    let reboot = |site: &mut IngressSite| {
        let _ = restart_under(site, &["unshare", "--mount", "sh", "-c", mounts, state]);
        server(site, "a.test", "/")
    };
    let shop = tenant("shop", 2026, "a.test", "");
    site.bed.manifest("shop.yaml", &shop);
    assert_eq!(reboot(&mut site), WEB);
    (site.bed).manifest("bank.yaml", &tenant("bank", 2020, "a.test", ""));
    assert_eq!(reboot(&mut site), WEB);
    for typo in [shop.replace("80", "eighty"), shop.replace("}}}}]}", "")] {
        site.bed.manifest("shop.yaml", &typo);
        assert_eq!(reboot(&mut site), 404, "{typo}");
    }
    site.bed.manifest("shop.yaml", &shop);
    assert_eq!(reboot(&mut site), WEB);
    site.bed.remove_manifest("shop.yaml");
    assert_eq!(reboot(&mut site), NEXT);
}

#[test]
fn the_api_server_remembers_the_owner_of_a_host() {
    let mut site = site(&[], "", "");
    let object = |namespace: &str, year: u32, host: &str| {
        let backend = json!({ "service": { "name": "web", "port": { "number": 80 } } });
        let path = json!({ "path": "/", "pathType": "Prefix", "backend": backend });
        json!({
            "metadata": {
                "name": namespace, "namespace": namespace, "uid": namespace,
                "creationTimestamp": format!("{year}-01-01T00:00:00Z"),
            },
            "spec": {
                "ingressClassName": "viaduct", "rules": [{ "host": host, "http": { "paths": [path] } }],
            },
        })
    };
    let mut api = site.namespace.api_server(&json!({
        "ingressclasses": [{
            "metadata": { "name": "viaduct" }, "spec": { "controller": "viaduct/ingress" },
        }],
        "ingresses": [object("shop", 2026, "a.test"), object("bank", 2020, "b.test")],
    }));
    let manifests = format!(
        "[kubernetes]\nmanifests = \"{}\"\n",
        site.bed.manifests().display()
    );
    configure(&site, &manifests, &local_api_config(&site.directory()));
    configure(&site, "[ingress]", "[ingress]\ngateway_api = false");
    let _ = restart(&mut site, None);
    let get = |path: &str| {
        let url = format!("http://127.0.0.1:6443/apis/networking.k8s.io/v1/{path}");
        site.curl(&[&url]).expect("an object").1
    };
    wait_for("the record", || {
        get("ingressclasses/viaduct").contains("shop viaduct/HostClaim")
    });
    // Without an address, an entry would make the Ingress look healthy.
    assert!(!get("namespaces/shop/ingresses/shop").contains("loadBalancer"));
    // No running proxy sees the edit.
    site.ingress.signal("-STOP");
    api.apply(&json!({ "ingresses": [object("bank", 2020, "a.test")] }));
    let _ = restart(&mut site, None);
    let served: Vec<_> = routes(&site)
        .routes
        .into_iter()
        .map(|it| it.ingress)
        .collect();
    assert_eq!(served, ["shop/shop"]);
    let is_refusal = |it: &Value| it["note"].to_string().contains("namespace shop owns");
    assert_eq!(api.await_event(is_refusal)["regarding"]["name"], "bank");
}

#[test]
fn an_edited_gateway_takes_no_port() {
    let objects = |port: u16, server: &str, year: u32| {
        let listener = format!("{{name: http, port: {port}, protocol: HTTP}}");
        let rule = "  - backendRefs: [{name: web, port: 80}]\n";
        let all = gateway(&listener) + &route("HTTPRoute", "web", "", rule);
        let (_class, all) = all.split_once("---\n").expect("a class");
        created(all, year) + &service("web", &[server])
    };
    let all = gateway("");
    let (class, _) = all.split_once("---\n").expect("a class");
    let mut site = site(&[WEB, NEXT], class, "");
    site.bed.manifest("shop.yaml", &objects(8080, WEB, 2026));
    site.bed
        .manifest("bank.yaml", &in_bank(&objects(8081, NEXT, 2020)));
    let serves = |site: &IngressSite| {
        let response = site.curl(&["http://127.0.0.1:8080/"]);
        response.is_some_and(|it| it.1.contains(WEB))
    };
    wait_for("the first Gateway", || serves(&site));
    site.bed
        .manifest("bank.yaml", &in_bank(&objects(8080, NEXT, 2020)));
    for _ in 0..2 {
        wait_for("the refusal", || has_problem(&site, "already in use"));
        wait_for("the first Gateway", || serves(&site));
        let _ = restart(&mut site, None);
    }
}

/// All addresses are local to the test's namespace, where one server listens on all of them.
#[test]
fn an_auth_url_reaches_another_namespace_only_with_consent() {
    let cases = [
        ("outside", AUTH_HOST),
        ("own", "198.51.100.2"),
        ("foreign", "198.51.100.3"),
        ("service", "198.51.100.4"),
        ("node", "198.51.100.5"),
        ("pod", "10.244.9.9"),
        ("loopback", "127.0.0.1"),
        ("mapped", "::ffff:127.0.0.1"),
    ];
    let mut hosts = tempfile::NamedTempFile::new().expect("a file");
    let mut objects = cases
        .map(|(name, address)| {
            writeln!(hosts, "{address} {name}.test").expect("a file");
            let literal = if address.contains(':') {
                format!("[{address}]")
            } else {
                address.to_owned()
            };
            annotated(name, &format!("auth-url=http://{name}.test:9001/"))
                + &annotated(
                    &format!("{name}.ip"),
                    &format!("auth-url=http://{literal}:9001/"),
                )
        })
        .to_vec();
    let login = |address| service("login", &[address]).replace("9000", "9001");
    objects.push(login("198.51.100.2"));
    objects.push(
        "{apiVersion: v1, kind: Node, metadata: {name: b}, spec: {}, \
         status: {addresses: [{type: InternalIP, address: 198.51.100.5}]}}\n---\n"
            .to_owned(),
    );
    let mut site = start(&objects);
    let foreign =
        in_bank(&login("198.51.100.3")).replace("spec: {", "spec: {clusterIP: 198.51.100.4, ");
    site.bed.manifest("bank.yaml", &foreign);
    (site.namespace).run("ip route add local 10.244.9.9 dev lo");
    start_python(&mut site, MOCK);
    let mut assert_reach = |key: &str, objects: &str, reachable: &str| {
        site.bed.manifest("bank.yaml", objects);
        configure(&site, "[ingress]", &format!("[ingress]\n{key}"));
        let _ = restart(&mut site, Some(hosts.path()));
        wait_for("the report", || has_problem(&site, "resolves to"));
        let problems = routes(&site).problems;
        for (name, _) in cases {
            for host in [name.to_owned(), format!("{name}.ip")] {
                let status = if reachable.contains(name) { 200 } else { 500 };
                expect(
                    &site,
                    &[(&format!("{host}/"), &["-Htoken:good"], status, "")],
                );
                let object = format!("Ingress shop/{host}");
                let is_reported = problems.iter().any(|it| it.object == object);
                assert_eq!(is_reported, status == 500, "{host}: {problems:?}");
            }
        }
        check(&site, &["--migrate"])
    };
    let report = assert_reach("", &foreign, "outside own");
    assert!(
        report.contains("authServices: [\"198.51.100.4\""),
        "{report}"
    );
    let consent = "{name: login, annotations: {viaduct/auth-clients: 'blog, shop'},";
    let consenting = foreign.replace("{name: login,", consent);
    assert_reach("", &consenting, "outside own foreign service");
    let key = "auth_services = ['bank/login', '198.51.100.5', '127.0.0.0/8']";
    assert_reach(key, &foreign, "outside own foreign service node");
}

/// The proxy's own address is in the allowlist.
#[test]
fn an_auth_url_through_the_proxy_passes_no_foreign_allowlist() {
    let url = |host: &str| format!("auth-url=http://{host}:7080/");
    let private = |host: &str| annotated(host, "allowlist-source-range=192.0.2.1");
    let mut site = start(&[
        annotated("a", &url("own.test")),
        annotated("b", &url("private.test")),
        annotated("c", &url("public.test")),
        private("own.test"),
        in_bank(
            &(private("private.test") + &annotated("public.test", "") + &service("web", &[NEXT])),
        ),
    ]);
    run_ok(
        site.namespace
            .command("ip")
            .args(["address", "add", "192.0.2.1/32", "dev", "lo"]),
    );
    let hosts = site.directory().join("hosts");
    fs::write(&hosts, "192.0.2.1 own.test private.test public.test\n").expect("a file");
    let _ = restart(&mut site, Some(&hosts));
    assert_eq!(
        ["a/", "b/", "c/"].map(|it| get(&site, it, &[]).0),
        [200, 403, 200]
    );
}

#[test]
fn the_proxy_leaves_the_reports_on_policies_to_the_agent() {
    let objects = "{apiVersion: cilium.io/v2, kind: CiliumEgressGatewayPolicy, metadata: {name: out}}\n---\n\
        {apiVersion: v1, kind: Endpoints, metadata: {name: old, namespace: shop}}\n";
    let site = site(&[], objects, "");
    let problems = routes(&site).source_problems;
    assert!(
        matches!(&problems[..], [it] if it.contains("Endpoints shop/old")),
        "{problems:?}"
    );
}

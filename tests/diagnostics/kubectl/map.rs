//! Tests of `map` and `policy generate` on real traffic.

use std::fs;
use std::net::UdpSocket;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::KubectlRig;
use crate::common::{Pod, Process, address_echo_server, decode, probe_addresses, wait_for};

/// The ClusterIPs of `cart`, `db` and the API server.
const SERVICES: [&str; 3] = ["10.96.0.3", "10.96.0.4", "10.96.0.1"];

/// `web` and `cart` are on the first node; `db`, `report` and the API server on the second.
struct Shop(KubectlRig);

impl Shop {
    fn new(keys: &str) -> Self {
        let shop = Self(KubectlRig::new([&["web", "cart"], &["db", "report"]], keys));
        shop.0.write_world(Vec::new(), &json!([]), &json!({}));
        fs::write(shop.0.file("objects"), "[]").expect("a file");
        let [web, _, db, _] = shop.pods();
        web.namespace.await_ping(&db.v4());
        let objects = shop.backends().into_iter().zip(SERVICES).map(|((namespace, name, backend), ip)| {
            format!(
                "---\n{{apiVersion: v1, kind: Service, metadata: {{name: {name}, namespace: {namespace}}},\n \
                 spec: {{clusterIP: {ip}, ports: [{{port: 80}}]}}}}\n\
                 ---\n{{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, addressType: IPv4,\n \
                 metadata: {{name: {name}, namespace: {namespace}, labels: {{kubernetes.io/service-name: {name}}}}},\n \
                 ports: [{{port: 8080}}], endpoints: [{{addresses: [{backend}]}}]}}\n"
            )
        });
        shop.0
            .bed
            .manifest("services.yaml", &objects.collect::<String>());
        shop.release(1);
        shop
    }

    fn pods(&self) -> [&Pod; 4] {
        [0, 1, 2, 3].map(|n| &self.0.pods[n / 2][n % 2])
    }

    fn backends(&self) -> [(&str, &str, String); 3] {
        let [_, cart, db, _] = self.pods();
        [
            ("shop", "cart", cart.v4()),
            ("data", "db", db.v4()),
            ("default", "kubernetes", "192.0.2.2".into()),
        ]
    }

    /// Gives the pods the names and labels of a release.
    fn release(&self, n: u8) {
        let metadata = [
            format!(
                "shop, name: web-h{n}-x2x4z, labels: {{app: web, pod-template-hash: h{n}, version: v{n}}}"
            ),
            format!(
                "shop, name: cart-x2x4{n}, labels: {{app: 'no', pod-template-generation: '{n}'}}"
            ),
            "data, name: db-0, labels: {app: db, statefulset.kubernetes.io/pod-name: db-0}"
                .to_owned(),
            format!("shop, name: report-2999900{n}-x2x4z, labels: {{job-name: report-2999900{n}}}"),
        ];
        let objects =
            metadata
                .iter()
                .zip(self.pods())
                .enumerate()
                .map(|(index, (metadata, pod))| {
                    format!(
                        "---\n{{apiVersion: v1, kind: Pod, metadata: {{namespace: {metadata}}},\n \
                 spec: {{nodeName: {}}}, status: {{podIPs: [{{ip: {}}}, {{ip: '{}'}}]}}}}\n",
                        self.0.agents[index / 2].name,
                        pod.v4(),
                        pod.v6()
                    )
                });
        self.0
            .bed
            .manifest("pods.yaml", &objects.collect::<String>());
        for agent in &self.0.agents {
            wait_for("the pods", || {
                agent
                    .command(&format!("policy why web-h{n}-x2x4z db-0 1"))
                    .0
            });
        }
    }

    /// Waits until the map has exactly these TCP and UDP links, and returns them.
    fn expect(&self, filter: &str, expected: &[&str]) -> Vec<Value> {
        let deadline = Instant::now() + Duration::from_secs(40);
        loop {
            let output = self
                .0
                .command(&format!("map --output json {filter}"))
                .output()
                .expect("it runs");
            assert!(output.status.success(), "{output:?}");
            let map: Value = serde_json::from_slice(&output.stdout).expect("JSON");
            let mut links = map["links"].as_array().expect("a list").clone();
            links.retain(|it| it["port"].is_u64());
            let rows = links.iter().map(|it| {
                let fields = ["from", "to", "port", "verdict", "connections"];
                fields
                    .map(|name| it[name].to_string())
                    .join(" ")
                    .replace('"', "")
            });
            let rows = rows.collect::<Vec<_>>();
            if rows.len() == expected.len()
                && rows.iter().zip(expected).all(|(a, b)| a.starts_with(b))
            {
                return links;
            }
            assert!(
                Instant::now() < deadline,
                "{rows:#?}\n{}",
                self.0.agents[0].query("history 600")
            );
        }
    }

    /// Starts `map`. Also returns a function that fetches the page's data.
    fn serve_page(&self) -> (Process, impl Fn() -> String) {
        let mut plugin = Process::start(self.0.command("map"));
        let line = plugin.line();
        let url = line
            .split(' ')
            .find(|it| it.starts_with("http://127.0.0.1:"));
        let curl = format!("curl --silent --fail --noproxy * {}view", url.expect(&line));
        (plugin, move || self.0.admin.run(&curl))
    }

    fn generate(&self, flags: &str) -> String {
        let texts = ["shop", "data"].map(|namespace| {
            let output = self
                .0
                .command(&format!("policy generate -n {namespace} {flags}"))
                .output()
                .expect("it runs");
            assert!(output.status.success(), "{output:?}");
            String::from_utf8(output.stdout).expect("text")
        });
        texts.join("---\n")
    }
}

fn connects(from: &Pod, to: &str, port: u16) -> bool {
    probe_addresses(&from.namespace, to, port).is_some()
}

fn all_connect(shop: &Shop) -> bool {
    let [web, _, db, report] = shop.pods();
    SERVICES.iter().all(|it| connects(web, it, 80)) && connects(report, &db.v6(), 8080)
}

fn map_generate_and_enforce(mut shop: Shop) {
    let [web, cart, db, report] = shop.pods();
    let hosts = [
        &web.namespace,
        &cart.namespace,
        &db.namespace,
        &shop.0.nodes[1].namespace,
    ];
    let _servers = hosts.map(address_echo_server);
    assert!((0..3).all(|_| all_connect(&shop)));
    assert!(!connects(cart, &db.v4(), 81));
    let socket = report
        .namespace
        .enter(|| UdpSocket::bind("0.0.0.0:0"))
        .expect("a socket");
    socket.send_to(b"lost", (web.v4(), 8125)).expect("sent");
    let expected = [
        "CronJob/shop/report Deployment/shop/web 8125 unanswered 1",
        "CronJob/shop/report StatefulSet/data/db 8080 allowed 3",
        "DaemonSet/shop/cart StatefulSet/data/db 81 unanswered 1",
        "Deployment/shop/web DaemonSet/shop/cart 8080 allowed 3",
        "Deployment/shop/web Node/kube-apiserver 8080 allowed 3",
        "Deployment/shop/web StatefulSet/data/db 8080 allowed 3",
    ];
    let links = shop.expect("", &expected);
    for field in ["round_trip_us", "bytes_per_s", "connections_per_s"] {
        assert!(links[1][field].as_f64() > Some(0.0), "{field}");
    }

    let file = shop.0.file(&format!("{}.history", shop.0.agents[1].name));
    let records = shop.0.agents[1].query("history 600")["records"]
        .as_array()
        .map(Vec::len);
    shop.0.agents[0].stop();
    wait_for("a running agent to persist its history", || {
        fs::read_to_string(&file).is_ok_and(|it| {
            decode::<Value>(&it)["history"]["records"]
                .as_array()
                .map(Vec::len)
                >= records
        })
    });
    shop.0.agents[1].kill();
    let (code, text) = shop.0.call("policy generate -n shop");
    assert!(code == Some(1) && text.contains("No data from"), "{text}");
    for agent in &mut shop.0.agents {
        agent.start();
    }
    // A crash can lose the latest counts.
    shop.expect("", &expected.map(|it| &it[..it.len() - 1]));
    audit_and_enforce(&shop);
}

fn audit_and_enforce(shop: &Shop) {
    let [audit, enforced] = ["", "--enforce"].map(|it| shop.generate(it));
    assert!(
        !enforced.contains("port: 81}")
            && enforced.contains("{port: 8125, protocol: UDP}")
            && !enforced.contains("10.244."),
        "{enforced}"
    );
    shop.0.bed.manifest("policies.yaml", &audit);
    let [web, cart, db, report] = shop.pods();
    wait_for("an audited connection", || {
        assert!(connects(cart, &db.v4(), 8080) && all_connect(shop));
        shop.0
            .agents
            .iter()
            .all(|it| it.command("map -o json").1.contains("\"audited\""))
    });
    shop.expect(
        "--verdict audited",
        &["DaemonSet/shop/cart StatefulSet/data/db 8080"],
    );

    shop.release(2);
    shop.0.bed.manifest("policies.yaml", &enforced);
    for (agent, from, to) in [(0, cart, db), (1, report, web)] {
        wait_for("a denial", || {
            !connects(from, &to.v4(), 8080)
                && !shop.0.agents[agent].flows("--verdict denied").is_empty()
        });
    }
    assert!(all_connect(shop));
    let denied = [
        "CronJob/shop/report Deployment/shop/web 8080",
        "DaemonSet/shop/cart StatefulSet/data/db 8080",
    ];
    let link = shop.expect("--verdict denied", &denied).remove(1);
    assert!(
        link["policies"].to_string().contains("shop/generated-cart"),
        "{link}"
    );
    // Each suggested rule follows a comment.
    let rules = link["allow_rule"]
        .as_str()
        .expect("a rule")
        .split('#')
        .skip(1);
    let policies = rules.zip(["shop", "data"]).map(|(rule, namespace)| {
        format!(
            "---\napiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\n\
             metadata: {{name: more, namespace: {namespace}}}\nspec:\n  podSelector: {{}}\n#{rule}"
        )
    });
    shop.0
        .bed
        .manifest("more.yaml", &policies.collect::<String>());
    wait_for("the suggested rules to work", || {
        connects(cart, &db.v4(), 8080)
    });
    assert!(shop.generate("").contains("back to audit mode"));
    shop.0.bed.remove_manifest("pods.yaml");
    wait_for("a warning", || {
        shop.generate("").contains("have no pod now")
    });
}

#[test]
fn traffic_becomes_a_map_and_policies() {
    let shop = Shop::new("services = true\npolicies = true\n");
    wait_for("the Services", || {
        shop.0.nodes[0]
            .namespace
            .run("nft list ruleset")
            .contains(SERVICES[0])
    });
    map_generate_and_enforce(shop);
}

#[test]
fn traffic_becomes_a_map_and_policies_beside_another_proxy() {
    let shop = Shop::new("policies = true\n");
    let node = &shop.0.nodes[0].namespace;
    node.run(
        "nft add table ip proxy { chain services { type nat hook prerouting priority dstnat; }; }",
    );
    for ((.., backend), ip) in shop.backends().iter().zip(SERVICES) {
        node.run(&format!(
            "nft add rule ip proxy services ip daddr {ip} tcp dport 80 dnat to {backend}:8080"
        ));
    }
    map_generate_and_enforce(shop);
}

#[test]
fn live_page_shows_new_traffic_and_missing_nodes() {
    let shop = Shop::new("policies = true\n");
    let other = KubectlRig::daemonset_pod("locked", "viaduct-3", &json!({ "running": {} }));
    shop.0.write_world(
        vec![other],
        &json!([]),
        &json!({ "viaduct-3": { "does": "forbid" } }),
    );
    let (code, text) = shop.0.call("map -o dot -n typo --hide absent");
    assert!(text.contains("Hidden: absent."), "{text}");
    assert!(text.contains("No peer is named absent"), "{text}");
    assert!(text.contains("in the namespace typo"), "{text}");
    assert!(code == Some(1) && text.contains("digraph"), "{text}");
    let (mut plugin, view) = shop.serve_page();
    wait_for("the warning", || {
        view().contains("No data from locked: Error")
    });
    let [_, cart, db, _] = shop.pods();
    connects(cart, &db.v4(), 5432);
    wait_for("the new connection", || view().contains("5432/tcp"));
    plugin.signal("-INT");
    assert!(plugin.finish().1.success());
}

#[test]
fn reopened_page_warns_of_old_data() {
    let shop = Shop::new("policies = true\n");
    let (_plugin, view) = shop.serve_page();
    let is_outdated = || view().contains("The map is out of date");
    assert!(!is_outdated());
    // Each request restarts the 30 seconds, and a refresh on a slow machine delays their start.
    assert!([38, 90].into_iter().any(|seconds| {
        std::thread::sleep(Duration::from_secs(seconds));
        is_outdated()
    }));
    wait_for("a refresh", || !is_outdated());
}

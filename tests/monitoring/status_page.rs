//! Tests the status page in a real browser, and its access restrictions.

use std::fmt::Write as _;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::common::devtools::Tab;
use crate::common::{
    self, Namespace, Node, Pod, TestAgent, Testbed, VtepAnnotation, run_ok, wait_for,
};

/// A malicious object name that makes the browser run a script unless the status page escapes the
/// name.
const XSS_NAME: &str = "<img src=x onerror=document.title=1>";

/// One node with three pods in the namespace `shop`, one of them isolated. The cluster also has
/// Services and an unreachable second node.
struct StatusPageCluster {
    // Fields drop in this order, because the agent's log is in the testbed's directory.
    agent: TestAgent,
    node: Node,
    pods: [Pod; 3],
    bed: Testbed,
}

impl StatusPageCluster {
    fn new() -> Self {
        let mut bed = Testbed::new();
        let node = bed.node(1, 1);
        let pods = [("web", 2), ("db", 3), ("app", 4)];
        let pods = pods.map(|(name, host)| bed.pod(&node, name, host));
        let nodes = [1, 2].map(|n| bed.dual_stack_node(n, VtepAnnotation::Viaduct));
        bed.manifest("nodes.yaml", &nodes.join("---\n"));
        bed.manifest("others.yaml", &objects(&bed, &pods));
        let [web, db, app] = &pods;
        let keys = "services = true\npolicies = true\n[status_page]\n";
        let agent = bed.service_agent_with(&node, &[web, db, app], keys);
        Self {
            agent,
            node,
            pods,
            bed,
        }
    }

    /// Returns by how many pixels the page overflows a window of this width.
    fn horizontal_overflow(&self, window: u32) -> u64 {
        let unshare = self.node.namespace.command("unshare");
        let mut tab = Tab::open(unshare, "http://127.0.0.1:7952/", window);
        tab.wait_for_text("shop/veth-app");
        let overflow = "(it => it.scrollWidth - it.clientWidth)(document.documentElement)";
        tab.evaluate(overflow).as_u64().expect("a number")
    }

    /// Loads the page in a browser on the node, and returns the browser's output.
    fn browser(&self, options: &[&str]) -> String {
        let home = self.bed.directory.path().join("home");
        let url = "http://127.0.0.1:7952/";
        self.node.namespace.browser(&home, options, url)
    }
}

fn objects(bed: &Testbed, pods: &[Pod]) -> String {
    let mut text = format!(
        "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {{name: closed, namespace: shop}}\n\
         spec: {{podSelector: {{matchLabels: {{app: veth-db}}}}, policyTypes: [Ingress]}}\n---\n\
         {{apiVersion: v1, kind: Service, metadata: {{name: web, namespace: shop}}, spec: {{clusterIPs: [10.96.0.10], ports: [{{port: 80}}]}}}}\n---\n\
         {{apiVersion: v1, kind: Service, metadata: {{name: '{XSS_NAME}', namespace: shop}}, spec: {{clusterIPs: [10.96.0.11], ports: [{{port: 80}}]}}}}\n---\n\
         apiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\n\
         metadata: {{name: web-x, namespace: shop, labels: {{kubernetes.io/service-name: web}}}}\nports: [{{port: 8080}}]\n\
         endpoints: [{{addresses: [{}], targetRef: {{kind: Pod, namespace: shop, name: veth-web}}}}]\n",
        pods[0].v4()
    );
    for pod in pods {
        let (name, node) = (&pod.interface, bed.node_name(pod.n));
        let _ = write!(
            text,
            "---\napiVersion: v1\nkind: Pod\nmetadata: {{name: {name}, namespace: shop, labels: {{app: {name}}}}}\n\
             spec: {{nodeName: {node}}}\nstatus: {{podIPs: [{{ip: {}}}, {{ip: '{}'}}]}}\n",
            pod.v4(),
            pod.v6()
        );
    }
    text
}

/// Returns the text of an HTML document, with tags replaced by single spaces.
fn text_content(document: &str) -> String {
    let parts = document
        .split('<')
        .map(|part| part.split_once('>').map_or(part, |(_, text)| text));
    parts
        .collect::<Vec<_>>()
        .join(" ")
        .split_whitespace()
        .collect::<Vec<_>>()
        .join(" ")
}

#[test]
fn page_shows_the_node_peers_pods_and_services() {
    let cluster = StatusPageCluster::new();
    let [web, db, app] = &cluster.pods;
    wait_for("the pods' network", || {
        app.namespace.ping(&web.v4(), 1, 56) == 1
    });
    web.namespace.run("ip address add 10.244.1.99/32 dev eth0");
    web.namespace
        .ping_with(&["-I", "10.244.1.99"], &db.v4(), 3, 56);
    let _local_ping = app
        .namespace
        .spawn(&format!("ping -q -i 0.05 {}", web.v4()));
    let _remote_ping = app.namespace.spawn("ping -q -i 0.05 10.244.2.9");
    let shows = || cluster.browser(&["--dump-dom", "--virtual-time-budget=10000"]);
    let wanted = [
        &format!("{} ready viaduct", cluster.agent.name),
        "1 other node, 1 with a problem",
        "routes cannot be used",
        "from it 0 bit/s, 0 packets/s to it ",
        "3 pods",
        "shop/veth-app sends ",
        "shop/veth-db selected by a policy",
        " % by ",
        // A drop reason.
        "spoofed",
        "shop/web 1 backend 10.96.0.10:80/tcp shop/veth-web",
        "1 shop/veth-app all none all 2 shop/veth-db all all all 3 shop/veth-web all none all",
        &cluster.bed.node_name(2),
    ];
    let mut document;
    // The browser takes seconds to start, and the agent may need as long to collect all this state.
    let until = Instant::now() + Duration::from_secs(120);
    loop {
        document = shows();
        let text = text_content(&document);
        let Some(missing) = wanted.iter().find(|it| !text.contains(**it)) else {
            break;
        };
        assert!(Instant::now() < until, "{missing}: {text}");
    }
    let escaped = XSS_NAME.replace('<', "&lt;").replace('>', "&gt;");
    assert!(
        document.contains(&format!("shop/{escaped}")) && !document.contains(XSS_NAME),
        "{document}"
    );
    assert_eq!(cluster.horizontal_overflow(400), 0, "it scrolls sideways");
    if let Ok(directory) = std::env::var("VIADUCT_SCREENSHOTS") {
        screenshots(&cluster, Path::new(&directory));
    }
}

/// Saves screenshots in two widths and both colour schemes, for manual review.
fn screenshots(cluster: &StatusPageCluster, directory: &Path) {
    for (width, height) in [(400, 2400), (1400, 1400)] {
        for (scheme, name) in [(0, "dark"), (1, "light")] {
            let file = directory.join(format!("{width}-{name}.png"));
            cluster.browser(&[
                "--virtual-time-budget=10000",
                "--hide-scrollbars",
                &format!("--window-size={width},{height}"),
                &format!("--blink-settings=preferredColorScheme={scheme}"),
                &format!("--screenshot={}", file.display()),
            ]);
        }
    }
}

/// Sends a request with this `Host` header to the status page, and returns the raw response.
fn raw_request(node: &Namespace, method: &str, path: &str, host: &str) -> String {
    let request = format!(
        "printf '{method} {path} HTTP/1.1\\r\\nHost: {host}\\r\\n\\r\\n' | socat -t 20 - TCP4:127.0.0.1:7952"
    );
    run_ok(node.command("sh").args(["-c", &request]))
}

#[test]
fn only_pages_of_this_host_read_it_and_nothing_else_runs_there() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let setup = common::AgentSetup {
        more: "[status_page]\n",
        ..common::AgentSetup::default()
    };
    let agent = bed.agent_with(&node, &[], &[], &setup);
    wait_for("the page", || {
        node.namespace.run("ss -Hltn").contains(":7952")
    });
    let request = |method, path, host| raw_request(&node.namespace, method, path, host);
    let page = request("GET", "/", "localhost:7952");
    assert!(page.starts_with("HTTP/1.1 200 "), "{page}");
    let (headers, document) = page.split_once("\r\n\r\n").expect("a page");
    let policy = headers
        .lines()
        .find_map(|it| it.strip_prefix("content-security-policy: "));
    let policy = policy.expect("a policy");
    assert!(
        policy.contains("default-src 'none'") && !policy.contains("unsafe"),
        "{policy}"
    );
    for prefix in ["http:", "https:", "//"] {
        let links = document.split('"').filter(|it| it.starts_with(prefix));
        assert_eq!(links.count(), 0, "{prefix}");
    }
    let state = request("GET", "/state.json", "127.0.0.1:7952");
    assert!(state.contains(&agent.name), "{state}");
    for path in ["/", "/state.json", "/policies.json"] {
        let refused = request("GET", path, "rebound.example:7952");
        assert!(
            refused.starts_with("HTTP/1.1 421 ") && !refused.contains(&agent.name),
            "{refused}"
        );
    }
    assert!(request("POST", "/", "localhost").starts_with("HTTP/1.1 405 "));
    assert!(request("GET", "/other", "localhost").starts_with("HTTP/1.1 404 "));
    let listens = node.namespace.run("ss -Hltn");
    let at = listens
        .split_whitespace()
        .filter(|it| it.ends_with(":7952"));
    assert_eq!(at.collect::<Vec<_>>(), ["127.0.0.1:7952"]);
}

//! Tests against a real API server. `./dev cluster` builds kube-apiserver and etcd. The tests look
//! for these binaries in `VIADUCT_CLUSTER_PROGRAMS` and in the build cache of `./dev cluster`.

use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::sync::watch;
use viaduct_kubernetes::{
    ApiServerConfig, ClusterState, DesiredStatus, ObjectSource, WatchOptions, watch,
};
use viaduct_model::{Cluster, Objects, Vtep};

const NODE: &str = "node-a";
const TOKEN: &str = "the-administrators";

/// Returns the path of the binary `name`, from `VIADUCT_CLUSTER_PROGRAMS` or the build cache.
fn find_binary(name: &str) -> PathBuf {
    let given = std::env::var_os("VIADUCT_CLUSTER_PROGRAMS").map(PathBuf::from);
    let home = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let home = home.or_else(|| Some(PathBuf::from(std::env::var_os("HOME")?).join(".cache")));
    let cache = fs::read_dir(home.unwrap_or_default().join("viaduct-cluster"));
    let built = cache
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    let mut all = given
        .into_iter()
        .chain(built)
        .map(|folder| folder.join(name));
    let found = all.find(|path| path.is_file());
    found.unwrap_or_else(|| panic!("there is no {name}: ./dev cluster up builds it"))
}

fn free_port() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    listener.local_addr().expect("an address").port()
}

/// Waits up to ten minutes for `ready` to return `true`. The timeout is long because a busy machine
/// takes minutes to start the API server.
fn wait_for(what: &str, mut ready: impl FnMut() -> bool) {
    let until = Instant::now() + Duration::from_secs(600);
    while !ready() {
        assert!(Instant::now() < until, "timed out: {what}");
        sleep(Duration::from_millis(50));
    }
}

/// A child process that is killed on drop.
struct KillOnDrop(Child);

impl KillOnDrop {
    fn start(command: &mut Command, log: &Path) -> Self {
        let log = fs::File::options()
            .create(true)
            .append(true)
            .open(log)
            .expect("a log");
        let command = command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log);
        Self(command.spawn().expect("it starts"))
    }
}

impl Drop for LocalControlPlane {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = self.log();
            let last = log.lines().rev().take(20).collect::<Vec<_>>();
            eprintln!(
                "--- the API server's last lines, the last first\n{}",
                last.join("\n")
            );
        }
    }
}

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A kube-apiserver and its etcd, on the loopback interface.
struct LocalControlPlane {
    server: Option<KillOnDrop>,
    _store: KillOnDrop,
    directory: TempDir,
    port: u16,
    store_port: u16,
}

impl LocalControlPlane {
    fn start() -> Self {
        let directory = tempfile::tempdir().expect("a folder");
        let at = directory.path();
        let (port, store_port, peer_port) = (free_port(), free_port(), free_port());
        let [client, peer] = [store_port, peer_port].map(|port| format!("http://127.0.0.1:{port}"));
        let mut etcd = Command::new(find_binary("etcd"));
        etcd.args(["--unsafe-no-fsync", "--data-dir"])
            .arg(at.join("etcd"));
        etcd.args([
            "--listen-client-urls",
            &client,
            "--advertise-client-urls",
            &client,
        ]);
        etcd.args([
            "--listen-peer-urls",
            &peer,
            "--initial-advertise-peer-urls",
            &peer,
        ]);
        etcd.args(["--initial-cluster", &format!("default={peer}")]);
        let store = KillOnDrop::start(&mut etcd, &at.join("etcd.log"));
        let key = at.join("accounts.key");
        let mut openssl = Command::new("openssl");
        openssl
            .args(["genrsa", "-out"])
            .arg(&key)
            .stderr(Stdio::null());
        assert!(openssl.status().expect("openssl runs").success());
        fs::write(
            at.join("tokens"),
            format!("{TOKEN},admin,1,system:masters\n"),
        )
        .expect("written");
        let kubeconfig = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "c",
            "clusters": [{ "name": "c", "cluster": {
                "server": format!("https://127.0.0.1:{port}"),
                "certificate-authority": at.join("certificates/apiserver.crt"),
            }}],
            "users": [{ "name": "c", "user": { "token": TOKEN } }],
            "contexts": [{ "name": "c", "context": { "cluster": "c", "user": "c" } }],
        });
        fs::write(at.join("kubeconfig"), kubeconfig.to_string()).expect("written");
        let mut control = Self {
            server: None,
            _store: store,
            directory,
            port,
            store_port,
        };
        control.serve();
        control
    }

    fn serve(&mut self) {
        let at = self.directory.path();
        let file = |name: &str| at.join(name).display().to_string();
        let flags = [
            (
                "etcd-servers",
                format!("http://127.0.0.1:{}", self.store_port),
            ),
            ("bind-address", "127.0.0.1".to_owned()),
            ("advertise-address", "127.0.0.1".to_owned()),
            ("secure-port", self.port.to_string()),
            ("cert-dir", file("certificates")),
            ("token-auth-file", file("tokens")),
            ("service-account-key-file", file("accounts.key")),
            ("service-account-signing-key-file", file("accounts.key")),
            (
                "service-account-issuer",
                "https://kubernetes.default.svc".to_owned(),
            ),
            ("service-cluster-ip-range", "10.96.0.0/24".to_owned()),
            ("authorization-mode", "RBAC".to_owned()),
            // The endpoint reconciler rejects a loopback advertise address.
            ("endpoint-reconciler-type", "none".to_owned()),
            // No controller creates ServiceAccounts here.
            ("disable-admission-plugins", "ServiceAccount".to_owned()),
        ];
        let mut server = Command::new(find_binary("kube-apiserver"));
        server.args(flags.map(|(name, value)| format!("--{name}={value}")));
        self.server = Some(KillOnDrop::start(&mut server, &at.join("apiserver.log")));
        let ready = || self.call("GET", "/readyz", "", None).is_some();
        wait_for("the API server", ready);
    }

    /// Sends a request, and returns the response body. Returns `None` on an HTTP or connection
    /// error.
    fn call(&self, method: &str, path: &str, kind: &str, body: Option<&str>) -> Option<String> {
        let url = format!("https://127.0.0.1:{}{path}", self.port);
        let mut curl = Command::new("curl");
        curl.args([
            "-sSk",
            "--fail-with-body",
            "--max-time",
            "20",
            "-X",
            method,
            &url,
        ]);
        curl.args(["-H", &format!("Authorization: Bearer {TOKEN}")]);
        if let Some(body) = body {
            curl.args([
                "-H",
                &format!("Content-Type: {kind}"),
                "--data-binary",
                body,
            ]);
        }
        let output = curl.output().expect("curl runs");
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        if !output.status.success() {
            eprintln!("{method} {path}: {text}");
        }
        output.status.success().then_some(text)
    }

    fn create(&self, path: &str, object: &str) {
        let created = self.call("POST", path, "application/yaml", Some(object));
        created.expect("it is created");
    }

    fn merge(&self, path: &str, change: &Value) {
        let change = change.to_string();
        let merged = self.call("PATCH", path, "application/merge-patch+json", Some(&change));
        merged.expect("it is changed");
    }

    /// Compacts etcd up to its current revision.
    fn compact(&self) {
        let ask = |path: &str, body: &Value| {
            let mut curl = Command::new("curl");
            curl.args(["-sS", "--fail-with-body", "--max-time", "20", "-d"]);
            let url = format!("http://127.0.0.1:{}/v3/{path}", self.store_port);
            let output = curl.arg(body.to_string()).arg(url).output();
            let output = output.expect("curl runs");
            let text = String::from_utf8_lossy(&output.stdout).into_owned();
            assert!(output.status.success(), "{path}: {text}");
            serde_json::from_str::<Value>(&text).expect("JSON")
        };
        // Base64 of `a`. A range request for any key returns the revision.
        let now = ask("kv/range", &json!({ "key": "YQ==" }));
        let revision = now["header"]["revision"].as_str().expect("a revision");
        ask(
            "kv/compaction",
            &json!({ "revision": revision, "physical": true }),
        );
    }

    fn log(&self) -> String {
        fs::read_to_string(self.directory.path().join("apiserver.log")).unwrap_or_default()
    }

    /// Starts a watcher for this API server. If `all` is set, the watcher also watches Services,
    /// policies and Ingress objects.
    fn start_watcher(
        &self,
        all: bool,
    ) -> (watch::Receiver<ClusterState>, watch::Sender<DesiredStatus>) {
        let servers = ApiServerConfig {
            // The first server is unreachable.
            urls: vec![
                format!("https://127.0.0.1:{}", free_port()),
                format!("https://127.0.0.1:{}", self.port),
            ],
            kubeconfig: Some(self.directory.path().join("kubeconfig")),
        };
        let saved = Some(self.directory.path().join("node-a.cluster"));
        self::start_watcher(
            ObjectSource::Servers {
                servers,
                cache_file: saved,
            },
            all,
        )
    }
}

fn start_watcher(
    origin: ObjectSource,
    all: bool,
) -> (watch::Receiver<ClusterState>, watch::Sender<DesiredStatus>) {
    let (own, own_receiver) = watch::channel(DesiredStatus::default());
    let options = WatchOptions {
        services: all,
        policies: all,
        web: all.then(|| viaduct_kubernetes::WebScope {
            namespaces: Vec::new(),
            gateways: true,
        }),
        node: NODE.to_owned(),
        source: origin,
        counters: Arc::default(),
        peer_votes: watch::Sender::default(),
        all_pods: false,
        apis: Vec::new(),
    };
    (watch(options, own_receiver).expect("a thread"), own)
}

const NODES: [&str; 2] = [
    "apiVersion: v1\nkind: Node\nmetadata:\n  name: node-a\n\
     spec:\n  podCIDR: 10.244.1.0/24\n  podCIDRs: [10.244.1.0/24, 'fd00:1::/64']\n\
     status:\n  addresses:\n  - {type: InternalIP, address: 192.0.2.1}\n  - {type: Hostname, address: node-a}\n",
    "apiVersion: v1\nkind: Node\nmetadata:\n  name: node-b\n  annotations:\n\
    \u{20}   flannel.alpha.coreos.com/backend-type: vxlan\n\
    \u{20}   flannel.alpha.coreos.com/public-ip: 192.0.2.2\n\
    \u{20}   flannel.alpha.coreos.com/backend-data: '{\"VNI\":1,\"VtepMAC\":\"02:00:00:00:00:02\"}'\n\
     spec:\n  podCIDR: 10.244.2.0/24\n  podCIDRs: [10.244.2.0/24]\n",
];
const NAMESPACE: &str =
    "apiVersion: v1\nkind: Namespace\nmetadata:\n  name: shop\n  labels: {team: web}\n";
const PODS: [(&str, &str); 2] = [("web", "node-a"), ("far", "node-b")];

fn pod(name: &str, node: &str) -> String {
    format!(
        "apiVersion: v1\nkind: Pod\nmetadata:\n  name: {name}\n  namespace: shop\n  labels: {{app: {name}}}\n\
         spec:\n  nodeName: {node}\n  containers: [{{name: main, image: none}}]\n"
    )
}

const POD_STATUS: &str = "status:\n  phase: Running\n  podIP: 10.244.1.2\n  podIPs: [{ip: 10.244.1.2}, {ip: 'fd00:1::2'}]\n";

/// Strips the fields and objects that the API server adds, such as UIDs and creation times.
fn normalized(cluster: &Cluster) -> Cluster {
    /// Applies `change` to each object, and keeps those for which it returns `true`.
    fn each<K: Ord + Clone, V: Clone>(
        all: &Objects<K, V>,
        change: impl Fn(&K, &mut V) -> bool,
    ) -> Objects<K, V> {
        let all = all.iter().filter_map(|(name, it)| {
            let mut it = V::clone(it);
            change(name, &mut it).then(|| (name.clone(), Arc::new(it)))
        });
        all.collect()
    }
    let mut plain = cluster.clone();
    plain.nodes = each(&plain.nodes, |_, node| {
        node.created = 0;
        true
    });
    plain.pods = each(&plain.pods, |_, pod| {
        pod.uid = None;
        true
    });
    plain.policies = each(&plain.policies, |_, policy| {
        (policy.uid, policy.created) = (None, None);
        true
    });
    plain.namespaces = each(&plain.namespaces, |name, namespace| {
        namespace.labels.remove("kubernetes.io/metadata.name");
        name == "shop"
    });
    // The server creates its own Service.
    plain.services = each(&plain.services, |name, service| {
        service.created = None;
        &*name.namespace == "shop"
    });
    plain
}

/// Waits until the watcher has listed all kinds, then asserts that its cluster equals `expected`.
fn assert_lists(state: &watch::Receiver<ClusterState>, expected: &Cluster) {
    wait_for("all kinds to be listed", || {
        let state = state.borrow();
        state.synced && state.problems.is_empty()
    });
    // A server may serve a list from a stale cache.
    let until = Instant::now() + Duration::from_secs(60);
    let known = || normalized(&state.borrow().cluster);
    while known() != *expected && Instant::now() < until {
        sleep(Duration::from_millis(50));
    }
    assert_eq!(known(), *expected);
}

#[test]
#[ignore = "needs kube-apiserver and etcd, which ./dev test cluster builds"]
fn api_server_and_manifests_give_the_same_state() {
    let mut control = LocalControlPlane::start();
    for node in NODES {
        control.create("/api/v1/nodes", node);
    }
    control.create("/api/v1/namespaces", NAMESPACE);
    for (name, node) in PODS {
        control.create("/api/v1/namespaces/shop/pods", &pod(name, node));
    }
    let status = json!({ "status": { "phase": "Running", "podIP": "10.244.1.2",
        "podIPs": [{ "ip": "10.244.1.2" }, { "ip": "fd00:1::2" }] } });
    control.merge("/api/v1/namespaces/shop/pods/web/status", &status);
    let manifests = tempfile::tempdir().expect("a folder");
    let pods = PODS.map(|(name, node)| pod(name, node) + POD_STATUS);
    let all = [&NODES[..], &[NAMESPACE, &pods[0], &pods[1]]]
        .concat()
        .join("---\n");
    fs::write(manifests.path().join("all.yaml"), all).expect("written");
    let (files, _own) = start_watcher(
        ObjectSource::Manifests(manifests.path().to_owned().into()),
        false,
    );
    let expected = normalized(&files.borrow().cluster);
    assert_eq!((expected.nodes.len(), expected.pods.len()), (2, 1));

    let (state, own) = control.start_watcher(false);
    assert_lists(&state, &expected);

    // The node publishes its VTEP and its network condition.
    let vtep = Vtep {
        addresses: vec![[192, 0, 2, 1].into()],
        vni: 1,
        port: Some(8472),
        mac: [2, 0, 0, 0, 0, 1],
        mac6: [2, 0, 0, 0, 0, 1],
        wireguard_key: None,
        host_ports: Vec::new(),
        snat_to_gateway: false,
        snat_grants_to_last: false,
        egress_claims: Vec::new(),
    };
    for network in [Err("no underlay".to_owned()), Ok(())] {
        own.send_replace(DesiredStatus {
            vtep: Some(vtep.clone()),
            flannel: true,
            network: Some(network.clone()),
            ..DesiredStatus::default()
        });
        wait_for("this node's word", || {
            let state = state.borrow();
            let node = &state.cluster.nodes[NODE];
            let says = node.vtep.as_ref() == Some(&vtep) && node.flannel;
            says && node.network == Some(network.is_ok())
        });
    }
    wait_for("an event that says so", || {
        let events = "/apis/events.k8s.io/v1/namespaces/default/events";
        let events = control.call("GET", events, "", None);
        events.is_some_and(|events| events.contains("ViaductIsReady"))
    });
    let node = control
        .call("GET", "/api/v1/nodes/node-a", "", None)
        .expect("it is there");
    let node: Value = serde_json::from_str(&node).expect("JSON");
    let conditions = node["status"]["conditions"].as_array().expect("conditions");
    assert_eq!(conditions.len(), 1, "{conditions:?}");
    assert_eq!(conditions[0]["status"], "False");

    // The state is cached. With the server down, both the running agent and a new one use that
    // state.
    let known = state.borrow().cluster.clone();
    let saved = control.directory.path().join("node-a.cluster");
    let holds = |what: &str| fs::read_to_string(&saved).is_ok_and(|text| text.contains(what));
    wait_for("the file", || holds("02:00") || holds("\"network\":true"));
    control.server = None;
    wait_for("the silence to be noticed", || {
        state.borrow().stale_since.is_some()
    });
    assert_eq!(state.borrow().cluster, known);
    let (next, _own) = control.start_watcher(false);
    assert!(next.borrow().synced && next.borrow().stale_since.is_some());
    assert_eq!(normalized(&next.borrow().cluster), normalized(&known));

    // Both agents catch up once the server is back.
    control.serve();
    control
        .call("DELETE", "/api/v1/nodes/node-b", "", None)
        .expect("it is deleted");
    for state in [state, next] {
        wait_for("the servers to be heard again", || {
            let state = state.borrow();
            state.stale_since.is_none()
                && state.problems.is_empty()
                && state.cluster.nodes.len() == 1
        });
    }
}

/// Checks that an agent lists all objects again if it cannot resume its watch after a long
/// disconnection, because etcd has compacted the watch's revision.
#[test]
#[ignore = "needs kube-apiserver and etcd, which ./dev test cluster builds"]
fn relists_after_etcd_compaction() {
    let mut control = LocalControlPlane::start();
    for node in NODES {
        control.create("/api/v1/nodes", node);
    }
    let (state, _own) = control.start_watcher(false);
    wait_for("both nodes", || state.borrow().cluster.nodes.len() == 2);
    let known = control.port;
    control.server = None;
    wait_for("the silence to be noticed", || {
        state.borrow().stale_since.is_some()
    });

    // Change the nodes through a server port that the agent does not know.
    control.port = free_port();
    control.serve();
    control
        .call("DELETE", "/api/v1/nodes/node-b", "", None)
        .expect("it is deleted");
    let third = NODES[0]
        .replace("node-a", "node-c")
        .replace("10.244.1.", "10.244.3.");
    control.create("/api/v1/nodes", &third.replace("fd00:1:", "fd00:3:"));
    control.compact();
    control.server = None;
    control.port = known;
    control.serve();
    wait_for("what there is now", || {
        let state = state.borrow();
        let nodes: Vec<_> = state.cluster.nodes.keys().cloned().collect();
        state.stale_since.is_none() && state.problems.is_empty() && nodes == ["node-a", "node-c"]
    });
}

const SERVICE: &str = "apiVersion: v1\nkind: Service\nmetadata: {name: web, namespace: shop}\n\
    spec: {clusterIP: 10.96.0.9, sessionAffinity: ClientIP, ports: [{name: http, port: 80, targetPort: 8080}]}\n";
const SLICE: &str = "apiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\n\
    metadata: {name: web-1, namespace: shop, labels: {kubernetes.io/service-name: web}}\naddressType: IPv4\n\
    ports: [{name: http, port: 8080}]\nendpoints: [{addresses: [10.244.1.2], nodeName: node-a, conditions: {ready: true}}]\n";
/// Nothing refers to this ConfigMap, so the watcher must not read it.
const AUTHORITIES: &str = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: web, namespace: shop}\ndata: {ca.crt: some}\n";
const POLICY: &str = "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {name: web, namespace: shop}\n\
    spec:\n  podSelector: {matchLabels: {app: web}}\n  policyTypes: [Ingress]\n  ingress:\n  \
    - {from: [{namespaceSelector: {}}], ports: [{port: 8080}]}\n";

#[test]
#[ignore = "needs kube-apiserver and etcd, which ./dev test cluster builds"]
fn services_and_policies_match_between_api_and_manifests() {
    let control = LocalControlPlane::start();
    control.create("/api/v1/namespaces", NAMESPACE);
    for (path, object) in [
        ("/api/v1/namespaces/shop/services", SERVICE),
        ("/api/v1/namespaces/shop/configmaps", AUTHORITIES),
        (
            "/apis/discovery.k8s.io/v1/namespaces/shop/endpointslices",
            SLICE,
        ),
        (
            "/apis/networking.k8s.io/v1/namespaces/shop/networkpolicies",
            POLICY,
        ),
    ] {
        control.create(path, object);
    }
    let manifests = tempfile::tempdir().expect("a folder");
    let all = [NAMESPACE, SERVICE, SLICE, POLICY].join("---\n");
    fs::write(manifests.path().join("all.yaml"), all).expect("written");
    let (files, _own) = start_watcher(
        ObjectSource::Manifests(manifests.path().to_owned().into()),
        true,
    );
    let expected = normalized(&files.borrow().cluster);
    assert_eq!(
        [
            expected.services.len(),
            expected.slices.len(),
            expected.policies.len(),
        ],
        [1; 3]
    );
    let (state, _own) = control.start_watcher(true);
    assert_lists(&state, &expected);
}

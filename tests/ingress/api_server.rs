//! Checks the isolation of tenants against a real kube-apiserver, with the RBAC rules of
//! `deploy/ingress.yaml`.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{env, thread};

use super::annotations::has_problem;
use super::restart::restart;
use super::tenants::configure;
use super::{ingress, routes, server, service, site};
use crate::common::{IngressSite, Process, run_ok, wait_for};

const URL: &str = "https://127.0.0.1:6443";
/// A record of a claim to `a.test`.
const FORGED: &str = "viaduct/HostClaim.0.52dcf5eeb77a59de2eb7221158d2316a";

/// Returns the path of a binary in the cache of `./dev cluster`.
fn cached(name: &str) -> String {
    let home = || Path::new(&env::var_os("HOME").unwrap_or_default()).join(".cache");
    let cache = env::var_os("XDG_CACHE_HOME").map_or_else(home, PathBuf::from);
    let entries = fs::read_dir(cache.join("viaduct-cluster")).expect("./dev cluster up has run");
    let mut paths = entries.flatten().map(|it| it.path().join(name));
    let path = paths.find(|it| it.is_file()).expect(name);
    path.display().to_string()
}

fn kubeconfig(directory: &Path, user: &str) -> PathBuf {
    let text = format!(
        "{{apiVersion: v1, kind: Config, current-context: c, users: [{{name: c, user: {{token: {user}}}}}], \
         clusters: [{{name: c, cluster: {{server: '{URL}', certificate-authority: {}/apiserver.crt}}}}], \
         contexts: [{{name: c, context: {{cluster: c, user: c}}}}]}}",
        directory.display()
    );
    let path = directory.join(format!("{user}.kubeconfig"));
    fs::write(&path, text).expect("a file");
    path
}

fn start_control_plane(site: &mut IngressSite) {
    let directory = site.directory();
    let tokens =
        "admin,admin,1,system:masters\nproxy,system:serviceaccount:viaduct:viaduct-ingress,2\n";
    fs::write(directory.join("tokens"), tokens).expect("a file");
    let [public, key] = site.certificate("accounts", "unused");
    let server = format!(
        "--etcd-servers=http://127.0.0.1:2379 --bind-address=127.0.0.1 --advertise-address=127.0.0.1 \
         --cert-dir=. --token-auth-file=tokens --authorization-mode=RBAC --endpoint-reconciler-type=none \
         --service-account-key-file={public} --service-account-signing-key-file={key} \
         --service-account-issuer={URL} --service-cluster-ip-range=10.96.0.0/24 \
         --disable-admission-plugins=ServiceAccount"
    );
    for (name, flags) in [("etcd", "--unsafe-no-fsync"), ("kube-apiserver", &server)] {
        let mut command = site.namespace.command(&cached(name));
        command.args(flags.split(' ')).current_dir(&directory);
        command.stderr(File::create(directory.join(format!("{name}.log"))).expect("a file"));
        site.servers.push(Process::start(command));
    }
    // A busy machine takes minutes.
    let deadline = Instant::now() + Duration::from_secs(600);
    let probe = [
        "-k",
        "-HAuthorization: Bearer admin",
        &format!("{URL}/readyz"),
    ];
    while site.curl(&probe).is_none_or(|it| it.0 != 200) {
        let log = fs::read_to_string(directory.join("kube-apiserver.log")).expect("a file");
        let is_running = !site.servers.iter_mut().any(Process::has_exited);
        assert!(is_running && Instant::now() < deadline, "{log}");
        thread::sleep(Duration::from_millis(200));
    }
}

/// Runs kubectl as the administrator, with `input` in the file of that name.
fn kubectl(site: &IngressSite, arguments: &str, input: &str) -> String {
    let (directory, mut command) = (site.directory(), site.namespace.command(&cached("kubectl")));
    fs::write(directory.join("input"), input).expect("a file");
    command.current_dir(&directory);
    command.env("HOME", &directory);
    command.env("KUBECONFIG", kubeconfig(&directory, "admin"));
    run_ok(command.args(arguments.split(' ')))
}

#[test]
#[ignore = "needs kube-apiserver and etcd: ./dev test cluster"]
fn tenants_are_isolated_with_a_real_api_server() {
    let mut site = site(&["0.0.0.0"], "", "gateway_api = false");
    (site.namespace).run("ip route add local 10.244.0.0/16 dev lo");
    start_control_plane(&mut site);
    let apply = |site: &IngressSite, objects: &str| kubectl(site, "apply -f input", objects);
    for name in ["viaduct", "shop", "bank"] {
        kubectl(&site, &format!("create namespace {name}"), "");
    }
    apply(&site, include_str!("../../deploy/ingress.yaml"));
    let tenant = |namespace: &str, host: &str| {
        let objects = ingress("web", &[(host, "/", "web")], "")
            + &service("web", &["10.244.2.2"])
                .replace("endpoints:", "addressType: IPv4\nendpoints:");
        let objects = objects.replace("ours", "viaduct");
        objects.replace("namespace: shop", &format!("namespace: {namespace}"))
    };
    // `bank` wins by its age or by its name, unless the proxy records the owner.
    apply(&site, &tenant("bank", "b.test"));
    apply(&site, &tenant("shop", "a.test"));
    let manifests = format!("manifests = \"{}\"", site.bed.manifests().display());
    let directory = site.directory();
    let credentials = kubeconfig(&directory, "proxy");
    let keys = format!(
        "kubeconfig = \"{}\"\nstate = \"{}\"",
        credentials.display(),
        directory.display()
    );
    configure(&site, &manifests, &keys);
    let _ = restart(&mut site, None);
    let status = |site: &IngressSite, namespace: &str| {
        let arguments = format!("get ingress web -n {namespace} -o jsonpath={{.status}}");
        kubectl(site, &arguments, "")
    };
    let records = |site: &IngressSite| {
        let class = kubectl(
            site,
            "get ingressclass viaduct -o jsonpath={.metadata.annotations}",
            "",
        );
        class.matches("HostClaim").count()
    };
    wait_for("the records", || records(&site) == 2);
    assert!(!status(&site, "shop").contains("ingress"));

    // Both slices list a pod of `shop` on another node.
    let pod = "{apiVersion: v1, kind: Pod, metadata: {name: web, namespace: shop}, \
               spec: {nodeName: b, containers: [{name: web, image: none}]}}";
    apply(&site, &format!("---\n{pod}"));
    let patch = "patch --subresource=status --type=merge --patch-file=input";
    let address = r#"{"status": {"podIP": "10.244.2.2", "podIPs": [{"ip": "10.244.2.2"}]}}"#;
    kubectl(&site, &format!("{patch} -n shop pod web"), address);
    wait_for("the refused endpoint", || {
        server(&site, "b.test", "/") == 503
    });
    assert!(server(&site, "a.test", "/").is_string());

    // No running proxy sees the edit, which also tries to record a claim with the lowest rank.
    site.ingress.signal("-STOP");
    let forged = format!(
        "status: {{loadBalancer: {{ingress: [{{ports: [{{port: 80, protocol: TCP, error: {FORGED}}}]}}]}}}}\nspec:\n"
    );
    apply(
        &site,
        &tenant("bank", "a.test").replacen("spec:\n", &forged, 1),
    );
    let assert_owner = |site: &mut IngressSite| {
        let _ = restart(site, None);
        let served = routes(site).routes.into_iter().map(|it| it.ingress);
        assert_eq!(served.collect::<Vec<_>>(), ["shop/web"]);
        assert!(has_problem(site, "namespace shop owns"));
    };
    assert_owner(&mut site);
    wait_for("the old record to go", || records(&site) == 1);

    let balanced = r#"{"status": {"loadBalancer": {"ingress": [{"ip": "198.51.100.7"}]}}}"#;
    kubectl(
        &site,
        &format!("{patch} -n viaduct service viaduct-ingress"),
        balanced,
    );
    wait_for("the address", || {
        status(&site, "shop").contains("198.51.100.7") && records(&site) == 0
    });
    assert_owner(&mut site);
    kubectl(&site, "delete -n shop ingress web", "");
    wait_for("the next owner", || {
        status(&site, "bank").contains("HostClaim")
    });
}

//! Tests of the agent's connection to the API server. On some nodes, the only known address of the
//! API server is that of the `kubernetes` Service, which works only while a Service proxy is
//! running.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::json;
use viaduct_api::problem::Problem;

use crate::common::{
    AgentSetup, Container, Namespace, Node, PYTHON, Process, Runtime, TestAgent, Testbed,
    address_echo_server, addresses, local_api_config, probe_addresses, run_ok, wait_for,
};

/// Creates a CA and a server certificate. The server's certificate and key are written to a single
/// file.
fn certificates(directory: &Path) {
    let openssl = |words: &str| {
        run_ok(
            Command::new("openssl")
                .args(words.split(' '))
                .current_dir(directory),
        );
    };
    let key = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 30";
    openssl(&format!(
        "req -x509 -subj /CN=cluster {key} -keyout ca.key -out ca.crt"
    ));
    // As with a real API server, the certificate's SANs omit the host's address.
    openssl(&format!(
        "req -x509 -CA ca.crt -CAkey ca.key -subj /CN=server {key} -keyout server.key -out server.crt \
         -addext subjectAltName=DNS:kubernetes.default.svc,IP:10.96.0.1 -addext extendedKeyUsage=serverAuth \
         -addext basicConstraints=critical,CA:FALSE"
    ));
    let read = |file: &str| fs::read_to_string(directory.join(file)).expect("openssl has made it");
    fs::write(
        directory.join("server.pem"),
        read("server.crt") + &read("server.key"),
    )
    .expect("written");
}

/// Starts a mock API server that has a Node object named `own`. `more` holds extra command-line
/// arguments, each preceded by a space. By default, the server listens on localhost.
fn api_server(host: &Namespace, own: &str, more: &str) -> Process {
    host.generated_api_server(own, &format!("--first 10.244.1.0{more}"))
}

/// Starts a mock API server with TLS at 192.0.2.2, with `nodes` Node objects.
fn server(host: &Namespace, own: &str, nodes: usize, directory: &Path) -> Process {
    let more = format!(
        " --listen 192.0.2.2 --certificate {} --nodes {nodes}",
        directory.join("server.pem").display()
    );
    api_server(host, own, &more)
}

/// Waits until the agent knows `nodes` nodes, including its own, and reports no API server problem.
fn await_nodes(agent: &TestAgent, nodes: usize) {
    wait_for("all nodes of the cluster", || {
        let status = agent.status();
        let is_about_api_server =
            |it: &Problem| it.text.contains("API server") || it.text.contains(" is unreachable: ");
        status.routes == nodes - 1 && !status.problems.iter().any(is_about_api_server)
    });
}

/// Returns a stopped agent that has only what a pod has: a service account, and the ClusterIP of
/// the API servers. `keys` are added to `[kubernetes]`, and the shell script `mounts` runs in the
/// agent's mount namespace.
fn in_cluster_agent(bed: &Testbed, node: &Node, keys: &str, mounts: &str) -> TestAgent {
    let directory = bed.directory.path();
    certificates(directory);
    let kubernetes = format!("[kubernetes]\nstate = \"{}\"\n{keys}", directory.display());
    let setup = AgentSetup {
        more: &kubernetes,
        environment: &[
            ("KUBERNETES_SERVICE_HOST", "10.96.0.1"),
            ("KUBERNETES_SERVICE_PORT", "443"),
        ],
        ..AgentSetup::default()
    };
    let mut agent = bed.agent_with(node, &[], &[], &setup);
    fs::write(directory.join("token"), "secret").expect("written");
    fs::write(directory.join("namespace"), "viaduct").expect("written");
    agent.mount(&format!(
        "a=/var/run/secrets/kubernetes.io/serviceaccount\nmount -t tmpfs none /run\nmkdir -p $a\n\
         cp {0}/ca.crt {0}/token {0}/namespace $a\n{mounts}",
        directory.display()
    ));
    agent.stop();
    agent
}

/// Checks that the first start needs neither kube-proxy nor `servers`.
#[test]
fn kubelet_kubeconfig_locates_the_first_api_server() {
    let mut bed = Testbed::new();
    let (node, host) = (bed.node(1, 1), bed.node(2, 1));
    let directory = bed.directory.path().to_owned();
    let file = directory.join("kubelet.conf");
    let mounts = format!("cp {} /run/kubelet.conf", file.display());
    let mut agent = in_cluster_agent(&bed, &node, "#services = true\n", &mounts);
    let _server = server(&host.namespace, &agent.name, 3, &directory);
    let write = |url: &str| {
        // The kubelet's credentials are not mounted.
        let text = format!(
            "clusters: [{{name: c, cluster: {{server: '{url}', certificate-authority: /no/ca}}}}]\n\
             users: [{{name: c, user: {{client-key: /no/key}}}}]\n"
        );
        fs::write(&file, text).expect("written");
    };
    write("http://192.0.2.2:6443");
    agent.start();
    wait_for("the ClusterIP to fail", || {
        agent
            .problems_text()
            .contains("https://10.96.0.1/ is unreachable")
    });
    assert!(agent.log().contains("ignoring /run/kubelet.conf"));
    agent.stop();

    write("https://192.0.2.2:6443");
    agent.edit_config("#services", "services");
    agent.start();
    await_nodes(&agent, 3);
}

#[test]
fn agent_connects_directly_to_discovered_api_servers() {
    let mut bed = Testbed::new();
    let (node, host) = (bed.node(1, 1), bed.node(2, 1));
    let directory = bed.directory.path().to_owned();
    let mut agent = in_cluster_agent(&bed, &node, "", "");

    // Stand in for kube-proxy.
    let proxy = "table ip proxy {\n chain out {\n  type nat hook output priority -100;\n  \
                 ip daddr 10.96.0.1 tcp dport 443 dnat to 192.0.2.2:6443;\n }\n}\n";
    let rules = directory.join("proxy.nft");
    fs::write(&rules, proxy).expect("written");
    node.namespace.run("ip route add 10.96.0.1 via 192.0.2.2");
    node.namespace.run(&format!("nft -f {}", rules.display()));
    let first = server(&host.namespace, &agent.name, 3, &directory);
    agent.start();
    await_nodes(&agent, 3);
    wait_for("the node to know where its server is", || {
        agent.log().contains("using the API servers' own addresses")
    });
    let saved = directory.join(format!("{}.cluster", agent.name));
    wait_for("the cluster state to be persisted", || {
        fs::read_to_string(&saved).is_ok_and(|text| text.contains("192.0.2.2"))
    });

    // Remove the proxy, and close the existing connections.
    node.namespace.run("nft delete table ip proxy");
    drop(first);
    let second = server(&host.namespace, &agent.name, 4, &directory);
    await_nodes(&agent, 4);
    // After a restart, the persisted cluster state provides the server's address.
    agent.stop();
    drop(second);
    let _third = server(&host.namespace, &agent.name, 5, &directory);
    agent.start();
    await_nodes(&agent, 5);
}

/// Checks that DNS and Services keep working during an API server outage, even across an agent
/// restart. The agent uses the last known cluster state.
#[test]
fn dns_and_services_survive_api_server_outage() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let (web, app) = (bed.pod(&node, "web", 2), bed.pod(&node, "app", 3));
    let _server = address_echo_server(&web.namespace);
    let directory = bed.directory.path().to_owned();
    let kubernetes =
        local_api_config(&directory) + "services = true\n[dns]\nupstreams = [\"192.0.2.250\"]\n";
    let api = api_server(&node.namespace, &bed.node_name(1), " --policies 0");
    let setup = AgentSetup {
        more: &kubernetes,
        ..AgentSetup::default()
    };
    let mut agent = bed.agent_with(&node, &[&web, &app], &[], &setup);
    node.add_default_routes();
    let await_dns_and_service = |when: &str| {
        for from in [&app.namespace, &node.namespace] {
            wait_for(&format!("a name {when}"), || {
                let query =
                    "+short +timeout=1 +tries=1 @169.254.20.10 app-0.team-0.svc.cluster.local";
                let output = from.command("dig").args(query.split(' ')).output();
                output.expect("dig runs").stdout == b"10.96.0.1\n"
            });
            wait_for(&format!("a service {when}"), || {
                let server = probe_addresses(from, "10.96.0.1", 80);
                server.is_some_and(|(server, _)| server == web.v4())
            });
        }
    };
    await_dns_and_service("with its API server");
    let saved = directory.join(format!("{}.cluster", agent.name));
    wait_for("the cluster state to be persisted", || {
        fs::read_to_string(&saved).is_ok_and(|text| text.contains("app-0"))
    });
    drop(api);
    wait_for("the agent to report the outage", || {
        let (_, output) = agent.command("status");
        output.contains("API server") || output.contains(" is unreachable:")
    });
    await_dns_and_service("without it");
    agent.kill();
    agent.start();
    await_dns_and_service("after a restart");

    // Without its cache, the agent leaves the kernel's state alone until a server responds.
    agent.kill();
    fs::write(&saved, "garbage\n").expect("written");
    let mut command = node.namespace.command("sh");
    command.args([
        "-c",
        "exec \"$@\" 2>&1",
        "sh",
        env!("CARGO_BIN_EXE_viaduct"),
    ]);
    command.args(["run", "--config"]).arg(agent.file());
    let mut process = Process::start(command);
    let mut await_line = |is_it: fn(&str) -> bool| {
        while !is_it(&process.line()) {
            assert!(!process.has_exited(), "the agent has exited");
        }
    };
    await_line(|line| {
        assert_ne!(line, "ready");
        line.contains("waits for an API server")
    });
    wait_for("the Service", || {
        probe_addresses(&app.namespace, "10.96.0.1", 80).is_some()
    });
    let _api = api_server(&node.namespace, &bed.node_name(1), " --policies 0");
    await_line(|line| line == "ready");
    await_dns_and_service("after the cache was lost");
}

/// Checks that pods stay isolated until the agent has received the list of network policies. The
/// agent starts without persisted cluster state, and the API server lists the policies last.
#[test]
fn pods_stay_isolated_until_policies_are_listed() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let web = bed.pod(&node, "web", 2);
    let inside = bed.namespace("container");
    let directory = bed.directory.path().to_owned();
    let kubernetes = local_api_config(&directory) + "policies = true\n";
    let own = bed.node_name(1);
    let mut server = api_server(&node.namespace, &own, "");
    let setup = AgentSetup {
        more: &kubernetes,
        ..AgentSetup::default()
    };
    let mut agent = bed.agent_with(&node, &[&web], &[], &setup);
    // The mock server's policy selects this pod, and allows none of the test's clients.
    let address = "10.244.1.77";
    let runtime = Runtime::new(&agent).with(json!({
        "capabilities": { "ips": true }, "runtimeConfig": { "ips": [address] },
    }));
    let mut container = Container::new(&inside);
    container.arguments =
        "IgnoreUnknown=1;K8S_POD_NAMESPACE=team-0;K8S_POD_NAME=app-0-7d4b9c-0".into();
    runtime.call("ADD", &container).ok();

    let listener = inside.listen_udp(&[address]);
    let send = format!(
        "import socket, time\ns = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)\nprint('ready', flush=True)\n\
         while True:\n  try: s.sendto(b'leak', ('{address}', 7777))\n  except OSError: pass\n  time.sleep(0.01)"
    );
    let mut sender = web.namespace.command(PYTHON);
    sender.args(["-c", &send]);
    let mut sender = Process::start(sender);
    assert_eq!(sender.line(), "ready");
    for late in [2, 8] {
        let saved = directory.join(format!("{}.cluster", agent.name));
        wait_for("the policies to be persisted", || saved.exists());
        agent.stop();
        fs::remove_file(&saved).expect("the cached state");
        drop(server);
        let late = format!(" --late networkpolicies:{late}");
        server = api_server(&node.namespace, &own, &late);
        agent.start();
        wait_for("the policies to be persisted", || saved.exists());
    }
    let received = listener.take();
    assert!(received.is_empty(), "{received:?}");
    assert_eq!(
        node.namespace.ping(address, 1, 56),
        1,
        "its host reaches it"
    );
}

#[test]
fn a_cache_without_ciliums_policies_is_not_trusted() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let (web, inside) = (bed.pod(&node, "web", 2), bed.namespace("container"));
    let more = local_api_config(bed.directory.path())
        + "policies = true\n#cilium\n[containers]\npod_timeout_s = 0\n";
    let serve = || api_server(&node.namespace, &bed.node_name(1), " --policies 0");
    let server = serve();
    let setup = AgentSetup {
        more: &more,
        ..AgentSetup::default()
    };
    let mut agent = bed.agent_with(&node, &[&web], &[], &setup);
    let saved = bed.directory.path().join(format!("{}.cluster", agent.name));
    wait_for("the cache", || saved.exists());
    agent.stop();
    drop(server);
    // As after a reboot. With the last agent's state in the kernel, the agent would not even start.
    let cache = fs::read(&saved).expect("the cache");
    agent.cleanup();
    fs::write(&saved, cache).expect("written");
    agent.edit_config("#cilium", "cilium_policies = true");
    agent.start();
    let blocks = |it: &Problem| it.not_ready && it.subject == "kubernetes";
    let is_ready = |agent: &TestAgent| !agent.status().problems.iter().any(blocks);
    let address = "10.244.1.77";
    let runtime = Runtime::new(&agent).with(json!({
        "capabilities": { "ips": true }, "runtimeConfig": { "ips": [address] },
    }));
    let mut container = Container::new(&inside);
    container.arguments =
        "IgnoreUnknown=1;K8S_POD_NAMESPACE=team-0;K8S_POD_NAME=app-0-7d4b9c-0".into();
    runtime.call("ADD", &container).ok();
    node.namespace.await_ping(address);
    assert_eq!(web.namespace.ping_with(&["-W", "1"], address, 1, 56), 0);
    assert!(!is_ready(&agent));

    let server = serve();
    web.namespace.await_ping(address);
    drop(server);
    agent.stop();
    agent.start();
    wait_for("readiness from the new cache", || is_ready(&agent));
    web.namespace.await_ping(address);
}

/// Checks that the `unknown_pods` setting decides how the agent treats a pod that the API server
/// has not reported yet. A container runtime can add a pod long before the API server reports that
/// pod.
#[test]
fn unknown_pods_setting_governs_unreported_pods() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let web = bed.pod(&node, "web", 2);
    let directory = bed.directory.path().to_owned();
    let more = local_api_config(&directory)
        + "policies = true\n[containers]\npod_timeout_s = 0\nunknown_pods = \"deny\"\n";
    let _server = api_server(&node.namespace, &bed.node_name(1), "");
    let setup = AgentSetup {
        more: &more,
        ..AgentSetup::default()
    };
    let agent = bed.agent_with(&node, &[&web], &[], &setup);
    let saved = directory.join(format!("{}.cluster", agent.name));
    wait_for("the policies to be persisted", || saved.exists());
    let runtime = Runtime::new(&agent);
    let mut start = |name: &str| {
        let mut container = Container::new(&bed.namespace(name));
        container.arguments = format!("K8S_POD_NAMESPACE=team-0;K8S_POD_NAME={name}");
        runtime.call("ADD", &container)
    };
    let closed = addresses(&start("closed").ok());
    agent.reload(|text| text.replace("\"deny\"", "\"allow\""));
    let open = addresses(&start("open").ok());
    wait_for("a pod without policies", || {
        web.namespace.ping(&open[0], 1, 56) == 1
    });
    agent.reload(|text| text.replace("\"allow\"", "\"fail\""));
    let (code, message) = start("refused").failed();
    assert!(
        code == 11 && message.contains("have not reported"),
        "{code}: {message}"
    );
    for address in [&closed[0], &open[0]] {
        wait_for("both to be isolated again", || {
            web.namespace.ping(address, 1, 56) == 0
        });
    }
}

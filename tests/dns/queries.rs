//! Tests of cluster DNS, served by the agent on the pod's node.

use std::fs;

use crate::common::{
    AgentSetup, Container, Namespace, Node, Pod, Runtime, Server, TestAgent, Testbed,
    VtepAnnotation, address_echo_server, probe_addresses, wait_for,
};

/// The ClusterIPs of the `kube-dns` Service.
const KUBE_DNS: [&str; 2] = ["10.96.0.10", "fd00:96::10"];
const NODE_LOCAL_DNS: &str = "169.254.20.10";

struct DnsRig {
    bed: Testbed,
    node: Node,
    app: Pod,
    agent: TestAgent,
    /// The backend pod of the `kube-dns` Service. It is used only for TCP.
    dns_pod: Pod,
    _server: Server,
}

fn start_agent(bed: &mut Testbed, node: &Node, pods: &[&Pod], kernel_fallback: &str) -> TestAgent {
    let more = format!(
        "[kubernetes]\nmanifests = \"{}\"\nservices = true\n[dns]\nupstreams = [\"192.0.2.250\"]\n",
        bed.manifests().display()
    );
    let setup = AgentSetup {
        kernel_fallback,
        more: &more,
        ..AgentSetup::default()
    };
    let agent = bed.agent_with(node, pods, &[], &setup);
    node.add_default_routes();
    agent
}

/// Returns the number of DNS queries that had this outcome.
fn query_count(agent: &TestAgent, outcome: &str) -> u64 {
    agent.status().dns.expect("a DNS server").queries[outcome]
}

impl DnsRig {
    /// Builds the topology. `prepare` runs on the node before its agent starts.
    fn new(kernel_fallback: &str, prepare: impl Fn(&Node)) -> Self {
        let mut bed = Testbed::new();
        let node = bed.node(1, 1);
        let (app, dns_pod) = (bed.pod(&node, "app", 2), bed.pod(&node, "dns", 3));
        bed.manifest(
            "nodes.yaml",
            &bed.dual_stack_node(1, VtepAnnotation::Viaduct),
        );
        let [v4, v6] = KUBE_DNS;
        bed.manifest(
            "services.yaml",
            &format!(
                "apiVersion: v1\nkind: Service\nmetadata: {{name: kube-dns, namespace: kube-system}}\n\
                 spec: {{clusterIPs: [{v4}, '{v6}'], \
                 ports: [{{name: dns, protocol: UDP, port: 53}}, {{name: dns-tcp, port: 53}}]}}\n---\n\
                 apiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\n\
                 metadata: {{name: kube-dns-1, namespace: kube-system, labels: {{kubernetes.io/service-name: kube-dns}}}}\n\
                 addressType: IPv4\nports: [{{name: dns-tcp, port: 8080}}]\nendpoints: [{{addresses: [{}]}}]\n---\n\
                 apiVersion: v1\nkind: Service\nmetadata: {{name: web, namespace: shop}}\n\
                 spec: {{clusterIP: 10.96.0.80, ports: [{{name: http, port: 80}}]}}\n",
                dns_pod.v4()
            ),
        );
        prepare(&node);
        let server = address_echo_server(&dns_pod.namespace);
        let agent = start_agent(&mut bed, &node, &[&app, &dns_pod], kernel_fallback);
        Self {
            bed,
            node,
            app,
            agent,
            dns_pod,
            _server: server,
        }
    }

    /// Resolves a name to an IPv4 address through glibc, with a pod's resolv.conf.
    fn resolve(&self, from: &Namespace, server: &str, options: &str, name: &str) -> Option<String> {
        let file = self
            .bed
            .directory
            .path()
            .join(format!("{}.conf", from.name));
        let text = format!(
            "nameserver {server}\nsearch shop.svc.cluster.local svc.cluster.local cluster.local\noptions ndots:5 {options}\n"
        );
        fs::write(&file, text).expect("a resolv.conf");
        let mount = "mount --bind \"$0\" /etc/resolv.conf && exec getent ahostsv4 \"$1\"";
        let output = from
            .command("unshare")
            .args(["--mount", "sh", "-c", mount])
            .arg(file)
            .arg(name)
            .output()
            .expect("getent runs");
        let text = String::from_utf8(output.stdout).expect("text");
        text.split_whitespace().next().map(str::to_owned)
    }

    /// Returns whether TCP connections to the `kube-dns` Service reach its pod rather than the
    /// agent.
    fn reaches_dns_pod(&self) -> bool {
        let server = probe_addresses(&self.app.namespace, KUBE_DNS[0], 53);
        server.is_some_and(|(server, _)| server == self.dns_pod.v4())
    }

    fn interface(&self) -> String {
        let mut command = self.node.namespace.command("ip");
        let output = command.args(["address", "show", "viaduct-dns"]).output();
        String::from_utf8(output.expect("ip runs").stdout).expect("text")
    }
}

#[test]
fn pods_and_hosts_resolve_names_at_kube_dns_address() {
    let cluster = DnsRig::new("", |_| {});
    let app = &cluster.app.namespace;
    let web = Some("10.96.0.80".to_owned());
    for server in KUBE_DNS {
        wait_for("a pod resolves a name", || {
            cluster.resolve(app, server, "", "web") == web
        });
    }
    for server in [KUBE_DNS[0], KUBE_DNS[1], NODE_LOCAL_DNS] {
        for options in ["", "use-vc"] {
            for from in [app, &cluster.node.namespace] {
                // Queries go to the fallback servers while the DNS thread stalls.
                wait_for(&format!("{} by {server} {options}", from.name), || {
                    cluster.resolve(from, server, options, "web.shop") == web
                });
            }
        }
    }
    wait_for("this node to take every connection", || {
        (0..10).all(|_| !cluster.reaches_dns_pod())
    });
    assert!(query_count(&cluster.agent, "cluster") > 0);
    let dns = cluster.agent.status().dns.expect("a DNS server");
    assert_eq!(dns.upstreams[0], "192.0.2.250:53");
    let (_, text) = cluster.agent.command("status");
    assert!(text.contains("listening on 169.254.20.10:53"), "{text}");
}

/// Returns the DNS response code that `dig` gets, or an empty string if there is no response.
fn response_code(from: &Namespace, options: &str, server: &str, name: &str) -> String {
    let mut dig = from.command("dig");
    dig.args(options.split_whitespace());
    dig.args(["+timeout=2", &format!("@{server}"), name]);
    let text = dig.output().expect("dig runs").stdout;
    let text = String::from_utf8_lossy(&text);
    let status = text.split("status: ").nth(1).unwrap_or_default();
    status.split(',').next().unwrap_or_default().to_owned()
}

#[test]
fn external_clients_are_refused() {
    let mut cluster = DnsRig::new("", |node| {
        node.namespace.run("ip address add 198.51.100.7/32 dev lo");
    });
    let outside = cluster.bed.node(9, 1).namespace;
    outside.run("ip route add default via 192.0.2.1");
    outside.run("ip -6 route add default via fd00:99::1");
    let name = "web.shop.svc.cluster.local";
    let refused = || query_count(&cluster.agent, "external-client");
    wait_for("a response at any address of the host", || {
        let host = &cluster.node.namespace;
        response_code(host, "-b 198.51.100.7", KUBE_DNS[0], name) == "NOERROR"
    });
    assert_eq!(refused(), 0);
    for server in [NODE_LOCAL_DNS, KUBE_DNS[0], KUBE_DNS[1], "10.244.1.0"] {
        for (transport, name) in [("+notcp", "example.com"), ("+tcp", name)] {
            wait_for(&format!("REFUSED at {server} {transport}"), || {
                response_code(&outside, transport, server, name) == "REFUSED"
            });
        }
    }
    assert!(refused() >= 8);

    // Forwarded to another node, the query would have this node's overlay address as its source.
    let object = cluster.bed.dual_stack_node(2, VtepAnnotation::Viaduct);
    cluster.bed.manifest("second.yaml", &object);
    for server in ["10.244.2.0", "fd00:10:244:2::"] {
        wait_for(&format!("REFUSED at {server}"), || {
            response_code(&outside, "", server, name) == "REFUSED"
        });
    }

    // A node's address is the source of its pods' masqueraded queries.
    let object = cluster.bed.dual_stack_node(9, VtepAnnotation::Viaduct);
    cluster.bed.manifest("other.yaml", &object);
    wait_for("a response to the new node", || {
        response_code(&outside, "", NODE_LOCAL_DNS, name) == "NOERROR"
    });
}

#[test]
fn dns_addresses_are_restored_until_cleanup() {
    let mut cluster = DnsRig::new("", |_| {});
    wait_for("the addresses", || {
        cluster.interface().contains(NODE_LOCAL_DNS)
    });
    cluster.node.namespace.run("ip link delete viaduct-dns");
    wait_for("the addresses to be restored", || {
        cluster.interface().contains(NODE_LOCAL_DNS)
    });
    let app = &cluster.app.namespace;
    wait_for("responses to resume", || {
        cluster.resolve(app, NODE_LOCAL_DNS, "", "web").is_some()
    });
    // While the agent is down, the `kube-dns` pods take over.
    cluster.agent.stop();
    assert!(cluster.reaches_dns_pod());
    cluster.agent.start();
    wait_for("this node to respond again", || !cluster.reaches_dns_pod());
    cluster.agent.kill();
    assert!(
        cluster.interface().contains(NODE_LOCAL_DNS),
        "a successor finds it"
    );
    cluster.agent.cleanup();
    assert_eq!(cluster.interface(), "");
}

#[test]
fn on_exit_remove_deletes_dns_interface() {
    let mut cluster = DnsRig::new("on_exit = \"remove\"", |_| {});
    wait_for("the addresses", || {
        cluster.interface().contains(NODE_LOCAL_DNS)
    });
    cluster.agent.stop();
    assert_eq!(cluster.interface(), "");
}

#[test]
fn address_on_another_interface_is_not_taken() {
    let cluster = DnsRig::new("", |node| {
        node.namespace.run("ip link add nodelocaldns type bridge");
        node.namespace.run(&format!(
            "ip address add {NODE_LOCAL_DNS}/32 dev nodelocaldns"
        ));
    });
    let problems = || cluster.agent.problems_text();
    wait_for("the conflict to be reported", || {
        problems().contains("is already on interface nodelocaldns")
    });
    assert_eq!(cluster.interface(), "");
    wait_for("the kube-dns pod to respond", || cluster.reaches_dns_pod());
    cluster.node.namespace.run("ip link delete nodelocaldns");
    wait_for("the problem to end", || {
        !problems().contains("nodelocaldns")
    });
    wait_for("this node to respond", || !cluster.reaches_dns_pod());
}

#[test]
fn dns_fails_over_to_another_node() {
    let mut cluster = DnsRig::new("", |_| {});
    let other = cluster.bed.node(2, 1);
    let object = cluster.bed.dual_stack_node(2, VtepAnnotation::Viaduct);
    cluster.bed.manifest("other.yaml", &object);
    let second = start_agent(&mut cluster.bed, &other, &[], "");
    let container = cluster.bed.namespace("container");
    Runtime::new(&cluster.agent).add(&Container::new(&container));

    let web = Some("10.96.0.80".to_owned());
    // Query over UDP, which the `kube-dns` pod does not serve.
    let resolves = |cluster: &DnsRig| {
        for from in [&container, &cluster.node.namespace] {
            wait_for("a name", || {
                cluster.resolve(from, KUBE_DNS[0], "timeout:1", "web.shop") == web
            });
        }
    };
    let mut before = 0;
    wait_for("each node to query itself", || {
        before = query_count(&second, "cluster");
        // Several rounds, so that a random choice of server cannot pass.
        (0..8).for_each(|_| resolves(&cluster));
        query_count(&second, "cluster") == before
    });
    wait_for("the other node to become a fallback server", || {
        let host = &cluster.node.namespace;
        let servers = host.run("nft list map inet viaduct dns_backends_ip");
        servers.contains("10.244.2.0")
    });
    cluster.agent.kill();
    resolves(&cluster);
    assert!(query_count(&second, "cluster") > before);
    wait_for("by TCP its own pod", || {
        let server = probe_addresses(&container, KUBE_DNS[0], 53);
        server.is_some_and(|(server, _)| server == cluster.dns_pod.v4())
    });

    cluster.agent.start();
    wait_for("this node to respond again", || {
        let before = query_count(&cluster.agent, "cluster");
        resolves(&cluster);
        query_count(&cluster.agent, "cluster") > before
    });
    cluster.agent.stop();
    let before = query_count(&second, "cluster");
    resolves(&cluster);
    assert!(query_count(&second, "cluster") > before);
}

#[test]
fn policies_treat_node_dns_as_kube_dns_pods() {
    let cluster = DnsRig::new("", |_| {});
    let allow = |rules: &str| {
        let text = format!(
            "apiVersion: v1\nkind: Pod\nmetadata: {{name: app, namespace: shop}}\nstatus: {{podIPs: [{{ip: {}}}]}}\n---\n\
             apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {{name: closed, namespace: shop}}\n\
             spec: {{podSelector: {{}}, policyTypes: [Egress], egress: [{rules}]}}\n",
            cluster.app.v4()
        );
        cluster.bed.manifest("policy.yaml", &text);
    };
    let resolves = || {
        let app = &cluster.app.namespace;
        let options = "timeout:1 attempts:1";
        (cluster.resolve(app, KUBE_DNS[0], options, "web")).is_some()
    };
    // The node has another server at the same address.
    let _other = address_echo_server(&cluster.node.namespace);
    let reaches_other = || probe_addresses(&cluster.app.namespace, NODE_LOCAL_DNS, 8080).is_some();
    wait_for("a name", resolves);
    assert!(reaches_other());
    allow("");
    // A failed query alone could be a stalled DNS thread.
    wait_for("the policy", || !reaches_other() && !resolves());
    allow(
        "{to: [{namespaceSelector: {}, podSelector: {matchLabels: {k8s-app: kube-dns}}}], ports: [{port: 53, protocol: UDP}]}",
    );
    wait_for("a name again", resolves);
    // A rule without ports allows all pods, but not the node's other servers.
    allow("{to: [{namespaceSelector: {}}]}");
    wait_for("a name as before", resolves);
    assert!(!reaches_other());
}

//! A cluster with a `kube-dns` Service, for policies with domain names. `name_server.py` describes
//! the names.

use std::io::{self, Read as _, Write as _};
use std::net::IpAddr;
use std::time::Duration;

use super::{
    AgentSetup, Namespace, PYTHON, Pod, Process, Testbed, Topology, TopologyBuilder, Transport,
    script, socket_address, wait_for,
};

/// The ClusterIPs of the `kube-dns` Service.
pub const KUBE_DNS: [&str; 2] = ["10.96.53.10", "fd00:96::5310"];

/// Returns the name in `domain` that resolves to `address`.
pub fn name_of(address: &str, domain: &str) -> String {
    format!("{}.{domain}", address.replace(['.', ':'], "-"))
}

/// The code of a DNS response, and its addresses.
pub type Answer = (u8, Vec<String>);

impl Namespace {
    pub fn name_server(&self) -> Process {
        self.name_server_at(&["::"])
    }

    pub fn name_server_at(&self, addresses: &[&str]) -> Process {
        let (script, addresses) = (script("name_server.py"), addresses.join(" "));
        let mut server = self.spawn(&format!("{PYTHON} {script} {addresses}"));
        assert_eq!(server.line(), "ready");
        server
    }

    /// Sends one query on a new socket, and waits up to three seconds.
    pub fn lookup(&self, transport: Transport, server: &str, name: &str) -> io::Result<Answer> {
        let mut query = vec![0, 0, 0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
        for label in name.split('.') {
            query.extend([&[label.len() as u8], label.as_bytes()].concat());
        }
        query.extend([0, 0, if name.contains("fd00-") { 28 } else { 1 }, 0, 1]);
        query[1] = query.len() as u8 - 2;
        let mut socket = self.flow(transport, socket_address(server, 53), 0)?.socket;
        socket.set_read_timeout(Some(Duration::from_secs(3)))?;
        socket.set_write_timeout(Some(Duration::from_secs(3)))?;
        let mut response = vec![0; 8192];
        if transport == Transport::Tcp {
            socket.write_all(&query)?;
            socket.read_exact(&mut response[..2])?;
            response.truncate(u16::from_be_bytes([response[0], response[1]]).into());
            socket.read_exact(&mut response)?;
        } else {
            socket.write_all(&query[2..])?;
            let length = socket.read(&mut response)?;
            response.truncate(length);
        }
        assert_eq!(response[..2], query[2..4], "the ID");
        // Each record's name is a pointer.
        let (mut records, mut addresses) = (&response[query.len() - 2..], Vec::new());
        while let Some((header, rest)) = records.split_first_chunk::<12>() {
            let (data, rest) = rest.split_at(header[11].into());
            addresses.extend(<[u8; 4]>::try_from(data).map(|it| IpAddr::from(it).to_string()));
            addresses.extend(<[u8; 16]>::try_from(data).map(|it| IpAddr::from(it).to_string()));
            records = rest;
        }
        Ok((response[3] & 15, addresses))
    }

    /// Resolves `name` at `kube-dns` over UDP, with retries.
    pub fn resolve(&self, name: &str) -> Vec<String> {
        let mut addresses = Vec::new();
        wait_for(name, || {
            (_, addresses) = (self.lookup(Transport::Udp, KUBE_DNS[0], name)).unwrap_or_default();
            !addresses.is_empty()
        });
        addresses
    }

    /// Waits until this node redirects the queries of the pod with this IPv4 address to its proxy.
    pub fn await_dns_proxy(&self, pod: &str) {
        let lists = |set: &str, text: &str| {
            let mut nft = self.command("nft");
            let output = nft.args(["list", "set", "inet", "viaduct", set]).output();
            String::from_utf8_lossy(&output.expect("nft runs").stdout).contains(text)
        };
        wait_for("the DNS proxy", || {
            lists("dns_proxy_clients", &format!("{pod} . ")) && lists("dns_proxy_alive", "elements")
        });
    }
}

impl Testbed {
    /// Writes the `kube-dns` Service with these backends.
    pub fn write_kube_dns(&self, pods: &[&Pod]) {
        let ports = "[{name: dns, protocol: UDP, port: 53}, {name: dns-tcp, port: 53}]";
        let backends: Vec<_> = pods.iter().map(|it| it.backend()).collect();
        let objects = format!(
            "apiVersion: v1\nkind: Service\nmetadata: {{name: kube-dns, namespace: shop}}\n\
             spec: {{clusterIPs: {KUBE_DNS:?}, ports: {ports}}}\n{}",
            self.slices("kube-dns", ports, &backends)
        );
        self.manifest("kube-dns.yaml", &objects.replace("shop", "kube-system"));
    }
}

impl Topology<3> {
    /// Starts the pods `app` and `other` on node 1, and `dns` behind `kube-dns` on node 2. `more`
    /// continues `[kubernetes]`. The pod `dns` and the external host serve DNS and port 8080. That
    /// host has all addresses of 203.0.113.0/24 and fd00:113::/64.
    pub fn with_kube_dns(more: &str) -> Self {
        let hosts = TopologyBuilder::new();
        hosts.outside.ip(&[
            "route add local 203.0.113.0/24 dev lo",
            "route add local fd00:113::/64 dev lo",
        ]);
        let setup = AgentSetup {
            kernel_fallback: "masquerade = true",
            more: &format!("services = true\n{more}"),
            ..AgentSetup::default()
        };
        let cluster = hosts.start([(1, "app"), (1, "other"), (2, "dns")], &setup);
        let [app, _, dns] = &cluster.pods;
        cluster.bed.write_kube_dns(&[dns]);
        let servers = [&dns.namespace, &cluster.outside];
        let servers = servers.map(|it| (it.name_server(), it.serve("server", &[8080])));
        app.namespace.await_ping(&dns.v6());
        app.namespace.await_ping("fd00:99::50");
        app.namespace.resolve("ready.test");
        cluster.with_servers(servers)
    }

    /// Writes a ClusterNetworkPolicy that lets `app` reach only port 53, and port 8080 of `names`.
    /// Waits until some such policy applies.
    pub fn allow_domains(&self, annotations: &str, names: &[&str]) {
        let port = |protocol, n| format!("{{{protocol}: {{destinationPort: {{number: {n}}}}}}}");
        let (udp, tcp, web) = (port("udp", 53), port("tcp", 53), port("tcp", 8080));
        let all = "to: [{networks: [0.0.0.0/0, '::/0']}]";
        let policy = format!(
            "apiVersion: policy.networking.k8s.io/v1beta1\nkind: ClusterNetworkPolicy\n\
             metadata: {{name: names, annotations: {{{annotations}}}}}\n\
             spec:\n  tier: Admin\n  priority: 1\n  \
             subject: {{pods: {{namespaceSelector: {{}}, podSelector: {{matchLabels: {{app: app}}}}}}}}\n  \
             egress:\n  - {{action: Accept, {all}, protocols: [{udp}, {tcp}]}}\n  \
             - {{action: Accept, to: [{{domainNames: {names:?}}}], protocols: [{web}]}}\n  \
             - {{action: Deny, {all}}}\n"
        );
        self.bed.manifest("domains.yaml", &policy);
        self.await_domain_rules();
    }

    /// Waits until the proxy gets the queries of `app`. The fast path learns of a pod's first policy
    /// after nftables, and forwards queries to other pods until then.
    pub fn await_domain_rules(&self) {
        self.nodes[0].namespace.await_dns_proxy(&self.pods[0].v4());
        wait_for("the fast path", || self.agents[0].status().isolated > 0);
    }
}

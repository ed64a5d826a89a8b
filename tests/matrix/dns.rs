//! The cluster's DNS. Only the server that a query must reach is running, so a response proves the
//! query's path.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::axes::{Combination, Dns, Services};
use super::cluster::Cluster;
use super::model::{Family, SPECIAL_PODS, node_of, pod_index};
use super::probe::concurrently;
use crate::common::{KUBE_DNS, NODE_LOCAL_DNS, Process, Testbed, Topology, Transport, name_of};

/// The pods that send queries.
pub(super) const CLIENTS: [&str; 2] = ["app", "near"];
/// The queries that must succeed in a row. Each goes to a random backend.
const SERIES: usize = 4;

impl Combination {
    /// Returns the `nameserver` of the pods.
    pub(super) fn name_server(self, family: Family) -> SocketAddr {
        let addresses = match (self.dns(), self.services()) {
            (Dns::Cache, _) | (Dns::Viaduct, Services::KubeProxy) => NODE_LOCAL_DNS,
            _ => KUBE_DNS,
        };
        SocketAddr::new(addresses[family as usize].parse().expect("an address"), 53)
    }

    /// Returns the addresses of NodeLocal DNSCache, if the clients' node has it.
    pub(super) fn cache_addresses(self) -> Option<Vec<&'static str>> {
        match self.dns() {
            Dns::Cache => Some(NODE_LOCAL_DNS.into()),
            Dns::CacheOnClusterIp => Some([NODE_LOCAL_DNS, KUBE_DNS].concat()),
            Dns::Plain | Dns::Renamed | Dns::Viaduct => None,
        }
    }
}

/// Writes the DNS Service, and appends the agents' table to `config`.
pub(super) fn prepare(bed: &Testbed, combination: Combination, config: &mut String) {
    let name = match combination.dns() {
        Dns::Renamed => "rke2-coredns-rke2-coredns",
        _ => "kube-dns",
    };
    let ports = "[{name: dns, protocol: UDP, port: 53}, {name: dns-tcp, port: 53}]";
    let backends =
        SPECIAL_PODS.map(|pod| (Family::BOTH.map(|it| it.pod(pod).to_string()), node_of(pod)));
    let objects = format!(
        "apiVersion: v1\nkind: Service\n\
         metadata: {{name: {name}, namespace: shop, labels: {{k8s-app: kube-dns}}}}\n\
         spec: {{clusterIPs: {KUBE_DNS:?}, ports: {ports}}}\n{}",
        bed.slices(name, ports, &backends)
    );
    bed.manifest("dns.yaml", &objects.replace("shop", "kube-system"));
    if combination.dns() == Dns::Viaduct {
        let listen = format!("listen = {NODE_LOCAL_DNS:?}\n");
        config.extend(["\n[dns]\nupstreams = ['192.0.2.50']\n", &listen]);
    }
}

pub(super) fn start_servers(topology: &Topology<6>, combination: Combination) -> Vec<Process> {
    if let Some(addresses) = combination.cache_addresses() {
        vec![topology.nodes[0].namespace.name_server_at(&addresses)]
    } else if combination.dns() == Dns::Viaduct {
        vec![topology.outside.name_server()]
    } else {
        let pods = SPECIAL_PODS.map(|it| &topology.pods[pod_index(it)]);
        pods.map(|it| it.namespace.name_server()).into()
    }
}

impl Cluster {
    /// Lets each client resolve an IPv4 and an IPv6 address in `domain`, over UDP and TCP.
    pub(super) fn resolve(
        &self,
        addresses: [&str; 2],
        domain: &str,
        timeout: Duration,
    ) -> Vec<Result<(), String>> {
        let deadline = Instant::now() + timeout;
        let cases = (CLIENTS.into_iter())
            .flat_map(|client| Family::BOTH.map(|it| (client, it)))
            .flat_map(|ends| [Transport::Udp, Transport::Tcp].map(|it| (ends, it)));
        concurrently(cases, |((client, family), transport)| {
            let pod = &self.topology.pods[pod_index(client)].namespace;
            let server = self.combination.name_server(family).ip().to_string();
            let address = addresses[family as usize];
            let lookup = |_| match pod.lookup(transport, &server, &name_of(address, domain)) {
                Ok((0, found)) if found == [address] => Ok(()),
                other => Err(format!(
                    "{transport:?} from {client} to {server}: {other:?}"
                )),
            };
            loop {
                let result = (0..SERIES).try_for_each(&lookup);
                if result.is_ok() || Instant::now() > deadline {
                    return result;
                }
                std::thread::sleep(Duration::from_secs(1));
            }
        })
    }
}

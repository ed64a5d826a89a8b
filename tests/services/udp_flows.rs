//! Tests the UDP flows that the fast path opens. See `router/bpf/services/udp_flows.bpf.c`.

mod parity;

use std::io::ErrorKind;
use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicU16, Ordering};
use std::thread::sleep;
use std::time::Duration;

use crate::common::nat_cluster::{SERVICE, SERVICES};
use crate::common::{Namespace, Pod, TestAgent, TestAttachMode, Topology, wait_for};

/// A time after which the fast path's entries have expired (`OFFLOAD_EXPIRY`).
const EXPIRY: Duration = Duration::from_millis(3200);
const TIMEOUT: Duration = Duration::from_secs(20);
const SHORT_TIMEOUT: Duration = Duration::from_millis(200);

/// Skips the test unless the fast path runs at tc on every interface.
fn cluster() -> Topology<3> {
    TestAttachMode::need_default();
    let keys = format!("{SERVICES}policies = true\n");
    let cluster = Topology::nat(&keys);
    for node in &cluster.nodes {
        node.namespace.run(
            "nft add table inet test ; \
                 add chain inet test forward { type filter hook forward priority -1 ; } ; \
                 add rule inet test forward meta l4proto udp counter",
        );
        (node.namespace).run("sysctl -qw net.netfilter.nf_conntrack_udp_timeout=900");
    }
    cluster
}

/// Returns the packet count of the first counter in the nftables table `test`.
fn test_counter(at: &Namespace) -> u32 {
    let table = at.run("nft list table inet test");
    let mut words = table.split_whitespace().skip_while(|it| *it != "packets");
    words
        .nth(1)
        .and_then(|it| it.parse().ok())
        .expect("a count")
}

/// Returns the number of datagrams that the nodes' kernels have forwarded.
fn kernel_datagrams(cluster: &Topology<3>) -> u32 {
    cluster
        .nodes
        .iter()
        .map(|it| test_counter(&it.namespace))
        .sum()
}

fn socket(pod: &Pod, port: u16) -> UdpSocket {
    (pod.namespace.enter(|| UdpSocket::bind(("::", port)))).expect("a socket")
}

/// Returns a socket with a port that no earlier flow has used.
fn new_client(pod: &Pod) -> UdpSocket {
    static NEXT_PORT: AtomicU16 = AtomicU16::new(2000);
    socket(pod, NEXT_PORT.fetch_add(1, Ordering::Relaxed))
}

/// Returns the next datagram's length and source.
fn receive(socket: &UdpSocket, timeout: Duration) -> Result<(usize, SocketAddr), ErrorKind> {
    socket.set_read_timeout(Some(timeout)).expect("a timeout");
    socket.recv_from(&mut [0; 5000]).map_err(|e| e.kind())
}

/// Sends a datagram on a new flow. Returns the connected client if `server` receives it.
fn open(pod: &Pod, to: (&str, u16), server: &UdpSocket) -> Option<UdpSocket> {
    let client = new_client(pod);
    client.connect(to).expect("a route");
    client.send(&[0]).expect("a datagram");
    let mut arrived = std::iter::from_fn(|| receive(server, SHORT_TIMEOUT).ok());
    arrived
        .any(|it| client.local_addr().ok() == Some(it.1))
        .then_some(client)
}

/// Returns whether `client` receives a reply of `size` bytes, from the address that it sends to.
fn replies(server: &UdpSocket, client: &UdpSocket, size: usize, timeout: Duration) -> bool {
    let to = client.local_addr().expect("an address");
    server.send_to(&vec![0; size], to).expect("a datagram");
    receive(client, timeout).is_ok_and(|it| it.0 == size)
}

/// Opens a flow from the first pod, whose request and reply both skip the kernel. A starved agent
/// counts as hung, so that can take several attempts.
fn open_on_fast_path(cluster: &Topology<3>, to: (&str, u16), server: &UdpSocket) -> UdpSocket {
    let mut client = None;
    wait_for(&format!("the fast path to open a flow to {to:?}"), || {
        let before = kernel_datagrams(cluster);
        client =
            open(&cluster.pods[0], to, server).filter(|it| replies(server, it, 1, SHORT_TIMEOUT));
        client.is_some() && kernel_datagrams(cluster) == before
    });
    client.expect("a flow")
}

#[test]
fn the_kernel_knows_the_flows_that_the_fast_path_opens() {
    let mut cluster = cluster();
    let servers = [1, 2].map(|pod| socket(&cluster.pods[pod], 8080));
    open_on_fast_path(&cluster, (SERVICE[0], 80), &servers[0]);

    cluster.allow_only_port(8080);
    cluster.use_backends(&[&cluster.pods[1], &cluster.pods[2]]);
    let mut idle = Vec::new();
    for (pod, server) in cluster.pods[1..].iter().zip(&servers) {
        let (v4, v6) = (pod.v4(), pod.v6());
        for to in [
            (&*v4, 8080),
            (&v6, 8080),
            (SERVICE[0], 80),
            (SERVICE[1], 80),
        ] {
            let client = open_on_fast_path(&cluster, to, server);
            assert!(
                replies(server, &client, 4000, TIMEOUT),
                "fragments from {to:?}"
            );
            idle.push((server, open_on_fast_path(&cluster, to, server)));
        }
    }
    cluster.agents.iter_mut().for_each(TestAgent::kill);
    sleep(EXPIRY);
    for (server, client) in &idle {
        assert!(replies(server, client, 1, TIMEOUT), "{client:?}");
    }
}

#[test]
fn natively_routed_flows_open_on_the_fast_path() {
    let mut cluster = cluster();
    for agent in &mut cluster.agents {
        agent.edit_config("[underlay]", "[underlay]\nrouting = 'auto'");
        agent.stop();
        agent.start();
    }
    cluster.allow_only_port(8080);
    wait_for("native routes", || {
        (cluster.agents.iter()).all(|it| it.status().native_routes == Some(2))
    });
    let far = &cluster.pods[2];
    let server = socket(far, 8080);
    for address in [far.v4(), far.v6()] {
        let client = open_on_fast_path(&cluster, (&address, 8080), &server);
        assert!(replies(&server, &client, 4000, TIMEOUT), "{address}");
    }
}

#[test]
fn a_first_datagram_gets_its_icmp_error() {
    let cluster = cluster();
    cluster.allow_only_port(8080);
    for backend in &cluster.pods[1..] {
        cluster.use_backends(&[backend]);
        for address in SERVICE {
            wait_for(&format!("an error from {address}"), || {
                let (client, before) = (new_client(&cluster.pods[0]), kernel_datagrams(&cluster));
                client.connect((address, 80)).expect("a route");
                client.send(&[0]).expect("a datagram");
                receive(&client, SHORT_TIMEOUT) == Err(ErrorKind::ConnectionRefused)
                    && kernel_datagrams(&cluster) == before
            });
        }
    }
}

#[test]
fn a_policy_at_either_end_denies_flows_to_a_service() {
    let cluster = cluster();
    let [app, near, _] = &cluster.pods;
    let (server, bed) = (socket(near, 8080), &cluster.bed);
    bed.manifest(
        "pods.yaml",
        &(bed.pod_object(app, "Egress") + &bed.pod_object(near, "Ingress")),
    );
    // A denial makes the client back off from the frontend, so each end has its own.
    for (direction, address) in ["Egress", "Ingress"].into_iter().zip(SERVICE) {
        let allow = |protocol: &str| {
            let rules = direction.to_lowercase();
            let policy = format!(
                "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\n\
                 metadata: {{name: one, namespace: shop}}\n\
                 spec: {{podSelector: {{matchLabels: {{app: {direction}}}}}, policyTypes: [{direction}], \
                 {rules}: [{{ports: [{{protocol: {protocol}, port: 8080}}]}}]}}\n"
            );
            bed.manifest("policy.yaml", &policy);
            let rule = format!("{} dport 8080", protocol.to_lowercase());
            wait_for("the policy", || {
                (cluster.nodes[0].namespace.agent_table()).contains(&rule)
            });
            cluster.await_datapath();
        };
        allow("UDP");
        let client = open_on_fast_path(&cluster, (address, 80), &server);
        allow("TCP");
        assert!(!replies(&server, &client, 1, SHORT_TIMEOUT), "{direction}");
        assert!(open(app, (address, 80), &server).is_none(), "{direction}");
    }
}

#[test]
fn a_backend_that_needs_the_kernel_gets_its_share() {
    let cluster = cluster();
    let [_, near, far] = &cluster.pods;
    let servers = [near, far].map(|pod| socket(pod, 8080));
    cluster.use_backends(&[near, far]);
    open_on_fast_path(&cluster, (SERVICE[0], 80), &servers[1]);
    near.namespace.run(
        "nft add table inet test ; add chain inet test in { type filter hook input priority 0 ; } ; \
         add rule inet test in ip saddr 10.244.1.0 udp dport 8080 counter",
    );
    // A pod's flows to itself need SNAT.
    for _ in 0..1000 {
        new_client(near)
            .send_to(&[0], (SERVICE[0], 80))
            .expect("a datagram");
    }
    let share = test_counter(&near.namespace);
    assert!((400..600).contains(&share), "{share} of 1000");
}

#[test]
fn a_removed_backend_cannot_reply_as_the_service() {
    let cluster = cluster();
    let [old, new] = [1, 2].map(|pod| socket(&cluster.pods[pod], 8080));
    let client = open_on_fast_path(&cluster, (SERVICE[0], 80), &old);
    cluster.use_backends(&[&cluster.pods[2]]);
    // The kernel handles fragments, so the fast path's entries keep the old backend.
    wait_for("the flow to move", || {
        client.send(&[0; 4000]).expect("a datagram");
        receive(&new, SHORT_TIMEOUT).is_ok()
    });
    sleep(EXPIRY);
    assert!(replies(&new, &client, 1, TIMEOUT));
    assert!(!replies(&old, &client, 1, SHORT_TIMEOUT));
}

#[test]
fn one_socket_reaches_a_backend_directly_and_through_its_service() {
    let cluster = cluster();
    let near = &cluster.pods[1];
    let server = socket(near, 8080);
    let client = open_on_fast_path(&cluster, (SERVICE[0], 80), &server);
    for to in [(&*near.v4(), 8080), (SERVICE[0], 80)] {
        client.connect(to).expect("a route");
        client.send(&[0]).expect("a datagram");
        let (_, source) = receive(&server, TIMEOUT).expect("the request");
        server.send_to(&[0], source).expect("a datagram");
        assert!(receive(&client, TIMEOUT).is_ok(), "{to:?}");
    }
}

#[test]
fn a_node_local_cache_takes_over_a_cluster_ip() {
    let cluster = cluster();
    let (to, host) = ((SERVICE[0], 80), &cluster.nodes[0].namespace);
    open_on_fast_path(&cluster, to, &socket(&cluster.pods[1], 8080));
    host.run(&format!("ip address add {}/32 dev lo", to.0));
    host.run(
        "nft add chain inet test raw { type filter hook prerouting priority raw ; } ; \
         add rule inet test raw udp dport 80 notrack",
    );
    let cache = host.enter(|| UdpSocket::bind("[::]:80")).expect("a socket");
    wait_for("a query at the cache", || {
        open(&cluster.pods[0], to, &cache).is_some()
    });
}

#[test]
fn the_kernel_can_evict_the_entries_of_the_fast_path() {
    let cluster = cluster();
    let (to, server) = ((SERVICE[0], 80), socket(&cluster.pods[1], 8080));
    let client = open_on_fast_path(&cluster, to, &server);
    let port = client.local_addr().expect("an address").port();
    let entry = (cluster.nodes[0].namespace).run(&format!("conntrack -L -p udp --sport {port}"));
    assert!(
        entry.contains("dport=80 ") && !entry.contains("ASSURED"),
        "{entry}"
    );
}

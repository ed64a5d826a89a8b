//! Sockets and counters for the tests of AF_XDP mode.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use crate::common::{
    AgentSetup, LONG_HEARTBEAT, MAX_QUEUE_WAIT, NodePair, Pod, TestAgent, TestAttachMode, wait_for,
};

pub(super) const PORT: u16 = 8080;
const TIMEOUT: Option<Duration> = Some(Duration::from_secs(20));
const ROUND_TRIPS: u64 = 40;

pub(super) fn setup() -> AgentSetup<'static> {
    AgentSetup {
        workers: LONG_HEARTBEAT,
        // As long as the heartbeat timeout. A full queue still moves its flows to the fast path.
        environment: &[(MAX_QUEUE_WAIT, "8000")],
        attach_mode: Some(TestAttachMode::AfXdp),
        ..AgentSetup::default()
    }
}

pub(super) fn bind(pod: &Pod, port: u16) -> UdpSocket {
    let socket = pod.namespace.enter(|| UdpSocket::bind(("::", port)));
    let socket = socket.unwrap();
    socket.set_read_timeout(TIMEOUT).unwrap();
    socket
}

pub(super) fn connect_udp(pod: &Pod, to: (&str, u16)) -> UdpSocket {
    let socket = bind(pod, 0);
    socket.connect(to).unwrap();
    socket
}

/// Returns both ends of a connection to `to`, which must reach the server's [`PORT`].
pub(super) fn connect_tcp(client: &Pod, server: &Pod, to: (&str, u16)) -> [TcpStream; 2] {
    let listener = server.namespace.enter(|| TcpListener::bind(("::", PORT)));
    let near = client.namespace.enter(|| TcpStream::connect(to)).unwrap();
    let ends = [near, listener.unwrap().accept().unwrap().0];
    for end in &ends {
        end.set_nodelay(true).unwrap();
        end.set_read_timeout(TIMEOUT).unwrap();
    }
    ends
}

pub(super) fn udp_round_trip(client: &UdpSocket, server: &UdpSocket) {
    let mut bytes = [0; 3];
    client.send(b"abc").unwrap();
    let (_, from) = server.recv_from(&mut bytes).unwrap();
    server.send_to(&bytes, from).unwrap();
    client.recv(&mut bytes).unwrap();
    assert_eq!(&bytes, b"abc");
}

pub(super) fn tcp_round_trip([client, server]: &[TcpStream; 2]) {
    for (mut from, mut to) in [(client, server), (server, client)] {
        from.write_all(b"abc").unwrap();
        to.read_exact(&mut [0; 3]).unwrap();
    }
}

/// Returns the number of packets that each worker has received.
pub(super) fn by_worker(agent: &TestAgent) -> Vec<u64> {
    let workers = agent.status().workers;
    workers.iter().map(|it| it.rx_packets).collect()
}

pub(super) fn by_workers(agent: &TestAgent) -> u64 {
    by_worker(agent).iter().sum()
}

/// Returns the thread ID of an agent's first worker.
pub(super) fn worker_thread(agent: &TestAgent) -> String {
    let threads = std::fs::read_dir(format!("/proc/{}/task", agent.pid())).unwrap();
    let worker = threads.flatten().find(|it| {
        std::fs::read_to_string(it.path().join("comm")).is_ok_and(|name| name == "worker-0\n")
    });
    worker.unwrap().file_name().into_string().unwrap()
}

/// Waits until each agent's workers forward both directions of a series of round trips.
pub(super) fn await_workers(what: &str, agents: &[TestAgent], round_trip: impl Fn()) {
    wait_for(&format!("the workers to forward {what}"), || {
        let before: Vec<_> = agents.iter().map(by_workers).collect();
        (0..ROUND_TRIPS).for_each(|_| round_trip());
        let mut all = agents.iter().zip(before);
        all.all(|(agent, before)| by_workers(agent) - before >= 2 * ROUND_TRIPS)
    });
}

/// Returns one of a pod's kernel counters, by its name in nstat(8).
pub(super) fn kernel_counter(pod: &Pod, name: &str) -> u64 {
    let text = pod.namespace.run(&format!("nstat -asz {name}"));
    let mut words = text.split_whitespace().skip_while(|it| *it != name);
    words.nth(1).and_then(|it| it.parse().ok()).expect(name)
}

/// Runs these C statements on each `skb` that the switch sends to the second node.
pub(super) fn run_in_switch(pair: &NodePair, statements: &str) {
    let source = pair.bed.directory.path().join("switch.c");
    let text = format!(
        "#include <linux/bpf.h>\n#include <bpf/bpf_helpers.h>\n\
         SEC(\"tc\") int run(struct __sk_buff *skb) {{ {statements} return 0; }}"
    );
    std::fs::write(&source, text).unwrap();
    let (source, arch) = (source.display(), std::env::consts::ARCH);
    let (switch, port) = (&pair.nodes[1].switch, &pair.nodes[1].switch_port);
    switch.run(&format!(
        "clang -O2 -target bpf -I/usr/include/{arch}-linux-gnu -c {source} -o {source}.o"
    ));
    switch.run(&format!("tc qdisc replace dev {port} clsact"));
    switch.run(&format!(
        "tc filter replace dev {port} egress pref 1 handle 1 bpf da obj {source}.o sec tc"
    ));
}

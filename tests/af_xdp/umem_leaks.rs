//! Checks that no UMEM frame leaks while pod interfaces are created and deleted under traffic.

#![allow(clippy::format_push_string, reason = "a batch is made once")]

use std::fs;
use std::process::{Child, Stdio};

use viaduct_api::interfaces::InterfaceState;

use crate::common::{Namespace, Pod, TestAgent, Testbed, run_ok, wait_for};

/// The number of pod interfaces that each round deletes and recreates.
const PORTS_PER_ROUND: u8 = 8;
const ROUNDS: u32 = 125;
const PACKETS: u64 = 1_000_000;

/// A child process that is killed on drop.
struct BackgroundProcess(Child);

impl BackgroundProcess {
    fn start(namespace: &Namespace, program: &str, args: &str) -> Self {
        let mut command = namespace.command(program);
        command
            .args(args.split_whitespace())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        Self(command.spawn().expect("the program starts"))
    }
}

impl Drop for BackgroundProcess {
    fn drop(&mut self) {
        // nsenter has exec'd the program, so this kills only the program.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Runs `lines` in a namespace with one `ip -batch` call.
fn ip_batch(namespace: &Namespace, bed: &Testbed, lines: &str) {
    let file = bed.directory.path().join("batch");
    fs::write(&file, lines).expect("a batch is written");
    let mut ip = namespace.command("ip");
    run_ok(ip.arg("-batch").arg(&file));
}

fn count_interfaces_in_state(agent: &TestAgent, state: InterfaceState) -> usize {
    let interfaces = agent.interfaces().interfaces;
    interfaces
        .iter()
        .filter(|interface| interface.state == state)
        .count()
}

#[test]
fn no_umem_frame_leaks_under_traffic_and_port_churn() {
    let mut bed = Testbed::new();
    let a = bed.node(1, 2);
    let (web, dns) = (bed.pod(&a, "web", 2), bed.pod(&a, "dns", 3));
    let transient: Vec<Pod> = (0..PORTS_PER_ROUND)
        .map(|n| Pod {
            namespace: a.namespace.clone(),
            interface: format!("veth-p{n}"),
            n: 1,
            host: 100 + n,
            queues: 2,
            on_subnet: false,
        })
        .collect();
    let (mut make, mut delete) = (String::new(), String::new());
    for pod in &transient {
        let name = &pod.interface;
        make += &format!(
            "link add {name} mtu 1450 numrxqueues 2 numtxqueues 2 type veth peer name {name}p mtu 1450 numrxqueues 2 numtxqueues 2\n\
             link set {name} up\nlink set {name}p up\n"
        );
        delete += &format!("link delete {name}\n");
    }
    ip_batch(&a.namespace, &bed, &make);
    let pods: Vec<&Pod> = [&web, &dns].into_iter().chain(&transient).collect();
    let agent = bed.agent(&a, &pods, &[], "count = 2");
    let steady = pods.len() + 1 - usize::from(PORTS_PER_ROUND);

    let _server = BackgroundProcess::start(&dns.namespace, "iperf3", "-s");
    wait_for("iperf3 to listen", || {
        dns.namespace.run("ss -ltnH").contains(":5201")
    });
    let words = format!("-c {} -u -b 30M -l 100 -P 4 -t 600", dns.v4());
    let client = BackgroundProcess::start(&web.namespace, "iperf3", &words);
    let forwarded = || agent.traffic("veth-dns").tx_packets;
    wait_for("the stream to begin", || forwarded() > 1000);
    for round in 0..ROUNDS {
        let before = forwarded();
        wait_for("the ports to be attached", || {
            count_interfaces_in_state(&agent, InterfaceState::Up) == steady + transient.len()
        });
        ip_batch(&a.namespace, &bed, &delete);
        wait_for("the ports to go down", || {
            count_interfaces_in_state(&agent, InterfaceState::Up) == steady
        });
        ip_batch(&a.namespace, &bed, &make);
        wait_for(&format!("the stream in round {round}"), || {
            forwarded() > before
        });
    }
    while forwarded() < PACKETS {
        let now = forwarded();
        std::thread::sleep(std::time::Duration::from_millis(500));
        wait_for(&format!("more than {now} packets"), || forwarded() > now);
    }
    drop(client);
    agent.assert_no_frame_leaks();
    agent.assert_balanced();
    for endpoint in agent.interfaces().interfaces {
        assert_eq!(
            endpoint.sockets.map(|it| it.invalid_descriptors),
            Some(0),
            "{endpoint:?}"
        );
    }
}

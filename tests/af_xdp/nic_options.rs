//! Tests the options of the underlay's sockets: the send buffer, and the kernel's busy polling.

use std::process::Command;

use super::rig::{PORT, await_workers, bind, connect_udp, setup, udp_round_trip};
use crate::common::{AgentSetup, NodePair, PYTHON, TestAgent, Testbed, run_ok};

const SO_SNDBUF: u32 = 7;
const SO_PREFER_BUSY_POLL: u32 = 69;

/// Prints an option of each AF_XDP socket of a process. It borrows them with pidfd_getfd(2).
const READ_OPTION: &str = r"
import ctypes, os, socket, sys
pid, option = map(int, sys.argv[1:])
libc, process = ctypes.CDLL(None), os.pidfd_open(pid)
def read(fd: int, name: int) -> int:
    value, size = ctypes.c_int(), ctypes.c_int(4)
    libc.getsockopt(fd, socket.SOL_SOCKET, name, ctypes.byref(value), ctypes.byref(size))
    return value.value
for name in os.listdir(f'/proc/{pid}/fd'):
    fd = libc.syscall(438, process, int(name), 0)
    if read(fd, socket.SO_DOMAIN) == 44:
        print(read(fd, option))
";

/// Counts an agent's AF_XDP sockets on which `option` has this value.
fn sockets_with(agent: &TestAgent, option: u32, value: u32) -> usize {
    let numbers = [agent.pid(), option].map(|it| it.to_string());
    let values = run_ok(Command::new(PYTHON).args(["-c", READ_OPTION]).args(numbers));
    assert!(!values.is_empty(), "no sockets");
    values.lines().filter(|it| it.parse() == Ok(value)).count()
}

#[test]
fn the_send_buffer_holds_the_tx_ring_of_an_underlay_that_is_no_veth() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    node.namespace.ip(&[
        "link set eth0 down",
        "address flush dev eth0",
        "link set eth0 name phys0",
        "link add eth0 up type bridge",
        "link set phys0 up master eth0",
        "address add 192.0.2.1/24 dev eth0",
    ]);
    let pod = bed.pod(&node, "web", 2);
    let setup = AgentSetup {
        underlay: "xdp = 'generic'",
        ..setup()
    };
    let agent = bed.agent_with(&node, &[&pod], &[], &setup);
    assert_eq!(sockets_with(&agent, SO_SNDBUF, 2048 * 4096), 1);
}

#[test]
fn busy_workers_request_busy_polling_if_the_nic_defers_its_interrupts() {
    let mut pair = NodePair::new(&AgentSetup {
        underlay: "xdp = 'native'",
        ..setup()
    });
    pair.agents[0].edit_config("[workers]", "[workers]\npolling = 'busy'");
    for (deferrals, polls) in [(0, false), (2, true)] {
        pair.agents[0].stop();
        let script = format!(
            "cd /sys/class/net/eth0; echo {deferrals} >napi_defer_hard_irqs; \
             echo 200000 >gro_flush_timeout"
        );
        let host = &pair.nodes[0].namespace.name;
        run_ok(Command::new("ip").args(["netns", "exec", host, "sh", "-ec", &script]));
        pair.agents[0].start();
        let polled = sockets_with(&pair.agents[0], SO_PREFER_BUSY_POLL, 1);
        assert_eq!(polled, usize::from(polls));
        let device = pair.agents[0].status().underlay.device;
        let reason = device.and_then(|it| it.reason).unwrap_or_default();
        assert_eq!(reason.contains("busy polling"), polls, "{reason}");
    }
    let [web, far] = &pair.pods;
    let (client, server) = (connect_udp(web, (&far.v4(), PORT)), bind(far, PORT));
    await_workers("UDP", &pair.agents, || udp_round_trip(&client, &server));
    pair.agents[0].assert_no_frame_leaks();
}

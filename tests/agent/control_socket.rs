//! Tests of the control socket with idle clients, concurrent clients and no free file descriptors.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::time::Duration;

use crate::common::{TestAgent, Testbed, run_ok, vtep_mac, wait_for};

struct SocketRig {
    agent: TestAgent,
    bed: Testbed,
}

impl SocketRig {
    fn new() -> Self {
        let mut bed = Testbed::new();
        let node = bed.node(1, 1);
        let pod = bed.pod(&node, "web", 2);
        let agent = bed.agent(&node, &[&pod], &[(2, &vtep_mac(2))], "count = 1");
        Self { agent, bed }
    }

    /// Connects a client that sends `bytes` and then stays idle.
    fn client(&self, bytes: &str) -> UnixStream {
        let socket = self.bed.directory.path();
        let socket = socket.join(format!("{}.sock", self.agent.name));
        let mut client = UnixStream::connect(socket).expect("it listens");
        client.write_all(bytes.as_bytes()).expect("it is open");
        client
    }
}

#[test]
fn idle_clients_delay_neither_queries_nor_changes() {
    let site = SocketRig::new();
    let mut clients = Vec::new();
    // Exceed the connection limit, so that the oldest connections are closed.
    for n in 0..100 {
        clients.push(site.client(["", "half a requ", "status\n"][n % 3]));
    }
    for round in 0..5 {
        for request in ["status", "ports", "routes", "drops"] {
            site.agent.query(request);
        }
        site.agent.assert_command(&format!(
            "route add 10.244.{}.0/24 --vtep 192.0.2.9 --vtep-mac 02:00:00:00:00:09",
            50 + round
        ));
        site.agent
            .assert_command(&format!("route del 10.244.{}.0/24", 50 + round));
    }
    // A configuration reload is a change too.
    site.agent
        .reload(|text| text.replace("10.244.2.0/24", "10.244.3.0/24"));
    wait_for("the file's route", || {
        let routes = site.agent.routes().routes;
        routes.iter().any(|route| route.prefix == "10.244.3.0/24")
    });
    drop(clients);
    site.agent.query("status");
}

#[test]
fn concurrent_clients_all_get_replies() {
    let site = SocketRig::new();
    std::thread::scope(|scope| {
        for n in 0..40 {
            let site = &site;
            scope.spawn(move || {
                let prefix = format!("10.244.{}.0/24", 50 + n);
                site.agent.assert_command(&format!(
                    "route add {prefix} --vtep 192.0.2.9 --vtep-mac 02:00:00:00:00:09"
                ));
                site.agent.query("routes");
                site.agent.assert_command(&format!("route del {prefix}"));
            });
        }
    });
    assert_eq!(site.agent.status().routes, 2);
}

/// Checks that CLI commands still work when the agent has no free file descriptors. The test lowers
/// `RLIMIT_NOFILE` until the agent cannot open another file.
#[test]
fn commands_work_without_free_file_descriptors() {
    let site = SocketRig::new();
    let pid = site.agent.pid();
    let limit = |soft: &str| {
        run_ok(
            Command::new("prlimit").args([&format!("--pid={pid}"), &format!("--nofile={soft}:")]),
        );
    };
    let limits = fs::read_to_string(format!("/proc/{pid}/limits")).expect("its limits");
    let before = limits
        .lines()
        .find(|line| line.starts_with("Max open files"));
    let before = before.and_then(|line| line.split_whitespace().nth(3));
    let before = before.expect("a limit").to_owned();
    let open = fs::read_dir(format!("/proc/{pid}/fd")).expect("its files");
    let open: Vec<u32> = open
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .collect();
    let free = (0..65536)
        .find(|number| !open.contains(number))
        .expect("one");
    limit(&free.to_string());
    for _ in 0..5 {
        site.agent.query("status");
        site.agent.query("ports");
        site.agent.assert_command(
            "route add 10.244.9.0/24 --vtep 192.0.2.9 --vtep-mac 02:00:00:00:00:09",
        );
        site.agent.assert_command("route del 10.244.9.0/24");
    }
    // A slow client keeps its descriptor while no other waits.
    let mut slow = site.client("");
    std::thread::sleep(Duration::from_millis(500));
    writeln!(slow, "status").expect("an open connection");
    let mut reply = String::new();
    slow.read_to_string(&mut reply).expect("a reply");
    assert!(reply.contains("\"ready\""), "{reply}");
    drop(slow);
    // Idle clients are evicted to make room.
    let idle: Vec<_> = (0..10).map(|_| site.client("")).collect();
    for _ in 0..3 {
        site.agent.query("status");
    }
    drop(idle);
    limit(&before);
    site.agent.query("status");
}

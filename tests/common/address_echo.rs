//! TCP servers that reply with their own address and the client's, to reveal DNAT and SNAT.

use std::net::IpAddr;
use std::process::Stdio;
use std::thread::sleep;
use std::time::Duration;

use super::{Namespace, Node, Pod, Process};

/// The socat option that gives the peer 5 seconds to reply after an EOF. The default is half a
/// second.
const HALF_CLOSE_TIMEOUT: &str = "-t5";

/// Starts IPv4 and IPv6 servers on TCP port 8080 that reply with the connection's local and peer
/// addresses.
pub fn address_echo_server(at: &Namespace) -> [Process; 2] {
    let servers = ["TCP4", "TCP6"].map(|family| {
        let only = if family == "TCP6" { ",ipv6only=1" } else { "" };
        let mut command = at.command("socat");
        command
            .arg(HALF_CLOSE_TIMEOUT)
            .arg(format!("{family}-LISTEN:8080,fork,reuseaddr{only}"))
            .arg("SYSTEM:echo $SOCAT_SOCKADDR $SOCAT_PEERADDR")
            .stdin(Stdio::null());
        Process::start(command)
    });
    at.await_listeners(8080, servers.len());
    servers
}

/// Connects once to an address echo server. Returns the server's own address and the client address
/// that the server saw, or `None` if there is no reply.
pub fn probe_addresses(from: &Namespace, to: &str, port: u16) -> Option<(String, String)> {
    let target = if to.contains(':') {
        format!("TCP6:[{to}]:{port},connect-timeout=2")
    } else {
        format!("TCP4:{to}:{port},connect-timeout=2")
    };
    let output = from
        .command("timeout")
        .args(["15", "socat", HALF_CLOSE_TIMEOUT, "-", &target])
        .stdin(Stdio::null())
        .stderr(Stdio::null())
        .output()
        .expect("socat runs");
    let stdout = String::from_utf8_lossy(&output.stdout);
    let (server, client) = stdout.trim().split_once(' ')?;
    Some((canonical_address(server), canonical_address(client)))
}

/// Returns whether a pod's address echo server is reachable. If the results for IPv4 and IPv6
/// differ, this function retries, because a change may be in progress. It panics if they still
/// differ after three attempts.
pub fn reaches(from: &Namespace, to: &Pod) -> bool {
    let probe = || [to.v4(), to.v6()].map(|it| probe_addresses(from, &it, 8080).is_some());
    for _ in 0..3 {
        let [v4, v6] = probe();
        if v4 == v6 {
            return v4;
        }
    }
    panic!("{} to {}: one family only", from.name, to.interface);
}

/// Connects to an address echo server, and returns the client address that the server sees. Returns
/// the string "nobody" after 20 failed attempts.
pub fn observed_source(from: &Namespace, to: &str, port: u16) -> String {
    for _ in 0..20 {
        if let Some((_, client)) = probe_addresses(from, to, port) {
            return client;
        }
        sleep(Duration::from_millis(100));
    }
    "nobody".to_owned()
}

/// Converts an address to canonical form. socat prints IPv6 addresses uncompressed and in brackets.
fn canonical_address(address: &str) -> String {
    let bare = address.trim_matches(['[', ']']);
    let parsed: Result<IpAddr, _> = bare.parse();
    parsed.map_or_else(|_| address.to_owned(), |address| address.to_string())
}

impl Node {
    /// Adds IPv4 and IPv6 default routes, as on a real host. Service addresses are not assigned to
    /// any interface, so reaching them needs a default route.
    pub fn add_default_routes(&self) {
        self.namespace
            .run("ip route add default via 192.0.2.254 dev eth0 onlink");
        self.namespace
            .run("ip -6 route add default via fd00:99::fe dev eth0");
    }
}

//! TCP servers that reply with their own address and the client's, to reveal DNAT and SNAT.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::thread::sleep;
use std::time::Duration;

use super::{Server, socket_address};
use crate::common::{Namespace, Node, Pod};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// Starts IPv4 and IPv6 servers on TCP port 8080 that reply with the connection's local and peer
/// addresses.
pub fn address_echo_server(at: &Namespace) -> Server {
    Server::tcp(at, 8080, reply)
}

fn reply(mut client: TcpStream) -> io::Result<u64> {
    let (local, peer) = (client.local_addr()?.ip(), client.peer_addr()?.ip());
    client.write_all(format!("{local} {peer}\n").as_bytes())?;
    client.shutdown(Shutdown::Write)?;
    // Closing with unread data would reset the connection.
    client.set_read_timeout(Some(READ_TIMEOUT))?;
    io::copy(&mut client, &mut io::sink())
}

/// Connects once to an address echo server. Returns the server's own address and the client address
/// that the server saw, or `None` if there is no reply.
pub fn probe_addresses(from: &Namespace, to: &str, port: u16) -> Option<(String, String)> {
    let target = socket_address(to, port);
    let connect = || TcpStream::connect_timeout(&target, CONNECT_TIMEOUT);
    let mut server = from.enter(connect).ok()?;
    server.set_read_timeout(Some(READ_TIMEOUT)).ok()?;
    let mut reply = String::new();
    let _ = server.shutdown(Shutdown::Write);
    let _ = server.read_to_string(&mut reply);
    let (server, client) = reply.trim().split_once(' ')?;
    Some((server.to_owned(), client.to_owned()))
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

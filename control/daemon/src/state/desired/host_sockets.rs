//! The ports that the agent and the host's servers hold. A hostPort is DNATed before the socket
//! lookup, so it would take their traffic.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use viaduct_config::Config;
use viaduct_ir::Protocol;
use viaduct_reconciler::HostPort;

/// The `st` column of a listening TCP socket, and of an unconnected UDP socket.
const LISTEN: &str = "0A";
const UNCONNECTED: &str = "07";

/// A local address that receives traffic.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct HeldPort {
    protocol: Protocol,
    pub(crate) address: SocketAddr,
    /// The holder's name, for messages.
    pub(super) holder: &'static str,
}

impl HeldPort {
    /// Returns whether `mapping` would match packets for this port.
    pub(crate) fn conflicts_with(&self, mapping: &HostPort) -> bool {
        let own = self.address.ip().to_canonical();
        // `[::]` usually accepts IPv4 too.
        let covers = |host: IpAddr| {
            own == host || (own.is_unspecified() && (own.is_ipv6() || host.is_ipv4()))
        };
        (self.protocol, self.address.port()) == (mapping.protocol, mapping.port)
            && mapping.host.is_none_or(covers)
    }
}

/// Returns the ports at which other hosts reach the agent.
pub(super) fn of_agent(config: &Config) -> Vec<HeldPort> {
    let vxlan = config.networks.iter().map(|it| (it.port, "VXLAN"));
    let wireguard = config.encryption.iter();
    let wireguard = wireguard.flat_map(|it| [it.port, it.kernel_port()]);
    let gossip = config.gossip.iter().map(|it| (it.port, "gossip"));
    let udp = vxlan.chain(wireguard.map(|it| (it, "WireGuard")));
    let udp = udp.chain(gossip).map(|(port, holder)| HeldPort {
        protocol: Protocol::Udp,
        address: (Ipv6Addr::UNSPECIFIED, port).into(),
        holder,
    });
    let metrics = config.metrics.iter().flat_map(|it| &it.listen);
    let metrics = metrics.map(|it| (*it, "the metrics"));
    let page = (config.status_page.iter()).map(|it| (it.listen, "the status page"));
    let tcp = metrics.chain(page).map(|(address, holder)| HeldPort {
        protocol: Protocol::Tcp,
        address,
        holder,
    });
    udp.chain(tcp).collect()
}

/// Returns the ports of the servers in this network namespace (proc_net(5)).
pub(crate) fn of_servers() -> Vec<HeldPort> {
    let mut all = Vec::new();
    for (table, protocol, state) in [
        ("tcp", Protocol::Tcp, LISTEN),
        ("tcp6", Protocol::Tcp, LISTEN),
        ("udp", Protocol::Udp, UNCONNECTED),
        ("udp6", Protocol::Udp, UNCONNECTED),
    ] {
        // A kernel without IPv6 lacks two of the tables.
        let Ok(file) = File::open(format!("/proc/thread-self/net/{table}")) else {
            continue;
        };
        for line in BufReader::new(file).lines().map_while(Result::ok).skip(1) {
            let mut columns = line.split_whitespace();
            let local = columns.nth(1);
            if columns.nth(1) == Some(state) {
                all.extend(local.and_then(parse_address).map(|address| HeldPort {
                    protocol,
                    address,
                    holder: "a process of the host",
                }));
            } else if protocol == Protocol::Tcp {
                // The listeners come before the connections, which may be many.
                break;
            }
        }
    }
    all
}

/// Parses `ADDRESS:PORT` in hexadecimal. The address is printed as 32-bit words in host byte order.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let (address, port) = text.split_once(':')?;
    let mut octets = Vec::new();
    for at in (0..address.len()).step_by(8) {
        let word = u32::from_str_radix(address.get(at..at + 8)?, 16).ok()?;
        octets.extend(word.to_ne_bytes());
    }
    let ip = match <[u8; 4]>::try_from(&octets[..]) {
        Ok(v4) => IpAddr::from(v4),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(&octets[..]).ok()?),
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}

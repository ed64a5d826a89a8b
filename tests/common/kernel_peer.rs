//! The kernel's VXLAN device as a peer, on a node without an agent. Also reads kernel counters.

use super::{Namespace, Node, PYTHON, Pod, vtep_mac};

/// The options of a peer's VXLAN device.
#[derive(Clone, Copy, Default)]
pub struct Vxlan<'a> {
    /// Whether the VXLAN device uses an IPv6 underlay.
    pub over_v6: bool,
    /// Whether the VXLAN device learns remote MACs. If it does, its FDB starts with only flood
    /// entries.
    pub learning: bool,
    /// Further options of the device.
    pub options: &'a str,
}

impl Vxlan<'_> {
    pub fn device(self) -> &'static str {
        if self.over_v6 {
            "flannel-v6.1"
        } else {
            "flannel.1"
        }
    }
}

impl Node {
    /// Configures this node's kernel to forward between its pod and the peer nodes, as flannel
    /// does.
    pub fn configure_kernel_peer(&self, pod: &Pod, peers: &[u8], vxlan: Vxlan<'_>) {
        pod.add_host_routes(self);
        let (host, n, device) = (&self.namespace, self.n, vxlan.device());
        let (net, mtu) = if vxlan.over_v6 {
            ("fd00:99::", 1430)
        } else {
            ("192.0.2.", 1450)
        };
        let learning = if vxlan.learning {
            "learning"
        } else {
            "nolearning"
        };
        host.run(&format!(
            "ip link add {device} address {} mtu {mtu} type vxlan id 1 dstport 8472 \
             local {net}{n} dev eth0 {learning} {}",
            vtep_mac(n),
            vxlan.options,
        ));
        host.run(&format!("ip address add 10.244.{n}.0/32 dev {device}"));
        host.run(&format!(
            "ip address add fd00:10:244:{n}::/128 dev {device} nodad"
        ));
        host.run(&format!("ip link set {device} up"));
        for &peer in peers {
            for (family, prefix, via) in [
                (
                    "-4",
                    format!("10.244.{peer}.0/24"),
                    format!("10.244.{peer}.0"),
                ),
                (
                    "-6",
                    format!("fd00:10:244:{peer}::/64"),
                    format!("fd00:10:244:{peer}::"),
                ),
            ] {
                host.run(&format!(
                    "ip {family} route add {prefix} via {via} dev {device} onlink"
                ));
                let mac = vtep_mac(peer);
                host.run(&format!(
                    "ip neighbour add {via} lladdr {mac} dev {device} nud permanent"
                ));
            }
            let mac = if vxlan.learning {
                "00:00:00:00:00:00".to_owned()
            } else {
                vtep_mac(peer)
            };
            host.run(&format!(
                "bridge fdb append {mac} dev {device} dst {net}{peer}"
            ));
        }
    }
}

impl Node {
    /// Returns a UDP counter of the node's kernel.
    pub fn udp_count(&self, name: &str) -> u64 {
        self.namespace.protocol_count("Udp", name)
    }
}

impl Namespace {
    /// Returns a protocol counter of this namespace (proc(5), `net/snmp` and `net/netstat`).
    pub fn protocol_count(&self, protocol: &str, name: &str) -> u64 {
        let text = self.run("cat /proc/net/snmp /proc/net/netstat");
        let begin = format!("{protocol}: ");
        let mut rows = text.lines().filter(|line| line.starts_with(&begin));
        let (names, counts) = (rows.next().expect("names"), rows.next().expect("counts"));
        let mut all = names.split(' ').zip(counts.split(' '));
        let (_, count) = all.find(|(it, _)| *it == name).expect("such a count");
        count.parse().expect("a count")
    }

    /// Returns a device's TX and RX packet counters. A GSO or GRO packet counts once.
    pub fn device_packets(&self, device: &str) -> [u64; 2] {
        self.device_counts(device, "packets")
    }

    /// Returns whether a UDP datagram from this namespace is refused at once. A refusal is an ICMP
    /// error or, for a process on the host, an error from the send call.
    pub fn is_refused(&self, to: &str, port: u16) -> bool {
        let code = format!(
            "import socket\nf = socket.AF_INET6 if ':' in '{to}' else socket.AF_INET\ns = socket.socket(f, socket.SOCK_DGRAM)\n\
             s.settimeout(1.5)\ntry:\n s.connect(('{to}', {port}))\n s.send(b'who')\n print(s.recv(99))\n\
             except (ConnectionRefusedError, PermissionError): print('refused')"
        );
        let output = self.command(PYTHON).args(["-c", &code]).output();
        output.expect("python3 runs").stdout == b"refused\n"
    }

    /// Returns a device's TX and RX byte counters.
    pub fn device_bytes(&self, device: &str) -> [u64; 2] {
        self.device_counts(device, "bytes")
    }

    fn device_counts(&self, device: &str, what: &str) -> [u64; 2] {
        let out = self.run(&format!("ip -j -s link show {device}"));
        let all: serde_json::Value = serde_json::from_str(&out).expect("JSON");
        ["tx", "rx"].map(|direction| {
            all[0]["stats64"][direction][what]
                .as_u64()
                .expect("a count")
        })
    }

    /// The MAC of a device.
    pub fn mac(&self, device: &str) -> String {
        let out = self.run(&format!("ip -j link show {device}"));
        let all: serde_json::Value = serde_json::from_str(&out).expect("JSON");
        all[0]["address"].as_str().expect("a MAC").to_owned()
    }
}

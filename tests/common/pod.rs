//! Test nodes, and pods wired to them as a CNI plugin would.

use super::Namespace;

pub struct Node {
    pub n: u8,
    pub queues: u8,
    pub namespace: Namespace,
    pub switch: Namespace,
    pub switch_port: String,
}

impl Node {
    /// Connects the node's `eth0` to the testbed's bridge.
    pub fn plug(&self) {
        let (host, n, q) = (&self.namespace, self.n, self.queues);
        host.run(&format!(
            "ip link add eth0 numrxqueues {q} numtxqueues {q} type veth \
             peer name u{n} numrxqueues {q} numtxqueues {q} netns {}",
            self.switch.name
        ));
        self.switch
            .run(&format!("ip link set {} master br0 up", self.switch_port));
        host.ip(&[
            &format!("address add 192.0.2.{n}/24 dev eth0"),
            &format!("address add fd00:99::{n}/64 dev eth0 nodad"),
            "link set eth0 up",
        ]);
    }

    /// Lists an interface's clsact ingress filters. The result is empty if the interface does not
    /// exist. Even an interface that was just listed can disappear, because the kernel removes a
    /// killed agent's veth after a delay.
    pub fn filters(&self, interface: &str) -> String {
        let mut tc = self.namespace.command("tc");
        tc.args(["-s", "filter", "show", "dev", interface, "ingress"]);
        let output = tc.output().expect("tc");
        let errors = String::from_utf8_lossy(&output.stderr);
        let gone = errors.contains("Cannot find device");
        assert!(output.status.success() || gone, "{tc:?}: {errors}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Returns the interfaces that have a Viaduct clsact filter, each with its program ID.
    pub fn clsact_attachments(&self) -> Vec<(String, String)> {
        let links = self.namespace.run("ip -j link show");
        let links: serde_json::Value = serde_json::from_str(&links).expect("JSON");
        let links = links.as_array().expect("links").iter();
        let names = links.filter_map(|link| link["ifname"].as_str());
        let hooks = names.filter_map(|name| {
            let filters = self.filters(name);
            let (_, ours) = filters.split_once("viaduct/")?;
            let (_, id) = ours.split_once(" id ")?;
            Some((name.to_owned(), id.split_whitespace().next()?.to_owned()))
        });
        hooks.collect()
    }

    /// Returns the number of packets that XDP has redirected to AF_XDP on one RX queue.
    pub fn redirected(&self, interface: &str, queue: u8) -> u64 {
        let counters = self.namespace.run(&format!("ethtool -S {interface}"));
        let name = format!("rx_queue_{queue}_xdp_redirect:");
        let value = counters
            .lines()
            .find_map(|l| l.trim().strip_prefix(&name))
            .unwrap_or_else(|| panic!("no {name} in {counters}"));
        value.trim().parse().expect("a number")
    }
}

pub struct Pod {
    pub namespace: Namespace,
    pub interface: String,
    pub n: u8,
    pub host: u8,
    /// The queue count at both ends of the veth pair.
    pub queues: u8,
    /// Whether the pod has a /24 and a /64 with on-link gateways, instead of a /32 and a /128.
    pub on_subnet: bool,
}

impl Pod {
    pub fn v4(&self) -> String {
        format!("10.244.{}.{}", self.n, self.host)
    }

    pub fn v6(&self) -> String {
        format!("fd00:10:244:{}::{}", self.n, self.host)
    }

    /// Creates the veth pair between node and pod, as a CNI plugin would. The agent provides the
    /// host routes and the pod's gateway.
    pub fn plug(&self, node: &Node) {
        let (veth, q) = (&self.interface, self.queues);
        let pod = &self.namespace;
        node.namespace.ip(&[
            &format!(
                "link add {veth} mtu 1450 numrxqueues {q} numtxqueues {q} type veth \
                 peer name eth0 mtu 1450 numrxqueues {q} numtxqueues {q} netns {}",
                pod.name
            ),
            &format!("link set {veth} up"),
        ]);
        if self.on_subnet {
            pod.ip(&[
                "link set eth0 up",
                &format!("address add {}/24 dev eth0", self.v4()),
                &format!("address add {}/64 dev eth0 nodad", self.v6()),
                &format!("route add default via 10.244.{}.1", self.n),
                &format!("route add ::/0 via fd00:10:244:{}::1", self.n),
            ]);
        } else {
            pod.ip(&[
                "link set eth0 up",
                &format!("address add {}/32 dev eth0", self.v4()),
                &format!("address add {}/128 dev eth0 nodad", self.v6()),
                "route add 169.254.1.1 dev eth0 scope link",
                "route add default via 169.254.1.1",
                "route add ::/0 via fe80::1 dev eth0",
            ]);
        }
    }

    /// Adds the pod's gateway addresses and host routes, on a node without an agent.
    pub fn add_host_routes(&self, node: &Node) {
        let (veth, n) = (&self.interface, node.n);
        let host = &node.namespace;
        host.run("sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1");
        host.run(&format!("ip address add 169.254.1.1/32 dev {veth}"));
        host.run(&format!("ip address add fe80::1/64 dev {veth} nodad"));
        host.run(&format!(
            "ip route add {}/32 dev {veth} src 192.0.2.{n}",
            self.v4()
        ));
        host.run(&format!("ip -6 route add {}/128 dev {veth}", self.v6()));
    }
}

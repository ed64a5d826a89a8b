//! Builds the topology of the socket benchmarks: two nodes with pods, or pods connected directly by
//! veth pairs.

use std::fmt::Write as _;
use std::net::Ipv4Addr;

use viaduct_encap::MacAddr;

use crate::family::Family;
use crate::host::{SimulatedHost, SimulatedHosts, run};
use crate::node::{BenchNode, LocalPodSpec, RemoteNodeSpec, VtepSpec};
use crate::plan::TunnelDirection;
use crate::systems::BenchSystem;
use crate::testbed::{GATEWAY_MAC, POD_MTU, UNDERLAY};

/// The interface name inside each pod.
const POD_INTERFACE: &str = "eth0";
/// The pods' default gateway, which exists only as a neighbour entry.
const GATEWAY: Ipv4Addr = Ipv4Addr::new(169, 254, 1, 1);

/// The number `n` of one of the two benchmark nodes, which determines the node's addresses. The
/// node has the address 198.18.0.n, and its pods are in 10.244.n.0/24.
#[derive(Clone, Copy)]
pub(super) struct NodeSide(u8);

pub(super) const SIDES: [NodeSide; 2] = [NodeSide(1), NodeSide(2)];

impl NodeSide {
    const fn node(self) -> Ipv4Addr {
        Ipv4Addr::new(198, 18, 0, self.0)
    }
    const fn mac(self) -> MacAddr {
        MacAddr([2, 0, 0, 0, 0, self.0])
    }
    const fn vtep(self) -> VtepSpec {
        VtepSpec {
            address: self.node(),
            underlay_mac: self.mac(),
            mac: MacAddr([2, 0, 0, 0, 1, self.0]),
        }
    }
    const fn prefix(self) -> Ipv4Addr {
        Ipv4Addr::new(10, 244, self.0, 0)
    }
    pub(super) const fn pod(self, n: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, 244, self.0, 2 + n)
    }
    const fn pod_mac(self, n: u8) -> MacAddr {
        MacAddr([2, 0, 0, 0, 2 + self.0, n])
    }
    fn remote(self) -> RemoteNodeSpec {
        RemoteNodeSpec {
            vtep: self.vtep(),
            prefixes: vec![self.prefix()],
        }
    }
}

/// Creates `count` pod namespaces for each of the two nodes.
pub(super) fn create_pods(
    hosts: &mut SimulatedHosts,
    count: u8,
) -> anyhow::Result<[Vec<SimulatedHost>; 2]> {
    let mut pods = [Vec::new(), Vec::new()];
    for (side, pods) in SIDES.iter().zip(&mut pods) {
        for n in 0..count {
            let pod = hosts.add(&format!("pod{}-{n}", side.0))?;
            prepare(&pod)?;
            pods.push(pod);
        }
    }
    Ok(pods)
}

/// Widens a pod's ephemeral port range and brings up its loopback interface. Also raises the pod's
/// limit on TIME_WAIT sockets, so that no socket skips TIME_WAIT.
fn prepare(pod: &SimulatedHost) -> anyhow::Result<()> {
    let mut command = pod.command("sysctl");
    run(command.args([
        "-qw",
        "net.ipv4.ip_local_port_range=1024 65535",
        "net.ipv4.tcp_max_tw_buckets=1000000",
    ]))?;
    pod.batch("ip", "link set lo up\n")
}

/// Connects each client pod directly to the corresponding server pod with a veth pair.
pub(super) fn connect_directly(pods: &[Vec<SimulatedHost>; 2]) -> anyhow::Result<()> {
    for (n, (from, to)) in (0..).zip(pods[0].iter().zip(&pods[1])) {
        from.batch(
            "ip",
            &format!(
                "link add {POD_INTERFACE} address {} mtu {POD_MTU} type veth peer name {POD_INTERFACE} address {} mtu {POD_MTU} netns {}\n",
                SIDES[0].pod_mac(n),
                SIDES[1].pod_mac(n),
                to.name
            ),
        )?;
        for (pod, side, other) in [(from, SIDES[0], SIDES[1]), (to, SIDES[1], SIDES[0])] {
            pod.batch(
                "ip",
                &format!(
                    "address add {}/32 dev {POD_INTERFACE}\nlink set {POD_INTERFACE} up\nroute add {}/32 dev {POD_INTERFACE}\n",
                    side.pod(n),
                    other.pod(n)
                ),
            )?;
        }
    }
    Ok(())
}

/// Creates two nodes joined by an underlay veth pair, and attaches `pods` to them.
pub(super) fn create_nodes(
    hosts: &mut SimulatedHosts,
    pods: &[Vec<SimulatedHost>; 2],
) -> anyhow::Result<Vec<BenchNode>> {
    let nodes = [hosts.add("node1")?, hosts.add("node2")?];
    nodes[0].batch(
        "ip",
        &format!(
            "link add {UNDERLAY} address {} type veth peer name {UNDERLAY} address {} netns {}\n",
            SIDES[0].mac(),
            SIDES[1].mac(),
            nodes[1].name
        ),
    )?;
    let mut all = Vec::new();
    for (index, (host, pods)) in nodes.iter().zip(pods).enumerate() {
        let (side, other) = (SIDES[index], SIDES[1 - index]);
        let mut lines = format!(
            "link set lo up\naddress add {}/16 dev {UNDERLAY}\nlink set {UNDERLAY} up\n\
             neighbour add {} lladdr {} dev {UNDERLAY} nud permanent\n",
            side.node(),
            other.node(),
            other.mac()
        );
        let mut locals = Vec::new();
        for (n, pod) in (0..).zip(pods) {
            let local = LocalPodSpec {
                address: side.pod(n),
                mac: side.pod_mac(n),
                interface: format!("h{n}"),
            };
            writeln!(
                lines,
                "link add {} address {GATEWAY_MAC} mtu {POD_MTU} type veth peer name {POD_INTERFACE} address {} mtu {POD_MTU} netns {}\n\
                 link set {} up",
                local.interface, local.mac, pod.name, local.interface
            )?;
            locals.push(local);
        }
        host.batch("ip", &lines)?;
        // Enable GRO as on a NIC. It is off by default on a veth.
        host.run(&format!("ethtool -K {UNDERLAY} gro on"))?;
        for (local, pod) in locals.iter().zip(pods) {
            pod.batch(
                "ip",
                &format!(
                    "address add {}/32 dev {POD_INTERFACE}\nlink set {POD_INTERFACE} up\nroute add {GATEWAY} dev {POD_INTERFACE}\n\
                     route add default via {GATEWAY}\n\
                     neighbour add {GATEWAY} lladdr {GATEWAY_MAC} dev {POD_INTERFACE} nud permanent\n",
                    local.address
                ),
            )?;
        }
        all.push(BenchNode {
            host: host.clone(),
            name: host.name.clone(),
            directory: hosts.directory.path().to_owned(),
            family: Family::V4,
            vtep: side.vtep(),
            prefix: side.prefix(),
            pods: locals,
            remote_nodes: vec![other.remote()],
        });
    }
    Ok(all)
}

/// The baseline of the socket benchmarks, in which veth pairs connect the pods directly. The
/// results list it as the system `none`. Its traffic counts come from the pods' interface counters.
pub(super) struct DirectVeth(pub(super) Vec<SimulatedHost>);

impl DirectVeth {
    fn sum(&self, case: TunnelDirection) -> anyhow::Result<(u64, u64)> {
        let direction = match case {
            TunnelDirection::Encap => "tx",
            TunnelDirection::Decap => "rx",
        };
        self.0.iter().try_fold((0, 0), |(packets, bytes), pod| {
            let more = pod.link_stats(POD_INTERFACE, direction)?;
            Ok((packets + more.0, bytes + more.1))
        })
    }
}

impl BenchSystem for DirectVeth {
    fn forwarded_packets(&mut self, case: TunnelDirection) -> anyhow::Result<Option<u64>> {
        Ok(Some(self.sum(case)?.0))
    }

    fn forwarded_bytes(&mut self, case: TunnelDirection) -> anyhow::Result<Option<u64>> {
        Ok(Some(self.sum(case)?.1))
    }
}

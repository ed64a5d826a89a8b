//! Loads, configures and attaches the eBPF programs in `xdp.bpf.c` and `tcx.bpf.c`.

use std::os::fd::AsRawFd as _;

use anyhow::{Context, anyhow, bail};
use aya::maps::{Array, DevMap, HashMap, PerCpuArray, XskMap};
use aya::programs::links::FdLink;
use aya::programs::tc::TcAttachOptions;
use aya::programs::{LinkOrder, Program, TcAttachType, XdpMode};
use aya::{Ebpf, EbpfLoader};
use viaduct_pktgen::PktgenNetns;

use super::{FixedVxlanHeader, PUSHED_LEN};
use crate::node::BenchNode;
use crate::plan::TunnelDirection;
use crate::testbed::{BenchTestbed, GATEWAY_MAC, MAX_PODS, UNDERLAY};

/// The index of the underlay interface in the eBPF maps. It comes after the indices of the pods,
/// and equals `MAX_PODS` in `compare.h`.
pub(crate) const UNDERLAY_SLOT: u32 = 128;
const _: () = assert!(MAX_PODS <= UNDERLAY_SLOT && PUSHED_LEN == 64);

/// The compiled eBPF object files.
pub(crate) const XDP: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/xdp.bpf.o"));
pub(crate) const TCX: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/tcx.bpf.o"));

/// A loaded eBPF object and the links that keep its programs attached.
pub(crate) struct BenchPrograms {
    ebpf: Ebpf,
    links: Vec<FdLink>,
}

impl BenchPrograms {
    /// Opens the eBPF object `file` and loads the programs in `names` into the kernel.
    pub(crate) fn load(file: &[u8], names: &[&str]) -> anyhow::Result<Self> {
        let mut ebpf = EbpfLoader::new()
            .load(file)
            .context("cannot load the BPF programs: is this root, and a kernel with BTF?")?;
        for name in names {
            let loaded = match program(&mut ebpf, name)? {
                Program::Xdp(program) => program.load(),
                Program::SchedClassifier(program) => program.load(),
                _ => bail!("{name} is neither for XDP nor for tc"),
            };
            loaded.with_context(|| format!("the kernel refuses the program {name}"))?;
        }
        Ok(Self {
            ebpf,
            links: Vec::new(),
        })
    }

    /// Attaches the program `name` to the ingress of `interface`, with native XDP or tcx. It stays
    /// attached until `self` is dropped.
    pub(crate) fn attach(
        &mut self,
        name: &str,
        interface: &str,
        namespace: &PktgenNetns,
    ) -> anyhow::Result<()> {
        let program = program(&mut self.ebpf, name)?;
        let link = namespace
            .with(|| match program {
                Program::Xdp(program) => {
                    let id = program.attach(interface, XdpMode::Driver)?;
                    Ok(FdLink::try_from(program.take_link(id)?)?)
                }
                Program::SchedClassifier(program) => {
                    let order = TcAttachOptions::TcxOrder(LinkOrder::default());
                    let ingress = TcAttachType::Ingress;
                    let id = program
                        .attach_with_options(interface, ingress, order)
                        .context("tcx needs Linux 6.6")?;
                    Ok(FdLink::try_from(program.take_link(id)?)?)
                }
                _ => bail!("it is neither for XDP nor for tc"),
            })
            .with_context(|| format!("cannot attach {name} to {interface}"))?;
        self.links.push(link);
        Ok(())
    }

    /// Fills the eBPF maps with the fixed outer header for encapsulation, and with the MAC
    /// addresses that are used to deliver packets to each pod.
    pub(crate) fn set_headers(&mut self, node: &BenchNode) -> anyhow::Result<()> {
        let other = node
            .remote_nodes
            .first()
            .context("there is no other node")?;
        let outer = FixedVxlanHeader::new(&node.vtep, &other.vtep, node.family)?;
        let mut value = [0; 68];
        value[..outer.bytes.len()].copy_from_slice(&outer.bytes);
        // The program sums 16-bit words without byte swapping, so store the sum in network order.
        value[64..].copy_from_slice(&u32::from(outer.sum.to_be()).to_ne_bytes());
        let mut outers: Array<_, [u8; 68]> = self.map("outers")?.try_into()?;
        outers.set(0, value, 0)?;
        let mut pods: Array<_, [u8; 12]> = self.map("pods")?.try_into()?;
        for (slot, pod) in (0..).zip(&node.pods) {
            let mut addresses = [0; 12];
            addresses[..6].copy_from_slice(&pod.mac.0);
            addresses[6..].copy_from_slice(&GATEWAY_MAC.0);
            pods.set(slot, addresses, 0)?;
        }
        Ok(())
    }

    /// Fills the XDP devmap with the redirect targets: the pod interfaces and the underlay.
    pub(crate) fn set_devices(&mut self, node: &BenchNode) -> anyhow::Result<()> {
        let mut devices: DevMap<_> = self.map("devices")?.try_into()?;
        for (slot, interface) in interface_slots(node) {
            // The kernel resolves a devmap ifindex in the calling thread's namespace.
            node.host
                .namespace()
                .with(|| Ok(devices.set(slot, lookup_ifindex(&interface)?, None, 0)?))
                .with_context(|| format!("cannot redirect to {interface}"))?;
        }
        Ok(())
    }

    /// Fills the array of ifindexes to which the tc programs redirect: the pod interfaces and the
    /// underlay.
    pub(crate) fn set_interfaces(&mut self, node: &BenchNode) -> anyhow::Result<()> {
        let mut interfaces: Array<_, u32> = self.map("interfaces")?.try_into()?;
        for (slot, interface) in interface_slots(node) {
            let number = node.host.namespace().with(|| lookup_ifindex(&interface))?;
            interfaces.set(slot, number, 0)?;
        }
        Ok(())
    }

    /// Redirects packets received on `ifindex` to the AF_XDP `socket`, through `slot` of the XSK
    /// map.
    pub(crate) fn set_socket(
        &mut self,
        slot: u32,
        ifindex: u32,
        socket: &viaduct_router::xsk::Xsk,
    ) -> anyhow::Result<()> {
        let mut sockets: XskMap<_> = self.map("sockets")?.try_into()?;
        sockets.set(slot, socket.as_raw_fd(), 0)?;
        let mut slots: HashMap<_, u32, u32> = self.map("slots")?.try_into()?;
        Ok(slots.insert(ifindex, slot, 0)?)
    }

    /// Returns the packets and bytes forwarded in one direction, summed over all CPUs.
    pub(crate) fn count(&self, case: TunnelDirection) -> anyhow::Result<(u64, u64)> {
        let map = self.ebpf.map("counts").context("no map")?;
        let map: PerCpuArray<_, u64> = map.try_into()?;
        let slot = match case {
            TunnelDirection::Encap => 0,
            TunnelDirection::Decap => 1,
        };
        let sum = |place| -> anyhow::Result<u64> { Ok(map.get(&place, 0)?.iter().sum()) };
        Ok((sum(slot)?, sum(slot + 2)?))
    }

    fn map(&mut self, name: &str) -> anyhow::Result<&mut aya::maps::Map> {
        self.ebpf.map_mut(name).context("no map")
    }
}

fn program<'a>(ebpf: &'a mut Ebpf, name: &str) -> anyhow::Result<&'a mut Program> {
    ebpf.program_mut(name).context("no program")
}

/// Returns the map index and name of each of the node's interfaces.
pub(crate) fn interface_slots(node: &BenchNode) -> Vec<(u32, String)> {
    let pods = node.pods.iter().map(|pod| pod.interface.clone());
    (0..)
        .zip(pods)
        .chain([(UNDERLAY_SLOT, UNDERLAY.to_owned())])
        .collect()
}

/// Returns the ifindex of `interface` in the calling thread's namespace.
pub(crate) fn lookup_ifindex(interface: &str) -> anyhow::Result<u32> {
    match nix::net::if_::if_nametoindex(interface) {
        Ok(index) => Ok(index),
        Err(e) => bail!(anyhow!("there is no interface {interface}: {e}")),
    }
}

/// An XDP program at the far end of the underlay that sends packets back, for measuring round
/// trips.
pub(crate) struct XdpReflector {
    _programs: BenchPrograms,
}

impl XdpReflector {
    pub(crate) fn start(bed: &BenchTestbed) -> anyhow::Result<Self> {
        let mut programs = BenchPrograms::load(XDP, &["reflect"])?;
        programs.attach("reflect", UNDERLAY, &bed.far())?;
        Ok(Self {
            _programs: programs,
        })
    }
}

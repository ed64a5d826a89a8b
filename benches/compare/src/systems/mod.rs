//! The systems under test, and the [`BenchSystem`] trait that they implement.

mod bare;
mod ebpf;
mod kernel;
mod manifests;
mod ovs;
mod programs;
mod variant;
mod viaduct;

use std::path::PathBuf;

use anyhow::{bail, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use viaduct_encap::{Tunnel, TunnelParams, Vni, ethernet};

use crate::family::Family;
use crate::node::VtepSpec;
use crate::plan::{PacketSource, TestPoint, TunnelDirection};
use crate::testbed::{self, BenchTestbed};

pub(crate) use programs::XdpReflector;
pub(crate) use variant::ConfigVariant;

/// Bytes written on encapsulation over IPv4: the outer headers and the inner Ethernet header.
pub(crate) const PUSHED_LEN: usize = 64;
/// Like [`PUSHED_LEN`], over IPv6.
const PUSHED_LEN_V6: usize = 84;

/// A system to benchmark. Variants are in report order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, clap::ValueEnum)]
pub(crate) enum SystemKind {
    /// Accepted and ignored: `./dev bench` measures a plain veth pair
    #[value(hide = true)]
    None,
    /// The kernel's VXLAN device, as flannel sets it up
    Kernel,
    /// The kernel's VXLAN device with receive packet steering, at the base points only
    KernelRps,
    /// Open vSwitch's userspace datapath, with AF_XDP ports
    Ovs,
    /// An AF_XDP forwarder that only adds and removes a fixed header
    Bare,
    /// XDP programs that only add or remove a fixed header and redirect
    Xdp,
    /// tc programs that only add or remove a fixed header and redirect
    Tcx,
    /// Viaduct in its default configuration
    Viaduct,
    /// Viaduct in AF_XDP mode
    ViaductXsk,
    /// Viaduct in AF_XDP mode with busy polling, at the base points only
    ViaductBusy,
    /// Viaduct in AF_XDP mode under a network policy, at the base points only
    ViaductPolicy,
    /// Viaduct in AF_XDP mode with DNAT for a ClusterIP, at the base points of encap only
    ViaductService,
    /// Viaduct with a configuration from `--variant`
    #[value(skip)]
    Variant(&'static ConfigVariant),
}

impl SystemKind {
    /// The systems that run by default.
    pub(crate) const ALL: [Self; 9] = [
        Self::Kernel,
        Self::KernelRps,
        Self::Ovs,
        Self::Bare,
        Self::Xdp,
        Self::Tcx,
        Self::Viaduct,
        Self::ViaductXsk,
        Self::ViaductBusy,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Kernel => "kernel",
            Self::KernelRps => "kernel-rps",
            Self::Ovs => "ovs",
            Self::Bare => "bare",
            Self::Xdp => "xdp",
            Self::Tcx => "tcx",
            Self::Viaduct => "viaduct",
            Self::ViaductXsk => "viaduct-xsk",
            Self::ViaductBusy => "viaduct-busy",
            Self::ViaductPolicy => "viaduct-policy",
            Self::ViaductService => "viaduct-service",
            Self::Variant(variant) => &variant.name,
        }
    }

    /// Returns whether the system is measured at `point`.
    pub(crate) fn supports(self, point: &TestPoint) -> bool {
        match self {
            Self::None => false,
            Self::KernelRps | Self::ViaductBusy | Self::ViaductPolicy => point.is_base(),
            Self::ViaductService => point.is_base() && point.case == TunnelDirection::Encap,
            Self::Kernel | Self::Xdp | Self::Tcx => point.shape.family == Family::V4,
            _ => true,
        }
    }

    /// Returns whether the system always has native XDP programs on the node's veths.
    const fn has_native_xdp(self) -> bool {
        matches!(self, Self::Ovs | Self::Bare | Self::Xdp)
    }

    /// Returns the number of dedicated forwarding threads, or `None` if the system forwards in
    /// softirqs or the number is unknown.
    pub(crate) const fn workers(self) -> Option<u32> {
        match self {
            // A variant's count depends on its configuration. The eBPF fast path needs no threads.
            Self::None
            | Self::Kernel
            | Self::KernelRps
            | Self::Xdp
            | Self::Tcx
            | Self::Viaduct
            | Self::Variant(_) => None,
            Self::Ovs
            | Self::Bare
            | Self::ViaductXsk
            | Self::ViaductBusy
            | Self::ViaductPolicy
            | Self::ViaductService => Some(1),
        }
    }
}

/// Settings for starting a system in the packet-rate benchmark.
#[derive(Clone, Debug)]
pub(crate) struct SystemSetup {
    /// The path of the `viaduct` binary.
    pub(crate) viaduct: PathBuf,
    /// The CPU for forwarding, in systems that can be pinned.
    pub(crate) cpu: usize,
    /// The CPU for the generator.
    pub(crate) generator_cpu: usize,
    /// The form in which packets arrive: `sk_buff`s or XDP frames.
    pub(crate) source: PacketSource,
}

/// A running system under test. Dropping it stops the system.
pub(crate) trait BenchSystem {
    /// Returns the system's own count of packets forwarded in one direction, or `None` if it has no
    /// counter.
    fn forwarded_packets(&mut self, case: TunnelDirection) -> anyhow::Result<Option<u64>>;

    /// Returns whether reading the counters takes seconds.
    fn counts_slowly(&self) -> bool {
        false
    }

    /// Returns whether Viaduct's workers must forward the packets, rather than its fast path.
    fn requires_workers(&self) -> bool {
        false
    }

    /// Returns the number of packets that have bypassed the measured datapath since the previous
    /// call.
    fn take_bypassed_packets(&mut self) -> anyhow::Result<u64> {
        Ok(0)
    }

    /// Suspends or resumes the system. A suspended system uses no CPU.
    fn pause(&self, _pause: bool) -> anyhow::Result<()> {
        Ok(())
    }
}

/// The agent configuration for AF_XDP mode.
const XSK_TOML: &str = "af_xdp.enabled = true";
/// The agent configuration for busy polling, applied on top of [`XSK_TOML`].
const BUSY_POLLING_TOML: &str = "workers.polling = \"busy\"";

pub(crate) fn start(
    kind: SystemKind,
    bed: &BenchTestbed,
    setup: &SystemSetup,
) -> anyhow::Result<Box<dyn BenchSystem>> {
    let node = bed.as_node();
    if setup.source == PacketSource::Frames && !kind.has_native_xdp() {
        node.enable_gro()?;
    }
    let kernel = || kernel::KernelVxlan::start(&node);
    let viaduct = |extra: &[&str]| {
        let cpus = format!("workers.cpus = [{}]", setup.cpu);
        let extra = [&[&*cpus], extra].concat();
        viaduct::ViaductProcess::start(&node, &setup.viaduct, &extra, kind.workers().is_some())
    };
    let with_object = |object| viaduct(&[XSK_TOML, &manifests::write(&node, &object)?]);
    Ok(match kind {
        SystemKind::None => bail!("nothing carries frames there"),
        SystemKind::Kernel => Box::new(kernel()?),
        SystemKind::KernelRps => Box::new(kernel()?.with_rps(&node, setup.cpu)?),
        SystemKind::Ovs => Box::new(ovs::OpenVswitch::start(bed, setup)?),
        SystemKind::Bare => Box::new(bare::BareXsk::start(bed, setup)?),
        SystemKind::Xdp => Box::new(ebpf::EbpfForwarder::xdp(&node)?),
        SystemKind::Tcx => Box::new(ebpf::EbpfForwarder::tcx(&node)?),
        SystemKind::Viaduct => Box::new(viaduct(&[])?),
        SystemKind::ViaductXsk => Box::new(viaduct(&[XSK_TOML])?),
        SystemKind::ViaductBusy => Box::new(viaduct(&[XSK_TOML, BUSY_POLLING_TOML])?),
        SystemKind::ViaductPolicy => Box::new(with_object(manifests::policy())?),
        SystemKind::ViaductService => Box::new(with_object(manifests::service())?),
        SystemKind::Variant(variant) => Box::new(viaduct(&[&variant.toml])?),
    })
}

/// Suspends a process with `SIGSTOP`, or resumes it with `SIGCONT`.
fn stop_process(pid: u32, stop: bool) -> anyhow::Result<()> {
    let signal = if stop {
        Signal::SIGSTOP
    } else {
        Signal::SIGCONT
    };
    Ok(kill(Pid::from_raw(i32::try_from(pid)?), signal)?)
}

/// The fixed VXLAN header that the benchmark's minimal reference forwarders add to each packet. The
/// header is always addressed to the first remote node, regardless of the packet's destination.
pub(crate) struct FixedVxlanHeader {
    pub(crate) bytes: [u8; PUSHED_LEN],
    /// The ones' complement sum of the outer IPv4 header, excluding its length and checksum fields.
    pub(crate) sum: u16,
    /// The header for IPv6, which replaces `bytes`. Its UDP checksum is zero.
    over_v6: Option<[u8; PUSHED_LEN_V6]>,
}

impl FixedVxlanHeader {
    pub(crate) fn new(from: &VtepSpec, to: &VtepSpec, family: Family) -> anyhow::Result<Self> {
        let Some(vni) = Vni::new(testbed::VNI) else {
            bail!("no VNI")
        };
        let tunnel = Tunnel::new(&TunnelParams {
            outer_source_mac: from.underlay_mac,
            outer_destination_mac: to.underlay_mac,
            source: family.address(from.address),
            destination: family.address(to.address),
            udp_port: testbed::VXLAN_PORT,
            udp_checksum6: false,
            vni,
            inner_source_mac: from.mac,
            inner_destination_mac: to.mac,
            hop_limit: 64,
            dscp: viaduct_encap::ecn::Dscp::default(),
            mtu: 1500,
        });
        let mut bytes = [0; PUSHED_LEN];
        let mut over_v6 = family.pick(None, Some([0; PUSHED_LEN_V6]));
        let written = match &mut over_v6 {
            None => tunnel.write(&mut bytes, ethernet::IPV4, 0, 0),
            Some(header) => tunnel.write(header, ethernet::IPV6, 0, 0),
        };
        ensure!(written.is_ok(), "a header is too long");
        // Any source port will do. Use 49152, the first ephemeral port.
        bytes[34..36].copy_from_slice(&0xc000u16.to_be_bytes());
        // Zero the per-packet fields: IPv4 length and checksum.
        bytes[16..18].fill(0);
        bytes[24..26].fill(0);
        let sum = viaduct_encap::checksum::fold(viaduct_encap::checksum::sum(&bytes[14..34]));
        Ok(Self {
            bytes,
            sum,
            over_v6,
        })
    }

    /// Writes the header at the start of `frame`, and fills in the lengths and the IPv4 checksum.
    /// `frame` must already include room for the outer headers.
    pub(crate) fn write(&self, frame: &mut [u8]) {
        let Some(length) = u16::try_from(frame.len())
            .ok()
            .and_then(|l| l.checked_sub(14))
        else {
            return;
        };
        if let Some(bytes) = &self.over_v6 {
            if let Some((header, _)) = frame.split_first_chunk_mut::<PUSHED_LEN_V6>() {
                *header = *bytes;
                let payload = (length - 40).to_be_bytes();
                header[18..20].copy_from_slice(&payload);
                header[58..60].copy_from_slice(&payload);
            }
            return;
        }
        let Some((header, _)) = frame.split_first_chunk_mut::<PUSHED_LEN>() else {
            return;
        };
        *header = self.bytes;
        header[16..18].copy_from_slice(&length.to_be_bytes());
        let sum = viaduct_encap::checksum::fold(u64::from(self.sum) + u64::from(length));
        header[24..26].copy_from_slice(&(!sum).to_be_bytes());
        header[38..40].copy_from_slice(&(length - 20).to_be_bytes());
    }
}

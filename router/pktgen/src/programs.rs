//! Loads and controls the eBPF programs in `pktgen.bpf.c`. These are the generator, which sends
//! with XDP live frames, and the receivers.
#![allow(unsafe_code)]

use anyhow::{Context, anyhow, bail};
use aya::maps::{Array, DevMap, PerCpuArray};
use aya::programs::links::FdLink;
use aya::programs::tc::TcAttachOptions;
use aya::programs::{
    LinkOrder, SchedClassifier, TcAttachType, TestRunAttrs, TestRunOptions, Xdp, XdpMode,
};
use aya::{Ebpf, EbpfLoader, TestRun as _};

use crate::ReceiveHook;
use crate::namespace::PktgenNetns;
use crate::traffic::{FlowFields, HeaderTemplate, MAX_LENGTHS, SendInterface, TrafficSpec};

static OBJECT: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/pktgen.bpf.o"));

/// Maximum number of interfaces that one generator can send on.
pub const MAX_INTERFACES: usize = 256;
/// Number of latency histogram buckets. Must match `BUCKETS` in `pktgen.bpf.c`.
pub(crate) const BUCKETS: u32 = 1184;
const PATTERN: usize = 16;
/// The number of frames that the kernel sends per batch in XDP live-frame mode.
const BATCH: u32 = 64;
/// The generator's pacing state and counters. Mirrors `struct generator` in `pktgen.bpf.c`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct GeneratorState {
    next: u64,
    interval: u64,
    backlog: u64,
    pub(crate) sent: u64,
    pub(crate) bytes: u64,
    pub(crate) first: u64,
    pub(crate) last: u64,
    flow: u32,
    turn: u32,
    pattern: [u8; PATTERN],
}
bpf_struct! { GeneratorState = generator {
    next, interval, backlog, sent, bytes, first, last, flow, turn, pattern
} }

/// The receivers' counters. Mirrors `struct arrivals` in `pktgen.bpf.c`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ArrivalCounts {
    pub(crate) packets: u64,
    pub(crate) bytes: u64,
    pub(crate) reordered: u64,
    pub(crate) foreign: u64,
}
bpf_struct! { ArrivalCounts = arrivals { packets, bytes, reordered, foreign } }

/// The receivers' latency histogram, as a packet count per bucket.
pub(crate) type Latencies = Vec<u64>;

/// The loaded eBPF programs, their maps and their links.
pub(crate) struct PktgenPrograms {
    ebpf: Ebpf,
    links: Vec<FdLink>,
    /// The initial frame that is passed to `BPF_PROG_TEST_RUN`. It has the length of the longest
    /// generated packet.
    frame: Vec<u8>,
}

/// Returns whether the kernel supports XDP live frames
/// ([`SendEngine::Frames`](crate::SendEngine::Frames)). They need Linux 5.18, and some kernel
/// builds reject them.
pub fn supports_live_frames() -> bool {
    let run = || -> anyhow::Result<()> {
        let mut ebpf = EbpfLoader::new().load(OBJECT)?;
        let program = ebpf.program_mut("probe").context("no program")?;
        let program: &mut Xdp = program.try_into()?;
        program.load()?;
        program.test_run(TestRunOptions {
            data_in: Some(&[0; 64]),
            repeat: 1,
            attrs: TestRunAttrs::new().xdp_live_frames(1),
            ..TestRunOptions::default()
        })?;
        Ok(())
    };
    run().is_ok()
}

impl PktgenPrograms {
    /// Loads the eBPF programs and configures their maps to generate `traffic`. `run` is the ID of
    /// this traffic run, which is written into each generated packet.
    pub(crate) fn load(
        run: u32,
        traffic: &TrafficSpec,
        origins: &[SendInterface],
    ) -> anyhow::Result<Self> {
        let lengths = origins.first().map_or(1, |o| traffic.lengths(o).len());
        debug_assert!(lengths <= MAX_LENGTHS);
        let outer_len = u32::try_from(traffic.inner_offset())?;
        let inner_len = u32::try_from(traffic.header_len())? - outer_len;
        let pattern = traffic.pattern();
        let length = u32::try_from(pattern.len())?;
        let port = traffic.tunnel_port();
        let count = u32::try_from(origins.len() * MAX_LENGTHS)?;
        let ebpf = EbpfLoader::new()
            .override_global("outer_len", &outer_len, true)
            .override_global("inner_len", &inner_len, true)
            .override_global("flow_count", &traffic.flows, true)
            .override_global("pattern_length", &length, true)
            .override_global("run_id", &run, true)
            .override_global("tunnel_port", &port, true)
            .map_max_entries("flows", traffic.flows)
            .map_max_entries("expected", traffic.flows)
            .map_max_entries("headers", count.max(1))
            .load(OBJECT)
            .context("cannot load the XDP programs: is this root, and a kernel with BTF?")?;
        let mut programs = Self {
            ebpf,
            links: Vec::new(),
            frame: Vec::new(),
        };
        for name in ["generate", "receive"] {
            programs
                .program_mut(name)?
                .load()
                .with_context(|| format!("the kernel rejected the program {name}"))?;
        }
        programs.write_traffic(traffic, origins)?;
        Ok(programs)
    }

    fn write_traffic(
        &mut self,
        traffic: &TrafficSpec,
        origins: &[SendInterface],
    ) -> anyhow::Result<()> {
        let mut headers: Array<_, HeaderTemplate> = self.map_mut("headers")?.try_into()?;
        let mut longest = 0;
        for (index, origin) in (0u32..).zip(origins) {
            for (at, length) in (0u32..).zip(traffic.lengths(origin)) {
                let header = traffic.header(origin, length);
                longest = longest.max(header.length);
                headers.set(index * u32::try_from(MAX_LENGTHS)? + at, header, 0)?;
            }
        }
        self.frame = vec![0; longest as usize];
        let mut flows: Array<_, FlowFields> = self.map_mut("flows")?.try_into()?;
        let interfaces = u32::try_from(origins.len())?;
        for n in 0..traffic.flows {
            flows.set(n, traffic.flow(n, interfaces.max(1)), 0)?;
        }
        let mut pattern = [0; PATTERN];
        for (at, index) in pattern.iter_mut().zip(traffic.pattern()) {
            *at = u8::try_from(*index)?;
        }
        let mut generators: Array<_, GeneratorState> = self.map_mut("generators")?.try_into()?;
        let generator = GeneratorState {
            pattern,
            ..GeneratorState::default()
        };
        generators.set(0, generator, 0)?;
        Ok(())
    }

    /// Adds the sending interfaces to the devmap. Call this in their network namespace.
    pub(crate) fn set_interfaces(&mut self, origins: &[SendInterface]) -> anyhow::Result<()> {
        let mut map: DevMap<_> = self.map_mut("interfaces")?.try_into()?;
        for (index, origin) in (0u32..).zip(origins) {
            map.set(index, origin.ifindex, None, 0)
                .with_context(|| format!("{} cannot send frames", origin.name))?;
        }
        Ok(())
    }

    /// Attaches an eBPF program that counts and then drops the generated packets that an interface
    /// receives. The program stays attached until `self` is dropped.
    pub(crate) fn attach(
        &mut self,
        name: &str,
        namespace: &PktgenNetns,
        hook: ReceiveHook,
    ) -> anyhow::Result<()> {
        let link = match hook {
            ReceiveHook::Memif => return Ok(()),
            ReceiveHook::Xdp => self.attach_xdp(name, namespace)?,
            // Without tcx, fall back to XDP, which misses packets delivered by `bpf_redirect_peer`.
            ReceiveHook::Tc => match self.attach_tc(name, namespace) {
                Ok(link) => link,
                Err(_) => self.attach_xdp(name, namespace)?,
            },
        };
        self.links.push(link);
        Ok(())
    }

    fn attach_tc(&mut self, name: &str, namespace: &PktgenNetns) -> anyhow::Result<FdLink> {
        let program = self.ebpf.program_mut("receive_tc").context("no program")?;
        let program: &mut SchedClassifier = program.try_into()?;
        if program.fd().is_err() {
            program.load()?;
        }
        let first = TcAttachOptions::TcxOrder(LinkOrder::first());
        namespace.with(|| {
            let id = program.attach_with_options(name, TcAttachType::Ingress, first)?;
            Ok(FdLink::try_from(program.take_link(id)?)?)
        })
    }

    fn attach_xdp(&mut self, name: &str, namespace: &PktgenNetns) -> anyhow::Result<FdLink> {
        let program = self.program_mut("receive")?;
        namespace.with(|| {
            let origin = crate::namespace::interface(name)?;
            let mut result = Err(anyhow!("no mode"));
            for mode in [XdpMode::Driver, XdpMode::Skb] {
                let attached = program.attach_to_if_index(origin.ifindex, mode);
                match attached {
                    Ok(id) => return Ok(FdLink::try_from(program.take_link(id)?)?),
                    Err(e) => result = Err(anyhow!(error_chain(&e))),
                }
            }
            result.with_context(|| {
                format!("cannot receive on {name}: another XDP program may be attached to it")
            })
        })
    }

    /// Reads the generator's state. Its counters cover all runs since the eBPF programs were
    /// loaded.
    pub(crate) fn generator(&self) -> anyhow::Result<GeneratorState> {
        let map: Array<_, GeneratorState> = self.map("generators")?.try_into()?;
        Ok(map.get(&0, 0)?)
    }

    /// Resets the pacing for a new run. `interval` is the gap between frames in 1/256 ns, or 0 for
    /// full speed.
    pub(crate) fn set_interval(&mut self, interval: u64) -> anyhow::Result<()> {
        let generator = GeneratorState {
            next: 0,
            interval,
            backlog: interval.saturating_mul(u64::from(BATCH)),
            first: 0,
            last: 0,
            ..self.generator()?
        };
        let mut map: Array<_, GeneratorState> = self.map_mut("generators")?.try_into()?;
        Ok(map.set(0, generator, 0)?)
    }

    /// Sends packets as XDP live frames until a signal interrupts the thread. Call this in the
    /// network namespace of the sending interfaces.
    pub(crate) fn generate(&self) -> anyhow::Result<()> {
        let program = self.ebpf.program("generate").context("no program")?;
        let program: &Xdp = program.try_into()?;
        let options = TestRunOptions {
            data_in: Some(&self.frame),
            repeat: i32::MAX.cast_unsigned(),
            attrs: TestRunAttrs::new().xdp_live_frames(BATCH),
            ..TestRunOptions::default()
        };
        match program.test_run(options) {
            Ok(_) => Ok(()),
            Err(e) if error_chain(&e).contains("os error 4") => Ok(()),
            Err(e) => bail!("the kernel does not send frames: {}", error_chain(&e)),
        }
    }

    /// Returns the receivers' counters, summed over all CPUs. They cover the time since the eBPF
    /// programs were loaded.
    pub(crate) fn arrivals(&self) -> anyhow::Result<ArrivalCounts> {
        let map: PerCpuArray<_, ArrivalCounts> = self.map("arrived")?.try_into()?;
        let mut sum = ArrivalCounts::default();
        for one in map.get(&0, 0)?.iter() {
            sum.packets += one.packets;
            sum.bytes += one.bytes;
            sum.reordered += one.reordered;
            sum.foreign += one.foreign;
        }
        Ok(sum)
    }

    pub(crate) fn latencies(&self) -> anyhow::Result<Latencies> {
        let map: PerCpuArray<_, u64> = self.map("latencies")?.try_into()?;
        let counts = (0..BUCKETS).map(|n| Ok(map.get(&n, 0)?.iter().sum()));
        counts.collect()
    }

    fn map(&self, name: &str) -> anyhow::Result<&aya::maps::Map> {
        self.ebpf.map(name).context("no map")
    }

    fn map_mut(&mut self, name: &str) -> anyhow::Result<&mut aya::maps::Map> {
        self.ebpf.map_mut(name).context("no map")
    }

    fn program_mut(&mut self, name: &str) -> anyhow::Result<&mut Xdp> {
        let program = self.ebpf.program_mut(name).context("no program")?;
        Ok(program.try_into()?)
    }
}

fn error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut next = error.source();
    while let Some(error) = next {
        text = format!("{text}: {error}");
        next = error.source();
    }
    text
}

/// Returns the latency bucket for `value`, like `bucket` in `pktgen.bpf.c`.
pub(crate) fn bucket(value: u64) -> usize {
    let shift = value.max(32).ilog2() - 5;
    (32 * shift + (value >> shift & 63) as u32).min(BUCKETS - 1) as usize
}

/// Returns the midpoint of a latency bucket, in nanoseconds.
pub(crate) fn bucket_midpoint(bucket: usize) -> u64 {
    let (bucket, shift) = match bucket as u64 {
        small @ 0..64 => (small, 0),
        large => (large % 32 + 32, large / 32 - 1),
    };
    (bucket << shift) + ((1 << shift) >> 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_midpoint_is_close_to_its_values() {
        for value in [0, 1, 31, 32, 63, 64, 65, 1000, 123_456, 5_000_000_000] {
            let middle = bucket_midpoint(bucket(value));
            assert!(middle.abs_diff(value) <= value / 32, "{value} {middle}");
        }
    }
}

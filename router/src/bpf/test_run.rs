//! Runs the eBPF programs on synthetic frames (`BPF_PROG_TEST_RUN`), for tests, the fuzzer and
//! `viaduct doctor`.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use aya::Ebpf;
use aya::programs::{SchedClassifier, TestRun, TestRunOptions};
use viaduct_fib::{FibUpdate, InterfaceId};
use viaduct_ir::{PolicyTables, Protocol};

use super::flow_entry::{FlowEntry, FlowTuple};
use super::flow_table::{FlowOperation, FlowTable};
use super::keys::{PrefixKey, VtepKey};
use super::maps::{BpfMap, MirroredHash, MirroredMap};
use super::nat_offload::{NatCandidate, NatOffload, OriginalTuple};
use super::policy::PolicyMaps;
use super::steering::vtep_entries;
use super::{
    BpfDatapath, BpfFeatures, BpfLoadOptions, ClusterPrefix, FastPathFib, NativeRouting,
    ObservabilityLevel, classifier, failed, format_error_chain,
};
use crate::error::RouterError;
use crate::sys::coarse_now;

/// The maximum length of a frame returned by [`BpfTestRunner::run_frame`], in bytes.
const MAX_FRAME_LEN: usize = 4096;
/// The tc return code for a redirected packet, from `linux/pkt_cls.h`.
const TC_ACT_REDIRECT: u32 = 7;
/// The tc return code that passes a packet to the next program or to the kernel.
const TCX_NEXT: u32 = u32::MAX;
/// The offset of `ifindex` in `struct __sk_buff` (`linux/bpf.h`).
const IFINDEX_OFFSET: usize = 40;

/// Selects the eBPF program for a test run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TestProgram {
    /// The tc program on a pod's veth.
    Pod,
    /// The tc program on the underlay.
    Underlay,
}

impl TestProgram {
    const fn name(self) -> &'static str {
        match self {
            Self::Pod => "viaduct_tc_pod",
            Self::Underlay => "viaduct_tc_underlay",
        }
    }
}

/// The result of running an eBPF program on a test frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TestRunVerdict {
    /// The program forwarded the frame. The values are the output interface and the rewritten
    /// frame.
    Forwarded(InterfaceId, Vec<u8>),
    /// The program passed the frame on, for a worker or the kernel to handle.
    Passed,
    /// The program dropped the frame.
    Dropped,
}

/// A separate instance of the eBPF forwarding programs and their maps, which is used to run test
/// frames. The programs are not attached to any interface.
pub struct BpfTestRunner {
    ebpf: Ebpf,
    vteps: MirroredHash<VtepKey, u32>,
    cluster: MirroredHash<PrefixKey, u32>,
    flows: Arc<FlowTable>,
    nat_offload: NatOffload,
    policies: PolicyMaps,
    /// The fast-path entries that the programs read.
    pub fast_path: FastPathFib,
}

impl BpfTestRunner {
    /// Loads the eBPF programs with empty maps. If `agent_down` is true, the programs behave as if
    /// the agent had exited. Otherwise they assume that the agent is running.
    ///
    /// # Errors
    /// Fails if the kernel rejects a program. The error includes the verifier log.
    pub fn load(agent_down: bool, observability: ObservabilityLevel) -> Result<Self, RouterError> {
        Self::load_programs(agent_down, observability, false)
    }

    /// Loads the eBPF programs with native routing. Each on-link node in `updates` has a lease that
    /// never ends. The fast path's FIB stays empty.
    ///
    /// # Errors
    /// Fails like [`load`](Self::load), and also if a map entry cannot be written.
    pub fn load_native(updates: &[FibUpdate]) -> Result<Self, RouterError> {
        let mut runner = Self::load_programs(false, ObservabilityLevel::Packets, true)?;
        let mut native = NativeRouting::from_ebpf(&mut runner.ebpf)?;
        updates.iter().try_for_each(|it| native.apply(it))?;
        native.simulate_leases()?;
        Ok(runner)
    }

    fn load_programs(
        agent_down: bool,
        observability: ObservabilityLevel,
        native_routing: bool,
    ) -> Result<Self, RouterError> {
        // No worker writes heartbeats here, so the timeout alone decides whether the agent seems
        // alive.
        let longest = i64::MAX.unsigned_abs();
        let mut ebpf = BpfLoadOptions {
            slots: 1,
            workers: 1,
            heartbeat_timeout: Duration::from_nanos(if agent_down { 0 } else { longest }),
            features: BpfFeatures {
                fast_path: true,
                native_routing,
                ..BpfFeatures::default()
            },
            observability,
            reads_kernel: super::has_btf(),
        }
        .load(None, false)?;
        for name in ["viaduct_tc_pod", "viaduct_tc_underlay"] {
            let loaded = classifier(&mut ebpf, name)?.load();
            loaded.map_err(|e| failed(format!("cannot load {name}"))(format_error_chain(&e)))?;
        }
        let flows = Arc::new(FlowTable::from_ebpf(&mut ebpf, false)?);
        Ok(Self {
            vteps: MirroredMap::new("vteps", BpfMap::from_ebpf(&mut ebpf, "vteps")?),
            cluster: MirroredMap::new("cluster", BpfMap::from_ebpf(&mut ebpf, "cluster")?),
            fast_path: FastPathFib::from_ebpf(&mut ebpf)?,
            nat_offload: NatOffload::from_ebpf(&mut ebpf, &flows)?,
            flows,
            policies: PolicyMaps::from_ebpf(&mut ebpf)?,
            ebpf,
        })
    }

    /// Offloads a connection's NAT, as if the kernel had just NATed a packet in each direction.
    ///
    /// # Errors
    /// Fails if a map entry cannot be written.
    pub fn offload_connection(
        &mut self,
        candidate: &NatCandidate,
        original: OriginalTuple,
    ) -> io::Result<()> {
        (self.nat_offload).set_nat(candidate, original, coarse_now().0)?;
        self.nat_offload.serve_external_clients()
    }

    /// Lets the fast path forward a UDP flow for two seconds, as if the kernel had
    /// just found that a network policy allows the flow.
    ///
    /// # Errors
    /// Fails if the map entry cannot be written.
    pub fn permit(&mut self, from: SocketAddr, to: SocketAddr) -> io::Result<()> {
        let tuple = FlowTuple::new(Protocol::Udp, from, to);
        let command = FlowOperation::Allow.on(tuple, &FlowEntry::default());
        self.flows.run(&[command]).map(drop)
    }

    /// Sets the network policies, like [`PolicyMaps::set`](crate::PolicyMaps::set).
    ///
    /// # Errors
    /// Fails if the generation cannot be written.
    pub fn set_policies(
        &mut self,
        generation: u32,
        tables: Option<&PolicyTables>,
    ) -> Result<(), RouterError> {
        self.policies.set(generation, tables)
    }

    /// Sets this node's VTEP addresses and UDP ports.
    ///
    /// # Errors
    /// Fails if a map entry cannot be written.
    pub fn set_vteps(
        &mut self,
        vteps: impl Iterator<Item = (IpAddr, u16)>,
    ) -> Result<(), RouterError> {
        let doing = "cannot register this node's VTEPs";
        self.vteps.replace(vtep_entries(vteps), doing)
    }

    /// Sets the cluster's prefixes.
    ///
    /// # Errors
    /// Fails if a map entry cannot be written.
    pub fn set_cluster(
        &mut self,
        cluster: impl Iterator<Item = ClusterPrefix>,
    ) -> Result<(), RouterError> {
        let doing = "cannot register the cluster's prefixes";
        let wanted = cluster.map(ClusterPrefix::entry).collect();
        self.cluster.replace(wanted, doing)?;
        self.fast_path.begin_generation()
    }

    /// Runs a program on a frame with `BPF_PROG_TEST_RUN`, and returns its verdict. The frame
    /// appears to arrive on the loopback interface of this thread's namespace.
    ///
    /// # Errors
    /// Fails if the kernel refuses the test run, for example if the Ethernet header is truncated.
    pub fn run_frame(
        &mut self,
        program: TestProgram,
        frame: &[u8],
    ) -> Result<TestRunVerdict, RouterError> {
        let name = program.name();
        let before = self.tx_packets_by_interface()?;
        let (return_code, out) = run_classifier(&mut self.ebpf, name, None, frame)?;
        match return_code {
            TCX_NEXT => Ok(TestRunVerdict::Passed),
            TC_ACT_REDIRECT => {
                let after = self.tx_packets_by_interface()?;
                let interface = after.iter().find(|(id, sent)| before.get(id) != Some(sent));
                let interface = interface.map(|(id, _)| *id).ok_or_else(|| {
                    RouterError::new(
                        format!("cannot test-run {name} on a frame"),
                        "no interface counted the redirected frame",
                    )
                })?;
                Ok(TestRunVerdict::Forwarded(interface, out))
            }
            _ => Ok(TestRunVerdict::Dropped),
        }
    }

    /// Runs the underlay's tc program on a frame, and returns the frame that it leaves behind.
    ///
    /// # Errors
    /// Fails like [`run_frame`](Self::run_frame).
    pub fn underlay_output(&mut self, frame: &[u8]) -> Result<Vec<u8>, RouterError> {
        let name = TestProgram::Underlay.name();
        Ok(run_classifier(&mut self.ebpf, name, None, frame)?.1)
    }

    /// Measures how long a tc program takes to process a frame. The result excludes the work that
    /// the kernel does after the program returns.
    ///
    /// # Errors
    /// Fails like [`run_frame`](Self::run_frame), and also if the program does not forward the
    /// frame.
    pub fn time(&mut self, program: TestProgram, frame: &[u8]) -> Result<Duration, RouterError> {
        let name = program.name();
        let mut options = TestRunOptions::new();
        options.data_in = Some(frame);
        let run = classifier(&mut self.ebpf, name)?.test_run(options);
        let doing = format!("cannot time {name}");
        let run = run.map_err(|e| failed(&doing)(format_error_chain(&e)))?;
        if run.return_value != TC_ACT_REDIRECT {
            return Err(RouterError::new(doing, "it does not forward the frame"));
        }
        Ok(run.duration)
    }

    fn tx_packets_by_interface(&self) -> Result<BTreeMap<InterfaceId, u64>, RouterError> {
        let interfaces = self.fast_path.interfaces();
        interfaces
            .map(|id| Ok((id, self.fast_path.interface_counters(id)?.tx_packets)))
            .collect()
    }
}

impl BpfDatapath {
    /// Runs the tc program for pod interfaces on a frame, as if the frame had arrived on `ifindex`.
    /// The frame is counted like real traffic. Returns the rewritten frame, or `None` if the
    /// program does not forward the frame.
    pub(crate) fn test_run_pod(
        &mut self,
        ifindex: u32,
        frame: &[u8],
    ) -> Result<Option<Vec<u8>>, RouterError> {
        let mut context = vec![0; IFINDEX_OFFSET];
        context.extend(ifindex.to_ne_bytes());
        let name = TestProgram::Pod.name();
        let (return_code, out) = run_classifier(&mut self.ebpf, name, Some(&context), frame)?;
        Ok((return_code == TC_ACT_REDIRECT).then_some(out))
    }
}

/// Runs a tc program on a frame, and returns its return code and the output frame. `context` holds
/// the first bytes of `struct __sk_buff`.
fn run_classifier(
    ebpf: &mut Ebpf,
    name: &str,
    context: Option<&[u8]>,
    frame: &[u8],
) -> Result<(u32, Vec<u8>), RouterError> {
    let mut out = vec![0; MAX_FRAME_LEN];
    let mut options = TestRunOptions::new();
    options.data_in = Some(frame);
    options.data_out = Some(&mut out);
    options.ctx_in = context;
    let program: &mut SchedClassifier = classifier(ebpf, name)?;
    let run = program.test_run(options);
    let run = run.map_err(|e| {
        failed(format!("cannot test-run {name} on a frame"))(format_error_chain(&e))
    })?;
    out.truncate(usize::try_from(run.data_size_out).unwrap_or(MAX_FRAME_LEN));
    Ok((run.return_value, out))
}

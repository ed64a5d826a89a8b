//! The hooks' programs on trial: frames that nobody has sent, for tests, the fuzzer and `viaduct doctor`.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use aya::Ebpf;
use aya::programs::{SchedClassifier, TestRun, TestRunOptions, Xdp};
use viaduct_fib::PortId;

use super::keys::{Device, PrefixKey, Vtep};
use super::maps::{Entries, Mapped, Mirrored};
use super::permitted::Permitted;
use super::translated::{Pretended, Walker};
use super::translations::{Arrival, Lasting, Translations};
use super::{ClusterPrefix, Load, Looks, Pinholes, Settled, chain, classifier, failed, places};
use crate::error::RouterError;

/// The longest frame that comes out of [`Trial::frame`], in bytes.
const LONGEST: usize = 4096;
/// What a program gives for a packet that it sends on (`TC_ACT_REDIRECT` of `linux/pkt_cls.h`).
const REDIRECT: u32 = 7;
/// What it gives for one that it hands over (`TCX_NEXT`).
const HAND_OVER: u32 = u32::MAX;
/// What XDP gives for a packet that goes on to the kernel (`XDP_PASS` of `linux/bpf.h`).
const PASS: u32 = 2;
/// The interface that frames seem to come from: the loopback interface's number.
const LOOPBACK: u32 = 1;
/// Where `struct __sk_buff` of `linux/bpf.h` has the number of the interface.
const IFINDEX: usize = 40;

/// A hook's program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HookProgram {
    /// In tc, at a pod.
    Pod,
    /// In tc, on the underlay.
    Underlay,
    /// In XDP, on the underlay.
    UnderlayXdp,
}

impl HookProgram {
    const fn name(self) -> &'static str {
        match self {
            Self::Pod => "viaduct_tc_pod",
            Self::Underlay => "viaduct_tc_underlay",
            Self::UnderlayXdp => "viaduct_underlay",
        }
    }
}

/// What a hook does with a frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Tried {
    /// It sends it on by this port, as this frame.
    Carried(PortId, Vec<u8>),
    /// It leaves it to the next tier, as it came.
    HandedOver,
    /// It drops it.
    Dropped,
}

/// The programs, attached to nothing, and what they find settled.
pub struct Trial {
    ebpf: Ebpf,
    vteps: Mapped<Vtep, u32>,
    cluster: Mapped<PrefixKey, u32>,
    devices: Mapped<u32, Device>,
    translated: Walker,
    translations: Translations,
    permitted: Permitted,
    /// What they find settled.
    pub settled: Settled,
}

impl Trial {
    /// Loads the programs, with nothing settled; `alone`: as if their router had ended, which they do not know otherwise.
    ///
    /// # Errors
    /// When the kernel refuses them, with its verifier's log.
    pub fn load(alone: bool, looks: Looks) -> Result<Self, RouterError> {
        // There is no worker, and no heartbeat.
        let longest = i64::MAX.unsigned_abs();
        let mut ebpf = Load {
            pins: None,
            slots: 1,
            workers: 1,
            heartbeat_timeout_ns: if alone { 0 } else { longest },
            fail_closed: false,
            settled: true,
            looks,
            reads_kernel: false,
        }
        .load()?;
        for name in ["viaduct_tc_pod", "viaduct_tc_underlay", "viaduct_tc_behind"] {
            let loaded = classifier(&mut ebpf, name)?.load();
            loaded.map_err(|e| failed(format!("cannot load {name}"))(chain(&e)))?;
        }
        let loaded = xdp(&mut ebpf)?.load();
        loaded.map_err(|e| failed("cannot load viaduct_underlay")(chain(&e)))?;
        Ok(Self {
            devices: Mirrored::new("devices", Entries::of(&mut ebpf, "devices")?),
            vteps: Mirrored::new("vteps", Entries::of(&mut ebpf, "vteps")?),
            cluster: Mirrored::new("cluster", Entries::of(&mut ebpf, "cluster")?),
            settled: Settled::of(&mut ebpf)?,
            translated: Walker::of(&mut ebpf)?,
            translations: Translations::of(&mut ebpf)?,
            permitted: Permitted::of(&mut ebpf)?,
            ebpf,
        })
    }

    /// Goes on as if the kernel had translated so many flows.
    ///
    /// # Errors
    /// When an entry cannot be written.
    pub fn translate(&mut self, many: Pretended) -> io::Result<()> {
        self.translated.pretend(many)
    }

    /// Has hooks translate a connection, as if the kernel had just done so with packets of both directions.
    ///
    /// # Errors
    /// When an entry cannot be written.
    pub fn translate_connection(&mut self, lasting: &Lasting, asked: Arrival) -> io::Result<()> {
        self.translations.pretend(lasting, asked)
    }

    /// Has hooks carry one direction of a UDP flow of a pod under a network policy for two seconds, as if the kernel had just allowed it.
    ///
    /// # Errors
    /// When the entry cannot be written.
    pub fn permit(&mut self, from: SocketAddr, to: SocketAddr) -> io::Result<()> {
        self.permitted.pretend(from, to)
    }

    /// Says where tunnels end here: address and UDP port.
    ///
    /// # Errors
    /// When an entry cannot be written.
    pub fn set_vteps(
        &mut self,
        vteps: impl Iterator<Item = (IpAddr, u16)>,
    ) -> Result<(), RouterError> {
        let doing = "cannot note this node's VTEPs";
        self.vteps.replace(places(vteps), doing)
    }

    /// Says which prefixes are the cluster's.
    ///
    /// # Errors
    /// When an entry cannot be written.
    pub fn set_cluster(
        &mut self,
        cluster: impl Iterator<Item = ClusterPrefix>,
    ) -> Result<(), RouterError> {
        let doing = "cannot note the cluster's prefixes";
        let wanted = cluster.map(ClusterPrefix::entry).collect();
        self.cluster.replace(wanted, doing)?;
        self.settled.begin_generation()
    }

    /// Gives a frame to a program, as if it had come from the loopback interface of this thread's namespace, and says what
    /// became of it. The same program decides that runs for packets (`BPF_PROG_TEST_RUN`).
    ///
    /// # Errors
    /// When the kernel does not run it: a frame without a whole Ethernet header, for one.
    pub fn frame(&mut self, program: HookProgram, frame: &[u8]) -> Result<Tried, RouterError> {
        match program {
            HookProgram::UnderlayXdp => self.in_xdp(frame),
            HookProgram::Pod | HookProgram::Underlay => self.in_tc(program.name(), frame),
        }
    }

    /// How long a program in tc takes for a frame, without what the kernel does with it afterwards.
    ///
    /// # Errors
    /// As [`frame`](Self::frame), and when the program does not carry the frame.
    pub fn time(&mut self, program: HookProgram, frame: &[u8]) -> Result<Duration, RouterError> {
        let name = program.name();
        let mut options = TestRunOptions::new();
        options.data_in = Some(frame);
        let run = classifier(&mut self.ebpf, name)?.test_run(options);
        let doing = format!("cannot time {name}");
        let run = run.map_err(|e| failed(&doing)(chain(&e)))?;
        if run.return_value != REDIRECT {
            return Err(RouterError::new(doing, "it does not carry the frame"));
        }
        Ok(run.duration)
    }

    fn in_tc(&mut self, name: &str, frame: &[u8]) -> Result<Tried, RouterError> {
        let before = self.sent()?;
        let (said, out) = run(&mut self.ebpf, name, None, frame)?;
        match said {
            HAND_OVER => Ok(Tried::HandedOver),
            REDIRECT => {
                let after = self.sent()?;
                let port = after.iter().find(|(id, sent)| before.get(id) != Some(sent));
                let port = port.map(|(id, _)| *id).ok_or_else(|| {
                    RouterError::new(
                        format!("cannot try a frame with {name}"),
                        "it is not counted",
                    )
                })?;
                Ok(Tried::Carried(port, out))
            }
            _ => Ok(Tried::Dropped),
        }
    }

    /// Which knows its device for a while only: in tc a frame of a known one is more than the settled entries' matter.
    fn in_xdp(&mut self, frame: &[u8]) -> Result<Tried, RouterError> {
        let doing = "cannot try a frame in XDP";
        let device = Device {
            base: 0,
            queues: 0,
            workers: 1,
            vni: 0,
            mac: [0; 6],
            no_slow_path: 0,
            native_veth: 0,
            port: 0,
            pulls: 1,
            policed: 0,
        };
        self.devices.set(LOOPBACK, device, doing)?;
        let mut out = vec![0; LONGEST];
        let mut options = TestRunOptions::new();
        options.data_in = Some(frame);
        options.data_out = Some(&mut out);
        let run = xdp(&mut self.ebpf)?.test_run(options);
        self.devices.unset(&LOOPBACK, doing)?;
        let run = run.map_err(|e| failed(doing)(chain(&e)))?;
        out.truncate(usize::try_from(run.data_size_out).unwrap_or(LONGEST));
        if run.return_value != PASS {
            return Ok(Tried::Dropped);
        }
        if out == frame {
            return Ok(Tried::HandedOver);
        }
        // It was pulled, and says so to the hook behind XDP.
        self.in_tc("viaduct_tc_behind", &out)
    }

    fn sent(&self) -> Result<BTreeMap<PortId, u64>, RouterError> {
        let ports = self.settled.ports();
        ports
            .map(|id| Ok((id, self.settled.carried(id)?.tx_packets)))
            .collect()
    }
}

impl Pinholes {
    /// Has the program of pods' hooks see a frame as if it had come by this interface, and count it. The frame that it sends on;
    /// none if it does not.
    pub(crate) fn try_pod(
        &mut self,
        ifindex: u32,
        frame: &[u8],
    ) -> Result<Option<Vec<u8>>, RouterError> {
        let mut context = vec![0; IFINDEX];
        context.extend(ifindex.to_ne_bytes());
        let name = HookProgram::Pod.name();
        let (said, out) = run(&mut self.ebpf, name, Some(&context), frame)?;
        Ok((said == REDIRECT).then_some(out))
    }
}

/// Runs a program in tc for a frame: what it gives, and what the frame is then. `context`: how `struct __sk_buff` begins.
fn run(
    ebpf: &mut Ebpf,
    name: &str,
    context: Option<&[u8]>,
    frame: &[u8],
) -> Result<(u32, Vec<u8>), RouterError> {
    let mut out = vec![0; LONGEST];
    let mut options = TestRunOptions::new();
    options.data_in = Some(frame);
    options.data_out = Some(&mut out);
    options.ctx_in = context;
    let program: &mut SchedClassifier = classifier(ebpf, name)?;
    let run = program.test_run(options);
    let run = run.map_err(|e| failed(format!("cannot try a frame with {name}"))(chain(&e)))?;
    out.truncate(usize::try_from(run.data_size_out).unwrap_or(LONGEST));
    Ok((run.return_value, out))
}

fn xdp(ebpf: &mut Ebpf) -> Result<&mut Xdp, RouterError> {
    let name = HookProgram::UnderlayXdp.name();
    let program = ebpf.program_mut(name).and_then(|p| p.try_into().ok());
    let doing = format!("cannot find the XDP program {name}");
    program.ok_or_else(|| RouterError::new(doing, "the object lacks it"))
}

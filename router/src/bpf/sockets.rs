//! The programs that translate services in sockets, and what their maps hold, as `router/bpf/sockets.bpf.c` has it.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv6Addr, SocketAddr};
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use aya::programs::links::FdLink;
use aya::programs::{CgroupAttachMode, CgroupSockAddr, Program, ProgramError};
use aya::{Ebpf, EbpfLoader, Pod};
use viaduct_fib::Protocol;

use super::keys::mapped;
use super::link::replace_program;
use super::maps::{Entries, Mapped, Mirrored, Repair, Then};
use super::mirror::Table;
use super::{chain, failed};
use crate::error::RouterError;
use crate::pins::SOCKET_MAP;
use crate::sys::now;

/// Maps of the programs that a successor's go on with, and the number of their layout: one that changes gets another
/// number, and a successor begins with empty maps.
const LASTING: [&str; 4] = ["clients", "chosen", "answers", "peers"];
const LAYOUT: u32 = 1;
/// The same of those by which connections are counted.
const COUNTING: [&str; 2] = ["connections", "counted"];
/// Entries that one call reads.
const AT_ONCE: usize = 1024;

/// The name of the pin of a map that a successor's programs go on with.
fn pin_of(map: &str) -> String {
    format!("{SOCKET_MAP}{map}-{LAYOUT}")
}

/// The names of the pins of those by which connections are counted.
pub(crate) fn counting_pins() -> [String; 2] {
    COUNTING.map(pin_of)
}

/// Where somebody is reached.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Endpoint {
    address: [u8; 16],
    port: [u8; 2],
    protocol: u8,
    zero: u8,
}

impl Endpoint {
    pub(crate) fn new(at: SocketAddr, protocol: Protocol) -> Self {
        Self {
            address: mapped(at.ip()),
            port: at.port().to_be_bytes(),
            protocol: protocol.number(),
            zero: 0,
        }
    }

    /// Where that is; IPv4 addresses are not mapped.
    pub(crate) fn at(self) -> SocketAddr {
        let address = Ipv6Addr::from(self.address).to_canonical();
        SocketAddr::new(address, u16::from_be_bytes(self.port))
    }
}

/// Who answers at a service's address.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Front {
    pub(crate) group: u32,
    pub(crate) backends: u32,
    /// Seconds.
    pub(crate) affinity: u32,
    /// Behind the backends.
    pub(crate) fallback: u32,
}

/// A backend's place in its group.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Place {
    pub(crate) group: u32,
    pub(crate) number: u32,
}

#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Member {
    pub(crate) group: u32,
    pub(crate) backend: Endpoint,
}

/// A socket, and whom it asked.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Asked {
    by: u64,
    whom: Endpoint,
    zero: u32,
}

impl Asked {
    /// `by`: the socket's cookie.
    pub(crate) const fn new(by: u64, whom: Endpoint) -> Self {
        Self { by, whom, zero: 0 }
    }
}

// SAFETY: all five are plain data without padding (20, 16, 8, 24 and 32 bytes).
unsafe impl Pod for Endpoint {}
// SAFETY: as above.
unsafe impl Pod for Front {}
// SAFETY: as above.
unsafe impl Pod for Place {}
// SAFETY: as above.
unsafe impl Pod for Member {}
// SAFETY: as above.
unsafe impl Pod for Asked {}

/// The loaded programs and their maps.
pub(crate) struct SocketPrograms {
    ebpf: Ebpf,
    pub(crate) fronts: Mapped<Endpoint, Front>,
    pub(crate) backends: Mapped<Place, Endpoint>,
    pub(crate) members: Mapped<Member, u32>,
    pub(crate) namespaces: Mapped<u64, u32>,
    /// The service that a socket has asked, by the backend that answers. Only the programs write here.
    pub(crate) answers: Entries<Asked, Endpoint>,
    /// How many connections backends have from this node. Only the programs count.
    connections: Entries<Endpoint, u32>,
    /// When the router has shown last that it answers.
    pub(crate) pulse: Arc<Pulse>,
}

/// What the programs are to do, as far as the kernel lets them.
#[derive(Clone, Copy)]
struct Abilities {
    /// Say which error a call returns (since Linux 5.18).
    set_retval: bool,
    /// Count connections, and choose by that.
    balance: bool,
}

/// Shows the programs that the router answers.
#[derive(Debug)]
pub struct Pulse(Mutex<Entries<u32, u64>>);

impl Pulse {
    /// It does now. To be called several times a second: after one without, sockets are led to
    /// [`fallback`](viaduct_fib::Service::fallback).
    ///
    /// # Errors
    /// The kernel's.
    pub fn beat(&self) -> io::Result<()> {
        let mut map = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        map.put(&0, &now().0)
    }
}

impl SocketPrograms {
    /// Loads the programs, with room for so many services and backends. `pins` is a folder in a BPF filesystem. `balance`: whether a
    /// connection goes to a backend that has few.
    pub(crate) fn load(
        pins: &Path,
        services: u32,
        backends: u32,
        balance: bool,
    ) -> Result<Self, RouterError> {
        let load = |set_retval| {
            let abilities = Abilities {
                set_retval,
                balance,
            };
            Self::load_with(pins, (services, backends), abilities)
        };
        load(true).or_else(|_| load(false))
    }

    fn load_with(
        pins: &Path,
        (services, backends): (u32, u32),
        abilities: Abilities,
    ) -> Result<Self, RouterError> {
        let Abilities {
            set_retval,
            balance,
        } = abilities;
        let (has_set_retval, balances) = (u32::from(set_retval), u32::from(balance));
        let mut loader = EbpfLoader::new();
        loader
            .override_global("has_set_retval", &has_set_retval, true)
            .override_global("balances", &balances, true)
            .map_max_entries("fronts", services)
            .map_max_entries("backends", backends)
            .map_max_entries("members", backends)
            .map_max_entries("connections", backends);
        for map in LASTING.iter().chain(COUNTING.iter().filter(|_| balance)) {
            loader.map_pin_path(map, pins.join(pin_of(map)));
        }
        let mut ebpf = loader
            .load(aya::include_bytes_aligned!(concat!(
                env!("OUT_DIR"),
                "/sockets.bpf.o"
            )))
            .map_err(|e| failed("cannot load the BPF programs for sockets")(chain(&e)))?;
        for (name, program) in ebpf.programs_mut() {
            let result = match program {
                Program::SockOps(_) if !balance => continue,
                Program::SockOps(program) => program.load(),
                program => <&mut CgroupSockAddr>::try_from(program).and_then(CgroupSockAddr::load),
            };
            result.map_err(|e| failed(format!("cannot load {name}"))(chain(&e)))?;
        }
        Ok(Self {
            fronts: Mirrored::new("fronts", Entries::of(&mut ebpf, "fronts")?),
            backends: Mirrored::new("backends", Entries::of(&mut ebpf, "backends")?),
            members: Mirrored::new("members", Entries::of(&mut ebpf, "members")?),
            namespaces: Mirrored::new("namespaces", Entries::of(&mut ebpf, "namespaces")?),
            answers: Entries::of(&mut ebpf, "answers")?,
            connections: Entries::of(&mut ebpf, "connections")?,
            pulse: Arc::new(Pulse(Mutex::new(Entries::of(&mut ebpf, "pulse")?))),
            ebpf,
        })
    }

    /// How many connections backends have from this node; those that had some before are there with none.
    pub(crate) fn connections(&self) -> io::Result<BTreeMap<Endpoint, u32>> {
        let (mut all, mut place) = (BTreeMap::new(), None);
        let (mut backends, mut counts) = (Vec::new(), Vec::new());
        loop {
            let map = &self.connections;
            let more = map.batch(Then::Stay, &mut place, AT_ONCE, &mut backends, &mut counts)?;
            all.extend(backends.iter().copied().zip(counts.iter().copied()));
            if !more {
                return Ok(all);
            }
        }
    }

    /// Forgets a backend that no connection goes to, and none can begin to go to.
    pub(crate) fn forget(&mut self, backend: &Endpoint) -> io::Result<()> {
        self.connections.delete(backend)
    }

    /// Attaches the program for a hook, named as the kernel has it (`connect4`), to a cgroup, beside those of others.
    pub(crate) fn attach(&mut self, hook: &str, cgroup: impl AsFd) -> Result<FdLink, ProgramError> {
        // A link is always beside others, whatever this says.
        let mode = CgroupAttachMode::Single;
        let link = match self.program(hook)? {
            Program::SockOps(program) => {
                let id = program.attach(cgroup, mode)?;
                program.take_link(id)?.try_into()
            }
            program => {
                let program: &mut CgroupSockAddr = program.try_into()?;
                let id = program.attach(cgroup, mode)?;
                program.take_link(id)?.try_into()
            }
        };
        link.map_err(|_| ProgramError::NotAttached)
    }

    /// Puts the program for a hook into the link that a predecessor has pinned.
    pub(crate) fn take_over(&mut self, hook: &str, pin: &Path) -> Result<(), ProgramError> {
        let program = self.program(hook)?.fd()?;
        replace_program(pin, program.as_fd()).map_err(ProgramError::IOError)
    }

    fn program(&mut self, hook: &str) -> Result<&mut Program, ProgramError> {
        let program = self.ebpf.program_mut(&format!("viaduct_{hook}"));
        program.ok_or(ProgramError::NotLoaded)
    }

    /// Does what could not be done so far in the maps, and repairs what somebody else has changed: how many entries.
    pub(crate) fn repair(&mut self) -> usize {
        let maps: [&mut dyn Repair; 4] = [
            &mut self.backends,
            &mut self.members,
            &mut self.fronts,
            &mut self.namespaces,
        ];
        maps.into_iter().map(Repair::repair).sum()
    }

    /// What is wrong with each map that is not as it is wanted.
    pub(crate) fn problems(&self) -> Vec<String> {
        let maps: [&dyn Repair; 4] = [
            &self.backends,
            &self.members,
            &self.fronts,
            &self.namespaces,
        ];
        maps.iter().filter_map(|map| map.problem()).collect()
    }
}

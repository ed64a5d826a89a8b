//! Attaches and detaches the eBPF programs, and takes over the attachments of a previous agent.
//!
//! An attachment is a clsact filter, or an XDP or tcx link whose pin is named after its type and
//! ifindex. A new agent finds it by name and replaces its program atomically, so the device always
//! has a program. The old program keeps running until the new agent has filled its own maps.

mod foreign;
mod tc;

use std::fs;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use aya::programs::links::{FdLink, PinnedLink};
use aya::programs::{ProgramError, XdpMode as AyaMode};

pub(crate) use self::tc::{egress_filter_devices, has_tcx};
use crate::bpf::{BpfDatapath, XdpMode, format_error_chain, link_ifindex, replace_program};
use crate::clsact::{self, TcFilter};
use crate::error::RouterError;
use crate::pins::{link_pins, owner};

/// Returns the file name under which a device's BPF link is pinned. `mode` is the XDP mode, or
/// `None` for a tcx link.
fn pin_name(ifindex: u32, mode: Option<XdpMode>) -> String {
    let kind = match mode {
        Some(XdpMode::Native) => "native",
        Some(XdpMode::Generic) => "generic",
        None => "tc",
    };
    format!("link-{kind}-{ifindex}")
}

/// All kinds of BPF link: native XDP, generic XDP, and tcx (represented by `None`).
const KINDS: [Option<XdpMode>; 3] = [Some(XdpMode::Native), Some(XdpMode::Generic), None];

/// A hook on a device at which an eBPF program can be attached. After a restart, the new agent
/// replaces the previous agent's programs in the order of these variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AttachPoint {
    Xdp,
    /// The tc egress hook. Programs attach here as clsact filters, because tcx links are slow to
    /// create and some kernels do not support them. Only shared devices get a tcx link.
    TcEgress,
    TcIngress,
}

/// An eBPF program's attachment to a device.
pub(crate) struct AttachedProgram {
    handle: AttachHandle,
    /// The name of the eBPF program that this agent uses for the attachment.
    program: String,
    origin: AttachOrigin,
}

impl AttachedProgram {
    fn pin(&self) -> Option<&Path> {
        match &self.handle {
            AttachHandle::Link { pin, .. } => Some(pin),
            AttachHandle::Filter(_) => None,
        }
    }

    /// Detaches the program. Ignores errors, since the device may be gone.
    fn remove(self) {
        match self.handle {
            // Once the pin is gone, closing the last descriptor detaches the link.
            AttachHandle::Link { pin, .. } => drop(fs::remove_file(pin)),
            AttachHandle::Filter(filter) => drop(filter.remove()),
        }
    }
}

/// The kernel object that keeps a program attached to a device.
pub(crate) enum AttachHandle {
    /// A BPF link, kept alive by its descriptor and its pin.
    Link { _fd: FdLink, pin: PathBuf },
    /// A clsact filter, which needs no descriptor or pin.
    Filter(TcFilter),
}

/// Records which agent created an attachment, and whose program it runs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AttachOrigin {
    /// The attachment was created by the running agent.
    New,
    /// The attachment was created by a previous agent, and still runs that agent's program.
    Inherited,
    /// The attachment was created by a previous agent, but runs the current agent's program.
    TakenOver,
}

pub(crate) enum AttachError {
    Busy,
    Other(String),
}

impl<E: std::error::Error> From<E> for AttachError {
    fn from(error: E) -> Self {
        Self::Other(format_error_chain(&error))
    }
}

impl AttachError {
    pub(crate) fn text(self) -> String {
        match self {
            Self::Busy => "it is busy".into(),
            Self::Other(text) => text,
        }
    }
}

impl BpfDatapath {
    /// Attaches an XDP program to a device and pins the BPF link. If a previous agent already
    /// pinned a link for the device, that link is reused instead, and
    /// [`take_over`](Self::take_over) later replaces the link's program.
    ///
    /// A link that was just detached keeps the device busy briefly, so this retries until `timeout`
    /// expires.
    pub(crate) fn attach(
        &mut self,
        program: &str,
        name: &str,
        ifindex: u32,
        mode: XdpMode,
        timeout: Duration,
    ) -> Result<(), RouterError> {
        if self.inherit(program, ifindex, Some(mode)) {
            return Ok(());
        }
        // Remove pins that belong to an earlier device with this ifindex, or that cannot be
        // adopted.
        self.remove_pin(ifindex, Some(XdpMode::Native));
        self.remove_pin(ifindex, Some(XdpMode::Generic));
        let deadline = Instant::now() + timeout;
        let cause = loop {
            let link = self.create_xdp_link(program, ifindex, mode);
            match link.and_then(|link| self.pin(link, ifindex, Some(mode))) {
                Ok(handle) => {
                    let key = (AttachPoint::Xdp, ifindex);
                    self.record(key, handle, program, AttachOrigin::New);
                    return Ok(());
                }
                Err(AttachError::Busy) if Instant::now() < deadline => {
                    thread::sleep(Duration::from_millis(20));
                }
                Err(AttachError::Busy) => {
                    break format!(
                        "another XDP program is attached; detach it (ip link set dev {name} xdp off)"
                    );
                }
                Err(AttachError::Other(text)) => break text,
            }
        };
        Err(RouterError::new(
            format!("cannot attach XDP to {name}"),
            cause,
        ))
    }

    /// Adopts the link that a previous agent pinned for this device and XDP mode. A `mode` of
    /// `None` selects the tcx link. Returns whether such a link existed.
    fn inherit(&mut self, program: &str, ifindex: u32, mode: Option<XdpMode>) -> bool {
        let pin = self.pins.join(pin_name(ifindex, mode));
        let Ok(link) = PinnedLink::from_pin(&pin) else {
            return false;
        };
        // Skip a link whose device is gone: the ifindex may have been reused.
        if !link_ifindex(&pin).is_ok_and(|device| device == ifindex) {
            return false;
        }
        let handle = AttachHandle::Link {
            _fd: link.into(),
            pin,
        };
        let at = if mode.is_some() {
            AttachPoint::Xdp
        } else {
            AttachPoint::TcIngress
        };
        self.record((at, ifindex), handle, program, AttachOrigin::Inherited);
        true
    }

    /// Replaces the programs in all attachments inherited from a previous agent, so that packets
    /// are forwarded according to this agent's maps. Returns the errors of any failed replacements.
    pub(crate) fn take_over(&mut self) -> Vec<RouterError> {
        self.inherited_nat_devices.clear();
        let mut failed = Vec::new();
        for (key, mut attachment) in std::mem::take(&mut self.links) {
            if attachment.origin == AttachOrigin::Inherited {
                match self.replace(&attachment) {
                    Ok(()) => attachment.origin = AttachOrigin::TakenOver,
                    Err(e) => {
                        let doing =
                            format!("cannot replace the program at {}", interface_name(key.1));
                        failed.push(RouterError::new(doing, e.text()));
                    }
                }
            }
            self.links.insert(key, attachment);
        }
        failed
    }

    /// Atomically replaces the program of an attachment with this agent's.
    fn replace(&mut self, attachment: &AttachedProgram) -> Result<(), AttachError> {
        match &attachment.handle {
            AttachHandle::Filter(filter) => {
                self.with_program(&attachment.program, |fd| filter.replace(fd))
            }
            AttachHandle::Link { pin, .. } => {
                let program = self.ebpf.program(&attachment.program);
                let fd = program.ok_or(ProgramError::NotLoaded)?.fd()?;
                replace_program(pin, fd.as_fd())
                    .map_err(|e| AttachError::Other(format!("`bpf_link_update` failed: {e}")))
            }
        }
    }

    fn record(
        &mut self,
        key: (AttachPoint, u32),
        handle: AttachHandle,
        program: &str,
        origin: AttachOrigin,
    ) {
        let attachment = AttachedProgram {
            handle,
            program: program.to_owned(),
            origin,
        };
        self.links.insert(key, attachment);
    }

    /// Returns whether this agent's program is running at the given attachment point.
    pub(crate) fn runs_own_program(&self, at: AttachPoint, ifindex: u32) -> bool {
        let attachment = self.links.get(&(at, ifindex));
        attachment.is_some_and(|it| it.origin != AttachOrigin::Inherited)
    }

    pub(crate) fn remove_pin(&self, ifindex: u32, kind: Option<XdpMode>) {
        let _ = fs::remove_file(self.pins.join(pin_name(ifindex, kind)));
    }

    /// Removes the BPF links and tc filters that a previous agent left on a device, except those
    /// that this agent uses.
    pub(crate) fn remove_stale_on_device(&self, ifindex: u32) {
        let ours: Vec<&Path> = self
            .links
            .values()
            .filter_map(AttachedProgram::pin)
            .collect();
        for kind in KINDS {
            if !ours.contains(&self.pins.join(pin_name(ifindex, kind)).as_path()) {
                self.remove_pin(ifindex, kind);
            }
        }
        self.remove_filters(clsact::list_on_device(ifindex));
    }

    /// Attaches an XDP program by creating a new BPF link. Returns the link without pinning it.
    pub(crate) fn create_xdp_link(
        &mut self,
        program: &str,
        ifindex: u32,
        mode: XdpMode,
    ) -> Result<FdLink, AttachError> {
        let flags = match mode {
            XdpMode::Native => AyaMode::Driver,
            XdpMode::Generic => AyaMode::Skb,
        };
        let program = self.program(program)?;
        let id = program.attach_to_if_index(ifindex, flags).map_err(|e| {
            let text = format_error_chain(&e);
            let busy = ["os error 16", "os error 17"]
                .iter()
                .any(|n| text.contains(n));
            if busy {
                AttachError::Busy
            } else {
                AttachError::Other(explain_xdp_error(text))
            }
        })?;
        Ok(program.take_link(id)?.try_into()?)
    }

    fn pin(
        &self,
        link: FdLink,
        ifindex: u32,
        mode: Option<XdpMode>,
    ) -> Result<AttachHandle, AttachError> {
        self.pin_at(link, self.pins.join(pin_name(ifindex, mode)))
    }

    fn pin_at(&self, link: FdLink, pin: PathBuf) -> Result<AttachHandle, AttachError> {
        // The directory may have been removed along with its last pin.
        fs::create_dir_all(&self.pins).map_err(|e| {
            AttachError::Other(format!("cannot create {}: {e}", self.pins.display()))
        })?;
        let link = link.pin(&pin)?;
        Ok(AttachHandle::Link {
            _fd: link.into(),
            pin,
        })
    }

    /// Detaches the datapath from a device. Ignores errors, since the device may be gone.
    pub(crate) fn detach(&mut self, ifindex: u32) {
        self.detach_at((AttachPoint::Xdp, ifindex));
        self.detach_egress(ifindex);
        self.detach_at((AttachPoint::TcIngress, ifindex));
    }

    pub(crate) fn detach_at(&mut self, key: (AttachPoint, u32)) {
        if let Some(attachment) = self.links.remove(&key) {
            attachment.remove();
        }
    }

    /// Removes the BPF links and tc filters that a previous agent left behind and that this agent
    /// does not use. Returns the number of links and filters removed.
    pub(crate) fn remove_stale_attachments(&self) -> usize {
        let ours: Vec<&Path> = self
            .links
            .values()
            .filter_map(AttachedProgram::pin)
            .collect();
        let pins = link_pins(&self.pins).unwrap_or_default();
        let foreign = pins.iter().filter(|pin| !ours.contains(&pin.as_path()));
        let links = foreign.filter(|pin| fs::remove_file(pin).is_ok()).count();
        links + self.remove_filters(clsact::list_by_owner(owner(&self.pins)).unwrap_or_default())
    }

    /// Detaches the programs that this agent attached, unless `self.keep_attached` is set.
    /// Attachments inherited from a previous agent always remain, so that the host is unchanged if
    /// this agent fails to start.
    pub(crate) fn release_attachments(&mut self) {
        for attachment in std::mem::take(&mut self.links).into_values() {
            if !self.keep_attached && attachment.origin == AttachOrigin::New {
                attachment.remove();
            }
        }
    }

    /// Detaches from all devices, including attachments inherited from a previous agent.
    pub fn detach_all(&mut self) {
        self.selected_pods.clear();
        let devices: Vec<u32> = self.links.keys().map(|(_, device)| *device).collect();
        for device in devices {
            self.detach(device);
        }
    }
}

fn interface_name(ifindex: u32) -> String {
    let name = nix::net::if_::if_indextoname(ifindex);
    name.map_or_else(
        |_| format!("interface {ifindex} (deleted)"),
        |name| name.to_string_lossy().into_owned(),
    )
}

/// Translates an ambiguous errno from an XDP attach into its cause (see `veth_xdp_set` in Linux
/// `drivers/net/veth.c` and `dev_xdp_attach` in `net/core/dev.c`).
fn explain_xdp_error(text: String) -> String {
    let numbers = [
        (
            "os error 34",
            "the MTU of the device, or of its veth peer, is too large for native XDP",
        ),
        (
            "os error 28",
            "it has fewer receive queues than its veth peer has transmit queues",
        ),
        ("os error 95", "its driver has no XDP"),
    ];
    let known = numbers.iter().find(|(number, _)| text.contains(number));
    known.map_or(text, |(_, meaning)| (*meaning).to_owned())
}

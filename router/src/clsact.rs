//! Attaches tc programs as filters on the clsact qdisc. Filters are used on kernels without tcx
//! links (before Linux 6.6), for new containers, and for most egress programs.
//!
//! A filter outlives the process that created it. Its name identifies the owning node, so the next
//! agent can find it and replace its program atomically without touching other filters.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

use netlink_packet_core::{parse_string, parse_u32};
use netlink_packet_route::RouteNetlinkMessage::{
    self, DelQueueDiscipline, DelTrafficFilter, GetQueueDiscipline, GetTrafficFilter,
    NewQueueDiscipline, NewTrafficFilter,
};
use netlink_packet_route::tc::{
    TcAttribute, TcBpfFlags, TcFilterBpf, TcFilterBpfOption, TcHandle, TcHeader, TcMessage,
    TcMessageBuffer, TcOption,
};
use nix::net::if_::if_nameindex;

use crate::netlink::{Netlink, attribute};

/// Constants from `include/uapi/linux/pkt_cls.h`.
const TCA_BPF_NAME: u16 = 7;
const TCA_BPF_ID: u16 = 11;

/// The priority of Viaduct's tc filters. They run after any filter whose priority the kernel
/// assigned, because the kernel assigns priorities of at most 0xc000.
const PRIORITY: u32 = 0xc001;
/// `ETH_P_ALL`, in network byte order.
const ALL_PROTOCOLS: u32 = 0x0003_u16.to_be() as u32;
const TCMSG_LEN: usize = size_of::<TcMessageBuffer>();

/// The prefix of the names of Viaduct's tc filters. The prefix is followed by the name of the node
/// that owns the filter.
const NAME_PREFIX: &str = "viaduct/";
/// The suffix that is added to a filter's name if Viaduct created the filter's qdisc, and must
/// therefore remove that qdisc later.
const OWNS_QDISC_SUFFIX: &str = "/clsact";

/// The direction of a tc hook.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TcDirection {
    /// Packets received from the device.
    Ingress,
    /// Packets that the kernel sends to the device.
    Egress,
}

impl TcDirection {
    const ALL: [Self; 2] = [Self::Ingress, Self::Egress];

    const fn parent(self) -> TcHandle {
        let minor = match self {
            Self::Ingress => TcHandle::MIN_INGRESS,
            Self::Egress => TcHandle::MIN_EGRESS,
        };
        TcHandle {
            minor,
            ..TcHandle::CLSACT
        }
    }
}

/// A tc filter installed by any Viaduct agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TcFilter {
    pub(crate) ifindex: u32,
    pub(crate) side: TcDirection,
    /// The priority and protocol, encoded as in `tcm_info`.
    info: u32,
    handle: TcHandle,
    name: String,
    /// The ID of the filter's eBPF program.
    pub(crate) program: u32,
}

impl TcFilter {
    /// Returns the name of the node that owns the filter. That node's pin directory has the same
    /// name.
    pub(crate) fn owner(&self) -> &str {
        let name = self.name.strip_prefix(NAME_PREFIX).unwrap_or_default();
        name.strip_suffix(OWNS_QDISC_SUFFIX).unwrap_or(name)
    }

    /// Replaces the filter's program atomically.
    pub(crate) fn replace(&self, program: BorrowedFd<'_>) -> io::Result<()> {
        Netlink::route()?.send(filter_message(self.header(), &self.name, program))
    }

    /// Removes the filter. Also removes the qdisc if Viaduct created it and no other filter
    /// remains.
    pub(crate) fn remove(&self) -> io::Result<()> {
        let filter = message(self.header(), TcFilterBpf::KIND);
        Netlink::route()?.send(DelTrafficFilter(filter))?;
        if self.name.ends_with(OWNS_QDISC_SUFFIX) {
            remove_unused_qdisc(self.ifindex)?;
        }
        Ok(())
    }

    fn header(&self) -> TcHeader {
        TcHeader {
            handle: self.handle,
            ..filter_header(self.ifindex, self.side, self.info)
        }
    }
}

/// Attaches an eBPF program as a tc filter on a device's ingress or egress. If `create_qdisc` is
/// true and the device has no clsact qdisc, the qdisc is created first.
///
/// # Errors
/// Returns the netlink error, and leaves the device unchanged.
pub(crate) fn attach(
    ifindex: u32,
    side: TcDirection,
    owner: &str,
    program: BorrowedFd<'_>,
    create_qdisc: bool,
) -> io::Result<TcFilter> {
    let is_new = create_qdisc && ensure_qdisc(ifindex)?;
    if !supports_direction(ifindex, side)? {
        return Err(io::Error::other(
            "it has an ingress qdisc; replace that with clsact, which has an egress side, too",
        ));
    }
    let mut existing = list_on_device(ifindex).into_iter();
    // Whichever filter is removed last also removes the qdisc.
    let owns_qdisc =
        is_new || existing.any(|it| it.owner() == owner && it.name.ends_with(OWNS_QDISC_SUFFIX));
    let end = if owns_qdisc { OWNS_QDISC_SUFFIX } else { "" };
    let name = format!("{NAME_PREFIX}{owner}{end}");
    let attached = add_filter(ifindex, side, &name, program);
    if attached.is_err() && is_new {
        let _ = remove_unused_qdisc(ifindex);
    }
    attached?;
    let mut existing = list(ifindex, side)?.into_iter();
    let found = existing.find(|it| it.owner() == owner);
    found.ok_or_else(|| io::Error::other("the tc filter disappeared right after it was added"))
}

/// Attaches a tc ingress program to a device that is deleted when this process exits.
///
/// # Errors
/// Returns the netlink error.
pub(crate) fn attach_to_owned_device(ifindex: u32, program: BorrowedFd<'_>) -> io::Result<()> {
    ensure_qdisc(ifindex)?;
    add_filter(ifindex, TcDirection::Ingress, "viaduct", program)
}

fn add_filter(
    ifindex: u32,
    side: TcDirection,
    name: &str,
    program: BorrowedFd<'_>,
) -> io::Result<()> {
    let header = filter_header(ifindex, side, PRIORITY << 16 | ALL_PROTOCOLS);
    Netlink::route()?.create(filter_message(header, name, program))
}

/// Creates the clsact qdisc. Returns `false` if it already exists.
fn ensure_qdisc(ifindex: u32) -> io::Result<bool> {
    let qdisc = message(qdisc_header(ifindex), "clsact");
    match Netlink::route()?.create(NewQueueDiscipline(qdisc)) {
        Err(e) if e.raw_os_error() == Some(libc::EEXIST) => Ok(false),
        done => done.map(|()| true),
    }
}

/// Returns whether a filter can be attached to a device in the direction `side`. The result is
/// `false` for egress if the device has the older `ingress` qdisc instead of clsact, because that
/// qdisc treats both directions as ingress (`ingress_tcf_block` in Linux
/// `net/sched/sch_ingress.c`).
fn supports_direction(ifindex: u32, side: TcDirection) -> io::Result<bool> {
    if side == TcDirection::Ingress {
        return Ok(true);
    }
    let qdisc = message(qdisc_header(ifindex), "clsact");
    let reply = Netlink::route()?.send(GetQueueDiscipline(qdisc));
    Ok(!reply.is_err_and(|e| e.raw_os_error() == Some(libc::EINVAL)))
}

/// Lists the filters of all Viaduct agents in one direction of a device.
pub(crate) fn list(ifindex: u32, side: TcDirection) -> io::Result<Vec<TcFilter>> {
    let all = dump_filters(ifindex, side)?;
    Ok(all.iter().filter_map(|it| parse_filter(it, side)).collect())
}

/// Returns a short description of each non-Viaduct filter in one direction of a device.
pub(crate) fn describe_foreign(ifindex: u32, side: TcDirection) -> io::Result<Vec<String>> {
    let describe = |message: &Vec<u8>| {
        let attributes = message.get(TCMSG_LEN..)?;
        // The dump has an extra message without options for each priority.
        let options = attribute(attributes, libc::TCA_OPTIONS)?;
        let string = |it: &[u8]| {
            let end = it.iter().position(|byte| *byte == 0).unwrap_or(it.len());
            it.get(..end)
                .map(|it| String::from_utf8_lossy(it).into_owned())
        };
        let kind = attribute(attributes, libc::TCA_KIND).and_then(string)?;
        let name = attribute(options, TCA_BPF_NAME).filter(|_| kind == TcFilterBpf::KIND);
        match name.and_then(string) {
            Some(name) if name.starts_with(NAME_PREFIX) => None,
            Some(name) => Some(format!("tc filter {name}")),
            None => Some(format!("tc filter of the kind {kind}")),
        }
    };
    let all = dump_filters(ifindex, side)?;
    Ok(all.iter().filter_map(describe).collect())
}

/// Lists the filters of all Viaduct agents in both directions of a device. The list is empty if the
/// device is gone.
pub(crate) fn list_on_device(ifindex: u32) -> Vec<TcFilter> {
    let sides = TcDirection::ALL.into_iter();
    sides
        .flat_map(|side| list(ifindex, side).unwrap_or_default())
        .collect()
}

/// Lists the filters of the node `owner` on all devices in this network namespace.
pub(crate) fn list_by_owner(owner: &str) -> io::Result<Vec<TcFilter>> {
    let mut all = Vec::new();
    for interface in &if_nameindex()? {
        let there = list_on_device(interface.index()).into_iter();
        all.extend(there.filter(|it| it.owner() == owner));
    }
    Ok(all)
}

fn remove_unused_qdisc(ifindex: u32) -> io::Result<()> {
    for side in TcDirection::ALL {
        if !dump_filters(ifindex, side)?.is_empty() {
            return Ok(());
        }
    }
    let qdisc = TcMessage::from_parts(qdisc_header(ifindex), Vec::new());
    Netlink::route()?.send(DelQueueDiscipline(qdisc))
}

/// Dumps all tc filters in one direction of a device as raw netlink messages. Besides the filters,
/// the result contains one message without an options attribute for each filter priority in use.
fn dump_filters(ifindex: u32, side: TcDirection) -> io::Result<Vec<Vec<u8>>> {
    let request = TcMessage::from_parts(filter_header(ifindex, side, 0), Vec::new());
    let mut all = Netlink::route()?.dump(GetTrafficFilter(request))?;
    if !all.is_empty() && !supports_direction(ifindex, side)? {
        all.clear();
    }
    Ok(all)
}

fn parse_filter(message: &[u8], side: TcDirection) -> Option<TcFilter> {
    let header = TcHeader::parse(message).ok()?;
    let options = attribute(message.get(TCMSG_LEN..)?, libc::TCA_OPTIONS)?;
    let name = parse_string(attribute(options, TCA_BPF_NAME)?).ok()?;
    name.starts_with(NAME_PREFIX).then_some(TcFilter {
        ifindex: header.index.cast_unsigned(),
        side,
        handle: header.handle,
        info: header.info,
        name,
        program: parse_u32(attribute(options, TCA_BPF_ID)?).ok()?,
    })
}

fn filter_message(header: TcHeader, name: &str, program: BorrowedFd<'_>) -> RouteNetlinkMessage {
    let options = [
        TcFilterBpfOption::ProgFd(program.as_raw_fd().cast_unsigned()),
        TcFilterBpfOption::ProgName(name.to_owned()),
        TcFilterBpfOption::Flags(TcBpfFlags::DirectAction),
    ];
    let options = TcAttribute::Options(options.map(TcOption::Bpf).into());
    let mut filter = message(header, TcFilterBpf::KIND);
    filter.attributes.push(options);
    NewTrafficFilter(filter)
}

fn message(header: TcHeader, kind: &str) -> TcMessage {
    TcMessage::from_parts(header, vec![TcAttribute::Kind(kind.to_owned())])
}

fn filter_header(ifindex: u32, side: TcDirection, info: u32) -> TcHeader {
    TcHeader {
        index: ifindex.cast_signed(),
        parent: side.parent(),
        info,
        ..TcHeader::default()
    }
}

fn qdisc_header(ifindex: u32) -> TcHeader {
    TcHeader {
        index: ifindex.cast_signed(),
        handle: TcHandle {
            minor: 0,
            ..TcHandle::CLSACT
        },
        parent: TcHandle::CLSACT,
        ..TcHeader::default()
    }
}

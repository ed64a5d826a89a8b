//! Tests the fast path and the workers by injecting pings with a local pod's source address.
//!
//! Requests and replies follow the same path as pod traffic, and the replies are captured on the
//! underlay. The pod receives them too, and its kernel drops them as unsolicited.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io::{self, Read, Write};
use std::time::{Duration, Instant};

use socket2::Socket;
use viaduct_api::interfaces::{Interface, InterfaceState};
use viaduct_encap::{IpPacket, OuterHeaders, ethernet};
use viaduct_fib::{FibReaderFactory, InterfaceId};

use super::paths::OverlayPath;
use super::{NodeReports, packet_socket};
use crate::datapath::shared_router::SharedRouter;
use crate::explain::{ProbeProtocol, SyntheticPacket, frame};
use crate::util::icmp_echo::{REPLY_TIMEOUT, TRIES, is_timeout, next_identifier};

/// The size of each echo request, in bytes. An unusual size is used, so that the capture filter
/// matches few other packets. Must match `router/bpf/xdp/xdp_known_flows.h`.
const PROBE_LEN: u16 = 93;
/// The total length, in bytes, of the headers in front of the inner IP packet of a tunnelled frame.
/// The first value is for a tunnel over IPv4, and the second for a tunnel over IPv6.
const TUNNEL_HEADER_LENS: [u32; 2] = [64, 84];

/// Whether a node replied to the pings sent through each datapath. A field is `None` if that
/// datapath was not tested.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DatapathReachability {
    pub(super) fast_path: Option<bool>,
    pub(super) workers: Option<bool>,
}

/// The results of probing the fast path and the workers.
pub(super) struct DatapathProbeResults {
    /// The pod whose address was the source of the pings.
    pub(super) pod: String,
    /// The ping results for each probed path to a remote node, in the order in which the caller
    /// listed the paths.
    pub(super) paths: Vec<DatapathReachability>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ProbedDatapath {
    FastPath,
    Workers,
}

/// An echo request in flight. Its index in the list of probes is its ICMP sequence number.
struct DatapathProbe {
    path_index: usize,
    datapath: ProbedDatapath,
    /// The Ethernet frame, as the pod would send it.
    frame: Vec<u8>,
    sent: bool,
    answered: bool,
}

/// Pings each remote node in `paths`, both through the eBPF fast path and through the userspace
/// workers. An error explains why this node cannot run the test.
pub(super) fn probe_all(
    reports: &NodeReports,
    router: &SharedRouter,
    tables: &FibReaderFactory,
    paths: &[OverlayPath],
) -> Result<DatapathProbeResults, String> {
    let underlay = reports.status.underlay.device.as_ref();
    let underlay = underlay.ok_or("the underlay has no eBPF program")?;
    let default_network = reports.status.networks.first().map(|it| &it.name);
    let pod = (reports.interfaces.interfaces.iter())
        .filter(|it| it.state == InterfaceState::Up && it.network.as_ref() == default_network)
        .find(|it| it.device.is_some());
    let pod = pod.ok_or("no pod interface is up with an eBPF program")?;
    let identifier = next_identifier();
    let mut requests = build_probes(pod, tables, paths, identifier);
    exchange(
        &mut requests,
        interface(pod),
        router,
        underlay.ifindex,
        identifier,
    )
    .map_err(|error| error.to_string())?;
    let mut results = vec![DatapathReachability::default(); paths.len()];
    for request in requests.iter().filter(|it| it.sent) {
        let reachability = &mut results[request.path_index];
        let replied = match request.datapath {
            ProbedDatapath::FastPath => &mut reachability.fast_path,
            ProbedDatapath::Workers => &mut reachability.workers,
        };
        *replied = Some(request.answered);
    }
    Ok(DatapathProbeResults {
        pod: pod.pod.as_ref().unwrap_or(&pod.name).clone(),
        paths: results,
    })
}

/// Sends the ICMP echo request of every probe, resends the requests that get no reply, and records
/// the replies.
fn exchange(
    requests: &mut [DatapathProbe],
    interface: InterfaceId,
    router: &SharedRouter,
    underlay: u32,
    identifier: u16,
) -> io::Result<()> {
    let lengths = TUNNEL_HEADER_LENS.map(|front| front + u32::from(PROBE_LEN));
    let mut listener = packet_socket::listener(underlay, lengths)?;
    let mut senders = BTreeMap::new();
    for _ in 0..TRIES {
        for request in requests.iter_mut().filter(|it| !it.answered) {
            request.sent |= request.send(interface, router, underlay, &mut senders)?;
        }
        receive_replies(&mut listener, identifier, requests)?;
    }
    Ok(())
}

fn interface(pod: &Interface) -> InterfaceId {
    InterfaceId(pod.id.unwrap_or_default())
}

/// Builds two echo requests from the local `pod` for each path to a remote node. One tests the eBPF
/// fast path, and the other tests the userspace workers. A path is skipped if the pod has no
/// address in the path's address family.
fn build_probes(
    pod: &Interface,
    tables: &FibReaderFactory,
    paths: &[OverlayPath],
    identifier: u16,
) -> Vec<DatapathProbe> {
    let addresses = pod.addresses.as_deref().unwrap_or_default();
    let reader = tables.reader();
    let table = reader.load();
    let Some(ends) = table.interface(interface(pod)) else {
        return Vec::new();
    };
    let mut requests = Vec::new();
    for (path_index, path) in paths.iter().enumerate() {
        let mut from = addresses.iter().copied();
        let Some(from) = from.find(|it| it.is_ipv4() == path.overlay_address.is_ipv4()) else {
            continue;
        };
        for by in [ProbedDatapath::FastPath, ProbedDatapath::Workers] {
            let packet = SyntheticPacket {
                from,
                to: path.overlay_address,
                protocol: ProbeProtocol::Icmp,
                source_port: identifier,
                port: u16::try_from(requests.len()).unwrap_or_default(),
                size: Some(PROBE_LEN),
                ttl: 64,
            };
            let Ok(packet) = packet.to_bytes() else {
                continue;
            };
            requests.push(DatapathProbe {
                path_index,
                datapath: by,
                frame: frame(ends.gateway_mac, ends.mac, &packet),
                sent: false,
                answered: false,
            });
        }
    }
    requests
}

impl DatapathProbe {
    /// Injects a probe packet into the datapath that the probe is meant to test. Returns `false` if
    /// that datapath would not forward the packet.
    fn send(
        &self,
        interface: InterfaceId,
        router: &SharedRouter,
        underlay: u32,
        senders: &mut BTreeMap<u32, Socket>,
    ) -> io::Result<bool> {
        let mut router = router.lock();
        let sent = match self.datapath {
            ProbedDatapath::FastPath => {
                let sent = router.test_run_pod_program(interface, &self.frame);
                sent.map_err(io::Error::other)?.map(|it| (underlay, it))
            }
            ProbedDatapath::Workers => {
                let mut frame = self.frame.clone();
                let upcall = router
                    .upcalls
                    .prepare_frame(self.path_index, interface, &mut frame);
                upcall.map(|it| (it, frame))
            }
        };
        drop(router);
        let Some((ifindex, frame)) = sent else {
            return Ok(false);
        };
        let sender = match senders.entry(ifindex) {
            Entry::Occupied(there) => there.into_mut(),
            Entry::Vacant(place) => place.insert(packet_socket::sender(ifindex)?),
        };
        sender.write_all(&frame)?;
        Ok(true)
    }
}

/// Receives echo replies and marks their probes as answered, until every probe has a reply or the
/// timeout expires.
fn receive_replies(
    listener: &mut Socket,
    identifier: u16,
    requests: &mut [DatapathProbe],
) -> io::Result<()> {
    let began = Instant::now();
    let mut buffer = [0; 2048];
    while requests.iter().any(|it| it.sent && !it.answered) {
        let Some(left) = REPLY_TIMEOUT.checked_sub(began.elapsed()) else {
            break;
        };
        listener.set_read_timeout(Some(left.max(Duration::from_millis(1))))?;
        let length = match listener.read(&mut buffer) {
            Err(error) if is_timeout(&error) => break,
            read => read?,
        };
        let number = echo_reply_sequence(&buffer[..length], identifier);
        if let Some(request) = number.and_then(|it| requests.get_mut(usize::from(it))) {
            request.answered = true;
        }
    }
    Ok(())
}

/// Returns the sequence number if `frame` is an encapsulated echo reply with this identifier.
fn echo_reply_sequence(frame: &[u8], identifier: u16) -> Option<u16> {
    let outer = OuterHeaders::parse(frame).ok()?;
    let inner = frame.get(outer.inner_offset..)?;
    let kind = ethernet::Ethernet::parse(inner)?.ether_type;
    let ip = inner.get(ethernet::HEADER_LEN..)?;
    let packet = IpPacket::parse(ip, kind).ok()?;
    let &[kind, _, _, _, i0, i1, n0, n1] = ip.get(packet.l4_offset..)?.first_chunk()?;
    let answer = if packet.src.is_ipv4() { 0 } else { 129 };
    (kind == answer && u16::from_be_bytes([i0, i1]) == identifier)
        .then(|| u16::from_be_bytes([n0, n1]))
}

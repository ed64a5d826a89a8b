//! Probes one node and turns the result into a diagnosis.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use viaduct_api::doctor::{LostPackets, PathReport, PathState, TunnelProbe};

use super::bisect::largest_delivered;
use super::checksum_offload;
use super::datapaths::DatapathReachability;
use super::paths::{OverlayPath, SMALL_PACKET_LEN};
use super::tunnel::{LocalVtep, OutboundTunnelState, is_lost_with_df, probe_outbound};
use crate::util::icmp_echo::{Pinger, TRIES};

/// The result of probing one node from the host.
pub(super) struct NodeProbeResult {
    reachability: NodeReachability,
    /// How many milliseconds the probed node's clock is ahead of the local clock, if the node
    /// answers ICMP timestamp requests.
    clock_ahead_ms: Option<i64>,
}

enum NodeReachability {
    /// Full-size packets pass through the tunnel. Holds the round-trip time.
    Reachable(Duration),
    /// Full-size pings pass through the tunnel, but TCP packets whose checksum is offloaded do not.
    BadChecksumOffload(Duration),
    /// Small packets pass through the tunnel, but full-size packets do not. The fields are the
    /// largest packet size that passes and the round-trip time.
    MtuTooSmall(u16, Duration),
    /// The remote node replies on the underlay network, but not through the tunnel. The field tells
    /// whether this node's tunnel packets reach the remote node, and is `None` if that was not
    /// tested.
    UnderlayOnly(Option<OutboundTunnelState>),
    Unreachable,
    ProbeFailed(io::Error),
}

impl NodeProbeResult {
    /// Returns the result for a probe that could not run.
    pub(super) fn failed() -> Self {
        Self {
            reachability: NodeReachability::ProbeFailed(io::ErrorKind::Other.into()),
            clock_ahead_ms: None,
        }
    }
}

/// Probes a node's reachability, path MTU, checksum offload and clock.
pub(super) fn probe_node(path: &OverlayPath, local_vtep: &LocalVtep) -> NodeProbeResult {
    let answer = probe_reachability(path, local_vtep).unwrap_or_else(NodeReachability::ProbeFailed);
    let ahead = match answer {
        NodeReachability::UnderlayOnly(_)
        | NodeReachability::Unreachable
        | NodeReachability::ProbeFailed(_) => None,
        _ => probe_clock(path.overlay_address),
    };
    NodeProbeResult {
        reachability: answer,
        clock_ahead_ms: ahead,
    }
}

/// Pings `to` with packets of `bytes` bytes, with retries. Returns the round-trip time, or `None`
/// if no reply arrives.
pub(super) fn ping_with_retries(to: IpAddr, bytes: u16) -> io::Result<Option<Duration>> {
    let mut echo = Pinger::connect(to)?;
    for number in 0..TRIES {
        if let Some(time) = echo.ping(bytes, number)? {
            return Ok(Some(time));
        }
    }
    Ok(None)
}

fn probe_clock(address: IpAddr) -> Option<i64> {
    let mut echo = Pinger::connect(address).ok()?;
    (0..TRIES).find_map(|number| echo.query_clock_offset(number).ok().flatten())
}

fn probe_reachability(path: &OverlayPath, local_vtep: &LocalVtep) -> io::Result<NodeReachability> {
    let Some(short) = ping_with_retries(path.overlay_address, SMALL_PACKET_LEN)? else {
        return Ok(match ping_with_retries(path.vtep, SMALL_PACKET_LEN) {
            // A handshake needs both directions, so the probe could not tell them apart.
            Ok(Some(_)) if local_vtep.wireguard_port.is_some() => {
                NodeReachability::UnderlayOnly(None)
            }
            Ok(Some(_)) => NodeReachability::UnderlayOnly(probe_outbound(path, local_vtep).ok()),
            _ => NodeReachability::Unreachable,
        });
    };
    // A packet that cannot be sent counts as lost.
    let arrives = |bytes| {
        matches!(ping_with_retries(path.overlay_address, bytes), Ok(Some(_)))
            && !is_lost_with_df(path, local_vtep, bytes)
    };
    if arrives(path.pod_mtu) {
        let wrong =
            checksum_offload::is_broken(path.overlay_address, local_vtep.port).unwrap_or(false);
        return Ok(if wrong {
            NodeReachability::BadChecksumOffload(short)
        } else {
            NodeReachability::Reachable(short)
        });
    }
    let arrives = |bytes| u16::try_from(bytes).is_ok_and(arrives);
    let good = largest_delivered(SMALL_PACKET_LEN.into(), path.pod_mtu.into(), arrives);
    Ok(NodeReachability::MtuTooSmall(
        u16::try_from(good).unwrap_or(SMALL_PACKET_LEN),
        short,
    ))
}

/// Returns the report of a path that does not work, without the node and the measurements.
fn failed_path(state: PathState, text: impl Into<String>, fix: impl Into<String>) -> PathReport {
    PathReport {
        state,
        text: text.into(),
        fix: Some(fix.into()),
        ..PathReport::default()
    }
}

/// Builds the entry of the `viaduct doctor` report for the path to one remote node. `pod` names the
/// local pod whose address was used as the source when probing the eBPF fast path and the userspace
/// workers.
pub(super) fn path_report(
    path: &OverlayPath,
    result: &NodeProbeResult,
    datapaths: DatapathReachability,
    pod: &str,
    local_vtep: &LocalVtep,
) -> PathReport {
    let pod_mtu = path.pod_mtu;
    let diagnosis = match &result.reachability {
        NodeReachability::Reachable(_) => diagnose_datapaths(datapaths, pod),
        NodeReachability::BadChecksumOffload(_) => failed_path(
            PathState::BadChecksumOffload,
            "it drops TCP packets whose checksums this node offloads to its NIC",
            format!(
                "turn off TX checksum offload (ethtool -K {} tx off), and look for a newer driver",
                local_vtep.interface
            ),
        ),
        NodeReachability::MtuTooSmall(bytes, _) => failed_path(
            PathState::MtuTooSmall,
            format!("larger packets are lost, but pods send up to {pod_mtu} bytes"),
            format!(
                "the MTU of the network between the nodes is {} bytes too small: raise it, or \
                 lower the MTU of this node's underlay",
                pod_mtu - bytes
            ),
        ),
        NodeReachability::UnderlayOnly(sent) => {
            let port = local_vtep.wireguard_port.unwrap_or(local_vtep.port);
            diagnose_blocked_tunnel(path.vtep, *sent, port)
        }
        NodeReachability::Unreachable => failed_path(
            PathState::Unreachable,
            format!("no response through the tunnel or at {}", path.vtep),
            "check that the node is running and reachable from this one",
        ),
        NodeReachability::ProbeFailed(error) => PathReport {
            state: PathState::ProbeFailed,
            text: format!("cannot probe it: {error}"),
            ..PathReport::default()
        },
    };
    let (bytes, time) = match result.reachability {
        NodeReachability::Reachable(time) | NodeReachability::BadChecksumOffload(time) => {
            (Some(pod_mtu), Some(time))
        }
        NodeReachability::MtuTooSmall(bytes, time) => (Some(bytes), Some(time)),
        _ => (None, None),
    };
    let lost = match result.reachability {
        NodeReachability::UnderlayOnly(Some(OutboundTunnelState::Arrive)) => {
            Some(LostPackets::Replies)
        }
        NodeReachability::UnderlayOnly(Some(
            OutboundTunnelState::Lost | OutboundTunnelState::Refused,
        )) => Some(LostPackets::Requests),
        _ => None,
    };
    PathReport {
        node: path.node.clone(),
        vtep: path.vtep.to_string(),
        round_trip_us: time.map(|it| u64::try_from(it.as_micros()).unwrap_or(u64::MAX)),
        tunnel: Some(TunnelProbe {
            address: path.overlay_address,
            bytes,
            lost,
            fast_path: datapaths.fast_path,
            workers: datapaths.workers,
            clock_ahead_ms: result.clock_ahead_ms,
        }),
        ..diagnosis
    }
}

/// Diagnoses the path to a remote node from the results of pinging it through the eBPF fast path
/// and through the userspace workers. This function is used when full-size pings through the kernel
/// have already succeeded on that path.
fn diagnose_datapaths(datapaths: DatapathReachability, pod: &str) -> PathReport {
    let lost = match (datapaths.fast_path, datapaths.workers) {
        (Some(false), Some(false)) => "the fast path and the workers",
        (Some(false), _) => "the fast path",
        (_, Some(false)) => "the workers",
        _ => {
            return PathReport {
                state: PathState::Ok,
                text: "responds".to_owned(),
                ..PathReport::default()
            };
        }
    };
    failed_path(
        PathState::DatapathFailed,
        format!("this node reaches it, but packets sent as pod {pod} through {lost} get no reply"),
        "look at `viaduct drops` on both nodes, and for a firewall between them that filters pods' addresses",
    )
}

fn diagnose_blocked_tunnel(
    vtep: IpAddr,
    sent: Option<OutboundTunnelState>,
    port: u16,
) -> PathReport {
    let (detail, direction) = match sent {
        Some(OutboundTunnelState::Arrive) => (
            ": its tunnel packets do not arrive here",
            "from that node to this one",
        ),
        Some(OutboundTunnelState::Lost) => (
            ": this node's tunnel packets do not arrive there",
            "from this node to that one",
        ),
        Some(OutboundTunnelState::Refused) => {
            return failed_path(
                PathState::TunnelBlocked,
                format!("it responds at {vtep}, but nothing there listens for tunnel packets"),
                format!("check that Viaduct is running there, with UDP port {port}"),
            );
        }
        None => ("", "between the nodes, in both directions"),
    };
    let text = format!("it responds at {vtep}, but not through the tunnel{detail}");
    let fix = format!("allow UDP port {port} {direction}, and check that Viaduct is running there");
    failed_path(PathState::TunnelBlocked, text, fix)
}

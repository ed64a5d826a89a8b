//! Probes one node and turns the result into a diagnosis.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use viaduct_api::doctor::{LostPackets, PathReport, PathState, TunnelProbe};

use super::bisect::largest_delivered;
use super::checksum_offload;
use super::datapaths::DatapathReachability;
use super::icmp_echo::{Pinger, TRIES};
use super::paths::{OverlayPath, SMALL_PACKET_LEN};
use super::tunnel::{LocalVtep, OutboundTunnelState, probe_outbound};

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
    let arrives = |bytes| matches!(ping_with_retries(path.overlay_address, bytes), Ok(Some(_)));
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

/// The diagnosis of one path, with a suggested fix.
struct PathDiagnosis {
    state: PathState,
    bytes: Option<u16>,
    time: Option<Duration>,
    text: String,
    fix: Option<String>,
}

impl PathDiagnosis {
    fn new(state: PathState, text: impl Into<String>, fix: impl Into<String>) -> Self {
        Self {
            state,
            bytes: None,
            time: None,
            text: text.into(),
            fix: Some(fix.into()),
        }
    }

    fn with_reply(self, bytes: u16, time: Duration) -> Self {
        Self {
            bytes: Some(bytes),
            time: Some(time),
            ..self
        }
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
        NodeReachability::Reachable(time) => {
            diagnose_datapaths(datapaths, pod).with_reply(pod_mtu, *time)
        }
        NodeReachability::BadChecksumOffload(time) => PathDiagnosis::new(
            PathState::BadChecksumOffload,
            "it drops TCP packets whose checksums this node offloads to its NIC",
            format!(
                "turn off TX checksum offload (ethtool -K {} tx off), and look for a newer driver",
                local_vtep.interface
            ),
        )
        .with_reply(pod_mtu, *time),
        NodeReachability::MtuTooSmall(bytes, time) => PathDiagnosis::new(
            PathState::MtuTooSmall,
            format!("larger packets are lost, but pods send up to {pod_mtu} bytes"),
            format!(
                "the MTU of the network between the nodes is {} bytes too small: raise it, or \
                 lower the MTU of this node's underlay",
                pod_mtu - bytes
            ),
        )
        .with_reply(*bytes, *time),
        NodeReachability::UnderlayOnly(sent) => {
            let port = local_vtep.wireguard_port.unwrap_or(local_vtep.port);
            diagnose_blocked_tunnel(path.vtep, *sent, port)
        }
        NodeReachability::Unreachable => PathDiagnosis::new(
            PathState::Unreachable,
            format!("no response through the tunnel or at {}", path.vtep),
            "check that the node is running and reachable from this one",
        ),
        NodeReachability::ProbeFailed(error) => PathDiagnosis {
            fix: None,
            ..PathDiagnosis::new(
                PathState::ProbeFailed,
                format!("cannot probe it: {error}"),
                "",
            )
        },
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
        state: diagnosis.state,
        round_trip_us: diagnosis
            .time
            .map(|it| u64::try_from(it.as_micros()).unwrap_or(u64::MAX)),
        text: diagnosis.text,
        fix: diagnosis.fix,
        tunnel: Some(TunnelProbe {
            address: path.overlay_address,
            bytes: diagnosis.bytes,
            lost,
            fast_path: datapaths.fast_path,
            workers: datapaths.workers,
            clock_ahead_ms: result.clock_ahead_ms,
        }),
    }
}

/// Diagnoses the path to a remote node from the results of pinging it through the eBPF fast path
/// and through the userspace workers. This function is used when full-size pings through the kernel
/// have already succeeded on that path.
fn diagnose_datapaths(datapaths: DatapathReachability, pod: &str) -> PathDiagnosis {
    let lost = match (datapaths.fast_path, datapaths.workers) {
        (Some(false), Some(false)) => "the fast path and the workers",
        (Some(false), _) => "the fast path",
        (_, Some(false)) => "the workers",
        _ => {
            return PathDiagnosis {
                fix: None,
                ..PathDiagnosis::new(PathState::Ok, "responds", "")
            };
        }
    };
    PathDiagnosis::new(
        PathState::DatapathFailed,
        format!("this node reaches it, but packets sent as pod {pod} through {lost} get no reply"),
        "look at `viaduct drops` on both nodes, and for a firewall between them that filters pods' addresses",
    )
}

fn diagnose_blocked_tunnel(
    vtep: IpAddr,
    sent: Option<OutboundTunnelState>,
    port: u16,
) -> PathDiagnosis {
    let (text, direction) = match sent {
        Some(OutboundTunnelState::Arrive) => (
            format!(
                "it responds at {vtep}, but not through the tunnel: its tunnel packets do not \
                 arrive here"
            ),
            "from that node to this one",
        ),
        Some(OutboundTunnelState::Lost) => (
            format!(
                "it responds at {vtep}, but not through the tunnel: this node's tunnel packets do \
                 not arrive there"
            ),
            "from this node to that one",
        ),
        Some(OutboundTunnelState::Refused) => {
            return PathDiagnosis::new(
                PathState::TunnelBlocked,
                format!("it responds at {vtep}, but nothing there listens for tunnel packets"),
                format!("check that Viaduct is running there, with UDP port {port}"),
            );
        }
        None => (
            format!("it responds at {vtep}, but not through the tunnel"),
            "between the nodes, in both directions",
        ),
    };
    let fix = format!("allow UDP port {port} {direction}, and check that Viaduct is running there");
    PathDiagnosis::new(PathState::TunnelBlocked, text, fix)
}

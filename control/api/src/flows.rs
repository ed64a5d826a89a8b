//! The requests and replies of `viaduct flows`, `viaduct trace` and `viaduct capture`.

use std::fmt;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};

/// The verdict on a packet or flow. `Display` gives the term shown to users.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FlowVerdict {
    /// Forwarded.
    Forwarded,
    /// Dropped by the datapath.
    Dropped,
    /// Denied by a network policy.
    Denied,
    /// A verdict that this version does not know.
    #[default]
    #[serde(other)]
    Unknown,
}

impl fmt::Display for FlowVerdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Forwarded => "forwarded",
            Self::Dropped => "dropped",
            Self::Denied => "denied",
            Self::Unknown => "unknown",
        })
    }
}

/// The datapath that handled a packet. `Display` gives the term shown to users.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Datapath {
    /// The eBPF programs.
    FastPath,
    /// The userspace workers.
    Workers,
    /// The kernel's network stack.
    Kernel,
    /// A datapath that this version does not know.
    #[default]
    #[serde(other)]
    Unknown,
}

impl fmt::Display for Datapath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::FastPath => "fast path",
            Self::Workers => "workers",
            Self::Kernel => "kernel",
            Self::Unknown => "unknown",
        })
    }
}

/// A filter that selects the flows or packets that match all of its fields. A field that is `None`
/// matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FlowFilter {
    /// The pod at one end: `NAMESPACE/NAME`, `NAME`, or a name from `viaduct interfaces`.
    pub pod: Option<String>,
    /// The namespace of the pod at one end.
    pub namespace: Option<String>,
    /// Matches flows whose source or destination is a frontend or backend of this Service. The
    /// Service is given as `NAMESPACE/NAME` or `NAME`.
    pub service: Option<String>,
    /// Matches the other end of a flow, that is, the end that `pod` and `namespace` do not match.
    /// The value is an address, a prefix, a pod, a node or a domain name.
    pub peer: Option<String>,
    /// The verdict that a flow or packet must have. The agent rejects a request whose verdict it
    /// does not know.
    #[serde(deserialize_with = "known_verdict")]
    pub verdict: Option<FlowVerdict>,
    /// The drop reason, as named by `viaduct drops`.
    pub reason: Option<String>,
}

fn known_verdict<'de, D: Deserializer<'de>>(input: D) -> Result<Option<FlowVerdict>, D::Error> {
    match Option::<FlowVerdict>::deserialize(input)? {
        Some(FlowVerdict::Unknown) => Err(D::Error::custom(
            "unknown verdict, expected one of `forwarded`, `dropped`, `denied`",
        )),
        verdict => Ok(verdict),
    }
}

/// A field of [`FlowFilter`] that holds a name. `Display` gives the kind of object that it names.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FilterField {
    /// [`FlowFilter::pod`].
    Pod,
    /// [`FlowFilter::namespace`].
    Namespace,
    /// [`FlowFilter::service`].
    Service,
    /// [`FlowFilter::peer`].
    Peer,
    /// A field that this version does not know.
    #[default]
    #[serde(other)]
    Other,
}

impl fmt::Display for FilterField {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Pod => "pod",
            Self::Namespace => "namespace",
            Self::Service => "service",
            Self::Peer => "pod or node",
            Self::Other => "name",
        })
    }
}

/// A name in a filter that matches no pod, namespace, Service or node known to the agent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UnknownFilterName {
    /// The filter field that contains the name.
    pub kind: FilterField,
    /// The name as the client gave it.
    pub name: String,
}

/// A `viaduct flows` request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FlowQuery {
    /// The conditions that a flow must match.
    pub filter: FlowFilter,
    /// The [`Flows::poll_number`] of an earlier reply. Only flows that have had packets since that
    /// reply are selected. 0 selects all flows.
    pub after: u64,
}

/// The reply to `viaduct flows`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Flows {
    /// The matching flows of the last five minutes, ordered by the time of their last packet.
    pub flows: Vec<FlowRecord>,
    /// The sequence number of the agent's latest poll of the eBPF flow counters.
    pub poll_number: u64,
    /// The number of flows that were evicted because the flow table was full, counted since the
    /// agent started.
    pub evicted: u64,
    /// The number of packets that are counted in no flow because the flow table was full, since
    /// the agent started.
    pub overflow_packets: u64,
    /// The number of clients, such as `viaduct trace`, that are subscribed to packets.
    pub subscribers: usize,
    /// The names in the request's filter that match no known pod, namespace, Service or node. They
    /// are reported only if no flow matches and [`FlowQuery::after`] is 0.
    pub unknown: Vec<UnknownFilterName>,
}

/// The traffic between two endpoints, in both directions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FlowRecord {
    /// The node that saw the flow. Set only in the cluster-wide list of `kubectl viaduct flows`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The initiator.
    pub from: FlowEnd,
    /// The responder.
    pub to: FlowEnd,
    /// The name of the overlay network.
    pub network: String,
    /// The name of the IP protocol, such as `tcp`, or its number if it is not a common one.
    pub protocol: String,
    /// The number of packets that the initiator sent. A GRO or GSO packet counts once per segment.
    pub packets: u64,
    /// The total IP length of the initiator's packets, in bytes.
    pub bytes: u64,
    /// The number of packets that the responder sent.
    pub reply_packets: u64,
    /// The total IP length of the responder's packets, in bytes.
    pub reply_bytes: u64,
    /// The round-trip time of the TCP handshake in microseconds, or `None` if none was seen.
    pub round_trip_us: Option<u64>,
    /// The verdict on the flow as a whole.
    pub verdict: FlowVerdict,
    /// The reason why packets were dropped or passed to the kernel, if there is one.
    pub reason: Option<String>,
    /// The number of packets known to have been dropped, in both directions.
    pub dropped: u64,
    /// The names of the network policies that decided the verdict.
    pub policies: Vec<String>,
    /// The datapath that handled the last packet from the flow's initiator. If no packet from the
    /// initiator was seen, the last packet from the responder counts instead.
    pub datapath: Datapath,
    /// The time of the first packet, in milliseconds since the Unix epoch.
    pub first_ms: u64,
    /// The time of the last packet, in milliseconds since the Unix epoch.
    pub last_ms: u64,
    /// The time since the last packet, in seconds.
    pub idle_s: u64,
    /// Whether both ends sent a TCP FIN, or either end sent a RST.
    pub closed: bool,
}

/// The source or destination of a flow or packet, with the pod, node and Services that its address
/// belongs to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FlowEnd {
    /// The IP address.
    pub address: String,
    /// The transport port, or `None` if the protocol has none.
    pub port: Option<u16>,
    /// The pod as `NAMESPACE/NAME`, or `None` if the end is not a known pod.
    pub pod: Option<String>,
    /// The namespace of `pod`.
    pub namespace: Option<String>,
    /// The name of the pod interface in `viaduct interfaces`, or `None` if the end is not a local pod.
    pub interface: Option<String>,
    /// The node that the end is on, or `None` if it is on no known node.
    pub node: Option<String>,
    /// The Service ports that have this address and port as a frontend or backend.
    pub services: Vec<String>,
    /// The domain names that the client has resolved to this address.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub domains: Vec<String>,
    /// Whether the source address is spoofed, which means that the sender does not own `address`.
    /// If so, the fields `pod`, `interface` and `node` identify the real sender.
    pub spoofed: bool,
}

/// A request for a live stream of packets. The agent replies with one [`WatchEvent`] per line.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PacketSubscription {
    /// The conditions that a packet must match.
    pub filter: FlowFilter,
    /// Whether to send only dropped and denied packets.
    pub drops: bool,
    /// The number of bytes to capture from each packet.
    pub bytes: u32,
    /// Whether captured bytes include the outer headers.
    pub outer: bool,
}

/// One line of the reply to a [`PacketSubscription`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum WatchEvent {
    /// The agent rejected the request.
    Error {
        /// The reason.
        error: String,
    },
    /// Packet sampling has started.
    Started {
        /// Always `true`. The field identifies this kind of line.
        watching: bool,
        /// The names in the request's filter that match no known pod, namespace, Service or node.
        #[serde(default)]
        unknown: Vec<UnknownFilterName>,
    },
    /// Packets were omitted, because the agent or the client could not keep up.
    Lost {
        /// The number of packets omitted since the previous `Lost` event.
        lost: u64,
    },
    /// A packet matched the filter.
    // Any object decodes as a packet, so this variant has to be the last.
    Packet(Box<PacketRecord>),
}

/// A sampled packet and its verdict.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PacketRecord {
    /// The time of the sample, in microseconds since the Unix epoch.
    pub at_us: u64,
    /// The source.
    pub from: FlowEnd,
    /// The destination.
    pub to: FlowEnd,
    /// The name of the overlay network.
    pub network: String,
    /// The name of the IP protocol, such as `tcp`, or its number if it is not a common one.
    pub protocol: String,
    /// The TCP flags as tcpdump writes them, or `None` if the packet is not TCP.
    pub flags: Option<String>,
    /// The number of packets on the wire. It is more than 1 for a GRO or GSO packet.
    pub packets: u64,
    /// The total IP length in bytes of the packets counted in `packets`.
    pub bytes: u64,
    /// The verdict on the packet.
    pub verdict: FlowVerdict,
    /// The reason why the packet was dropped or passed to the kernel, if there is one.
    pub reason: Option<String>,
    /// The names of the network policies that denied the packet.
    pub policies: Vec<String>,
    /// The datapath that decided the verdict.
    pub datapath: Datapath,
    /// The captured bytes in hexadecimal, starting at the Ethernet header. `None` if
    /// [`PacketSubscription::bytes`] is 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub frame: Option<String>,
    /// The length of the frame before truncation, in bytes. `None` if no bytes were captured.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub frame_length: Option<u32>,
}

#[cfg(test)]
mod tests {
    use serde_json::{from_str, to_string};

    use super::*;

    #[test]
    fn only_replies_may_hold_an_unknown_verdict() {
        let text = r#"{"verdict":"audited"}"#;
        assert!(from_str::<FlowFilter>(text).is_err());
        let flow: FlowRecord = from_str(text).expect("a flow");
        assert_eq!(flow.verdict, FlowVerdict::Unknown);
        for (text, verdict) in [
            ("{}", None),
            (r#"{"verdict":null}"#, None),
            (r#"{"verdict":"denied"}"#, Some(FlowVerdict::Denied)),
        ] {
            let filter: FlowFilter = from_str(text).expect("a filter");
            assert_eq!(filter.verdict, verdict, "{text}");
        }
    }

    #[test]
    fn verdicts_and_datapaths_keep_their_json_names() {
        let verdicts = [
            FlowVerdict::Forwarded,
            FlowVerdict::Dropped,
            FlowVerdict::Denied,
        ];
        let datapaths = [Datapath::FastPath, Datapath::Workers, Datapath::Kernel];
        assert_eq!(
            to_string(&(verdicts, datapaths)).expect("JSON"),
            r#"[["forwarded","dropped","denied"],["fast_path","workers","kernel"]]"#
        );
    }

    #[test]
    fn each_kind_of_line_decodes_as_itself() {
        for event in [
            WatchEvent::Error { error: "no".into() },
            WatchEvent::Started {
                watching: true,
                unknown: Vec::new(),
            },
            WatchEvent::Lost { lost: 3 },
            WatchEvent::Packet(Box::default()),
        ] {
            let line = to_string(&event).expect("JSON");
            assert_eq!(from_str::<WatchEvent>(&line).expect("an event"), event);
        }
    }
}

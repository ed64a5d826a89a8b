//! The reasons for dropping a packet. The counters, the status output and the documentation are all
//! derived from one enum.

macro_rules! reasons {
    ($($name:ident $label:literal $text:literal,)*) => {
        /// The reason why a worker dropped a packet or punted it to the kernel.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        #[repr(u8)]
        pub enum DropReason { $(#[doc = $text] $name,)* }

        impl DropReason {
            /// All reasons, in discriminant order.
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            /// Returns the reason's short name, which is stable across versions.
            pub const fn label(self) -> &'static str {
                match self { $(Self::$name => $label,)* }
            }

            /// Returns a one-sentence description for operators.
            pub const fn sentence(self) -> &'static str {
                match self { $(Self::$name => $text,)* }
            }
        }
    };
}

reasons! {
    Malformed "malformed" "The packet's headers are truncated or inconsistent.",
    NotIp "not-ip" "The frame carries neither IPv4 nor IPv6.",
    VlanTagged "vlan-tagged" "A pod sent a frame with a VLAN tag.",
    ForeignMac "foreign-mac" "A pod sent a frame that is not addressed to this node.",
    SourceRoute "source-route" "The packet has an IPv4 source route.",
    BadOption "bad-option" "An IP option is malformed, or is unknown and may not be skipped.",
    Multicast "multicast" "Multicast and broadcast are not forwarded between pods.",
    SpoofedSource "spoofed-source" "A pod sent a packet whose source is not one of its addresses.",
    SpoofedMac "spoofed-mac" "A pod sent a frame whose source is not its MAC.",
    RateFromPod "rate-from-pod" "The pod exceeded its egress bandwidth limit.",
    RateToPod "rate-to-pod" "Traffic to the pod exceeded its ingress bandwidth limit, and the queue was full.",
    HopLimitExceeded "hop-limit-exceeded" "The TTL or hop limit expired at this node.",
    NoRoute "no-route" "No known node owns the destination address.",
    NextHopUnresolved "next-hop-unresolved" "The next hop to the destination's node is not resolved yet.",
    TooBig "too-big" "The packet is larger than the overlay's MTU.",
    NoHeadroom "no-headroom" "The frame has no room for the outer header.",
    BadOuter "bad-outer" "The packet from the underlay is not valid VXLAN, or uses an extension of it (GBP, GPE).",
    BadOuterChecksum "bad-outer-checksum" "The outer UDP checksum is wrong.",
    UnknownVni "unknown-vni" "The packet's VNI belongs to no network here.",
    WrongVtepMac "wrong-vtep-mac" "The inner frame is not addressed to this node's VTEP MAC.",
    UnknownVtep "unknown-vtep" "The inner source does not belong to the sending node.",
    NotLocal "not-local" "The encapsulated packet's destination is not a pod of this node.",
    CongestionMarked "congestion-marked" "The underlay marked congestion on a packet that is not ECN-capable (RFC 6040).",
    UnknownInterface "unknown-port" "The packet's ingress or egress interface has just been removed.",
    ExceptionOverload "exception-overload" "More packets needed exception handling than a worker processes in one iteration.",
    NoFrame "no-frame" "No free frame was left for a fragment, or for a packet that another worker handed over.",
    HandoffFull "handoff-full" "The queue to the worker that transmits on the egress interface was full.",
    Late "late" "The packet waited for a stalled worker, and its flow has continued without it.",
    PuntFailed "punt-failed" "A worker could not pass the packet to the kernel.",
    TxRingFull "tx-ring-full" "The transmit ring of the egress interface is full.",
    MemifRingFull "memif-ring-full" "The receiving memif client has offered no free buffer: give it its own CPU, larger rings or more queues.",
    MemifBadDescriptor "memif-bad-descriptor" "A memif client's buffer is outside its regions, or its chain has over 32 buffers: check the application and its buffer size.",
}

impl DropReason {
    /// The number of drop reasons.
    pub const COUNT: usize = Self::ALL.len();
}

//! Forwards the packets that need the flow table's decision: those that a policy allows, and those
//! with a NAT (`router/bpf/workers/admission.h`).

use viaduct_encap::{apply_nat, ethernet};
use viaduct_fib::InterfaceId;
use zerocopy::FromZeros;

use super::parse::parse_ip;
use super::route::finish_checksum;
use super::{Exception, Pipeline, Prefetched, Verdict};
use crate::drop_reason::DropReason;
use crate::flow_cache::IngressSide;
use crate::frame::Frame;

/// A packet's source and destination after NAT, in network byte order.
#[derive(Clone, Copy, Debug, FromZeros)]
pub(crate) struct Nat {
    pub(crate) addresses: [u8; 32],
    pub(crate) ports: [u8; 4],
}

/// The flow table's decision for a packet.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Admission {
    /// The policies allow the packet.
    Allowed,
    /// They do, and it is a request to a Service.
    Dnat(Nat),
    /// They do, and it is a backend's reply.
    ReverseNat(Nat),
}

impl<S: IngressSide> Pipeline<'_, S> {
    /// Like [`forward`](Self::forward), with the flow table's decision if the frame has one.
    #[inline(always)]
    pub(crate) fn forward_with(
        &mut self,
        frame: &mut Frame<'_>,
        prefetched: Prefetched,
        admission: Option<&Admission>,
    ) -> Verdict {
        match admission {
            None => self.forward(frame, prefetched),
            Some(admission) => self.forward_admitted(frame, prefetched, admission),
        }
    }

    /// An eBPF program has checked the route, the TTL and the MTU. If one has changed since, the packet
    /// is dropped, because the kernel and ICMP errors would need it without its NAT.
    #[inline(never)]
    fn forward_admitted(
        &mut self,
        frame: &mut Frame<'_>,
        prefetched: Prefetched,
        admission: &Admission,
    ) -> Verdict {
        self.set_admitted(true);
        let verdict = match admission {
            Admission::Allowed => Some(self.forward(frame, prefetched)),
            Admission::Dnat(nat) => self.forward_request(frame, nat),
            Admission::ReverseNat(nat) => self.forward_reply(frame, prefetched, nat),
        };
        self.set_admitted(false);
        match verdict.unwrap_or(DropReason::Malformed.into()) {
            Verdict::Punt(reason) | Verdict::Exception(Exception::IcmpError { reason, .. }) => {
                reason.into()
            }
            Verdict::Exception(Exception::Fragment { .. }) => DropReason::TooBig.into(),
            verdict => verdict,
        }
    }

    /// Finishes the checksum of a frame that is NATed or reinjected.
    pub(crate) fn finish_checksum(&mut self, frame: &mut Frame<'_>) -> Option<()> {
        let ip = frame.packet().get_mut(ethernet::HEADER_LEN..)?;
        let packet = parse_ip(ip).ok()?;
        finish_checksum(self.state, ip.get_mut(..packet.len)?, &packet);
        Some(())
    }

    fn set_admitted(&mut self, is_admitted: bool) {
        self.state.is_admitted = is_admitted;
        self.state.flows.set_admitted(is_admitted);
        self.state.ipv6_flows.set_admitted(is_admitted);
    }

    fn forward_request(&mut self, frame: &mut Frame<'_>, nat: &Nat) -> Option<Verdict> {
        self.finish_checksum(frame)?;
        let ip = frame.packet().get_mut(ethernet::HEADER_LEN..)?;
        apply_nat(ip, &nat.addresses, nat.ports)?;
        let prefetched = self.prefetch(frame);
        Some(self.forward(frame, prefetched))
    }

    /// Anti-spoofing needs the backend's address, so the NAT comes last.
    fn forward_reply(
        &mut self,
        frame: &mut Frame<'_>,
        prefetched: Prefetched,
        nat: &Nat,
    ) -> Option<Verdict> {
        match self.forward(frame, prefetched) {
            Verdict::Send(InterfaceId::UNDERLAY) => Some(DropReason::NotLocal.into()),
            verdict @ Verdict::Send(_) => {
                let ip = frame.packet().get_mut(ethernet::HEADER_LEN..)?;
                apply_nat(ip, &nat.addresses, nat.ports).map(|()| verdict)
            }
            verdict => Some(verdict),
        }
    }
}

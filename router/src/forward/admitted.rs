//! Forwards the packets to which an eBPF program has applied the flow table: those that a policy
//! allows, and those with a NAT (`router/bpf/workers/admission.h`).

use viaduct_encap::{apply_nat, ethernet};
use viaduct_fib::InterfaceId;

use super::parse::parse_ip;
use super::route::finish_checksum;
use super::{Exception, Pipeline, Prefetched, Verdict};
use crate::drop_reason::DropReason;
use crate::flow_cache::IngressSide;
use crate::frame::Frame;

/// The size of `struct admission_header`.
pub(crate) const HEADER_LEN: usize = 48;

/// The flow table's decision for a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    /// The policies allow the packet.
    Allowed,
    /// They do, and it is a request to a Service.
    Dnat,
    /// They do, and it is a backend's reply.
    ReverseNat,
    /// The kernel has to see the packet, after those that are queued ahead of it.
    Reinject,
}

impl Admission {
    /// Pulls the admission header off a frame, if it has one. The frame must come from one of
    /// Viaduct's XDP programs.
    #[inline]
    pub(crate) fn pull(frame: &mut Frame<'_>) -> Option<Self> {
        let &[_, _, _, _, nat, .., 0x88, 0xb5] = frame.packet().first_chunk::<14>()? else {
            return None;
        };
        frame.pull(HEADER_LEN)?;
        let all = [Self::Allowed, Self::Dnat, Self::ReverseNat, Self::Reinject];
        all.get(usize::from(nat)).copied()
    }

    /// Admits a frame by the header of an earlier packet of its flow.
    #[inline]
    pub(crate) fn replay(frame: &mut Frame<'_>, header: &[u8; HEADER_LEN]) -> Option<Self> {
        frame.push(HEADER_LEN)?;
        *frame.packet().first_chunk_mut()? = *header;
        Self::pull(frame)
    }
}

impl<S: IngressSide> Pipeline<'_, S> {
    /// Like [`forward`](Self::forward), for an admitted frame.
    ///
    /// The program has checked the route, the TTL and the MTU. If one has changed since, the packet
    /// is dropped, because the kernel and ICMP errors would need it without its NAT.
    #[inline(never)]
    pub(crate) fn forward_admitted(
        &mut self,
        frame: &mut Frame<'_>,
        prefetched: Prefetched,
        admission: Admission,
    ) -> Verdict {
        self.set_admitted(true);
        let verdict = match admission {
            Admission::Allowed => Some(self.forward(frame, prefetched)),
            Admission::Dnat => self.forward_request(frame),
            Admission::ReverseNat => self.forward_reply(frame, prefetched),
            Admission::Reinject => None,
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

    fn forward_request(&mut self, frame: &mut Frame<'_>) -> Option<Verdict> {
        let (addresses, ports) = nat_tuple(frame)?;
        self.finish_checksum(frame)?;
        let ip = frame.packet().get_mut(ethernet::HEADER_LEN..)?;
        apply_nat(ip, &addresses, ports)?;
        let prefetched = self.prefetch(frame);
        Some(self.forward(frame, prefetched))
    }

    /// Anti-spoofing needs the backend's address, so the NAT comes last.
    fn forward_reply(&mut self, frame: &mut Frame<'_>, prefetched: Prefetched) -> Option<Verdict> {
        let (addresses, ports) = nat_tuple(frame)?;
        match self.forward(frame, prefetched) {
            Verdict::Send(InterfaceId::UNDERLAY) => Some(DropReason::NotLocal.into()),
            verdict @ Verdict::Send(_) => {
                let ip = frame.packet().get_mut(ethernet::HEADER_LEN..)?;
                apply_nat(ip, &addresses, ports).map(|()| verdict)
            }
            verdict => Some(verdict),
        }
    }
}

/// Reads the addresses and ports after NAT from the header that [`Admission::pull`] has removed.
fn nat_tuple(frame: &mut Frame<'_>) -> Option<([u8; 32], [u8; 4])> {
    let start = frame.start();
    let header = frame.chunk().get(..start)?.last_chunk::<HEADER_LEN>()?;
    Some((*header.last_chunk()?, *header.first_chunk()?))
}

//! Link-layer addresses of neighbours: ARP and neighbour discovery (`RTM_GETNEIGH`,
//! `RTM_NEWNEIGH`; Linux `net/core/neighbour.c`).

use std::net::IpAddr;

use rtnetlink::packet_core::{NLM_F_ACK, NLM_F_CREATE};
use rtnetlink::packet_route::neighbour::{
    NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState as Nud,
};
use rtnetlink::packet_route::route::RouteProtocol;
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};
use viaduct_encap::MacAddr;

use crate::entries::{PROTOCOL, neighbour_address};
use crate::links::mac;
use crate::routes::family;
use crate::{Kernel, KernelError};

/// The attribute that tags an entry as Viaduct's.
const OWN_PROTOCOL: NeighbourAttribute =
    NeighbourAttribute::Protocol(RouteProtocol::Other(PROTOCOL));

/// An entry of the kernel's neighbour (ARP or NDP) table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Neighbour {
    /// The neighbour's MAC, or `None` if it is unresolved or the interface does not use MACs.
    pub mac: Option<MacAddr>,
    /// The entry's resolution state.
    pub state: NeighbourState,
}

/// The resolution state of a neighbour entry, simplified from Linux's `NUD_*` states (RFC 4861
/// section 7.3.2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NeighbourState {
    /// The MAC is resolved and usable: `NUD_REACHABLE`, `NUD_STALE`, `NUD_DELAY` or `NUD_PROBE`.
    Valid,
    /// The kernel never probes the entry: `NUD_PERMANENT` or `NUD_NOARP`.
    Fixed,
    /// Address resolution has not finished.
    Incomplete,
    /// Address resolution failed.
    Failed,
}

impl Neighbour {
    /// Returns the MAC, unless resolution is incomplete or has failed.
    pub fn usable_mac(&self) -> Option<MacAddr> {
        match self.state {
            NeighbourState::Valid | NeighbourState::Fixed => self.mac,
            NeighbourState::Incomplete | NeighbourState::Failed => None,
        }
    }
}

impl Kernel {
    /// Looks up the neighbour entry for `address` on an interface. Returns `None` if there is none.
    ///
    /// # Errors
    ///
    /// If the netlink request fails.
    pub async fn neighbour(
        &self,
        interface: u32,
        address: IpAddr,
    ) -> Result<Option<Neighbour>, KernelError> {
        let what = format!("look up neighbour {address}");
        let request = RouteNetlinkMessage::GetNeighbour(message(interface, address));
        match self.request(&what, request, 0).await {
            Ok(answers) => Ok(answers.iter().find_map(|answer| match answer {
                RouteNetlinkMessage::NewNeighbour(message) => Some(parse_neighbour(message)),
                _ => None,
            })),
            Err(error) if is_missing(&error) => Ok(None),
            Err(error) => Err(self.with_interface_name(error, interface).await),
        }
    }

    /// Appends the interface's name to the error message.
    async fn with_interface_name(&self, mut error: KernelError, interface: u32) -> KernelError {
        if let KernelError::Refused { what, .. } | KernelError::NoAnswer { what } = &mut error
            && let Ok(Some(link)) = self.link_by_index(interface, "an interface").await
        {
            what.extend([" on ", &link.name]);
        }
        error
    }

    /// Makes the kernel resolve or revalidate a neighbour, as if a packet had been sent to it
    /// (`NTF_USE`). The entry ages normally. The result arrives as a
    /// [`KernelEvent`](super::KernelEvent).
    ///
    /// # Errors
    ///
    /// If the netlink request fails, or the interface is down or missing.
    pub async fn probe(&self, interface: u32, address: IpAddr) -> Result<(), KernelError> {
        self.use_neighbour(interface, address, false).await
    }

    /// Probes a next hop like [`probe`](Self::probe), and exempts its entry from the neighbour
    /// table's limit, `gc_thresh3` (`NTF_EXT_LEARNED`). The kernel still revalidates the entry, but
    /// only [`release_next_hops`](Self::release_next_hops) removes it.
    ///
    /// # Errors
    ///
    /// If the netlink request fails, or the interface is down or missing.
    pub async fn probe_next_hop(&self, interface: u32, address: IpAddr) -> Result<(), KernelError> {
        self.use_neighbour(interface, address, true).await
    }

    /// Removes the entries of [`probe_next_hop`](Self::probe_next_hop), except those for whose
    /// ifindex and address `keep` returns true.
    ///
    /// # Errors
    ///
    /// If a netlink request fails.
    pub async fn release_next_hops(
        &self,
        keep: impl Fn(u32, IpAddr) -> bool,
    ) -> Result<(), KernelError> {
        let all = self.next_hops().await?;
        for (interface, address, _) in all.into_iter().filter(|it| !keep(it.0, it.1)) {
            let request = RouteNetlinkMessage::DelNeighbour(message(interface, address));
            let what = format!("remove neighbour {address}");
            match self.request(&what, request, NLM_F_ACK).await {
                Err(error) if !is_missing(&error) => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    /// Restarts each unfinished resolution of [`probe_next_hop`](Self::probe_next_hop), and keeps
    /// its queued packets. One that began without a carrier would wait for its next request, or fail
    /// and drop them.
    ///
    /// # Errors
    ///
    /// If a netlink request fails.
    pub async fn restart_next_hops(&self) -> Result<(), KernelError> {
        let all = self.next_hops().await?;
        for (interface, address, _) in all.into_iter().filter(|it| it.2 == Nud::Incomplete) {
            let mut request = message(interface, address);
            request.header.state = Nud::None;
            request.header.flags = NeighbourFlags::ExtLearned;
            let request = RouteNetlinkMessage::NewNeighbour(request);
            let what = format!("reset neighbour {address}");
            self.request(&what, request, NLM_F_CREATE | NLM_F_ACK)
                .await?;
            self.probe_next_hop(interface, address).await?;
        }
        Ok(())
    }

    async fn next_hops(&self) -> Result<Vec<NextHopEntry>, KernelError> {
        let mut all = Vec::new();
        for family in [AddressFamily::Inet, AddressFamily::Inet6] {
            let mut request = NeighbourMessage::default();
            request.header.family = family;
            let request = RouteNetlinkMessage::GetNeighbour(request);
            let entries = self.dump("list neighbours", request).await?;
            all.extend(entries.iter().filter_map(exempt_next_hop));
        }
        Ok(all)
    }

    async fn use_neighbour(
        &self,
        interface: u32,
        address: IpAddr,
        is_exempt: bool,
    ) -> Result<(), KernelError> {
        let known = self.neighbour(interface, address).await?;
        // NTF_USE clears the permanent state, which would destroy an operator's static entry
        // (`__neigh_update`).
        if known.is_some_and(|known| known.state == NeighbourState::Fixed) {
            return Ok(());
        }
        let mut request = message(interface, address);
        request.header.flags = NeighbourFlags::Use;
        if is_exempt {
            request.header.flags |= NeighbourFlags::ExtLearned;
            request.attributes.push(OWN_PROTOCOL);
        }
        let what = format!("probe neighbour {address}");
        let request = RouteNetlinkMessage::NewNeighbour(request);
        match self.request(&what, request, NLM_F_CREATE | NLM_F_ACK).await {
            Ok(_) => Ok(()),
            Err(error) => Err(self.with_interface_name(error, interface).await),
        }
    }
}

/// Returns whether a request failed because the entry or its interface does not exist.
fn is_missing(error: &KernelError) -> bool {
    matches!(error.errno(), Some(libc::ENOENT | libc::ENODEV))
}

/// The ifindex, address and state of an entry that [`Kernel::probe_next_hop`] has exempted.
type NextHopEntry = (u32, IpAddr, Nud);

fn exempt_next_hop(message: &RouteNetlinkMessage) -> Option<NextHopEntry> {
    let RouteNetlinkMessage::NewNeighbour(message) = message else {
        return None;
    };
    let is_ours = message.header.flags.contains(NeighbourFlags::ExtLearned)
        && message.attributes.contains(&OWN_PROTOCOL);
    message.attributes.iter().find_map(|it| match it {
        NeighbourAttribute::Destination(address) if is_ours => {
            let header = &message.header;
            Some((header.ifindex, neighbour_address(address)?, header.state))
        }
        _ => None,
    })
}

fn message(interface: u32, address: IpAddr) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.ifindex = interface;
    message.header.family = family(address);
    let destination = NeighbourAttribute::Destination(address.into());
    message.attributes.push(destination);
    message
}

fn parse_neighbour(message: &NeighbourMessage) -> Neighbour {
    let mac = message
        .attributes
        .iter()
        .find_map(|attribute| match attribute {
            NeighbourAttribute::LinkLayerAddress(bytes) => mac(bytes),
            _ => None,
        });
    let state = match message.header.state {
        Nud::Reachable | Nud::Stale | Nud::Delay | Nud::Probe => NeighbourState::Valid,
        Nud::Permanent | Nud::Noarp => NeighbourState::Fixed,
        Nud::Failed => NeighbourState::Failed,
        _ => NeighbourState::Incomplete,
    };
    Neighbour { mac, state }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_valid_mac_is_usable() {
        let mac = MacAddr([2, 0, 0, 0, 0, 1]);
        for (state, usable) in [
            (Nud::Reachable, true),
            (Nud::Stale, true),
            (Nud::Delay, true),
            (Nud::Probe, true),
            (Nud::Permanent, true),
            (Nud::Incomplete, false),
            (Nud::Failed, false),
            (Nud::None, false),
        ] {
            let mut message = message(1, "192.0.2.1".parse().unwrap());
            message.header.state = state;
            let address = NeighbourAttribute::LinkLayerAddress(mac.0.to_vec());
            message.attributes.push(address);
            let expected = usable.then_some(mac);
            assert_eq!(parse_neighbour(&message).usable_mac(), expected, "{state}");
        }
    }
}

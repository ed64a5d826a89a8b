//! Shapes an interface's traffic with token bucket filters (tc-tbf(8)).
//!
//! A qdisc shapes only outgoing packets. Incoming ones are redirected to an IFB device, whose qdisc
//! delays them and then returns them to the interface's ingress, behind its tc programs. If those
//! programs have to forward the delayed packets, a veth pair takes the IFB device's place.

use std::collections::BTreeMap;

use rtnetlink::packet_core::{DefaultNla, NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::link::{
    InfoData, InfoKind, InfoVeth, LinkAttribute, LinkFlags, LinkInfo as Info, LinkMessage,
};
use rtnetlink::packet_route::tc::{
    TcAction, TcActionAttribute, TcActionMirror, TcActionMirrorOption, TcActionOption,
    TcActionType, TcAttribute, TcFilterU32, TcFilterU32Option, TcHandle, TcMessage, TcMirror,
    TcMirrorActionType, TcOption, TcU32Key, TcU32Selector, TcU32SelectorFlags,
};

use crate::{Kernel, KernelError, LinkInfo};

/// The handle by which Viaduct recognises its qdiscs.
const HANDLE: TcHandle = TcHandle {
    major: 0x7664,
    minor: 0,
};
const INGRESS: TcHandle = TcHandle {
    major: 0xffff,
    minor: TcHandle::MIN_INGRESS,
};
/// The priority and protocol (`ETH_P_ALL`) of the redirecting filter. It runs after Viaduct's eBPF
/// filters, which must see every packet.
const FILTER_INFO: u32 = 49_200 << 16 | 3_u16.to_be() as u32;

// The attributes and a constant of linux/pkt_sched.h.
const TCA_TBF_PARMS: u16 = 1;
const TCA_TBF_RATE64: u16 = 4;
const TCA_TBF_BURST: u16 = 6;
const TC_LINKLAYER_ETHERNET: u8 = 1;

/// The parameters of a token bucket filter, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TokenBucket {
    /// The rate per second.
    pub rate: u64,
    /// The size of the bucket. Larger packets are segmented or dropped.
    pub burst: u32,
    /// The size of the queue.
    pub limit: u32,
}

/// The target of a redirecting filter, with its ifindex.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RedirectTarget {
    /// The interface transmits the packets.
    Egress(u32),
    /// The interface receives the packets.
    Ingress(u32),
}

impl TokenBucket {
    fn options(self) -> Vec<TcOption> {
        // A `struct tc_tbf_qopt`: two `struct tc_ratespec`, then `limit`, `buffer` and `mtu`.
        let mut parameters = vec![0; 36];
        parameters[1] = TC_LINKLAYER_ETHERNET;
        let rate = u32::try_from(self.rate).unwrap_or(u32::MAX);
        parameters[8..12].copy_from_slice(&rate.to_ne_bytes());
        parameters[24..28].copy_from_slice(&self.limit.to_ne_bytes());
        let attributes = [
            (TCA_TBF_PARMS, parameters),
            (TCA_TBF_RATE64, self.rate.to_ne_bytes().into()),
            (TCA_TBF_BURST, self.burst.to_ne_bytes().into()),
        ];
        let option = |(kind, value)| TcOption::Other(DefaultNla::new(kind, value));
        attributes.map(option).into()
    }
}

fn tc_message(interface: u32, parent: TcHandle) -> TcMessage {
    let mut message = TcMessage::with_index(interface.cast_signed());
    message.header.parent = parent;
    message
}

pub(crate) fn new_clsact(interface: u32) -> RouteNetlinkMessage {
    let mut clsact = tc_message(interface, TcHandle::CLSACT);
    clsact.header.handle.major = 0xffff;
    clsact.attributes = vec![TcAttribute::Kind("clsact".into())];
    RouteNetlinkMessage::NewQueueDiscipline(clsact)
}

/// Treats the failure to delete something that does not exist as a success.
fn unless_absent<T>(result: Result<T, KernelError>) -> Result<(), KernelError> {
    result.map(drop).or_else(|error| match error.errno() {
        Some(libc::ENOENT | libc::ENODEV | libc::EINVAL) => Ok(()),
        _ => Err(error),
    })
}

impl Kernel {
    /// Returns the ifindexes of the interfaces that have Viaduct's token bucket filter, each with
    /// the number of packets that the filter has dropped.
    ///
    /// # Errors
    ///
    /// If the netlink request fails.
    pub async fn shaped_interfaces(&self) -> Result<BTreeMap<u32, u32>, KernelError> {
        let request = RouteNetlinkMessage::GetQueueDiscipline(TcMessage::default());
        let all = self.dump("list qdiscs", request).await?;
        let ours = all.iter().filter_map(|answer| match answer {
            RouteNetlinkMessage::NewQueueDiscipline(it) if it.header.handle == HANDLE => {
                let drops = it.attributes.iter().find_map(|it| match it {
                    TcAttribute::Stats(stats) => Some(stats.drops),
                    _ => None,
                });
                Some((it.header.index.cast_unsigned(), drops.unwrap_or(0)))
            }
            _ => None,
        });
        Ok(ours.collect())
    }

    /// Adds or changes the token bucket filter of an interface's outgoing packets.
    ///
    /// # Errors
    ///
    /// If the kernel lacks `sch_tbf`, or another program has set the interface's root qdisc.
    pub async fn set_token_bucket(
        &self,
        link: &LinkInfo,
        bucket: TokenBucket,
    ) -> Result<(), KernelError> {
        let mut message = tc_message(link.index, TcHandle::ROOT);
        message.header.handle = HANDLE;
        message.attributes = vec![
            TcAttribute::Kind("tbf".into()),
            TcAttribute::Options(bucket.options()),
        ];
        let what = format!("add a tbf qdisc to {}", link.name);
        let request = RouteNetlinkMessage::NewQueueDiscipline(message);
        self.request(&what, request, NLM_F_CREATE | NLM_F_ACK)
            .await
            .map(drop)
    }

    /// Removes Viaduct's token bucket filter from an interface.
    ///
    /// # Errors
    ///
    /// If the netlink request fails.
    pub async fn remove_token_bucket(&self, interface: u32) -> Result<(), KernelError> {
        let mut message = tc_message(interface, TcHandle::ROOT);
        message.header.handle = HANDLE;
        let request = RouteNetlinkMessage::DelQueueDiscipline(message);
        unless_absent(self.request("remove a tbf qdisc", request, NLM_F_ACK).await)
    }

    /// Creates an IFB device that is up.
    ///
    /// # Errors
    ///
    /// If the kernel lacks `ifb`.
    pub async fn add_ifb(&self, name: &str) -> Result<LinkInfo, KernelError> {
        let mut message = LinkMessage::default();
        (message.header.flags, message.header.change_mask) = (LinkFlags::Up, LinkFlags::Up);
        message.attributes = vec![
            LinkAttribute::IfName(name.into()),
            LinkAttribute::LinkInfo(vec![Info::Kind(InfoKind::Ifb)]),
        ];
        let (what, request) = (
            format!("create IFB device {name}"),
            RouteNetlinkMessage::NewLink(message),
        );
        self.request(&what, request, NLM_F_CREATE | NLM_F_ACK)
            .await?;
        self.link_by_name(name).await
    }

    /// Creates a veth pair that is up, passes packets of any size and sends none of its own. Returns
    /// the end called `name`.
    ///
    /// # Errors
    ///
    /// If a netlink request fails.
    pub async fn add_shaper(&self, name: &str, peer: &str) -> Result<LinkInfo, KernelError> {
        let end = |name: &str| {
            let mut message = LinkMessage::default();
            message.attributes = vec![
                LinkAttribute::IfName(name.into()),
                LinkAttribute::Mtu(u16::MAX.into()),
            ];
            message
        };
        let mut message = end(name);
        message.attributes.push(LinkAttribute::LinkInfo(vec![
            Info::Kind(InfoKind::Veth),
            Info::Data(InfoData::Veth(InfoVeth::Peer(end(peer)))),
        ]));
        let what = format!("create the veth pair {name} and {peer}");
        let request = RouteNetlinkMessage::NewLink(message);
        self.request(&what, request, NLM_F_CREATE | NLM_F_EXCL | NLM_F_ACK)
            .await?;
        // The end that comes up last has carrier at once, and so can transmit.
        for end in [peer, name] {
            // The sysctl is missing if the kernel has no IPv6.
            let _ = viaduct_mounts::sysctl::write(&format!("ipv6/conf/{end}/disable_ipv6"), "1");
            self.bring_up(&self.link_by_name(end).await?).await?;
        }
        self.link_by_name(name).await
    }

    /// Returns whether an interface has the filter that [`Self::redirect_ingress`] adds.
    ///
    /// # Errors
    ///
    /// If the netlink request fails.
    pub async fn redirects_ingress(&self, interface: u32) -> Result<bool, KernelError> {
        let mut message = tc_message(interface, INGRESS);
        message.header.info = FILTER_INFO;
        let request = RouteNetlinkMessage::GetTrafficFilter(message);
        Ok(!self.dump("list tc filters", request).await?.is_empty())
    }

    /// Redirects the packets that an interface's eBPF programs pass to the kernel.
    ///
    /// # Errors
    ///
    /// If the kernel lacks `cls_u32` or `act_mirred`.
    pub async fn redirect_ingress(
        &self,
        link: &LinkInfo,
        to: RedirectTarget,
    ) -> Result<(), KernelError> {
        let what = format!("add a mirred filter to {}", link.name);
        let flags = NLM_F_CREATE | NLM_F_EXCL | NLM_F_ACK;
        match self.request(&what, new_clsact(link.index), flags).await {
            Err(error) if !error.exists() => return Err(error),
            _ => {}
        }
        let mut everything = TcU32Selector::default();
        everything.flags = TcU32SelectorFlags::Terminal;
        (everything.nkeys, everything.keys) = (1, vec![TcU32Key::default()]);
        let mut redirect = TcMirror::default();
        redirect.generic.action = TcActionType::Stolen;
        (redirect.eaction, redirect.ifindex) = match to {
            RedirectTarget::Egress(index) => (TcMirrorActionType::EgressRedir, index),
            RedirectTarget::Ingress(index) => (TcMirrorActionType::IngressRedir, index),
        };
        let mut action = TcAction::default();
        action.attributes = vec![
            TcActionAttribute::Kind(TcActionMirror::KIND.into()),
            TcActionAttribute::Options(vec![TcActionOption::Mirror(TcActionMirrorOption::Parms(
                redirect,
            ))]),
        ];
        let options = [
            TcFilterU32Option::Selector(everything),
            TcFilterU32Option::Action(vec![action]),
        ];
        let mut filter = tc_message(link.index, INGRESS);
        filter.header.info = FILTER_INFO;
        filter.attributes = vec![
            TcAttribute::Kind(TcFilterU32::KIND.into()),
            TcAttribute::Options(options.map(TcOption::U32).into()),
        ];
        self.request(&what, RouteNetlinkMessage::NewTrafficFilter(filter), flags)
            .await
            .map(drop)
    }

    /// Removes the filter that [`Self::redirect_ingress`] adds.
    ///
    /// # Errors
    ///
    /// If the netlink request fails.
    pub async fn remove_ingress_redirect(&self, interface: u32) -> Result<(), KernelError> {
        let mut message = tc_message(interface, INGRESS);
        message.header.info = FILTER_INFO;
        let request = RouteNetlinkMessage::DelTrafficFilter(message);
        unless_absent(
            self.request("remove a mirred filter", request, NLM_F_ACK)
                .await,
        )
    }
}

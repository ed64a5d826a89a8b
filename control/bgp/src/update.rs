//! Encodes the difference between two sets of routes as UPDATEs.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use netgauze_bgp_pkt::BgpMessage;
use netgauze_bgp_pkt::community::{Community, LargeCommunity};
use netgauze_bgp_pkt::nlri::{Ipv4UnicastAddress, Ipv6UnicastAddress};
use netgauze_bgp_pkt::path_attribute::AsPathSegmentType::AsSequence;
use netgauze_bgp_pkt::path_attribute::{
    As2PathSegment, As4Path, As4PathSegment, AsPath, Communities, LargeCommunities,
    LocalPreference, MpReach, MpUnreach, NextHop, Origin, PathAttribute,
    PathAttributeValue as Value,
};
use netgauze_bgp_pkt::update::BgpUpdateMessage;

use crate::message::{self, AS_TRANS};
use crate::route::{Attributes, Routes};

/// The octets of an UPDATE that prefixes may fill. The rest of its 4,096 is for the attributes.
const PREFIX_SPACE: usize = 2700;
/// The AS_PATH length of a last resort. It exceeds that of a path through a spine and another leaf.
const PREPENDED_LENGTH: usize = 4;

/// Writes the UPDATEs of one address family.
pub(crate) struct UpdateWriter<'a> {
    pub(crate) next_hop: IpAddr,
    /// This node's AS number, or `None` for iBGP.
    pub(crate) external_asn: Option<u32>,
    pub(crate) four_octet_as: bool,
    pub(crate) output: &'a mut Vec<u8>,
    /// The counter of written messages.
    pub(crate) count: &'a mut u64,
}

impl UpdateWriter<'_> {
    /// Writes the UPDATEs that turn `old` into `new`. With `refresh`, repeats unchanged routes too.
    pub(crate) fn difference(&mut self, old: &Routes, new: &Routes, refresh: bool) {
        let is_ipv4 = self.next_hop.is_ipv4();
        let in_family = |prefix: &IpNet| prefix.addr().is_ipv4() == is_ipv4;
        let per_message = PREFIX_SPACE / if is_ipv4 { 5 } else { 17 };
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for (prefix, attributes) in new {
            if in_family(prefix) && (refresh || old.get(prefix) != Some(attributes)) {
                groups.entry(attributes).or_default().push(*prefix);
            }
        }
        // Announcements go first, because one may cover a withdrawn prefix.
        for (attributes, prefixes) in groups {
            for chunk in prefixes.chunks(per_message) {
                self.announce(attributes, chunk);
            }
        }
        let removed = old
            .keys()
            .filter(|it| in_family(it) && !new.contains_key(it));
        for chunk in removed.copied().collect::<Vec<_>>().chunks(per_message) {
            self.withdraw(chunk);
        }
    }

    /// Writes the End-of-RIB marker, which is an empty withdrawal (RFC 4724 section 2).
    pub(crate) fn end_of_rib(&mut self) {
        self.withdraw(&[]);
    }

    fn withdraw(&mut self, prefixes: &[IpNet]) {
        let unreach = Value::MpUnreach(MpUnreach::Ipv6Unicast {
            nlri: ipv6(prefixes),
        });
        let attributes = Vec::from_iter(self.next_hop.is_ipv6().then(|| with_flags(unreach)));
        self.write(BgpUpdateMessage::new(ipv4(prefixes), attributes, []));
    }

    fn announce(&mut self, attributes: &Attributes, prefixes: &[IpNet]) {
        let (path_length, local_pref) = if attributes.last_resort {
            (PREPENDED_LENGTH, 0)
        } else {
            (1, attributes.local_pref)
        };
        let (path, as4_path) = self.as_path(path_length);
        let mut all = vec![Value::Origin(Origin::IGP), Value::AsPath(path)];
        match self.next_hop {
            IpAddr::V4(address) => all.push(Value::NextHop(NextHop::new(address))),
            IpAddr::V6(next_hop_global) => {
                let reach = MpReach::Ipv6Unicast {
                    next_hop_global,
                    next_hop_local: None,
                    nlri: ipv6(prefixes),
                };
                // RFC 7606 section 5.1 puts this attribute first.
                all.insert(0, Value::MpReach(reach));
            }
        }
        if self.external_asn.is_none() {
            all.push(Value::LocalPreference(LocalPreference::new(local_pref)));
        }
        let standard = attributes.communities.iter();
        let standard: Vec<_> = standard.map(|it| Community::new(*it)).collect();
        if !standard.is_empty() {
            all.push(Value::Communities(Communities::new(standard)));
        }
        all.extend(as4_path.map(Value::As4Path));
        let large = attributes.large_communities.iter();
        let large: Vec<_> = large
            .map(|&[a, b, c]| LargeCommunity::new(a, b, c))
            .collect();
        if !large.is_empty() {
            all.push(Value::LargeCommunities(LargeCommunities::new(large)));
        }
        let all: Vec<_> = all.into_iter().map(with_flags).collect();
        self.write(BgpUpdateMessage::new([], all, ipv4(prefixes)));
    }

    /// Returns the AS_PATH, and the AS4_PATH if the peer cannot read this node's AS number.
    fn as_path(&self, length: usize) -> (AsPath, Option<As4Path>) {
        let Some(asn) = self.external_asn else {
            return (AsPath::As4PathSegments([].into()), None);
        };
        let wide = [As4PathSegment::new(AsSequence, vec![asn; length])];
        if self.four_octet_as {
            return (AsPath::As4PathSegments(wide.into()), None);
        }
        let narrow = u16::try_from(asn);
        let segment = As2PathSegment::new(AsSequence, vec![narrow.unwrap_or(AS_TRANS); length]);
        let as4_path = narrow.is_err().then(|| As4Path::new(wide));
        (AsPath::As2PathSegments([segment].into()), as4_path)
    }

    fn write(&mut self, update: BgpUpdateMessage) {
        message::write(&BgpMessage::Update(update), self.output);
        *self.count += 1;
    }
}

fn with_flags(value: Value) -> PathAttribute {
    let (optional, transitive) = match value {
        Value::MpReach(_) | Value::MpUnreach(_) => (true, false),
        Value::Communities(_) | Value::LargeCommunities(_) | Value::As4Path(_) => (true, true),
        _ => (false, true),
    };
    // Only the optional attributes can exceed 255 octets.
    let attribute = PathAttribute::from(optional, transitive, false, optional, value);
    attribute.unwrap_or_else(|_| unreachable!("the flags are those of the RFCs"))
}

fn ipv4(prefixes: &[IpNet]) -> Box<[Ipv4UnicastAddress]> {
    let nlri = prefixes.iter().filter_map(|prefix| match *prefix {
        IpNet::V4(net) => Some(Ipv4UnicastAddress::new(None, net.try_into().ok()?)),
        IpNet::V6(_) => None,
    });
    nlri.collect()
}

fn ipv6(prefixes: &[IpNet]) -> Box<[Ipv6UnicastAddress]> {
    let nlri = prefixes.iter().filter_map(|prefix| match *prefix {
        IpNet::V6(net) => Some(Ipv6UnicastAddress::new(None, net.try_into().ok()?)),
        IpNet::V4(_) => None,
    });
    nlri.collect()
}

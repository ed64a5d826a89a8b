//! Encodes set elements as netlink messages (`linux/netfilter/nf_tables.h`), so that small updates
//! bypass the `nft` command. Starting `nft` takes ten times as long as the update itself.

use std::net::IpAddr;

use netlink_packet_netfilter::nftables::{
    DataAttribute, ListAttribute, NfTablesMessage, SetElementAttribute, SetElementList,
    SetElementMessage, Verdict, VerdictAttribute,
};
use viaduct_encap::MacAddr;

use crate::table::{SetChange, TABLE};

/// The maximum number of set elements in a netlink transaction. The whole transaction is sent in
/// one system call, so it must fit in the socket buffer (200 KB).
const MAX_ELEMENTS: usize = 1_000;
/// The maximum number of elements per message. A message's element list is limited to 64 KB.
const PER_MESSAGE: usize = 250;
/// `IFNAMSIZ`: the size of an interface name, including the terminating zero.
const NAME_LENGTH: usize = 16;
/// The netfilter verdict `NF_DROP`. The next constant, `ACCEPT`, is `NF_ACCEPT`.
const DROP: Verdict = Verdict::Other(0);
const ACCEPT: Verdict = Verdict::Other(1);

/// Encodes changes to nftables sets as the netlink messages of one transaction. Returns `None` if
/// the changes must be applied with `nft` instead. That is the case if there are too many changes,
/// or if a set has intervals or unsupported types.
pub(crate) fn messages(changes: &[SetChange<'_>]) -> Option<Vec<NfTablesMessage>> {
    let count: usize = changes
        .iter()
        .map(|it| it.removed.len() + it.new.len())
        .sum();
    if count > MAX_ELEMENTS {
        return None;
    }
    let mut messages = Vec::new();
    for change in changes {
        let layout = ElementLayout::parse(change.declaration)?;
        // Deletions come first, because a new element may reuse a key.
        for some in change.removed.chunks(PER_MESSAGE) {
            let keys = some.iter().map(|it| Some(vec![layout.element(it)?.0]));
            messages.push(NfTablesMessage::DeleteSetElement(list(change.name, keys)?));
        }
        for some in change.new.chunks(PER_MESSAGE) {
            let elements = some.iter().map(|it| {
                let (key, data) = layout.element(it)?;
                Some([key].into_iter().chain(data).collect())
            });
            messages.push(NfTablesMessage::NewSetElement(list(change.name, elements)?));
        }
    }
    Some(messages)
}

fn list(
    set: &str,
    elements: impl Iterator<Item = Option<Vec<SetElementAttribute>>>,
) -> Option<SetElementMessage> {
    let elements = elements.map(|it| it.map(ListAttribute::Element));
    Some(SetElementMessage {
        attributes: vec![
            SetElementList::Table(TABLE.to_owned()),
            SetElementList::Set(set.to_owned()),
            SetElementList::Elements(elements.collect::<Option<_>>()?),
        ],
    })
}

/// The field types of an nftables element: those of its key and, for a map, those of its value.
#[derive(Debug, PartialEq, Eq)]
struct ElementLayout {
    key: Vec<ElementField>,
    /// The fields of a map's value. Empty for a plain set.
    data: Vec<ElementField>,
}

/// The type of one field in an element's key or value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ElementField {
    V4,
    V6,
    /// The IP protocol number.
    Protocol,
    Port,
    Interface,
    Mac,
    /// A 32-bit integer in host byte order.
    Number,
    /// A raw payload field of this many bytes, in network byte order.
    Raw(usize),
    Verdict,
}

impl ElementField {
    /// Parses a type name from a `type` declaration, or an expression from a `typeof` declaration.
    fn parse(text: &str) -> Option<Self> {
        Some(match text {
            "ipv4_addr" | "ip daddr" | "ip saddr" => Self::V4,
            "ipv6_addr" | "ip6 daddr" | "ip6 saddr" => Self::V6,
            "inet_proto" | "meta l4proto" => Self::Protocol,
            "inet_service" | "th dport" => Self::Port,
            "ifname" => Self::Interface,
            "ether_addr" => Self::Mac,
            "mark" | "meta mark" | "numgen random mod 2" => Self::Number,
            "verdict" => Self::Verdict,
            raw => match raw.strip_prefix("@th,")?.split_once(',')?.1 {
                "32" => Self::Raw(4),
                "128" => Self::Raw(16),
                _ => return None,
            },
        })
    }

    /// Appends the binary encoding of `value` to `to`. Returns `None` if it cannot be encoded.
    fn write(self, value: &str, to: &mut Vec<u8>) -> Option<()> {
        match self {
            Self::V4 | Self::V6 => match value.parse().ok()? {
                IpAddr::V4(address) if self == Self::V4 => to.extend(address.octets()),
                IpAddr::V6(address) if self == Self::V6 => to.extend(address.octets()),
                _ => return None,
            },
            Self::Protocol => to.push(match value {
                "tcp" => 6,
                "udp" => 17,
                "sctp" => 132,
                _ => return None,
            }),
            Self::Port => to.extend(value.parse::<u16>().ok()?.to_be_bytes()),
            Self::Interface => {
                let name = value.strip_prefix('"')?.strip_suffix('"')?;
                // `nft` treats a trailing asterisk as a wildcard, so leave such names to it.
                if name.len() >= NAME_LENGTH || name.contains(['*', '\\']) {
                    return None;
                }
                let end = to.len() + NAME_LENGTH;
                to.extend(name.as_bytes());
                to.resize(end, 0);
            }
            Self::Mac => to.extend(value.parse::<MacAddr>().ok()?.0),
            Self::Number => {
                let number = match value.strip_prefix("0x") {
                    Some(digits) => u32::from_str_radix(digits, 16).ok()?,
                    None => value.parse().ok()?,
                };
                to.extend(number.to_ne_bytes());
            }
            Self::Raw(length) => {
                let number = u128::from_str_radix(value.strip_prefix("0x")?, 16).ok()?;
                let bytes = number.to_be_bytes();
                to.extend(&bytes[bytes.len() - length..]);
            }
            Self::Verdict => return None,
        }
        Some(())
    }
}

impl ElementLayout {
    fn parse(declaration: &str) -> Option<Self> {
        let mut kinds = ["type ", "typeof "].iter();
        let types = kinds.find_map(|kind| declaration.strip_prefix(kind))?;
        // Options after a semicolon, such as intervals or timeouts, change the element encoding.
        if types.contains(';') {
            return None;
        }
        let (key, data) = types
            .split_once(" : ")
            .map_or((types, None), |(key, data)| (key, Some(data)));
        let fields = |text: &str| {
            text.split(" . ")
                .map(ElementField::parse)
                .collect::<Option<_>>()
        };
        Some(Self {
            key: fields(key)?,
            data: data.map_or(Some(Vec::new()), fields)?,
        })
    }

    /// Encodes an element's key and, for a map, its value.
    fn element(&self, text: &str) -> Option<(SetElementAttribute, Option<SetElementAttribute>)> {
        let (key, data) = text
            .split_once(" : ")
            .map_or((text, None), |(key, data)| (key, Some(data)));
        let data = match (data, &self.data[..]) {
            (None, []) => None,
            (Some(text), [ElementField::Verdict]) => Some(DataAttribute::Verdict(verdict(text)?)),
            (Some(text), fields) => Some(DataAttribute::Value(value(fields, text)?)),
            (None, _) => return None,
        };
        let key = DataAttribute::Value(value(&self.key, key)?);
        Some((
            SetElementAttribute::Key(key),
            data.map(SetElementAttribute::Data),
        ))
    }
}

/// Encodes an element's key or value as a concatenation of `fields`. If there are several fields,
/// each is padded to a multiple of four bytes (`NFT_REG32_SIZE`).
fn value(fields: &[ElementField], text: &str) -> Option<Vec<u8>> {
    let mut values = text.split(" . ");
    let mut bytes = Vec::with_capacity(fields.len() * NAME_LENGTH);
    for field in fields {
        field.write(values.next()?, &mut bytes)?;
        if fields.len() > 1 {
            bytes.resize(bytes.len().next_multiple_of(4), 0);
        }
    }
    values.next().is_none().then_some(bytes)
}

fn verdict(text: &str) -> Option<Vec<VerdictAttribute>> {
    let (code, chain) = match text.split_once(' ') {
        None if text == "drop" => (DROP, None),
        None if text == "accept" => (ACCEPT, None),
        Some(("goto", chain)) => (Verdict::Goto, Some(chain)),
        Some(("jump", chain)) => (Verdict::Jump, Some(chain)),
        _ => return None,
    };
    let chain = chain.map(|it| VerdictAttribute::Chain(it.to_owned()));
    Some(
        [VerdictAttribute::Code(code)]
            .into_iter()
            .chain(chain)
            .collect(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the encoded key and value of an element in a set with this declaration.
    fn bytes(declaration: &str, element: &str) -> Option<(Vec<u8>, Option<Vec<u8>>)> {
        let (key, data) = ElementLayout::parse(declaration)?.element(element)?;
        let plain = |it| match it {
            SetElementAttribute::Key(DataAttribute::Value(bytes))
            | SetElementAttribute::Data(DataAttribute::Value(bytes)) => bytes,
            other => panic!("{other:?}"),
        };
        Some((plain(key), data.map(plain)))
    }

    #[test]
    fn fields_use_the_kernel_encoding() {
        let declared =
            "typeof ip daddr . meta l4proto . th dport . numgen random mod 2 : ip daddr . th dport";
        let number = 3_u32.to_ne_bytes();
        let key = [&[10, 0, 0, 1, 6, 0, 0, 0, 0, 80, 0, 0], &number[..]].concat();
        let data = vec![10, 1, 2, 3, 0x1f, 0x90, 0, 0];
        let element = "10.0.0.1 . tcp . 80 . 3 : 10.1.2.3 . 8080";
        assert_eq!(bytes(declared, element), Some((key, Some(data))));
        assert_eq!(
            bytes("type inet_service", "80"),
            Some((vec![0, 80], None)),
            "a field alone is as long as it is"
        );
        assert_eq!(
            bytes("typeof ip saddr . @th,336,32", "192.0.2.2 . 0xa2a0200"),
            Some((vec![192, 0, 2, 2, 10, 42, 2, 0], None))
        );
        let (key, _) =
            bytes("type ifname . ether_addr", "\"veth-a\" . 02:00:00:00:00:05").expect("known");
        assert_eq!(key, b"veth-a\0\0\0\0\0\0\0\0\0\0\x02\0\0\0\0\x05\0\0");
    }

    #[test]
    fn unsupported_elements_are_left_to_nft() {
        for (declaration, element) in [
            ("type ipv4_addr; flags interval", "10.0.0.0/8"),
            ("type ipv4_addr", "10.0.0.0/8"),
            ("type ipv4_addr", "fd00::1"),
            ("type ipv4_addr", "10.0.0.1 . 80"),
            ("type ipv4_addr . inet_service", "10.0.0.1"),
            ("type ipv4_addr : verdict", "10.0.0.1"),
            ("type ipv4_addr : verdict", "10.0.0.1 : queue"),
            ("type inet_service", "65536"),
            ("type ifname", "\"veth*\""),
            ("type ifname", "\"a-name-that-is-too-long\""),
            ("type ct_state", "new"),
        ] {
            assert_eq!(
                bytes(declaration, element),
                None,
                "{declaration}: {element}"
            );
        }
    }
}

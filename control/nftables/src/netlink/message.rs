//! Writes and parses nfnetlink messages and their attributes. Integer attributes are big-endian.

use rtnetlink::packet_core::{NLA_F_NESTED, NLA_TYPE_MASK, NLM_F_REQUEST};

use crate::model::{TABLE, Verdict};

/// The nfnetlink subsystem of nftables (`NFNL_SUBSYS_NFTABLES`).
pub(crate) const SUBSYSTEM: u16 = 10;
/// The address family of Viaduct's table (`NFPROTO_INET`).
pub(crate) const INET: u8 = 1;
/// The attribute that holds the table's name in every message about a table or its contents.
pub(crate) const TABLE_NAME: u16 = 1;
/// The attribute that holds each item of a list (`NFTA_LIST_ELEM`).
pub(crate) const LIST_ITEM: u16 = 1;
/// The size of `struct nlmsghdr`, in bytes.
const HEADER_SIZE: usize = 16;
/// The size of `struct nfgenmsg`, which follows the header, in bytes.
const NFGENMSG_SIZE: usize = 4;

// `NFTA_DATA_*` and `NFTA_VERDICT_*`.
const DATA_VALUE: u16 = 1;
const DATA_VERDICT: u16 = 2;
const VERDICT_CODE: u16 = 1;
const VERDICT_CHAIN: u16 = 2;
// `NF_DROP`, `NF_ACCEPT` and `enum nft_verdicts`.
const DROP: i32 = 0;
const ACCEPT: i32 = 1;
const JUMP: i32 = -3;
const GOTO: i32 = -4;
const RETURN: i32 = -5;

/// The type of an nftables message (`enum nf_tables_msg_types`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MessageType {
    NewTable = 0,
    GetTable = 1,
    DeleteTable = 2,
    NewChain = 3,
    GetChain = 4,
    DeleteChain = 5,
    NewRule = 6,
    GetRule = 7,
    DeleteRule = 8,
    NewSet = 9,
    GetSet = 10,
    DeleteSet = 11,
    NewElements = 12,
    GetElements = 13,
    DeleteElements = 14,
    /// The notification that ends each transaction.
    NewGeneration = 15,
    NewObject = 18,
    GetFlowtable = 23,
}

impl MessageType {
    /// Returns the value of `nlmsg_type`.
    pub(crate) const fn code(self) -> u16 {
        SUBSYSTEM << 8 | self as u16
    }
}

/// A buffer of outgoing messages. Each attribute is appended to the last message.
#[derive(Debug, Default)]
pub(crate) struct Encoder {
    bytes: Vec<u8>,
    /// The offset of the last message.
    message: usize,
    /// Whether an attribute exceeded 64 KB, which makes the buffer invalid.
    pub(crate) overflowed: bool,
}

impl Encoder {
    /// Starts a message. `sequence` comes back in the kernel's error message, if there is one.
    pub(crate) fn message(
        &mut self,
        code: u16,
        flags: u16,
        family: u8,
        sequence: u32,
    ) -> &mut Self {
        self.message = self.bytes.len();
        self.bytes.extend([0; 4]);
        self.bytes.extend(code.to_ne_bytes());
        self.bytes.extend((NLM_F_REQUEST | flags).to_ne_bytes());
        self.bytes.extend(sequence.to_ne_bytes());
        self.bytes.extend([0; 4]);
        // Only the messages that delimit a batch need the subsystem here.
        self.bytes.extend([family, 0]);
        self.bytes.extend(SUBSYSTEM.to_be_bytes());
        self.update_length()
    }

    fn update_length(&mut self) -> &mut Self {
        let length = u32::try_from(self.bytes.len() - self.message).unwrap_or(u32::MAX);
        self.bytes[self.message..][..4].copy_from_slice(&length.to_ne_bytes());
        self
    }

    fn attribute(&mut self, kind: u16, payload: impl FnOnce(&mut Self)) -> &mut Self {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(&[0; 4]);
        payload(self);
        let length = u16::try_from(self.bytes.len() - start);
        self.overflowed |= length.is_err();
        self.bytes[start..start + 2].copy_from_slice(&length.unwrap_or(0).to_ne_bytes());
        self.bytes[start + 2..start + 4].copy_from_slice(&kind.to_ne_bytes());
        let padding = self.bytes.len().wrapping_neg() % 4;
        self.bytes.extend_from_slice(&[0; 3][..padding]);
        self.update_length()
    }

    pub(crate) fn nested(&mut self, kind: u16, attributes: impl FnOnce(&mut Self)) -> &mut Self {
        self.attribute(kind | NLA_F_NESTED, attributes)
    }

    pub(crate) fn bytes(&mut self, kind: u16, bytes: &[u8]) -> &mut Self {
        self.attribute(kind, |it| it.bytes.extend_from_slice(bytes))
    }

    pub(crate) fn string(&mut self, kind: u16, text: &str) -> &mut Self {
        self.attribute(kind, |it| {
            it.bytes.extend_from_slice(text.as_bytes());
            it.bytes.push(0);
        })
    }

    pub(crate) fn u32(&mut self, kind: u16, number: u32) -> &mut Self {
        self.bytes(kind, &number.to_be_bytes())
    }

    /// Appends a size or an offset as a 32-bit attribute.
    pub(crate) fn size(&mut self, kind: u16, size: usize) -> &mut Self {
        self.u32(kind, u32::try_from(size).unwrap_or(u32::MAX))
    }

    /// Appends a duration as a 64-bit number of milliseconds.
    pub(crate) fn duration(&mut self, kind: u16, duration: std::time::Duration) -> &mut Self {
        let milliseconds = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        self.bytes(kind, &milliseconds.to_be_bytes())
    }

    /// Appends register data that is a value.
    pub(crate) fn value(&mut self, kind: u16, bytes: &[u8]) -> &mut Self {
        self.nested(kind, |data| {
            data.bytes(DATA_VALUE, bytes);
        })
    }

    /// Appends register data that is a verdict.
    pub(crate) fn verdict(&mut self, kind: u16, verdict: &Verdict) -> &mut Self {
        let (code, chain) = match verdict {
            Verdict::Accept => (ACCEPT, None),
            Verdict::Drop => (DROP, None),
            Verdict::Return => (RETURN, None),
            Verdict::Jump(chain) => (JUMP, Some(chain)),
            Verdict::Goto(chain) => (GOTO, Some(chain)),
        };
        self.nested(kind, |data| {
            data.nested(DATA_VERDICT, |verdict| {
                verdict.bytes(VERDICT_CODE, &code.to_be_bytes());
                if let Some(chain) = chain {
                    verdict.string(VERDICT_CHAIN, chain);
                }
            });
        })
    }

    /// Appends attributes that another encoder has written outside any message.
    pub(crate) fn attributes(&mut self, other: &Self) {
        self.bytes.extend_from_slice(&other.bytes[4..]);
        self.overflowed |= other.overflowed;
    }

    /// Returns an encoder for attributes that [`attributes`](Self::attributes) appends later.
    pub(crate) fn detached() -> Self {
        Self {
            // Room for the message length, which is discarded.
            bytes: vec![0; 4],
            ..Self::default()
        }
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }
}

/// Returns one item of the user data that `nft` stores with an object: a type, a one-byte length
/// and a value, which is truncated to fit (`libnftnl/udata.h`).
pub(crate) fn user_data(kind: u8, value: &[u8]) -> Vec<u8> {
    let length = u8::try_from(value.len()).unwrap_or(u8::MAX);
    [&[kind, length], &value[..length.into()]].concat()
}

/// Returns the user data that holds the comment of a table or a rule.
pub(crate) fn comment_data(comment: &str) -> Vec<u8> {
    user_data(0, &[comment.as_bytes(), &[0]].concat())
}

/// A received netlink message.
pub(crate) struct Message<'a> {
    /// The value of `nlmsg_type`.
    pub(crate) code: u16,
    pub(crate) payload: &'a [u8],
}

/// Iterates over the complete messages of a datagram.
pub(crate) fn messages(mut bytes: &[u8]) -> impl Iterator<Item = Message<'_>> {
    std::iter::from_fn(move || {
        let length = usize::try_from(u32::from_ne_bytes(*bytes.first_chunk()?)).ok()?;
        let (header, payload) = bytes.get(..length)?.split_first_chunk::<HEADER_SIZE>()?;
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or(&[]);
        Some(Message {
            code: u16::from_ne_bytes([header[4], header[5]]),
            payload,
        })
    })
}

impl<'a> Message<'a> {
    /// Returns the address family of the table that the message is about.
    pub(crate) fn family(&self) -> Option<u8> {
        self.payload.first().copied()
    }

    pub(crate) fn attributes(&self) -> Attributes<'a> {
        Attributes(self.payload.get(NFGENMSG_SIZE..).unwrap_or(&[]))
    }

    /// Returns whether the message is about Viaduct's table or its contents.
    pub(crate) fn is_about_our_table(&self) -> bool {
        self.family() == Some(INET)
            && self.attributes().string(TABLE_NAME).as_deref() == Some(TABLE)
    }
}

/// A list of received attributes. Iterating yields the type and the payload of each.
#[derive(Clone, Copy)]
pub(crate) struct Attributes<'a>(&'a [u8]);

impl<'a> Attributes<'a> {
    fn iter(self) -> impl Iterator<Item = (u16, &'a [u8])> {
        let mut rest = self.0;
        std::iter::from_fn(move || {
            let &[l0, l1, k0, k1] = rest.first_chunk()?;
            let length = usize::from(u16::from_ne_bytes([l0, l1]));
            let payload = rest.get(4..length)?;
            rest = rest.get(length.next_multiple_of(4)..).unwrap_or(&[]);
            Some((u16::from_ne_bytes([k0, k1]) & NLA_TYPE_MASK, payload))
        })
    }

    /// Returns the payload of the first attribute of type `kind`.
    pub(crate) fn bytes(self, kind: u16) -> Option<&'a [u8]> {
        self.iter().find(|it| it.0 == kind).map(|it| it.1)
    }

    pub(crate) fn nested(self, kind: u16) -> Option<Self> {
        self.bytes(kind).map(Self)
    }

    /// Iterates over the items of the list in the attribute `kind`.
    pub(crate) fn list(self, kind: u16) -> impl Iterator<Item = Self> {
        let items = Self(self.bytes(kind).unwrap_or(&[])).iter();
        items.map(|(_, item)| Self(item))
    }

    pub(crate) fn string(self, kind: u16) -> Option<String> {
        self.bytes(kind).map(until_zero)
    }

    pub(crate) fn u32(self, kind: u16) -> Option<u32> {
        Some(u32::from_be_bytes(*self.bytes(kind)?.first_chunk()?))
    }

    pub(crate) fn u64(self, kind: u16) -> Option<u64> {
        Some(u64::from_be_bytes(*self.bytes(kind)?.first_chunk()?))
    }

    /// Returns register data that is a value.
    pub(crate) fn value(self, kind: u16) -> Option<&'a [u8]> {
        self.nested(kind)?.bytes(DATA_VALUE)
    }

    /// Returns register data that is a verdict.
    pub(crate) fn verdict(self, kind: u16) -> Option<Verdict> {
        let verdict = self.nested(kind)?.nested(DATA_VERDICT)?;
        let chain = || verdict.string(VERDICT_CHAIN).map(Into::into);
        match i32::from_be_bytes(*verdict.bytes(VERDICT_CODE)?.first_chunk()?) {
            ACCEPT => Some(Verdict::Accept),
            DROP => Some(Verdict::Drop),
            RETURN => Some(Verdict::Return),
            JUMP => chain().map(Verdict::Jump),
            GOTO => chain().map(Verdict::Goto),
            _ => None,
        }
    }

    /// Returns the comment in the user data attribute `kind` (see [`comment_data`]).
    pub(crate) fn comment(self, kind: u16) -> Option<String> {
        match self.bytes(kind)? {
            [0, length, rest @ ..] => rest.get(..usize::from(*length)).map(until_zero),
            _ => None,
        }
    }
}

fn until_zero(bytes: &[u8]) -> String {
    let text = bytes.split(|byte| *byte == 0).next();
    String::from_utf8_lossy(text.unwrap_or_default()).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_round_trip_and_truncated_messages_are_skipped() {
        let mut encoder = Encoder::default();
        let goto = Verdict::Goto("next".into());
        let message = encoder.message(MessageType::NewRule.code(), 0, INET, 7);
        message.string(TABLE_NAME, TABLE).verdict(2, &goto);
        message.value(3, &[1, 2, 3]).bytes(4, &comment_data("why"));
        let whole = encoder.as_bytes();
        let message = messages(whole).next().expect("a message");
        assert!(message.is_about_our_table());
        assert_eq!(whole[8..12], 7_u32.to_ne_bytes());
        let attributes = message.attributes();
        assert_eq!(attributes.verdict(2), Some(goto));
        assert_eq!(attributes.value(3), Some(&[1, 2, 3][..]));
        assert_eq!(attributes.comment(4).as_deref(), Some("why"));
        for length in 0..whole.len() {
            assert_eq!(messages(&whole[..length]).count(), 0);
        }
        assert_eq!(messages(&[0; 64]).count(), 0);
    }
}

//! Encodes set declarations and elements.

use std::borrow::Cow;
use std::time::Duration;

use super::message::{Attributes, Encoder, LIST_ITEM, user_data};
use crate::model::{
    DataType, Element, ElementData, Family, Field, Set, SetData, big_endian, size_of_fields,
};

// `NFTA_SET_*`, `NFTA_SET_DESC_*` and `NFTA_SET_FIELD_*`.
pub(super) const SET_NAME: u16 = 2;
const SET_FLAGS: u16 = 3;
const SET_KEY_TYPE: u16 = 4;
const SET_KEY_SIZE: u16 = 5;
const SET_DATA_TYPE: u16 = 6;
const SET_DATA_SIZE: u16 = 7;
const SET_DESCRIPTION: u16 = 9;
const SET_ID: u16 = 10;
const SET_TIMEOUT: u16 = 11;
const SET_USERDATA: u16 = 13;
const SET_COUNT: u16 = 20;
const DESCRIPTION_CAPACITY: u16 = 1;
const DESCRIPTION_FIELDS: u16 = 2;
const FIELD_SIZE: u16 = 1;
// `NFTA_SET_ELEM_LIST_*` and `NFTA_SET_ELEM_*`.
pub(crate) const ELEMENTS_SET: u16 = 2;
pub(crate) const ELEMENT_LIST: u16 = 3;
pub(super) const ELEMENTS_SET_ID: u16 = 4;
pub(crate) const ELEMENT_KEY: u16 = 1;
pub(crate) const ELEMENT_DATA: u16 = 2;
const ELEMENT_FLAGS: u16 = 3;
pub(crate) const ELEMENT_TIMEOUT: u16 = 4;
pub(crate) const ELEMENT_EXPIRATION: u16 = 5;
const ELEMENT_KEY_END: u16 = 10;
// `enum nft_set_flags` and `enum nft_set_elem_flags`.
const ANONYMOUS_AND_CONSTANT: u32 = 0x1 | 0x2;
const INTERVAL: u32 = 0x4;
const MAP: u32 = 0x8;
const TIMEOUT: u32 = 0x10;
const EVAL: u32 = 0x20;
const CONCAT: u32 = 0x80;
const INTERVAL_END: u32 = 0x1;
/// `NFT_DATA_VERDICT`.
const VERDICT_TYPE: u32 = 0xffff_ff00;

/// Returns the pattern from which the kernel makes the name of an anonymous set.
pub(super) fn anonymous_name(set: &Set) -> &'static str {
    match set.data {
        SetData::None => "__set%d",
        _ => "__map%d",
    }
}

/// Parses the name and capacity of a set that rules fill, and its number of elements if the kernel
/// reports that.
pub(crate) fn parse_dynamic(set: Attributes<'_>) -> Option<(String, u32, Option<u32>)> {
    set.u32(SET_FLAGS).filter(|it| it & EVAL != 0)?;
    let capacity = set.nested(SET_DESCRIPTION)?.u32(DESCRIPTION_CAPACITY)?;
    Some((set.string(SET_NAME)?, capacity, set.u32(SET_COUNT)))
}

/// Appends the attributes that declare `set`.
pub(super) fn declare(message: &mut Encoder, set: &Set, id: u32, anonymous: bool) {
    let has_field_ranges = set.has_intervals && set.key.len() > 1;
    let flags = [
        (anonymous, ANONYMOUS_AND_CONSTANT),
        (set.has_intervals, INTERVAL),
        (set.data != SetData::None, MAP),
        (set.dynamic_size.is_some(), EVAL | TIMEOUT),
        (has_field_ranges, CONCAT),
    ];
    let flags = flags.iter().filter(|it| it.0).map(|it| it.1).sum();
    message.u32(SET_ID, id).u32(SET_FLAGS, flags);
    message.u32(SET_KEY_TYPE, type_id(&set.key));
    message.size(SET_KEY_SIZE, size_of_fields(&set.key));
    match &set.data {
        SetData::None => &mut *message,
        SetData::Verdict => message.u32(SET_DATA_TYPE, VERDICT_TYPE),
        SetData::Fields(fields) => message
            .u32(SET_DATA_TYPE, type_id(fields))
            .size(SET_DATA_SIZE, size_of_fields(fields)),
    };
    if let Some(timeout) = set.timeout {
        message.duration(SET_TIMEOUT, timeout);
    }
    message.nested(SET_DESCRIPTION, |description| {
        if let Some(size) = set.dynamic_size {
            description.u32(DESCRIPTION_CAPACITY, size);
        } else if anonymous && !set.has_intervals {
            // With a known size, the kernel picks a faster hash table.
            description.size(DESCRIPTION_CAPACITY, set.elements.len());
        } else if has_field_ranges {
            description.nested(DESCRIPTION_FIELDS, |list| {
                for field in &*set.key {
                    list.nested(LIST_ITEM, |it| {
                        it.size(FIELD_SIZE, field.data_type().size());
                    });
                }
            });
        }
    });
    message.bytes(SET_USERDATA, &listing_hints(set));
}

/// Returns the number by which `nft` identifies the type of a key or a value (`enum datatypes`,
/// `include/datatype.h`). A concatenation has six bits per part. The kernel only stores it.
///
/// `nft` 0.9.8 aborts on a concatenation with the unsized type `integer`, so such parts get a type of
/// the same representation. Later releases use the `typeof` hints instead.
fn type_id(fields: &[Field]) -> u32 {
    let ids = fields.iter().map(|field| match field.data_type() {
        DataType::IpFamily => 2,
        DataType::Ipv4Address | DataType::Integer(4) => 7,
        DataType::Ipv6Address | DataType::Integer(16) => 8,
        DataType::Integer(_) => 4,
        DataType::Mac => 9,
        DataType::Protocol => 12,
        DataType::Port => 13,
        DataType::IcmpType => 14,
        DataType::TcpFlags => 15,
        DataType::Mark | DataType::Index => 19,
        DataType::TcClass => 23,
        DataType::CtState => 26,
        DataType::CtDirection => 27,
        DataType::CtStatus => 28,
        DataType::Icmpv6Type => 29,
        DataType::PacketType => 31,
        DataType::IcmpCode => 32,
        DataType::RouteType => 38,
        DataType::Interface => 41,
    });
    ids.fold(0, |all, id| all << 6 | id)
}

fn number(kind: u8, number: u32) -> Vec<u8> {
    user_data(kind, &number.to_ne_bytes())
}

/// Returns the user data that `nft` needs to list a set (`NFTNL_UDATA_SET_*`): the byte order of
/// keys and values, and the `typeof` expressions if a type has no name.
///
/// The format is that of `nft` 1.0.6, which later releases read too. That release crashes on the
/// expressions that later ones add, so nothing else may be written.
fn listing_hints(set: &Set) -> Vec<u8> {
    let byte_order = |fields: &[Field]| match fields {
        [it] if it.data_type().is_host_order() || it.data_type() == DataType::Interface => 1,
        [_] => 2,
        _ => 0,
    };
    let describe = |kind, fields| {
        let expression = typeof_expression(fields).filter(|_| set.needs_typeof());
        expression.map_or_else(Vec::new, |it| user_data(kind, &it))
    };
    let mut hints = [number(0, byte_order(&set.key)), describe(3, &set.key)].concat();
    if let SetData::Fields(fields) = &set.data {
        hints.extend([number(1, byte_order(fields)), describe(4, fields)].concat());
    }
    hints
}

/// Describes fields as `nft` does: an expression type (`enum expr_types`), and its parameters.
/// Returns `None` for fields that no set with an unnamed type uses.
fn typeof_expression(fields: &[Field]) -> Option<Vec<u8>> {
    const PAYLOAD: u32 = 7;
    const META: u32 = 9;
    const CONCATENATION: u32 = 13;
    const NUMGEN: u32 = 23;
    let expression = |kind, parameters: Vec<u8>| [number(0, kind), user_data(1, &parameters)];
    let [field] = fields else {
        let mut parts = Vec::new();
        for (field, index) in fields.iter().zip(0..) {
            parts.extend(user_data(index, &typeof_expression(&[*field])?));
        }
        return Some(expression(CONCATENATION, parts).concat());
    };
    // A header field is a protocol (`enum proto_desc_id`) and an index in that header.
    let (kind, parameters) = match *field {
        Field::Saddr(Family::V4) => (PAYLOAD, vec![12, 11]),
        Field::Daddr(Family::V4) => (PAYLOAD, vec![12, 12]),
        Field::Saddr(Family::V6) => (PAYLOAD, vec![13, 8]),
        Field::Daddr(Family::V6) => (PAYLOAD, vec![13, 9]),
        Field::Dport => (PAYLOAD, vec![11, 2]),
        Field::Payload { offset, size } => {
            let [offset, size] = [offset, size].map(|bytes| 8 * u32::from(bytes));
            (PAYLOAD, vec![0, 0, 3, offset, size])
        }
        Field::Priority => (META, vec![2]),
        Field::Mark => (META, vec![3]),
        Field::L4Proto => (META, vec![16]),
        Field::Random(modulus) => (NUMGEN, vec![1, modulus, 0]),
        _ => return None,
    };
    let parameters = (0..).zip(parameters).flat_map(|(at, it)| number(at, it));
    Some(expression(kind, parameters.collect()).concat())
}

/// An element as the kernel stores it.
pub(crate) struct WireElement<'a> {
    key: Cow<'a, [u8]>,
    /// The end of the range, in a set whose keys are concatenations of ranges.
    key_end: Option<&'a [u8]>,
    /// Whether the key is the first one after an interval.
    ends_interval: bool,
    data: ElementData<'a>,
    /// The element's own timeout, and the time until it expires.
    timeout: Option<Duration>,
    expiration: Option<Duration>,
}

impl<'a> WireElement<'a> {
    fn new(key: Cow<'a, [u8]>, data: ElementData<'a>) -> Self {
        Self {
            key,
            key_end: None,
            ends_interval: false,
            data,
            timeout: None,
            expiration: None,
        }
    }

    /// Returns an element that has only a key.
    pub(super) fn with_key(key: &'a [u8]) -> Self {
        Self::new(key.into(), ElementData::None)
    }

    /// Returns an element of a dynamic set that expires after `expiration`.
    pub(crate) fn expiring(
        key: &'a [u8],
        value: Option<&'a [u8]>,
        timeout: Option<Duration>,
        expiration: Duration,
    ) -> Self {
        let data = value.map_or(ElementData::None, ElementData::Value);
        Self {
            timeout,
            expiration: Some(expiration),
            ..Self::new(key.into(), data)
        }
    }

    /// Appends the element to a list. A deletion needs no data.
    pub(super) fn encode(&self, list: &mut Encoder, with_data: bool) {
        list.nested(LIST_ITEM, |element| {
            element.value(ELEMENT_KEY, &self.key);
            if let Some(end) = self.key_end {
                element.value(ELEMENT_KEY_END, end);
            }
            if self.ends_interval {
                element.u32(ELEMENT_FLAGS, INTERVAL_END);
            }
            if let Some(timeout) = self.timeout {
                element.duration(ELEMENT_TIMEOUT, timeout);
            }
            if let Some(expiration) = self.expiration {
                element.duration(ELEMENT_EXPIRATION, expiration);
            }
            match &self.data {
                ElementData::Value(bytes) if with_data => element.value(ELEMENT_DATA, bytes),
                ElementData::Verdict(it) if with_data => element.verdict(ELEMENT_DATA, it),
                _ => element,
            };
        });
    }
}

/// Converts elements of `set` to the kernel's form. An interval of a single field becomes two
/// elements: its start, and the key after its end. Returns `None` if a key does not fit the set.
pub(super) fn wire_elements<'a>(
    set: &Set,
    elements: impl IntoIterator<Item = &'a Element>,
) -> Option<Vec<WireElement<'a>>> {
    let key_size = size_of_fields(&set.key);
    let mut all = Vec::new();
    for element in elements {
        let (first, last) = element.key_range();
        if first.len() != key_size || (first != last && !set.has_intervals) {
            return None;
        }
        let mut start = WireElement::new(first.into(), element.data());
        start.key_end = (set.has_intervals && set.key.len() > 1).then_some(last);
        all.push(start);
        // An interval that includes the highest key has no end.
        if set.has_intervals && set.key.len() == 1 && last.iter().any(|byte| *byte != u8::MAX) {
            let after = (big_endian(last) + 1).to_be_bytes();
            let after = after[after.len() - key_size..].to_vec();
            all.push(WireElement {
                ends_interval: true,
                ..WireElement::new(after.into(), ElementData::None)
            });
        }
    }
    Some(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `nft` 0.9.8 aborts on a concatenation that contains the type `integer`, whose ID is 4.
    #[test]
    fn numbers_in_concatenations_have_sized_types() {
        let (ipv4, ipv6, mark) = (7, 8, 19);
        let payload = |size| Field::Payload { offset: 0, size };
        for (field, expected) in [
            (Field::INDEX, mark),
            (payload(4), ipv4),
            (payload(16), ipv6),
        ] {
            let id = type_id(&[Field::Saddr(Family::V4), field]);
            assert_eq!((id >> 6, id % 64), (ipv4, expected), "{field}");
        }
    }
}

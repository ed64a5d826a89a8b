//! Named sets and maps, and their elements.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use imbl::OrdSet;
use viaduct_ir::Frontend;

use super::field::Field;
use super::rule::Verdict;
use super::value::{DataType, Value};

/// The size of the longest key that the kernel accepts, in bytes (`NFT_DATA_VALUE_MAXLEN`).
const MAX_KEY: usize = 64;
/// Each part of a concatenation is padded to a multiple of this many bytes (`NFT_REG32_SIZE`).
const REGISTER_SIZE: usize = 4;

/// The elements of a set. Clones share their structure, so copies and diffs are cheap.
pub type Elements = OrdSet<Element>;

/// A named set or map: its declaration and its elements.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[must_use]
pub struct Set {
    pub(crate) key: Arc<[Field]>,
    pub(crate) data: SetData,
    pub(crate) has_intervals: bool,
    /// The capacity of a set that rules fill. `None` for any other set.
    pub(crate) dynamic_size: Option<u32>,
    pub(crate) timeout: Option<Duration>,
    pub(crate) elements: Elements,
    /// The numbers of the lists of a [`ListSet`](super::ListSet). Empty for any other set.
    pub(crate) lists: OrdSet<u32>,
}

/// The type of a map's values.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SetData {
    None,
    Verdict,
    Fields(Arc<[Field]>),
}

impl Set {
    /// Declares an empty set. `key` lists fields of the types that its keys consist of.
    pub fn new(key: impl AsRef<[Field]>) -> Self {
        Self {
            key: key.as_ref().into(),
            data: SetData::None,
            has_intervals: false,
            dynamic_size: None,
            timeout: None,
            elements: Elements::new(),
            lists: OrdSet::new(),
        }
    }

    /// Declares an empty map from the types of the fields `key` to those of the fields `value`.
    pub fn map(key: impl AsRef<[Field]>, value: impl AsRef<[Field]>) -> Self {
        Self {
            data: SetData::Fields(value.as_ref().into()),
            ..Self::new(key)
        }
    }

    /// Declares an empty map from the types of the fields `key` to verdicts.
    pub fn verdict_map(key: impl AsRef<[Field]>) -> Self {
        Self {
            data: SetData::Verdict,
            ..Self::new(key)
        }
    }

    /// Allows ranges and prefixes in keys. The kernel rejects elements that overlap.
    pub fn with_intervals(mut self) -> Self {
        self.has_intervals = true;
        self
    }

    /// Lets rules add up to `size` elements, which expire. The writer never removes those elements,
    /// and adds the set's own elements only when it creates the set.
    pub fn dynamic(mut self, size: u32) -> Self {
        self.dynamic_size = Some(size);
        self
    }

    /// Sets the time after which the elements of a dynamic set expire by default.
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Replaces the elements.
    pub fn with_elements(mut self, elements: Elements) -> Self {
        self.elements = elements;
        self
    }

    /// Returns the elements whose keys start with the number `list`.
    pub(super) fn list_elements(&self, list: u32) -> Vec<Element> {
        let from = self.elements.range(Element(list.to_ne_bytes().into())..);
        let elements = from.take_while(|it| it.list() == Some(list));
        elements.cloned().collect()
    }

    /// Returns whether both sets are equal apart from their elements.
    pub(crate) fn has_declaration_of(&self, other: &Self) -> bool {
        (&self.key, &self.data, self.has_intervals)
            == (&other.key, &other.data, other.has_intervals)
            && (self.dynamic_size, self.timeout) == (other.dynamic_size, other.timeout)
    }
}

/// One value or a concatenation of values: the key of an element, or the value of a map element.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub struct Key {
    first: [u8; MAX_KEY],
    last: [u8; MAX_KEY],
    size: usize,
}

impl Key {
    /// Returns the key that consists of `value` alone.
    pub fn new(value: impl Into<Value>) -> Self {
        let (value, zeros) = (value.into(), [0; MAX_KEY]);
        let mut key = Self {
            first: zeros,
            last: zeros,
            size: value.first().len(),
        };
        key.first[..key.size].copy_from_slice(value.first());
        key.last[..key.size].copy_from_slice(value.last());
        key
    }

    /// Returns the concatenation `self . value`.
    pub fn and(mut self, value: impl Into<Value>) -> Self {
        let value = value.into();
        let start = self.size.next_multiple_of(REGISTER_SIZE);
        let end = start + value.first().len();
        self.first[start..end].copy_from_slice(value.first());
        self.last[start..end].copy_from_slice(value.last());
        self.size = end.next_multiple_of(REGISTER_SIZE);
        self
    }

    /// Returns the set element that has this key.
    pub fn element(self) -> Element {
        self.with_data(PLAIN, &[])
    }

    /// Returns the map element that maps this key to `value`.
    pub fn maps_to(self, value: impl Into<Self>) -> Element {
        let value = value.into();
        self.with_data(VALUE, &value.first[..value.size])
    }

    /// Returns the element of a verdict map that maps this key to `verdict`.
    pub fn with_verdict(self, verdict: &Verdict) -> Element {
        let (tag, chain) = match verdict {
            Verdict::Accept => (ACCEPT, ""),
            Verdict::Drop => (DROP, ""),
            Verdict::Return => (RETURN, ""),
            Verdict::Jump(chain) => (JUMP, &**chain),
            Verdict::Goto(chain) => (GOTO, &**chain),
        };
        self.with_data(tag, chain.as_bytes())
    }

    fn with_data(self, tag: u8, data: &[u8]) -> Element {
        let (first, last) = (&self.first[..self.size], &self.last[..self.size]);
        let last = if first == last { &[] } else { last };
        let size = |bytes: &[u8]| u8::try_from(bytes.len()).unwrap_or(u8::MAX);
        let trailer = [size(first), size(last), tag];
        Element([first, last, data, &trailer].concat().into())
    }
}

/// Converts a socket address to the key `IP . port`.
impl From<SocketAddr> for Key {
    fn from(address: SocketAddr) -> Self {
        Self::new(address.ip()).and(address.port())
    }
}

/// Converts a frontend to the key `IP . protocol . port`.
impl From<Frontend> for Key {
    fn from(frontend: Frontend) -> Self {
        (Self::new(frontend.address).and(frontend.protocol)).and(frontend.port)
    }
}

// The tags for the kinds of data that an element can have.
const PLAIN: u8 = 0;
const VALUE: u8 = 1;
const ACCEPT: u8 = 2;
const DROP: u8 = 3;
const RETURN: u8 = 4;
const JUMP: u8 = 5;
const GOTO: u8 = 6;

/// An element of a set or map, made from a [`Key`]. Elements sort by their keys.
//
// There can be a million elements, so each is one allocation: the key, the end of its range if it
// has one, the data, the sizes of the first two, and a tag.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Element(Arc<[u8]>);

/// The value of an element.
pub(crate) enum ElementData<'a> {
    None,
    Value(&'a [u8]),
    Verdict(Verdict),
}

impl Element {
    /// Returns the element that consists of `value` alone.
    pub fn new(value: impl Into<Value>) -> Self {
        Key::new(value).element()
    }

    /// Returns the bytes of the key, of the end of its range, and of the data, and the data's tag.
    fn split(&self) -> (&[u8], &[u8], &[u8], u8) {
        let (body, &[first_size, last_size, tag]) =
            self.0.split_last_chunk().unwrap_or((&[], &[0; 3]));
        let (first, rest) = body.split_at(first_size.into());
        let (last, data) = rest.split_at(last_size.into());
        (first, if last.is_empty() { first } else { last }, data, tag)
    }

    /// Returns the first and the last key that the element covers, as the kernel represents them.
    pub(crate) fn key_range(&self) -> (&[u8], &[u8]) {
        let (first, last, ..) = self.split();
        (first, last)
    }

    /// Returns the number that the key starts with, which names a list in a set of lists.
    pub(super) fn list(&self) -> Option<u32> {
        self.0.first_chunk().copied().map(u32::from_ne_bytes)
    }

    pub(crate) fn data(&self) -> ElementData<'_> {
        let (.., data, tag) = self.split();
        let chain = || String::from_utf8_lossy(data).into();
        ElementData::Verdict(match tag {
            PLAIN => return ElementData::None,
            VALUE => return ElementData::Value(data),
            ACCEPT => Verdict::Accept,
            DROP => Verdict::Drop,
            RETURN => Verdict::Return,
            JUMP => Verdict::Jump(chain()),
            _ => Verdict::Goto(chain()),
        })
    }
}

/// Returns the size of a key or value that consists of `fields`, in bytes.
pub(crate) fn size_of_fields(fields: &[Field]) -> usize {
    let sizes = fields.iter().map(|field| field.data_type().size());
    match fields {
        [_] => sizes.sum(),
        _ => sizes.map(|it| it.next_multiple_of(REGISTER_SIZE)).sum(),
    }
}

/// Splits the first and last bytes of a key into one value per field. Returns `None` if the key
/// does not have the size of these fields.
pub(super) fn split_key(fields: &[Field], first: &[u8], last: &[u8]) -> Option<Vec<Value>> {
    let mut start = 0;
    let mut value = |data_type: DataType| {
        let at = start..start + data_type.size();
        start = at.end.next_multiple_of(REGISTER_SIZE);
        let [first, last] = [first, last].map(|bytes| Value::new(data_type, &bytes[at.clone()]));
        Value::range(first, last)
    };
    (first.len() == size_of_fields(fields))
        .then(|| fields.iter().map(|it| value(it.data_type())).collect())
}

//! Validators for single values.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};
use std::ops::{Range, RangeInclusive};

use ipnet::IpNet;

use super::prefix::special_use;
use crate::Mac;
use crate::hint::did_you_mean;
use crate::raw::{List, Number, Text};
use crate::source::{ErrorCollector, ValueOrigin};

/// Returns the value and span of a required string. If the value is missing, reports an error at
/// `at`, the span of the enclosing table. The error message suggests `example`.
pub(super) fn required<'a>(
    value: Option<&'a Text>,
    at: &Range<usize>,
    example: &str,
    problems: &mut ErrorCollector<'_>,
) -> Option<(&'a str, Range<usize>)> {
    if value.is_none() {
        report_missing(at, example, problems);
    }
    value.map(|text| (text.get_ref().as_str(), text.span()))
}

/// Returns the strings of a required list, with their spans. Reports an error if the list is
/// missing or empty.
pub(super) fn required_list<'a>(
    list: Option<&'a List<String>>,
    at: &Range<usize>,
    example: &str,
    problems: &mut ErrorCollector<'_>,
) -> Vec<(&'a str, Range<usize>)> {
    let Some(list) = list else {
        report_missing(at, example, problems);
        return Vec::new();
    };
    if list.get_ref().is_empty() {
        report_empty(&list.span(), example, problems);
    }
    list.get_ref()
        .iter()
        .map(|text| (text.get_ref().as_str(), text.span()))
        .collect()
}

/// Reports that a required list is empty. The error message suggests `example`.
pub(super) fn report_empty(at: &Range<usize>, example: &str, problems: &mut ErrorCollector<'_>) {
    let message = format!("this list is empty; give at least one, like {example}");
    problems.report(at, message);
}

/// Reports that a required key is missing. The key's name is taken from the first word of
/// `example`.
pub(super) fn report_missing(at: &Range<usize>, example: &str, problems: &mut ErrorCollector<'_>) {
    let key = example.split(' ').next().unwrap_or(example);
    problems.report(
        at,
        format!("`{key}` is missing here; add it, like {example}"),
    );
}

/// Validates that a number is within `range`. Returns `None` if it is omitted or out of range.
pub(super) fn number<T>(
    value: Option<&Number>,
    key: &str,
    range: &RangeInclusive<T>,
    problems: &mut ErrorCollector<'_>,
) -> Option<T>
where
    T: TryFrom<i64> + PartialOrd + Display,
{
    let value = value?;
    let given = *value.get_ref();
    let fitting = T::try_from(given)
        .ok()
        .filter(|number| range.contains(number));
    if fitting.is_none() {
        let message = format!(
            "`{key}` cannot be {given}; give {} to {}",
            range.start(),
            range.end()
        );
        problems.report(&value.span(), message);
    }
    fitting
}

/// Validates an allow-list of Kubernetes namespaces, in which `*` matches all.
pub(super) fn namespaces(
    list: Option<&List<String>>,
    problems: &mut ErrorCollector<'_>,
) -> Vec<String> {
    let mut names = Vec::new();
    for text in list.into_iter().flat_map(toml::Spanned::get_ref) {
        let name = text.get_ref();
        let is_valid = |it| matches!(it, b'a'..=b'z' | b'0'..=b'9' | b'-');
        if name != "*" && (name.is_empty() || !name.bytes().all(is_valid)) {
            let message = format!("{name:?} is not a namespace; give its name, or \"*\" for all");
            problems.report(&text.span(), message);
        }
        names.push(name.clone());
    }
    names
}

/// Looks up the keyword `value` in the table `words`, and returns the corresponding `T`. Returns
/// the default of `T` if the keyword is omitted or unknown. An unknown keyword is also reported as
/// an error.
pub(super) fn choice<T: Copy + Default>(
    value: Option<&Text>,
    key: &str,
    words: &[(&str, T)],
    problems: &mut ErrorCollector<'_>,
) -> T {
    let Some(value) = value else {
        return T::default();
    };
    let given = value.get_ref();
    if let Some((_, meaning)) = words.iter().find(|(word, _)| word == given) {
        return *meaning;
    }
    let names: Vec<&str> = words.iter().map(|(word, _)| *word).collect();
    let hint = did_you_mean(given, names.iter().copied());
    problems.report(
        &value.span(),
        format!(
            "`{key}` cannot be {given:?}; give one of {}{hint}",
            names.join(", ")
        ),
    );
    T::default()
}

/// Parses a unicast MAC. Returns `None` if it is omitted or invalid.
pub(super) fn mac(value: Option<&Text>, problems: &mut ErrorCollector<'_>) -> Option<Mac> {
    let value = value?;
    let given = value.get_ref();
    match given.parse::<Mac>() {
        Ok(mac) => check_unicast(mac, &value.span(), problems).then_some(mac),
        Err(error) => {
            problems.report(&value.span(), format!("{given:?} is {error}"));
            None
        }
    }
}

/// Returns whether `mac` is a unicast MAC, and reports an error if not.
pub(super) fn check_unicast(
    mac: Mac,
    at: &Range<usize>,
    problems: &mut ErrorCollector<'_>,
) -> bool {
    if !mac.is_unicast() {
        let message = format!(
            "{mac} is not a unicast MAC; use a non-zero MAC with an even first octet, like 02:..."
        );
        problems.report(at, message);
    }
    mac.is_unicast()
}

/// Parses a node's underlay address, which must be unicast.
pub(super) fn underlay_address(
    text: &str,
    at: &Range<usize>,
    problems: &mut ErrorCollector<'_>,
) -> Option<IpAddr> {
    let message = match text.parse::<IpAddr>() {
        // IPv4 link-local addresses are unusual between nodes, but they work. IPv6 ones would need
        // a scope ID on every use.
        Ok(address) => match special_use(IpNet::from(address)) {
            None => return Some(address),
            Some("link-local") if address.is_ipv4() => return Some(address),
            Some(kind) => format!(
                "{address} is {kind}; give the unicast address of a node's underlay interface"
            ),
        },
        Err(_) => format!("{text:?} is not an IP address; write it like 192.0.2.1"),
    };
    problems.report(at, message);
    None
}

/// Parses an IP address with an optional non-zero port, which defaults to `default_port`.
pub(super) fn parse_socket_addr(text: &str, default_port: u16) -> Option<SocketAddr> {
    let address = text
        .parse::<IpAddr>()
        .map(|it| SocketAddr::new(it, default_port));
    let address = address.or_else(|_| text.parse()).ok()?;
    (address.port() != 0).then_some(address)
}

/// Parses the `udp_checksum6` key. Returns whether to compute the outer UDP checksum, or `None` if
/// the key is omitted.
pub(super) fn udp_checksum6(
    value: Option<&Text>,
    problems: &mut ErrorCollector<'_>,
) -> Option<bool> {
    let choices = [("zero", false), ("compute", true)];
    value.map(|value| choice(Some(value), "udp_checksum6", &choices, problems))
}

/// Parses the `dscp` key. Returns the DSCP value for the outer header of tunnel packets, or `None`
/// if the DSCP is to be copied from the inner packet.
pub(super) fn dscp(value: Option<&Text>, problems: &mut ErrorCollector<'_>) -> Option<u8> {
    let Some(value) = value else {
        return Some(0);
    };
    let given = value.get_ref();
    match given.as_str() {
        "copy" => return None,
        "clear" => return Some(0),
        _ => {}
    }
    match given.parse::<u8>() {
        Ok(dscp) if dscp < 64 => Some(dscp),
        _ => {
            let message = format!(
                "`dscp` cannot be {given:?}; give one of copy, clear, or a number from \"0\" to \"63\""
            );
            problems.report(&value.span(), message);
            Some(0)
        }
    }
}

/// Validates an interface name by the kernel's rules (`dev_valid_name` in net/core/dev.c;
/// `IFNAMSIZ` is 16 including the NUL). Also rejects control characters, which no tool displays.
pub(super) fn check_interface_name(
    name: &str,
    at: &Range<usize>,
    problems: &mut ErrorCollector<'_>,
) {
    let bad = |c: char| c == '/' || c == ':' || c.is_whitespace() || c.is_control();
    if name.is_empty() || name.len() > 15 || name == "." || name == ".." || name.contains(bad) {
        let message = format!(
            "{name:?} is not an interface name: use 1 to 15 bytes without `/`, `:` or white \
             space; `ip link` lists yours"
        );
        problems.report(at, message);
    }
}

/// Returns whether `name` is a valid name for a network, pod or address pool, and reports an error
/// if it is not. A valid name is printable in tables and labels.
pub(super) fn check_name(name: &str, at: &Range<usize>, problems: &mut ErrorCollector<'_>) -> bool {
    let bad = |c: char| c.is_whitespace() || c.is_control();
    let valid = !name.is_empty() && name.len() <= 253 && !name.contains(bad);
    if !valid {
        problems.report(
            at,
            format!("{name:?} is not a valid name: use 1 to 253 bytes without white space"),
        );
    }
    valid
}

/// Returns whether `name` is a valid node name: lower-case labels (RFC 1123 section 2.1), as in
/// Kubernetes. The limit is 63 bytes, so that the name fits in a path.
pub fn is_node_name(name: &str) -> bool {
    let plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let label = |label: &str| {
        label.bytes().all(|byte| plain(byte) || byte == b'-')
            && label.bytes().next().is_some_and(plain)
            && label.bytes().last().is_some_and(plain)
    };
    name.len() <= 63 && name.split('.').all(label)
}

/// Returns whether `name` is a valid node name, and reports an error if not.
pub(super) fn check_node_name(
    name: &str,
    at: &Range<usize>,
    problems: &mut ErrorCollector<'_>,
) -> bool {
    let valid = is_node_name(name);
    if !valid {
        let message = format!(
            "{name:?} is not a node name: use 1 to 63 lower-case letters, digits and hyphens, in \
             dot-separated labels that begin and end with a letter or digit (RFC 1123), like \
             node-a"
        );
        problems.report(at, message);
    }
    valid
}

/// Detects duplicate values, and remembers where each first occurred.
pub(super) struct UniqueValues<K>(HashMap<K, ValueOrigin>);

impl<K> Default for UniqueValues<K> {
    fn default() -> Self {
        Self(HashMap::new())
    }
}

impl<K: Eq + std::hash::Hash> UniqueValues<K> {
    /// Records `key` and its origin for duplicate detection. The key comes from a configuration
    /// entry that has already been validated.
    pub(super) fn insert_validated(&mut self, key: K, origin: ValueOrigin) {
        self.0.insert(key, origin);
    }

    /// Adds `key` to the values seen so far, and returns whether it is new. If `key` is a
    /// duplicate, reports an error at the span `at`. `what` is the text that names the duplicate in
    /// the error message.
    pub(super) fn insert_or_report(
        &mut self,
        key: K,
        what: &dyn Display,
        at: &Range<usize>,
        problems: &mut ErrorCollector<'_>,
    ) -> bool {
        let origin = problems.origin_of(at);
        match self.0.entry(key) {
            Entry::Vacant(entry) => {
                entry.insert(origin);
                true
            }
            Entry::Occupied(entry) => {
                let before = problems.describe(*entry.get());
                let message =
                    format!("{what} is already used {before}; change or remove one of the two");
                problems.report(at, message);
                false
            }
        }
    }
}

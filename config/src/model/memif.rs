//! The `[memif]` table, and the list with which a pod requests memif.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use crate::Mac;

/// The settings of memif, the shared-memory interface between pods and the workers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemifConfig {
    /// Whether the agent serves memif.
    pub enabled: bool,
    /// The namespaces whose Kubernetes pods may request memif. `*` matches all.
    pub namespaces: Vec<String>,
    /// The shared memory that all clients together may have the agent map, in MiB.
    pub memory_mb: u64,
}

impl MemifConfig {
    /// Returns whether the pods of a namespace may request memif.
    pub fn allows(&self, namespace: &str) -> bool {
        self.enabled && (self.namespaces.iter()).any(|it| it == "*" || it == namespace)
    }

    /// Returns the node's memory budget in bytes, or `None` if memif is off.
    pub fn budget(&self) -> Option<u64> {
        self.enabled.then_some(self.memory_mb << 20)
    }
}

/// The traffic that a pod receives on memif, written like `tcp:4444-4450,udp:2152,esp,granted`.
///
/// The ranges are sorted and merged, so that another spelling does not disconnect the client.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemifPorts {
    /// The TCP ports.
    pub tcp: Vec<RangeInclusive<u16>>,
    /// The UDP ports.
    pub udp: Vec<RangeInclusive<u16>>,
    /// The SCTP ports.
    pub sctp: Vec<RangeInclusive<u16>>,
    /// The numbers of IP protocols without ports. [`Self::ICMP`] stands for ICMPv6 too.
    pub protocols: BTreeSet<u8>,
    /// Whether all traffic to the prefixes of the pod's source grants is included.
    pub granted: bool,
    /// The client's MAC, if it is not that of the pod's interface.
    pub mac: Option<Mac>,
}

const MAX_ITEMS: usize = 32;
const MAX_TEXT_BYTES: usize = 1000;
const PROTOCOL_NAMES: [(&str, u8); 3] = [("icmp", MemifPorts::ICMP), ("gre", 47), ("esp", 50)];
/// IPv6's extension headers that are skipped, and the protocols that other items select.
const RESERVED_PROTOCOLS: [u8; 7] = [0, 44, 60, 6, 17, 58, 132];

/// The reason why a text is not a valid [`MemifPorts`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MemifPortsError {
    /// The list exceeds a limit.
    #[error("the list has more than {MAX_ITEMS} items or {MAX_TEXT_BYTES} bytes")]
    TooLong,
    /// An item is malformed. Holds its first characters.
    #[error(
        "{0:?} is not tcp:, udp: or sctp: with a port or an ascending range in 1-65535, icmp, gre, \
         esp, proto: with another protocol's number, granted, or the only mac: with a unicast MAC"
    )]
    Item(String),
}

impl MemifPortsError {
    /// The advice for any of these errors.
    pub const FIX: &str = "write the ports like \"tcp:4444-4450,udp:2152\"";
}

impl MemifPorts {
    /// ICMP's protocol number.
    pub const ICMP: u8 = 1;

    /// Adds a lowercase item. Returns `None` if it is malformed.
    fn add(&mut self, item: &str) -> Option<()> {
        match item.split_once(':') {
            Some(("tcp", range)) => self.tcp.push(parse_range(range)?),
            Some(("udp", range)) => self.udp.push(parse_range(range)?),
            Some(("sctp", range)) => self.sctp.push(parse_range(range)?),
            Some(("mac", mac)) if self.mac.is_none() => {
                self.mac = Some(mac.parse::<Mac>().ok().filter(|it| it.is_unicast())?);
            }
            None if item == "granted" => self.granted = true,
            _ => self.protocols.extend([parse_protocol(item)?]),
        }
        Some(())
    }
}

impl FromStr for MemifPorts {
    type Err = MemifPortsError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.len() > MAX_TEXT_BYTES || text.split(',').count() > MAX_ITEMS {
            return Err(MemifPortsError::TooLong);
        }
        let mut ports = Self::default();
        for item in text.split(',').map(str::trim) {
            let added = ports.add(&item.to_ascii_lowercase());
            added.ok_or_else(|| MemifPortsError::Item(item.chars().take(40).collect()))?;
        }
        for ranges in [&mut ports.tcp, &mut ports.udp, &mut ports.sctp] {
            merge(ranges);
        }
        Ok(ports)
    }
}

fn parse_protocol(item: &str) -> Option<u8> {
    match item.strip_prefix("proto:") {
        Some(number) => (number.parse().ok()).filter(|it| !RESERVED_PROTOCOLS.contains(it)),
        None => Some(PROTOCOL_NAMES.iter().find(|it| it.0 == item)?.1),
    }
}

fn parse_range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let (first, last): (u16, u16) = (first.parse().ok()?, last.parse().ok()?);
    (1..=last).contains(&first).then_some(first..=last)
}

/// Sorts the ranges, and joins those that overlap or touch.
fn merge(ranges: &mut Vec<RangeInclusive<u16>>) {
    ranges.sort_by_key(|it| *it.start());
    ranges.dedup_by(|next, kept| {
        let touches = *next.start() <= kept.end().saturating_add(1);
        if touches {
            *kept = *kept.start()..=*kept.end().max(next.end());
        }
        touches
    });
}

impl fmt::Display for MemifPorts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut items = Vec::new();
        for (protocol, ranges) in [("tcp", &self.tcp), ("udp", &self.udp), ("sctp", &self.sctp)] {
            items.extend(ranges.iter().map(|it| match (it.start(), it.end()) {
                (first, last) if first == last => format!("{protocol}:{first}"),
                (first, last) => format!("{protocol}:{first}-{last}"),
            }));
        }
        items.extend(self.protocols.iter().map(|number| {
            let named = PROTOCOL_NAMES.iter().find(|it| it.1 == *number);
            named.map_or_else(|| format!("proto:{number}"), |it| it.0.to_owned())
        }));
        items.extend(self.granted.then(|| "granted".to_owned()));
        items.extend(self.mac.map(|it| format!("mac:{it}")));
        f.write_str(&items.join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_sorted_and_merged() {
        for (text, canonical) in [
            ("tcp:4444-4450,udp:2152", "tcp:4444-4450,udp:2152"),
            (" UDP:7 , tcp:9,tcp:7-7\n", "tcp:7,tcp:9,udp:7"),
            ("udp:21,udp:10-20,udp:12-13", "udp:10-21"),
            ("tcp:65535,tcp:1-65535", "tcp:1-65535"),
            ("mac:02:FE:00:00:00:01,udp:7", "udp:7,mac:02:fe:00:00:00:01"),
            (
                "granted,proto:115,ESP,proto:47,sctp:8,sctp:7,icmp,esp",
                "sctp:7-8,icmp,gre,esp,proto:115,granted",
            ),
        ] {
            let ports: MemifPorts = text.parse().expect(text);
            assert_eq!(ports.to_string(), canonical);
            assert_eq!(canonical.parse(), Ok(ports));
        }
    }

    #[test]
    fn a_malformed_item_is_named() {
        for item in [
            "",
            "80",
            "tcp:",
            "sctp",
            "esp:80",
            "proto:17",
            "proto:256",
            "mac:01:00:5e:00:00:01",
            "udp:0",
            "udp:65536",
            "udp:9-8",
            "udp:1-",
            "udp:1-2-3",
        ] {
            let parsed = format!("tcp:1,{item}").parse::<MemifPorts>();
            assert_eq!(parsed, Err(MemifPortsError::Item(item.to_owned())));
        }
    }

    #[test]
    fn the_list_is_limited() {
        let longest = ["udp:10000-20000"; MAX_ITEMS].join(", ");
        assert!(longest.parse::<MemifPorts>().is_ok());
        for more in [",tcp:1", &" ".repeat(MAX_TEXT_BYTES)] {
            let parsed = format!("{longest}{more}").parse::<MemifPorts>();
            assert_eq!(parsed, Err(MemifPortsError::TooLong));
        }
    }
}

//! The `[memif]` table, and the port ranges with which a pod requests memif.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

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

/// The ports whose traffic a pod receives on memif, written like `tcp:4444-4450,udp:2152`.
///
/// The ranges are sorted and merged, so that another spelling does not disconnect the client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemifPorts {
    /// The TCP ports.
    pub tcp: Vec<RangeInclusive<u16>>,
    /// The UDP ports.
    pub udp: Vec<RangeInclusive<u16>>,
}

const MAX_RANGES: usize = 32;
const MAX_TEXT_BYTES: usize = 1000;

/// The reason why a text is not a valid [`MemifPorts`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MemifPortsError {
    /// The list exceeds a limit.
    #[error("the list has more than {MAX_RANGES} port ranges or {MAX_TEXT_BYTES} bytes")]
    TooLong,
    /// An item is malformed. Holds its first characters.
    #[error("{0:?} is not \"tcp:\" or \"udp:\" with a port or an ascending range in 1-65535")]
    Item(String),
}

impl MemifPortsError {
    /// The advice for any of these errors.
    pub const FIX: &str = "write the ports like \"tcp:4444-4450,udp:2152\"";
}

impl FromStr for MemifPorts {
    type Err = MemifPortsError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.len() > MAX_TEXT_BYTES || text.split(',').count() > MAX_RANGES {
            return Err(MemifPortsError::TooLong);
        }
        let (mut tcp, mut udp) = (Vec::new(), Vec::new());
        for item in text.split(',').map(str::trim) {
            let (protocol, range) = item.split_once(':').unwrap_or_default();
            match (protocol, parse_range(range)) {
                ("tcp" | "TCP", Some(range)) => tcp.push(range),
                ("udp" | "UDP", Some(range)) => udp.push(range),
                _ => return Err(MemifPortsError::Item(item.chars().take(40).collect())),
            }
        }
        Ok(Self {
            tcp: merged(tcp),
            udp: merged(udp),
        })
    }
}

fn parse_range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let (first, last): (u16, u16) = (first.parse().ok()?, last.parse().ok()?);
    (1..=last).contains(&first).then_some(first..=last)
}

/// Sorts the ranges, and joins those that overlap or touch.
fn merged(mut ranges: Vec<RangeInclusive<u16>>) -> Vec<RangeInclusive<u16>> {
    ranges.sort_by_key(|it| *it.start());
    ranges.dedup_by(|next, kept| {
        let touches = *next.start() <= kept.end().saturating_add(1);
        if touches {
            *kept = *kept.start()..=*kept.end().max(next.end());
        }
        touches
    });
    ranges
}

impl fmt::Display for MemifPorts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut separator = "";
        for (protocol, ranges) in [("tcp", &self.tcp), ("udp", &self.udp)] {
            for range in ranges {
                write!(f, "{separator}{protocol}:{}", range.start())?;
                if range.start() != range.end() {
                    write!(f, "-{}", range.end())?;
                }
                separator = ",";
            }
        }
        Ok(())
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
            "sctp:80",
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
        let longest = ["udp:10000-20000"; MAX_RANGES].join(", ");
        assert!(longest.parse::<MemifPorts>().is_ok());
        for more in [",tcp:1", &" ".repeat(MAX_TEXT_BYTES)] {
            let parsed = format!("{longest}{more}").parse::<MemifPorts>();
            assert_eq!(parsed, Err(MemifPortsError::TooLong));
        }
    }
}

//! Keeps a pod's kernel from picking the client's ports as source ports, whose replies it would
//! miss. All of this runs on a thread in the pod's network namespace.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;

use rustix::fs::{Mode, OFlags, openat};

use super::endpoint::MemifEndpoint;
use crate::sys;

const RESERVED: &str = "sys/net/ipv4/ip_local_reserved_ports";
const EPHEMERAL: &str = "sys/net/ipv4/ip_local_port_range";
/// The ephemeral ports that the pod's sockets keep in any case.
const MIN_EPHEMERAL_PORTS: usize = 1024;

/// The ports that this agent has reserved. Those that it found reserved may be the pod's own.
pub(super) struct ReservedPorts(BTreeSet<u16>);

impl ReservedPorts {
    pub(super) fn reserve(pod: &MemifEndpoint) -> io::Result<Self> {
        let before = read(RESERVED)?;
        let free = &read(EPHEMERAL)? - &before;
        let ranges = pod.tcp.iter().chain(&pod.udp).chain(&pod.sctp);
        let wanted: BTreeSet<_> = ranges.cloned().flatten().collect();
        if !(MIN_EPHEMERAL_PORTS..free.len()).contains(&free.difference(&wanted).count()) {
            return Ok(Self(BTreeSet::new()));
        }
        write_reserved(&before | &wanted)?;
        Ok(Self(&wanted - &before))
    }

    pub(super) fn release(&self) -> io::Result<()> {
        if self.0.is_empty() {
            return Ok(());
        }
        write_reserved(&read(RESERVED)? - &self.0)
    }
}

fn read(sysctl: &str) -> io::Result<BTreeSet<u16>> {
    // The kernel returns a sysctl's value only to the first read.
    let mut text = vec![0; 65_536];
    let len = File::open(Path::new("/proc").join(sysctl))?.read(&mut text)?;
    let text = String::from_utf8_lossy(&text[..len]);
    let ranges = text.trim().split(',').filter_map(|range| {
        let (first, last) = range.split_once(['-', '\t']).unwrap_or((range, range));
        Some(first.parse::<u16>().ok()?..=last.parse().ok()?)
    });
    Ok(ranges.flatten().collect())
}

fn write_reserved(ports: BTreeSet<u16>) -> io::Result<()> {
    let ports: Vec<_> = ports.into_iter().collect();
    let ranges = ports.chunk_by(|a, b| a + 1 == *b);
    let ranges: Vec<_> = ranges
        .map(|it| format!("{}-{}", it[0], it[it.len() - 1]))
        .collect();
    // A container's /proc/sys is read-only, and a mount of the host's shows the host's namespace.
    let proc = sys::mount_detached(c"proc").or_else(|_| File::open("/proc").map(Into::into))?;
    let file = openat(
        &proc,
        RESERVED,
        OFlags::WRONLY | OFlags::CLOEXEC,
        Mode::empty(),
    )?;
    File::from(file).write_all((ranges.join(",") + "\n").as_bytes())
}

//! Checks the kernel's conntrack and neighbour tables, which cause packet loss when full.

use std::fs;

use viaduct_api::problem::Problem;

use crate::process::procfs::sum_column;
use crate::report::ConntrackUsage;

/// The usage of the conntrack table, in percent, at which a problem is reported.
const WARN_PERCENT: u64 = 80;

/// The kernel's neighbour tables and their address families.
const NEIGHBOURS: [(&str, &str); 2] = [("arp", "ipv4"), ("ndisc", "ipv6")];

/// The number of times each neighbour table has overflowed so far.
pub(super) struct NeighbourOverflows([Option<u64>; 2]);

impl NeighbourOverflows {
    pub(super) fn read() -> Self {
        Self(NEIGHBOURS.map(|(table, _)| {
            // The counters cover all network namespaces (`neigh_stat_seq_show` in
            // net/core/neighbour.c).
            let statistics = fs::read_to_string(format!("/proc/net/stat/{table}_cache"));
            sum_column(&statistics.ok()?, "table_fulls")
        }))
    }
}

/// Reports a nearly full conntrack table, and each neighbour table that has overflowed since the
/// counts in `before` were read.
pub(super) fn findings(before: &NeighbourOverflows) -> Vec<Problem> {
    let now = NeighbourOverflows::read();
    let full = NEIGHBOURS.into_iter().zip(before.0.into_iter().zip(now.0));
    let full = full.filter(|(_, (before, now))| now > before);
    let full = full.map(|((_, family), _)| Problem {
        subject: "kernel".to_owned(),
        text: format!(
            "the kernel's neighbour table is full ({family}): packets to new neighbours are lost"
        ),
        fix: Some(format!("raise net.{family}.neigh.default.gc_thresh3")),
        ..Problem::default()
    });
    conntrack_finding().into_iter().chain(full).collect()
}

fn conntrack_finding() -> Option<Problem> {
    // The status reports a full table.
    let usage = ConntrackUsage::read().filter(|it| !it.is_full())?;
    let ConntrackUsage { count, max } = usage;
    (count * 100 >= max * WARN_PERCENT).then(|| Problem {
        subject: "kernel".to_owned(),
        text: format!(
            "the conntrack table has {count} of {max} entries: new connections are dropped when \
             it is full"
        ),
        fix: Some(usage.fix()),
        ..Problem::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_neighbour_statistics() {
        let text = "entries  allocs   destroys hash_grows lookups  hits     res_failed rcv_probes_mcast rcv_probes_ucast periodic_gc_runs forced_gc_runs unresolved_discards table_fulls\n\
            0000000c 00000000 00000000 00000000 0 0 0 0 0 0 0 0 00000003\n\
            0000000c 00000000 00000000 00000000 0 0 0 0 0 0 0 0 00000010\n";
        assert_eq!(sum_column(text, "table_fulls"), Some(19));
        assert_eq!(sum_column("other\n1\n", "table_fulls"), None);
        assert_eq!(sum_column("", "table_fulls"), None);
    }
}

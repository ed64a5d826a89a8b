//! Reports how full the kernel's conntrack table is, and how many packets conntrack has dropped.
//! Both figures cover the whole network namespace.

use std::fs;

use super::ReportView;
use crate::problem::{NodeProblem, Subject};
use crate::process::procfs::sum_column;

/// The usage, in percent, at or above which the conntrack table counts as full. It is below 100
/// because the kernel evicts entries, which keeps a full table just below its limit.
const FULL_PERCENT: u64 = 98;

/// The number of conntrack entries, and their limit.
#[derive(Clone, Copy)]
pub(crate) struct ConntrackUsage {
    pub(crate) count: u64,
    pub(crate) max: u64,
}

impl ConntrackUsage {
    /// Reads the usage of the conntrack table. Returns `None` if conntrack is not loaded, or has no
    /// limit.
    pub(crate) fn read() -> Option<Self> {
        let number = |name: &str| -> Option<u64> {
            let text = fs::read_to_string(format!("/proc/sys/net/netfilter/nf_conntrack_{name}"));
            text.ok()?.trim().parse().ok()
        };
        let (count, max) = (number("count")?, number("max")?);
        (max > 0).then_some(Self { count, max })
    }

    pub(crate) const fn is_full(self) -> bool {
        self.count * 100 >= self.max * FULL_PERCENT
    }

    /// Returns a shell command that doubles the conntrack table's limit.
    pub(crate) fn fix(self) -> String {
        format!("sysctl -w net.netfilter.nf_conntrack_max={}", self.max * 2)
    }
}

/// Returns a problem for each pod IP whose new flows the conntrack quota drops.
pub(super) fn quota_problems(view: &ReportView<'_>) -> Vec<NodeProblem> {
    let denied = view
        .agent
        .kernel_fallback
        .iter()
        .flat_map(|it| &it.over_quota);
    let problems = denied.map(|address| {
        let local = (view.agent.interfaces.iter()).find(|it| it.has_source(*address));
        let pod = local.map_or("on another node", |it| &it.name);
        let text = format!(
            "the conntrack table is nearly full, and the pod {pod} ({address}) is above its share, \
             alone or with its namespace or its server: new connections are dropped"
        );
        NodeProblem::minor(
            Subject::Kernel,
            text,
            ConntrackUsage::read().map(ConntrackUsage::fix),
        )
        .with_key(format!("conntrack-quota {address}"))
    });
    problems.collect()
}

/// The name and description of the drop reason for conntrack failures.
pub(super) const CONNTRACK: (&str, &str) = (
    "conntrack",
    "The kernel could not track a new connection: the conntrack table was full \
     (nf_conntrack_max), or NAT had no free source port.",
);

/// Returns the number of packets that conntrack has dropped, or 0 without
/// `CONFIG_NF_CONNTRACK_PROCFS`.
pub(super) fn dropped() -> u64 {
    let text = fs::read_to_string("/proc/net/stat/nf_conntrack");
    sum_column(&text.unwrap_or_default(), "drop").unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sums_the_drops_of_all_cpus() {
        let text =
            "entries  drop early_drop\n00000009  0000000a 00000001\n00000009  00000010 00000001\n";
        assert_eq!(sum_column(text, "drop"), Some(26));
        assert_eq!(sum_column("entries\n00000009\n", "drop"), None);
        assert_eq!(sum_column("", "drop"), None);
    }
}

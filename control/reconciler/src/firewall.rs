//! Keeps Viaduct's nftables table in sync, and scans the host's other tables. Both run in the
//! background and their results arrive as events, so the agent never blocks on them.
//!
//! A pod's kernel routes and forwarding do wait for the table: they are set up only once its
//! anti-spoofing rules are installed ([`Firewall::pod_rules`]). A deleted pod loses its routes
//! before its rules.

use std::time::Instant;

use viaduct_nftables::{
    LiveSets, ReconcileUrgency, Table, TableEvent, TableWriter, WRITE_WAIT_TIMEOUT,
};

use crate::host_firewall::{FirewallProbes, ForwardRule, HostScan, ScanResult};
use crate::rules_first::PodRules;
use crate::ruleset::antispoof;

/// The result of a background write or scan, or an nftables notification from the kernel.
pub(crate) enum FirewallEvent {
    Table(TableEvent),
    Scanned(ScanResult),
    ForwardRule,
}

/// Writes Viaduct's nftables table, and scans the host's other firewall rules.
#[derive(Debug)]
pub(crate) struct Firewall {
    pub(crate) table: TableWriter,
    pub(crate) forward_rule: ForwardRule,
    scan: HostScan,
}

impl Firewall {
    pub(crate) fn new(live: LiveSets) -> Self {
        Self {
            table: TableWriter::open(live),
            forward_rule: ForwardRule::new(),
            scan: HostScan::new(),
        }
    }

    /// Waits for the next event about Viaduct's nftables table, or for the result of a scan of the
    /// host's firewall. Cancel-safe.
    pub(crate) async fn next(&mut self) -> FirewallEvent {
        tokio::select! {
            biased;
            event = self.table.next() => FirewallEvent::Table(event),
            Some(result) = self.scan.next() => FirewallEvent::Scanned(result),
            Some(()) = self.forward_rule.changed() => FirewallEvent::ForwardRule,
        }
    }

    /// Handles a firewall event. Returns how soon the agent must sync the kernel's state with the
    /// desired state, or `None` if no sync is needed.
    pub(crate) fn handle_event(&mut self, event: FirewallEvent) -> Option<ReconcileUrgency> {
        match event {
            FirewallEvent::Table(event) => {
                let is_transaction = event.is_transaction();
                let soon = self.table.handle_event(event);
                // The writer returns `None` for its own transactions.
                if is_transaction && soon.is_some() {
                    self.scan.on_ruleset_change();
                    self.forward_rule.request();
                }
                soon
            }
            FirewallEvent::Scanned(result) => {
                self.scan.record_result(result);
                Some(ReconcileUrgency::Now)
            }
            FirewallEvent::ForwardRule => {
                self.scan.request();
                Some(ReconcileUrgency::Now)
            }
        }
    }

    /// Schedules a new scan of the host's firewall, because iptables-legacy sends no notifications.
    pub(crate) fn request_resync(&mut self) {
        self.scan.request();
        self.forward_rule.request();
    }

    /// Sets the desired nftables table. Starts writing the table if a write is due, and starts
    /// scanning the host's firewall if a scan is due.
    pub(crate) fn set_desired(&mut self, table: Table, probes: FirewallProbes, now: Instant) {
        self.table.set_desired(table, now);
        self.scan.start_if_due(probes, now);
    }

    /// Returns whether the anti-spoofing rules for a pod interface are installed.
    pub(crate) fn pod_rules(&self, interface: &str) -> PodRules {
        let installed = self.table.installed();
        if installed.is_some_and(|it| antispoof::covers(it, interface)) {
            PodRules::Installed
        } else if self.table.has_failed() {
            PodRules::WriteFailed
        } else {
            PodRules::Pending
        }
    }

    /// Returns a message that explains why the node is not ready, if writing or updating the
    /// nftables table has taken too long.
    pub(crate) fn overdue(&mut self, now: Instant) -> Option<String> {
        let has_table = self.table.installed().is_some();
        self.table.check_overdue(now).then(|| {
            let delay = if has_table {
                "updates of the nftables table are stuck: the last one has not finished"
            } else {
                "the nftables table has not been written"
            };
            let delay = || format!("{delay}, so current Services and policies are not applied");
            self.failure_text().unwrap_or_else(delay)
        })
    }

    fn failure_text(&self) -> Option<String> {
        self.table.write_error().map(|error| {
            format!(
                "cannot write the nftables table: {error}; the kernel fallback does not drop \
                 spoofed packets, connections that use kernel NAT (Services, host ports) may \
                 break, and new network policies are not enforced"
            )
        })
    }

    /// Returns messages about failures to maintain Viaduct's nftables table, and about host
    /// firewall rules that block traffic.
    pub(crate) fn problems(&self) -> Vec<String> {
        // Without a table there is nothing to repair.
        let unmonitored = self.table.read_error().filter(|_| !self.table.has_failed());
        let unmonitored = unmonitored.map(|error| {
            format!(
                "cannot monitor the nftables table: {error}; changes by other programs are not \
                 repaired"
            )
        });
        self.failure_text()
            .into_iter()
            .chain(unmonitored)
            .chain(self.scan.findings.problems.iter().cloned())
            .collect()
    }

    /// Returns the informational messages from the last scan of the host's firewall.
    pub(crate) fn notes(&self) -> impl Iterator<Item = String> {
        let error = self.forward_rule.error();
        let error = error.map(|it| format!("cannot update the host's FORWARD chain: {it}"));
        self.scan.findings.notes.iter().cloned().chain(error)
    }

    /// Returns the next deadline for timer-driven work.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        let all = [self.table.next_due(), self.scan.next_due()];
        all.into_iter().flatten().min()
    }

    /// Waits up to ten seconds until Viaduct's nftables table is installed, or until the attempt to
    /// write the table fails.
    pub(crate) async fn wait_until_settled(&mut self) {
        let until = Instant::now() + WRITE_WAIT_TIMEOUT;
        while !self.table.is_settled() && Instant::now() < until {
            self.table.write(Instant::now());
            let wake = self.table.retry_at().map_or(until, |at| at.min(until));
            if let Ok(event) = tokio::time::timeout_at(wake.into(), self.next()).await {
                self.handle_event(event);
            }
        }
    }
}

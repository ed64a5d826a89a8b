//! Lists the host's firewall rules in a background task, at a limited rate.

use std::time::{Duration, Instant};

use tokio::sync::mpsc;

use super::commands::{CommandError, iptables_legacy_rules, nft_ruleset};
use super::{FirewallFindings, FirewallProbes, RuleListings, evaluate};
use crate::interval::periodic;

/// The minimum interval between scans of the host's firewall.
const SCAN_INTERVAL: Duration = Duration::from_secs(10);
/// The minimum pause after a scan of the host's firewall, as a multiple of the time that the scan
/// took.
const SCAN_PAUSE_FACTOR: u32 = 20;

/// The outcome of one scan of the host's firewall.
#[derive(Debug)]
pub(crate) struct ScanResult {
    findings: FirewallFindings,
    /// Why `nft` did not list the nftables rules, or `None` if it did.
    nft_error: Option<CommandError>,
}

/// Schedules scans of the host's firewall, and holds the latest findings.
#[derive(Debug)]
pub(crate) struct HostScan {
    requested: bool,
    /// Whether another program has changed the nftables ruleset since the last scan started.
    ruleset_changed: bool,
    /// How `nft` crashed in the last scan, if it did. It would crash again on the same ruleset,
    /// and each crash may leave a core dump, so scans skip it until the ruleset changes.
    nft_crash: Option<CommandError>,
    /// When the scan in progress started.
    started_at: Option<Instant>,
    /// The earliest start of the next scan.
    next_scan: Option<Instant>,
    pub(crate) findings: FirewallFindings,
    done: (
        mpsc::UnboundedSender<ScanResult>,
        mpsc::UnboundedReceiver<ScanResult>,
    ),
}

impl HostScan {
    pub(crate) fn new() -> Self {
        Self {
            requested: true,
            ruleset_changed: false,
            nft_crash: None,
            started_at: None,
            next_scan: None,
            findings: FirewallFindings::default(),
            done: mpsc::unbounded_channel(),
        }
    }

    /// Requests another scan of the host's firewall, because its rules might have changed.
    pub(crate) const fn request(&mut self) {
        self.requested = true;
    }

    /// Requests another scan because another program has changed the nftables ruleset.
    pub(crate) const fn on_ruleset_change(&mut self) {
        self.ruleset_changed = true;
        self.request();
    }

    pub(crate) fn start_if_due(&mut self, probes: FirewallProbes, now: Instant) {
        // A busy host has large tables, so do not list them on every change.
        let too_soon = self.next_scan.is_some_and(|at| now < at);
        if !self.requested || self.started_at.is_some() || too_soon {
            return;
        }
        self.requested = false;
        self.started_at = Some(now);
        let ruleset_changed = std::mem::take(&mut self.ruleset_changed);
        let nft_crash = self.nft_crash.take().filter(|_| !ruleset_changed);
        let done = self.done.0.clone();
        tokio::spawn(async move {
            // The agent may have shut down.
            let _ = done.send(scan_host(probes, nft_crash).await);
        });
    }

    /// Waits for a scan to finish. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Option<ScanResult> {
        self.done.1.recv().await
    }

    /// Records the result of a scan.
    pub(crate) fn record_result(&mut self, result: ScanResult) {
        let now = Instant::now();
        let took = self
            .started_at
            .take()
            .map_or(Duration::ZERO, |begun| now - begun);
        self.next_scan = Some(now + periodic(SCAN_INTERVAL).max(took * SCAN_PAUSE_FACTOR));
        self.findings = result.findings;
        let note = result.nft_error.as_ref().map(nft_error_text);
        self.findings.notes.extend(note);
        self.nft_crash = (result.nft_error).filter(|it| matches!(it, CommandError::Killed(_)));
    }

    /// Returns the earliest time at which a requested scan is allowed to start.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.next_scan
            .filter(|_| self.requested && self.started_at.is_none())
    }
}

/// Scans the host's firewall once. Returns a message for each rule that breaks traffic, and one if
/// `nft` is installed but fails.
pub(crate) async fn host_problems(probes: FirewallProbes) -> Vec<String> {
    let result = scan_host(probes, None).await;
    let failure = (result.nft_error).filter(|it| !matches!(it, CommandError::Missing(_)));
    let mut problems = result.findings.problems;
    problems.extend(failure.as_ref().map(nft_error_text));
    problems
}

fn nft_error_text(error: &CommandError) -> String {
    let advice = match error {
        CommandError::Missing(_) => "; install nftables",
        CommandError::Killed(_) => "; install a newer release of nftables",
        _ => "",
    };
    format!(
        "cannot read the host's firewall rules: {error}; it is unknown whether they drop packets \
         between nodes{advice}"
    )
}

/// Lists the host's nftables and iptables-legacy rules, and evaluates `probes` against them. If
/// `nft_crash` is given, the result repeats that error and `nft` is not run.
async fn scan_host(probes: FirewallProbes, nft_crash: Option<CommandError>) -> ScanResult {
    let nft = match nft_crash {
        Some(crash) => Err(crash),
        None => nft_ruleset().await,
    };
    let nft_error = nft.as_ref().err().cloned();
    let legacy = [
        iptables_legacy_rules(true).await,
        iptables_legacy_rules(false).await,
    ];
    let mut notes = Vec::new();
    let legacy = legacy.map(|listing| {
        listing.unwrap_or_else(|error| {
            notes.push(format!(
                "cannot read the iptables-legacy rules: {error}; it is unknown whether they drop \
                 packets between nodes"
            ));
            None
        })
    });
    notes.dedup();
    let listings = RuleListings {
        nft: nft.ok(),
        legacy,
    };
    // Parsing megabytes of text would block the async runtime.
    let evaluated = tokio::task::spawn_blocking(move || evaluate(&listings, &probes)).await;
    let mut findings = evaluated.unwrap_or_else(|error| {
        notes.push(format!("cannot check the host's firewall rules: {error}"));
        FirewallFindings::default()
    });
    findings.notes.extend(notes);
    ScanResult {
        findings,
        nft_error,
    }
}

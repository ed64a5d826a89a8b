//! Lists the host's firewall rules in a background task, at a limited rate.

use std::time::{Duration, Instant};

use tokio::sync::mpsc;
use viaduct_nftables::{Nft, NftError};

use super::{FirewallFindings, FirewallProbes, RuleListings, evaluate};
use crate::interval::periodic;

/// The minimum interval between scans of the host's firewall.
const SCAN_INTERVAL: Duration = Duration::from_secs(10);
/// The minimum pause after a scan of the host's firewall, as a multiple of the time that the scan
/// took.
const SCAN_PAUSE_FACTOR: u32 = 20;

type ScanResult = Result<FirewallFindings, NftError>;

/// Schedules scans of the host's firewall, and holds the latest findings.
#[derive(Debug)]
pub(in crate::fallback) struct HostScan {
    requested: bool,
    /// When the scan in progress started.
    started_at: Option<Instant>,
    /// The earliest start of the next scan.
    next_scan: Option<Instant>,
    pub(in crate::fallback) findings: FirewallFindings,
    done: (
        mpsc::UnboundedSender<ScanResult>,
        mpsc::UnboundedReceiver<ScanResult>,
    ),
}

impl HostScan {
    pub(in crate::fallback) fn new() -> Self {
        Self {
            requested: true,
            started_at: None,
            next_scan: None,
            findings: FirewallFindings::default(),
            done: mpsc::unbounded_channel(),
        }
    }

    /// Requests another scan of the host's firewall, because its rules might have changed.
    pub(in crate::fallback) const fn request(&mut self) {
        self.requested = true;
    }

    pub(in crate::fallback) fn start_if_due(&mut self, probes: FirewallProbes, now: Instant) {
        // A busy host has large tables, so do not list them on every change.
        let too_soon = self.next_scan.is_some_and(|at| now < at);
        if !self.requested || self.started_at.is_some() || too_soon {
            return;
        }
        self.requested = false;
        self.started_at = Some(now);
        let done = self.done.0.clone();
        tokio::spawn(async move {
            // The agent may have shut down.
            let _ = done.send(scan_host(Nft::default(), probes).await);
        });
    }

    /// Waits for a scan to finish. Cancel-safe.
    pub(in crate::fallback) async fn next(&mut self) -> Option<ScanResult> {
        self.done.1.recv().await
    }

    /// Records the result of a scan.
    pub(in crate::fallback) fn record_result(&mut self, result: ScanResult) {
        let now = Instant::now();
        let took = self
            .started_at
            .take()
            .map_or(Duration::ZERO, |begun| now - begun);
        self.next_scan = Some(now + periodic(SCAN_INTERVAL).max(took * SCAN_PAUSE_FACTOR));
        match result {
            Ok(host) => self.findings = host,
            Err(error) => {
                self.findings = FirewallFindings {
                    problems: Vec::new(),
                    notes: vec![format!(
                        "cannot read the host's firewall rules: {error}; it is unknown whether \
                         they drop packets between nodes"
                    )],
                };
            }
        }
    }

    /// Returns the earliest time at which a requested scan is allowed to start.
    pub(in crate::fallback) fn next_due(&self) -> Option<Instant> {
        self.next_scan
            .filter(|_| self.requested && self.started_at.is_none())
    }
}

/// Lists the host's nftables and iptables-legacy rules, and evaluates `probes` against them.
pub(in crate::fallback) async fn scan_host(nft: Nft, probes: FirewallProbes) -> ScanResult {
    let rules = match nft.ruleset().await {
        Ok(text) => Some(text),
        Err(NftError::Missing) => None,
        Err(error) => return Err(error),
    };
    let (v4, v6) = (
        nft.iptables_legacy_rules(true).await,
        nft.iptables_legacy_rules(false).await,
    );
    let mut unseen = Vec::new();
    let mut seen = |legacy: Result<Option<String>, NftError>| {
        legacy.unwrap_or_else(|error| {
            unseen.push(format!(
                "cannot read the iptables-legacy rules: {error}; it is unknown whether they drop \
                 packets between nodes"
            ));
            None
        })
    };
    let listings = RuleListings {
        nft: rules,
        legacy: [seen(v4), seen(v6)],
    };
    // Parsing megabytes of text would block the async runtime.
    let judged = tokio::task::spawn_blocking(move || evaluate(&listings, &probes)).await;
    let mut found = judged.map_err(|error| NftError::Failed(error.to_string()))?;
    unseen.dedup();
    found.notes.extend(unseen);
    Ok(found)
}

//! Describes the period that the nodes' histories cover, and their gaps.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use viaduct_api::history::{Coverage, History};

use super::Observations;

/// The most nodes that a warning names.
const MAX_NAMES: usize = 5;
/// A history that starts this much later than another counts as incomplete.
const LATE_START_S: u64 = 3600;

fn time(seconds: u64) -> String {
    let time = Timestamp::from_second(seconds.cast_signed()).unwrap_or_default();
    time.strftime("%Y-%m-%d %H:%M").to_string()
}

fn names(nodes: &[&str]) -> String {
    match nodes.split_at_checked(MAX_NAMES) {
        Some((first, rest @ [_, ..])) => {
            format!("{} and {} more nodes", first.join(", "), rest.len())
        }
        _ => nodes.join(", "),
    }
}

impl Observations {
    /// Returns the start of the longest history, and the present.
    pub(crate) fn span(&self) -> (u64, u64) {
        let since = self.histories.values().map(|it| it.coverage.since).min();
        let now = self.histories.values().map(|it| it.now).max();
        since.zip(now).unwrap_or_default()
    }

    pub(crate) fn period(&self) -> String {
        let (since, now) = self.span();
        let nodes = match &self.histories.values().collect::<Vec<_>>()[..] {
            [] => return "no data".to_owned(),
            [only] => only.node.clone(),
            all => format!("{} nodes", all.len()),
        };
        format!("{} to {} UTC, on {nodes}", time(since), time(now))
    }

    /// Returns one sentence for each kind of gap.
    pub fn gaps(&self) -> Vec<String> {
        let mut all = self.warnings.clone();
        let mut errors = BTreeMap::<_, Vec<_>>::new();
        for (node, error) in &self.unresponsive {
            // Errors can name their pod, and so be as many as the nodes.
            let is_listed = errors.len() < MAX_NAMES || errors.contains_key(&**error);
            let error = if is_listed { error } else { "other errors" };
            errors.entry(error).or_default().push(&**node);
        }
        all.extend(
            errors
                .iter()
                .map(|(error, nodes)| format!("No data from {}: {error}", names(nodes))),
        );
        let records = self.histories.values().flat_map(|it| &it.records);
        let ends = records
            .flat_map(|it| [&it.from, &it.to])
            .filter(|it| it.pod.is_some());
        let mut gone: BTreeSet<_> = ends.filter_map(|it| it.node.as_deref()).collect();
        gone.retain(|it| !self.histories.contains_key(*it) && !self.unresponsive.contains_key(*it));
        if self.services.is_some() && !gone.is_empty() {
            all.push(format!(
                "Pods also ran on {}, whose history is missing.",
                names(&Vec::from_iter(gone))
            ));
        }
        let lost = |it: &Coverage| if it.lost_at >= it.since { it.lost } else { 0 };
        if let Some((nodes, last)) = self.affected(|it| (lost(it) > 0).then_some(it.lost_at)) {
            let total = self
                .histories
                .values()
                .map(|it| lost(&it.coverage))
                .fold(0, u64::saturating_add);
            all.push(format!(
                "About {total} flows did not fit into the history of {nodes}, the last at {last}."
            ));
        }
        if let Some((nodes, last)) =
            self.affected(|it| Some(it.outage?.1).filter(|end| *end > it.since))
        {
            all.push(format!(
                "The history of {nodes} has a gap without an agent, until {last}."
            ));
        }
        let late = self.span().0.saturating_add(LATE_START_S);
        if let Some((nodes, last)) = self.affected(|it| (it.since > late).then_some(it.since)) {
            all.push(format!(
                "The history of {nodes} starts later, as late as {last}. A reboot erases it."
            ));
        }
        if let Some((nodes, _)) = self.affected(|it| it.unsaved.then_some(0)) {
            all.push(format!(
                "The history of {nodes} cannot be persisted. The agent logs the reason."
            ));
        }
        all
    }

    /// Returns the nodes for which `gap` has a time, and the latest such time.
    fn affected(&self, gap: impl Fn(&Coverage) -> Option<u64>) -> Option<(String, String)> {
        let all = self.histories.values();
        let all = all.filter_map(|History { node, coverage, .. }| Some((&**node, gap(coverage)?)));
        let (nodes, times): (Vec<_>, Vec<_>) = all.unzip();
        Some((names(&nodes), time(times.into_iter().max()?)))
    }
}

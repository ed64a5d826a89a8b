//! Deduplicates and rate-limits Events. The caller supplies the time for scheduling, and does all
//! I/O.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use tokio::time::Instant;
use viaduct_model::ObjectRef;

use crate::status::desired::{DesiredStatus, EventProblem, EventReason};

/// The time for which a problem must persist before it becomes an Event.
pub(super) const MIN_PROBLEM_AGE: Duration = Duration::from_secs(15);
/// The maximum number of Event writes per minute.
pub(super) const MAX_WRITES_PER_MINUTE: usize = 10;
const MINUTE: Duration = Duration::from_secs(60);
/// The minimum interval between two writes of the same Event series to the API server.
const MIN_WRITE_INTERVAL: Duration = MINUTE;
/// The interval at which a persisting problem is reported again. The API server expires Events
/// after an hour.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30 * 60);
/// How long a problem must be absent before its Kubernetes Event series ends. If the problem recurs
/// after that, a new series starts.
const SERIES_TTL: Duration = Duration::from_secs(45 * 60);
/// The maximum number of series in the journal.
const MAX_SERIES: usize = 64;
/// The message of the Event for a node that becomes ready.
const READY_MESSAGE: &str = "Viaduct is forwarding pod traffic";

/// Identifies an Event series by the Event's reason and the problem's key.
pub(super) type SeriesKey = (EventReason, String);

/// The repeated occurrences of one Event.
#[derive(Clone, Debug)]
pub(super) struct JournalSeries {
    /// The name of the Event object, once it has been created.
    pub(super) name: Option<String>,
    /// The message of the first occurrence.
    pub(super) text: String,
    /// The object that the Event regards. `None` means this Node.
    pub(super) object: Option<ObjectRef>,
    /// The times of the first and the last occurrence.
    pub(super) times: [Timestamp; 2],
    /// The number of occurrences.
    pub(super) count: i32,
    /// The number of occurrences that was last written to the API server.
    written: i32,
    /// The time of the last occurrence.
    last_seen: Instant,
    /// The time of the last write.
    written_at: Option<Instant>,
}

impl JournalSeries {
    fn is_due(&self, now: Instant) -> bool {
        self.count > self.written
            && self
                .written_at
                .is_none_or(|at| now >= at + MIN_WRITE_INTERVAL)
    }
}

/// The recent Event series, and how many occurrences of each have been written to the API server.
#[derive(Debug, Default)]
pub(super) struct EventJournal {
    series: BTreeMap<SeriesKey, JournalSeries>,
    /// The current problems, each with its start time.
    active_since: BTreeMap<SeriesKey, Instant>,
    ready: bool,
    /// The times of the latest writes, for rate limiting.
    writes: VecDeque<Instant>,
}

impl EventJournal {
    /// Records occurrences of Kubernetes Events based on the node status in `desired`. One
    /// occurrence is recorded if the node has become ready, and one for each problem that has
    /// persisted long enough.
    pub(super) fn observe(&mut self, desired: &DesiredStatus, now: Instant) {
        let ready = desired.network.as_ref().map(Result::is_ok);
        if ready == Some(true) && !self.ready {
            self.record_occurrence(
                (EventReason::Ready, String::new()),
                READY_MESSAGE,
                None,
                now,
            );
        }
        self.ready = ready.unwrap_or(self.ready);
        let before = std::mem::take(&mut self.active_since);
        // More problems than the journal holds would evict each other and be rewritten endlessly.
        for problem in desired.problems.iter().take(MAX_SERIES - 1) {
            let key = problem.series_key();
            let since = before.get(&key).copied().unwrap_or(now);
            let counted = self.series.get(&key).map(|series| series.last_seen);
            let is_new = counted.is_none_or(|at| at < since || now >= at + REFRESH_INTERVAL);
            if is_new && now >= since + MIN_PROBLEM_AGE {
                self.record_occurrence(key.clone(), &problem.text, problem.object.clone(), now);
            }
            self.active_since.insert(key, since);
        }
    }

    fn record_occurrence(
        &mut self,
        key: SeriesKey,
        text: &str,
        object: Option<ObjectRef>,
        now: Instant,
    ) {
        let at = Timestamp::now();
        self.series
            .retain(|_, it| it.count > it.written || now < it.last_seen + SERIES_TTL);
        if let Some(series) = self.series.get_mut(&key) {
            series.count = series.count.saturating_add(1);
            (series.last_seen, series.times[1]) = (now, at);
            return;
        }
        if self.series.len() == MAX_SERIES {
            let oldest = self.series.iter().min_by_key(|(_, it)| it.last_seen);
            let oldest = oldest.map(|(key, _)| key.clone());
            oldest.and_then(|key| self.series.remove(&key));
        }
        let series = JournalSeries {
            name: None,
            text: text.to_owned(),
            object,
            times: [at; 2],
            count: 1,
            written: 0,
            last_seen: now,
            written_at: None,
        };
        self.series.insert(key, series);
    }

    /// Returns the Event series that has waited longest among those that are due to be written.
    /// Returns `None` if none is due or the rate limit is reached.
    pub(super) fn next_due(&self, now: Instant) -> Option<(SeriesKey, JournalSeries)> {
        let recent = self.writes.iter().filter(|at| now < **at + MINUTE).count();
        let waiting = self.series.iter().filter(|(_, it)| it.is_due(now));
        let next = waiting.min_by_key(|(_, it)| it.last_seen);
        let next = next.filter(|_| recent < MAX_WRITES_PER_MINUTE);
        next.map(|(key, series)| (key.clone(), series.clone()))
    }

    /// Records that the write of an Event series has finished. The series was either written as the
    /// Event `name`, or permanently rejected by the API server.
    pub(super) fn mark_written(
        &mut self,
        key: &SeriesKey,
        count: i32,
        name: Option<String>,
        now: Instant,
    ) {
        self.writes.push_back(now);
        if self.writes.len() > MAX_WRITES_PER_MINUTE {
            self.writes.pop_front();
        }
        if let Some(series) = self.series.get_mut(key) {
            series.name = name;
            series.written = count;
            series.written_at = Some(now);
        }
    }

    /// Records that the API server has expired the Event object of the series `key`. The next write
    /// of the series creates a new Event.
    pub(super) fn mark_expired(&mut self, key: &SeriesKey) {
        if let Some(series) = self.series.get_mut(key) {
            series.name = None;
        }
    }
}

impl EventProblem {
    fn series_key(&self) -> SeriesKey {
        (self.kind, self.key.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn problem(key: &str, text: &str) -> EventProblem {
        EventProblem {
            kind: EventReason::Problem,
            key: key.to_owned(),
            text: text.to_owned(),
            object: None,
        }
    }

    fn with_problems(problems: &[EventProblem]) -> DesiredStatus {
        DesiredStatus {
            problems: problems.to_vec(),
            ..DesiredStatus::default()
        }
    }

    /// Runs the journal for `seconds` simulated seconds, in steps of one second. Returns the text
    /// and count of each Event that was written during that time.
    fn advance(
        journal: &mut EventJournal,
        now: &mut Instant,
        seconds: u32,
        desired: impl Fn(u32) -> DesiredStatus,
    ) -> Vec<(String, i32)> {
        let mut written = Vec::new();
        for second in 0..seconds {
            journal.observe(&desired(second), *now);
            while let Some((key, series)) = journal.next_due(*now) {
                journal.mark_written(&key, series.count, Some("name".to_owned()), *now);
                written.push((series.text, series.count));
            }
            *now += SECOND;
        }
        written
    }

    #[test]
    fn persistent_problem_becomes_an_event() {
        let (mut journal, mut now) = (EventJournal::default(), Instant::now());
        let short =
            |second| with_problems(&[problem("a", "short")][..usize::from(second % 15 != 14)]);
        assert_eq!(advance(&mut journal, &mut now, 600, short), []);
        // The text changes, but the key identifies one problem.
        let long = |second| with_problems(&[problem("a", &format!("for {second} s"))]);
        let written = advance(&mut journal, &mut now, 25 * 60, long);
        assert_eq!(written, [("for 15 s".to_owned(), 1)]);
        // The Event is refreshed before the server expires it.
        let written = advance(&mut journal, &mut now, 10 * 60, long);
        assert_eq!(written, [("for 15 s".to_owned(), 2)]);
        // A recurrence long after the problem ended starts a new series.
        assert_eq!(
            advance(&mut journal, &mut now, 3600, |_| with_problems(&[])),
            []
        );
        let written = advance(&mut journal, &mut now, 60, long);
        assert_eq!(written, [("for 15 s".to_owned(), 1)]);
    }

    #[test]
    fn flapping_problem_is_one_series() {
        let (mut journal, mut now) = (EventJournal::default(), Instant::now());
        // The problem is present for 20 seconds and absent for 10, for an hour.
        let flaps =
            |second| with_problems(&[problem("a", "flaps")][..usize::from(second % 30 < 20)]);
        let written = advance(&mut journal, &mut now, 3600, flaps);
        assert!(written.len() <= 61, "{}", written.len());
        assert!(written.iter().all(|(text, _)| text == "flaps"));
        assert!(matches!(written[..], [(_, 1), (_, 3), .., (_, 119..=120)]));
    }

    #[test]
    fn writes_are_rate_limited_without_losing_events() {
        let (mut journal, mut now) = (EventJournal::default(), Instant::now());
        let all: Vec<_> = (0..40).map(|it| problem(&it.to_string(), "x")).collect();
        assert_eq!(
            advance(&mut journal, &mut now, 16, |_| with_problems(&all)).len(),
            MAX_WRITES_PER_MINUTE
        );
        assert_eq!(
            advance(&mut journal, &mut now, 59, |_| with_problems(&all)).len(),
            0
        );
        assert_eq!(
            advance(&mut journal, &mut now, 130, |_| with_problems(&all)).len(),
            30
        );
        // The number of series is bounded.
        let all: Vec<_> = (100..500).map(|it| problem(&it.to_string(), "x")).collect();
        let _ = advance(&mut journal, &mut now, 60, |_| with_problems(&all));
        assert_eq!(journal.series.len(), MAX_SERIES);
    }

    #[test]
    fn becoming_ready_emits_an_event() {
        let (mut journal, mut now) = (EventJournal::default(), Instant::now());
        let with_network = |network: Option<Result<(), String>>| {
            move |_| DesiredStatus {
                network: network.clone(),
                ..DesiredStatus::default()
            }
        };
        assert_eq!(advance(&mut journal, &mut now, 60, with_network(None)), []);
        let written = advance(&mut journal, &mut now, 60, with_network(Some(Ok(()))));
        assert_eq!(written, [(READY_MESSAGE.to_owned(), 1)]);
        let trouble = Some(Err("why".to_owned()));
        assert_eq!(
            advance(&mut journal, &mut now, 60, with_network(trouble)),
            []
        );
        let written = advance(&mut journal, &mut now, 60, with_network(Some(Ok(()))));
        assert_eq!(written, [(READY_MESSAGE.to_owned(), 2)]);
    }
}

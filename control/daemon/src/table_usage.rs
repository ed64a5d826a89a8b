//! The use and capacity of a bounded table, as its owner gives them to the reports.

/// The state of one bounded table.
#[derive(Clone, Debug, Default)]
pub(crate) struct TableUsage {
    pub(crate) name: String,
    pub(crate) entries: usize,
    pub(crate) capacity: usize,
    /// `None` for a cache, whose normal state is to be full.
    pub(crate) is_full: Option<bool>,
    /// While the table is full: the pod or IP with the most entries, and their number.
    pub(crate) heaviest: Option<(String, usize)>,
    /// `None` if the table's owner reports the problem.
    pub(crate) advice: Option<Advice>,
}

/// The wording of a full table's problem.
#[derive(Clone, Debug)]
pub(crate) struct Advice {
    pub(crate) title: String,
    pub(crate) effect: &'static str,
    pub(crate) fix: String,
}

impl TableUsage {
    pub(crate) fn new(name: impl Into<String>, entries: usize, capacity: usize) -> Self {
        Self {
            name: name.into(),
            entries,
            capacity,
            ..Self::default()
        }
    }
}

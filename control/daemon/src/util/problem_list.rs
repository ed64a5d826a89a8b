//! A list of problems that a component sets and the status report reads.

use tokio::sync::watch;

/// The current problem messages of one component. Clones share the list.
#[derive(Clone, Default)]
pub(crate) struct ProblemList(watch::Sender<Vec<String>>);

impl ProblemList {
    /// Returns the current problems.
    pub(crate) fn get(&self) -> Vec<String> {
        self.0.borrow().clone()
    }

    /// Replaces the problems, and logs those that are new.
    pub(crate) fn set(&self, problems: Vec<String>) {
        let known = self.0.send_replace(problems.clone());
        for problem in problems.into_iter().filter(|it| !known.contains(it)) {
            tracing::warn!("{problem}");
        }
    }
}

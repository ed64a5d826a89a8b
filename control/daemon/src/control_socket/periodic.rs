//! The periodic tasks that read the same view of the agent as the control socket's reports.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::sleep;

use super::handlers::ControlHandler;
use crate::datapath::counter_history;
use crate::report::{self, TableSample};

/// The pause after a sample of the tables is this multiple of its duration, within these limits.
const PAUSE_FACTOR: u32 = 200;
const MIN_PAUSE: Duration = Duration::from_secs(5);
const MAX_PAUSE: Duration = Duration::from_secs(30);

impl ControlHandler {
    /// Watches for problems in Kubernetes objects, pods without their memif and Services that lack
    /// a load-balancer IP, and logs each problem when it appears.
    pub(crate) async fn log_object_problems(&self) -> Infallible {
        let (mut logged, mut logged_lacking) = (BTreeSet::new(), BTreeSet::new());
        let mut logged_memif = Vec::new();
        loop {
            let state = self.orchestrator.state();
            let current = BTreeSet::from_iter(report::object_problems(&self.view(&state)));
            for problem in current.difference(&logged) {
                tracing::warn!(fix = problem.fix, "{problem}");
            }
            logged = current;
            let (_, memif) = report::memif::problems(&self.view(&state));
            for problem in memif.iter().filter(|it| !logged_memif.contains(*it)) {
                tracing::warn!(fix = problem.fix.as_deref(), "{}", problem.text);
            }
            logged_memif = memif;
            let lacking = BTreeSet::from_iter(self.features.balancing.borrow().lacking.clone());
            for (service, why) in lacking.difference(&logged_lacking) {
                tracing::warn!("{service} {why}");
            }
            logged_lacking = lacking;
            sleep(Duration::from_secs(1)).await;
        }
    }

    /// Samples the bounded tables that have no cheap counter.
    pub(crate) async fn sample_tables(&self) -> Infallible {
        loop {
            let started = Instant::now();
            let sample = TableSample::take(self.flows.clone(), &self.agent.get()).await;
            self.table_sample.send_replace(Arc::new(sample));
            sleep((started.elapsed() * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE)).await;
        }
    }

    /// Samples the packet counters periodically, so that reports can show recent rates.
    pub(crate) async fn sample_counters(&self) -> Infallible {
        loop {
            let state = self.orchestrator.state();
            let counts = report::counts(&self.view(&state));
            self.history.record(Instant::now(), counts);
            sleep(counter_history::SAMPLE_INTERVAL).await;
        }
    }
}

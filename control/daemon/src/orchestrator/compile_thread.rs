//! The thread that derives plans and renders rulesets. A large object therefore does not delay the
//! control thread's other tasks: the control socket, the reconciler, gossip and ARP replies.

use std::sync::mpsc;
use std::time::Instant;
use std::{io, thread};

use tokio::sync::{oneshot, watch};

type Job = Box<dyn FnOnce() + Send>;

/// The handle of the thread, which ends when the handle is dropped.
///
/// All jobs run on one thread, because the allocator keeps freed memory per thread.
pub(super) struct CompileThread {
    jobs: mpsc::Sender<Job>,
    busy_since: watch::Sender<Option<Instant>>,
}

impl CompileThread {
    pub(super) fn spawn() -> io::Result<Self> {
        let (jobs, queue) = mpsc::channel::<Job>();
        let thread = thread::Builder::new().name("compiler".to_owned());
        thread.spawn(move || queue.into_iter().for_each(|job| job()))?;
        let busy_since = watch::Sender::new(None);
        Ok(Self { jobs, busy_since })
    }

    /// Returns a receiver of the time at which the running job began, or `None` between jobs.
    pub(super) fn busy_since(&self) -> watch::Receiver<Option<Instant>> {
        self.busy_since.subscribe()
    }

    /// Lends `state` to `job` on the thread, and returns the job's result. If the future is
    /// dropped early, `state` is left at its default.
    ///
    /// # Panics
    ///
    /// If a job has panicked.
    pub(super) async fn run<S, T>(
        &self,
        state: &mut S,
        job: impl FnOnce(&mut S) -> T + Send + 'static,
    ) -> T
    where
        S: Default + Send + 'static,
        T: Send + 'static,
    {
        let mut lent = Box::new(std::mem::take(state));
        let (done, outcome) = oneshot::channel();
        self.busy_since.send_replace(Some(Instant::now()));
        let _ = self.jobs.send(Box::new(move || {
            let result = job(&mut lent);
            let _ = done.send((lent, result));
        }));
        let (lent, result) = outcome.await.expect("the compiler does not panic");
        self.busy_since.send_replace(None);
        *state = *lent;
        result
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn other_tasks_run_during_a_job() {
        let (thread, mut state) = (CompileThread::spawn().expect("a thread"), 1);
        let busy_since = thread.busy_since();
        let (sender, inbox) = mpsc::channel();
        let job = thread.run(&mut state, move |state| {
            *state += 1;
            inbox.recv_timeout(Duration::from_secs(30))
        });
        let other_task = async { sender.send(busy_since.borrow().is_some()) };
        let (was_busy, _) = tokio::join!(biased; job, other_task);
        assert_eq!((was_busy, state), (Ok(true), 2));
        assert_eq!(*busy_since.borrow(), None);
    }
}

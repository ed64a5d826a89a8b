//! The thread that compiles Services and policies. A large object therefore does not delay the
//! control thread's other tasks: the control socket, the reconciler, gossip and ARP replies.

use std::sync::mpsc;

use tokio::sync::oneshot;
use tokio::task::spawn_blocking;

type Job = Box<dyn FnOnce() + Send>;

/// The handle of the thread, which ends when the handle is dropped.
///
/// All jobs run on one thread, because the allocator keeps freed memory per thread.
pub(super) struct CompileThread(mpsc::Sender<Job>);

impl CompileThread {
    pub(super) fn spawn() -> Self {
        let (sender, jobs) = mpsc::channel::<Job>();
        spawn_blocking(move || jobs.into_iter().for_each(|job| job()));
        Self(sender)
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
        let _ = self.0.send(Box::new(move || {
            let result = job(&mut lent);
            let _ = done.send((lent, result));
        }));
        let (lent, result) = outcome.await.expect("the compiler does not panic");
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
        let (thread, mut state) = (CompileThread::spawn(), 1);
        let (sender, inbox) = mpsc::channel();
        let job = thread.run(&mut state, move |state| {
            *state += 1;
            inbox.recv_timeout(Duration::from_secs(30))
        });
        let (received, _) = tokio::join!(biased; job, async { sender.send(7) });
        assert_eq!((received, state), (Ok(7), 2));
    }
}

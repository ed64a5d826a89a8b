//! A thread that generates or receives traffic while a test does something else.

use std::io;
use std::panic::resume_unwind;
use std::sync::mpsc::{self, TryRecvError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use super::is_timeout;

/// Longer than any test on a busy machine.
const LIFETIME: Duration = Duration::from_secs(900);

/// A thread that repeats a step until this value is dropped. A panic of the thread fails the test.
pub struct Background(Option<(mpsc::Sender<()>, JoinHandle<()>)>);

impl Background {
    /// The socket timeout for a step, which must not block for long.
    pub const TIMEOUT: Option<Duration> = Some(Duration::from_millis(100));

    /// Starts repeating `step`. Any error other than a timeout ends the thread.
    pub fn repeat(mut step: impl FnMut() -> io::Result<()> + Send + 'static) -> Self {
        let (running, owner) = mpsc::channel();
        let deadline = Instant::now() + LIFETIME;
        let thread = thread::spawn(move || {
            while owner.try_recv() == Err(TryRecvError::Empty) && Instant::now() < deadline {
                match step() {
                    Err(error) if !is_timeout(&error) => return println!("traffic ended: {error}"),
                    _ => {}
                }
            }
        });
        Self(Some((running, thread)))
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        let (running, thread) = self.0.take().expect("a thread");
        drop(running);
        if let Err(panic) = thread.join()
            && !thread::panicking()
        {
            resume_unwind(panic);
        }
    }
}

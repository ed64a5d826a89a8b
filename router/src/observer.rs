//! What there is to be known of packets: flows as hooks count them, packets that somebody watches, and what workers drop. Neither
//! hooks nor workers wait for whoever looks.

use std::io;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::bpf::{FlowCounts, FlowKey, FlowTable, Sight, Sights, Watched};
use crate::sys::{self, Sleeper};
use crate::worker::Shared;
use crate::worker::dropped::Dropped;

/// Looks at packets, for one thread.
pub struct Observer {
    flows: FlowTable,
    sights: Sights,
    workers: Vec<Arc<Shared>>,
    sleeper: Arc<Sleeper>,
}

/// Wakes a thread that waits for its [`Observer`].
#[derive(Clone, Debug)]
pub struct Waker(Arc<Sleeper>);

impl Waker {
    /// Has it go on at once.
    pub fn wake(&self) {
        self.0.wake();
    }
}

/// Turns times of hooks into those of the clock on the wall.
#[derive(Clone, Copy, Debug, Default)]
pub struct Clock {
    /// When `CLOCK_MONOTONIC` was 0, in nanoseconds since 1970.
    zero: u64,
}

impl Clock {
    /// As it is set now.
    pub fn now() -> Self {
        let wall = SystemTime::now().duration_since(UNIX_EPOCH);
        let wall = wall.map_or(0, |it| u64::try_from(it.as_nanos()).unwrap_or(0));
        Self {
            zero: wall.saturating_sub(sys::now().0),
        }
    }

    /// Nanoseconds since 1970.
    pub const fn wall(self, at: u64) -> u64 {
        self.zero.saturating_add(at)
    }

    /// `CLOCK_MONOTONIC` in nanoseconds, as hooks have it.
    pub fn monotonic() -> u64 {
        sys::now().0
    }
}

impl Observer {
    pub(crate) fn new(
        (flows, sights): (FlowTable, Sights),
        workers: Vec<Arc<Shared>>,
    ) -> io::Result<Self> {
        let sleeper = Sleeper::new()?;
        sleeper.watch(sights.fd())?;
        Ok(Self {
            flows,
            sights,
            workers,
            sleeper: Arc::new(sleeper),
        })
    }

    /// Wakes the thread that waits here.
    pub fn waker(&self) -> Waker {
        Waker(Arc::clone(&self.sleeper))
    }

    /// Waits until there is a packet for who watches, or somebody wakes this thread; so long at most.
    pub fn wait(&self, time: Duration) {
        self.sleeper
            .wait(i32::try_from(time.as_millis()).unwrap_or(i32::MAX));
    }

    /// Takes all flows that hooks count: what each has had since it was taken last.
    ///
    /// # Errors
    /// The kernel's; some flows may have been taken.
    pub fn flows(&mut self, each: impl FnMut(&FlowKey, &FlowCounts)) -> io::Result<()> {
        self.flows.take(each)
    }

    /// Has hooks copy these packets from now on; none: nobody watches any more.
    ///
    /// # Errors
    /// The kernel's.
    pub fn watch(&mut self, watched: Option<&Watched>) -> io::Result<()> {
        self.sights.watch(watched)
    }

    /// The next packet for who watches.
    pub fn seen(&mut self) -> Option<Sight> {
        self.sights.take()
    }

    /// The next packet that a worker has dropped, or left to the kernel.
    pub fn dropped(&mut self) -> Option<Dropped> {
        self.workers.iter().find_map(|worker| worker.drops.take())
    }

    /// How many packets nobody has seen, ever, since a buffer was full: of those who watch, and of workers' drops.
    pub fn lost(&self) -> u64 {
        self.sights.lost() + self.lost_drops()
    }

    /// The same of workers' drops alone.
    pub fn lost_drops(&self) -> u64 {
        self.workers.iter().map(|worker| worker.drops.lost()).sum()
    }
}

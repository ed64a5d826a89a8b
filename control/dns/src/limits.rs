//! Concurrency limits, in total and per client, so that one client cannot starve the others.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};

/// The limit on one client's pending queries, in the server and in the proxy.
pub(crate) const MAX_PENDING_QUERIES: usize = 4096;

/// A concurrency limiter with a total limit and a limit per client IP.
#[derive(Debug)]
pub(crate) struct ClientLimiter {
    max_total: usize,
    max_per_client: usize,
    taken: Mutex<HashMap<IpAddr, usize>>,
}

/// A slot of a [`ClientLimiter`], released on drop.
#[derive(Debug)]
pub(crate) struct ClientSlot {
    limiter: Arc<ClientLimiter>,
    client: IpAddr,
}

impl ClientLimiter {
    pub(crate) fn new(max_total: usize, max_per_client: usize) -> Arc<Self> {
        let taken = Mutex::default();
        Arc::new(Self {
            max_total,
            max_per_client,
            taken,
        })
    }

    /// Takes a slot for `client`, or returns `None` if either limit is reached.
    pub(crate) fn try_acquire(self: &Arc<Self>, client: IpAddr) -> Option<ClientSlot> {
        self.acquire_if(client, |_, free| free > 0)
    }

    /// Like [`Self::try_acquire`], but only while `client` holds fewer slots than are free. Busy
    /// clients thus converge on equal shares, and leave one share to all others.
    pub(crate) fn try_acquire_share(self: &Arc<Self>, client: IpAddr) -> Option<ClientSlot> {
        self.acquire_if(client, |own, free| own < free)
    }

    fn acquire_if(
        self: &Arc<Self>,
        client: IpAddr,
        fits: fn(usize, usize) -> bool,
    ) -> Option<ClientSlot> {
        let mut taken = self.taken.lock().unwrap_or_else(PoisonError::into_inner);
        let own = taken.get(&client).copied().unwrap_or(0);
        let free = self.max_total - taken.values().sum::<usize>();
        if own >= self.max_per_client || !fits(own, free) {
            return None;
        }
        taken.insert(client, own + 1);
        Some(ClientSlot {
            limiter: Arc::clone(self),
            client,
        })
    }
}

impl Drop for ClientSlot {
    fn drop(&mut self) {
        let mut taken = self
            .limiter
            .taken
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        match taken.get_mut(&self.client) {
            Some(own) if *own > 1 => *own -= 1,
            _ => {
                taken.remove(&self.client);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_clients_leave_a_share() {
        let limiter = ClientLimiter::new(110, 50);
        let acquire = |last: u8| limiter.try_acquire_share([10, 0, 0, last].into());
        let busy: Vec<_> = (0..200).filter_map(|n| acquire(n % 10)).collect();
        assert_eq!(busy.len(), 100);
        assert!(acquire(10).is_some());
    }

    #[test]
    fn slots_are_limited_and_released_on_drop() {
        let limiter = ClientLimiter::new(3, 2);
        let client = |last| IpAddr::from([10, 0, 0, last]);
        let first = limiter.try_acquire(client(1));
        let second = limiter.try_acquire(client(1));
        assert!(first.is_some() && second.is_some());
        assert!(limiter.try_acquire(client(1)).is_none(), "a client has two");
        let third = limiter.try_acquire(client(2));
        assert!(third.is_some());
        assert!(
            limiter.try_acquire(client(3)).is_none(),
            "there are three in all"
        );
        drop(first);
        assert!(limiter.try_acquire(client(3)).is_some());
        drop((second, third));
        assert!(limiter.taken.lock().expect("sound").is_empty());
    }
}

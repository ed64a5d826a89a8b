//! Limits on each client's request rate and requests in flight. Rates use the generic cell rate
//! algorithm, which stores one instant for each client and rate.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use ipnet::IpNet;

/// The number of clients of one Ingress at which entries are evicted.
const MAX_CLIENTS: usize = 32_768;

/// The limits of one Ingress.
#[derive(Debug)]
pub(crate) struct RateLimit {
    /// The limits per second and per minute.
    pub(crate) rates: [Option<Rate>; 2],
    pub(crate) in_flight: Option<u32>,
    pub(crate) exempt: Vec<IpNet>,
    pub(crate) clients: Arc<ClientUsages>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Rate {
    /// The average time between two requests.
    pub(crate) interval: Duration,
    /// The number of requests by which a client may be ahead of the rate.
    pub(crate) burst: u32,
}

/// The usage of one Ingress by each client. It outlives routing tables.
#[derive(Debug, Default)]
pub(crate) struct ClientUsages(Mutex<HashMap<IpAddr, Usage>>);

#[derive(Debug)]
struct Usage {
    /// For each rate, the time at which the client has its whole burst again.
    rested_at: [Instant; 2],
    in_flight: u32,
}

/// A guard that counts as one request in flight.
pub(crate) struct Admission(Option<(Arc<ClientUsages>, IpAddr)>);

impl ClientUsages {
    fn lock(&self) -> MutexGuard<'_, HashMap<IpAddr, Usage>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl RateLimit {
    /// Counts a request. Returns `None` if it exceeds a limit.
    pub(crate) fn admit(&self, client: IpAddr, now: Instant) -> Option<Admission> {
        if self.exempt.iter().any(|it| it.contains(&client)) {
            return Some(Admission(None));
        }
        let mut all = self.clients.lock();
        if all.len() >= MAX_CLIENTS {
            all.retain(|_, it| it.in_flight > 0 || it.rested_at.iter().any(|at| *at > now));
            if all.len() > MAX_CLIENTS / 2 {
                all.retain(|_, it| it.in_flight > 0);
            }
        }
        let usage = all.entry(client).or_insert(Usage {
            rested_at: [now; 2],
            in_flight: 0,
        });
        if self.in_flight.is_some_and(|it| usage.in_flight >= it) {
            return None;
        }
        let mut rested_at = usage.rested_at;
        for (at, rate) in rested_at.iter_mut().zip(self.rates) {
            let Some(rate) = rate else { continue };
            if at.saturating_duration_since(now) > rate.interval.saturating_mul(rate.burst) {
                return None;
            }
            *at = now.max(*at) + rate.interval;
        }
        usage.rested_at = rested_at;
        usage.in_flight += 1;
        Some(Admission(Some((Arc::clone(&self.clients), client))))
    }
}

impl Drop for Admission {
    fn drop(&mut self) {
        if let Some((clients, client)) = &self.0
            && let Some(usage) = clients.lock().get_mut(client)
        {
            usage.in_flight -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_gets_its_burst_and_then_the_rate() {
        let interval = Duration::from_secs(1);
        let limit = RateLimit {
            rates: [Some(Rate { interval, burst: 2 }), None],
            in_flight: None,
            exempt: Vec::new(),
            clients: Arc::default(),
        };
        let start = Instant::now();
        let admitted = |seconds| {
            let admit = |_| limit.admit([192, 0, 2, 1].into(), start + interval * seconds);
            (0..10).filter_map(admit).count()
        };
        assert_eq!([0, 1, 3, 100].map(admitted), [3, 1, 2, 3]);
    }
}

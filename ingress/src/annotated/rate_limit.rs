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

impl Usage {
    fn all_rested_at(&self) -> Instant {
        self.rested_at[0].max(self.rested_at[1])
    }
}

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
            // The busier half stays, so a crowd of new clients cannot reset a heavy client's limit.
            let mut times: Vec<_> = all.values().map(Usage::all_rested_at).collect();
            let median = *times.select_nth_unstable(MAX_CLIENTS / 2).1;
            all.retain(|_, it| it.in_flight > 0 || it.all_rested_at() > median);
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

    const INTERVAL: Duration = Duration::from_secs(1);

    fn limit() -> RateLimit {
        let rate = Rate {
            interval: INTERVAL,
            burst: 2,
        };
        RateLimit {
            rates: [Some(rate), None],
            in_flight: None,
            exempt: Vec::new(),
            clients: Arc::default(),
        }
    }

    /// Returns how many of ten requests from one client are admitted.
    fn admitted(limit: &RateLimit, now: Instant) -> usize {
        let admit = |_| limit.admit([192, 0, 2, 1].into(), now);
        (0..10).filter_map(admit).count()
    }

    #[test]
    fn a_client_gets_its_burst_and_then_the_rate() {
        let (limit, start) = (limit(), Instant::now());
        let counts = [0, 1, 3, 100].map(|seconds| admitted(&limit, start + INTERVAL * seconds));
        assert_eq!(counts, [3, 1, 2, 3]);
    }

    #[test]
    fn many_new_clients_do_not_reset_a_limit() {
        let (limit, now) = (limit(), Instant::now());
        assert_eq!(admitted(&limit, now), 3);
        for index in 0..2 * MAX_CLIENTS as u128 {
            let client = std::net::Ipv6Addr::from(index);
            assert!(limit.admit(client.into(), now).is_some());
        }
        assert_eq!(admitted(&limit, now), 0);
        assert!(limit.clients.lock().len() <= MAX_CLIENTS);
    }
}

//! Pings gateways through the overlay, to tell a stopped agent from a host that is down. Only the
//! latter moves a slot, because the kernel serves it without the agent.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use crate::util::icmp_echo::Pinger;

const INTERVAL: Duration = Duration::from_millis(200);
/// How long a host may leave the probes unanswered.
const TIMEOUT: Duration = Duration::from_secs(1);

/// One thread per probed address, which ends when its flag is dropped.
#[derive(Debug, Default)]
pub(crate) struct Probes(BTreeMap<IpAddr, Arc<AtomicBool>>);

impl Probes {
    pub(crate) fn set_targets(&mut self, targets: &BTreeSet<IpAddr>) {
        self.0.retain(|address, _| targets.contains(address));
        for &address in targets {
            self.0.entry(address).or_insert_with(|| {
                let is_silent = Arc::default();
                let flag = Arc::downgrade(&is_silent);
                let thread = thread::Builder::new().name("egress-probe".to_owned());
                if let Err(error) = thread.spawn(move || probe(address, &flag)) {
                    tracing::warn!("cannot probe the egress gateway at {address}: {error}");
                }
                is_silent
            });
        }
    }

    /// Returns the targets that do not reply.
    pub(crate) fn unreachable(&self) -> BTreeSet<IpAddr> {
        let silent = self.0.iter().filter(|it| it.1.load(Ordering::Relaxed));
        silent.map(|(address, _)| *address).collect()
    }
}

fn probe(address: IpAddr, flag: &Weak<AtomicBool>) {
    let mut heard = Instant::now();
    while let Some(is_silent) = flag.upgrade() {
        let reply = Pinger::connect(address).and_then(|mut it| it.ping(0, 1));
        if matches!(reply, Ok(Some(_))) {
            heard = Instant::now();
        }
        is_silent.store(heard.elapsed() >= TIMEOUT, Ordering::Relaxed);
        drop(is_silent);
        thread::sleep(INTERVAL);
    }
}

//! Offloads the NAT of long-lived Service connections to the fast path. The eBPF programs report
//! connections that are candidates for offloading, and this task copies each connection's NAT
//! mapping from conntrack.
//!
//! While offloading is unavailable, the kernel NATs all packets, so no other task waits for it.

use std::convert::Infallible;
use std::future::pending;
use std::io;
use std::time::{Duration, Instant};

use tokio::time::sleep;
use viaduct_netlink::{has_ipsec_policies, prepare_nat_offload};
use viaduct_router::{NatCandidate, NatOffload, OriginalTuple};

use crate::datapath::shared_router::SharedRouter;

/// The interval between checks whether external clients' connections may stay offloaded.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The pause between processing two batches of connections that the eBPF programs have reported as
/// candidates for NAT offload. Together with `BATCH_SIZE`, the pause keeps thousands of new
/// connections from monopolizing the control thread. A connection that waits too long is reported
/// again.
const BATCH_INTERVAL: Duration = Duration::from_millis(100);
const BATCH_SIZE: usize = 128;
/// How long the result of the check for IPsec policies is cached.
const IPSEC_CACHE_TTL: Duration = Duration::from_secs(5);

/// Offloads the NAT of long-lived connections to the eBPF fast path. Does nothing if the datapath
/// has no NAT offload.
pub(crate) async fn run(router: SharedRouter) -> Infallible {
    let translations = router.lock().take_nat_offload();
    let Some(translations) = translations else {
        return pending().await;
    };
    let mut task = NatOffloadTask {
        router,
        translations,
        underlay: None,
        ipsec: IpsecCheck::default(),
    };
    let mut next_check = Instant::now();
    loop {
        if next_check <= Instant::now() {
            next_check = Instant::now() + CHECK_INTERVAL;
            task.check_underlay();
        }
        task.offload_batch().await;
        sleep(BATCH_INTERVAL).await;
    }
}

struct NatOffloadTask {
    router: SharedRouter,
    translations: NatOffload,
    /// The ifindex of the underlay interface. It is `None` until a client's connection has arrived
    /// on that interface.
    underlay: Option<u32>,
    ipsec: IpsecCheck,
}

impl NatOffloadTask {
    fn check_underlay(&mut self) {
        // The underlay may have been re-attached.
        if let Some(underlay) = self.underlay {
            self.router.lock().track_external_replies(underlay);
        }
        let has_ipsec = self.ipsec.may_encrypt();
        // The next check retries.
        let _ = self.translations.set_has_ipsec(has_ipsec);
    }

    async fn offload_batch(&mut self) {
        for _ in 0..BATCH_SIZE {
            let Some(candidate) = self.translations.next_candidate() else {
                return;
            };
            let outcome = match self.offload(&candidate).await {
                Ok(outcome) => outcome,
                Err(error) => format!("NAT not offloaded to the fast path: {error}"),
            };
            let NatCandidate {
                client, backend, ..
            } = candidate;
            tracing::debug!(%client, %backend, "{outcome}");
        }
    }

    async fn offload(&mut self, candidate: &NatCandidate) -> io::Result<String> {
        let is_external = (self.router.lock()).track_external_replies(candidate.in_ifindex);
        if is_external {
            self.underlay = Some(candidate.in_ifindex);
            if self.ipsec.may_encrypt() {
                return Ok("NAT not offloaded: the kernel may encrypt this connection".to_owned());
            }
            self.translations.serve_external_clients()?;
        }
        let original =
            match prepare_nat_offload(candidate.protocol, candidate.client, candidate.backend)
                .await?
            {
                Ok(it) if it.is_one_way && is_external => {
                    return Ok("NAT not offloaded: its source may be spoofed".to_owned());
                }
                Ok(it) => OriginalTuple {
                    client: it.client,
                    service: it.to,
                },
                Err(why) => return Ok(why.to_string()),
            };
        let offloaded = self.translations.offload(candidate, original)?;
        let outcome = if offloaded {
            "NAT offloaded to the fast path"
        } else {
            "NAT not offloaded: the fast path has no room"
        };
        Ok(outcome.to_owned())
    }
}

/// The time and result of the last check for IPsec policies.
#[derive(Default)]
pub(super) struct IpsecCheck(Option<(Instant, bool)>);

impl IpsecCheck {
    /// Checks whether the kernel has any IPsec policies. This matters because the eBPF fast path
    /// would bypass those policies when it forwards the traffic of external clients. Returns `true`
    /// if the kernel cannot be queried.
    pub(super) fn may_encrypt(&mut self) -> bool {
        match self.0 {
            Some((checked_at, encrypts)) if checked_at.elapsed() < IPSEC_CACHE_TTL => encrypts,
            _ => {
                let encrypts = has_ipsec_policies().unwrap_or(true);
                self.0 = Some((Instant::now(), encrypts));
                encrypts
            }
        }
    }
}

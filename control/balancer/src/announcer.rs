//! Answers ARP and NDP requests for this node's load-balancer IPs. The responder runs on its own
//! thread so that it replies promptly, because a host that gets no reply waits a second before it
//! retries.
//!
//! The IPs are not assigned to an interface, since that would expose all of the host's ports on
//! them. The kernel's proxy entries (`ip neigh add proxy`) do not fit either. They need a route
//! through another interface, and keep answering after the agent has exited and another node has
//! taken over.
//!
//! While an agent restarts cleanly, a stand-in answers with that node's MAC for up to 5 minutes.
//! With gossip, the IP moves after a minute, or once the host has left probes unanswered for a
//! second.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;

use self::link::LinkResponder;
pub use self::schedule::AnnouncerRoles;

mod link;
mod schedule;

/// The delay before reopening an interface after an error.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Answers ARP and NDP requests for a set of IPs on one interface. When this value is dropped, it
/// asks other nodes to answer in this node's place and then stops answering. The drop blocks for
/// about 100 ms.
#[derive(Debug)]
pub struct Announcer {
    roles: watch::Sender<AnnouncerRoles>,
    problem: watch::Receiver<Option<String>>,
    adopted: watch::Receiver<BTreeSet<IpAddr>>,
    thread: Option<JoinHandle<()>>,
}

impl Announcer {
    /// Starts the announcer thread for `interface`, in the calling thread's network namespace. The
    /// interface need not exist yet.
    ///
    /// # Errors
    /// Fails if the thread or its runtime cannot be created.
    pub fn start(interface: String) -> io::Result<Self> {
        let (roles, wanted) = watch::channel(AnnouncerRoles::default());
        let (report, problem) = watch::channel(None);
        let (adopt, adopted) = watch::channel(BTreeSet::new());
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let thread = thread::Builder::new().name("announcer".to_owned());
        let serve = move || runtime.block_on(announce(&interface, wanted, &report, &adopt));
        Ok(Self {
            roles,
            problem,
            adopted,
            thread: Some(thread.spawn(serve)?),
        })
    }

    /// Updates the load-balancer IPs for which this node is the announcing node or the standby.
    /// Each IP that this node is newly elected for is announced with a gratuitous ARP or a
    /// neighbour advertisement.
    pub fn set(&self, roles: AnnouncerRoles) {
        self.roles.send_if_modified(|known| {
            let changed = *known != roles;
            *known = roles;
            changed
        });
    }

    /// Returns the IPs that this node announces because the elected node has handed them over.
    pub fn adopted(&self) -> BTreeSet<IpAddr> {
        self.adopted.borrow().clone()
    }

    /// Returns the error that currently prevents the announcer from answering ARP and NDP requests,
    /// if any.
    pub fn problem(&self) -> Option<String> {
        self.problem.borrow().clone()
    }
}

impl Drop for Announcer {
    fn drop(&mut self) {
        // Closing the channel stops the thread. Its stop notices must precede the process's exit.
        self.roles = watch::Sender::default();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Answers ARP and NDP requests on `interface` until the [`Announcer`] is dropped. After an error,
/// sends the error to `report` and reopens the interface.
async fn announce(
    interface: &str,
    mut wanted: watch::Receiver<AnnouncerRoles>,
    report: &watch::Sender<Option<String>>,
    adopted: &watch::Sender<BTreeSet<IpAddr>>,
) {
    while wanted.has_changed().is_ok() {
        let why = match LinkResponder::open(interface) {
            Ok(mut link) => {
                report.send_replace(None);
                match link.serve(&mut wanted, adopted).await {
                    Ok(()) => return,
                    Err(error) => error,
                }
            }
            Err(error) => error,
        };
        let text = format!("cannot announce Service addresses on {interface}: {why}");
        tracing::debug!("{text}");
        report.send_replace(Some(text));
        let _ = timeout(RETRY_DELAY, wanted.wait_for(|_| false)).await;
    }
}

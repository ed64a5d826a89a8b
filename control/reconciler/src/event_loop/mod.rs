//! The agent's event loop: receives netlink events, rereads the affected kernel state and passes it
//! to the reconciler.

mod events;
mod requests;
mod resync;
mod shaping;

use std::net::IpAddr;
use std::pin::pin;
use std::time::{Duration, Instant};

use tokio::sync::mpsc;
use tracing::{debug, warn};
use viaduct_fib::FibPublisher;
use viaduct_netlink::{Kernel, NetlinkMonitor, PathMtuListener};

use self::events::or_pending;
pub use self::requests::AgentHandle;
use self::requests::{AgentRequest, ReconfigureReply};
use self::resync::{DirtyState, observe_initial_state};
use crate::cidr_overlaps::CidrOverlaps;
use crate::data_plane::DataPlane;
use crate::error::AgentError;
use crate::fallback::shaping::Shaping;
use crate::fallback::{Fallback, has_fallback};
use crate::interval::periodic;
use crate::observe;
use crate::options::AgentOptions;
use crate::reconciler::Reconciler;
use crate::status::StatusHandle;

/// The interval between periodic resyncs. A resync finds changes that produce no netlink event,
/// such as a pod changing its own MAC.
const RESYNC_INTERVAL: Duration = Duration::from_secs(15);
/// The delay before retrying a failed kernel operation.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The interval at which the underlay interface is polled. Polling is needed because a change in
/// the interface's queue count produces no netlink event.
const UNDERLAY_INTERVAL: Duration = Duration::from_secs(1);

/// How long changes are batched before the kernel fallback is reconciled.
const FALLBACK_DEBOUNCE: Duration = Duration::from_millis(100);

/// The node agent. It keeps the FIB and the datapath consistent with the agent's configuration and
/// with the kernel's state.
///
/// It operates in the network namespace of the thread that calls [`start`](Self::start). It needs a
/// tokio runtime, of either flavour, with I/O and time enabled.
pub struct Agent<D> {
    kernel: Kernel,
    events: Option<NetlinkMonitor>,
    /// Receives ICMP "packet too big" errors on the underlay.
    path_mtus: Option<PathMtuListener>,
    /// The ifindex that `path_mtus` listens on, or 0 if none.
    path_mtu_ifindex: u32,
    reconciler: Reconciler<D>,
    fallback: Option<Fallback>,
    /// The bandwidth limits, if there is no `fallback`.
    shaping: Shaping,
    /// When to reconcile the kernel fallback, or `None` if no change is pending.
    fallback_sync_at: Option<Instant>,
    /// When the kernel fallback was last reconciled.
    fallback_synced_at: Instant,
    requests: (mpsc::Sender<AgentRequest>, mpsc::Receiver<AgentRequest>),
    /// The pending replies to reconfiguration requests. Each reply is sent only after the requested
    /// changes have been applied to the nftables table.
    pending_replies: Vec<ReconfigureReply>,
    dirty: DirtyState,
    /// Whether the agent might have missed a change in the kernel's state. If so, the next resync
    /// must reread all state.
    needs_full_resync: bool,
    resync_at: Instant,
    /// The last VTEP that the periodic resync checked, or `None` to start from the first.
    vtep_cursor: Option<IpAddr>,
    underlay_at: Instant,
}

impl<D: DataPlane> Agent<D> {
    /// Starts the agent: reads the kernel's state and applies as much of the desired state as
    /// possible. Anything that cannot be applied is reported in the status and retried later.
    ///
    /// The future can be cancelled. The datapath must then undo its own changes, and
    /// [`Leftovers`](crate::Leftovers) removes those in the kernel.
    ///
    /// # Errors
    ///
    /// Fails if the options are inconsistent or conflict with existing VXLAN devices, or if netlink
    /// is unavailable. Changes made so far are undone.
    pub async fn start(
        options: AgentOptions,
        publisher: FibPublisher,
        data_plane: D,
    ) -> Result<Self, AgentError> {
        options.check()?;
        let events = NetlinkMonitor::subscribe()?;
        let kernel = Kernel::open()?;
        let overlaps = CidrOverlaps::find(&kernel, &options).await?;
        if !overlaps.errors.is_empty() {
            return Err(AgentError::Overlaps(overlaps.errors));
        }
        let fallback_existed = has_fallback(&kernel).await?;
        let fallback = options.fallback.as_ref();
        let mut fallback = fallback.map(|options| Fallback::new(options, overlaps));
        let started =
            Self::start_reconciler(&kernel, fallback.as_mut(), options, publisher, data_plane);
        let (reconciler, fallback_sync_at) = match started.await {
            Ok(started) => started,
            Err(error) => {
                // Keep a previous agent's fallback, which may be forwarding traffic. Remove only a
                // new one.
                if let Some(fallback) = fallback.filter(|_| !fallback_existed) {
                    fallback.remove(&kernel).await?;
                }
                return Err(error);
            }
        };
        let mut agent = Self {
            kernel,
            events: Some(events),
            path_mtus: None,
            path_mtu_ifindex: 0,
            reconciler,
            fallback,
            shaping: Shaping::default(),
            fallback_sync_at,
            fallback_synced_at: Instant::now(),
            requests: mpsc::channel(1),
            pending_replies: Vec::new(),
            dirty: DirtyState::default(),
            needs_full_resync: false,
            resync_at: Instant::now() + periodic(RESYNC_INTERVAL),
            vtep_cursor: None,
            underlay_at: Instant::now() + UNDERLAY_INTERVAL,
        };
        agent.sync_policies();
        agent.apply_limits().await;
        agent
            .dirty
            .interfaces
            .extend(agent.reconciler.interfaces.ids());
        let dirty = std::mem::take(&mut agent.dirty);
        agent.resync_or_retry(dirty).await;
        agent.sync_shaping().await;
        // Install the pods' rules now: the kernel may need them very soon.
        agent.sync_pod_state();
        agent.update_path_mtu_listener();
        agent.fallback_sync_at = agent.fallback_sync_at.map(|_| Instant::now());
        agent.sync_fallback().await;
        agent.publish_services();
        agent.reconciler.report();
        agent.probe_neighbours().await;
        Ok(agent)
    }

    /// Starts the kernel fallback, which configures the kernel to forward pod traffic, and then
    /// creates the reconciler. This order ensures that the kernel already has routes when the
    /// userspace workers pass packets to it. Returns the reconciler and, if the fallback's setup
    /// failed, the time at which to retry the setup. The caller must attach the pods afterwards.
    async fn start_reconciler(
        kernel: &Kernel,
        fallback: Option<&mut Fallback>,
        mut options: AgentOptions,
        publisher: FibPublisher,
        data_plane: D,
    ) -> Result<(Reconciler<D>, Option<Instant>), AgentError> {
        let underlay = observe::underlay(kernel, &options.underlay, 0).await?;
        let own = &mut options.underlay;
        own.addresses = own.choose_addresses(&underlay.addresses).or(own.addresses);
        let mut status = None;
        let mut tunnels = Default::default();
        let mut retry_at = None;
        if let Some(fallback) = fallback {
            // Keep the previous agent's tracked interfaces, so that new connections are handled the
            // same way.
            fallback.set_nat_tracked(data_plane.nat_tracked_interfaces());
            fallback.tracked_flows = data_plane.tracked_flows();
            match fallback.start(kernel, &options).await {
                Err(error) if error.is_conflict() => return Err(error.into()),
                Err(_) => retry_at = Some(Instant::now() + RETRY_DELAY),
                Ok(()) => {}
            }
            status = Some(fallback.status().clone());
            tunnels = (fallback.vxlan_ifindexes(), fallback.gateway_tunnel());
        }
        let observed = observe_initial_state(kernel, &options, underlay).await?;
        let now = Instant::now();
        let mut reconciler = Reconciler::start(options, publisher, data_plane, &observed, now)?;
        if let Some(status) = &status {
            reconciler.set_fallback_status(status);
            reconciler.set_vxlan_devices(tunnels.0);
            reconciler.set_gateway_tunnel(tunnels.1);
            reconciler.report();
        }
        Ok((reconciler, retry_at))
    }

    /// Returns a handle for reading the agent's status.
    pub fn status(&self) -> StatusHandle {
        self.reconciler.status()
    }

    /// Returns a handle for updating the agent's desired state.
    pub fn handle(&self) -> AgentHandle {
        AgentHandle(self.requests.0.clone())
    }

    /// Runs the event loop until `shutdown` completes, and returns the datapath. On shutdown, the
    /// pods are detached unless the `keep_interfaces` option is set. The FIB is left unchanged. The
    /// kernel fallback stays configured unless the options request its removal.
    pub async fn run(mut self, shutdown: impl Future<Output = ()>) -> D {
        let mut shutdown = pin!(shutdown);
        loop {
            let due = self.next_due().into();
            tokio::select! {
                biased;
                () = &mut shutdown => break,
                event = or_pending(self.events.as_mut().map(NetlinkMonitor::next)) =>
                    self.drain_events(event),
                event = or_pending(self.fallback.as_mut().map(Fallback::next)) =>
                    self.handle_firewall_event(event),
                report = or_pending(self.path_mtus.as_mut().map(PathMtuListener::next)) =>
                    self.handle_path_mtu(&report),
                Some(request) = self.requests.1.recv() => {
                    self.handle_request(request).await;
                    continue;
                }
                () = tokio::time::sleep_until(due) => {}
            }
            self.reconcile_once().await;
        }
        // Apply queued Service updates: the last one stays in force while the agent is down.
        while let Ok(request) = self.requests.1.try_recv() {
            if matches!(request, AgentRequest::Services(_)) {
                self.handle_request(request).await;
            }
        }
        if let Some(fallback) = &mut self.fallback {
            // Finish applying the rules, which must be in place while the agent is down.
            fallback.wait_until_settled().await;
        }
        if let Err(error) = self.stop_shaping().await {
            warn!(%error, "cannot remove the bandwidth limits");
        }
        let remove = self.reconciler.options().fallback.as_ref();
        let remove = remove.is_some_and(|options| options.remove_on_shutdown);
        let data_plane = self.reconciler.shut_down();
        // Without a fallback, no cleanup would find these entries.
        if self.fallback.is_none()
            && let Err(error) = self.kernel.release_next_hops(|_, _| false).await
        {
            warn!(%error, "cannot remove the neighbour entries of next hops");
        }
        if let Some(fallback) = self.fallback.filter(|_| remove)
            && let Err(error) = fallback.remove(&self.kernel).await
        {
            warn!(%error, "cannot remove the kernel fallback completely");
        }
        data_plane
    }

    fn next_due(&self) -> Instant {
        let due = self
            .reconciler
            .next_due()
            .into_iter()
            .chain(self.fallback_sync_at)
            .chain(self.fallback_due())
            .chain([self.underlay_at]);
        due.fold(self.resync_at, Instant::min)
    }

    /// Returns the time at which the kernel fallback next needs to run its scheduled work. A
    /// minimum delay between runs is enforced, which prevents a busy loop when some of the work
    /// cannot be done yet.
    fn fallback_due(&self) -> Option<Instant> {
        let due = self.fallback.as_ref().and_then(Fallback::next_due);
        due.map(|at| at.max(self.fallback_synced_at + FALLBACK_DEBOUNCE))
    }

    fn is_firewall_synced(&self) -> bool {
        self.fallback.as_ref().is_none_or(Fallback::is_settled)
    }

    fn schedule_fallback_sync(&mut self) {
        if self.fallback.is_some() {
            self.fallback_sync_at
                .get_or_insert(Instant::now() + FALLBACK_DEBOUNCE);
        }
    }

    /// Reopens the ICMP path MTU listener if the underlay interface has changed.
    fn update_path_mtu_listener(&mut self) {
        let index = self.reconciler.underlay.index();
        if index == self.path_mtu_ifindex {
            return;
        }
        self.path_mtu_ifindex = index;
        self.path_mtus = None;
        if index == 0 {
            return;
        }
        let wanted = &self.reconciler.options().underlay.name;
        match PathMtuListener::open(self.reconciler.underlay.link().name(wanted)) {
            Ok(path_mtus) => {
                self.path_mtus = Some(path_mtus);
                // Each lookup of a route is followed by a probe.
                self.dirty.all_vteps = true;
            }
            Err(error) => warn!(
                %error,
                "cannot receive ICMP errors on the underlay: path MTU changes are detected late; \
                 the agent needs CAP_NET_RAW"
            ),
        }
    }

    /// Runs one reconciliation round: handles expired timers and dirty state, then publishes the
    /// FIB and the status.
    async fn reconcile_once(&mut self) {
        let now = Instant::now();
        if now >= self.resync_at {
            self.resync_at = now + periodic(RESYNC_INTERVAL);
            if std::mem::take(&mut self.needs_full_resync) {
                self.mark_all_dirty();
            } else {
                self.mark_periodic_resync();
            }
            self.release_unused_next_hops().await;
        }
        if self.events.is_none() {
            self.subscribe_again(now);
        }
        if now >= self.underlay_at || self.reconciler.underlay.is_due(now) {
            self.underlay_at = now + UNDERLAY_INTERVAL;
            self.dirty.underlay = true;
            self.reconciler.data_plane.maintain();
            self.poll_shaping().await;
            if let Some(fallback) = &mut self.fallback {
                if fallback.maintain().await {
                    self.fallback_sync_at = Some(now);
                }
                self.reconciler.set_fallback_status(fallback.status());
                (self.reconciler.data_plane).set_quota_sees_flows(fallback.is_conntrack_crowded());
            }
        }
        let due = self.reconciler.interfaces.due(now);
        self.dirty.interfaces.extend(due);
        let due = self.reconciler.route_index.due_vteps(now);
        self.dirty.vteps.extend(due);
        let has_dirty_pods = !self.dirty.interfaces.is_empty();
        if has_dirty_pods {
            self.apply_limits().await;
        }
        self.sync_fallback().await;
        self.sync_policies();
        let dirty = std::mem::take(&mut self.dirty);
        self.resync_or_retry(dirty).await;
        if has_dirty_pods {
            self.sync_shaping().await;
        }
        self.update_path_mtu_listener();
        self.sync_pod_state();
        let paths = self.reconciler.route_statuses.narrow_paths();
        if self
            .fallback
            .as_mut()
            .is_some_and(|it| it.set_narrow_paths(paths))
        {
            self.schedule_fallback_sync();
        }
        self.publish_services();
        self.reconciler.publish_due(Instant::now());
        self.reconciler.report();
        self.probe_neighbours().await;
    }

    /// Passes the current network policies to the reconciler. If the policies change how a pod is
    /// handled, marks that pod as dirty.
    fn sync_policies(&mut self) {
        let Some(fallback) = &mut self.fallback else {
            return;
        };
        self.reconciler
            .data_plane
            .set_ruleset_epoch(fallback.ruleset_epoch());
        let state = fallback.refresh_ruleset_state();
        if let Some(policies) = fallback.policies() {
            let installed = fallback.installed_table();
            let changed = self.reconciler.update_policies(policies, state, installed);
            self.dirty.interfaces.extend(changed);
        }
    }

    /// Passes the current state of the pods to the datapath and the kernel fallback. The datapath
    /// receives the pods that a network policy isolates, and blocks them whenever the nftables
    /// table is missing. The fallback receives the pods' MACs, and the interfaces on which replies
    /// to NATed connections return through the kernel.
    fn sync_pod_state(&mut self) {
        self.reconciler.sync_interlock();
        let (macs, followed) = (
            self.reconciler.interfaces.macs(),
            self.reconciler.nat_tracked_interfaces(),
        );
        let fallback = self.fallback.as_mut();
        if fallback.is_some_and(|it| it.set_macs(macs) | it.set_nat_tracked(followed)) {
            self.schedule_fallback_sync();
        }
    }

    fn publish_services(&mut self) {
        if let Some((ruleset, installed)) = self.fallback.as_ref().and_then(Fallback::services) {
            let has_flowtable = self.fallback.as_ref().is_some_and(Fallback::has_flowtable);
            self.reconciler
                .set_services(ruleset, installed, has_flowtable);
        }
    }

    fn subscribe_again(&mut self, now: Instant) {
        match NetlinkMonitor::subscribe() {
            Ok(events) => {
                self.events = Some(events);
                self.mark_all_dirty();
            }
            Err(error) => {
                warn!(%error, "cannot subscribe to netlink events; changes are detected late until a retry \
                     succeeds");
                self.needs_full_resync = true;
                self.resync_at = self.resync_at.min(now + RETRY_DELAY);
            }
        }
    }

    /// Reconciles the kernel fallback if that is due.
    async fn sync_fallback(&mut self) {
        let now = Instant::now();
        let due = self.fallback_sync_at.into_iter().chain(self.fallback_due());
        let due = due.min();
        if due.is_none_or(|at| at > now) {
            return;
        }
        self.fallback_sync_at = None;
        self.fallback_synced_at = now;
        let Some(fallback) = &mut self.fallback else {
            return;
        };
        let options = self.reconciler.current_options();
        if fallback.reconcile(&self.kernel, &options).await.is_err() {
            self.fallback_sync_at = Some(now + RETRY_DELAY);
        }
        self.reconciler.set_fallback_status(fallback.status());
        self.reconciler
            .set_vxlan_devices(fallback.vxlan_ifindexes());
        self.reconciler
            .set_gateway_tunnel(fallback.gateway_tunnel());
        if fallback.is_settled() {
            for reply in self.pending_replies.drain(..) {
                let _ = reply.send(Ok(()));
            }
        }
    }

    /// Removes the neighbour entries that no VTEP uses, because the kernel never expires them.
    async fn release_unused_next_hops(&mut self) {
        let (underlay, used) = (
            self.reconciler.underlay.index(),
            self.reconciler.route_index.next_hops(),
        );
        let keep = |interface, address| interface == underlay && used.contains(&address);
        if let Err(error) = self.kernel.release_next_hops(keep).await {
            debug!(%error, "cannot remove unused neighbour entries; will retry");
        }
    }

    /// Asks the kernel to resolve or revalidate each neighbour whose probe timer has expired. The
    /// results arrive as netlink events.
    async fn probe_neighbours(&mut self) {
        if self.reconciler.underlay.take_return()
            && let Err(error) = self.kernel.restart_next_hops().await
        {
            debug!(%error, "cannot restart neighbour resolution");
        }
        for probe in self.reconciler.due_probes(Instant::now()) {
            if let Err(error) = self
                .kernel
                .probe_next_hop(probe.interface, probe.address)
                .await
            {
                debug!(%error, "neighbour probe failed; will retry");
            }
        }
    }
}

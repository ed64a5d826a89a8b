//! Programs the FIB and the datapath from the desired and the observed state.
//!
//! The reconciler never queries the kernel or reads the clock. Observations and the time are
//! arguments, so its decisions can be tested without a kernel. Every step is idempotent.

mod backoff;
mod endpoint;
mod endpoints;
mod fib_writer;
mod interface_table;
mod isolated_pods;
mod route_index;
mod route_status;
mod routes;
mod status_report;
#[cfg(test)]
mod tests;
mod tracked_link;
mod underlay;
mod vtep;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::watch;
use tracing::warn;
use viaduct_fib::{FibPublisher, InterfaceId, NetworkId};
use viaduct_services::ruleset::ServiceRuleset;

use crate::data_plane::DataPlane;
use crate::egress::GatewayTunnel;
use crate::error::AgentError;
use crate::observe::{ObservedUnderlay, ObservedVtep};
use crate::options::{AgentOptions, InterfaceOptions, OptionsError, RouteOptions};
use crate::status::{AgentStatus, FallbackStatus, ShapingStatus, StatusHandle};
use endpoint::Endpoint;
use fib_writer::FibWriter;
use interface_table::InterfaceTable;
use isolated_pods::PolicyEnforcement;
use route_index::RouteIndex;
use route_status::RouteStatusTable;
use underlay::UnderlayInterface;

pub(crate) use endpoint::check_attachable;
pub(crate) use underlay::{check_underlay_link, no_address_reason};

/// The kernel state that is read at startup, before any pod is observed.
pub(crate) struct InitialObservation {
    pub(crate) underlay: ObservedUnderlay,
    pub(crate) vteps: BTreeMap<IpAddr, ObservedVtep>,
    /// This host's own addresses.
    pub(crate) host: Vec<IpAddr>,
}

/// Applies the desired pods and routes to the FIB and the datapath, and tracks their state.
pub(crate) struct Reconciler<D> {
    options: AgentOptions,
    fib: FibWriter,
    pub(crate) data_plane: D,
    pub(crate) underlay: UnderlayInterface,
    pub(crate) interfaces: InterfaceTable,
    /// The network policies, which determine the pods whose traffic the kernel handles.
    policies: PolicyEnforcement,
    /// This host's own addresses.
    host: Vec<IpAddr>,
    pub(crate) route_index: RouteIndex,
    /// The routes as shown in the status.
    pub(crate) route_statuses: RouteStatusTable,
    /// Whether the datapath's set of node addresses is out of date.
    nodes_stale: bool,
    /// The kernel fallback's status, which is included in the agent's status.
    fallback: Option<FallbackStatus>,
    shaping: ShapingStatus,
    /// The result of the last attempt to pass the VXLAN devices to the datapath. It holds the
    /// devices' ifindexes on success, and the error on failure.
    overlay: Result<[Option<u32>; 2], String>,
    /// The tunnel to egress gateways that the datapath knows.
    gateway_tunnel: GatewayTunnel,
    status: watch::Sender<Arc<AgentStatus>>,
    /// Whether any state has changed since the agent's status was last published.
    status_stale: bool,
}

impl<D: DataPlane> Reconciler<D> {
    /// Creates a reconciler and applies the desired state, except for the pods. Each pod is
    /// attached later, when its interface is observed. Anything that cannot be applied is reported
    /// in the status and retried.
    ///
    /// # Errors
    ///
    /// Fails if the FIB rejects the validated options. Changes to the datapath are then undone.
    pub(crate) fn start(
        options: AgentOptions,
        publisher: FibPublisher,
        data_plane: D,
        observed: &InitialObservation,
        now: Instant,
    ) -> Result<Self, AgentError> {
        let mut reconciler = Self {
            interfaces: InterfaceTable::new(&options),
            options,
            fib: FibWriter::new(publisher),
            underlay: UnderlayInterface::new(),
            data_plane,
            policies: PolicyEnforcement::default(),
            host: Vec::new(),
            route_index: RouteIndex::default(),
            route_statuses: RouteStatusTable::default(),
            nodes_stale: true,
            fallback: None,
            shaping: ShapingStatus::default(),
            overlay: Err(String::new()),
            gateway_tunnel: GatewayTunnel::default(),
            status: watch::Sender::default(),
            status_stale: true,
        };
        // The underlay's XDP program drops packets from unknown nodes, so add the routes before
        // attaching it. They stay unresolved until then.
        let networks = &reconciler.options.networks;
        reconciler.fib.stage_networks(networks)?;
        reconciler.add_routes(now)?;
        // No packet reaches a worker yet, because no pod has a steering filter.
        reconciler.observe_underlay(&observed.underlay, now);
        if let Err(error) = reconciler.populate_fib(observed, now) {
            reconciler.underlay.release(&mut reconciler.data_plane);
            return Err(error);
        }
        reconciler.observe_host(&observed.host);
        reconciler.report();
        Ok(reconciler)
    }

    fn populate_fib(
        &mut self,
        observed: &InitialObservation,
        now: Instant,
    ) -> Result<(), AgentError> {
        // Add the networks again, after the underlay has been observed.
        self.fib.stage_networks(&self.options.networks)?;
        for (&vtep, observed) in &observed.vteps {
            self.observe_vtep(vtep, observed, now);
        }
        self.fib.publish(&mut self.data_plane)?;
        Ok(())
    }

    /// Shuts down the reconciler and returns the datapath. Unless the `keep_interfaces` option is set,
    /// the datapath is first detached from the pods, so that the kernel forwards their packets. The
    /// FIB is left unchanged.
    pub(crate) fn shut_down(mut self) -> D {
        if !self.options.keep_interfaces {
            self.release_interfaces();
        }
        self.report();
        self.data_plane
    }

    pub(crate) fn set_shaping_status(&mut self, status: ShapingStatus) {
        self.status_stale |= self.shaping != status;
        self.shaping = status;
    }

    /// Records the kernel fallback's status for the next status report.
    pub(crate) fn set_fallback_status(&mut self, status: &FallbackStatus) {
        if self.fallback.as_ref() != Some(status) {
            self.fallback = Some(status.clone());
            self.status_stale = true;
        }
    }

    /// Passes the ifindexes of the kernel's IPv4 and IPv6 VXLAN devices to the datapath.
    pub(crate) fn set_vxlan_devices(&mut self, devices: [Option<u32>; 2]) {
        if self.overlay.as_ref() != Ok(&devices) {
            let set = self.data_plane.set_overlay_devices(devices);
            let set = set.map_err(|error| error.to_string());
            // Every fallback sync retries, so log each error only once.
            if let Err(error) = &set
                && self.overlay.as_ref().err() != Some(error)
            {
                warn!(%error, "packets that arrive through the VXLAN device use the kernel fallback");
            }
            self.overlay = set.map(|()| devices);
        }
    }

    /// Passes the tunnel to egress gateways to the datapath. Encrypted packets need its devices.
    pub(crate) fn set_gateway_tunnel(&mut self, tunnel: GatewayTunnel) {
        if self.options.underlay.encryption.is_none() && self.gateway_tunnel != tunnel {
            // The datapath reports and retries a failed write.
            let _ = self.data_plane.set_gateway_tunnel(&tunnel);
            self.gateway_tunnel = tunnel;
        }
    }

    /// Records this host's addresses and passes them to the datapath.
    pub(crate) fn observe_host(&mut self, addresses: &[IpAddr]) {
        addresses.clone_into(&mut self.host);
        self.sync_kernel_addresses();
    }

    /// Passes the Services to the datapath, with the host's addresses.
    pub(crate) fn set_services(
        &mut self,
        ruleset: &Arc<ServiceRuleset>,
        installed: bool,
        has_flowtable: bool,
    ) {
        self.data_plane
            .set_services(ruleset, installed, &self.host, has_flowtable);
    }

    /// Tells the datapath which destination addresses the kernel must handle. These are the
    /// addresses of this host, and of the pods whose policies, limits or grants it enforces.
    fn sync_kernel_addresses(&mut self) {
        let host = self.host.iter().copied();
        let pods = self.policies.addresses().chain(self.kernel_pod_addresses());
        let all: Vec<IpAddr> = host.chain(pods).collect();
        if let Err(error) = self.data_plane.set_host_addresses(&all) {
            warn!(%error, "cannot update host addresses in the datapath; packets to some of them may be \
                 misrouted");
        }
    }

    fn kernel_pod_addresses(&self) -> Vec<IpAddr> {
        let pods = self.options.interfaces.iter();
        let pods = pods.filter(|it| it.needs_kernel(self.options.fallback.is_some()));
        pods.flat_map(|it| it.addresses.clone()).collect()
    }

    /// Replaces the desired pods and routes atomically. Returns the newly added pods and VTEPs. The
    /// caller must read the kernel's state for those pods and VTEPs, and pass that state to the
    /// reconciler.
    ///
    /// # Errors
    ///
    /// Fails without changing anything if they are inconsistent or the FIB rejects them.
    pub(crate) fn reconfigure(
        &mut self,
        interfaces: Vec<InterfaceOptions>,
        routes: impl Into<Arc<Vec<RouteOptions>>>,
        now: Instant,
    ) -> Result<(Vec<InterfaceId>, Vec<IpAddr>), AgentError> {
        let (interfaces, routes) = self.validate(interfaces, routes.into())?;
        // This is the last fallible step, and it is atomic.
        let vteps = self.set_routes(routes, now)?;
        let ids = self.set_interfaces(&interfaces, now);
        let before = self.kernel_pod_addresses();
        self.options.interfaces = interfaces;
        if before != self.kernel_pod_addresses() {
            self.sync_kernel_addresses();
        }
        self.fib.publish_soon(now);
        self.status_stale = true;
        Ok((ids, vteps))
    }

    /// Checks that the agent's options would still be valid if their pods were replaced by
    /// `interfaces` and their routes by `routes`. On success, returns both arguments unchanged.
    fn validate(
        &mut self,
        mut interfaces: Vec<InterfaceOptions>,
        mut routes: Arc<Vec<RouteOptions>>,
    ) -> Result<(Vec<InterfaceOptions>, Arc<Vec<RouteOptions>>), OptionsError> {
        let mut swap = |options: &mut AgentOptions| {
            std::mem::swap(&mut options.interfaces, &mut interfaces);
            std::mem::swap(&mut options.routes, &mut routes);
        };
        swap(&mut self.options);
        let result = self.options.check();
        swap(&mut self.options);
        result.map(|()| (interfaces, routes))
    }

    /// Returns a handle for reading the status.
    pub(crate) fn status(&self) -> StatusHandle {
        StatusHandle(self.status.subscribe())
    }

    /// Returns the desired state.
    pub(crate) fn options(&self) -> &AgentOptions {
        &self.options
    }

    /// Returns the agent's options, updated with the current name of each interface and the current
    /// binding of each pod to its interface. These differ from the configured values after an
    /// interface is renamed.
    pub(crate) fn current_options(&self) -> Cow<'_, AgentOptions> {
        let mut options = Cow::Borrowed(&self.options);
        let underlay = self.underlay.link().name(&self.options.underlay.name);
        if underlay != self.options.underlay.name {
            underlay.clone_into(&mut options.to_mut().underlay.name);
        }
        for interface in self
            .interfaces
            .values()
            .filter(|interface| interface.has_changed())
        {
            let mut interfaces = options.to_mut().interfaces.iter_mut();
            if let Some(wanted) = interfaces.find(|wanted| wanted.is_same_pod(&interface.options)) {
                wanted.binding.clone_from(&interface.options.binding);
                interface
                    .interface()
                    .clone_into(&mut wanted.endpoint.interface);
            }
        }
        options
    }

    /// Returns when the next timer expires, or `None` if no timer is pending.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        let retries = self.interfaces.values().filter_map(Endpoint::retry_at);
        let probes = self.route_index.next_due();
        let underlay = self.underlay.retry_at();
        let rest = self.fib.publish_at().into_iter().chain(underlay);
        retries.chain(probes).chain(rest).min()
    }

    /// Publishes the staged FIB updates if they are due. All changes from one round of the event
    /// loop are thus published together.
    pub(crate) fn publish_due(&mut self, now: Instant) {
        if self.fib.publish_at().is_some_and(|at| at <= now) {
            self.fib.publish_or_retry(&mut self.data_plane, now);
        }
    }
}

fn network_id(network: usize) -> Option<NetworkId> {
    u16::try_from(network).ok().map(NetworkId)
}

//! Reads kernel state for the reconciler. All of the state is read at startup. After that, only the
//! parts that are marked as dirty are read again.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Instant;

use ipnet::IpNet;
use tracing::{debug, warn};
use viaduct_fib::InterfaceId;
use viaduct_netlink::{Kernel, KernelError, UdpFlow};

use super::{Agent, RETRY_DELAY};
use crate::data_plane::DataPlane;
use crate::observe::{self, ObservedUnderlay};
use crate::options::AgentOptions;
use crate::reconciler::InitialObservation;

/// The kernel state that must be read again.
#[derive(Debug, Default)]
pub(super) struct DirtyState {
    pub(super) underlay: bool,
    pub(super) interfaces: BTreeSet<InterfaceId>,
    pub(super) vteps: BTreeSet<IpAddr>,
    pub(super) all_vteps: bool,
    /// The destinations of kernel routes that have changed.
    pub(super) routes: BTreeSet<IpNet>,
    pub(super) host: bool,
}

impl<D: DataPlane> Agent<D> {
    /// Rereads the kernel state that is marked in `dirty`. If a netlink request fails, schedules a
    /// full resync ahead of the next periodic one.
    pub(super) async fn resync_or_retry(&mut self, dirty: DirtyState) {
        if let Err(error) = self.resync_dirty(dirty).await {
            warn!(%error, "cannot read kernel state; will retry");
            self.needs_full_resync = true;
            self.resync_at = self.resync_at.min(Instant::now() + RETRY_DELAY);
        }
    }

    /// Rereads the kernel state that is marked in `dirty`. The underlay interface is read before
    /// the routes, because the routes depend on that interface. If reading one pod or VTEP fails,
    /// the remaining pods and VTEPs are still read.
    async fn resync_dirty(&mut self, mut dirty: DirtyState) -> Result<(), KernelError> {
        let kernel = &self.kernel;
        let reconciler = &mut self.reconciler;
        if dirty.host {
            let seen = observe::host(kernel).await?;
            reconciler.observe_host(&seen);
        }
        if dirty.underlay {
            let wanted = &reconciler.options().underlay;
            let tracked_index = reconciler.underlay.link().index();
            let seen = observe::underlay(kernel, wanted, tracked_index).await?;
            reconciler.observe_underlay(&seen, Instant::now());
        }
        let mut result = Ok(());
        for id in dirty.interfaces {
            let tracked_index = reconciler.interfaces.tracked_index(id);
            let Some(options) = reconciler.interfaces.options(id) else {
                continue;
            };
            match observe::interface(kernel, options, tracked_index).await {
                Ok(seen) => reconciler.observe_interface(id, &seen, Instant::now()),
                Err(error) => result = Err(error),
            }
        }
        if dirty.all_vteps {
            dirty.vteps.extend(reconciler.route_index.vteps());
        } else {
            for &prefix in &dirty.routes {
                dirty.vteps.extend(reconciler.route_index.vteps_in(prefix));
            }
        }
        for vtep in dirty.vteps {
            let Some(flow) = reconciler.flow_to(vtep) else {
                continue;
            };
            match observe::vtep(kernel, reconciler.underlay.index(), &flow).await {
                Ok(seen) => reconciler.observe_vtep(vtep, &seen, Instant::now()),
                Err(error) => result = Err(error),
            }
            if let Some(listener) = &mut self.path_mtus
                && let Some(mtu) = reconciler.take_mtu_probe(vtep, Instant::now())
                && let Err(error) = listener.probe(&flow, mtu)
            {
                debug!(%vtep, %error, "cannot send a path MTU probe");
            }
        }
        result
    }
}

/// Reads the host's addresses and the kernel's routes to all remote VTEPs.
pub(super) async fn observe_initial_state(
    kernel: &Kernel,
    options: &AgentOptions,
    underlay: ObservedUnderlay,
) -> Result<InitialObservation, KernelError> {
    let index = underlay.link.as_ref().map_or(0, |link| link.index);
    let mut observed = InitialObservation {
        underlay,
        vteps: BTreeMap::new(),
        host: observe::host(kernel).await?,
    };
    for route in &*options.routes {
        if let Entry::Vacant(entry) = observed.vteps.entry(route.vtep) {
            let network = options.networks.get(route.network);
            let flow = UdpFlow {
                source: options.underlay.addresses.same_family_as(route.vtep),
                destination: route.vtep,
                port: network.map_or(0, |network| network.udp_port),
            };
            entry.insert(observe::vtep(kernel, index, &flow).await?);
        }
    }
    Ok(observed)
}

//! Handles the ADD, DEL, CHECK, GC and STATUS requests that the CNI plugin forwards.
//!
//! ADD converts the request to an [`Endpoint`], which is validated and stored like a pod from
//! `viaduct pod add`.

mod adoption;
mod big_tcp;
mod container;
mod ipam;
mod keyed_lock;
mod naming;
mod resize;
mod unused;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use serde_json::{Value, json};
use tokio::time::timeout;
use viaduct_cni::protocol::{
    AddRequest, AddResult, AttachmentId, CniError, CniRequest, GcResult, PodName, PortMapping,
    PortMappingProtocol, code,
};
use viaduct_config::{Config, Endpoint, EntryError, UnknownPodPolicy};
use viaduct_fib::InterfaceId;
use viaduct_model::ObjectName;
use viaduct_netlink::{ConntrackFlow, Kernel, delete_conntrack_entries};
use viaduct_reconciler::{InterfaceState, StatusHandle, overlay_mtu};
use viaduct_router::netns_cookie_of;

pub(crate) use self::adoption::reconcile;
use self::container::{
    ContainerError, ContainerRoute, VethOptions, check, connect, gateway, remove,
};
pub(crate) use self::ipam::capacity::{capacity_error, prefix_usage};
use self::ipam::lost::{lost_address, lost_family};
use self::ipam::pool::IpamPool;
use self::keyed_lock::KeyedLock;
use self::naming::{alias, container_endpoint, derive_mac, network_index};
pub(crate) use self::resize::resize_containers;
use self::unused::PluginUse;
use crate::datapath::options::{big_tcp_obstacle, encryption_overhead};
use crate::datapath::shared_router::SharedRouter;
use crate::orchestrator::{
    ChangeRequest, ContainerRequest, OrchestratorHandle, StateSnapshot, is_interface_gone,
    since_boot,
};
use crate::policy;
use crate::state::checkpoint::{ContainerRecord, NetworkNamespace};
use crate::state::local_pods::has_pod_object;
use crate::state::pod_memif;

/// The handler for CNI requests. Clones share the IPAM reservations and the attachment locks.
#[derive(Clone)]
pub(crate) struct CniHandler {
    orchestrator: OrchestratorHandle,
    status: StatusHandle,
    router: SharedRouter,
    pool: IpamPool,
    locks: KeyedLock,
    plugin_use: Arc<PluginUse>,
}

impl CniHandler {
    pub(crate) fn new(
        orchestrator: OrchestratorHandle,
        status: StatusHandle,
        router: SharedRouter,
    ) -> Self {
        Self {
            orchestrator,
            status,
            router,
            pool: IpamPool::default(),
            locks: KeyedLock::default(),
            plugin_use: Arc::default(),
        }
    }

    /// Returns a pod that keeps waiting for an IP, if the runtime has never called the plugin.
    pub(crate) fn overdue_pod(&self, state: &StateSnapshot) -> Option<ObjectName> {
        self.plugin_use.overdue_pod(state)
    }

    /// Handles a CNI request. Returns a JSON reply, which the plugin converts to a CNI result or
    /// error.
    pub(crate) async fn handle(&self, request: CniRequest, namespace: Option<OwnedFd>) -> Value {
        let answer = match request {
            CniRequest::Add(wanted) => self.add(&wanted, namespace).await.map(to_json),
            CniRequest::Del(id) => self.del(&id).await.map(|()| json!({})),
            CniRequest::Check(id) => self.check(&id, namespace).await.map(to_json),
            CniRequest::Gc {
                configuration,
                valid,
            } => Ok(to_json(self.gc(&configuration, &valid).await)),
            CniRequest::Status { network } => self.status(network.as_deref()).map(|()| json!({})),
        };
        answer.unwrap_or_else(|refusal| {
            tracing::debug!(code = refusal.code, "CNI request failed: {refusal}");
            to_json(refusal)
        })
    }

    async fn add(
        &self,
        request: &AddRequest,
        namespace: Option<OwnedFd>,
    ) -> Result<AddResult, CniError> {
        self.plugin_use.record_add();
        let namespace = namespace.ok_or_else(no_namespace)?;
        let id = AttachmentId {
            container: request.container.clone(),
            interface: request.interface.clone(),
        };
        let _guard = self.locks.lock(&id).await;
        if self.find_container(&id).is_some() {
            if !is_interface_gone(&id.host_interface()).await {
                let text = format!("{id} is already connected: call DEL first");
                return Err(CniError::new(code::INVALID_ENVIRONMENT, text));
            }
            // The plugin has completed a DEL without the agent.
            self.release(&id).await?;
        }
        if let Some(pod) = &request.pod {
            self.wait_for_pod(pod).await?;
            self.wait_for_manifest(pod).await;
        }
        self.wait_for_peers(request).await?;
        let state = self.orchestrator.state();
        let config = state.desired.config();
        let network = network_index(config, request.network.as_deref())?;
        if !request.port_mappings.is_empty() && (network != 0 || !config.kernel_fallback.enabled) {
            let text = "portMappings need the kernel fallback: use the default network, with [kernel_fallback] \
                 enabled";
            return Err(CniError::new(code::INVALID_CONFIGURATION, text));
        }
        let mut requested = request.addresses.iter();
        if let Some(why) = requested.find_map(|it| lost_address(&state, network, *it)) {
            return Err(CniError::new(code::TRY_AGAIN_LATER, why));
        }
        let reserved = if request.addresses.is_empty() {
            self.pool.allocate(network, &state, since_boot())?
        } else {
            self.pool.reserve(network, &request.addresses)?
        };
        let endpoint = container_endpoint(config, request, &id, network, &reserved.addresses)?;
        let veth = VethOptions {
            alias: alias(config, request, &id),
            host_mac: derive_mac(&id, "host"),
            name: id.interface.clone(),
            mtu: self.mtu(config, request).await?,
            queues: Some(config.af_xdp.pod_queues).filter(|it| *it > 1),
            offload_limit: if config.underlay.big_tcp {
                big_tcp::offload_limit(&self.status.get(), big_tcp_obstacle(config, &endpoint))
                    .await
            } else {
                None
            },
            prefixes: config.networks[network].cluster_prefixes.clone(),
        };
        // Kernels before 5.14 have no netns cookies. `connect` reports any other error.
        let cookie = netns_cookie_of(&namespace).ok();
        let inside = cookie.map(|cookie| NetworkNamespace {
            cookie,
            path: request.namespace.clone(),
        });
        let routes = connect(endpoint.clone(), veth.clone(), namespace)
            .await
            .map_err(to_cni_error)?;
        let attached = add_result(&endpoint, &veth, &routes);
        let added = self.attach(request, &id, endpoint, inside, attached).await;
        if added.is_err() {
            disconnect(&id.host_interface()).await?;
        }
        // The addresses stay reserved until the desired state has them, or the veth is gone.
        drop(reserved);
        added
    }

    /// Waits until gossip shows whether another node holds this node's prefixes. A Node object
    /// reserves those of the default network, unless Node manifests conflict.
    async fn wait_for_peers(&self, request: &AddRequest) -> Result<(), CniError> {
        const JOIN_TIMEOUT: Duration = Duration::from_secs(20);
        const VOTE_TIMEOUT: Duration = Duration::from_secs(10);
        let state = self.orchestrator.state();
        let config = state.desired.config();
        let mut states = self.orchestrator.states();
        // Proceed after the timeout: there may be no peer, and the conflict may be another Node's.
        let _ = timeout(VOTE_TIMEOUT, states.wait_for(|it| !it.merged.awaits_votes)).await;
        if state.has_node() && network_index(config, request.network.as_deref())? == 0 {
            return Ok(());
        }
        let joined = states.wait_for(|state| !state.merged.is_joining);
        if timeout(JOIN_TIMEOUT, joined).await.is_ok() {
            return Ok(());
        }
        let text = "this node is still waiting for the other nodes' prefixes, because no gossip peer \
             responds; if it is the first node, add its own address to `peers` in [gossip]";
        Err(CniError::new(code::TRY_AGAIN_LATER, text))
    }

    /// Waits for a Pod manifest that may just have been written. Without its labels, the pod's first
    /// packets would miss their egress policy. A container need not have a manifest.
    async fn wait_for_manifest(&self, pod: &PodName) {
        const RELOAD_TIME: Duration = Duration::from_secs(3);
        let mut states = self.orchestrator.states();
        let known = states.wait_for(|state| {
            let config = state.desired.config();
            let cluster = state.cluster.as_ref().filter(|_| config.uses_manifests());
            cluster.is_none_or(|it| {
                it.cluster.egress.policies.is_empty() || has_pod_object(config, &it.cluster, pod)
            })
        });
        let _ = timeout(RELOAD_TIME, known).await;
    }

    /// Waits up to the configured `pod_timeout` for the API server to report the Pod. If the wait
    /// times out, the `unknown_pods` setting decides whether the CNI ADD fails.
    async fn wait_for_pod(&self, pod: &PodName) -> Result<(), CniError> {
        let settings = self
            .orchestrator
            .state()
            .desired
            .config()
            .containers
            .clone();
        let mut states = self.orchestrator.states();
        let has_policies = |state: &StateSnapshot| {
            policy::is_pod_synced(state.desired.config(), state.cluster.as_ref(), pod)
        };
        let known = states.wait_for(|state| {
            let cluster = state.cluster.as_ref().map(|it| &*it.cluster);
            has_policies(state) && !pod_memif::awaits_object(state.desired.config(), cluster, pod)
        });
        if timeout(settings.pod_timeout, known).await.is_ok() {
            return Ok(());
        }
        let has = match settings.unknown_pods {
            _ if has_policies(&self.orchestrator.state()) => "it has no memif until then",
            UnknownPodPolicy::Closed => "it is isolated until then",
            UnknownPodPolicy::Open => "no network policy is enforced for it until then",
            UnknownPodPolicy::Refused => {
                let text = format!(
                    "the API servers have not reported pod {pod} yet, and [containers] has \
                     `unknown_pods = \"fail\"`"
                );
                return Err(CniError::new(code::TRY_AGAIN_LATER, text));
            }
        };
        tracing::warn!(%pod, "the API servers have not reported this pod yet: {has}");
        Ok(())
    }

    /// Adds a container to the agent's desired state. The container's veth pair must already exist.
    /// On success, returns `attached`, which is the reply to the CNI ADD.
    async fn attach(
        &self,
        request: &AddRequest,
        id: &AttachmentId,
        endpoint: Endpoint,
        namespace: Option<NetworkNamespace>,
        attached: AddResult,
    ) -> Result<AddResult, CniError> {
        let container = ContainerRecord {
            id: id.clone(),
            configuration: request.configuration.clone(),
            pod: request.pod.clone(),
            name: request.name.clone(),
            port_mappings: request.port_mappings.clone(),
            memif_ports: request.memif_ports.clone(),
            netns: request.namespace.clone().filter(|_| namespace.is_none()),
            namespace,
            attached: attached.clone(),
            adopted: false,
        };
        let attach = ContainerRequest::Attach(Arc::new((endpoint, container)));
        let change = ChangeRequest::Container(attach);
        let done = self.orchestrator.change(change).await;
        done.map_err(|error| {
            let code = match error.downcast_ref::<CniError>() {
                Some(refusal) => refusal.code,
                None if error.is::<EntryError>() => code::INVALID_CONFIGURATION,
                None => code::TRY_AGAIN_LATER,
            };
            CniError::new(code, format!("{id} cannot be connected: {error:#}"))
        })?;
        flush_conntrack(&request.port_mappings).await;
        let status = self.status.get();
        let mut interfaces = status.interfaces.iter();
        if let Some(interface) = interfaces.find(|it| it.interface == attached.host_interface) {
            self.router.await_memif(InterfaceId(interface.id)).await;
        }
        Ok(attached)
    }

    /// Returns the MTU for a container's interface. This is the MTU in `request` if it has one, and
    /// otherwise the largest MTU that the overlay supports.
    async fn mtu(&self, config: &Config, request: &AddRequest) -> Result<u32, CniError> {
        let later = |error: String| CniError::new(code::TRY_AGAIN_LATER, error);
        let status = self.status.get();
        let name = &status.underlay_interface;
        let kernel = Kernel::open().map_err(|error| later(error.to_string()))?;
        let underlay = kernel.link_by_name(name).await;
        let underlay = underlay.map_err(|error| later(format!("the underlay: {error}")))?;
        let own = status.underlay_addresses.first().copied();
        let own = own.ok_or_else(|| later(format!("the underlay {name} has no address yet")))?;
        let vxlan_mtu = underlay.mtu.saturating_sub(encryption_overhead(config));
        let max_mtu = u32::from(overlay_mtu(vxlan_mtu, own));
        match request.mtu {
            Some(mtu) if mtu > max_mtu => {
                let text = format!("`mtu` is {mtu}, but the overlay supports at most {max_mtu}");
                Err(CniError::new(code::INVALID_CONFIGURATION, text))
            }
            mtu => Ok(mtu.unwrap_or(max_mtu)),
        }
    }

    async fn del(&self, id: &AttachmentId) -> Result<(), CniError> {
        let _guard = self.locks.lock(id).await;
        self.release(id).await
    }

    /// Removes a container from the agent's state and deletes its veth. The caller must hold the
    /// container's lock.
    async fn release(&self, id: &AttachmentId) -> Result<(), CniError> {
        if let Some(container) = self.find_container(id) {
            let done = self
                .orchestrator
                .change(ChangeRequest::Container(ContainerRequest::Detach(
                    container.id,
                )))
                .await;
            done.map_err(|error| {
                let text = format!("{id} cannot be disconnected: {error:#}");
                CniError::new(code::TRY_AGAIN_LATER, text)
            })?;
            flush_conntrack(&container.port_mappings).await;
        }
        // Even without a record, an interrupted ADD may have left a veth.
        disconnect(&id.host_interface()).await
    }

    async fn check(
        &self,
        id: &AttachmentId,
        namespace: Option<OwnedFd>,
    ) -> Result<AddResult, CniError> {
        let namespace = namespace.ok_or_else(no_namespace)?;
        let container = self.find_container(id).ok_or_else(|| {
            CniError::new(code::UNKNOWN_CONTAINER, format!("{id} is not connected"))
        })?;
        let attached = container.attached;
        let status = self.status.get();
        let mut interfaces = status.interfaces.iter();
        let interface = interfaces.find(|interface| interface.interface == attached.host_interface);
        if let Some(InterfaceState::Down { reason, .. }) =
            interface.map(|interface| &interface.state)
        {
            let text = format!("the packets of {id} are not forwarded: {reason}");
            return Err(CniError::new(code::CHECK_MISMATCH, text));
        }
        let addresses = attached.addresses.iter().map(|(it, _)| *it).collect();
        let routes = attached
            .routes
            .iter()
            .map(|&(destination, gateway)| ContainerRoute {
                destination,
                gateway,
            });
        check(id.interface.clone(), addresses, routes.collect(), namespace)
            .await
            .map_err(to_cni_error)?;
        Ok(attached)
    }

    /// Handles a CNI GC for the CNI network named `configuration`, by deleting every attachment
    /// that `valid` does not list. A failed deletion does not stop the remaining deletions.
    async fn gc(&self, configuration: &str, valid: &[AttachmentId]) -> GcResult {
        let valid: BTreeSet<&AttachmentId> = valid.iter().collect();
        let state = self.orchestrator.state();
        let all = state.desired.containers().map(|(_, container)| container);
        let unknown = all.filter(|it| it.configuration == configuration && !valid.contains(&it.id));
        let mut collected = GcResult::default();
        for ContainerRecord { id, .. } in unknown {
            tracing::info!(%id, "CNI GC: removing an attachment that the runtime does not list");
            match self.del(id).await {
                Ok(()) => collected.removed.push(id.clone()),
                Err(refusal) => collected.failed.push(refusal.error),
            }
        }
        collected
    }

    /// Handles CNI STATUS: fails if the network has no capacity for another container.
    fn status(&self, name: Option<&str>) -> Result<(), CniError> {
        let state = self.orchestrator.state();
        let config = state.desired.config();
        let network = network_index(config, name)?;
        lost_family(&state, network)
            .or_else(|| capacity_error(&state, network))
            .map_or(Ok(()), |why| Err(CniError::new(code::UNAVAILABLE, why)))
    }

    fn find_container(&self, id: &AttachmentId) -> Option<ContainerRecord> {
        let state = self.orchestrator.state();
        let host = id.host_interface();
        let mut all = state.desired.containers().map(|(_, container)| container);
        // An adopted record may lack the container's ID.
        all.find(|it| it.id == *id || (it.adopted && it.attached.host_interface == host))
            .cloned()
    }
}

/// Builds the reply to ADD for a container whose veth has been created.
fn add_result(endpoint: &Endpoint, veth: &VethOptions, routes: &[ContainerRoute]) -> AddResult {
    let addresses = endpoint.addresses.iter().map(|&it| (it, gateway(it)));
    let routes = routes.iter().map(|it| (it.destination, it.gateway));
    AddResult {
        host_interface: endpoint.interface.clone(),
        host_mac: veth.host_mac.to_string(),
        mac: endpoint.mac.map(|mac| mac.to_string()).unwrap_or_default(),
        mtu: veth.mtu,
        addresses: addresses.collect(),
        routes: routes.collect(),
    }
}

fn to_json(reply: impl Serialize) -> Value {
    serde_json::to_value(reply).expect("plain data")
}

fn no_namespace() -> CniError {
    CniError::new(code::DECODING, "no network namespace came with the request")
}

fn to_cni_error(error: ContainerError) -> CniError {
    let code = match &error {
        ContainerError::Exists(_) | ContainerError::HostNamespace => code::INVALID_ENVIRONMENT,
        ContainerError::Mismatch(_) => code::CHECK_MISMATCH,
        ContainerError::Namespace(_) => code::UNKNOWN_CONTAINER,
        ContainerError::HostExists(_) | ContainerError::Kernel(_) => code::TRY_AGAIN_LATER,
    };
    CniError::new(code, error)
}

/// Deletes the UDP conntrack entries for the hostPorts in `mappings`, so that existing flows use
/// the current port mappings.
async fn flush_conntrack(mappings: &[PortMapping]) {
    let udp = mappings
        .iter()
        .filter(|it| it.protocol == PortMappingProtocol::Udp);
    let ports: BTreeSet<u16> = udp.map(|it| it.host_port).collect();
    if ports.is_empty() {
        return;
    }
    let forgotten = async {
        let host = Kernel::open()?.all_addresses().await?;
        let host: BTreeSet<IpAddr> = host.iter().map(|it| it.address.addr()).collect();
        let stale = |ConntrackFlow { to, .. }: ConntrackFlow| {
            ports.contains(&to.port()) && host.contains(&to.ip())
        };
        delete_conntrack_entries(viaduct_ir::Protocol::Udp, stale)
            .await
            .map_err(anyhow::Error::from)
    };
    if let Err(error) = forgotten.await {
        tracing::warn!(
            "cannot delete conntrack entries, so UDP flows to ports {ports:?} may keep their old \
             destination: {error:#}"
        );
    }
}

async fn disconnect(host: &str) -> Result<(), CniError> {
    let removed = async { remove(&Kernel::open()?, host).await };
    removed
        .await
        .map_err(|error| CniError::new(code::TRY_AGAIN_LATER, error))
}

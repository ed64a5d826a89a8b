//! Implements `viaduct explain`, which predicts how a packet would be handled, and why.
//!
//! Nothing is sent and the datapath is not changed. The packet exists only in memory, and the FIB
//! is read in the same way as by the workers.

mod advice;
mod context;
mod directory;
mod dns;
mod egress;
mod encryption;
mod external;
mod failed_step;
mod native;
mod packet;
mod passed_steps;
mod reply;
mod service;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use anyhow::{Context as _, bail, ensure};
pub(crate) use viaduct_api::explain::ProbeProtocol;
use viaduct_api::explain::{ExplainRequest, Explanation};
use viaduct_api::routes::{Route, Routes};
use viaduct_encap::{IpPacket, MacAddr, OuterHeaders, Tunnel, TunnelParams, flow};
use viaduct_fib::{Fib, FibReaderFactory, InterfaceId, NetworkId};
use viaduct_reconciler::InterfaceStatus;
use viaduct_router::{DatapathChoice, FallbackReason, ForwardingPrediction, Router, explain};

use self::context::ExplainCase;
use self::directory::{EndpointDirectory, EndpointLocation};
pub use self::packet::parse_hex;
use self::packet::{DSCP, ether_type, transport_protocol};
pub(crate) use self::packet::{SyntheticPacket, frame};
use self::service::ServiceMatch;
use crate::kubernetes::dns_service;
use crate::policy::PolicyView;
use crate::report::ReportView;
use crate::services::maps::ServiceMaps;

/// The initial TTL or hop limit of a pod's packets.
const INITIAL_TTL: u8 = 64;
/// The name by which the datapath refers to the underlay interface.
const UNDERLAY: &str = "underlay";

/// The node state from which an explanation is computed.
pub(crate) struct ExplainInputs<'a> {
    pub(crate) view: &'a ReportView<'a>,
    /// Creates readers of the FIB.
    pub(crate) tables: &'a FibReaderFactory,
    /// The routes to other nodes.
    pub(crate) routes: &'a Routes,
    /// The cluster state for policy evaluation, or `None` if policies are not enforced.
    pub(crate) policy_view: Option<&'a PolicyView>,
    pub(crate) services: &'a ServiceMaps,
}

/// Explains how this node would handle a packet.
///
/// # Errors
/// Fails if the request is invalid or ambiguous, or if only another node can answer it.
pub(crate) fn explain_request(
    inputs: &ExplainInputs<'_>,
    request: &ExplainRequest,
) -> anyhow::Result<Explanation> {
    let cluster = inputs.view.state.cluster.as_ref().map(|it| &*it.cluster);
    let policy_cluster = inputs.policy_view.map(|it| &it.cluster);
    let directory = EndpointDirectory::new(inputs.view, policy_cluster.or(cluster), inputs.routes);
    match request {
        ExplainRequest::Packet {
            from,
            to,
            protocol,
            source_port,
            port,
            size,
        } => {
            let mut template = PacketTemplate {
                inputs,
                directory: &directory,
                protocol: *protocol,
                source_port: *source_port,
                port: *port,
                size: *size,
                domain: None,
            };
            match template.domain_destination(from, to) {
                Some((name, address)) => {
                    template.domain = Some(name);
                    template.explain(from, &address.to_string())
                }
                None => template.explain(from, to),
            }
        }
        ExplainRequest::Frame { frame, port } => {
            explain_frame(inputs, &directory, &parse_hex(frame)?, port)
        }
    }
}

/// The fields of the packet to explain, other than its addresses, and the node's state.
struct PacketTemplate<'a> {
    inputs: &'a ExplainInputs<'a>,
    directory: &'a EndpointDirectory<'a>,
    protocol: ProbeProtocol,
    source_port: u16,
    port: Option<u16>,
    size: Option<u16>,
    /// The domain name by which the request gives the destination.
    domain: Option<Arc<str>>,
}

/// The destination port that is used if the request does not specify one.
const DEFAULT_PORT: u16 = 80;

impl PacketTemplate<'_> {
    fn explain(&self, from: &str, to: &str) -> anyhow::Result<Explanation> {
        let (inputs, directory) = (self.inputs, self.directory);
        let (source, target) = self.resolve_endpoints(from, to)?;
        inputs.ensure_not_granted(source)?;
        if let ExplainTarget::Address(address) = &target {
            inputs.ensure_not_granted(*address)?;
        }
        let network = network_of(directory, inputs.view, source, target.address());
        let location = directory.locate(&network, source);
        match location {
            EndpointLocation::LocalPod(interface) => {
                self.explain_from_local_pod((source, interface), target)
            }
            EndpointLocation::Remote(route) => {
                let node = location.node().unwrap_or_default();
                let ExplainTarget::Address(address) = target else {
                    bail!(
                        "{from} is on node {node}, which selects the Service's backend: run this \
                         there, or name a backend pod"
                    );
                };
                let EndpointLocation::LocalPod(interface) = directory.locate(&network, address)
                else {
                    let to = self.domain.as_deref().unwrap_or(to);
                    bail!(
                        "neither {from} nor {to} is on this node: run this on node {node}, where \
                         {from} is"
                    );
                };
                self.explain_from_remote_node((source, route), (address, interface))
            }
            EndpointLocation::Host => bail!(
                "{from} is this node itself: the kernel routes its packets (see `ip route get`)"
            ),
            EndpointLocation::Outside => {
                external::explain_from_external_client(self, source, target)
            }
        }
    }

    /// Resolves `from` and `to` to a source address and a destination of the same address family.
    fn resolve_endpoints(&self, from: &str, to: &str) -> anyhow::Result<(IpAddr, ExplainTarget)> {
        let (inputs, directory) = (self.inputs, self.directory);
        let sources = directory.addresses(from)?;
        let services = service::known_services(inputs.view);
        let protocol = transport_protocol(self.protocol);
        let dns = inputs.view.state.desired.config().dns.as_ref();
        // Pod and interface names may contain dots, and take precedence over DNS names.
        let by_dns = service::from_dns_name(to, dns.map(|it| it.zone.as_str()))
            .filter(|name| service::exists(&services, name) && directory.matching(to).is_empty());
        let mut targets = Vec::new();
        if let Ok(address) = to.parse() {
            let found = service::find_by_address(&services, address, protocol, self.port)?;
            targets.push(found.map_or(ExplainTarget::Address(address), ExplainTarget::Service));
        } else if let Some(name) = by_dns {
            let found = service::find_by_name(&services, &name, protocol, self.port)?;
            targets.extend(found.into_iter().map(ExplainTarget::Service));
        } else if service::exists(&services, to) {
            ensure!(
                directory.matching(to).is_empty(),
                "{to} is both a Service and a pod: use an IP address, or the Service's DNS name \
                 (NAME.NAMESPACE.svc)"
            );
            let found = service::find_by_name(&services, to, protocol, self.port)?;
            targets.extend(found.into_iter().map(ExplainTarget::Service));
        } else {
            let addresses = directory.addresses(to)?.into_iter();
            targets.extend(addresses.map(ExplainTarget::Address));
        }
        for source in sources {
            let same = |it: &ExplainTarget| it.address().is_ipv4() == source.is_ipv4();
            if let Some(at) = targets.iter().position(same) {
                return Ok((source, targets.swap_remove(at)));
            }
        }
        bail!("{from} and {to} have no address family in common")
    }

    fn packet(&self, from: IpAddr, to: IpAddr, port: u16, hops: u8) -> SyntheticPacket {
        SyntheticPacket {
            from,
            to,
            protocol: self.protocol,
            source_port: self.source_port,
            port,
            size: self.size,
            ttl: hops,
        }
    }

    /// Returns the pod and port to which this node maps `at`, if that is one of its hostPorts.
    fn host_port(&self, network: &str, at: SocketAddr) -> Option<SocketAddr> {
        let (view, protocol) = (self.inputs.view, transport_protocol(self.protocol)?);
        let EndpointLocation::Host = self.directory.locate(network, at.ip()) else {
            return None;
        };
        let mappings = view.state.desired.host_ports();
        view.agent.interfaces.iter().find_map(|pod| {
            let mapping = mappings.get(pod.name.as_str())?.iter().find(|it| {
                (it.protocol, it.port) == (protocol, at.port())
                    && it.host.is_none_or(|it| it == at.ip())
            })?;
            let address = (pod.addresses.iter()).find(|it| it.is_ipv4() == at.is_ipv4())?;
            Some(SocketAddr::new(*address, mapping.to))
        })
    }

    /// Explains a packet that a local pod sends.
    fn explain_from_local_pod(
        &self,
        (source, interface): (IpAddr, &InterfaceStatus),
        target: ExplainTarget,
    ) -> anyhow::Result<Explanation> {
        let mut to = (target.address(), self.port.unwrap_or(DEFAULT_PORT));
        let mut service = None;
        if let ExplainTarget::Service(found) = &target {
            to.1 = found.frontend.port;
        }
        let query = self.inputs.proxied_query(source, to, self.protocol);
        // A node-local DNS cache can take over a ClusterIP.
        let is_cached = to.1 == dns_service::PORT
            && (self.inputs.policy_view).is_some_and(|it| it.name_servers.contains(&to.0));
        if let (ExplainTarget::Service(found), None, false) = (target, &query, is_cached) {
            let by = found.mechanism_for_pod(self.inputs, interface, source);
            let backend = found.backend().filter(|_| found.admits(source));
            to = backend.map_or((found.frontend.address, found.frontend.port), |it| {
                (it.ip(), it.port())
            });
            service = Some((found, by));
        }
        let at = SocketAddr::from(to);
        let mapped = (self.host_port(&interface.network, at))
            .filter(|_| service.is_none() && query.is_none());
        let to = mapped.map_or(to, |it| (it.ip(), it.port()));
        let packet = self.packet(source, to.0, to.1, INITIAL_TTL);
        let ip = packet.to_bytes()?;
        let ingress = InterfaceId(interface.id);
        let simulation = self.inputs.simulate(ingress, |fib, _| {
            let pod = fib.interface(ingress);
            pod.map(|pod| frame(pod.gateway_mac, pod.mac, &ip))
        });
        let mut case = ExplainCase::new(self.inputs, self.directory, &interface.network, ingress);
        // Policies see the backend, which the name of a Service does not allow.
        case.domain = self.domain.clone().filter(|_| service.is_none());
        case.service = service;
        case.host_port = mapped.map(|it| (at, it));
        Ok(case.with_packet(packet, ip.len()).finish(&simulation))
    }

    /// Explains a packet that another node sends to a local pod.
    fn explain_from_remote_node(
        &self,
        (source, route): (IpAddr, &Route),
        (address, interface): (IpAddr, &InterfaceStatus),
    ) -> anyhow::Result<Explanation> {
        let packet = self.packet(
            source,
            address,
            self.port.unwrap_or(DEFAULT_PORT),
            INITIAL_TTL - 1,
        );
        let ip = packet.to_bytes()?;
        let vtep: IpAddr = route.vtep.parse().context("the route has no VTEP")?;
        let own = self.inputs.view.agent.underlay_addresses.iter();
        let own = own.copied().find(|it| it.is_ipv4() == vtep.is_ipv4());
        let own = own.with_context(|| {
            format!("this node has no underlay address in the same family as {vtep}")
        })?;
        let network = self.inputs.network(&interface.network)?;
        let simulation = self.inputs.simulate(InterfaceId::UNDERLAY, |fib, router| {
            let mac = router
                .attached(InterfaceId::UNDERLAY)
                .and_then(|it| it.own_mac);
            encapsulate(fib, network, (vtep, own), mac, &ip)
        });
        let case = ExplainCase::new(
            self.inputs,
            self.directory,
            &interface.network,
            InterfaceId::UNDERLAY,
        );
        Ok(case.with_packet(packet, ip.len()).finish(&simulation))
    }
}

/// The destination of the packet to explain.
enum ExplainTarget {
    Address(IpAddr),
    Service(ServiceMatch),
}

impl ExplainTarget {
    fn address(&self) -> IpAddr {
        match self {
            Self::Address(address) => *address,
            Self::Service(found) => found.frontend.address,
        }
    }
}

/// Returns the name of the network in which to explain a packet. This is the source's network if
/// the source is a local pod, else the destination's network if the destination is a local pod,
/// else the default network.
fn network_of(
    directory: &EndpointDirectory<'_>,
    view: &ReportView<'_>,
    from: IpAddr,
    to: IpAddr,
) -> String {
    let networks = &view.state.desired.config().networks;
    let has = |address| {
        let mut names = networks.iter().map(|network| &network.name);
        names.find(|name| directory.locate(name, address).local_pod().is_some())
    };
    let name = has(from).or_else(|| has(to));
    let first = networks.first().map(|network| &network.name);
    name.or(first).cloned().unwrap_or_default()
}

/// Encapsulates an IP packet as a remote VTEP would send it to this node.
fn encapsulate(
    fib: &Fib,
    network: NetworkId,
    (source, destination): (IpAddr, IpAddr),
    mac: Option<MacAddr>,
    ip: &[u8],
) -> Option<Vec<u8>> {
    let network = fib.network(network)?;
    let unknown = MacAddr([0; 6]);
    let tunnel = Tunnel::new(&TunnelParams {
        outer_source_mac: unknown,
        outer_destination_mac: mac.unwrap_or(unknown),
        source,
        destination,
        udp_port: network.udp_port,
        udp_checksum6: false,
        vni: network.vni,
        inner_source_mac: unknown,
        inner_destination_mac: network.vtep_macs.for_underlay(source),
        hop_limit: INITIAL_TTL,
        dscp: DSCP,
        mtu: u16::MAX,
    });
    let mut wire = vec![0; tunnel.header_len()];
    wire.extend_from_slice(ip);
    let packet = IpPacket::parse(ip, ether_type(ip)).ok()?;
    let source_port = flow::source_port(flow::flow_hash(&packet));
    tunnel
        .write(&mut wire, ether_type(ip), source_port, 0)
        .ok()?;
    Some(wire)
}

/// The result of simulating a frame against the FIB and the eBPF programs.
struct FrameSimulation {
    /// The simulated frame and the FIB's verdict on it. `None` if no frame could be built, for
    /// example because the interface is not in the FIB.
    frame: Option<(Vec<u8>, ForwardingPrediction)>,
    datapath: DatapathChoice,
}

impl ExplainInputs<'_> {
    /// Builds a frame by calling `make`, and simulates its forwarding. Both steps use the same
    /// snapshot of the FIB.
    fn simulate(
        &self,
        ingress: InterfaceId,
        make: impl FnOnce(&Fib, &Router) -> Option<Vec<u8>>,
    ) -> FrameSimulation {
        let reader = self.tables.reader();
        // Take the lock first, to avoid blocking while holding the FIB snapshot.
        let router = self.view.router.lock();
        let table = reader.load();
        let mut datapath = DatapathChoice::Kernel(FallbackReason::NotAttached);
        let frame = make(&table, &router).map(|frame| {
            let explained = explain(&table, ingress, &frame);
            datapath = router.predict_datapath(&table, ingress, &frame, &explained);
            (frame, explained)
        });
        FrameSimulation { frame, datapath }
    }

    /// Fails if a local pod has a grant for `address`. The FIB knows neither such a source nor the
    /// operator's route to it.
    fn ensure_not_granted(&self, address: IpAddr) -> anyhow::Result<()> {
        let interfaces = &self.view.state.merged.wanted.interfaces;
        let mut prefixes = interfaces.iter().flat_map(|it| &it.granted_sources);
        if let Some(prefix) = prefixes.find(|it| it.contains(&address)) {
            bail!(
                "{address} is in the source grant {prefix}: the kernel routes its packets (see \
                 `ip route get`), and `viaduct policy why` has the policies' verdict"
            );
        }
        Ok(())
    }

    fn network(&self, name: &str) -> anyhow::Result<NetworkId> {
        let networks = &self.view.state.desired.config().networks;
        let at = networks.iter().position(|network| network.name == name);
        let at = at.and_then(|at| u16::try_from(at).ok());
        at.map(NetworkId).context("the pod's network is not known")
    }
}

/// Explains how this node would handle a given Ethernet frame that arrives on the named port
/// (interface).
fn explain_frame(
    inputs: &ExplainInputs<'_>,
    directory: &EndpointDirectory<'_>,
    frame: &[u8],
    port: &str,
) -> anyhow::Result<Explanation> {
    let (ingress, network) = if port == UNDERLAY {
        let vni = OuterHeaders::parse(frame).map_or(0, |outer| outer.vni.get());
        let networks = &inputs.view.state.desired.config().networks;
        let its = networks.iter().find(|it| it.vni == vni);
        let network = its.or(networks.first()).map(|it| it.name.clone());
        (InterfaceId::UNDERLAY, network.unwrap_or_default())
    } else {
        let interface = directory.interface(port)?;
        (InterfaceId(interface.id), interface.network.clone())
    };
    let simulation = inputs.simulate(ingress, |fib, _| {
        let restore = || native::restore_tunnel(inputs, directory, fib, frame);
        let restored = (ingress == InterfaceId::UNDERLAY).then(restore).flatten();
        restored.or_else(|| Some(frame.to_vec()))
    });
    if let Some(packet) = (simulation.frame.as_ref()).and_then(|it| it.1.packet.as_ref()) {
        inputs.ensure_not_granted(packet.src)?;
        inputs.ensure_not_granted(packet.dst)?;
    }
    Ok(ExplainCase::new(inputs, directory, &network, ingress).finish(&simulation))
}

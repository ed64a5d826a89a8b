//! Direct server return (DSR): tunnels external clients' packets to a node with a backend, which
//! replies to the client directly.

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use anyhow::Context;
use viaduct_encap::{MacAddr, Tunnel, TunnelParams};
use viaduct_fib::{DSR_MAC, DSR_VNI};
use viaduct_ir::Services;
use viaduct_reconciler::{AgentStatus, NarrowPaths, NetworkOptions, RouteOptions, overlay_mtu};
use viaduct_router::{BackendNodes, DsrBalancer, DsrOptions};

use super::load_backoff::LoadBackoff;
use crate::datapath::options::network_options;
use crate::orchestrator::StateSnapshot;

/// The TTL or hop limit of the tunnelled packets.
const HOP_LIMIT: u8 = 64;

/// The DSR program, and the tunnels to other nodes.
#[derive(Default)]
pub(super) struct DsrState {
    pub(super) loaded: Option<DsrBalancer>,
    backoff: LoadBackoff,
    inputs: TunnelInputs,
    nodes: Arc<BackendNodes>,
}

/// The routes, underlay addresses and MTUs from which the tunnels are derived.
#[derive(Default)]
struct TunnelInputs {
    routes: Vec<RouteOptions>,
    own: Vec<IpAddr>,
    mtu: u16,
    paths: NarrowPaths,
}

impl DsrState {
    /// Loads the program if necessary, and updates its maps. Returns the maps' problems.
    pub(super) fn sync(
        &mut self,
        pins: &Path,
        services: &Services,
        state: &StateSnapshot,
        agent: &AgentStatus,
    ) -> anyhow::Result<Vec<String>> {
        let networks = network_options(state.desired.config());
        let network = networks.first().context("no network is configured")?;
        let underlay = agent.underlay.context("the underlay cannot be used")?;
        anyhow::ensure!(
            underlay.is_ethernet,
            "DSR needs an Ethernet underlay, so this node NATs external traffic"
        );
        let mtu = u16::try_from(underlay.mtu).unwrap_or(u16::MAX);
        let own = &agent.underlay_addresses;
        let routes = &state.merged.wanted.routes;
        let (known, paths) = (&self.inputs, &agent.narrow_paths);
        if (&known.routes, &known.own, known.mtu, &known.paths) != (routes, own, mtu, paths) {
            self.inputs = TunnelInputs {
                routes: routes.clone(),
                own: own.clone(),
                mtu,
                paths: Arc::clone(paths),
            };
            self.nodes = Arc::new(backend_nodes(network, &self.inputs));
        }
        let options = DsrOptions {
            pins: pins.to_owned(),
            underlay: agent.underlay_interface.clone(),
            index: underlay.index,
            tunnel_port: network.udp_port,
        };
        if let Some(loaded) = self.loaded.as_mut().filter(|it| *it.options() == options) {
            loaded.set(services, &self.nodes);
            return Ok(loaded.problems());
        }
        self.loaded = None;
        // Populate the maps before attaching the program.
        let started = self.backoff.attempt(|| {
            let mut loaded = DsrBalancer::load(options)?;
            loaded.set(services, &self.nodes);
            loaded.attach()?;
            Ok(loaded)
        });
        let why = "cannot start DSR, so this node NATs external traffic and backends on other \
                   nodes do not see the client IP";
        Ok(self.loaded.insert(started.context(why)?).problems())
    }
}

fn backend_nodes(network: &NetworkOptions, inputs: &TunnelInputs) -> BackendNodes {
    let (mtu, paths) = (inputs.mtu, &inputs.paths);
    let mut nodes = BackendNodes::default();
    for route in inputs.routes.iter().filter(|route| route.network == 0) {
        let like = |it: &&IpAddr| it.is_ipv4() == route.vtep.is_ipv4();
        let Some(source) = inputs.own.iter().find(like) else {
            continue;
        };
        let headers = mtu - overlay_mtu(mtu.into(), *source);
        let tunnel = Tunnel::new(&TunnelParams {
            // The kernel fills in the outer MACs.
            outer_source_mac: MacAddr([0; 6]),
            outer_destination_mac: MacAddr([0; 6]),
            source: *source,
            destination: route.vtep,
            udp_port: network.udp_port,
            udp_checksum6: false,
            vni: DSR_VNI,
            // The inner source must differ from the receiving device's MAC, or the kernel assumes a
            // loop.
            inner_source_mac: network.vtep_macs.for_underlay(route.vtep),
            inner_destination_mac: DSR_MAC,
            hop_limit: HOP_LIMIT,
            dscp: network.dscp,
            mtu: paths.get(&route.vtep).map_or(mtu, |it| it + headers),
        });
        let hosts = route.ips().in_cluster().map(ipnet::IpNet::from);
        nodes.add(
            route.vtep,
            tunnel,
            route.prefixes.iter().copied().chain(hosts),
        );
    }
    nodes
}

//! Converts the configuration to the option types of the datapath and the reconciler.

use std::net::IpAddr;
use std::sync::Arc;

use viaduct_config::{
    Config, EncryptionMode, Endpoint, Hook, Mac, OnExit, PollingMode, RouteConfig, RoutingMode,
    XdpMode,
};
use viaduct_encap::ecn::Dscp;
use viaduct_encap::{MacAddr, Vni, VtepMacs};
use viaduct_fib::DSR_VNI;
use viaduct_reconciler::{
    AgentOptions, EncryptingInterface, EncryptionOptions, FallbackOptions, InterfaceBinding,
    InterfaceOptions, NetnsId, NetworkOptions, RouteOptions, UnderlayAddresses, UnderlayOptions,
};
use viaduct_router::{AttachHook, KernelWireguard, RouterOptions};

/// Identifies this thread's network namespace and the current boot. Before Linux 5.14 there are no
/// netns cookies, so all namespaces compare equal.
pub(crate) fn current_netns() -> NetnsId {
    NetnsId::in_current_boot(viaduct_router::netns_cookie().unwrap_or_default())
}

/// Converts a configured VNI, which validation has already limited to 24 bits.
pub(crate) fn vni(number: u32) -> Vni {
    Vni::new(number & 0xff_ffff).expect("masked to 24 bits")
}

fn mac(mac: Mac) -> MacAddr {
    MacAddr(mac.0)
}

/// Returns the datapath's options, without those that features declare.
pub(crate) fn router_options(config: &Config) -> RouterOptions {
    let (underlay, not_xdp) = underlay_hook(config);
    RouterOptions {
        workers: config.workers.count,
        cpus: config.workers.cpus.clone(),
        adaptive: config.workers.polling == PollingMode::Adaptive,
        batch_delay: config.workers.batch_delay,
        max_pods: config.workers.max_pods,
        flow_cache: config.workers.flow_cache,
        heartbeat_timeout: config.workers.heartbeat_timeout,
        xdp_mode: match config.underlay.xdp {
            XdpMode::Auto => None,
            XdpMode::Native => Some(viaduct_router::XdpMode::Native),
            XdpMode::Generic => Some(viaduct_router::XdpMode::Generic),
        },
        zero_copy: requests_zero_copy(config),
        nic: viaduct_router::NicProperties::read(&config.underlay.interface),
        max_queues: config
            .underlay
            .queues
            .map(|q| u32::try_from(q).unwrap_or(u32::MAX)),
        fail_closed: config.kernel_fallback.on_exit == OnExit::FailClosed,
        pins: config.runtime.pin_directory(&config.node.name),
        underlay,
        not_xdp,
        af_xdp: config.af_xdp.enabled || config.ebpf.pods == Some(Hook::Xdp),
        memif_budget: config.memif.budget(),
        lacks_fallback: !config.kernel_fallback.enabled || config.networks.len() > 1,
        fast_path: config.ebpf.fast_path,
        clsact: config.ebpf.tc == viaduct_config::TcAttachMode::Clsact,
        flows: config.flows.enabled,
        fast_node_ports: config.fast_node_ports,
        max_flows: (config.ebpf.max_flows)
            .unwrap_or_else(crate::process::memory::default_max_flows),
        locks_all_pods: config.requires_encryption(),
        native_routing: config.underlay.routing == RoutingMode::Auto,
    }
}

/// Returns the underlay's hook. If that is tc although XDP was wanted, also returns the reason.
fn underlay_hook(config: &Config) -> (AttachHook, Option<&'static str>) {
    choose_underlay_hook(config, viaduct_router::xdp_obstacle)
}

/// Decides for [`underlay_hook`]. It queries the host only through `xdp_obstacle`.
fn choose_underlay_hook(
    config: &Config,
    xdp_obstacle: impl Fn(&str) -> Option<&'static str>,
) -> (AttachHook, Option<&'static str>) {
    let underlay = &config.underlay;
    let obstacle = match underlay.hook {
        None | Some(Hook::Tc) if !config.af_xdp.enabled => return (AttachHook::Tc, None),
        Some(Hook::Tc) => Some("underlay.hook selects tc"),
        _ if !config.ebpf.fast_path => Some("the fast path is off"),
        _ if config.encryption.is_some() => Some("AF_XDP sockets would bypass encryption"),
        _ if underlay.xdp == XdpMode::Generic => None,
        _ => xdp_obstacle(&underlay.interface),
    };
    (
        obstacle.map_or(AttachHook::Xdp, |_| AttachHook::Tc),
        obstacle,
    )
}

/// Returns whether the configuration gives a pod AF_XDP sockets.
fn wants_af_xdp(config: &Config, pod: &Endpoint) -> bool {
    let hook = pod.attach.or(config.ebpf.pods);
    hook.map_or(config.af_xdp.enabled, |it| it == Hook::Xdp)
}

/// Returns why a pod's packets must stay within 64 kB, if they must.
pub(crate) fn big_tcp_obstacle(config: &Config, pod: &Endpoint) -> Option<&'static str> {
    if wants_af_xdp(config, pod) || config.af_xdp.enabled || config.underlay.hook == Some(Hook::Xdp)
    {
        Some("generic XDP would linearise each large packet in AF_XDP mode")
    } else if pod.has_limit() && !pod.has_fallback(config.kernel_fallback.enabled) {
        Some("the workers forward its packets, because of its bandwidth limit")
    } else {
        None
    }
}

/// Adds the attachment options to a pod's endpoint.
pub(crate) fn interface_options(pod: &Endpoint, config: &Config) -> InterfaceOptions {
    InterfaceOptions {
        endpoint: pod.clone(),
        af_xdp: wants_af_xdp(config, pod),
        container: false,
        host_ports: Vec::new(),
        granted_sources: Vec::new(),
        binding: InterfaceBinding::Name,
    }
}

/// Converts a configured route to the reconciler's options.
pub(crate) fn route_options(route: &RouteConfig) -> RouteOptions {
    RouteOptions {
        network: route.network,
        prefixes: route.prefixes.clone(),
        addresses: route.addresses.clone(),
        primary_ips: Vec::new(),
        external_ips: Vec::new(),
        vtep: route.vtep,
        udp_checksum6: route.udp_checksum6,
        vtep_mac: mac(route.vtep_mac),
    }
}

/// Converts the configured networks to the reconciler's options.
pub(crate) fn network_options(config: &Config) -> Vec<NetworkOptions> {
    let networks = config.networks.iter().map(|n| NetworkOptions {
        name: n.name.clone(),
        vni: vni(n.vni),
        udp_port: n.port,
        vtep_macs: VtepMacs {
            v4: mac(n.vtep_mac),
            v6: mac(n.vtep_mac6),
        },
        udp_checksum6: n.udp_checksum6,
        dscp: n.dscp.map_or(Dscp::Copy, Dscp::Fixed),
        snat_to_gateway: config.cilium_policies,
        pod_prefixes: n.pod_prefixes.clone(),
        cluster_prefixes: n.cluster_prefixes.clone(),
    });
    networks.collect()
}

/// Converts the configured pods to the reconciler's options.
fn interfaces(config: &Config) -> Vec<InterfaceOptions> {
    let pods = config.pods.iter();
    pods.map(|pod| interface_options(pod, config)).collect()
}

/// Returns the entries of `gossip.peers` that are IP addresses. Host names are not resolved.
fn peers(config: &Config) -> Vec<IpAddr> {
    let peers = config.gossip.iter().flat_map(|gossip| &gossip.peers);
    peers.filter_map(|(host, _)| host.parse().ok()).collect()
}

/// Returns whether the underlay could run in zero-copy mode, which needs larger frames.
fn requests_zero_copy(config: &Config) -> bool {
    let underlay = &config.underlay;
    underlay.zero_copy
        && underlay_hook(config).0 == AttachHook::Xdp
        && underlay.xdp != XdpMode::Generic
        && viaduct_router::may_support_zero_copy(&underlay.interface)
}

/// Returns whether this node accepts direct server return (DSR) packets from other nodes. It does
/// so even if it sends none, so that nodes can switch modes one at a time.
pub(crate) fn accepts_dsr(config: &Config) -> bool {
    config.services && config.networks.iter().all(|it| vni(it.vni) != DSR_VNI)
}

/// Returns the bytes that encryption adds to a VXLAN packet under this configuration.
pub(crate) fn encryption_overhead(config: &Config) -> u32 {
    let encryption = config.encryption.as_ref();
    encryption.map_or(0, |_| viaduct_wireguard::OVERHEAD.into())
}

/// Builds the reconciler's options from `config`. The options contain only the configured pods and
/// routes. Pods and routes from other sources are not merged in yet.
pub(crate) fn agent_options(config: &Config) -> AgentOptions {
    let fixed = UnderlayAddresses {
        v4: config.underlay.address,
        v6: config.underlay.address6,
    };
    AgentOptions {
        underlay: UnderlayOptions {
            name: config.underlay.interface.clone(),
            fixed,
            preferred: config.underlay.node_ips.iter().copied().collect(),
            addresses: fixed,
            encryption: config.encryption.as_ref().map(|it| EncryptionOptions {
                port: it.port,
                standby_port: Some(it.kernel_port())
                    .filter(|port| *port != it.port && KernelWireguard::is_supported()),
                overhead: viaduct_wireguard::OVERHEAD,
                required: it.mode == EncryptionMode::Required,
                interface: EncryptingInterface::default(),
                frontends: viaduct_reconciler::PeerFrontends::default(),
            }),
        },
        networks: network_options(config),
        interfaces: interfaces(config),
        routes: Arc::new(config.routes.iter().map(route_options).collect()),
        peers: peers(config),
        gossip_port: config.gossip.as_ref().map(|gossip| gossip.port),
        keep_interfaces: config.kernel_fallback.on_exit != OnExit::Remove,
        fallback: config.kernel_fallback.enabled.then(|| FallbackOptions {
            node: config.node.name.clone(),
            device: config.kernel_fallback.device.clone(),
            device6: config.kernel_fallback.device6.clone(),
            masquerade: config.kernel_fallback.masquerade,
            masquerade_exempt: config.kernel_fallback.masquerade_exempt.clone(),
            accept_forward: config.kernel_fallback.accept_forward,
            services: None,
            dsr: accepts_dsr(config),
            fast_node_ports: config.fast_node_ports,
            dns: config.dns.is_some(),
            dns_fallbacks: viaduct_ir::DnsFallbacks::new(),
            egress: None,
            routed_prefixes: Vec::new(),
            learned_addresses: viaduct_nftables::LiveSets::default(),
            policies: None,
            remove_on_shutdown: config.kernel_fallback.on_exit == OnExit::Remove,
            saved_sysctls: config.runtime.sysctls_path(&config.node.name),
            netns: current_netns(),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_underlay_that_xdp_cannot_serve_stays_at_tc_with_a_reason() {
        const SWITCH: &str = "[af_xdp]\nenabled = true";
        const ENCRYPTED: &str = "[af_xdp]\nenabled = true\n[encryption]";
        const RX_VLAN: Option<&str> = Some("rx-vlan-offload is fixed on");
        const BYPASS: Option<&str> = Some("AF_XDP sockets would bypass encryption");
        let (xdp, tc) = (AttachHook::Xdp, AttachHook::Tc);
        for (keys, obstacle, expected) in [
            ("", RX_VLAN, (tc, None)),
            ("[ebpf]\npods = 'xsk'", None, (tc, None)),
            (SWITCH, None, (xdp, None)),
            (SWITCH, RX_VLAN, (tc, RX_VLAN)),
            (ENCRYPTED, None, (tc, BYPASS)),
            ("hook = 'xdp'", None, (xdp, None)),
            ("hook = 'xdp'", RX_VLAN, (tc, RX_VLAN)),
            (
                "hook = 'xdp'\n[ebpf]\nfast_path = false",
                None,
                (tc, Some("the fast path is off")),
            ),
            ("xdp = 'generic'", RX_VLAN, (xdp, None)),
            ("xdp = 'generic'\n[encryption]", None, (tc, BYPASS)),
        ] {
            let text = format!(
                "[node]\nname = 'a'\n[underlay]\ninterface = 'eth0'\n{keys}\n\
                 [[networks]]\nname = 'default'\nvni = 1\n\
                 pod_prefixes = ['10.244.1.0/24']\ncluster_prefixes = ['10.244.0.0/16']\n"
            );
            let config = Config::parse(&text, "test").expect("valid");
            let chosen = choose_underlay_hook(&config, |_| obstacle);
            assert_eq!(chosen, expected, "{keys}");
        }
    }
}

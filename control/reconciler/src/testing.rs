//! Unit test fixtures: a node's options, observed kernel state and a mock datapath.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex};

use ipnet::IpNet;
use proptest::prelude::{Strategy, any};
use viaduct_encap::{MacAddr, Vni, VtepMacs};
use viaduct_fib::{FibReader, InterfaceId, NetworkId};
use viaduct_netlink::{InterfaceAddress, KernelNextHop, LinkInfo, Neighbour, NeighbourState};

use crate::data_plane::{DataPlane, DataPlaneError, PodAttachParams};
use crate::observe::{ObservedInterface, ObservedPath, ObservedUnderlay, ObservedVtep};
use crate::options::{
    AgentOptions, InterfaceOptions, NetworkOptions, RouteOptions, UnderlayAddresses,
    UnderlayOptions,
};

/// The remote node's VTEP address.
pub(crate) const VTEP: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 2);
/// The underlay's ifindex.
pub(crate) const UNDERLAY: u32 = 2;

pub(crate) const fn mac(last: u8) -> MacAddr {
    MacAddr([2, 0, 0, 0, 0, last])
}

/// Returns agent options with one network, one remote node and two pods. Pod `a` has two addresses,
/// and pod `b` has one.
pub(crate) fn options() -> AgentOptions {
    let prefixes = |all: &[&str]| all.iter().map(|p| p.parse().unwrap()).collect();
    let endpoint = |name: &str, addresses: &[&str]| InterfaceOptions {
        af_xdp: false,
        container: false,
        host_ports: Vec::new(),
        granted_sources: Vec::new(),
        endpoint: viaduct_config::Endpoint {
            name: name.into(),
            interface: format!("pod-{name}"),
            addresses: addresses.iter().map(|a| a.parse().unwrap()).collect(),
            ..viaduct_config::Endpoint::default()
        },
        binding: crate::binding::InterfaceBinding::Name,
    };
    AgentOptions {
        underlay: UnderlayOptions {
            preferred: UnderlayAddresses::default(),
            name: "eth1".into(),
            fixed: UnderlayAddresses::default(),
            addresses: UnderlayAddresses {
                v4: Some(Ipv4Addr::new(192, 0, 2, 1)),
                v6: None,
            },
            encryption: None,
        },
        networks: vec![NetworkOptions {
            name: "default".into(),
            vni: Vni::new(1).unwrap(),
            udp_port: 8472,
            vtep_macs: VtepMacs::both(mac(0xa1)),
            udp_checksum6: false,
            dscp: viaduct_encap::ecn::Dscp::default(),
            snat_to_gateway: false,
            pod_prefixes: prefixes(&["10.42.1.0/24", "fd00:42:1::/64"]),
            cluster_prefixes: prefixes(&["10.42.0.0/16", "fd00:42::/32"]),
        }],
        interfaces: vec![
            endpoint("a", &["10.42.1.10", "fd00:42:1::10"]),
            endpoint("b", &["10.42.1.11"]),
        ],
        routes: vec![RouteOptions {
            network: 0,
            prefixes: prefixes(&["10.42.2.0/24", "fd00:42:2::/64"]),
            addresses: Vec::new(),
            primary_ips: Vec::new(),
            external_ips: Vec::new(),
            vtep: VTEP.into(),
            udp_checksum6: false,
            vtep_mac: mac(0xa2),
        }]
        .into(),
        peers: Vec::new(),
        gossip_port: None,
        keep_interfaces: false,
        fallback: None,
    }
}

/// Returns a route to `10.42.n.0/24` through the VTEP `192.0.2.n`.
pub(crate) fn route(n: u8) -> RouteOptions {
    RouteOptions {
        network: 0,
        prefixes: vec![IpNet::new([10, 42, n, 0].into(), 24).unwrap()],
        addresses: Vec::new(),
        primary_ips: Vec::new(),
        external_ips: Vec::new(),
        vtep: IpAddr::from([192, 0, 2, n]),
        udp_checksum6: false,
        vtep_mac: mac(n),
    }
}

/// Generates lists of similar routes for property tests. Some lists contain conflicting routes.
pub(crate) fn route_lists() -> impl Strategy<Value = Vec<RouteOptions>> {
    const PREFIXES: [&str; 5] = [
        "10.42.2.0/24",
        "10.42.2.0/25",
        "10.42.3.0/24",
        "fd00:42:2::/64",
        "fd00:42:3::/64",
    ];
    let prefixes = proptest::sample::subsequence(PREFIXES.to_vec(), 0..3);
    let one = (2_u8..6, 0_u8..20, any::<bool>(), prefixes, 0_usize..9);
    let one = one.prop_map(|(n, other_mac, six, prefixes, network)| {
        let mut route = route(n);
        route
            .prefixes
            .extend(prefixes.iter().map(|it| it.parse::<IpNet>().unwrap()));
        if other_mac == 0 {
            route.vtep_mac = mac(2);
        }
        if six {
            route.addresses = vec![IpAddr::from([0xfd99, 0, 0, 0, 0, 0, 0, n.into()])];
        }
        route.network = usize::from(network == 8);
        route
    });
    proptest::collection::vec(one, 0..6)
}

pub(crate) fn link(index: u32, name: &str) -> LinkInfo {
    LinkInfo {
        index,
        name: name.into(),
        mac: Some(mac(0xe0)),
        mtu: 1500,
        up: true,
        carrier: true,
        kind: Some("veth".into()),
        num_rx_queues: 2,
        num_tx_queues: 2,
        xdp: None,
        peer: None,
    }
}

pub(crate) fn underlay() -> ObservedUnderlay {
    ObservedUnderlay {
        link: Some(link(UNDERLAY, "eth1")),
        addresses: on_underlay(&["192.0.2.1/24"]),
    }
}

/// Parses `all` as addresses of the underlay interface.
pub(crate) fn on_underlay(all: &[&str]) -> Vec<InterfaceAddress> {
    let one = |address: &&str| InterfaceAddress {
        interface: UNDERLAY,
        address: address.parse().unwrap(),
        flags: 0,
        is_floating: false,
        protocol: None,
    };
    all.iter().map(one).collect()
}

/// Returns the observed state of the interface of test pod `a`, with the ifindex `index`.
pub(crate) fn pod(index: u32) -> ObservedInterface {
    ObservedInterface {
        link: Some(link(index, "pod-a")),
        mac: Some(mac(0x10)),
        own_xdp: false,
    }
}

pub(crate) fn no_pod() -> ObservedInterface {
    ObservedInterface {
        link: None,
        mac: None,
        own_xdp: false,
    }
}

/// Returns an on-link route to the remote node, whose neighbour entry has `state`.
pub(crate) fn vtep(state: NeighbourState, mac: MacAddr) -> ObservedVtep {
    ObservedVtep {
        paths: vec![path(None, state, mac)],
        interfaces: vec![UNDERLAY],
        mtu: None,
    }
}

/// Returns a path through the underlay. The neighbour entry of the path's next hop has the state
/// `state`.
pub(crate) fn path(gateway: Option<IpAddr>, state: NeighbourState, mac: MacAddr) -> ObservedPath {
    ObservedPath {
        route: KernelNextHop {
            interface: UNDERLAY,
            gateway,
            weight: 1,
        },
        name: None,
        neighbour: Some(Neighbour {
            mac: Some(mac),
            state,
        }),
    }
}

/// The mock datapath's call log and injected failures, shared with the test.
#[derive(Clone, Default)]
pub(crate) struct CallLog(Arc<Mutex<CallLogState>>);

#[derive(Default)]
struct CallLogState {
    calls: Vec<String>,
    failing: Option<String>,
    /// Whether the underlay interface's queues have changed since the datapath was attached to that
    /// interface.
    queues_changed: bool,
}

impl CallLog {
    /// Returns and clears the recorded calls.
    pub(crate) fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.0.lock().unwrap().calls)
    }

    /// Makes the mock datapath fail every call whose log entry is `call`. If `call` is `None`, all
    /// calls succeed.
    pub(crate) fn fail(&self, call: Option<&str>) {
        self.0.lock().unwrap().failing = call.map(Into::into);
    }

    /// Simulates a change to the underlay interface's queues. The mock reports the change until the
    /// underlay is attached again.
    pub(crate) fn queues_changed(&self) {
        self.0.lock().unwrap().queues_changed = true;
    }

    fn record(&self, call: String) -> Result<(), DataPlaneError> {
        let mut log = self.0.lock().unwrap();
        let failing = log.failing.as_ref() == Some(&call);
        log.calls.push(call);
        if failing {
            return Err(DataPlaneError::new("told to fail"));
        }
        Ok(())
    }
}

/// A mock datapath that records the calls made to it. Some calls require a FIB update to be made
/// first, and the mock panics if that update is missing.
pub(crate) struct MockDataPlane {
    pub(crate) log: CallLog,
    pub(crate) reader: FibReader,
    /// The log entry of the last `set_own_addresses` call.
    pub(crate) own: String,
}

impl MockDataPlane {
    fn published(&self, address: IpAddr) -> bool {
        self.reader.load().local(NetworkId(0), address).is_some()
    }
}

impl DataPlane for MockDataPlane {
    fn attach_underlay(&mut self, link: &LinkInfo) -> Result<(), DataPlaneError> {
        self.log.record(format!("underlay {}", link.index))?;
        self.log.0.lock().unwrap().queues_changed = false;
        Ok(())
    }

    fn detach_underlay(&mut self) -> Result<(), DataPlaneError> {
        self.log.record("no underlay".into())
    }

    fn underlay_queues_match(&self) -> bool {
        !self.log.0.lock().unwrap().queues_changed
    }

    fn set_own_addresses(&mut self, addresses: UnderlayAddresses) -> Result<(), DataPlaneError> {
        let all: Vec<_> = addresses.iter().map(|own| own.to_string()).collect();
        let call = format!("own {}", all.join(" "));
        // Like the real datapath, ignore unchanged addresses.
        let before = std::mem::replace(&mut self.own, call.clone());
        if before == call {
            return Ok(());
        }
        self.log.record(call)
    }

    fn forget_interface(&mut self, _: InterfaceId) {}

    fn set_interface_mac(&mut self, id: InterfaceId, mac: MacAddr) -> Result<(), DataPlaneError> {
        self.log.record(format!("mac {} {mac}", id.0))
    }

    fn set_source_vtep(
        &mut self,
        _: Vni,
        _: IpNet,
        _: Option<IpAddr>,
    ) -> Result<(), DataPlaneError> {
        Ok(())
    }

    fn set_nodes(&mut self, _: &BTreeSet<IpAddr>) -> Result<(), DataPlaneError> {
        Ok(())
    }

    fn attach_interface(
        &mut self,
        id: InterfaceId,
        _: PodAttachParams<'_>,
        link: &LinkInfo,
    ) -> Result<(), DataPlaneError> {
        assert!(
            self.reader.load().interface(id).is_some(),
            "attached before published"
        );
        self.log.record(format!("attach {} {}", id.0, link.index))
    }

    fn detach_interface(&mut self, id: InterfaceId) -> Result<(), DataPlaneError> {
        self.log.record(format!("detach {}", id.0))
    }

    fn add_steering_filter(&mut self, _: Vni, address: IpAddr) -> Result<(), DataPlaneError> {
        assert!(self.published(address), "admitted before published");
        self.log.record(format!("admit {address}"))
    }

    fn remove_steering_filter(&mut self, _: Vni, address: IpAddr) -> Result<(), DataPlaneError> {
        assert!(self.published(address), "withdrawn before expelled");
        self.log.record(format!("expel {address}"))
    }

    fn set_host_addresses(&mut self, _: &[IpAddr]) -> Result<(), DataPlaneError> {
        Ok(())
    }

    fn quiesce(&mut self) {
        self.log.record("quiesce".into()).unwrap();
    }
}

//! Integration test fixtures: a recording datapath and agent options.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex};

use ipnet::IpNet;
use viaduct_encap::{MacAddr, Vni, VtepMacs};
use viaduct_fib::InterfaceId;
use viaduct_netlink::LinkInfo;
use viaduct_reconciler::{
    AgentOptions, DataPlane, DataPlaneError, NetworkOptions, PodAttachParams, UnderlayAddresses,
    UnderlayOptions,
};

/// Returns agent options for a node that has the address 192.0.2.1 on `eth1`, and has no pods or
/// routes. `pods` is the node's podCIDR, and `cluster` is the cluster CIDR.
pub(crate) fn options(pods: &str, cluster: &str) -> AgentOptions {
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
            vtep_macs: VtepMacs::both(MacAddr([2, 0, 0, 0, 9, 1])),
            udp_checksum6: false,
            dscp: viaduct_encap::ecn::Dscp::default(),
            snat_to_gateway: false,
            pod_prefixes: vec![pods.parse().unwrap()],
            cluster_prefixes: vec![cluster.parse().unwrap()],
        }],
        interfaces: Vec::new(),
        routes: Arc::default(),
        peers: Vec::new(),
        gossip_port: None,
        keep_interfaces: false,
        fallback: None,
    }
}

/// A datapath that accepts and records calls. Clones share one log.
#[derive(Clone, Default)]
pub(crate) struct RecordingDataPlane(Arc<Mutex<Vec<String>>>);

impl RecordingDataPlane {
    fn record(&self, call: String) {
        self.0.lock().unwrap().push(call);
    }

    /// Returns and clears the recorded calls.
    pub(crate) fn calls(&self) -> Vec<String> {
        std::mem::take(&mut self.0.lock().unwrap())
    }
}

impl DataPlane for RecordingDataPlane {
    fn attach_underlay(&mut self, link: &LinkInfo) -> Result<(), DataPlaneError> {
        self.record(format!("underlay {}", link.name));
        Ok(())
    }

    fn detach_underlay(&mut self) -> Result<(), DataPlaneError> {
        self.record("no underlay".into());
        Ok(())
    }

    fn underlay_queues_match(&self) -> bool {
        true
    }

    fn set_own_addresses(&mut self, _: UnderlayAddresses) -> Result<(), DataPlaneError> {
        Ok(())
    }

    fn forget_interface(&mut self, _: InterfaceId) {}

    fn set_interface_mac(&mut self, id: InterfaceId, mac: MacAddr) -> Result<(), DataPlaneError> {
        self.record(format!("mac {} {mac}", id.0));
        Ok(())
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
        self.record(format!("attach {} {}", id.0, link.name));
        Ok(())
    }

    fn detach_interface(&mut self, id: InterfaceId) -> Result<(), DataPlaneError> {
        self.record(format!("detach {}", id.0));
        Ok(())
    }

    fn add_steering_filter(&mut self, vni: Vni, address: IpAddr) -> Result<(), DataPlaneError> {
        self.record(format!("admit {} {address}", vni.get()));
        Ok(())
    }

    fn remove_steering_filter(&mut self, vni: Vni, address: IpAddr) -> Result<(), DataPlaneError> {
        self.record(format!("expel {} {address}", vni.get()));
        Ok(())
    }

    fn set_host_addresses(&mut self, _: &[IpAddr]) -> Result<(), DataPlaneError> {
        Ok(())
    }

    fn quiesce(&mut self) {
        self.record("quiesce".into());
    }
}

//! Finds the backends of the Service connections that another proxy, such as kube-proxy, DNATs.
//! A flow has the address before DNAT, but policies apply to the backend, which conntrack knows.

use std::net::SocketAddr;

use ahash::HashMap;
use tokio::runtime::Runtime;
use viaduct_netlink::translated_destination;

use super::endpoint::FlowEndpoint;
use super::flow::Flow;
use super::policy_verdict::policy_port;
use crate::ipcache::IpCache;

const MAX_LOOKUPS_PER_POLL: usize = 256;
const MAX_LOOKUPS_PER_DESTINATION: usize = 8;
/// For this many polls, a result stands in for the flows without a conntrack entry, such as denied
/// ones, and a destination without DNAT is not looked up again.
const CACHE_POLLS: u64 = 60;

/// Looks up a few connections per destination and poll. The others get the latest result.
#[derive(Default)]
pub(super) struct BackendResolver {
    runtime: Option<Runtime>,
    /// The backend of each protocol and destination, if it is DNATed, and the poll that found it.
    cache: HashMap<(u8, SocketAddr), (Option<Backend>, u64)>,
    /// The lookups of this poll, by destination.
    lookups: HashMap<SocketAddr, usize>,
    poll: u64,
    budget: usize,
}

/// A backend, and whether it is a local pod that a policy selects.
type Backend = (Box<FlowEndpoint>, bool);

impl BackendResolver {
    pub(super) fn begin_poll(&mut self, poll: u64) {
        (self.poll, self.budget) = (poll, MAX_LOOKUPS_PER_POLL);
        self.lookups = HashMap::default();
        self.runtime = self
            .runtime
            .take()
            .or_else(|| crate::process::runtime().ok());
        self.cache
            .retain(|_, (_, found)| poll < *found + CACHE_POLLS);
    }

    /// Sets the backend of a local pod's flow, unless it is known.
    pub(super) fn resolve(&mut self, flow: &mut Flow, ipcache: &IpCache) {
        let [from, to] = flow.ends();
        let is_pod = to.owner.node.is_some() && !to.is_host;
        let Some((protocol, _)) = policy_port(flow.protocol(), to.port) else {
            return;
        };
        if is_pod || to.backend.is_some() || from.owner.interface.is_none() || flow.network() != 0 {
            return;
        }
        let [client, server] = [from, to].map(|it| SocketAddr::new(it.address, it.port));
        let key = (flow.protocol(), server);
        let may_be_service = self.cache.get(&key).is_none_or(|it| it.0.is_some());
        let lookups = self.lookups.entry(server).or_default();
        if may_be_service && self.budget > 0 && *lookups < MAX_LOOKUPS_PER_DESTINATION {
            (self.budget, *lookups) = (self.budget - 1, *lookups + 1);
            let lookup = translated_destination(protocol, client, server);
            if let Some(found) = self.runtime.as_ref().and_then(|it| it.block_on(lookup)) {
                let backend = (found != server).then(|| {
                    let (end, enforced) = FlowEndpoint::resolve(found, key.0, 0, ipcache);
                    (Box::new(end), enforced)
                });
                self.cache.insert(key, (backend, self.poll));
            }
        }
        if let Some((Some((backend, enforced)), _)) = self.cache.get(&key) {
            flow.responder_mut().backend = Some(backend.clone());
            flow.policy_enforced |= enforced;
        }
    }
}

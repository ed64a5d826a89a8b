//! Finds the local pods whose rules have domain names, and the DNS servers that they may query.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use viaduct_fib::DNS_CLIENT_MARKS;
use viaduct_ir::{
    DnsAccess, DnsClient, DnsProxyPlan, DomainSet, Policies, Protocol, ReachableDnsServer,
};
use viaduct_model::{ObjectName, Objects, Pod};

/// The cluster's DNS, as one node sees it.
#[derive(Debug, Default)]
pub struct ClusterDns {
    /// The addresses of the node's DNS proxy.
    pub proxy: Vec<SocketAddr>,
    /// The addresses at whose port 53 pods query.
    pub frontends: Vec<IpAddr>,
    /// The servers behind the frontends. Only their responses are trusted.
    pub servers: Vec<(Protocol, SocketAddr)>,
}

/// An incremental compiler of the [`DnsProxyPlan`].
#[derive(Debug, Default)]
pub struct DnsPlanner {
    /// The policies from which `domains` was collected.
    policies: Policies,
    /// The domain peers of each pod address whose queries need the proxy.
    domains: BTreeMap<IpAddr, BTreeSet<Arc<DomainSet>>>,
    marks: BTreeMap<ObjectName, u32>,
    /// `None` until the first pod needs the proxy.
    last_mark: Option<u32>,
}

impl DnsPlanner {
    /// Returns the plan for `local_pods`, or `None` if no pod has ever needed the proxy. An empty
    /// plan keeps the proxy's base chains, because removing them would rewrite the whole table.
    pub fn update(
        &mut self,
        policies: &Policies,
        local_pods: &Objects<ObjectName, Pod>,
        dns: impl FnOnce() -> ClusterDns,
    ) -> Option<Arc<DnsProxyPlan>> {
        if self.policies.isolated != policies.isolated || self.policies.audited != policies.audited
        {
            self.domains = domains_by_pod(policies);
        }
        self.policies.clone_from(policies);
        if self.domains.is_empty() && self.last_mark.is_none() {
            return None;
        }
        self.marks.retain(|name, _| local_pods.contains_key(name));
        let dns = dns();
        let clients = local_pods.iter().filter_map(|(name, pod)| {
            let servers = dns.servers.iter();
            Some(Arc::new(DnsClient {
                domains: self.domains.get(pod.addresses.first()?)?.clone(),
                mark: self.mark(name)?,
                namespace: Arc::clone(&name.namespace),
                name: Arc::clone(&name.name),
                addresses: pod.addresses.clone(),
                servers: (servers.filter_map(|it| reachable(policies, pod, *it))).collect(),
            }))
        });
        Some(Arc::new(DnsProxyPlan {
            clients: clients.collect(),
            listen: dns.proxy,
            frontends: dns.frontends,
        }))
    }

    /// Returns a pod's packet mark. Marks are allocated in rotation, so that the proxy and nftables
    /// never take one for different pods.
    fn mark(&mut self, pod: &ObjectName) -> Option<u32> {
        if !self.marks.contains_key(pod) {
            let next = self.last_mark.map_or(DNS_CLIENT_MARKS.start, |it| it + 1);
            let mut candidates = (next..DNS_CLIENT_MARKS.end).chain(DNS_CLIENT_MARKS);
            let free = candidates.find(|it| !self.marks.values().any(|used| used == it))?;
            self.marks.insert(pod.clone(), *self.last_mark.insert(free));
        }
        self.marks.get(pod).copied()
    }
}

fn domains_by_pod(policies: &Policies) -> BTreeMap<IpAddr, BTreeSet<Arc<DomainSet>>> {
    // Pods with the same policies share their rules, which are searched once.
    let mut by_rules = HashMap::new();
    let mut by_pod = BTreeMap::<_, BTreeSet<_>>::new();
    for (address, isolation) in policies.isolated.iter().chain(&policies.audited) {
        let Some(rules) = &isolation.egress else {
            continue;
        };
        let domains: &Vec<_> = (by_rules.entry(Arc::as_ptr(rules)))
            .or_insert_with(|| rules.domains().cloned().collect());
        if !domains.is_empty() || !rules.dns_filters.is_empty() {
            let own = by_pod.entry(*address).or_default();
            own.extend(domains.iter().cloned());
        }
    }
    by_pod
}

/// Evaluates the pod's egress rules, and a local server's ingress rules. nftables applies neither
/// to the proxy's queries. A remote server's node sees the pod's address, and evaluates it.
fn reachable(
    policies: &Policies,
    pod: &Pod,
    (protocol, address): (Protocol, SocketAddr),
) -> Option<ReachableDnsServer> {
    let mut sources = pod.addresses.iter().copied();
    let source = sources.find(|it| it.is_ipv4() == address.is_ipv4() && *it != address.ip())?;
    let [enforced, audited] = [&policies.isolated, &policies.audited].map(|preferred| {
        let rules = |pod: IpAddr| preferred.get(&pod).or_else(|| policies.isolated.get(&pod));
        let ingress = rules(address.ip()).and_then(|it| it.ingress.as_ref());
        if ingress.is_some_and(|it| !it.accepts(&policies.sets, source, protocol, address.port())) {
            return DnsAccess::Denied;
        }
        let egress = rules(source).and_then(|it| it.egress.as_ref());
        egress.map_or(DnsAccess::All, |it| {
            it.dns_access(&policies.sets, protocol, address)
        })
    });
    (enforced != DnsAccess::Denied).then_some(ReachableDnsServer {
        protocol,
        address,
        enforced,
        audited,
    })
}

//! Finds the local pods whose rules have domain names, and the DNS servers that they may query.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use viaduct_fib::DNS_CLIENT_MARKS;
use viaduct_ir::{
    DnsAccess, DnsClient, DnsProxyPlan, DnsRule, DomainSet, PodSets, Policies, PolicyPeers,
    Protocol, RuleMatch,
};
use viaduct_model::{ObjectName, Objects, Pod};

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
    ///
    /// `servers` gets the ports of all `rules.dns`, and returns a plan without clients.
    pub fn update(
        &mut self,
        policies: &Policies,
        local_pods: &Objects<ObjectName, Pod>,
        servers: impl FnOnce(BTreeSet<u16>) -> DnsProxyPlan,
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
        let all_ports = self.domains.keys().flat_map(|it| ports(policies, *it));
        let mut plan = servers(all_ports.map(|it| it.0).collect());
        let clients = local_pods.iter().filter_map(|(name, pod)| {
            let first = *pod.addresses.first()?;
            let mut client = DnsClient {
                domains: self.domains.get(&first)?.clone(),
                mark: self.mark(name)?,
                namespace: Arc::clone(&name.namespace),
                name: Arc::clone(&name.name),
                addresses: pod.addresses.clone(),
                ports: ports(policies, first).collect(),
                ..DnsClient::default()
            };
            for &source in &pod.addresses {
                add_servers(&mut client, source, policies, &plan);
            }
            Some(Arc::new(client))
        });
        plan.clients = clients.collect();
        Some(Arc::new(plan))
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
        if !domains.is_empty() || !rules.dns_rules.is_empty() {
            let own = by_pod.entry(*address).or_default();
            own.extend(domains.iter().cloned());
        }
    }
    by_pod
}

fn ports(policies: &Policies, pod: IpAddr) -> impl Iterator<Item = (u16, u16)> {
    let ports = policies
        .dns_rules(pod)
        .flat_map(|it| it.servers.ports.iter().flatten());
    ports.map(|it| (it.first, it.last))
}

/// Evaluates the frontends and the `rules.dns` for one address of a pod.
fn add_servers(client: &mut DnsClient, source: IpAddr, policies: &Policies, plan: &DnsProxyPlan) {
    let may_use = |server: &SocketAddr| {
        plan.cluster_servers.contains(server)
            || client
                .ports
                .iter()
                .any(|it| (it.0..=it.1).contains(&server.port()))
    };
    let frontends = plan
        .frontends
        .iter()
        .filter(|it| it.1.servers.iter().any(may_use));
    let frontends = frontends.map(|it| it.0);
    for &at in frontends.filter(|it| it.address.is_ipv4() == source.is_ipv4()) {
        if let Some(server) = policies.dns_servers(plan, source, at).next() {
            client.has_server |= at.protocol == Protocol::Udp;
            client.frontends.insert(at, server);
        }
    }
    let sets = &policies.sets;
    client.has_server |= policies
        .dns_rules(source)
        .any(|rule| samples(rule, &rule.servers, sets).any(|it| it.0 == Protocol::Udp));
    let Some(egress) = policies
        .isolated
        .get(&source)
        .and_then(|it| it.egress.as_ref())
    else {
        return;
    };
    for rule in egress.dns_rules.iter().filter(|it| it.names.is_some()) {
        let known = client
            .frontends
            .iter()
            .map(|it| (it.0.protocol, it.1.address));
        // Either rule may have the narrower peers.
        let earlier = (egress.admin.iter()).chain(&egress.regular[..egress.before_dns_filters]);
        let peers = earlier.map(|it| &it.1).chain([&rule.servers]);
        let mut servers = known.chain(peers.flat_map(|it| samples(rule, it, sets)));
        client.has_lifted_filter |= servers.any(|(protocol, server)| {
            rule.covers(sets, protocol, server)
                && egress.dns_access(sets, protocol, server) == DnsAccess::All
        });
    }
}

/// Returns one server for each peer of `other`, on each port of `rule` that `other` has too.
fn samples(
    rule: &DnsRule,
    other: &RuleMatch,
    sets: &PodSets,
) -> impl Iterator<Item = (Protocol, SocketAddr)> {
    let ports = rule.servers.ports.iter().flatten().filter(move |port| {
        (other.ports.as_ref())
            .is_none_or(|all| all.iter().any(|it| it.numbers().contains(&port.first)))
    });
    ports.flat_map(move |port| {
        let addresses = other.peers.iter().filter_map(move |peers| match peers {
            PolicyPeers::All => Some(IpAddr::from([0_u8; 4])),
            PolicyPeers::Block { prefix, .. } => Some(prefix.addr()),
            PolicyPeers::Pods(key) => sets.get(key)?.get_min().copied(),
            PolicyPeers::Domains(_) => None,
        });
        addresses.map(move |it| (port.protocol, SocketAddr::new(it, port.first)))
    })
}

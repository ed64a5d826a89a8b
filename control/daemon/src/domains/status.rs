//! The counters and problems of policies with domain names.

use std::collections::BTreeMap;
use std::io;

use viaduct_config::DomainsConfig;
use viaduct_dns::{DnsProxy, ProxyCounts};
use viaduct_ir::DnsProxyPlan;
use viaduct_model::{ObjectRef, Problem};
use viaduct_policy::domains::Limit;

use super::store::{State, pod_name};
use crate::table_usage::TableUsage;

pub(crate) struct DomainStatus {
    pub(crate) queries: ProxyCounts,
    pub(crate) addresses: usize,
    pub(crate) evictions: u64,
    /// The node's problems.
    pub(crate) problems: Vec<String>,
    /// The pods that cannot learn addresses, or lose them.
    pub(crate) pod_problems: Vec<Problem>,
    pub(crate) tables: [TableUsage; 2],
}

impl DomainStatus {
    pub(super) fn new(
        config: &DomainsConfig,
        plan: &DnsProxyPlan,
        proxy: &io::Result<DnsProxy>,
        state: &State,
    ) -> Self {
        let mut causes: Vec<String> = match proxy {
            Ok(proxy) => (proxy.problems().iter())
                .map(|it| {
                    format!(
                        "the DNS proxy {it}; set another `proxy_port` in [domains] (chart value \
                         policies.domains.proxyPort)"
                    )
                })
                .collect(),
            Err(error) => vec![format!("cannot start the DNS proxy: {error}")],
        };
        causes.extend(state.failure.as_ref().map(ToString::to_string));
        let problems = (causes.iter()).map(|it| format!("domain rules learn no addresses: {it}"));
        Self {
            queries: proxy.as_ref().map(DnsProxy::counts).unwrap_or_default(),
            addresses: state.learned.size(),
            evictions: state.learned.evictions(),
            problems: problems.chain(state.journal.problem()).collect(),
            pod_problems: without_dns(config, plan)
                .chain(lifted_filters(plan))
                .chain(at_limit(config, state))
                .collect(),
            tables: tables(config, state),
        }
    }
}

/// Returns the usage of the fullest pod and of the fullest namespace.
fn tables(config: &DomainsConfig, state: &State) -> [TableUsage; 2] {
    let learned = &state.learned;
    let mut namespaces = BTreeMap::<&str, usize>::new();
    for (pod, size) in learned.sizes() {
        *namespaces.entry(&*pod.namespace).or_default() += size;
    }
    let usage = |name: &str, limit, entries: Option<usize>, capacity| {
        let evictions = learned.recent_evictions().filter(|it| it.1 == limit);
        let losers: BTreeMap<_, _> = evictions.collect();
        let sizes = learned.sizes().filter(|it| losers.contains_key(it.0));
        let heaviest = sizes.max_by_key(|it| it.1);
        TableUsage {
            is_full: Some(heaviest.is_some()),
            heaviest: heaviest.map(|(pod, size)| (pod.to_string(), size)),
            ..TableUsage::new(name, entries.unwrap_or(0), capacity)
        }
    };
    let pod = learned.sizes().map(|it| it.1).max();
    let (namespace, limit) = (namespaces.into_values().max(), config.max_per_namespace);
    [
        usage("domains/pod", Limit::Pod, pod, config.max_per_pod),
        usage("domains/namespace", Limit::Namespace, namespace, limit),
    ]
}

fn lifted_filters(plan: &DnsProxyPlan) -> impl Iterator<Item = Problem> {
    plan.clients.iter().filter(|it| it.has_lifted_filter).map(|client| {
        Problem::new(
            ObjectRef::new("v1", "Pod", pod_name(client)),
            "",
            "another rule allows the port of a DNS server for which `rules.dns` restricts names",
            "it may query any name there",
            "remove the port from that rule, which `viaduct policy why` lists; in the Admin tier, \
             use Pass",
        )
    })
}

fn without_dns(config: &DomainsConfig, plan: &DnsProxyPlan) -> impl Iterator<Item = Problem> {
    let (cause, fix) = if plan.cluster_servers.is_empty() {
        let service = config.dns_service.as_ref().map(|it| it.join("/"));
        let service = service
            .as_deref()
            .unwrap_or("kube-system/kube-dns, or a similar one,");
        (
            format!("the agent knows no Service {service} with a ready endpoint"),
            "set `dns_service` in [domains] (chart value policies.domains.dnsService) to the \
             cluster's DNS, and let the agent list it",
        )
    } else {
        (
            "it may reach no ready server of the cluster's DNS over UDP".to_owned(),
            "allow its egress to the pods `k8s-app: kube-dns` in kube-system, on port 53",
        )
    };
    let clients = plan
        .clients
        .iter()
        .filter(|it| !it.has_server && !it.domains.is_empty());
    clients.map(move |client| {
        let pod = ObjectRef::new("v1", "Pod", pod_name(client));
        Problem::new(pod, "", &cause, "its domain rules learn no addresses", fix)
    })
}

fn at_limit(config: &DomainsConfig, state: &State) -> impl Iterator<Item = Problem> {
    state.learned.recent_evictions().map(|(pod, limit)| {
        let (owner, key, limit) = match limit {
            Limit::Pod => ("it", "max_per_pod", config.max_per_pod),
            Limit::Namespace => (
                "its namespace",
                "max_per_namespace",
                config.max_per_namespace,
            ),
        };
        Problem::new(
            ObjectRef::new("v1", "Pod", pod.clone()),
            "",
            format!("{owner} has reached the limit of {limit} addresses of domain names"),
            "the least recently used addresses are denied early",
            format!(
                "raise `{key}` or lower `min_ttl_s` in [domains] (chart values policies.domains)"
            ),
        )
    })
}

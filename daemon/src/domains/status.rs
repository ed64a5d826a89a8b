//! The counters and problems of policies with domain names.

use std::io;

use viaduct_config::DomainsConfig;
use viaduct_dns::{DnsProxy, ProxyCounts};
use viaduct_ir::{DnsProxyPlan, Protocol};
use viaduct_model::{ObjectRef, Problem};
use viaduct_policy::domains::Limit;

use super::store::{State, pod_name};

pub(crate) struct DomainStatus {
    pub(crate) queries: ProxyCounts,
    pub(crate) addresses: usize,
    pub(crate) evictions: u64,
    /// The node's problems.
    pub(crate) problems: Vec<String>,
    /// The pods that cannot learn addresses, or lose them.
    pub(crate) pod_problems: Vec<Problem>,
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
                .map(|it| format!("the DNS proxy {it}; set another `proxy_port` in [domains]"))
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
            pod_problems: without_dns(plan).chain(at_limit(config, state)).collect(),
        }
    }
}

fn without_dns(plan: &DnsProxyPlan) -> impl Iterator<Item = Problem> {
    let (cause, fix) = if plan.frontends.is_empty() {
        (
            "the agent knows no Service kube-system/kube-dns",
            "create that Service for the cluster's DNS, and let the agent list it",
        )
    } else {
        (
            "it may reach no ready server of the cluster's DNS over UDP",
            "allow its egress to the pods `k8s-app: kube-dns` in kube-system, on port 53",
        )
    };
    let clients = plan
        .clients
        .iter()
        .filter(|it| !it.servers.iter().any(|it| it.protocol == Protocol::Udp));
    clients.map(move |client| {
        let pod = ObjectRef::new("v1", "Pod", pod_name(client));
        Problem::new(pod, "", cause, "its domain rules learn no addresses", fix)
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
            format!("raise `{key}` or lower `min_ttl_s` in [domains]"),
        )
    })
}

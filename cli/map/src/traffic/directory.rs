//! Resolves the ends of history records to workloads, nodes and external peers.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use viaduct_api::history::{History, HistoryEnd, HistoryPod, HistoryRecord};
use viaduct_model::workload::workload_of;

use super::services::Service;

/// A Deployment, StatefulSet, DaemonSet, CronJob, Job or single pod.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Workload<'a> {
    pub(crate) namespace: &'a str,
    pub(crate) name: &'a str,
    pub(crate) kind: &'static str,
}

impl<'a> Workload<'a> {
    fn of(pod: &'a HistoryPod) -> Self {
        let (kind, name) = workload_of(&pod.name, &pod.labels);
        Self {
            namespace: &pod.namespace,
            name,
            kind,
        }
    }
}

/// A client or server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Endpoint<'a> {
    Workload(Workload<'a>),
    /// The namespace and name of a Service whose backend is unknown.
    Service(&'a str, &'a str),
    /// A pod interface without a Kubernetes identity.
    Interface(&'a str),
    /// A pod IP whose pod is unknown.
    PodAddress(IpAddr),
    /// Any node, because pods with `hostNetwork` move between them.
    Nodes,
    ApiServer,
    NodeDns,
    Domain(&'a str),
    Address(IpAddr),
}

impl<'a> Endpoint<'a> {
    /// Returns the kind, the namespace and the name.
    pub(crate) fn parts(self) -> (&'static str, Option<&'a str>, String) {
        match self {
            Self::Workload(it) => (it.kind, Some(it.namespace), it.name.into()),
            Self::Service(namespace, name) => ("Service", Some(namespace), name.into()),
            Self::Interface(name) => ("Interface", None, name.into()),
            Self::Nodes => ("Node", None, "nodes".into()),
            Self::ApiServer => ("Node", None, "kube-apiserver".into()),
            Self::NodeDns => ("Node", None, "node-local DNS".into()),
            Self::Domain(name) => ("Domain", None, name.into()),
            Self::PodAddress(it) | Self::Address(it) => ("Address", None, it.to_string()),
        }
    }

    pub(crate) const fn workload(self) -> Option<Workload<'a>> {
        match self {
            Self::Workload(it) => Some(it),
            _ => None,
        }
    }
}

impl fmt::Display for Endpoint<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.parts() {
            (_, Some(namespace), name) => write!(f, "{namespace}/{name}"),
            (_, None, name) => f.write_str(&name),
        }
    }
}

/// The workloads and addresses of a cluster.
#[derive(Default)]
pub(crate) struct Directory<'a> {
    /// The running pods of each workload, or else its recorded pods.
    pub(crate) workloads: BTreeMap<Workload<'a>, Vec<&'a HistoryPod>>,
    /// The `InternalIP`s.
    pub(crate) nodes: BTreeSet<IpAddr>,
    pub(crate) api_servers: BTreeSet<SocketAddr>,
    pub(crate) pod_cidrs: BTreeSet<IpNet>,
    pub(super) running: HashMap<IpAddr, Workload<'a>>,
    dns: BTreeSet<IpAddr>,
    services: HashMap<IpAddr, &'a Service>,
    /// The Services that SNAT external clients.
    exposed: Vec<&'a Service>,
}

impl<'a> Directory<'a> {
    pub(super) fn new(
        histories: impl Iterator<Item = &'a History>,
        services: &'a [Service],
    ) -> Self {
        let mut all = Self::default();
        for History {
            pods, addresses, ..
        } in histories
        {
            for pod in pods {
                let workload = Workload::of(pod);
                all.workloads.entry(workload).or_default().push(pod);
                all.running
                    .extend(pod.running.iter().map(|it| (*it, workload)));
            }
            all.nodes.extend(&addresses.node);
            all.api_servers.extend(&addresses.api_servers);
            all.dns.extend(&addresses.dns);
            all.pod_cidrs.extend(
                addresses
                    .pod_cidrs
                    .iter()
                    .flat_map(|it| it.parse::<IpNet>()),
            );
        }
        for pods in all.workloads.values_mut() {
            if pods.iter().any(|it| !it.running.is_empty()) {
                pods.retain(|it| !it.running.is_empty());
            }
        }
        for service in services {
            let addresses = service
                .spec
                .cluster_ips
                .iter()
                .flat_map(|it| it.parse::<IpAddr>());
            all.services.extend(addresses.map(|it| (it, service)));
            all.exposed
                .extend(service.snats_external_clients().then_some(service));
        }
        all
    }

    pub(crate) fn in_namespace(
        &self,
        namespace: &'a str,
    ) -> impl Iterator<Item = (&Workload<'a>, &Vec<&'a HistoryPod>)> {
        let first = Workload {
            namespace,
            ..Workload::default()
        };
        self.workloads
            .range(first..)
            .take_while(move |it| it.0.namespace == namespace)
    }

    pub(crate) fn is_pod_address(&self, address: IpAddr) -> bool {
        self.pod_cidrs.iter().any(|it| it.contains(&address))
    }

    pub(super) fn endpoint(&self, history: &'a History, end: &'a HistoryEnd) -> Endpoint<'a> {
        if let Some(pod) = end.pod.and_then(|it| history.pods.get(it)) {
            Endpoint::Workload(Workload::of(pod))
        } else if let Some(name) = &end.interface {
            Endpoint::Interface(name)
        } else if end.host {
            Endpoint::Nodes
        } else if end.node.is_some() || self.is_pod_address(end.address) {
            Endpoint::PodAddress(end.address)
        } else {
            Endpoint::Address(end.address)
        }
    }

    pub(super) fn server(&self, history: &'a History, record: &'a HistoryRecord) -> Endpoint<'a> {
        let socket = SocketAddr::new(record.to.address, record.port.unwrap_or(0));
        // The newest name would change between refreshes.
        match (
            self.endpoint(history, &record.to),
            record.domains.iter().min(),
        ) {
            (pod @ Endpoint::Workload(_), _) => pod,
            _ if self.api_servers.contains(&socket) => Endpoint::ApiServer,
            _ if socket.port() == 53 && self.dns.contains(&socket.ip()) => Endpoint::NodeDns,
            (Endpoint::Address(_), Some(name)) => Endpoint::Domain(name),
            (other, _) => other,
        }
    }

    /// Returns the server and its port if a record has only a ClusterIP.
    pub(super) fn backend(&self, record: &HistoryRecord) -> Option<(Endpoint<'a>, Option<u16>)> {
        let service = *self.services.get(&record.to.address)?;
        let (namespace, name) = (&*service.metadata.namespace, &*service.metadata.name);
        if let (("default", "kubernetes"), Some(443), Some(server)) =
            ((namespace, name), record.port, self.api_servers.first())
        {
            return Some((Endpoint::ApiServer, Some(server.port())));
        }
        let backend = self.in_namespace(namespace).find_map(|(workload, pods)| {
            let mut targets = pods
                .iter()
                .flat_map(|it| service.targets(it, record.protocol));
            let (_, port) = targets.find(|it| Some(it.0) == record.port)?;
            Some((Endpoint::Workload(*workload), Some(port)))
        });
        Some(backend.unwrap_or((Endpoint::Service(namespace, name), record.port)))
    }

    /// Returns the workloads behind the Services that have this port of `server` as a backend.
    pub(crate) fn other_backends(
        &self,
        server: Endpoint<'a>,
        protocol: u8,
        port: Option<u16>,
    ) -> Vec<Workload<'a>> {
        let Some(server) = server.workload() else {
            return Vec::new();
        };
        let selects = |service: &Service, pods: &[&HistoryPod]| {
            let mut targets = pods
                .iter()
                .take(1)
                .flat_map(|it| service.targets(it, protocol));
            targets.any(|it| Some(it.1) == port)
        };
        let pods = &self.workloads[&server];
        let services: Vec<_> = self
            .services
            .values()
            .filter(|it| selects(it, pods))
            .collect();
        let all = self.in_namespace(server.namespace);
        all.filter(|(_, pods)| services.iter().any(|it| selects(it, pods)))
            .map(|it| *it.0)
            .collect()
    }

    /// Returns whether external clients reach this port with a node's address.
    pub(super) fn is_exposed(&self, pod: &HistoryPod, protocol: u8, port: Option<u16>) -> bool {
        let mut targets = self.exposed.iter().flat_map(|it| it.targets(pod, protocol));
        targets.any(|it| Some(it.1) == port)
    }
}

//! Collects this node's problems and their fixes. The node is ready unless one of them has
//! `not_ready` set.

use viaduct_config::KubernetesConfig;
use viaduct_gossip::GossipStatus;
use viaduct_ir::{gateway_address, last_address};
use viaduct_kubernetes::is_warning_effect;
use viaduct_reconciler::sources::{RejectedEntry, Source};
use viaduct_reconciler::{InterfaceState, RouteState};

use super::objects::object_problems;
use super::tables::tables;
use super::{ReportView, datapath_health, encryption, installation};
use crate::cni::capacity_error;
use crate::features::with_settings;
use crate::ipcache::PodLookup;
use crate::kubernetes::node_ip;
use crate::preflight::warnings::closed_node_ports;
use crate::problem::{MAX_NAMED, NodeProblem, Subject, summarize};
use crate::table_usage::TableUsage;

/// The maximum number of problems that the node's status lists about Kubernetes objects. The log
/// contains all of these problems.
const LISTED_OBJECTS: usize = 50;
/// The key of the problem that this node has no address for NodePorts.
pub(super) const CLOSED_NODE_PORTS: &str = "closed NodePorts";

/// Returns all problems of this node, starting with those that make it not ready.
pub(crate) fn problems(view: &ReportView<'_>) -> Vec<NodeProblem> {
    let mut all = datapath_health::problems(view);
    all.extend(underlay(view));
    all.extend(node_ip_mismatch(view));
    all.extend(super::node_conflicts::problem(view));
    all.extend(state_problems(view));
    all.extend(cluster(view));
    all.extend(cilium(view));
    all.extend(objects(view));
    all.extend(failsafe_overrides(view));
    all.extend(selected_dns_server(view));
    all.extend(view.gossip.as_ref().and_then(duplicate_name));
    let gossip_status = view.gossip.iter();
    all.extend(gossip_status.flat_map(|it| super::gossip::problems(it, view.state)));
    let recovered = view.state.desired.recovered();
    all.extend(recovered.map(|(text, fix)| NodeProblem::minor(Subject::Entry, text, Some(fix))));
    all.extend(installation::problems(view));
    all.extend(pods(view));
    all.extend(full_networks(view));
    all.extend(routes(view));
    all.extend(route_warnings(view));
    all.extend(rejected_announcements(view));
    all.extend(node_ports(view));
    all.extend(encryption::problems(view));
    // DNS problems are listed after those of the kernel and of Services, which can cause them.
    let of_features = view.health.node.iter().cloned();
    let (dns, others): (Vec<_>, Vec<_>) = of_features.partition(|it| it.subject == Subject::Dns);
    all.extend(others);
    all.extend(kernel_fallback(view));
    let interlock = view.agent.interlock_problem.clone();
    all.extend(interlock.map(|text| NodeProblem::minor(Subject::Kernel, text, None)));
    all.extend(super::bandwidth::unshaped_pods(view).1);
    all.extend(super::memif::problems(view).1);
    all.extend(super::conntrack::quota_problems(view));
    all.extend(tables(view).into_iter().filter_map(TableUsage::problem));
    let services = view.services.iter();
    all.extend(services.map(|text| NodeProblem::minor(Subject::Service, text.clone(), None)));
    all.extend(dns);
    let metrics = view.metrics.iter();
    all.extend(metrics.map(|text| NodeProblem::minor(Subject::Metrics, text.clone(), None)));
    let page = view.page.iter();
    all.extend(page.map(|text| NodeProblem::minor(Subject::StatusPage, text.clone(), None)));
    // The plugin is installed only once the node is ready.
    if all.iter().all(|problem| !problem.not_ready) {
        all.extend(installation::unused_plugin(view));
    }
    all.sort_by_key(|problem| !problem.not_ready);
    all
}

fn underlay(view: &ReportView<'_>) -> Option<NodeProblem> {
    let name = &view.config().underlay.interface;
    let why = view.agent.underlay_problem.as_ref()?;
    let text = format!("the underlay {name} cannot be used: {why}");
    let fix = view.agent.underlay_mend.clone();
    Some(NodeProblem::serious(Subject::Underlay, text, fix))
}

fn node_ip_mismatch(view: &ReportView<'_>) -> Option<NodeProblem> {
    let cluster = &view.state.cluster.as_ref()?.cluster;
    let own = &view.agent.underlay_addresses;
    let (text, fix) =
        node_ip::mismatch(view.config(), cluster, own, || view.state.host_addresses())?;
    Some(NodeProblem::minor(Subject::Underlay, text, Some(fix)))
}

fn kernel_fallback(view: &ReportView<'_>) -> Vec<NodeProblem> {
    let Some(fallback) = &view.agent.kernel_fallback else {
        return Vec::new();
    };
    let problem = |text: &String| {
        if fallback.not_ready.as_ref() != Some(text) {
            return NodeProblem::minor(Subject::Kernel, text.clone(), None);
        }
        let fix = "check that the kernel supports nftables (nf_tables), and look for very large \
                   policies or Services; the agent keeps retrying";
        NodeProblem::serious(Subject::Kernel, text.clone(), Some(fix.to_owned()))
            .with_key("nftables".to_owned())
    };
    fallback.problems.iter().map(problem).collect()
}

/// Reports which of this node's own prefixes, pod entries and route entries were rejected. Also
/// reports failures to save the agent's state, and failures to apply updates from other nodes.
fn state_problems(view: &ReportView<'_>) -> Vec<NodeProblem> {
    let state = view.state;
    let me = &view.config().node.name;
    let own = state.merged.refused.iter();
    let own = own.filter(|it| it.node == *me && !it.notice && it.source != Source::Kubernetes);
    let mut all: Vec<_> = own
        .map(|refused| {
            let (what, why) = (&refused.what, &refused.why);
            let fix = refused.mend.clone();
            match refused.source {
                Source::Gossip => {
                    NodeProblem::serious(Subject::Prefix, format!("{what}: {why}"), fix)
                }
                source => {
                    let text = format!("{what}, requested by {source}, is not used: {why}");
                    NodeProblem::minor(Subject::Entry, text, fix)
                }
            }
        })
        .collect();
    all.extend(state.unsaved.iter().map(|why| {
        let text = format!(
            "pods and routes added by command could not be saved and will be lost at the next restart: {why}"
        );
        let fix = "free disk space, and make the directory writable; Viaduct retries every second";
        NodeProblem::minor(Subject::Entry, text, Some(fix.to_owned()))
    }));
    all.extend(state.problem.iter().map(|why| {
        let text = format!("updates from other nodes are not being applied: {why}");
        let fix = "Viaduct tries again by itself; if this lasts, restart it (open connections survive), and send a \
                    bug report (viaduct bugreport)";
        NodeProblem::serious(Subject::Gossip, text, Some(fix.to_owned()))
    }));
    all
}

/// The suggested fix when API servers are unreachable or reject requests.
const API_SERVERS: &str = "check that an API server is running and reachable from this node (`servers` in [kubernetes], \
     chart value apiServers; curl -k https://ADDRESS:6443/readyz). If it rejects requests, give this node a valid token \
     or certificate, and apply the ClusterRole in deploy/rbac.yaml";

/// Reports failures to read the cluster's objects, and rejected entries of Node objects.
fn cluster(view: &ReportView<'_>) -> Vec<NodeProblem> {
    let fix = match &view.config().kubernetes {
        Some(KubernetesConfig::Manifests(directory)) => format!(
            "correct the files in {}: they are read again when they change",
            directory.display()
        ),
        _ => API_SERVERS.to_owned(),
    };
    let stale = view.state.cluster.as_ref().and_then(|it| it.stale_since);
    let stale = stale.map(|since| {
        let ago = viaduct_gossip::unix_seconds().saturating_sub(since);
        let text = format!(
            "no Kubernetes API server has responded for {ago} s; Viaduct continues with the last \
             known state"
        );
        NodeProblem::minor(Subject::Kubernetes, text, Some(fix.clone()))
            .with_key("silent".to_owned())
    });
    let source = view.state.cluster.iter().flat_map(|it| &it.problems);
    let mut all: Vec<_> = source
        .map(|text| NodeProblem::minor(Subject::Kubernetes, text.clone(), Some(fix.clone())))
        .chain(stale)
        .collect();
    let refused = view.state.merged.refused.iter();
    let objects = refused.filter(|it| is_of_node_object(view, it));
    let objects = objects.map(|it| {
        NodeProblem::minor(
            Subject::Kubernetes,
            describe_rejected_entry(it),
            it.mend.clone(),
        )
    });
    let objects: Vec<_> = objects.collect();
    let more = objects.len().saturating_sub(MAX_NAMED);
    all.extend(objects.into_iter().take(MAX_NAMED));
    if more > 0 {
        let text = format!("{more} more entries of Node objects are not used");
        let fix = "`viaduct peers` lists them, with fixes";
        all.push(NodeProblem::minor(
            Subject::Kubernetes,
            text,
            Some(fix.to_owned()),
        ));
    }
    all
}

/// Reports the traffic that is denied because Cilium's policies cannot be evaluated.
fn cilium(view: &ReportView<'_>) -> Option<NodeProblem> {
    let config = Some(view.config()).filter(|it| it.cilium_policies)?;
    if config.has_api_servers() && !view.state.cluster.as_ref()?.synced {
        let text = "pods are isolated until Cilium's policies have been listed".to_owned();
        let fix = Some(API_SERVERS.to_owned());
        return Some(NodeProblem::serious(Subject::Kubernetes, text, fix));
    }
    let prefixes = &config.networks.first()?.pod_prefixes;
    let pods = view.state.merged.wanted.interfaces.iter();
    let has_grants = pods.clone().any(|it| !it.granted_sources.is_empty());
    let mut addresses = pods
        .filter(|it| it.network == 0)
        .flat_map(|it| &it.addresses);
    let taken = addresses.find(|it| {
        gateway_address(prefixes, it.is_ipv6()) == Some(**it)
            || has_grants && last_address(prefixes, it.is_ipv6()) == Some(**it)
    })?;
    let text = format!(
        "external clients cannot reach other nodes' pods: a pod has {taken}, which Cilium's \
         policies need for SNAT"
    );
    let fix = "give the pod another address".to_owned();
    Some(NodeProblem::minor(Subject::Entry, text, Some(fix)))
}

/// Reports the host policies that the failsafe list overrides on this node.
fn failsafe_overrides(view: &ReportView<'_>) -> Vec<NodeProblem> {
    let config = view.config();
    let Some(state) = &view.state.cluster else {
        return Vec::new();
    };
    let all = with_settings(config, &state.cluster).failsafe_overrides(&config.node.name);
    let listed = all.into_iter().take(LISTED_OBJECTS);
    listed.map(NodeProblem::from).collect()
}

/// Reports a pod whose DNS server the proxy cannot query, because an egress policy selects it.
fn selected_dns_server(view: &ReportView<'_>) -> Option<NodeProblem> {
    let policies = view.state.domains.as_ref()?.policies()?;
    let cluster = &view.state.cluster.as_ref()?.cluster;
    let prefixes = &view.config().networks.first()?.cluster_prefixes;
    let is_external = |ip: &std::net::IpAddr| {
        let mut nodes = cluster.nodes.values();
        !prefixes.iter().any(|it| it.contains(ip))
            && !nodes.any(|node| node.ips().all().any(|it| it == *ip))
    };
    for client in &policies.dns_proxy.as_ref()?.clients {
        for server in client.frontends.values().map(|it| it.address.ip()) {
            let mut sources = client.addresses.iter();
            let decision = sources.find_map(|it| view.state.egress.decision(*it, server));
            if let Some(decision) = decision.filter(|_| is_external(&server)) {
                let text = format!(
                    "the DNS proxy drops the queries of {}/{} to {server}: \
                     CiliumEgressGatewayPolicy {} selects them",
                    client.namespace, client.name, decision.policy
                );
                let fix = "add the server to the policy's excludedCIDRs".to_owned();
                return Some(NodeProblem::minor(Subject::Object, text, Some(fix)));
            }
        }
    }
    None
}

fn objects(view: &ReportView<'_>) -> Vec<NodeProblem> {
    let is_warning = |it: &viaduct_model::Problem| is_warning_effect(&it.effect);
    let mut all = object_problems(view);
    // With policies off, every policy is a problem. They must not displace the others.
    all.sort_by_key(is_warning);
    let more = all.len().saturating_sub(LISTED_OBJECTS);
    let rest = (more > 0).then(|| {
        let text = format!("{more} more problems with Kubernetes objects");
        let fix = "the agent's log lists all of them";
        NodeProblem {
            effect: is_warning(&all[LISTED_OBJECTS]).then(|| all[LISTED_OBJECTS].effect.clone()),
            ..NodeProblem::minor(Subject::Object, text, Some(fix.to_owned()))
        }
    });
    let listed = all.into_iter().take(LISTED_OBJECTS);
    listed.map(NodeProblem::from).chain(rest).collect()
}

/// Returns whether the rejected entry `refused` comes from a Node object. Returns `false` for a
/// rejected policy, which is reported separately as a problem with a Kubernetes object.
pub(super) fn is_of_node_object(view: &ReportView<'_>, refused: &RejectedEntry) -> bool {
    let mut clusters = view.state.cluster.iter();
    let is_policy = clusters.any(|it| {
        it.cluster.cluster_policies.contains_key(&refused.node)
            && !it.cluster.nodes.contains_key(&refused.node)
    });
    refused.source == Source::Kubernetes && !refused.notice && !is_policy
}

/// Describes a rejected entry of a Node object or a gossip record.
pub(super) fn describe_rejected_entry(refused: &RejectedEntry) -> String {
    let RejectedEntry {
        node, what, why, ..
    } = refused;
    format!("{what} of node {node} is not used: {why}")
}

/// Reports the gossip peers whose announcements this node rejects. An unreachable peer does not
/// count, because the record of a removed node stays until it is forgotten.
fn rejected_announcements(view: &ReportView<'_>) -> Option<NodeProblem> {
    let (nodes, me) = (&view.gossip.as_ref()?.nodes, &view.config().node.name);
    let is_live_peer = |name: &String| name != me && nodes.get(name).is_some_and(|it| it.answers);
    let mut rejected: Vec<_> = (view.state.merged.refused.iter())
        .filter(|it| it.source == Source::Gossip && !it.notice && is_live_peer(&it.node))
        .collect();
    rejected.dedup_by(|a, b| a.node == b.node);
    let failures = rejected.into_iter().map(|it| {
        let usual = "make both nodes' [[networks]] and allowlists agree (viaduct peers)";
        let fix = it.mend.as_deref().unwrap_or(usual);
        (describe_rejected_entry(it), fix.to_owned())
    });
    let peers = nodes.keys().filter(|it| *it != me).count();
    summarize(
        Subject::Route,
        "peers announce routes that are rejected",
        peers,
        failures,
    )
}

fn node_ports(view: &ReportView<'_>) -> Option<NodeProblem> {
    let frontends = view.state.services.as_ref()?.iter();
    let open = frontends.filter(|it| it.1.node_port).map(|it| it.0.address);
    let (text, fix) = closed_node_ports(view.config(), view.state.cluster.as_ref()?, open)?;
    Some(
        NodeProblem::minor(Subject::Service, text, Some(fix))
            .with_key(CLOSED_NODE_PORTS.to_owned()),
    )
}

/// Reports that another node has the same name as this one.
fn duplicate_name(gossip: &GossipStatus) -> Option<NodeProblem> {
    let other = gossip.yielded.as_ref()?;
    let text = format!(
        "the node at {} has the same name as this one, which therefore announces nothing to other nodes",
        other.address
    );
    let fix = "give one of them another name (`name` in [node]), and restart it";
    Some(NodeProblem::serious(
        Subject::Gossip,
        text,
        Some(fix.to_owned()),
    ))
}

fn pods(view: &ReportView<'_>) -> Option<NodeProblem> {
    let interfaces = &view.agent.interfaces;
    let pods = PodLookup::new(view.state);
    let down = interfaces.iter().filter_map(|pod| match &pod.state {
        InterfaceState::Up | InterfaceState::Kernel { .. } => None,
        InterfaceState::Down { reason, mend: fix } => {
            let known = pods.by_interface(pod);
            let name = known.map_or_else(|| pod.name.clone(), ToString::to_string);
            let text = format!("{name} ({}): {reason}", pod.interface);
            Some((text, fix.clone()))
        }
    });
    summarize(
        Subject::Pod,
        "pods are not connected to Viaduct",
        interfaces.len(),
        down,
    )
}

/// Reports the networks to which no more containers can be connected. Reports nothing if this node
/// has no containers, because then no container runtime needs the capacity.
fn full_networks(view: &ReportView<'_>) -> Vec<NodeProblem> {
    let state = view.state;
    if state.desired.containers().next().is_none() {
        return Vec::new();
    }
    let networks = view.config().networks.iter().enumerate();
    let full = networks.filter_map(|(index, network)| {
        let why = capacity_error(state, index)?;
        let text = format!(
            "no more containers can be connected to the network {}: {why}",
            network.name
        );
        let fix = "stop containers, or raise this node's limits (`pod_prefixes`, `workers.max_pods`); the kubelet's `maxPods` must not be higher";
        Some(NodeProblem::minor(Subject::Pod, text, Some(fix.to_owned())).with_key(format!("full {index}")))
    });
    full.collect()
}

fn routes(view: &ReportView<'_>) -> Option<NodeProblem> {
    // An underlay problem breaks every route, and is already reported.
    if view.agent.underlay_problem.is_some() {
        return None;
    }
    let routes = &view.agent.routes;
    let down = routes.iter().filter_map(|route| match &route.state {
        RouteState::Resolved { .. } => None,
        RouteState::Unresolved { reason, mend: fix } => {
            let text = format!("{} via {}: {reason}", route.prefix, route.vtep);
            Some((text, fix.clone()))
        }
    });
    summarize(Subject::Route, "routes cannot be used", routes.len(), down)
}

/// Reports the routes that have a resolved next hop but also have a warning, for example that their
/// MTU is too small.
fn route_warnings(view: &ReportView<'_>) -> Option<NodeProblem> {
    let routes = &view.agent.routes;
    let warnings = routes.iter().filter_map(|route| match &route.state {
        RouteState::Resolved { warning, .. } => {
            let warning = warning.as_ref()?;
            let text = format!("{} via {}: {warning}", route.prefix, route.vtep);
            let fix = "raise the MTU of the network between the nodes";
            Some((text, fix.to_owned()))
        }
        RouteState::Unresolved { .. } => None,
    });
    let what = "routes cannot forward all packets";
    summarize(Subject::Route, what, routes.len(), warnings)
}

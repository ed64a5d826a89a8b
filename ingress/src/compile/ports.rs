//! Allocates local ports for Gateways and generates their Services.
//!
//! Each Gateway has its own Service, and thus its own IP. The Service maps the Gateway's ports to
//! target ports on the proxy pods that no other Gateway uses. The Services also persist the
//! allocation, so all proxies agree on it, including newly started ones.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use serde_json::{Value, json};
use viaduct_kubernetes::GatewayWriteTarget;
use viaduct_model::{
    GATEWAY_GENERATION_ANNOTATION, GATEWAY_NAME_ANNOTATION, Gateway, ObjectName, POOL_ANNOTATION,
    Protocol, Service,
};

use super::Compilation;
use super::claims::{Claim, ClaimOrder};
use super::listeners::GatewayState;
use super::references::Rejection;
use crate::table::ListenerProtocol;

/// The range of local ports that are allocated to Gateways.
const TARGET_PORTS: RangeInclusive<u16> = 20_000..=20_999;

/// The maximum number of local ports that are allocated to all Gateways of one namespace together.
const MAX_PORTS_PER_NAMESPACE: usize = 250;

/// The label that holds the Gateway's name on generated objects (GEP-1762).
const GATEWAY_NAME_LABEL: &str = "gateway.networking.k8s.io/gateway-name";
/// The prefix of labels and annotations that Viaduct interprets.
const VIADUCT_PREFIX: &str = "viaduct/";
/// The annotation that requests specific load-balancer IPs for a Service.
const ADDRESSES_ANNOTATION: &str = "viaduct/addresses";
/// The maximum length of a label value or a Service name.
const MAX_LABEL_LENGTH: usize = 63;

/// Returns the name of the Service that is generated for a Gateway. The name includes the Gateway's
/// UID, which the API server assigns, so users cannot force a collision with another Gateway's
/// Service.
pub(super) fn gateway_service_name(name: &ObjectName, gateway: &Gateway) -> String {
    let room = MAX_LABEL_LENGTH.saturating_sub(gateway.uid.len() + 1);
    let plain = |it: char| if it.is_ascii_alphanumeric() { it } else { '-' };
    let name: String = name.name.chars().take(room).map(plain).collect();
    // A Service name must start with a letter.
    let name = name.trim_start_matches(|it: char| !it.is_ascii_lowercase());
    let name = name.trim_end_matches('-');
    format!(
        "{}-{}",
        if name.is_empty() { "g" } else { name },
        gateway.uid
    )
}

/// Returns the non-empty addresses in a Gateway's `spec.addresses`.
pub(super) fn requested_addresses(gateway: &Gateway) -> Vec<&str> {
    let addresses = gateway.spec.addresses.iter().map(|it| &it.value[..]);
    addresses.filter(|it| !it.is_empty()).collect()
}

/// Returns the client-facing ports of a Gateway's accepted listeners, as `(port, is_udp)`.
fn exposed_ports(served: &GatewayState<'_>) -> BTreeSet<(u16, bool)> {
    let listeners = served.listeners.iter();
    let listeners = listeners.filter(|it| it.refused.is_none() && served.refused.is_none());
    let ports = listeners.map(|it| (it.asked.port, it.protocol == ListenerProtocol::Udp));
    ports.collect()
}

/// Returns a Gateway's client-facing port numbers. A number that is used for both TCP and UDP
/// appears only once, because both protocols share one target port.
fn ports(served: &GatewayState<'_>) -> BTreeSet<u16> {
    exposed_ports(served)
        .into_iter()
        .map(|(port, _)| port)
        .collect()
}

/// Returns the namespace that was the first to claim each port for a Gateway from a manifest file.
/// Such a Gateway has no Service that would persist its ports.
fn port_owners(all: &[GatewayState<'_>], claims: &mut ClaimOrder) -> HashMap<u16, Arc<str>> {
    let files = all.iter().filter(|it| it.gateway.uid.is_empty());
    let current = files.flat_map(|served| {
        ports(served).into_iter().map(|port| Claim {
            namespace: Arc::clone(&served.name.namespace),
            name: port.to_string().into(),
            rank: None,
            is_restored: false,
        })
    });
    let current: Vec<_> = current.collect();
    // The GatewayClass may be missing for a moment.
    if !current.is_empty() {
        claims.update(current);
    }
    let newest_first = claims.0.iter().rev();
    newest_first
        .filter_map(|it| Some((it.name.parse().ok()?, Arc::clone(&it.namespace))))
        .collect()
}

impl Compilation<'_> {
    /// Assigns a local port of the proxy to each Gateway listener. Also queues the API writes that
    /// create, update or delete the Services that are generated for the Gateways.
    pub(super) fn assign_ports(&mut self, all: &mut [GatewayState<'_>], claims: &mut ClaimOrder) {
        let owners = port_owners(all, claims);
        let mut taken = HashSet::from([self.options.http, self.options.https]);
        let mut known = Vec::new();
        let mut counts = HashMap::<_, usize>::new();
        // Keep existing assignments. If two Gateways claim the same target port, the older one
        // wins.
        for served in &*all {
            let ports = ports(served);
            let mut assigned = match (served.gateway.uid.is_empty(), self.service(served)) {
                // A Gateway from a manifest file has no Service, so it listens on its own ports.
                (true, _) => (ports.iter())
                    .filter(|port| owners.get(port) == Some(&served.name.namespace))
                    .map(|port| (*port, *port))
                    .collect(),
                (false, service) => service.map_or_else(BTreeMap::new, |it| targets(&it)),
            };
            assigned.retain(|port, at| ports.contains(port) && taken.insert(*at));
            *counts.entry(&served.name.namespace).or_default() += assigned.len();
            known.push(assigned);
        }
        // A Service keeps sending traffic to its target ports, even if its Gateway is no longer
        // served.
        let own = &self.options.service.namespace;
        for (name, service) in &self.cluster.services {
            if name.namespace == *own {
                taken.extend(service.ports.iter().filter_map(|it| it.target));
            }
        }
        let mut free: BTreeSet<u16> = TARGET_PORTS.filter(|port| !taken.contains(port)).collect();
        let mut wanted = HashSet::new();
        for (served, known) in all.iter_mut().zip(known) {
            let ports = ports(served);
            let mut targets = known.clone();
            let is_file = served.gateway.uid.is_empty();
            let is_served = served.refused.is_none();
            let count = counts.entry(&served.name.namespace).or_default();
            for port in ports.iter().filter(|_| !is_file) {
                if !targets.contains_key(port)
                    && *count < MAX_PORTS_PER_NAMESPACE
                    && let Some(target) = pick_port(&free, &served.gateway.uid)
                {
                    free.remove(&target);
                    *count += 1;
                    targets.insert(*port, target);
                }
            }
            for listener in &mut served.listeners {
                let port = listener.asked.port;
                if let Some(at) = known.get(&port) {
                    listener.local_port = Ok(*at);
                } else if is_file && is_served && listener.refused.is_none() {
                    let text = format!("port {port} is already in use");
                    listener.refused = Some(Rejection::new("PortUnavailable", text));
                } else if ports.contains(&port) && !targets.contains_key(&port) {
                    let text = format!(
                        "too many ports: Gateways may use at most {MAX_PORTS_PER_NAMESPACE} per \
                         namespace and {} in total",
                        TARGET_PORTS.len()
                    );
                    listener.local_port = Err(Rejection::new("NoResources", text));
                }
            }
            if is_file {
                continue;
            }
            let name = self.service_name(served);
            if served.refused.is_none()
                && self.service(served).is_none_or(|it| {
                    it.gateway != Some(served.gateway.generation)
                        || targets_differ(&it, &exposed_ports(served), &targets)
                })
            {
                let program = &*self.options.service.name;
                let service = service_manifest(served, (&name, program), &targets);
                (self.output.pending_writes)
                    .insert((GatewayWriteTarget::Service, name.clone()), service);
            }
            wanted.insert(name);
        }
        self.remove_stale_services(wanted);
    }

    /// Queues the deletion of each generated Service whose Gateway no longer exists or belongs to
    /// another controller.
    fn remove_stale_services(&mut self, mut wanted: HashSet<ObjectName>) {
        let own = &self.options.service.namespace;
        // Keep the Services of Gateways whose class is missing. It may return, and clients know
        // their IPs.
        let all = &self.cluster.web.gateways;
        let gateways = all.gateways.iter();
        let lost =
            gateways.filter(|(_, it)| !all.classes.contains_key(&it.spec.gateway_class_name));
        wanted.extend(lost.map(|(name, it)| ObjectName {
            namespace: own.clone(),
            name: gateway_service_name(name, it).into(),
        }));
        for (name, service) in &self.cluster.services {
            if service.gateway.is_some() && name.namespace == *own && !wanted.contains(name) {
                let gone = (GatewayWriteTarget::Service, name.clone());
                self.output.pending_writes.insert(gone, Value::Null);
            }
        }
    }

    fn service_name(&self, served: &GatewayState<'_>) -> ObjectName {
        ObjectName {
            namespace: self.options.service.namespace.clone(),
            name: gateway_service_name(served.name, served.gateway).into(),
        }
    }

    /// Returns the generated Service of a Gateway, if it exists.
    pub(super) fn service(&self, served: &GatewayState<'_>) -> Option<Arc<Service>> {
        let service = self.cluster.services.get(&self.service_name(served));
        service.filter(|it| it.gateway.is_some()).cloned()
    }
}

/// Picks a free local port for a Gateway. The search starts at a position given by a hash of the
/// Gateway's UID, which makes it less likely that a recently freed port is picked. A recently freed
/// port might still receive traffic for its previous Gateway.
fn pick_port(free: &BTreeSet<u16>, uid: &str) -> Option<u16> {
    let mixed = uid.bytes().fold(0_u32, |sum, it| {
        sum.wrapping_mul(31).wrapping_add(u32::from(it))
    });
    let count = u32::from(TARGET_PORTS.end() - TARGET_PORTS.start()) + 1;
    let start = TARGET_PORTS.start() + u16::try_from(mixed % count).unwrap_or(0);
    free.range(start..).next().or(free.first()).copied()
}

/// Returns the mapping from port to target port in a Gateway's Service.
fn targets(service: &Service) -> BTreeMap<u16, u16> {
    let ports = service.ports.iter();
    let targets = ports.filter_map(|it| Some((it.port, it.target?)));
    targets
        .filter(|(_, at)| TARGET_PORTS.contains(at))
        .collect()
}

fn targets_differ(
    service: &Service,
    exposed: &BTreeSet<(u16, bool)>,
    wanted: &BTreeMap<u16, u16>,
) -> bool {
    let ports = service.ports.iter();
    let ports = ports.map(|it| (it.port, it.protocol == Protocol::Udp));
    let reached = exposed.iter().filter(|(port, _)| wanted.contains_key(port));
    !reached.copied().eq(ports.collect::<BTreeSet<_>>()) || targets(service) != *wanted
}

/// Builds the manifest of a Gateway's LoadBalancer Service. The Service selects the proxy pods,
/// which have `program` as the value of their `app.kubernetes.io/name` label.
fn service_manifest(
    served: &GatewayState<'_>,
    (name, program): (&ObjectName, &str),
    targets: &BTreeMap<u16, u16>,
) -> Value {
    let infrastructure = served.gateway.spec.infrastructure.clone();
    let infrastructure = infrastructure.unwrap_or_default();
    let (mut labels, mut annotations) = (infrastructure.labels, infrastructure.annotations);
    // All Gateways' Services share a namespace, so these keys would let a Gateway share another's
    // IP.
    labels.retain(|key, _| !key.starts_with(VIADUCT_PREFIX));
    annotations.retain(|key, _| !key.starts_with(VIADUCT_PREFIX) || key == POOL_ANNOTATION);
    if served.name.name.len() <= MAX_LABEL_LENGTH {
        labels.insert(GATEWAY_NAME_LABEL.to_owned(), served.name.name.to_string());
    }
    annotations.insert(GATEWAY_NAME_ANNOTATION.to_owned(), served.name.to_string());
    let generation = served.gateway.generation.to_string();
    annotations.insert(GATEWAY_GENERATION_ANNOTATION.to_owned(), generation);
    let addresses = requested_addresses(served.gateway);
    if !addresses.is_empty() {
        annotations.insert(ADDRESSES_ANNOTATION.to_owned(), addresses.join(","));
    }
    let ports = exposed_ports(served);
    let ports = ports.iter().filter_map(|(port, is_udp)| {
        let (ending, protocol) = if *is_udp {
            ("-udp", "UDP")
        } else {
            ("", "TCP")
        };
        let (name, target) = (format!("port-{port}{ending}"), targets.get(port)?);
        Some(json!({ "name": name, "protocol": protocol, "port": port, "targetPort": target }))
    });
    // A Gateway that requests addresses of one family must not get one of the other.
    let family = |it: &&str| if it.contains(':') { "IPv6" } else { "IPv4" };
    let families: BTreeSet<_> = addresses.iter().map(family).collect();
    let mut service = json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {
            "name": name.name, "namespace": name.namespace, "labels": labels, "annotations": annotations,
        },
        "spec": {
            "type": "LoadBalancer",
            // Preserves the client's source IP.
            "externalTrafficPolicy": "Local",
            "ipFamilyPolicy": "PreferDualStack",
            "selector": { "app.kubernetes.io/name": program },
            "ports": ports.collect::<Vec<_>>(),
        },
    });
    if families.len() == 1 {
        service["spec"]["ipFamilyPolicy"] = "SingleStack".into();
        service["spec"]["ipFamilies"] = json!(families);
    }
    service
}

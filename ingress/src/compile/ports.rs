//! Where clients reach Gateways, and where this process listens for them.
//!
//! Each Gateway has a service of its own, and so an address of its own. Its ports lead to ports of all processes like this, which no other
//! Gateway's do. The services say which: so all processes agree, and a new one goes on where the others are.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use serde_json::{Value, json};
use viaduct_kubernetes::{
    GATEWAY_NAME, Gateway, OF_GATEWAY, ObjectName, POOL, Protocol, Service, Written,
};

use super::Making;
use super::listeners::Served;
use super::references::Refusal;
use crate::table::Speaks;

/// Where it may be listened for Gateways.
const TARGETS: RangeInclusive<u16> = 20_000..=20_999;

/// How many of these the Gateways of one namespace may have.
const MOST: usize = 250;

/// The label of a Gateway's objects, with its name (GEP-1762).
const NAME: &str = "gateway.networking.k8s.io/gateway-name";
/// With this, labels and annotations begin that mean something to Viaduct.
const OWN: &str = "viaduct/";
/// The annotation with addresses that a service wants.
const ADDRESSES: &str = "viaduct/addresses";
/// The longest value of a label, and name of a service.
const LABEL: usize = 63;

/// The name of a Gateway's service. Nobody can choose one that is another Gateway's: servers choose UIDs.
pub(super) fn service_of(name: &ObjectName, gateway: &Gateway) -> String {
    let room = LABEL.saturating_sub(gateway.uid.len() + 1);
    let plain = |it: char| if it.is_ascii_alphanumeric() { it } else { '-' };
    let name: String = name.name.chars().take(room).map(plain).collect();
    // Services' names begin with a letter.
    let name = name.trim_start_matches(|it: char| !it.is_ascii_lowercase());
    let name = name.trim_end_matches('-');
    format!(
        "{}-{}",
        if name.is_empty() { "g" } else { name },
        gateway.uid
    )
}

/// The addresses that a Gateway wants.
pub(super) fn wanted_addresses(gateway: &Gateway) -> Vec<&str> {
    let addresses = gateway.spec.addresses.iter().map(|it| &it.value[..]);
    addresses.filter(|it| !it.is_empty()).collect()
}

/// The ports of a Gateway that clients are to reach, each with whether it is one of UDP.
fn reached(served: &Served<'_>) -> BTreeSet<(u16, bool)> {
    let listeners = served.listeners.iter();
    let listeners = listeners.filter(|it| it.refused.is_none() && served.refused.is_none());
    let ports = listeners.map(|it| (it.asked.port, it.speaks == Speaks::Udp));
    ports.collect()
}

/// The numbers of these. TCP and UDP lead to the same place.
fn ports(served: &Served<'_>) -> BTreeSet<u16> {
    reached(served).into_iter().map(|(port, _)| port).collect()
}

impl Making<'_> {
    /// Finds out where it is to be listened for each Gateway, and which services are to be made or removed.
    pub(super) fn assign(&mut self, all: &mut [Served<'_>]) {
        let mut taken = HashSet::from([self.options.http, self.options.https]);
        let mut known = Vec::new();
        let mut counts = HashMap::<_, usize>::new();
        // What is said already counts, of two that say the same the older Gateway's.
        for served in &*all {
            let ports = ports(served);
            let mut said = match (served.gateway.uid.is_empty(), self.service(served)) {
                // It is from a file: nobody makes services.
                (true, _) => ports.iter().map(|port| (*port, *port)).collect(),
                (false, service) => service.map_or_else(BTreeMap::new, |it| targets(&it)),
            };
            said.retain(|port, at| ports.contains(port) && taken.insert(*at));
            *counts.entry(&served.name.namespace).or_default() += said.len();
            known.push(said);
        }
        // Where a service leads, its clients come, even if its Gateway is not served any more.
        let own = &self.options.service.namespace;
        for (name, service) in &self.cluster.services {
            if name.namespace == *own {
                taken.extend(service.ports.iter().filter_map(|it| it.target));
            }
        }
        let mut free: BTreeSet<u16> = TARGETS.filter(|port| !taken.contains(port)).collect();
        let mut wanted = HashSet::new();
        for (served, known) in all.iter_mut().zip(known) {
            let ports = ports(served);
            let mut targets = known.clone();
            let is_file = served.gateway.uid.is_empty();
            let is_served = served.refused.is_none();
            let count = counts.entry(&served.name.namespace).or_default();
            for port in ports.iter().filter(|_| !is_file) {
                if !targets.contains_key(port)
                    && *count < MOST
                    && let Some(target) = next(&free, &served.gateway.uid)
                {
                    free.remove(&target);
                    *count += 1;
                    targets.insert(*port, target);
                }
            }
            for listener in &mut served.listeners {
                let port = listener.asked.port;
                if let Some(at) = known.get(&port) {
                    listener.at = Ok(*at);
                } else if is_file && is_served && listener.refused.is_none() {
                    let text = format!("port {port} is somebody else's");
                    listener.refused = Some(Refusal::new("PortUnavailable", text));
                } else if ports.contains(&port) && !targets.contains_key(&port) {
                    let text = format!(
                        "there are too many ports: the Gateways of a namespace have {MOST} at most, and all together {}",
                        TARGETS.len()
                    );
                    listener.at = Err(Refusal::new("NoResources", text));
                }
            }
            if is_file {
                continue;
            }
            let name = self.service_name(served);
            if served.refused.is_none()
                && self.service(served).is_none_or(|it| {
                    it.gateway != Some(served.gateway.generation)
                        || targets_differ(&it, &reached(served), &targets)
                })
            {
                let program = &*self.options.service.name;
                let service = service(served, (&name, program), &targets);
                (self.made.lacking).insert((Written::Service, name.clone()), service);
            }
            wanted.insert(name);
        }
        self.remove_others(wanted);
    }

    /// Removes services of Gateways that are gone, or somebody else's now.
    fn remove_others(&mut self, mut wanted: HashSet<ObjectName>) {
        let own = &self.options.service.namespace;
        // A class that is missing may come again, and its Gateways' addresses are known to clients.
        let all = &self.cluster.web.gateways;
        let gateways = all.gateways.iter();
        let lost =
            gateways.filter(|(_, it)| !all.classes.contains_key(&it.spec.gateway_class_name));
        wanted.extend(lost.map(|(name, it)| ObjectName {
            namespace: own.clone(),
            name: service_of(name, it).into(),
        }));
        for (name, service) in &self.cluster.services {
            if service.gateway.is_some() && name.namespace == *own && !wanted.contains(name) {
                let gone = (Written::Service, name.clone());
                self.made.lacking.insert(gone, Value::Null);
            }
        }
    }

    fn service_name(&self, served: &Served<'_>) -> ObjectName {
        ObjectName {
            namespace: self.options.service.namespace.clone(),
            name: service_of(served.name, served.gateway).into(),
        }
    }

    /// The service that leads to a Gateway, if there is one.
    pub(super) fn service(&self, served: &Served<'_>) -> Option<Arc<Service>> {
        let service = self.cluster.services.get(&self.service_name(served));
        service.filter(|it| it.gateway.is_some()).cloned()
    }
}

/// The next of these ports for a Gateway. Where it is looked for first depends on the Gateway's UID: a port that has just become free may
/// still be reached by clients of the Gateway that had it.
fn next(free: &BTreeSet<u16>, uid: &str) -> Option<u16> {
    let mixed = uid.bytes().fold(0_u32, |sum, it| {
        sum.wrapping_mul(31).wrapping_add(u32::from(it))
    });
    let count = u32::from(TARGETS.end() - TARGETS.start()) + 1;
    let start = TARGETS.start() + u16::try_from(mixed % count).unwrap_or(0);
    free.range(start..).next().or(free.first()).copied()
}

/// Where the ports of a Gateway's service lead.
fn targets(service: &Service) -> BTreeMap<u16, u16> {
    let ports = service.ports.iter();
    let targets = ports.filter_map(|it| Some((it.port, it.target?)));
    targets.filter(|(_, at)| TARGETS.contains(at)).collect()
}

fn targets_differ(
    service: &Service,
    reached: &BTreeSet<(u16, bool)>,
    wanted: &BTreeMap<u16, u16>,
) -> bool {
    let ports = service.ports.iter();
    let ports = ports.map(|it| (it.port, it.protocol == Protocol::Udp));
    let reached = reached.iter().filter(|(port, _)| wanted.contains_key(port));
    !reached.copied().eq(ports.collect::<BTreeSet<_>>()) || targets(service) != *wanted
}

/// A service for a Gateway, which leads to the pods of a program.
fn service(
    served: &Served<'_>,
    (name, program): (&ObjectName, &str),
    targets: &BTreeMap<u16, u16>,
) -> Value {
    let asked = served.gateway.spec.infrastructure.clone();
    let asked = asked.unwrap_or_default();
    let (mut labels, mut annotations) = (asked.labels, asked.annotations);
    // Services of all Gateways are in one namespace. With these, some could share others' addresses.
    labels.retain(|key, _| !key.starts_with(OWN));
    annotations.retain(|key, _| !key.starts_with(OWN) || key == POOL);
    if served.name.name.len() <= LABEL {
        labels.insert(NAME.to_owned(), served.name.name.to_string());
    }
    annotations.insert(GATEWAY_NAME.to_owned(), served.name.to_string());
    let generation = served.gateway.generation.to_string();
    annotations.insert(OF_GATEWAY.to_owned(), generation);
    let addresses = wanted_addresses(served.gateway);
    if !addresses.is_empty() {
        annotations.insert(ADDRESSES.to_owned(), addresses.join(","));
    }
    let ports = reached(served);
    let ports = ports.iter().filter_map(|(port, is_udp)| {
        let (ending, protocol) = if *is_udp {
            ("-udp", "UDP")
        } else {
            ("", "TCP")
        };
        let (name, target) = (format!("port-{port}{ending}"), targets.get(port)?);
        Some(json!({ "name": name, "protocol": protocol, "port": port, "targetPort": target }))
    });
    // Who wants certain addresses is to be reached at no others.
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
            // Clients keep their addresses.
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

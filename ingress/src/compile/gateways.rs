//! Compiles Gateways and their routes into the routing table's entries for listening ports.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use viaduct_model::Problem;

use super::attaching::{parent_name, routes};
use super::claims::ClaimOrder;
use super::listeners::{GatewayState, ListenerOwner, ListenerState};
use super::references::{PENDING, ReferenceGrants};
use super::route_status::RouteOutcome;
use super::{Compilation, GATEWAY_CONTROLLER, gateway_object};
use crate::matching::hosts::HostMap;
use crate::table::{ListenPort, ListenerProtocol, ListenerRoutes};

impl<'a> Compilation<'a> {
    /// Compiles all Gateways whose GatewayClass names this controller, and computes their statuses.
    /// Returns the outcome of each of their routes.
    pub(super) fn gateways(&mut self, ports: &mut ClaimOrder) -> Vec<RouteOutcome<'a>> {
        let cluster = self.cluster;
        let all = &cluster.web.gateways;
        let is_ours = |class: &str| {
            let class = all.classes.get(class);
            class.is_some_and(|it| it.spec.controller_name == GATEWAY_CONTROLLER)
        };
        for (name, class) in all.classes.iter().filter(|(name, _)| is_ours(name)) {
            self.update_class_status(name, class);
        }
        let gateways = all.gateways.iter();
        let mut gateways: Vec<_> = gateways
            .filter(|(_, it)| is_ours(&it.spec.gateway_class_name))
            .collect();
        gateways.sort_by_key(|(name, it)| (it.created, *name));
        let grants = ReferenceGrants::from_cluster(cluster);
        let mut sets = HashMap::<_, Vec<_>>::new();
        for (name, set) in &all.sets {
            let parent = &set.spec.parent_ref;
            let is_gateway = parent.kind.as_deref().is_none_or(|it| it == "Gateway");
            if let Some(gateway) = parent_name(parent, &name.namespace).filter(|_| is_gateway) {
                sets.entry(gateway).or_default().push((name, &**set));
            }
        }
        let mut served: Vec<_> = gateways
            .into_iter()
            .map(|(name, it)| {
                let sets = sets.remove(name).unwrap_or_default();
                self.validate_gateway((name, it), sets, &grants)
            })
            .collect();
        self.assign_ports(&mut served, ports);
        let mut by_name = HashMap::new();
        for (index, it) in served.iter().enumerate() {
            by_name.insert((ListenerOwner::Gateway, it.name), index);
            by_name.extend(
                it.sets
                    .iter()
                    .map(|it| ((ListenerOwner::ListenerSet, it.name), index)),
            );
        }
        let mut outcomes = Vec::new();
        for route in &routes(cluster) {
            outcomes.extend(self.attach(route, &mut served, &by_name, &grants));
        }
        for it in served {
            self.update_gateway_status(&it);
            self.update_listener_set_statuses(&it);
            self.add_gateway_ports(it);
        }
        outcomes
    }

    /// Reports a listener's problems as problems of the Gateway or `ListenerSet` that defines the
    /// listener.
    fn report_listener(&mut self, listener: &ListenerState<'_>, gateway_uid: &str) {
        let sets = &self.cluster.web.gateways.sets;
        let uid = match listener.owner {
            ListenerOwner::Gateway => gateway_uid,
            ListenerOwner::ListenerSet => sets.get(listener.owner_name).map_or("", |it| &it.uid),
        };
        let object = gateway_object(listener.owner.name(), listener.owner_name, uid);
        let field = format!("spec.listeners[{}]", listener.asked.name.escape_debug());
        let closed = listener
            .local_port
            .as_ref()
            .err()
            .filter(|it| it.reason != PENDING);
        let refused = listener.refused.iter().chain(closed);
        let refused = refused.map(|it| (it, "the listener is not served"));
        let unresolved = listener.unresolved.iter();
        let unresolved = unresolved.map(|it| (it, "the reference is not used"));
        for (refusal, effect) in refused.chain(unresolved) {
            let fix = "correct or remove the listener";
            let problem = Problem::new(object.clone(), &field, &refusal.text, effect, fix);
            self.output.problems.push(problem);
        }
        if let Some(certificate) = &listener.certificate {
            let host = listener.host();
            let hosts = BTreeSet::from([host.as_deref()]);
            self.check_certificate(&object, &field, certificate, &hosts);
        }
    }

    /// Adds the ports of a Gateway to the routing table, and reports the Gateway's problems.
    fn add_gateway_ports(&mut self, served: GatewayState<'_>) {
        if let Some(refusal) = &served.refused {
            self.output.problems.push(Problem::new(
                gateway_object("Gateway", served.name, &served.gateway.uid),
                "spec",
                &refusal.text,
                "the Gateway is not served",
                "correct or remove that setting",
            ));
            return;
        }
        let gateway: Arc<str> = format!("{} {}", served.name, served.gateway.uid).into();
        let mut ports =
            BTreeMap::<_, (u16, ListenerProtocol, HostMap<ListenerRoutes>, HostMap<_>)>::new();
        let mut policies = HashMap::new();
        let refused_sets = served.sets.iter().filter(|it| it.refused.is_some());
        let refused_sets: HashSet<_> = refused_sets
            .map(|it| (ListenerOwner::ListenerSet, it.name))
            .collect();
        for listener in served.listeners {
            let host = listener.host();
            self.report_listener(&listener, &served.gateway.uid);
            let (Ok(at), None) = (listener.local_port, &listener.refused) else {
                continue;
            };
            if refused_sets.contains(&(listener.owner, listener.owner_name)) {
                continue;
            }
            let port = (listener.asked.port, listener.protocol);
            let (_, protocol, listeners, certificates) = ports
                .entry((at, listener.protocol == ListenerProtocol::Udp))
                .or_insert_with(|| {
                    (
                        port.0,
                        port.1,
                        HostMap::multi_label(),
                        HostMap::multi_label(),
                    )
                });
            // A port with both HTTPS and TLS listeners counts as HTTPS.
            if listener.protocol == ListenerProtocol::Https {
                *protocol = listener.protocol;
            }
            policies.extend(listener.client_certificates.map(|it| ((at, false), it)));
            let host = host.as_deref();
            *listeners.entry(host) = listener.routing;
            *certificates.entry(host) = listener.certificate;
        }
        for ((at, is_udp), (number, speaks, listeners, certificates)) in ports {
            let has_streams = listeners.values().any(|it| it.is_stream);
            let port = ListenPort {
                gateway: Arc::clone(&gateway),
                number,
                protocol: speaks,
                has_streams,
                redirect: false,
                tls_hosts: Arc::default(),
                client_certificate_hosts: Arc::default(),
                client_certificates: policies.remove(&(at, is_udp)),
                listeners: Arc::new(listeners),
                certificates: Arc::new(certificates),
            };
            let table = &mut self.output.table;
            let ports = if is_udp {
                &mut table.udp_ports
            } else {
                &mut table.ports
            };
            ports.insert(at, Arc::new(port));
        }
    }
}

//! What Gateways and their routes say.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use super::attaching::{named, routes};
use super::listeners::{Owner, Served};
use super::references::{Grants, PENDING};
use super::{GATEWAY_CONTROLLER, Making};
use crate::hosts::Hosts;
use crate::table::{Port, Speaks};

impl Making<'_> {
    /// Adds the ports of all Gateways of classes that are served here.
    pub(super) fn gateways(&mut self) {
        let cluster = self.cluster;
        let all = &cluster.web.gateways;
        let is_ours = |class: &str| {
            let class = all.classes.get(class);
            class.is_some_and(|it| it.spec.controller_name == GATEWAY_CONTROLLER)
        };
        for (name, class) in all.classes.iter().filter(|(name, _)| is_ours(name)) {
            self.tell_class(name, class);
        }
        let gateways = all.gateways.iter();
        let mut gateways: Vec<_> = gateways
            .filter(|(_, it)| is_ours(&it.spec.gateway_class_name))
            .collect();
        gateways.sort_by_key(|(name, it)| (it.created, *name));
        let grants = Grants::of(cluster);
        let mut sets = HashMap::<_, Vec<_>>::new();
        for (name, set) in &all.sets {
            let parent = &set.spec.parent_ref;
            let is_gateway = parent.kind.as_deref().is_none_or(|it| it == "Gateway");
            if let Some(gateway) = named(parent, &name.namespace).filter(|_| is_gateway) {
                sets.entry(gateway).or_default().push((name, &**set));
            }
        }
        let mut served: Vec<_> = gateways
            .into_iter()
            .map(|(name, it)| {
                let sets = sets.remove(name).unwrap_or_default();
                self.examine((name, it), sets, &grants)
            })
            .collect();
        self.assign(&mut served);
        let mut by_name = HashMap::new();
        for (place, it) in served.iter().enumerate() {
            by_name.insert((Owner::Gateway, it.name), place);
            by_name.extend(
                it.sets
                    .iter()
                    .map(|it| ((Owner::ListenerSet, it.name), place)),
            );
        }
        for route in &routes(cluster) {
            self.attach(route, &mut served, &by_name, &grants);
        }
        for it in served {
            self.tell_gateway(&it);
            self.tell_sets(&it);
            self.open(it);
        }
    }

    /// Adds the ports of a Gateway.
    fn open(&mut self, served: Served<'_>) {
        if let Some(refusal) = &served.refused {
            self.complain("Gateway", served.name, refusal.text.clone());
            return;
        }
        let gateway: Arc<str> = format!("{} {}", served.name, served.gateway.uid).into();
        let mut ports = BTreeMap::<_, (u16, Speaks, Hosts<_>, Hosts<_>)>::new();
        let refused_sets = served.sets.iter().filter(|it| it.refused.is_some());
        let refused_sets: HashSet<_> = refused_sets
            .map(|it| (Owner::ListenerSet, it.name))
            .collect();
        for listener in served.listeners {
            let (name, host) = (&listener.asked.name, listener.host());
            let problems = listener.refused.iter().chain(&listener.unresolved);
            let closed = listener.at.as_ref().err();
            for problem in problems.chain(closed.filter(|it| it.reason != PENDING)) {
                let text = format!("listener {name:?}: {}", problem.text);
                self.complain(listener.owner.name(), listener.of, text);
            }
            let (Ok(at), None) = (listener.at, &listener.refused) else {
                continue;
            };
            if refused_sets.contains(&(listener.owner, listener.of)) {
                continue;
            }
            let port = (listener.asked.port, listener.speaks);
            let (_, _, listeners, certificates) = ports
                .entry((at, listener.speaks == Speaks::Udp))
                .or_insert_with(|| (port.0, port.1, Hosts::deep(), Hosts::deep()));
            let host = host.as_deref();
            *listeners.entry(host) = listener.content;
            *certificates.entry(host) = listener.certificate;
        }
        for ((at, is_udp), (number, speaks, listeners, certificates)) in ports {
            let port = Port {
                gateway: Arc::clone(&gateway),
                number,
                speaks,
                secures: false,
                listeners: Arc::new(listeners),
                certificates: Arc::new(certificates),
            };
            let table = &mut self.made.table;
            let ports = if is_udp {
                &mut table.datagrams
            } else {
                &mut table.ports
            };
            ports.insert(at, Arc::new(port));
        }
    }
}

//! What Ingresses say.

use std::sync::Arc;

use viaduct_kubernetes::{Cluster, Ingress, ObjectName, WebTarget};

use super::{CONTROLLER, Making, Wanted};
use crate::action::{Action, Split};
use crate::hosts::Hosts;
use crate::request;
use crate::table::{Certified, Listener, Port, Rule, Speaks};

/// Whether an Ingress is served here.
pub(crate) fn is_ours(cluster: &Cluster, ingress: &Ingress) -> bool {
    let classes = &cluster.web.classes;
    match &ingress.class {
        Some(class) => classes
            .get(class)
            .is_some_and(|it| it.controller == CONTROLLER),
        // API servers write the default class into Ingresses; files may leave that out.
        None => (classes.values()).any(|it| it.is_default && it.controller == CONTROLLER),
    }
}

/// What all Ingresses say together: they have one address.
#[derive(Default)]
struct Together {
    listener: Listener,
    certificates: Hosts<Option<Certified>>,
}

impl Making<'_> {
    /// Adds the two ports at which Ingresses are served.
    pub(super) fn ingresses(&mut self) {
        let ours = self.cluster.web.ingresses.iter();
        let mut ours: Vec<_> = ours.filter(|(_, it)| is_ours(self.cluster, it)).collect();
        // The older one of two that say something of the same requests counts.
        ours.sort_by_key(|(name, it)| (it.created, *name));
        let mut all = Together::default();
        for (name, ingress) in ours {
            self.certify(name, ingress, &mut all.certificates);
            self.add_ingress(name, ingress, &mut all.listener);
            self.made.served.push(name.to_string().into());
        }
        let mut listeners = Hosts::default();
        *listeners.entry(None) = all.listener;
        let (listeners, certificates) = (Arc::new(listeners), Arc::new(all.certificates));
        let ports = [
            (self.options.http, 80, Speaks::Http),
            (self.options.https, 443, Speaks::Https),
        ];
        for (at, number, speaks) in ports {
            let port = Port {
                gateway: Arc::default(),
                number,
                speaks,
                secures: self.options.redirect,
                listeners: Arc::clone(&listeners),
                certificates: Arc::clone(&certificates),
            };
            self.made.table.ports.insert(at, Arc::new(port));
        }
    }

    /// Adds the certificates of an Ingress.
    fn certify(
        &mut self,
        name: &ObjectName,
        ingress: &Ingress,
        certificates: &mut Hosts<Option<Certified>>,
    ) {
        for used in &ingress.certificates {
            let secret = ObjectName {
                namespace: Arc::clone(&name.namespace),
                name: used.secret.as_str().into(),
            };
            let found = match self.certificates.of(self.cluster, &secret) {
                Ok(found) => found,
                Err(why) => {
                    let text = format!("Secret {:?} is not used: {why}", used.secret);
                    self.complain("Ingress", name, text);
                    continue;
                }
            };
            let mut hosts: Vec<_> = used.hosts.iter().cloned().map(Some).collect();
            if hosts.is_empty() {
                hosts.extend(ingress.rules.iter().map(|it| it.host.clone()));
            }
            if hosts.is_empty() {
                hosts.push(None);
            }
            for host in hosts {
                // The older Ingress counts.
                let place = certificates.entry(host.as_deref());
                place.get_or_insert_with(|| found.clone());
            }
        }
    }

    /// Adds the rules of an Ingress.
    fn add_ingress(&mut self, name: &ObjectName, ingress: &Ingress, to: &mut Listener) {
        let said: Arc<str> = name.to_string().into();
        let rules = ingress.rules.iter();
        let mut rules: Vec<_> = rules
            .flat_map(|rule| rule.paths.iter().map(move |path| (&rule.host, path)))
            .collect();
        rules.sort_by_key(|(_, path)| !path.exact);
        for (host, path) in rules {
            let host = host.as_deref();
            let Some(target) = &path.to else {
                let text = format!("path {:?} leads to no service", path.path);
                self.complain("Ingress", name, text);
                continue;
            };
            // Requests are compared in this form.
            let Ok(plain) = request::path(match path.path.as_str() {
                "" => b"/",
                path => path.as_bytes(),
            }) else {
                let text = format!("no request has the path {:?}", path.path);
                self.complain("Ingress", name, text);
                continue;
            };
            let rule = Arc::new(Rule {
                source: Arc::clone(&said),
                path: (*plain).into(),
                exact: path.exact,
                action: self.forward(name, target),
                ..Rule::default()
            });
            if let Err(other) = to.site(host).add_first(rule) {
                let host = host.unwrap_or("all hosts");
                let (path, other) = (&path.path, &other.source);
                let text = format!(
                    "requests for {host} and {path:?} are those of Ingress {other}, which is older"
                );
                self.complain("Ingress", name, text);
            }
        }
        let Some(target) = &ingress.default else {
            return;
        };
        let rule = Rule {
            source: said,
            action: self.forward(name, target),
            ..Rule::default()
        };
        let default = to.default.get_or_insert_with(|| Arc::new(rule));
        if *default.source != name.to_string() {
            let text = format!("the default backend is that of Ingress {}", default.source);
            self.complain("Ingress", name, text);
        }
    }

    /// Has a service of the Ingress's namespace answer.
    fn forward(&mut self, ingress: &ObjectName, to: &WebTarget) -> Arc<Action> {
        let service = ObjectName {
            namespace: Arc::clone(&ingress.namespace),
            name: to.service.as_str().into(),
        };
        let (backend, problem) = self.backends.at(&service, &to.port, Wanted::Tcp);
        if let Some(problem) = problem {
            self.complain("Ingress", ingress, problem);
        }
        Arc::new(Action {
            backends: Split::one(backend),
            ..Action::default()
        })
    }
}

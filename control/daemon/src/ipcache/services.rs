//! Matches Service names, and maps backends to their Services.

use std::net::SocketAddr;
use std::sync::Arc;

use ahash::HashMap;
use viaduct_ir::{Frontend, Protocol, Service, Services, changes};
use viaduct_model::ObjectName;

/// Extracts the Service's name from the name of a Service port. `port` has the form
/// `namespace/name` or `namespace/name:port`.
pub(crate) fn service_of(port: &str) -> ObjectName {
    let service = port.split_once(':').map_or(port, |(service, _)| service);
    let (namespace, name) = service.split_once('/').unwrap_or(("", service));
    ObjectName {
        namespace: namespace.into(),
        name: name.into(),
    }
}

/// Returns whether `name` refers to the Service port `port`. `name` can be the Service's name, its
/// `namespace/name`, or the full name of the Service port.
pub(crate) fn service_matches(port: &str, name: &str) -> bool {
    let service = service_of(port);
    name == port || name == &*service.name || name == service.to_string()
}

/// Maps each backend to the names of the Service ports that it serves.
#[derive(Default)]
pub(super) struct BackendIndex(HashMap<(SocketAddr, Protocol), Vec<Arc<str>>>);

impl BackendIndex {
    /// Updates this index of Services by applying the differences between the old Service table,
    /// `before`, and the new table, `after`.
    pub(super) fn update(&mut self, before: Option<&Services>, after: Option<&Services>) {
        let none = Services::default();
        let (before, after) = (before.unwrap_or(&none), after.unwrap_or(&none));
        for (at, old, new) in changes(before, after) {
            for (backend, service) in backend_entries(at, old) {
                if let Some(names) = self.0.get_mut(&backend) {
                    // Remove only one copy: the name appears once for each of the Service's
                    // frontends.
                    if let Some(index) = names.iter().position(|it| **it == *service.name) {
                        names.swap_remove(index);
                    }
                    if names.is_empty() {
                        self.0.remove(&backend);
                    }
                }
            }
            for (backend, service) in backend_entries(at, new) {
                let names = self.0.entry(backend);
                // Few backends serve more than one Service, and there may be 100,000 backends.
                let names = names.or_insert_with(|| Vec::with_capacity(1));
                names.push(Arc::clone(&service.name));
            }
        }
    }

    /// Returns the name of the Service whose frontend is the address `at`. If there is none,
    /// returns the sorted names of the Services that have `at` as a backend.
    pub(super) fn service_names(
        &self,
        all: &Services,
        at: SocketAddr,
        protocol: u8,
    ) -> Vec<Arc<str>> {
        let Some(own) = frontend(at, protocol) else {
            return Vec::new();
        };
        if let Some(service) = all.get(&own) {
            return vec![Arc::clone(&service.name)];
        }
        let names = self.0.get(&(at, own.protocol));
        let mut names = names.cloned().unwrap_or_default();
        names.sort_unstable();
        names.dedup();
        names
    }
}

/// Builds a frontend key. Returns `None` unless the protocol is TCP, UDP or SCTP.
pub(super) fn frontend(at: SocketAddr, protocol: u8) -> Option<Frontend> {
    let protocols = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp];
    let protocol = protocols.into_iter().find(|it| it.number() == protocol)?;
    Some(Frontend {
        address: at.ip(),
        protocol,
        port: at.port(),
    })
}

fn backend_entries<'a>(
    at: &Frontend,
    service: Option<&'a Arc<Service>>,
) -> impl Iterator<Item = ((SocketAddr, Protocol), &'a Service)> {
    let protocol = at.protocol;
    let backends = service
        .into_iter()
        .flat_map(|it| it.backends.iter().map(move |backend| (*backend, &**it)));
    backends.map(move |(backend, service)| ((backend, protocol), service))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_matches_short_and_full_names() {
        for name in ["shop/web:http", "shop/web", "web"] {
            assert!(service_matches("shop/web:http", name), "{name}");
        }
        for name in ["shop", "http", "eb", "other/web"] {
            assert!(!service_matches("shop/web:http", name), "{name}");
        }
        assert!(service_matches("shop/web", "web"));
    }
}

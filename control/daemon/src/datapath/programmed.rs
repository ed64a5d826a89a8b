//! Tracks the frontends and local backends that the datapath is certain to serve.
//!
//! An addition counts when nftables and the maps have it. A removal counts as soon as it is
//! requested, because the kernel may apply it long before the write returns.

use std::sync::Arc;

use viaduct_ir::{Services, changes};

#[derive(Default)]
pub(crate) struct ProgrammedServices {
    /// The Services of the last complete write, less all later removals.
    written: Services,
    /// The same for the write in progress.
    writing: Services,
}

impl ProgrammedServices {
    /// Records the start of a write of the latest requested Services.
    pub(crate) fn begin(&mut self, services: &Services) {
        self.writing.clone_from(services);
    }

    /// Records that both nftables and the maps have received the write.
    pub(crate) fn finish(&mut self) {
        self.written.clone_from(&self.writing);
    }

    /// Records the removals of a request to replace `before` with `after`.
    pub(crate) fn retract(&mut self, before: &Services, after: &Services) {
        for (frontend, _, new) in changes(before, after) {
            for services in [&mut self.written, &mut self.writing] {
                if let Some((mut known, new)) = services.remove(frontend).zip(new) {
                    let kept = known.local_backends.iter().copied();
                    let kept = kept.filter(|it| new.local_backends.contains(it)).collect();
                    Arc::make_mut(&mut known).local_backends = kept;
                    services.insert(*frontend, known);
                }
            }
        }
    }

    /// Returns whether the datapath has all frontends of `wanted`, and a local backend of each.
    pub(crate) fn serves(&self, wanted: &Services) -> bool {
        changes(&self.written, wanted).all(|(_, known, new)| match (known, new) {
            (Some(known), Some(new)) => {
                let local = &new.local_backends;
                local.is_empty() || local.iter().any(|it| known.local_backends.contains(it))
            }
            _ => new.is_none(),
        })
    }
}

#[cfg(test)]
mod tests {
    use viaduct_services::ServiceCompiler;

    use super::*;

    fn with_backend(address: &str, node: &str) -> Services {
        let text = format!(
            "{{apiVersion: v1, kind: Service, metadata: {{name: web, namespace: shop}}, \
             spec: {{type: LoadBalancer, clusterIP: 10.96.0.1, ports: [{{port: 80}}]}}, \
             status: {{loadBalancer: {{ingress: [{{ip: 192.0.2.100}}]}}}}}}\n---\n\
             {{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, addressType: IPv4, \
             metadata: {{name: web, namespace: shop, labels: {{kubernetes.io/service-name: web}}}}, \
             ports: [{{port: 80}}], endpoints: [{{addresses: [{address}], nodeName: {node}}}]}}\n"
        );
        let cluster = viaduct_kubernetes::decode_manifest(&text).expect("valid");
        let mut compiler = ServiceCompiler::default();
        compiler.update(&cluster, "a", false).clone()
    }

    #[test]
    fn a_backend_that_returns_needs_a_new_write() {
        let local = with_backend("10.244.1.2", "a");
        let mut programmed = ProgrammedServices::default();
        for without in [with_backend("10.244.2.2", "b"), Services::default()] {
            programmed.begin(&local);
            assert!(!programmed.serves(&local));
            programmed.finish();
            assert!(programmed.serves(&local) && programmed.serves(&without));
            assert!(!programmed.serves(&with_backend("10.244.1.3", "a")));

            programmed.begin(&local);
            programmed.retract(&local, &without);
            programmed.retract(&without, &local);
            assert!(!programmed.serves(&local));
            programmed.finish();
            assert!(!programmed.serves(&local));
        }
    }
}

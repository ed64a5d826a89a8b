//! Computes the load-balancer addresses in the status of Ingresses.

use std::net::IpAddr;
use std::sync::Arc;

use viaduct_kubernetes::LbStatusUpdates;
use viaduct_model::{Cluster, ObjectName};

use crate::compile::{is_ours, writer_rank};

/// Returns status updates for the Ingresses that this controller manages. An Ingress needs an
/// update if the addresses in its status differ from the load-balancer IPs of `service`, which is
/// the proxy's own Service. The nodes that run a proxy are ranked, and only the first one writes
/// the updates. The result therefore also includes the rank of the local `node`.
pub fn statuses(cluster: &Cluster, service: &ObjectName, node: &str) -> LbStatusUpdates {
    let service_ips = cluster.services.get(service);
    let service_ips: Vec<IpAddr> = service_ips.map_or_else(Vec::new, |it| it.balanced.clone());
    if service_ips.is_empty() {
        return LbStatusUpdates::default();
    }
    let ours = cluster.web.ingresses.iter();
    let outdated = ours.filter(|(_, it)| is_ours(cluster, it) && it.addresses != service_ips);
    let outdated = outdated.map(|(name, _)| (name.clone(), service_ips.clone()));
    LbStatusUpdates {
        addresses: Arc::new(outdated.collect()),
        writer_rank: writer_rank(cluster, service, node),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OBJECTS: &str = "
{apiVersion: networking.k8s.io/v1, kind: IngressClass, metadata: {name: ours}, spec: {controller: viaduct/ingress}}
---
{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: new, namespace: shop}, spec: {ingressClassName: ours}}
---
{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: others, namespace: shop}, spec: {ingressClassName: x}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: done, namespace: shop}
spec: {ingressClassName: ours}
status: {loadBalancer: {ingress: [{ip: 198.51.100.7}]}}
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: viaduct}
spec: {type: LoadBalancer, clusterIPs: [10.96.0.9], ports: [{port: 80}]}
status: {loadBalancer: {ingress: [{ip: 198.51.100.7}]}}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: web-x, namespace: viaduct, labels: {kubernetes.io/service-name: web}}
ports: [{port: 80}]
endpoints:
- {addresses: [10.244.1.2], nodeName: a, conditions: {ready: false}}
- {addresses: [10.244.2.2], nodeName: b}
- {addresses: [10.244.3.2], nodeName: c}
";

    #[test]
    fn the_first_node_updates_outdated_statuses() {
        let cluster = viaduct_kubernetes::decode_manifest(OBJECTS).expect("sound");
        let name = |namespace: &str, name: &str| ObjectName {
            namespace: namespace.into(),
            name: name.into(),
        };
        for (node, turn) in [("b", 0), ("c", 1)] {
            let updates = statuses(&cluster, &name("viaduct", "web"), node);
            let address: IpAddr = "198.51.100.7".parse().expect("an address");
            let expected = [(name("shop", "new"), vec![address])];
            assert_eq!(
                (&*updates.addresses, updates.writer_rank),
                (&expected.into(), turn)
            );
        }
        // A Service without an address causes no updates.
        let updates = statuses(&cluster, &name("viaduct", "other"), "a");
        assert_eq!(updates, LbStatusUpdates::default());
    }
}

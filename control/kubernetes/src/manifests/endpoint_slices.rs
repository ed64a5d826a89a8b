//! Generates `EndpointSlice`s for Services with a selector, as a cluster's `EndpointSlice`
//! controller would.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde::{Deserialize, Serialize};
use viaduct_ir::Protocol;
use viaduct_model::{
    Cluster, Endpoint, EndpointPort, EndpointSlice, ObjectName, Pod, Service, protocol,
};

use crate::decode::{ServiceObject, valid_ports};

/// A Service's pod selector and target ports.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct ServiceSelector {
    pub(super) labels: BTreeMap<String, String>,
    headless: bool,
    ports: Vec<TargetPortMapping>,
}

/// A Service port and its `targetPort`.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct TargetPortMapping {
    name: String,
    #[serde(with = "protocol")]
    protocol: Protocol,
    to: IntOrString,
}

/// A Service port's name and protocol, and the port number that it resolves to in one pod.
type ResolvedTargetPort = (String, Protocol, u16);

impl ServiceSelector {
    /// Reads a Service's selector and ports. Returns `None` if the Service has no selector.
    pub(super) fn read(service: &ServiceObject) -> Option<Self> {
        let spec = service.spec.as_ref()?;
        let labels = spec.selector.clone().filter(|labels| !labels.is_empty())?;
        let all = valid_ports(spec.ports.clone(), &mut Vec::new()).into_iter();
        Some(Self {
            labels,
            headless: spec.cluster_ip.as_deref() == Some("None"),
            ports: all
                .map(|(name, protocol, it)| TargetPortMapping {
                    name,
                    protocol,
                    to: (it.target_port).unwrap_or_else(|| IntOrString::Int(it.port.unwrap_or(0))),
                })
                .collect(),
        })
    }

    fn selects(&self, pod: &Pod) -> bool {
        let mut labels = self.labels.iter();
        labels.all(|(key, value)| pod.labels.get(key) == Some(value))
    }

    /// Resolves the Service's target ports to port numbers for one pod. A named port can have a
    /// different number in each pod, and is skipped if the pod does not define it.
    fn resolve_ports(&self, pod: &Pod) -> Vec<ResolvedTargetPort> {
        let number = |port: &TargetPortMapping| match &port.to {
            IntOrString::Int(number) => u16::try_from(*number).ok(),
            IntOrString::String(name) => {
                let mut named = pod.ports.iter();
                let named = named.find(|it| it.name == *name && it.protocol == port.protocol);
                named.map(|it| it.port)
            }
        };
        let ports = self.ports.iter();
        let found = ports.filter_map(|it| Some((it.name.clone(), it.protocol, number(it)?)));
        found.filter(|(_, _, number)| *number != 0).collect()
    }
}

/// Generates EndpointSlices for the Services that have no EndpointSlice. The pods that a Service
/// selects are grouped into slices by address family and by their resolved target ports.
pub(super) fn generate_slices(
    cluster: &mut Cluster,
    services: &BTreeMap<ObjectName, ServiceSelector>,
) {
    if services.is_empty() {
        return;
    }
    let slices = cluster.slices.iter();
    let with_slices: BTreeSet<_> = slices
        .map(|(name, it)| (name.namespace.clone(), it.service.clone()))
        .collect();
    let mut by_label = BTreeMap::<(&str, &str, &str), Vec<(&ObjectName, &Pod)>>::new();
    for (name, pod) in &cluster.pods {
        for (key, value) in pod.labels.iter() {
            let label = (&*name.namespace, key.as_str(), value.as_str());
            by_label.entry(label).or_default().push((name, &**pod));
        }
    }
    for (service, selector) in services {
        if with_slices.contains(&(service.namespace.clone(), service.name.clone())) {
            continue;
        }
        let mut groups: BTreeMap<(bool, Vec<ResolvedTargetPort>), Vec<Endpoint>> = BTreeMap::new();
        let spec = cluster.services.get(service);
        let is_served = |it: &&IpAddr| spec.is_none_or(|spec| serves_family(spec, it.is_ipv6()));
        // The rarest label gives the fewest candidates.
        let candidates = selector.labels.iter().map(|(key, value)| {
            let pods = by_label.get(&(&*service.namespace, key.as_str(), value.as_str()));
            pods.map(Vec::as_slice).unwrap_or_default()
        });
        let candidates = candidates.min_by_key(|it| it.len()).unwrap_or_default();
        for (name, pod) in candidates.iter().filter(|it| selector.selects(it.1)) {
            let ports = selector.resolve_ports(pod);
            for &address in pod.addresses.iter().filter(is_served) {
                let group = groups
                    .entry((address.is_ipv6(), ports.clone()))
                    .or_default();
                group.push(endpoint(address, name, pod));
            }
        }
        for (index, ((_, ports), endpoints)) in groups.into_iter().enumerate() {
            let name = ObjectName {
                namespace: service.namespace.clone(),
                name: format!("{}-{index}", service.name).into(),
            };
            let ports = ports
                .into_iter()
                .map(|(name, protocol, port)| EndpointPort {
                    name,
                    protocol,
                    port,
                });
            let slice = EndpointSlice {
                service: service.name.clone(),
                headless: selector.headless,
                ports: ports.collect(),
                endpoints: endpoints.into(),
            };
            cluster.slices.insert(name, Arc::new(slice));
        }
    }
}

/// Returns whether a Service has or requests an address of an IP family. A Service without a
/// ClusterIP serves both families.
fn serves_family(service: &Service, ipv6: bool) -> bool {
    let addresses = [&service.addresses, &service.balanced, &service.external];
    service.addresses.is_empty()
        || (addresses.into_iter().flatten()).any(|it| it.is_ipv6() == ipv6)
        || service.balancing.iter().any(|it| it.ipv6.contains(&ipv6))
}

/// Builds an endpoint for a pod. The endpoint is always ready, because a pod from a manifest file
/// counts as ready if it has an address.
fn endpoint(address: IpAddr, name: &ObjectName, pod: &Pod) -> Endpoint {
    Endpoint {
        address,
        ready: true,
        ending: false,
        hostname: None,
        pod: Some((&*name.name).into()),
        node: pod.node.clone(),
        for_nodes: Box::default(),
        for_zones: Box::default(),
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use viaduct_services::services;

    use super::*;
    use crate::manifests::objects;

    /// Returns the backends of each port of the Service `web`, as seen from node `a`.
    fn backends(more: &str) -> BTreeMap<u16, Vec<SocketAddr>> {
        let pod = |name: &str, app: &str, ip: &str, port: u16| {
            format!(
                "---\napiVersion: v1\nkind: Pod\nmetadata: {{name: {name}, namespace: shop, labels: {{app: {app}}}}}\n\
                 spec: {{nodeName: b, containers: [{{ports: [{{name: http, containerPort: {port}}}]}}]}}\nstatus: {{podIPs: [{{ip: {ip}}}]}}\n"
            )
        };
        let text = [
            "apiVersion: v1\nkind: Service\nmetadata: {name: web, namespace: shop}\nspec:\n  clusterIP: 10.96.0.1\n  \
             selector: {app: web}\n  ports: [{name: a, port: 80, targetPort: http}, {name: b, port: 443}]\n",
            &pod("one", "web", "10.244.1.2", 8080),
            &pod("two", "web", "10.244.1.3", 9090),
            &pod("other", "db", "10.244.1.4", 8080),
            more,
        ]
        .concat();
        let mut store = objects(&text, None).expect("sound");
        generate_slices(&mut store.cluster, &store.selectors);
        let all = services(&store.cluster, "a", false);
        let ports = all
            .iter()
            .map(|(front, it)| (front.port, it.backends.to_vec()));
        ports.collect()
    }

    #[test]
    fn selected_pods_become_backends_on_their_target_ports() {
        let all = backends("");
        let at = |text: &[&str]| -> Vec<SocketAddr> {
            text.iter()
                .map(|it| it.parse().expect("an address"))
                .collect()
        };
        assert_eq!(all[&80], at(&["10.244.1.2:8080", "10.244.1.3:9090"]));
        assert_eq!(all[&443], at(&["10.244.1.2:443", "10.244.1.3:443"]));
    }

    #[test]
    fn endpoints_have_the_ip_families_of_the_service() {
        let (v4, v6) = ("10.244.1.2", "fd00:1::2");
        for (spec, expected) in [
            ("clusterIP: 10.96.0.1", &[v4][..]),
            ("clusterIP: 'fd96::1'", &[v6]),
            ("clusterIPs: [10.96.0.1, 'fd96::1']", &[v4, v6]),
            ("clusterIP: 10.96.0.1, externalIPs: ['fd07::1']", &[v4, v6]),
            ("clusterIP: None", &[v4, v6]),
        ] {
            let text = format!(
                "apiVersion: v1\nkind: Service\nmetadata: {{name: web}}\n\
                 spec: {{{spec}, selector: {{app: web}}, ports: [{{port: 80}}]}}\n---\n\
                 apiVersion: v1\nkind: Pod\nmetadata: {{name: one, labels: {{app: web}}}}\n\
                 spec: {{nodeName: b}}\nstatus: {{podIPs: [{{ip: {v4}}}, {{ip: '{v6}'}}]}}\n"
            );
            let mut store = objects(&text, None).expect("valid manifests");
            generate_slices(&mut store.cluster, &store.selectors);
            let endpoints = store.cluster.slices.values().flat_map(|it| &it.endpoints);
            let found: Vec<_> = endpoints.map(|it| it.address.to_string()).collect();
            assert_eq!(found, expected, "{spec}");
        }
    }

    #[test]
    fn explicit_slices_suppress_generated_ones() {
        let all = backends(
            "---\napiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\n\
             metadata: {name: web, namespace: shop, labels: {kubernetes.io/service-name: web}}\naddressType: IPv4\n\
             ports: [{name: a, port: 7}]\nendpoints: [{addresses: [10.244.9.9]}]\n",
        );
        assert_eq!(all[&80], ["10.244.9.9:7".parse().expect("an address")]);
    }
}

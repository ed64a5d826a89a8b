//! Finds the objects that belong to no controller, because their class or parent does not exist.

use viaduct_model::{Cluster, Ingress, ObjectName, ObjectRef, Problem};

use super::attaching::routes;
use super::{CONTROLLER, GATEWAY_CONTROLLER, gateway_object};

/// The name of the chart's IngressClass.
const CLASS: &str = "viaduct";

/// Returns a problem for each Ingress or Gateway without a class, and each missing route parent.
pub(crate) fn orphans(cluster: &Cluster) -> Vec<Problem> {
    let ingresses = cluster.web.ingresses.iter();
    let ingresses = ingresses.filter_map(|(name, it)| missing_ingress_class(cluster, name, it));
    let mut all: Vec<_> = ingresses.collect();
    let api = &cluster.web.gateways;
    for (name, gateway) in &api.gateways {
        let class = &gateway.spec.gateway_class_name;
        if !api.classes.contains_key(class) {
            all.push(Problem::new(
                gateway_object("Gateway", name, &gateway.uid),
                "spec.gatewayClassName",
                format!("there is no GatewayClass {class:?}"),
                "the Gateway is not served",
                format!(
                    "name a GatewayClass with `controllerName: {GATEWAY_CONTROLLER}`, or create it"
                ),
            ));
        }
    }
    all.extend(
        routes(cluster)
            .iter()
            .filter_map(|it| it.missing_parent(cluster)),
    );
    all
}

fn missing_ingress_class(
    cluster: &Cluster,
    name: &ObjectName,
    ingress: &Ingress,
) -> Option<Problem> {
    // Some controllers need no IngressClass. An address shows that one of them serves the Ingress.
    if !ingress.addresses.is_empty() && ingress.class.as_deref() != Some(CLASS) {
        return None;
    }
    let classes = &cluster.web.classes;
    let cause = match &ingress.class {
        Some(class) if !classes.contains_key(class) => {
            format!("there is no IngressClass {class:?}")
        }
        None if !classes.values().any(|it| it.is_default) => {
            "it is not set, and no IngressClass is the default".to_owned()
        }
        _ => return None,
    };
    let object = ObjectRef::new("networking.k8s.io/v1", "Ingress", name.clone());
    Some(Problem::new(
        object.with_uid(ingress.uid.clone()),
        "spec.ingressClassName",
        cause,
        "Viaduct does not serve the Ingress",
        format!("name an IngressClass with `controller: {CONTROLLER}`, or create it"),
    ))
}

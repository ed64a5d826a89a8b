//! Finds the Ingresses and cert-manager issuers that use a class of ingress-nginx.

use serde_json::Value;
use viaduct_api::finding::Verdict;

use crate::CLASS;
use crate::verdicts::{Verdicts, fields, finding, group, items, lists};

/// The usual classes of other controllers, for files that lack the IngressClass.
const OTHERS: &str = "alb cilium contour gce haproxy istio kong tailscale traefik";
const NO_CLASS: &str = "(none)";

/// Returns the class of an Ingress.
pub(crate) fn class_of(ingress: &Value) -> &str {
    let legacy = &ingress["metadata"]["annotations"]["kubernetes.io/ingress.class"];
    let class = ingress["spec"]["ingressClassName"].as_str();
    class.or(legacy.as_str()).unwrap_or(NO_CLASS)
}

/// Returns whether a class is known not to be ingress-nginx's. Viaduct's own class may hold copies
/// of ingress-nginx's Ingresses.
pub(crate) fn is_other_controller(verdicts: &Verdicts, class: &str) -> bool {
    let Some(index) = verdicts.find(&format!("IngressClass {class}")) else {
        return lists(OTHERS, class);
    };
    let controller = verdicts.objects()[index].json["spec"]["controller"].to_string();
    !["nginx", "k8s.io/", CLASS]
        .iter()
        .any(|it| controller.contains(it))
}

/// Returns the indices of the Ingresses that may be written for ingress-nginx.
pub(super) fn ingresses(verdicts: &Verdicts) -> Vec<usize> {
    let all = verdicts.accepted().filter(|(_, it)| {
        it.reference.kind == "Ingress" && !is_other_controller(verdicts, class_of(&it.json))
    });
    all.map(|it| it.0).collect()
}

/// Reports the objects that have cert-manager send its HTTP-01 challenges to ingress-nginx.
pub(super) fn check_issuers(verdicts: &mut Verdicts) {
    for (index, object) in verdicts.objects().iter().enumerate() {
        let classes = match (group(object), &*object.reference.kind) {
            ("cert-manager.io", "Issuer" | "ClusterIssuer") => solver_classes(&object.json),
            (_, "Ingress") => overrides(&object.json),
            _ => continue,
        };
        for (field, class) in classes {
            if class != CLASS && !is_other_controller(verdicts, class) {
                let cause = format!("cert-manager solves challenges with the class {class}");
                let effect = "certificates are not renewed once DNS points at Viaduct";
                let fix = format!("change the class to `{CLASS}` when you move DNS");
                verdicts.add(
                    index,
                    finding(Verdict::Differs, [&field, &cause, effect, &fix]),
                );
            }
        }
    }
}

/// Returns the field and the class of each solver that creates its own Ingress.
fn solver_classes(issuer: &Value) -> Vec<(String, &str)> {
    let solvers = items(&issuer["spec"]["acme"]["solvers"]).map(|it| &it["http01"]["ingress"]);
    let solvers = solvers
        .enumerate()
        .filter(|(_, it)| it.is_object() && it["name"].is_null());
    let classes = solvers.map(|(number, it)| {
        let class = it["ingressClassName"].as_str().or(it["class"].as_str());
        (
            format!("spec.acme.solvers[{number}].http01.ingress"),
            class.unwrap_or(NO_CLASS),
        )
    });
    classes.collect()
}

/// Returns the field and the value of each annotation that overrides the solver's class.
fn overrides(ingress: &Value) -> Vec<(String, &str)> {
    let all = fields(&ingress["metadata"]["annotations"]);
    let all = all.filter(|it| it.0.starts_with("acme.cert-manager.io/http01-ingress-"));
    all.filter_map(|(key, class)| Some((format!("metadata.annotations[{key}]"), class.as_str()?)))
        .collect()
}

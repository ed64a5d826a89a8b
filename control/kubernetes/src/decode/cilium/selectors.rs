//! Cilium's label selectors. Their keys may have a source such as `k8s:`, and some keys stand for a
//! pod's namespace, ServiceAccount or cluster.
//!
//! In a deny rule, a selector with a `reserved:` key covers all namespaces. One with only negative
//! terms also matches nodes and `world`, if it has such a key or tests the namespace.

use viaduct_model::cilium::Mistake;
use viaduct_model::{
    CLUSTER_KEY, CLUSTER_LABEL, NAMESPACE_NAME_LABEL, Operator, Requirement, SERVICE_ACCOUNT_KEY,
    SERVICE_ACCOUNT_LABEL, Selector,
};

use super::field::{Field, Parsed};

const NAMESPACE: &str = "io.kubernetes.pod.namespace";
const NAMESPACE_LABELS: &str = "io.cilium.k8s.namespace.labels.";

/// A selector of endpoints, split by what it tests.
#[derive(Default)]
pub(super) struct EndpointSelector {
    pub(super) namespaces: Selector,
    pub(super) pods: Selector,
    /// The entity of a required `reserved:` label, which no pod has.
    pub(super) entity: Option<String>,
    /// The entities whose `reserved:` labels must be absent.
    pub(super) excluded: Vec<String>,
    /// Whether a requirement needs a label to be present.
    pub(super) needs_label: bool,
    /// A requirement that cannot be tested, and is left out.
    pub(super) untested: Option<Mistake>,
}

impl EndpointSelector {
    /// Reads a selector. In the subject of a namespaced policy, Cilium `replaces_namespace` if the
    /// key has the source `k8s`. Only a selector that `allows` peers can name a cluster, because any
    /// other would fail open on a node that has not been given the name.
    pub(super) fn read(field: &Field<'_>, replaces_namespace: bool, allows: bool) -> Parsed<Self> {
        let mut it = Self::default();
        for Requirement { key, operator } in requirements(field)? {
            let requires = |value: &str| match &operator {
                Operator::In(values) => values.iter().any(|it| it == value),
                other => *other == Operator::Exists,
            };
            let on = |key: &str| Requirement {
                key: key.to_owned(),
                operator: operator.clone(),
            };
            it.needs_label |= matches!(operator, Operator::In(_) | Operator::Exists);
            match key.split_once(':').unwrap_or(("any", &key)) {
                ("reserved", entity) if requires("") => it.entity = Some(entity.to_owned()),
                ("reserved", entity) if operator == Operator::DoesNotExist => {
                    it.excluded.push(entity.to_owned());
                }
                ("k8s", NAMESPACE)
                    if replaces_namespace && field.value["matchLabels"].get(&key).is_some() => {}
                ("any" | "k8s", NAMESPACE) => it.namespaces.0.push(on(NAMESPACE_NAME_LABEL)),
                ("any" | "k8s", SERVICE_ACCOUNT_LABEL) => it.pods.0.push(on(SERVICE_ACCOUNT_KEY)),
                ("any" | "k8s", CLUSTER_LABEL) if requires("default") => {}
                ("any" | "k8s", CLUSTER_LABEL) if allows && matches!(operator, Operator::In(_)) => {
                    it.pods.0.push(on(CLUSTER_KEY));
                }
                (_, CLUSTER_LABEL) => {
                    it.untested =
                        Some(field.unsupported("only allowed peers can require cluster names"));
                }
                ("any" | "k8s", key) => match key.strip_prefix(NAMESPACE_LABELS) {
                    Some(key) => it.namespaces.0.push(on(key)),
                    None => it.pods.0.push(on(key)),
                },
                _ => it.untested = Some(unknown_source(field)),
            }
        }
        Ok(it)
    }
}

/// Reads a selector of Nodes, Services or CiliumCIDRGroups.
pub(super) fn object_selector(field: &Field<'_>) -> Parsed<Selector> {
    let mut all = requirements(field)?;
    for it in &mut all {
        match it.key.split_once(':') {
            Some(("any" | "k8s" | "node" | "cidrgroup", key)) => it.key = key.into(),
            Some(_) => return Err(unknown_source(field)),
            None => {}
        }
    }
    Ok(Selector(all))
}

fn unknown_source(field: &Field<'_>) -> Mistake {
    field.unsupported("Viaduct has no labels of this source")
}

fn requirements(field: &Field<'_>) -> Parsed<Vec<Requirement>> {
    let [labels, expressions] = field.fields(["matchLabels", "matchExpressions"])?;
    let mut all = expressions.list(expression)?;
    if labels.is_set() {
        for key in labels.keys()? {
            all.push(Requirement::equals(key, labels.get(key).text()?));
        }
    }
    all.sort_unstable();
    Ok(all)
}

fn expression(field: &Field<'_>) -> Parsed<Requirement> {
    let [key, operator, values] = field.fields(["key", "operator", "values"])?;
    let values = values.list(|it| it.text().map(str::to_owned))?;
    let operator = match (operator.text()?, values.is_empty()) {
        _ if !key.has_content() => return Err(key.expected("a label name")),
        ("In", false) => Operator::In(values),
        ("NotIn", false) => Operator::NotIn(values),
        ("Exists", true) => Operator::Exists,
        ("DoesNotExist", true) => Operator::DoesNotExist,
        _ => return Err(operator.expected("In or NotIn with values, Exists or DoesNotExist")),
    };
    let key = key.text()?.to_owned();
    Ok(Requirement { key, operator })
}

//! Names the network policies that treat ingress-nginx's pods and Viaduct's proxy differently.

use std::collections::HashSet;

use serde::Deserialize;
use serde_json::{Value, json};
use viaduct_api::finding::{Finding, Verdict};
use viaduct_kubernetes::ListedObject;
use viaduct_model::{INGRESS_SERVICE, Labels, Operator, Selector, SelectorSpec};

use super::controller;
use crate::verdicts::{Verdicts, finding, items};

const NAMESPACE_LABEL: &str = "kubernetes.io/metadata.name";
const APP_LABEL: &str = "app.kubernetes.io/name";

/// The labels by which a policy selects a workload's pods.
struct Identity {
    namespace: Labels,
    pod: Labels,
}

impl Identity {
    fn new(verdicts: &Verdicts, name: &str, pod: &Value) -> Self {
        let labels = |it: &Value| Labels::deserialize(it).unwrap_or_default();
        let found = verdicts.find(&format!("Namespace {name}"));
        let found = found.map(|it| labels(&verdicts.objects()[it].json["metadata"]["labels"]));
        let mut namespace = found.unwrap_or_default();
        namespace.insert(NAMESPACE_LABEL.to_owned(), name.to_owned());
        Self {
            namespace,
            pod: labels(pod),
        }
    }
}

/// The selectors of a policy's peer or subject.
struct Peer {
    namespace: Selector,
    pod: Selector,
}

impl Peer {
    /// Reads a peer of either kind of policy. Returns `None` if it does not select pods.
    fn new(peer: &Value, policy: &ListedObject) -> Option<Self> {
        let peer = peer.get("pods").unwrap_or(peer);
        let selector = |it: &Value| SelectorSpec::deserialize(it).ok().map(Selector::from);
        let pod = selector(&peer["podSelector"]);
        let own = json!({ "matchLabels": { NAMESPACE_LABEL: &*policy.reference.name.namespace } });
        let namespace = selector(peer.get("namespaces").unwrap_or(&peer["namespaceSelector"]));
        Some(Self {
            namespace: namespace.or_else(|| selector(&own).filter(|_| pod.is_some()))?,
            pod: pod.unwrap_or_default(),
        })
    }

    fn selects(&self, it: &Identity) -> bool {
        self.namespace.selects(&it.namespace, false) && self.pod.selects(&it.pod, false)
    }

    /// Returns whether a required label names ingress-nginx, whose own labels files often lack.
    fn names_nginx(&self) -> bool {
        let is_nginx = |it: &String| it.contains("ingress-nginx") || it.contains("nginx-ingress");
        let mut all = self.namespace.0.iter().chain(&self.pod.0);
        all.any(|it| matches!(&it.operator, Operator::In(values) if values.iter().any(is_nginx)))
    }
}

/// The pods of ingress-nginx, and those of Viaduct's proxy.
struct Proxies {
    old: Vec<Identity>,
    new: Identity,
}

/// Adds a finding for each rule that locks the proxy out, and for each policy that it escapes.
pub(super) fn check(verdicts: &mut Verdicts) {
    let objects = verdicts.objects();
    let workloads = objects
        .iter()
        .filter(|it| controller::container(it).is_some());
    let old = workloads.map(|it| {
        let labels = &it.json["spec"]["template"]["metadata"]["labels"];
        Identity::new(verdicts, controller::namespace(it), labels)
    });
    let named = |[namespace, app]: [&str; 2]| {
        Identity::new(verdicts, namespace, &json!({ APP_LABEL: app }))
    };
    let mut proxies = Proxies {
        old: old.collect(),
        new: named(INGRESS_SERVICE),
    };
    if proxies.old.is_empty() {
        proxies.old.push(named(["ingress-nginx"; 2]));
    }
    for (index, policy) in objects.iter().enumerate() {
        if policy.is_accepted && policy.reference.kind.ends_with("NetworkPolicy") {
            let findings = verdicts.list(index);
            findings.extend(proxies.check_subject(policy));
            findings.extend(proxies.check_rules(policy, "ingress", "from"));
            findings.extend(proxies.check_rules(policy, "egress", "to"));
        }
    }
}

impl Proxies {
    fn is_old(&self, peer: &Peer) -> bool {
        peer.names_nginx() || self.old.iter().any(|it| peer.selects(it))
    }

    fn check_subject(&self, policy: &ListedObject) -> Option<Finding> {
        let spec = &policy.json["spec"];
        let subject = Peer::new(spec.get("subject").unwrap_or(spec), policy)?;
        let texts = [
            "spec",
            "the policy selects the pods of ingress-nginx",
            "it does not restrict Viaduct's proxy",
            "write a policy for the pods of the DaemonSet viaduct/viaduct-ingress",
        ];
        (self.is_old(&subject) && !subject.selects(&self.new))
            .then(|| finding(Verdict::Differs, texts))
    }

    /// Checks the rules in `spec.DIRECTION`, whose peers are in the field `side`.
    fn check_rules(&self, policy: &ListedObject, direction: &str, side: &str) -> Vec<Finding> {
        let rules = &policy.json["spec"][direction];
        let has = |rule: &Value, test: &dyn Fn(&Peer) -> bool| {
            rule[side][0].is_null()
                || items(&rule[side])
                    .filter_map(|it| Peer::new(it, policy))
                    .any(|it| test(&it))
        };
        let has_new = |rule: &Value| has(rule, &|it| it.selects(&self.new));
        let ports = |rule: &Value| json!([rule["ports"], rule["protocols"]]);
        let allowing = items(rules).filter(|it| it["action"] != "Deny" && has_new(it));
        let open: HashSet<_> = allowing.map(ports).collect();
        let found = items(rules).enumerate().filter_map(|(number, rule)| {
            let denies = rule["action"] == "Deny";
            // Egress to a shared namespace, such as kube-system, is rarely meant for ingress-nginx.
            let has_old = has(rule, &|it| {
                it.names_nginx() || ((denies || side == "from") && self.is_old(it))
            });
            let fix = match (denies, has_old) {
                _ if open.contains(&ports(rule)) || open.contains(&ports(&Value::Null)) => {
                    return None;
                }
                (true, false) if has_new(rule) => {
                    "exempt the pods of the DaemonSet viaduct/viaduct-ingress".to_owned()
                }
                (false, true) => format!("add this rule before it: {}", rule_for_proxy(rule, side)),
                _ => return None,
            };
            let field = format!("spec.{direction}[{number}]");
            let cause = "the rule admits ingress-nginx, but not Viaduct's proxy";
            let effect = "connections are denied, unless another policy allows them";
            Some(finding(Verdict::Differs, [&field, cause, effect, &fix]))
        });
        found.collect()
    }
}

/// Returns a rule with the action and ports of `rule`, whose only peer is Viaduct's proxy.
fn rule_for_proxy(rule: &Value, side: &str) -> Value {
    let [namespace, app] = INGRESS_SERVICE;
    let mut peer = json!({
        "namespaceSelector": { "matchLabels": { NAMESPACE_LABEL: namespace } },
        "podSelector": { "matchLabels": { APP_LABEL: app } },
    });
    if !rule["action"].is_null() {
        peer = json!({ "pods": peer });
    }
    let kept = ["action", "ports", "protocols"].into_iter();
    let kept = kept.filter_map(|key| Some((key, rule.get(key)?.clone())));
    kept.chain([(side, json!([peer]))]).collect()
}

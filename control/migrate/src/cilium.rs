//! Reports where Viaduct enforces a Cilium policy as written, but with another result than Cilium.

use viaduct_api::finding::Verdict;
use viaduct_config::Config;
use viaduct_model::cilium::{CiliumPolicy, CiliumRule, CiliumRules, ObjectMatch, Reference};
use viaduct_model::{
    CLUSTER_LABEL, Cluster, INGRESS_SERVICE, NotEnforced, Requirement, SERVICE_ACCOUNT_LABEL,
};

use super::verdicts::{Verdicts, finding};

const NO_RULES: [&str; 4] = [
    "enableDefaultDeny",
    "it is true for a direction without rules, which Cilium may ignore",
    "the pods are isolated in that direction",
    "check that other policies allow their traffic",
];
const INGRESS_ENTITY: [&str; 4] = [
    "",
    "the entity `ingress` is Cilium's proxy",
    "it matches the pods of Viaduct's ingress",
    "if you move to another proxy, select its pods",
];
const HOSTS: [&str; 4] = [
    "nodeSelector",
    "it is a host policy",
    "the failsafe list overrides it, and other nodes' masqueraded pods count as `remote-node`",
    "review `host_failsafe` in [kubernetes] (chart value policies.hostFailsafe), and audit the \
     policy first",
];
const SOME_NODE_SELECTORS: [&str; 4] = [
    "spec.selectors",
    "only some entries have a `nodeSelector`, which Cilium applies to all",
    "the other entries select pods on every node",
    "add a `nodeSelector` to each entry",
];
const SNAT: [&str; 4] = [
    "",
    "its ingress rules have CIDRs",
    "a client that a node SNATs matches them in deny rules, and not in allow rules",
    "set `externalTrafficPolicy: Local` on the pods' NodePort and LoadBalancer Services",
];

/// Adds the findings about Cilium's policies, besides the problems that the agent reports.
pub(super) fn check(verdicts: &mut Verdicts, cluster: &Cluster, config: &Config) {
    let mut selectors = cluster.policies.values().flat_map(|it| it.pod_selectors());
    let is_derived = |it: &Requirement| [CLUSTER_LABEL, SERVICE_ACCOUNT_LABEL].contains(&&*it.key);
    if selectors.any(|it| it.0.iter().any(is_derived)) {
        verdicts.values["policies"]["cilium"] = true.into();
        verdicts
            .note("Cilium's labels in a NetworkPolicy need the chart value policies.cilium=true");
    }
    if cluster.cilium.policies().next().is_some() {
        verdicts.values["policies"]["cilium"] = true.into();
        verdicts
            .note("Cilium's policies need the chart value policies.cilium=true, and their CRDs");
    }
    if cluster
        .cilium
        .policies()
        .any(|it| !it.1.host_specs.is_empty())
    {
        verdicts.values["policies"]["host"] = true.into();
        verdicts.note("host policies need the chart value policies.host=true");
    }
    for problem in cluster.cilium_selector_problems(&config.cilium_cluster_name) {
        verdicts.add_problem(Verdict::Differs, &problem);
    }
    for (name, policy) in cluster.cilium.policies() {
        let object = policy.reference(name).to_string();
        if !config.cilium_policies {
            let NotEnforced { cause, fix } = NotEnforced::cilium_turned_off();
            let texts = ["", &cause, NotEnforced::EFFECT, &fix];
            verdicts.add_named(&object, finding(Verdict::Refused, texts));
        }
        for texts in differences(policy) {
            verdicts.add_named(&object, finding(Verdict::Differs, texts));
        }
    }
}

/// Adds the findings about CiliumEgressGatewayPolicies.
pub(super) fn check_egress(verdicts: &mut Verdicts, cluster: &Cluster, config: &Config) {
    if !cluster.egress.policies.is_empty() {
        verdicts.values["egressGateway"]["enabled"] = true.into();
        verdicts.note("egress policies need the chart value egressGateway.enabled=true");
    }
    for (name, policy) in &cluster.egress.policies {
        let object = policy.reference(name).to_string();
        if !config.egress_gateways {
            let NotEnforced { cause, fix } = NotEnforced::egress_turned_off();
            let texts = ["", &cause, NotEnforced::EFFECT, &fix];
            verdicts.add_named(&object, finding(Verdict::Refused, texts));
        }
        if let Some(problem) = policy.problem(name) {
            verdicts.add_problem(Verdict::Refused, &problem);
        }
        let restricted = policy.subjects.iter().filter(|it| !it.nodes.0.is_empty());
        if (1..policy.subjects.len()).contains(&restricted.count()) {
            verdicts.add_named(&object, finding(Verdict::Differs, SOME_NODE_SELECTORS));
        }
    }
}

fn differences(policy: &CiliumPolicy) -> impl Iterator<Item = [&'static str; 4]> {
    let is_intact = policy.mistakes.is_empty() && policy.refusal.is_none();
    let lacks_rules = |it: &CiliumRules| it.isolates && it.allow.is_empty() && it.deny.is_empty();
    let mut directions = policy.specs.iter().flat_map(|it| [&it.ingress, &it.egress]);
    let [namespace, name] = INGRESS_SERVICE.map(str::to_owned);
    let proxy = Reference::Services(Some(namespace), ObjectMatch::Name(name));
    let mut ingress = policy
        .specs
        .iter()
        .flat_map(|it| it.ingress.allow.iter().chain(&it.ingress.deny));
    let all = [
        (is_intact && directions.any(lacks_rules)).then_some(NO_RULES),
        policy
            .rules()
            .any(|it| it.references.contains(&proxy))
            .then_some(INGRESS_ENTITY),
        ingress.any(CiliumRule::needs_client_ip).then_some(SNAT),
        (!policy.host_specs.is_empty()).then_some(HOSTS),
    ];
    all.into_iter().flatten()
}

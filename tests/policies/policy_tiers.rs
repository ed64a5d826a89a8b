//! Tests the Admin and Baseline tiers of `ClusterNetworkPolicy`.

use viaduct_api::drops::DropVerdict;

use crate::common::{Topology, reaches, wait_for};

/// Returns a `ClusterNetworkPolicy` in `tier` that selects pods labelled `app: db`. Each entry of
/// `rules` becomes an ingress rule, and holds the rule's action and the `app` label of the clients
/// that it matches.
fn cluster_policy_manifest(tier: &str, rules: &[(&str, &str)]) -> String {
    let of = |app: &str| {
        format!(
            "{{pods: {{namespaceSelector: {{}}, podSelector: {{matchLabels: {{app: {app}}}}}}}}}"
        )
    };
    let rules = rules.iter().map(|(action, app)| {
        let port = "protocols: [{tcp: {destinationPort: {range: {start: 8000, end: 8100}}}}]";
        format!(
            "{{name: of {app}, action: {action}, from: [{}], {port}}}",
            of(app)
        )
    });
    format!(
        "apiVersion: policy.networking.k8s.io/v1beta1\nkind: ClusterNetworkPolicy\nmetadata: {{name: {}}}\n\
         spec: {{tier: {tier}, priority: 7, subject: {}, ingress: [{}]}}\n",
        tier.to_lowercase(),
        of("db"),
        rules.collect::<Vec<_>>().join(", ")
    )
}

#[test]
fn admin_tier_precedes_and_baseline_tier_follows_network_policies() {
    let cluster = Topology::policies();
    let [web, db, _, other] = &cluster.pods;
    let reachability = || [web, other].map(|it| reaches(&it.namespace, db));
    let becomes = |what: &str, wanted: [bool; 2]| wait_for(what, || reachability() == wanted);
    let own = "ingress: [{from: [{podSelector: {matchLabels: {app: web}}}]}]";
    cluster.apply_policy("db", own);
    becomes("the namespace's own policy", [true, false]);
    let admin = |rules: &[(&str, &str)]| {
        cluster
            .bed
            .manifest("admin.yaml", &cluster_policy_manifest("Admin", rules));
    };
    admin(&[("Deny", "web"), ("Accept", "other")]);
    becomes("the Admin tier", [false, true]);
    let why_command = format!("policy why {} shop/{} 8080", web.v4(), db.interface);
    let (_, output) = cluster.agents[0].command(&why_command);
    let why = "ClusterNetworkPolicy admin denies it by ingress rule 1";
    assert!(
        output.starts_with("denied: ") && output.contains(why),
        "{output}"
    );
    // Each rule has its own drop counter.
    let drops = cluster.agents[0].drops().drops;
    let denied = drops.iter().find(|it| {
        let rule = it.denied_by.as_ref().and_then(|by| by.rule.as_deref());
        rule == Some("ingress rule 1 of admin (of web)")
    });
    let denied = denied.expect("the rule's count");
    assert!(denied.packets >= 2, "{denied:?}");
    assert_eq!(
        (
            denied.pod.as_deref(),
            denied.verdict,
            denied.reason.as_str()
        ),
        (Some("shop/veth-db"), DropVerdict::Policy, "ingress")
    );
    admin(&[("Pass", "web"), ("Deny", "web"), ("Pass", "other")]);
    becomes("the Pass rules", [true, false]);
    cluster.bed.remove_manifest("admin.yaml");
    cluster.bed.manifest(
        "baseline.yaml",
        &cluster_policy_manifest("Baseline", &[("Accept", "other"), ("Deny", "web")]),
    );
    let (_, output) = cluster.agents[0].command(&why_command);
    assert!(output.starts_with("allowed: "), "{output}");
    assert_eq!(
        reachability(),
        [true, false],
        "the namespace's own policy counts"
    );
    cluster.bed.remove_manifest("policy.yaml");
    becomes("the Baseline tier", [false, true]);
}

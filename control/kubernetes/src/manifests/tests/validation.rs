//! Tests that mistakes are reported with their line and field, and never remove a pod's isolation.

use super::*;

const DB: &str = "db";
const SHOP: &str = "db web";
const ALL: &str = "vault db web";

/// A test case that introduces a mistake into a valid policy. The fields are the text to replace,
/// its replacement, the start of the expected report, and the pods that are isolated as a result.
type Mistake = (&'static str, &'static str, &'static str, &'static str);

const PEER: &str = "podSelector: {matchLabels: {app: web}}";

#[rustfmt::skip]
const MISTAKES: &[Mistake] = &[
    ("matchLabels: {app: db}", "matchlabels: {app: db}", ":8: NetworkPolicy shop/db: spec.podSelector.matchlabels: unknown field", SHOP),
    ("- from:", "- form:", ":11: NetworkPolicy shop/db: spec.ingress[0].form: unknown field", DB),
    ("- from:", "- to:", "spec.ingress[0].to: unknown field", DB),
    ("    ports:\n    - port", "  ports:\n  - port", ":13: NetworkPolicy shop/db: spec.ports: unknown field", DB),
    ("    ports:\n    - port", "      ports:\n      - port", "spec.ingress[0].from[0].ports: unknown field", DB),
    ("[Ingress]", "[ingress]", ":9: NetworkPolicy shop/db: spec.policyTypes[0]: expected one of Ingress, Egress", DB),
    ("[Ingress]", "Ingress", "spec.policyTypes: expected a list", DB),
    ("  ingress:", "  ingress: []\n  ingress:", ":11: NetworkPolicy shop/db: spec.ingress: duplicate field", DB),
    ("  policyTypes", "  podSelector: {matchLabels: {app: x}}\n  policyTypes", "spec.podSelector: duplicate field", SHOP),
    ("{app: db}", "{app: yes}", "matchLabels.app: expected a string, found the boolean yes", SHOP),
    ("{app: db}", "{app: 1.0}", "matchLabels.app: expected a string, found the number 1.0", SHOP),
    ("{app: db}", "{app: 'd*'}", "matchLabels.app: expected a label value", SHOP),
    ("{app: db}", "{'app=db': ''}", "is not a valid name", SHOP),
    ("{app: db}", "[app: db]", "matchLabels: expected an object", SHOP),
    (PEER, "{}", "spec.ingress[0].from[0]: the peer is empty", DB),
    (PEER, "podSelector:", "spec.ingress[0].from[0]: the peer is empty", DB),
    (PEER, "{podSelector: {}, ipBlock: {cidr: 10.0.0.0/8}}", "cannot be combined", DB),
    (PEER, "podSelector: {app: web}", "from[0].podSelector.app: unknown field", DB),
    (PEER, "podSelector: {matchExpressions: [{key: a, operator: NotIn}]}", "need `values`", DB),
    (PEER, "podSelector: {matchExpressions: [{key: a, operator: Exists, values: [b]}]}", "take no `values`", DB),
    (PEER, "podSelector: {matchExpressions: [{key: a, operator: in, values: [b]}]}", "operator: expected one of", DB),
    (PEER, "ipBlock: {cidr: 10.0.0.2}", "ipBlock.cidr: expected a CIDR", DB),
    (PEER, "ipBlock: {except: [10.0.0.0/8]}", "`cidr` is required", DB),
    (PEER, "ipBlock: {cidr: 10.0.0.0/8, except: [11.0.0.0/24]}", "except[0]: expected a smaller CIDR", DB),
    (PEER, "ipBlock: {cidr: 10.0.0.0/8, except: [10.0.0.0/8]}", "except[0]: expected a smaller CIDR", DB),
    ("port: 5432", "port: '5432'", ":14: NetworkPolicy shop/db: spec.ingress[0].ports[0].port: expected a port number", DB),
    ("port: 5432", "port: 0", "expected a number from 1 to 65535", DB),
    ("port: 5432", "port: 80-90", "expected a port number", DB),
    ("port: 5432", "5432", "ports[0]: expected an object", DB),
    ("port: 5432", "{port: 90, endPort: 80}", "endPort: expected a number from 90", DB),
    ("port: 5432", "{port: http, endPort: 80}", "needs a numeric `port`", DB),
    ("port: 5432", "protocol: tcp", "protocol: expected one of TCP, UDP, SCTP", DB),
    ("kind: NetworkPolicy", "kind: Networkpolicy", ":2: NetworkPolicy shop/db: kind: ", DB),
    ("kind: NetworkPolicy", "kind: NetworkPolicies", "is not a supported kind", DB),
    ("kind: NetworkPolicy", "kind: Firewall", "is not a supported kind", DB),
    ("kind: NetworkPolicy\n", "", "`kind` is required", DB),
    ("networking.k8s.io/v1", "extensions/v1beta1", ":1: NetworkPolicy shop/db: apiVersion: ", DB),
    ("networking.k8s.io/v1", "networking.k8.io/v1", "is not a supported apiVersion", DB),
    ("networking.k8s.io/v1", "v1", "is not a supported apiVersion", DB),
    ("  namespace:", "  namepsace:", "metadata.namepsace: unknown field", DB),
    ("  namespace:", "namespace:", ": namespace: unknown field", DB),
    ("namespace: shop", "namespace: Shop", "metadata.namespace: expected a namespace", DB),
    ("namespace: shop", "namespace: $NS", "metadata.namespace: expected a namespace", "vault db"),
    ("  name: db\n", "", "`name` is required", DB),
    ("spec:", "sepc:", "sepc: unknown field", SHOP),
    ("  policyTypes", "\tpolicyTypes", "file.yaml:9:", SHOP),
    ("[Ingress]", "[Ingress", "its document cannot be parsed", SHOP),
    ("kind: NetworkPolicy", "kind NetworkPolicy", "its document cannot be parsed", SHOP),
    ("- port: 5432\n", "- port: 5432\napiVersion: v1\nkind: Namespace\nmetadata: {name: x}\n", "put `---` between", SHOP),
];

const CLUSTER_POLICY: &str = "\
apiVersion: policy.networking.k8s.io/v1beta1
kind: ClusterNetworkPolicy
metadata: {name: admin}
spec:
  tier: Admin
  priority: 5
  subject: {namespaces: {matchLabels: {kubernetes.io/metadata.name: shop}}}
  ingress:
  - action: Deny
    from: [{namespaces: {}}]
    protocols: [{tcp: {destinationPort: {number: 22}}}]
";

#[rustfmt::skip]
const CLUSTER_MISTAKES: &[Mistake] = &[
    ("tier: Admin", "tier: admin", ":5: ClusterNetworkPolicy admin: spec.tier: expected one of", SHOP),
    ("priority: 5", "priority: 1001", "spec.priority: expected a number from 0 to 1000", SHOP),
    ("  priority: 5\n", "", "`priority` is required", SHOP),
    ("matchLabels", "matchLabel", "subject.namespaces.matchLabel: unknown field", ALL),
    ("action: Deny", "action: Allow", "action: expected one of Accept, Deny, Pass", SHOP),
    ("[{namespaces: {}}]", "[]", "from: the list is empty", SHOP),
    ("[{namespaces: {}}]", "[{}]", "exactly one field must be set", SHOP),
    ("[{namespaces: {}}]", "[{networks: [10.0.0.0/8]}]", "from[0].networks: unknown field", SHOP),
    ("protocols:", "ports:", "ingress[0].ports: unknown field", SHOP),
    ("number: 22", "range: {start: 9, end: 9}", "range.end: expected a number from 10", SHOP),
    ("{number: 22}", "null", "`destinationPort` is required", SHOP),
    ("{destinationPort: {number: 22}}", "{}", "`destinationPort` is required", SHOP),
    ("  ingress:", "  ingres:", "spec.ingres: unknown field", SHOP),
    ("v1beta1", "v1", "is not a supported apiVersion; its rules are not enforced", SHOP),
    ("{name: admin}", "{name: admin", "its document cannot be parsed", ALL),
    // An Accept rule protects nothing.
    ("action: Deny", "action: Accept\n    naem: x", "naem: unknown field", ""),
];

fn check(valid: &str, mistakes: &[Mistake]) {
    for (from, to, report, expected) in mistakes {
        let text = replaced(valid, from, to);
        let state = load(&text);
        assert_reports(&state, report);
        assert_eq!(isolated(&state), *expected, "{text}");
        assert!(
            !ManifestCheck::of("file", text.as_bytes()).errors.is_empty(),
            "{text}"
        );

        let mut site = Site::new();
        site.write("file.yaml", valid);
        let good = site.start();
        assert_eq!(problems(&good), "");
        for state in [site.edit("file.yaml", &text), site.start()] {
            assert_eq!(state.cluster.policies, good.cluster.policies, "{text}");
            assert_eq!(isolated(&state), isolated(&good), "{text}");
            assert_reports(&state, "last good version stays");
        }
        assert_eq!(site.edit("file.yaml", valid), good);
    }
}

#[test]
fn an_invalid_network_policy_keeps_its_last_version_or_isolates() {
    check(POLICY, MISTAKES);
}

#[test]
fn an_invalid_cluster_network_policy_keeps_its_last_version_or_isolates() {
    check(CLUSTER_POLICY, CLUSTER_MISTAKES);
}

#[test]
fn isolation_covers_the_directions_that_were_meant() {
    for (types, ingress, egress) in [
        ("[Egress]", false, true),
        ("[egress]", true, true),
        ("[Ingress]", true, false),
    ] {
        let state = load(replaced(
            &replaced(POLICY, "from:", "form:"),
            "[Ingress]",
            types,
        ));
        let (_, policy) = state.cluster.policies.get_min().expect("a replacement");
        assert_eq!(policy.ingress, ingress.then(Vec::new), "{types}");
        assert_eq!(policy.egress, egress.then(Vec::new), "{types}");
    }
}

#[test]
fn v1alpha2_is_enforced_and_other_policy_apis_are_reported() {
    let deny = replaced(CLUSTER_POLICY, "number: 22", "number: 80");
    let state = load(replaced(&deny, "v1beta1", "v1alpha2"));
    assert_eq!(
        (isolated(&state), problems(&state)),
        (SHOP.into(), String::new())
    );
    for (api_version, kind) in [
        ("policy.networking.k8s.io/v1alpha1", "AdminNetworkPolicy"),
        (
            "policy.networking.k8s.io/v1alpha1",
            "BaselineAdminNetworkPolicy",
        ),
        ("projectcalico.org/v3", "NetworkPolicy"),
    ] {
        let state = load(format!(
            "{{apiVersion: {api_version}, kind: {kind}, metadata: {{name: x}}}}"
        ));
        assert_reports(
            &state,
            &format!("{kind} of {api_version} is not supported; the policy is not enforced"),
        );
        assert_eq!(isolated(&state), "");
    }
}

#[test]
fn a_bad_item_has_its_own_line_and_does_not_stop_the_others() {
    let state = load(
        "apiVersion: v1\nkind: List\nitems:\n\
         - {apiVersion: v1, kind: Namespace, metadata: {name: one}}\n\
         - apiVersion: v1\n  kind: Service\n  metadata: {name: bad}\n  spec:\n    ports: [{port: http}]\n\
         - {apiVersion: v1, kind: Namespce, metadata: {name: typo}}\n\
         - {apiVersion: v1, kind: Namespace, metadata: {name: two}}\n\
         ---\nkind: Node\n x: 1\n---\n{apiVersion: v1, kind: Namespace, metadata: {name: three}}",
    );
    assert!(state.cluster.namespaces.keys().eq(["one", "three", "two"]));
    assert_reports(
        &state,
        "file.yaml:9: Service default/bad: spec.ports[0].port: expected a whole number, found the string \"http\"",
    );
    assert_reports(&state, "file.yaml:10: Namespace typo: kind: ");
    assert_reports(&state, "file.yaml:14:");
    assert_eq!(isolated(&state), "");
}

#[test]
fn mistakes_in_other_kinds_are_warnings() {
    let text = "apiVersion: v1\nkind: Service\nmetadata: {name: web, labels: {version: 1}}\n\
        spec:\n  clusterIP: 10.96.0.1\n  ports: [{port: 1, port: 80, targetport: 8080}]\n";
    let state = load(text);
    assert_eq!(
        state
            .cluster
            .services
            .values()
            .map(|it| it.ports[0].port)
            .sum::<u16>(),
        80
    );
    assert_reports(
        &state,
        ":6: Service default/web: spec.ports[0].targetport: unknown field; the field is ignored",
    );
    assert_reports(&state, "spec.ports[0].port: duplicate field");
    assert_reports(&state, "metadata.labels.version: expected a string");
    assert!(
        state
            .object_problems
            .iter()
            .any(|it| it.fix == "write `targetPort`")
    );
    let check = ManifestCheck::of("file", text.as_bytes());
    assert_eq!((check.errors.len(), check.warnings.len()), (0, 3));
}

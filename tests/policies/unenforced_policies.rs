//! Policies that are not enforced are reported.

use viaduct_api::status::Status;

use crate::common::{Node, Pod, TestAgent, Testbed, VtepAnnotation, run_ok, wait_for};

const DENY_ALL: &str = "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\n\
    metadata: {name: closed, namespace: shop}\nspec: {podSelector: {}, policyTypes: [Ingress]}\n";

/// Creates a node with a client pod and a server pod. A deny-all ingress policy selects both pods.
fn isolated_pods(bed: &mut Testbed) -> (Node, [Pod; 2]) {
    let node = bed.node(1, 1);
    let pods = [bed.pod(&node, "web", 2), bed.pod(&node, "db", 3)];
    bed.manifest(
        "nodes.yaml",
        &bed.dual_stack_node(1, VtepAnnotation::Viaduct),
    );
    let objects = pods.each_ref().map(|pod| bed.pod_object(pod, "shop"));
    bed.manifest("pods.yaml", &objects.concat());
    bed.manifest("policy.yaml", DENY_ALL);
    (node, pods)
}

/// Returns whether the agent's `status` reports that the network policy is not enforced, with
/// `cause` as the reason.
fn reports_policy(status: &Status, cause: &str) -> bool {
    status.problems.iter().any(|it| {
        it.object.as_deref() == Some("NetworkPolicy shop/closed")
            && it.effect.as_deref() == Some("the policy is not enforced")
            && it.text.contains(cause)
    })
}

/// Returns the output of `viaduct check`, which must succeed.
fn check(node: &Node, agent: &TestAgent) -> String {
    let mut command = node.namespace.command(env!("CARGO_BIN_EXE_viaduct"));
    run_ok(command.args(["check", "--config"]).arg(agent.file()))
}

#[test]
fn status_check_and_doctor_report_policies_that_are_turned_off() {
    let mut bed = Testbed::new();
    let (node, [web, db]) = isolated_pods(&mut bed);
    let agent = bed.service_agent_with(&node, &[&web, &db], "");
    wait_for("readiness", || agent.status().ready);
    assert!(reports_policy(&agent.status(), "`policies` is off"));
    let (_, status) = agent.command("status");
    assert!(status.contains("\npolicies: not enforced"), "{status}");
    wait_for("a healthy node", || agent.command("doctor").0);
    let (_, doctor) = agent.command("doctor");
    assert!(
        doctor.contains("warning    NetworkPolicy shop/closed"),
        "{doctor}"
    );
    let checked = check(&node, &agent);
    assert!(checked.contains("NetworkPolicy shop/closed"), "{checked}");

    bed.remove_manifest("policy.yaml");
    wait_for("the problem to end", || {
        !reports_policy(&agent.status(), "")
    });
    let (_, status) = agent.command("status");
    assert!(status.contains("\npolicies: not enforced"), "{status}");
    let checked = check(&node, &agent);
    assert!(!checked.contains("not enforced"), "{checked}");
}

//! Compares `viaduct explain` for a client outside the cluster with that client's real connections.

use viaduct_api::explain::{Explanation, PacketVerdict, StepKind};

use crate::common::{Topology, probe_addresses, wait_for};
use crate::diagnostics::explain::{explain, explain_error};

/// The address of the external client.
const CLIENT: &str = "192.0.2.50";
/// The Service's NodePort on the first node, and its load-balancer IP and port.
const NODE_PORT: (&str, u16) = ("192.0.2.1", 30080);
const LOAD_BALANCER: (&str, u16) = ("198.51.100.7", 80);

/// Makes `shop/web` a LoadBalancer Service, with `extra` added to its spec.
fn write_service(cluster: &Topology<3>, extra: &str) {
    let text = format!(
        "apiVersion: v1\nkind: Service\nmetadata: {{name: web, namespace: shop}}\n\
         spec: {{type: LoadBalancer, clusterIP: 10.96.0.10, {extra}\
         ports: [{{name: tcp, port: 80, nodePort: 30080}}]}}\n\
         status: {{loadBalancer: {{ingress: [{{ip: {}}}]}}}}\n",
        LOAD_BALANCER.0
    );
    cluster.bed.manifest("service.yaml", &text);
}

/// Waits until `viaduct explain` on the first node predicts `verdict` for the client's connection
/// to a Service frontend, and a real connection behaves as predicted. The real connection must
/// reach the predicted backend from the predicted source address, or must fail if a failure is
/// predicted. Returns the explanation.
fn await_agreement(
    cluster: &Topology<3>,
    (address, port): (&str, u16),
    verdict: PacketVerdict,
    denied_remotely: bool,
) -> Explanation {
    let args = format!("explain -o json --from {CLIENT} --to {address} --dport {port}");
    let mut report = Explanation::default();
    wait_for(&format!("{verdict:?} for {args}"), || {
        // The command fails until the agent knows the frontend.
        let (_, output) = cluster.agents[0].command(&args);
        report = serde_json::from_str(&output).unwrap_or_default();
        let passes = report.steps.iter().all(|it| it.ok) && !denied_remotely;
        let ends = report.to.clone().zip(report.from.clone());
        let predicted = ends.map(|(to, from)| (to.address, from.address));
        report.verdict == verdict
            && report.denied_by.is_some() == denied_remotely
            && probe_addresses(&cluster.outside, address, port) == predicted.filter(|_| passes)
    });
    report
}

/// Asserts that the text of one of the explanation's steps contains `words`.
fn assert_step(report: &Explanation, kind: StepKind, words: &str) {
    let mut steps = report.steps.iter();
    let found = steps.any(|it| it.step == kind && it.text.contains(words));
    assert!(found, "{words}: {report:#?}");
}

#[test]
fn explain_predicts_nat_for_external_clients() {
    let cluster = Topology::web_service("");
    let [_, near, far] = &cluster.pods;
    let expect = |frontend, verdict| await_agreement(&cluster, frontend, verdict, false);
    cluster
        .outside
        .run("ip route add 198.51.100.7 via 192.0.2.1");

    cluster.set_backends(&[]);
    let report = expect(NODE_PORT, PacketVerdict::Rejected);
    assert_step(&report, StepKind::Service, "no endpoints");

    write_service(&cluster, "loadBalancerSourceRanges: [192.0.2.50/32], ");
    cluster.set_backends(&[far]);
    for frontend in [NODE_PORT, LOAD_BALANCER] {
        let report = expect(frontend, PacketVerdict::Sent);
        assert_step(
            &report,
            StepKind::Source,
            "SNAT from 192.0.2.50 to 10.244.1.0",
        );
    }
    cluster.set_backends(&[near]);
    let report = expect(NODE_PORT, PacketVerdict::Delivered);
    assert_step(&report, StepKind::Source, "no SNAT");

    // Source ranges apply to the load-balancer IP only.
    write_service(&cluster, "loadBalancerSourceRanges: [192.0.2.51/32], ");
    let report = expect(LOAD_BALANCER, PacketVerdict::Dropped);
    assert_step(&report, StepKind::Service, "loadBalancerSourceRanges");
    expect(NODE_PORT, PacketVerdict::Delivered);

    write_service(&cluster, "externalTrafficPolicy: Local, ");
    cluster.set_backends(&[far]);
    let report = expect(NODE_PORT, PacketVerdict::Dropped);
    assert_step(&report, StepKind::Service, "no local endpoints");
    cluster.set_backends(&[near, far]);
    let report = expect(NODE_PORT, PacketVerdict::Delivered);
    let backends = report.service.expect("a Service").backends;
    assert_eq!(backends, [format!("{}:8080", near.v4())]);

    for to in [
        "192.0.2.1 --dport 30081",
        "192.0.2.2 --dport 30080",
        "10.244.1.3",
    ] {
        let error = explain_error(&cluster.agents[0], &format!("--from {CLIENT} --to {to}"));
        assert!(error.contains("not a Service frontend"), "{to}: {error}");
    }
}

#[test]
fn explain_evaluates_policies_for_the_source_that_the_backend_sees() {
    let cluster = Topology::web_service("");
    let [_, near, far] = &cluster.pods;
    let pods = [near, far].map(|pod| cluster.bed.pod_object(pod, "web"));
    cluster.bed.manifest("pods.yaml", &pods.concat());
    let allow_only = |source: &str| {
        let text = format!(
            "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\n\
             metadata: {{name: web, namespace: shop}}\n\
             spec: {{podSelector: {{}}, ingress: [{{from: [{{ipBlock: {{cidr: {source}/32}}}}]}}]}}\n"
        );
        cluster.bed.manifest("policy.yaml", &text);
    };

    // A remote backend sees the first node's overlay address, and a local one sees the client.
    allow_only(CLIENT);
    cluster.set_backends(&[far]);
    let report = await_agreement(&cluster, NODE_PORT, PacketVerdict::Sent, true);
    assert_eq!(report.denied_by, Some(cluster.bed.node_name(2)));
    cluster.set_backends(&[near]);
    let report = await_agreement(&cluster, NODE_PORT, PacketVerdict::Delivered, false);
    assert_step(&report, StepKind::Policy, "shop/web allows it");

    allow_only("10.244.1.0");
    let report = await_agreement(&cluster, NODE_PORT, PacketVerdict::Rejected, false);
    assert_step(&report, StepKind::Policy, "denied");
    cluster.set_backends(&[far]);
    await_agreement(&cluster, NODE_PORT, PacketVerdict::Sent, false);

    let args = format!("--from {CLIENT} --to 192.0.2.1 --dport 30080 --size 1500");
    let report = explain(&cluster.agents[0], &args);
    assert_eq!(report.verdict, PacketVerdict::Dropped, "{report:#?}");
    assert_step(&report, StepKind::Size, "path MTU");
}

//! Compiles objects without serving them, for `viaduct check --migrate`.

use serde_json::Value;
use viaduct_api::finding::{Finding, Verdict};
use viaduct_api::migrate::IngressCheck;
use viaduct_config::IngressBehavior;
use viaduct_kubernetes::GatewayWriteTarget;
use viaduct_model::{Cluster, GATEWAY_API, ObjectRef, Problem};

use crate::ProxyOptions;
use crate::compile::TableCompiler;

/// Returns the problems that the proxy would report for `cluster`, and the objects that it would
/// mark as not `Accepted`. `redirect` is the key of that name in `[ingress]`.
/// With `from_nginx`, also returns the differences from the defaults of ingress-nginx.
pub fn check(
    cluster: &Cluster,
    redirect: bool,
    behavior: IngressBehavior,
    from_nginx: bool,
) -> IngressCheck {
    let options = ProxyOptions {
        redirect,
        behavior,
        ..ProxyOptions::offline()
    };
    let mut compiler = TableCompiler::default();
    compiler.compares_with_nginx = from_nginx;
    let output = compiler.compile_and_publish(cluster, &options, |_| {});
    let mut refused = output.problems;
    for ((target, name), status) in &output.pending_writes {
        let Some(kind) = kind(*target) else { continue };
        let object = ObjectRef::new(&format!("{GATEWAY_API}/v1"), kind, name.clone());
        for cause in rejections(status) {
            let is_same = |it: &Problem| it.object.name == *name && it.object.kind == kind;
            if !refused.iter().any(|it| is_same(it) && it.cause == cause) {
                let (effect, fix) = ("the object is not accepted", "correct the object");
                refused.push(Problem::new(object.clone(), "spec", cause, effect, fix));
            }
        }
    }
    let refused = refused.into_iter().map(|it| (Verdict::Refused, it));
    let warnings = output.warnings.into_iter();
    let all = refused.chain(warnings.map(|it| (Verdict::Differs, it)));
    let findings = all.map(|(verdict, problem)| {
        let finding = Finding {
            verdict,
            field: problem.field,
            cause: problem.cause,
            effect: problem.effect,
            fix: problem.fix,
        };
        (problem.object.to_string(), finding)
    });
    IngressCheck {
        findings: findings.collect(),
        grants: output.grants,
        attached: output.served.iter().map(ToString::to_string).collect(),
    }
}

/// Returns the kind whose status is written to `target`.
fn kind(target: GatewayWriteTarget) -> Option<&'static str> {
    Some(match target {
        GatewayWriteTarget::GatewayClass => "GatewayClass",
        GatewayWriteTarget::Gateway => "Gateway",
        GatewayWriteTarget::HttpRoute => "HTTPRoute",
        GatewayWriteTarget::GrpcRoute => "GRPCRoute",
        GatewayWriteTarget::TlsRoute => "TLSRoute",
        GatewayWriteTarget::TcpRoute => "TCPRoute",
        GatewayWriteTarget::UdpRoute => "UDPRoute",
        GatewayWriteTarget::ListenerSet => "ListenerSet",
        GatewayWriteTarget::BackendTlsPolicy => "BackendTLSPolicy",
        GatewayWriteTarget::Service
        | GatewayWriteTarget::Ingress
        | GatewayWriteTarget::IngressClass => return None,
    })
}

/// Returns the message of each false `Accepted` condition in a status.
fn rejections(status: &Value) -> impl Iterator<Item = &str> {
    let nested = items(&status["parents"]).chain(items(&status["ancestors"]));
    let conditions = nested.chain([status]);
    conditions
        .flat_map(|it| items(&it["conditions"]))
        .filter(|it| it["type"] == "Accepted" && it["status"] == "False")
        .filter_map(|it| it["message"].as_str())
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

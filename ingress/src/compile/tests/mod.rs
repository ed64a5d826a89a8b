//! Fixtures for the tests of Gateway API compilation.

mod backend_tls;
mod claims;
mod endpoints;
mod gateways;
mod reload;
mod routes;

use http::{HeaderMap, Method};

use super::*;
use crate::table::{RequestView, RoutingRule};

const CLASS: &str = "
{apiVersion: gateway.networking.k8s.io/v1, kind: GatewayClass, metadata: {name: ours, generation: 1}, spec: {controllerName: viaduct/gateway}}
---
{apiVersion: gateway.networking.k8s.io/v1, kind: GatewayClass, metadata: {name: others}, spec: {controllerName: example/other}}
---
{apiVersion: v1, kind: Namespace, metadata: {name: shop, labels: {team: web}}}
---
{apiVersion: v1, kind: Service, metadata: {name: web, namespace: shop}, spec: {ports: [{port: 80}]}}
---
";

/// The Service of the Gateway `shop/edge`, with target port 20000.
const SERVICE: &str = "{apiVersion: v1, kind: Service, metadata: {name: edge-uid-of-edge, namespace: viaduct, \
    annotations: {viaduct/gateway-generation: '3'}}, spec: {ports: [{port: 80, targetPort: 20000}]}}\n---\n";

impl TableCompiler {
    pub(crate) fn compile(&mut self, cluster: &Cluster, options: &ProxyOptions) -> Compiled {
        self.compile_and_publish(cluster, options, |_| {})
    }
}

pub(super) fn options() -> ProxyOptions {
    ProxyOptions {
        node: "a".to_owned(),
        ..ProxyOptions::offline()
    }
}

fn name(namespace: &str, name: &str) -> ObjectName {
    ObjectName {
        namespace: namespace.into(),
        name: name.into(),
    }
}

fn compile(objects: &str) -> Compiled {
    let cluster = viaduct_kubernetes::decode_manifest(&format!("{CLASS}{objects}")).expect("sound");
    TableCompiler::default().compile(&cluster, &options())
}

/// Returns the manifest of the Gateway `shop/NAME` with the given listeners. The Gateway uses this
/// controller's class.
fn gateway(name: &str, listeners: &str) -> String {
    format!(
        "apiVersion: gateway.networking.k8s.io/v1\nkind: Gateway\n\
         metadata: {{name: {name}, namespace: shop, uid: uid-of-{name}, generation: 3}}\n\
         spec: {{gatewayClassName: ours, listeners: [{listeners}]}}\n---\n"
    )
}

/// Returns the manifest of the HTTPRoute `shop/NAME` with the given spec fields.
fn route(name: &str, spec: &str) -> String {
    format!(
        "{{apiVersion: gateway.networking.k8s.io/v1, kind: HTTPRoute, metadata: {{name: {name}, namespace: shop, generation: 2}}, \
         spec: {{{spec}}}}}\n---\n"
    )
}

fn pending_status<'a>(compiled: &'a Compiled, kind: GatewayWriteTarget, of: &str) -> &'a Value {
    let status = compiled.pending_writes.get(&(kind, name("shop", of)));
    status.unwrap_or_else(|| panic!("{of} has no status: {:#?}", compiled.pending_writes))
}

/// Returns the status and reason of a condition, such as `True Accepted`.
fn condition(status: &Value, condition_type: &str) -> String {
    let conditions = status["conditions"].as_array().expect("conditions");
    let found = conditions.iter().find(|it| it["type"] == condition_type);
    let found = found.unwrap_or_else(|| panic!("no condition {condition_type}: {status:#}"));
    let text = |key: &str| found[key].as_str().expect("text").to_owned();
    format!("{} {}", text("status"), text("reason"))
}

fn find(compiled: &Compiled, port: u16, host: &str, path: &str) -> Option<Arc<RoutingRule>> {
    let request = RequestView {
        host,
        path,
        query: b"",
        method: &Method::GET,
        headers: &HeaderMap::new(),
    };
    compiled.table.ports.get(&port)?.find(&request).cloned()
}

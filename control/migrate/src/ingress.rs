//! Has `viaduct-ingress` compile the Ingresses and Gateway API objects, as if their classes were
//! Viaduct's.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use viaduct_api::finding::Verdict;
use viaduct_api::migrate::{IngressCheck, IngressGrants};
use viaduct_config::IngressConfig;
use viaduct_kubernetes::{Inventory, ListedObject};
use viaduct_model::{GATEWAY_API, GATEWAY_CONTROLLER};

use super::CLASS;
use super::nginx::{class_of, is_other_controller};
use super::verdicts::{Verdicts, finding, group};

/// The `spec.controller` of Viaduct's IngressClass.
const INGRESS_CONTROLLER: &str = "viaduct/ingress";

fn is_web(object: &ListedObject) -> bool {
    group(object) == GATEWAY_API || matches!(&*object.reference.kind, "Ingress" | "IngressClass")
}

/// Adds the problems that the proxy would report, and returns the grants that would resolve some.
/// `config` is `None` if the ingress stays off.
///
/// # Errors
/// Fails if `proxy` cannot be executed.
pub(super) fn check(
    verdicts: &mut Verdicts,
    config: Option<&IngressConfig>,
    proxy: &Path,
) -> anyhow::Result<IngressGrants> {
    let objects = verdicts.objects();
    let Some(config) = config else {
        for (index, _) in objects.iter().enumerate().filter(|it| is_web(it.1)) {
            verdicts.omit(index);
        }
        verdicts.note("[ingress] is off, so Ingresses and Gateway API objects are not checked");
        return Ok(IngressGrants::default());
    };
    let (mut backends, mut gateways, mut routes) = (Vec::new(), Vec::new(), Vec::new());
    // Classes are compiled apart, because their Ingresses do not compete for hosts today.
    let mut classes = BTreeMap::<&str, Vec<Value>>::new();
    for index in verdicts.accepted().map(|it| it.0).collect::<Vec<_>>() {
        let object = &objects[index];
        let (json, kind) = (&object.json, &*object.reference.kind);
        let namespace = object.reference.name.namespace.to_string();
        let is_watched = namespace.is_empty()
            || config.namespaces.is_empty()
            || config.namespaces.contains(&namespace);
        match kind {
            "Service" | "Namespace" => backends.push(json.clone()),
            "Secret" if is_watched => backends.push(json.clone()),
            "ConfigMap" if is_watched && !json["data"]["ca.crt"].is_null() => {
                backends.push(json.clone());
            }
            _ if !is_web(object) => {}
            _ if !is_watched => {
                let cause = "`namespaces` in [ingress] (chart value ingress.namespaces) lacks this \
                             namespace";
                let texts = ["", cause, "the object is ignored", "add the namespace"];
                verdicts.add(index, finding(Verdict::Refused, texts));
            }
            _ if !config.gateway_api
                && group(object) == GATEWAY_API
                && kind != "BackendTLSPolicy" =>
            {
                let cause = "`gateway_api` in [ingress] (chart value gatewayAPI.enabled) is off";
                let texts = ["", cause, "the object is ignored", "turn it on"];
                verdicts.add(index, finding(Verdict::Refused, texts));
            }
            "IngressClass" => {
                check_class(verdicts, index, json, "controller", INGRESS_CONTROLLER);
            }
            "GatewayClass" => {
                if check_class(verdicts, index, json, "controllerName", GATEWAY_CONTROLLER) {
                    gateways.push(adopted(json, index));
                }
            }
            "Ingress" => {
                let class = class_of(json);
                classes.entry(class).or_default().push(adopted(json, index));
            }
            _ => {
                routes.extend(kind.ends_with("Route").then_some(index));
                gateways.push(adopted(json, index));
            }
        }
    }
    let names: Vec<_> = classes.keys().copied().filter(|it| *it != CLASS).collect();
    if !names.is_empty() {
        verdicts.note(format!(
            "the Ingresses of each other class are checked as if it were Viaduct's, which serves \
             all of its Ingresses at one address: {}",
            names.join(", ")
        ));
    }
    let own = own_classes();
    let (mut attached, mut grants) = (BTreeSet::new(), IngressGrants::default());
    let batches = classes.iter().chain([(&CLASS, &gateways)]);
    for (class, batch) in batches.filter(|it| !it.1.is_empty()) {
        let manifest = own.iter().chain(&backends).chain(batch);
        let result = compile(
            proxy,
            manifest,
            config,
            is_other_controller(verdicts, class),
        )?;
        for (object, finding) in result.findings {
            verdicts.add_named(&object, finding);
        }
        attached.extend(result.attached);
        merge_grants(&mut grants, result.grants, config);
    }
    report_lost_routes(verdicts, routes, &attached);
    Ok(grants)
}

/// Adds `more` to `grants`. An entry for a host keeps the namespaces that are configured.
fn merge_grants(grants: &mut IngressGrants, more: IngressGrants, config: &IngressConfig) {
    grants.auth_services.extend(more.auth_services);
    for (host, namespaces) in more.shared_hosts {
        let configured = config.behavior.shared_hosts.get(&host).cloned();
        let listed = grants.shared_hosts.entry(host).or_default();
        listed.extend(configured.into_iter().flatten().chain(namespaces));
    }
}

/// Adds `grants` to the chart values.
pub(super) fn suggest(verdicts: &mut Verdicts, mut grants: IngressGrants, config: &IngressConfig) {
    if grants == IngressGrants::default() {
        return;
    }
    verdicts.note(
        "`sharedHosts` and `authServices` let namespaces use each other's hosts and Services; \
         keep only the entries that you intend",
    );
    if !grants.shared_hosts.is_empty() {
        verdicts.values["ingress"]["sharedHosts"] = json!(grants.shared_hosts);
    }
    if !grants.auth_services.is_empty() {
        (grants.auth_services).extend(config.behavior.auth_services.iter().cloned());
        verdicts.values["ingress"]["authServices"] = json!(grants.auth_services);
    }
}

/// Reduces `inventory` to the Ingresses that Viaduct serves, and the objects that they refer to.
pub(super) fn keep_own_ingresses(inventory: &mut Inventory) {
    let mut classes = BTreeSet::from([CLASS.to_owned()]);
    for it in &inventory.objects {
        if it.reference.kind == "IngressClass"
            && it.json["spec"]["controller"] == INGRESS_CONTROLLER
        {
            classes.insert(it.reference.name.name.to_string());
            let annotations = &it.json["metadata"]["annotations"];
            if annotations["ingressclass.kubernetes.io/is-default-class"] == "true" {
                classes.insert(class_of(&Value::Null).to_owned());
            }
        }
    }
    inventory.objects.retain_mut(|it| {
        let is_own = it.reference.kind == "Ingress" && classes.contains(class_of(&it.json));
        if is_own && it.json["spec"].is_object() {
            it.json["spec"]["ingressClassName"] = CLASS.into();
        }
        is_own || !is_web(it)
    });
}

fn report_lost_routes(
    verdicts: &mut Verdicts,
    mut routes: Vec<usize>,
    attached: &BTreeSet<String>,
) {
    let objects = verdicts.objects();
    routes.retain(|it| !attached.contains(&objects[*it].reference.to_string()));
    for index in routes {
        let texts = [
            "spec.parentRefs",
            "no parent is a Gateway or a ListenerSet that Viaduct would serve",
            "the route is ignored",
            "attach the route to a Gateway, and include that Gateway in the check",
        ];
        verdicts.add(index, finding(Verdict::Refused, texts));
    }
}

/// Returns whether `spec.FIELD` of a class names Viaduct's controller, `own`, and reports the class
/// if it does not.
fn check_class(
    verdicts: &mut Verdicts,
    index: usize,
    json: &Value,
    field: &str,
    own: &str,
) -> bool {
    let controller = &json["spec"][field];
    if controller != own {
        let field = format!("spec.{field}");
        let cause = format!("the class belongs to {controller}");
        let effect = "Viaduct serves none of its objects, and reads none of its parameters";
        let fix = format!("move the objects to the class `{CLASS}`");
        let texts = [&field, &cause, effect, &fix];
        verdicts.add(index, finding(Verdict::Differs, texts));
    }
    controller == own
}

/// Returns the classes that an installation creates.
fn own_classes() -> [Value; 2] {
    [
        json!({
            "apiVersion": "networking.k8s.io/v1", "kind": "IngressClass",
            "metadata": { "name": CLASS }, "spec": { "controller": INGRESS_CONTROLLER },
        }),
        json!({
            "apiVersion": format!("{GATEWAY_API}/v1"), "kind": "GatewayClass",
            "metadata": { "name": CLASS }, "spec": { "controllerName": GATEWAY_CONTROLLER },
        }),
    ]
}

/// Returns an accepted object as an API server would store it for Viaduct: in Viaduct's class, with
/// a UID, and without another controller's conditions.
fn adopted(object: &Value, index: usize) -> Value {
    let mut object = object.clone();
    // An Ingress's status records which namespace has claimed its hosts first.
    if object["kind"] != "Ingress" {
        object["status"] = Value::Null;
    }
    object["metadata"]["uid"] = format!("uid-{index}").into();
    match object["kind"].as_str() {
        Some("Ingress") => object["spec"]["ingressClassName"] = CLASS.into(),
        Some("Gateway") => object["spec"]["gatewayClassName"] = CLASS.into(),
        _ => {}
    }
    object
}

fn compile<'a>(
    proxy: &Path,
    objects: impl Iterator<Item = &'a Value>,
    config: &IngressConfig,
    is_other_controller: bool,
) -> anyhow::Result<IngressCheck> {
    let name = proxy.display();
    let mut command = Command::new(proxy);
    command
        .args(["check", "--behavior", &json!(config.behavior).to_string()])
        .args(is_other_controller.then_some("--other-controller"))
        .args((!config.redirect).then_some("--no-redirect"));
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.stderr(Stdio::piped()).spawn().with_context(|| {
        format!("cannot execute {name} (install it in the same directory as viaduct)")
    })?;
    let manifest: Vec<_> = objects.map(Value::to_string).collect();
    // The proxy writes nothing before the end of its input. If it exits early, its status says why.
    if let Some(mut input) = child.stdin.take() {
        let _ = input.write_all(manifest.join("\n").as_bytes());
    }
    let output = child.wait_with_output()?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{name} failed: {}", errors.trim());
    serde_json::from_slice(&output.stdout)
        .with_context(|| format!("cannot decode the output of {name}"))
}

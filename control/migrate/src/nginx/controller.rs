//! Finds the installations of ingress-nginx, with their arguments and ConfigMaps.

use std::collections::BTreeMap;

use serde_json::Value;
use viaduct_api::finding::Verdict;
use viaduct_kubernetes::ListedObject;

use crate::verdicts::{Verdicts, fields, finding, items, lists, text};

/// An installation of ingress-nginx, or a ConfigMap whose name suggests one.
pub(super) struct Controller {
    /// The index of the Deployment or DaemonSet, or else of the ConfigMap.
    pub(super) index: usize,
    /// The ConfigMap's keys and the `--arguments`, each with its object's index and its value.
    pub(super) settings: BTreeMap<String, (usize, String)>,
}

/// Returns the container in which a workload of any kind runs ingress-nginx.
pub(super) fn container(object: &ListedObject) -> Option<&Value> {
    let mut all = items(&object.json["spec"]["template"]["spec"]["containers"]);
    let found = all.find(|it| {
        let program = items(&it["command"]).chain([&it["args"][0], &it["image"]]);
        program.filter_map(Value::as_str).any(|it| {
            it.contains("/nginx-ingress-controller") || it.contains("ingress-nginx/controller")
        })
    });
    // A ReplicaSet is a revision of a Deployment.
    found.filter(|_| object.reference.kind != "ReplicaSet")
}

/// Returns a workload's namespace, which a file may omit.
pub(super) fn namespace(object: &ListedObject) -> &str {
    match &*object.reference.name.namespace {
        "" => "default",
        name => name,
    }
}

/// Returns the controllers, those with a workload first. Reports the ports that only they serve.
pub(super) fn find(verdicts: &mut Verdicts) -> Vec<Controller> {
    let objects = verdicts.objects();
    let (mut all, mut used) = (Vec::new(), Vec::new());
    for (index, object) in objects.iter().enumerate() {
        if let Some(container) = container(object) {
            let arguments = arguments(container, namespace(object)).into_iter();
            let settings = arguments
                .map(|(key, value)| (key, (index, value)))
                .collect();
            let mut controller = Controller { index, settings };
            let findings = verdicts.list(index);
            if !lists("Deployment DaemonSet StatefulSet", &object.reference.kind) {
                let texts = [
                    "kind",
                    "ingress-nginx runs in an unknown kind of workload",
                    "it is checked like a Deployment",
                    "check the spelling",
                ];
                findings.push(finding(Verdict::Differs, texts));
            }
            used.extend(controller.read_config_maps(verdicts));
            check_host_ports(verdicts, index, object, container);
            all.push(controller);
        }
    }
    for (index, object) in objects.iter().enumerate() {
        if has_usual_name(object) && !used.contains(&index) {
            let mut controller = Controller {
                index,
                settings: BTreeMap::new(),
            };
            controller.read(verdicts, index, &object.reference.name.name);
            all.push(controller);
        }
    }
    all
}

impl Controller {
    /// Reads the ConfigMaps that the arguments name, and returns their indices.
    fn read_config_maps(&mut self, verdicts: &mut Verdicts) -> Vec<usize> {
        let mut used = Vec::new();
        for key in [
            "--configmap",
            "--tcp-services-configmap",
            "--udp-services-configmap",
        ] {
            let Some((_, name)) = self.settings.remove(key) else {
                continue;
            };
            if let Some(index) = verdicts.find(&format!("ConfigMap {name}")) {
                self.read(verdicts, index, key);
                used.push(index);
            } else {
                let cause = format!("there is no valid ConfigMap {name}");
                let texts = [
                    key,
                    &cause,
                    "its settings may be missed",
                    "include it in the check",
                ];
                verdicts.add(self.index, finding(Verdict::Differs, texts));
            }
        }
        used
    }

    /// Reads a ConfigMap. Its name or argument, `role`, shows whether it has settings or ports.
    fn read(&mut self, verdicts: &mut Verdicts, index: usize, role: &str) {
        let objects = verdicts.objects();
        let findings = verdicts.list(index);
        for (key, value) in fields(&objects[index].json["data"]) {
            if role.split('-').any(|it| it == "tcp" || it == "udp") {
                let (field, fix) = (format!("data.{key}"), "use a TCPRoute or a UDPRoute");
                findings.push(finding(
                    Verdict::Refused,
                    [&field, super::NOT_READ, "the port is not served", fix],
                ));
            } else if !value.is_null() {
                self.settings
                    .insert(key.clone(), (index, text(value).trim().to_owned()));
            }
        }
    }
}

fn has_usual_name(object: &ListedObject) -> bool {
    let name = &*object.reference.name.name;
    let app = object.json["metadata"]["labels"]["app.kubernetes.io/name"].as_str();
    object.reference.kind == "ConfigMap"
        && (app.is_some_and(|it| it.ends_with("ingress-nginx"))
            || name.contains("ingress-nginx")
            || matches!(
                name,
                "nginx-configuration" | "tcp-services" | "udp-services"
            ))
}

/// Parses `--key=value`, `--key value` and `--key`. The words may be those of a shell command.
fn arguments(container: &Value, namespace: &str) -> Vec<(String, String)> {
    let words = items(&container["command"]).chain(items(&container["args"]));
    let line = words.map(text).collect::<Vec<_>>().join(" ");
    let mut words = line.split_whitespace().peekable();
    let mut all = Vec::new();
    while let Some(word) = words.find(|it| it.starts_with("--") && *it != "--") {
        let (key, value) = word.split_once('=').unwrap_or_else(|| {
            (
                word,
                words.next_if(|it| !it.starts_with('-')).unwrap_or("true"),
            )
        });
        let parts = value
            .split('/')
            .map(|it| variable(container, namespace, it).unwrap_or(it));
        all.push((key.to_owned(), parts.collect::<Vec<_>>().join("/")));
    }
    all
}

/// Resolves `$(NAME)`, if the variable is a constant or the pod's namespace.
fn variable<'a>(container: &'a Value, namespace: &'a str, reference: &str) -> Option<&'a str> {
    let name = reference.strip_prefix("$(")?.strip_suffix(')')?;
    let variable = items(&container["env"]).find(|it| it["name"] == name)?;
    let is_namespace = variable["valueFrom"]["fieldRef"]["fieldPath"] == "metadata.namespace";
    variable["value"]
        .as_str()
        .or(is_namespace.then_some(namespace))
}

fn check_host_ports(
    verdicts: &mut Verdicts,
    index: usize,
    object: &ListedObject,
    container: &Value,
) {
    if object.json["spec"]["template"]["spec"]["hostNetwork"] == true
        || items(&container["ports"]).any(|it| !it["hostPort"].is_null())
    {
        let texts = [
            "spec.template.spec",
            "ingress-nginx uses hostNetwork or a hostPort",
            "Viaduct's proxy listens on a pod IP, and connects to backends from it",
            "send clients to the Service viaduct-ingress, and review policies that admit node IPs",
        ];
        verdicts.add(index, finding(Verdict::Differs, texts));
    }
}

//! Compares the settings of ingress-nginx with `[ingress]`, and names the objects that depend on
//! that controller.

mod classes;
mod controller;
mod policies;
mod settings;

use std::collections::BTreeMap;

use serde_json::{Value, json};
use viaduct_api::finding::Verdict;
use viaduct_config::IngressConfig;

pub(super) use self::classes::{class_of, is_other_controller};
use self::controller::Controller;
use super::all_features;
use super::verdicts::{Verdicts, fields, finding};

/// Keys of `[ingress]` with their values.
type Keys = BTreeMap<&'static str, Value>;

const NOT_READ: &str = "Viaduct does not read ingress-nginx's configuration";
/// The defaults of ingress-nginx that no setting selects.
const REMAINING: &str = "unlike ingress-nginx, Viaduct has no self-signed certificate or /healthz, \
    rejects dot segments and invalid header names, removes spoofable headers, balances by least \
    requests, streams bodies of known length, returns 502 after a connect timeout, and has its own \
    idle timeouts, redirects, Server header, error pages and log format: \
    docs/ingress-nginx.md#remaining-differences";

/// Returns whether a kind is listed only to find ingress-nginx and its dependents.
pub(super) fn is_wanted(group: &str, kind: &str) -> bool {
    matches!(
        (group, kind),
        ("apps", "Deployment" | "DaemonSet") | ("cert-manager.io", "Issuer" | "ClusterIssuer")
    )
}

/// Adds the findings, and the chart values that replace ingress-nginx's settings. With
/// `assumes_values`, those values replace the `planned` configuration.
///
/// # Errors
/// Fails if the translated keys are not valid together.
pub(super) fn check(
    verdicts: &mut Verdicts,
    planned: &mut IngressConfig,
    assumes_values: bool,
) -> Result<(), String> {
    note_unlisted_kinds(verdicts);
    policies::check(verdicts);
    classes::check_issuers(verdicts);
    let mut controllers = controller::find(verdicts);
    let ingresses = classes::ingresses(verdicts);
    if controllers.is_empty() && ingresses.is_empty() {
        return Ok(());
    }
    check_inactive_annotations(verdicts, &mut controllers, &ingresses);
    let defaults = effective(&compatible(&Keys::new())?);
    let baseline = if assumes_values {
        defaults.clone()
    } else {
        effective(planned)
    };
    let keys = translate_all(verdicts, &controllers, &baseline, &defaults);
    let translated = compatible(&keys)?;
    verdicts.values["ingress"] = json!({ "enabled": true, "compatibility": "ingress-nginx" });
    for (key, value) in keys {
        verdicts.values["config"]["ingress"][key] = value;
    }
    if assumes_values {
        verdicts.note("assuming that the ingress has the chart values of this report");
        *planned = translated;
    } else {
        note_differences(verdicts, &baseline, &effective(&translated));
    }
    verdicts.note(REMAINING);
    Ok(())
}

/// Turns a failure to list the kinds of [`is_wanted`] into a note. They cannot hide a policy, so
/// the permission is optional.
fn note_unlisted_kinds(verdicts: &mut Verdicts) {
    let report = &mut verdicts.report;
    let unlisted = report.unread.extract_if(.., |it| {
        let version = it.split_once(' ').map_or("", |it| it.1);
        version.starts_with("of apps/") || version.starts_with("of cert-manager.io/")
    });
    report
        .notes
        .extend(unlisted.map(|it| format!("not checked: {it}")));
}

/// Covers the annotations that Viaduct applies, but that ingress-nginx ignores without an argument.
fn check_inactive_annotations(
    verdicts: &mut Verdicts,
    controllers: &mut [Controller],
    ingresses: &[usize],
) {
    const PASSTHROUGH: &str = "nginx.ingress.kubernetes.io/ssl-passthrough";
    let objects = verdicts.objects();
    let annotations = |index: &usize| &objects[*index].json["metadata"]["annotations"];
    let has_passthrough = controllers
        .iter()
        .any(|it| it.flag("--enable-ssl-passthrough") == Some(true));
    let first = controllers.first_mut();
    let Some(first) = first.filter(|it| controller::container(&objects[it.index]).is_some()) else {
        return verdicts
            .note("found no Deployment or DaemonSet of ingress-nginx: assuming default arguments");
    };
    let mut all = ingresses.iter().flat_map(|it| fields(annotations(it)));
    if all.any(|it| it.0.starts_with("ingress.kubernetes.io/")) {
        let default = (first.index, "nginx.ingress.kubernetes.io".to_owned());
        first
            .settings
            .entry("--annotations-prefix".to_owned())
            .or_insert(default);
    }
    for index in ingresses {
        if !has_passthrough && annotations(index)[PASSTHROUGH] == "true" {
            let texts = [
                &format!("metadata.annotations[{PASSTHROUGH}]"),
                "ingress-nginx ignores it without --enable-ssl-passthrough",
                "Viaduct passes TLS through to the backend",
                "remove the annotation",
            ];
            verdicts.add(*index, finding(Verdict::Differs, texts));
        }
    }
}

/// Returns the first controller's keys that differ from `defaults`, and reports the controllers
/// that disagree with it.
fn translate_all(
    verdicts: &mut Verdicts,
    controllers: &[Controller],
    planned: &Value,
    defaults: &Value,
) -> Keys {
    let objects = verdicts.objects();
    let mut first = None;
    for controller in controllers {
        let object = &objects[controller.index].reference;
        let mut keys = translate(verdicts, controller, planned);
        keys.retain(|key, value| defaults[key] != *value);
        if keys.is_empty() && object.kind == "ConfigMap" {
            continue;
        }
        let (source, chosen) = first.get_or_insert_with(|| (object, keys.clone()));
        if *chosen != keys {
            let cause = format!("{source} has other settings, and Viaduct has one proxy");
            let fix = "choose one set of values, and annotate the Ingresses that need others";
            let texts = [
                "",
                &cause,
                "the chart values of this report ignore this object",
                fix,
            ];
            verdicts.add(controller.index, finding(Verdict::Differs, texts));
        }
    }
    first.map(|it| it.1).unwrap_or_default()
}

/// Returns the keys that replace a controller's settings. Reports those that `planned` lacks.
fn translate(verdicts: &mut Verdicts, controller: &Controller, planned: &Value) -> Keys {
    let (mut keys, mut rest) = (Keys::new(), controller.settings.clone());
    for (key, sources, compute) in settings::TRANSLATED {
        let is_valid = |it: &Value| compatible(&[(key, it.clone())].into()).is_ok();
        let value = match compute(controller).filter(is_valid) {
            Some(value) => value,
            // The user has narrowed ingress-nginx's trust in every address.
            None if key == "trusted_proxies" && planned[key] != json!([]) => planned[key].clone(),
            None => continue,
        };
        for (source, (index, _)) in sources.split(' ').filter_map(|it| rest.remove_entry(it)) {
            keys.insert(key, value.clone());
            if planned[key] != value {
                let fix = format!("set `{key} = {value}` in [ingress]");
                let texts = [&settings::field(&source), NOT_READ, "it is ignored", &fix];
                verdicts.add(index, finding(Verdict::Differs, texts));
            }
        }
    }
    for (key, (index, value)) in rest {
        verdicts
            .list(index)
            .extend(settings::untranslated(&key, &value));
    }
    keys
}

/// Returns ingress-nginx's behaviour with `keys`. JSON's scalars and arrays are valid TOML.
fn compatible(keys: &Keys) -> Result<IngressConfig, String> {
    let mut lines = vec!["[ingress]\ncompatibility = 'ingress-nginx'".to_owned()];
    lines.extend(keys.iter().map(|(key, value)| format!("{key} = {value}")));
    all_features(&lines.join("\n"))?
        .ingress
        .ok_or_else(String::new)
}

/// Returns the value of each key that has a counterpart in ingress-nginx.
fn effective(config: &IngressConfig) -> Value {
    let mut all = json!(config.behavior);
    all["access_log"] = config.access_log.into();
    all["client_timeout_s"] = config.client_timeout.as_secs().into();
    all["proxy_protocol"] = json!(config.proxy_protocol);
    all["redirect"] = config.redirect.into();
    all["trusted_proxies"] = json!(config.trusted_proxies);
    all
}

fn note_differences(verdicts: &mut Verdicts, planned: &Value, translated: &Value) {
    // ingress-nginx allows ExternalName backends and sharing, but they stay an explicit choice here.
    let choices = "external_names shared_hosts auth_services";
    let keys = fields(translated)
        .filter(|(key, value)| planned[key] != **value && !super::verdicts::lists(choices, key));
    let keys: Vec<_> = keys.map(|it| it.0.as_str()).collect();
    if !keys.is_empty() {
        verdicts.note(format!(
            "these keys of [ingress] differ from ingress-nginx for every Ingress: {}; use the \
             chart values of this report, which `--compatibility ingress-nginx` checks",
            keys.join(", ")
        ));
    }
}

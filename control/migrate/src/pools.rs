//! Translates MetalLB's IPAddressPools into `[[load_balancer.pools]]`.

use ipnet::IpNet;
use serde_json::{Value, json};
use viaduct_api::finding::{Finding, Verdict};
use viaduct_config::{Config, LoadBalancerConfig};
use viaduct_kubernetes::ListedObject;

use super::all_features;
use super::verdicts::{Verdicts, fields, finding, group, items};

/// Returns whether an object is one of MetalLB's pools.
pub(super) fn is_pool(object: &ListedObject) -> bool {
    group(object) == "metallb.io" && object.reference.kind == "IPAddressPool"
}

/// Compares each of MetalLB's pools with the configuration. A configuration without pools gets the
/// translated ones.
pub(super) fn check(verdicts: &mut Verdicts, config: &mut Config) {
    let objects = verdicts.objects();
    let configured = config.load_balancer.clone();
    let mut lines = vec!["[load_balancer]".to_owned()];
    let mut is_needed = false;
    for (index, object) in objects.iter().enumerate().filter(|it| is_pool(it.1)) {
        let table = translate(object, verdicts.list(index));
        // Validating all pools so far also finds overlaps and duplicate names.
        let translated = match parse(&[&lines[..], &table[..]].concat()) {
            Ok(translated) => translated,
            Err(why) => {
                let texts = ["spec", &why, "the pool is not used", "correct the pool"];
                verdicts.add(index, finding(Verdict::Refused, texts));
                continue;
            }
        };
        lines.extend(table);
        let mut known = configured.iter().flat_map(|it| &it.pools);
        if !known.any(|it| Some(it) == translated.pools.last()) {
            let texts = [
                "",
                "Viaduct reads pools from its configuration, which has no equal pool",
                "the object is ignored",
                "add the pool to [load_balancer], as this report translates it",
            ];
            verdicts.add(index, finding(Verdict::Differs, texts));
            is_needed = true;
        }
        if configured.is_none() {
            config.load_balancer = Some(translated);
        }
    }
    if is_needed {
        verdicts.report.configuration = lines;
        if configured.is_none() {
            verdicts.note("assuming that [load_balancer] has MetalLB's pools");
        }
    }
}

fn parse(lines: &[String]) -> Result<LoadBalancerConfig, String> {
    let config = all_features(&lines.join("\n"))?;
    config.load_balancer.ok_or_else(String::new)
}

/// Returns the lines of a pool's TOML table. Adds the fields without an equivalent to `findings`.
fn translate(pool: &ListedObject, findings: &mut Vec<Finding>) -> Vec<String> {
    let spec = &pool.json["spec"];
    let allocation = &spec["serviceAllocation"];
    let addresses: Vec<_> = items(&spec["addresses"]).map(range).collect();
    // JSON's strings and arrays are valid TOML.
    let mut lines = vec![
        String::new(),
        "[[load_balancer.pools]]".to_owned(),
        format!("name = {}", json!(&*pool.reference.name.name)),
        format!("addresses = {}", json!(addresses)),
    ];
    if !spec["autoAssign"].is_null() && spec["autoAssign"] != true {
        lines.push(format!("auto = {}", spec["autoAssign"]));
    }
    let mut unsupported = |field: &str, effect: &str, fix: &str| {
        let texts = [field, "Viaduct has no equivalent", effect, fix];
        findings.push(finding(Verdict::Differs, texts));
    };
    if items(&allocation["namespaceSelectors"]).next().is_some() {
        let field = "spec.serviceAllocation.namespaceSelectors";
        let fix = "list the namespaces in `namespaces`";
        unsupported(field, "any namespace may use the pool", fix);
    } else if items(&allocation["namespaces"]).next().is_some() {
        lines.push(format!("namespaces = {}", allocation["namespaces"]));
    }
    match items(&allocation["serviceSelectors"]).collect::<Vec<_>>()[..] {
        [] => {}
        [one] if items(&one["matchExpressions"]).next().is_none() => {
            let labels = fields(&one["matchLabels"]);
            let labels = labels.map(|(key, value)| format!("{} = {value}", json!(key)));
            let labels: Vec<_> = labels.collect();
            lines.push(format!("labels = {{ {} }}", labels.join(", ")));
        }
        _ => {
            let field = "spec.serviceAllocation.serviceSelectors";
            let fix = "select the Services with one set of `labels`";
            unsupported(field, "Services with any labels may use the pool", fix);
        }
    }
    if allocation["priority"].as_i64().is_some_and(|it| it != 0) {
        let field = "spec.serviceAllocation.priority";
        let effect = "pools are tried in the order of the configuration";
        unsupported(field, effect, "sort the pools by priority");
    }
    if spec["avoidBuggyIPs"] == true {
        let effect = "addresses that end in .0 or .255 may be assigned";
        unsupported("spec.avoidBuggyIPs", effect, "leave them out of the pool");
    }
    lines
}

/// Returns a range as the configuration spells it. MetalLB ignores the host bits of a CIDR.
fn range(address: &Value) -> Value {
    match address.as_str().map(str::parse::<IpNet>) {
        Some(Ok(net)) => net.trunc().to_string().into(),
        _ => address.clone(),
    }
}

//! Names the settings in the ConfigMaps of flannel, Calico, Cilium and MetalLB that have no
//! equivalent.

use serde_json::Value;
use viaduct_api::finding::{Finding, Verdict};
use viaduct_config::Config;
use viaduct_model::NotEnforced;

use super::foreign::flannel_backend;
use super::verdicts::{Verdicts, finding, group, text};

/// The key that Cilium's chart value `hostFirewall.enabled` sets.
const HOST_FIREWALL: &str = "enable-host-firewall";

/// The current and the former key that Cilium's chart value `egressGateway.enabled` sets.
const EGRESS_GATEWAY: [&str; 2] = ["enable-egress-gateway", "enable-ipv4-egress-gateway"];

/// Cilium's settings that protect traffic, each with the effect of losing it.
const CILIUM_PROTECTIONS: [(&str, &str, &str); 5] = [
    ("enable-wireguard", "true", "traffic needs [encryption]"),
    ("enable-ipsec", "true", "traffic needs [encryption]"),
    (HOST_FIREWALL, "true", "no policy protects nodes"),
    ("enable-policy", "always", "pods without a policy are open"),
    ("allow-localhost", "policy", "a node reaches its pods"),
];

/// Cilium's settings that change the meaning of policies, each with Viaduct's behaviour.
const CILIUM_POLICY_MODES: [(&str, &str, &str); 3] = [
    ("policy-cidr-match-mode", "nodes", "CIDRs match no nodes"),
    ("policy-audit-mode", "true", "policies deny traffic"),
    ("enable-policy", "never", "policies deny traffic"),
];

/// Adds the findings about the ConfigMaps of the components that `config` replaces.
pub(super) fn check(verdicts: &mut Verdicts, config: &Config, replaces_metallb: bool) {
    let objects = verdicts.objects();
    let mut has_flannel = false;
    let mut has_enforcer = false;
    for (index, object) in objects.iter().enumerate() {
        let name = &object.reference.name;
        let (namespace, name, data) = (&*name.namespace, &*name.name, &object.json["data"]);
        has_enforcer |=
            group(object).ends_with("projectcalico.org") || group(object) == "cilium.io";
        if object.reference.kind != "ConfigMap" {
            continue;
        }
        let findings = if name == "cilium-config" {
            has_enforcer = true;
            if text(&data[HOST_FIREWALL]) == "true" {
                verdicts.values["policies"]["cilium"] = true.into();
                verdicts.values["policies"]["host"] = true.into();
            }
            if egress_key(data).is_some() {
                verdicts.values["egressGateway"]["enabled"] = true.into();
            }
            cilium(data, config)
        } else if name == "calico-config" || name.contains("canal-config") {
            has_enforcer = true;
            vec![not_read("Calico")]
        } else if let Some(text) = data["net-conf.json"].as_str() {
            has_flannel = true;
            flannel(text)
        } else if replaces_metallb && namespace.contains("metallb") && data["config"].is_string() {
            vec![not_read("MetalLB")]
        } else {
            continue;
        };
        verdicts.list(index).extend(findings);
    }
    if has_flannel && !has_enforcer && config.policies {
        let policies = objects.iter().enumerate();
        let policies = policies
            .filter(|(_, it)| it.is_accepted && it.reference.kind.ends_with("NetworkPolicy"));
        for (index, _) in policies {
            let texts = [
                "",
                "flannel enforces no policies",
                "the policy takes effect, unless another program already enforces it",
                "review it, or set `policies = false` in [kubernetes] (chart value \
                 policies.enabled)",
            ];
            verdicts.add(index, finding(Verdict::Differs, texts));
        }
    }
}

fn not_read(project: &str) -> Finding {
    let cause = format!("Viaduct does not read {project}'s configuration");
    let fix = "compare it with docs/configuration.md";
    finding(Verdict::Differs, ["data", &cause, "it is ignored", fix])
}

fn egress_key(data: &Value) -> Option<&'static str> {
    EGRESS_GATEWAY
        .into_iter()
        .find(|key| text(&data[*key]) == "true")
}

fn cilium(data: &Value, config: &Config) -> Vec<Finding> {
    let lost = CILIUM_PROTECTIONS.iter();
    let lost = lost.filter(|(key, value, _)| text(&data[key]) == *value);
    let lost = lost.filter(|it| it.0 != HOST_FIREWALL || !config.host_policies);
    let lost = lost.map(|&(key, _, effect)| {
        let fix = if key == HOST_FIREWALL {
            "set the chart value policies.host=true, or `host_policies = true` in [kubernetes]"
        } else {
            "replace the protection before you migrate"
        };
        let texts = [
            &format!("data.{key}"),
            "Viaduct does not read this setting",
            effect,
            fix,
        ];
        finding(Verdict::Refused, texts)
    });
    let changed = CILIUM_POLICY_MODES
        .iter()
        .filter(|(key, value, _)| text(&data[key]).contains(value));
    let changed = changed.map(|&(key, _, effect)| {
        let (field, cause) = (format!("data.{key}"), "Viaduct does not read this setting");
        finding(
            Verdict::Differs,
            [&field, cause, effect, "review the policies"],
        )
    });
    let egress = egress_key(data).filter(|_| !config.egress_gateways);
    let egress = egress.map(|key| {
        let NotEnforced { cause, fix } = NotEnforced::egress_turned_off();
        let (field, effect) = (
            format!("data.{key}"),
            "pods leave with their node's address",
        );
        finding(Verdict::Refused, [&field, &cause, effect, &fix])
    });
    lost.chain(egress)
        .chain(changed)
        .chain([not_read("Cilium")])
        .collect()
}

fn flannel(text: &str) -> Vec<Finding> {
    const FIELD: &str = "data[net-conf.json]";
    let Ok(conf) = serde_json::from_str::<Value>(text) else {
        return vec![flannel_backend(FIELD, "a configuration that is not JSON")];
    };
    let networks = ["Network", "IPv6Network"].map(|it| conf[it].as_str());
    let networks: Vec<_> = networks.into_iter().flatten().collect();
    let fix =
        format!("set `cluster_prefixes = {networks:?}`, and `flannel = true` while nodes move");
    let mut all = vec![Finding {
        fix,
        ..not_read("flannel")
    }];
    let backend = &conf["Backend"];
    let is_default = |key: &str, value: u64| {
        backend[key]
            .as_u64()
            .is_none_or(|it| it == 0 || it == value)
    };
    if backend["Type"] != "vxlan" || !is_default("VNI", 1) || !is_default("Port", 8472) {
        all.push(flannel_backend(
            FIELD,
            &format!("the backend {}", backend["Type"]),
        ));
    }
    all
}

//! The plugin's JSON output, in the format of the configuration's `cniVersion`.

use serde_json::{Map, Value, json};
use viaduct_cni::protocol::{AddResult, CniError, code};

use crate::environment::CniEnvironment;
use crate::netconf::NetConf;
use crate::parse::{self, CniVersion};

/// Builds the result of the VERSION command.
pub(crate) fn versions(cni_version: &str) -> Value {
    json!({ "cniVersion": cni_version, "supportedVersions": CniVersion::ALL.map(CniVersion::name) })
}

/// Builds the result of ADD by appending to the `prevResult` of earlier plugins.
pub(crate) fn add_result(
    configuration: &NetConf,
    environment: &CniEnvironment,
    attached: &AddResult,
) -> Value {
    let mut result = match &configuration.previous {
        Some(Value::Object(previous)) => previous.clone(),
        _ => Map::new(),
    };
    result.insert("cniVersion".into(), configuration.version.name().into());
    let mut extend = |key: &str, more: Vec<Value>| {
        let list = result.entry(key).or_insert_with(|| json!([]));
        if !list.is_array() {
            *list = json!([]);
        }
        let list = list.as_array_mut().expect("made one");
        let before = list.len();
        list.extend(more);
        before
    };
    let mut interfaces = [
        json!({ "name": attached.host_interface, "mac": attached.host_mac }),
        json!({ "name": environment.id.interface, "mac": attached.mac, "sandbox": environment.netns_path }),
    ];
    if configuration.version >= CniVersion::V1_1_0 {
        for interface in &mut interfaces {
            interface["mtu"] = attached.mtu.into();
        }
    }
    let inside = extend("interfaces", interfaces.into()) + 1;
    let ips = attached.addresses.iter().map(|(address, gateway)| {
        let (length, family) = if address.is_ipv4() {
            (32, "4")
        } else {
            (128, "6")
        };
        let mut ip = json!({
            "address": format!("{address}/{length}"), "gateway": gateway, "interface": inside,
        });
        if configuration.version < CniVersion::V1_0_0 {
            ip["version"] = family.into();
        }
        ip
    });
    extend("ips", ips.collect());
    let routes = attached.routes.iter();
    extend(
        "routes",
        routes
            .map(|(to, by)| json!({ "dst": to, "gw": by }))
            .collect(),
    );
    let dns = configuration.dns.clone().unwrap_or_else(|| json!({}));
    result.entry("dns").or_insert(dns);
    result.into()
}

/// Verifies, as part of the CNI CHECK command, that `prevResult` lists the container's interface
/// and every address that the agent reports for the container.
pub(crate) fn check(
    configuration: &NetConf,
    environment: &CniEnvironment,
    attached: &AddResult,
) -> Result<(), CniError> {
    let Some(previous) = &configuration.previous else {
        let text = "the configuration has no prevResult, which CHECK requires";
        return Err(CniError::new(code::INVALID_CONFIGURATION, text));
    };
    let list = |key: &str| previous[key].as_array().cloned().unwrap_or_default();
    let differs = |text: String| Err(CniError::new(code::CHECK_MISMATCH, text));
    let name = &environment.id.interface;
    let mut interfaces = list("interfaces").into_iter();
    let inside =
        |it: &Value| it["name"] == **name && it["sandbox"].as_str().is_some_and(|s| !s.is_empty());
    let Some(interface) = interfaces.find(inside) else {
        return differs(format!(
            "prevResult has no interface {name} of the container"
        ));
    };
    // The MAC is not compared, because a later plugin such as `tuning` may have changed it.
    let _ = interface;
    let ips = list("ips");
    for (address, _) in &attached.addresses {
        let is = |ip: &Value| {
            let listed = ip["address"]
                .as_str()
                .and_then(|text| parse::parse_address(text).ok());
            listed == Some(*address)
        };
        if !ips.iter().any(is) {
            return differs(format!(
                "the container has {address}, which prevResult does not have"
            ));
        }
    }
    Ok(())
}

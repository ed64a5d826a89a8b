//! The input that a container runtime passes to the CNI plugin.

use std::net::IpAddr;
use std::path::{Component, Path};

use serde_json::Value;
use viaduct_cni::protocol::{AddRequest, AddResult, CniError, CniRequest, code};

use crate::included::environment::{CniCommand, CniEnvironment};
use crate::included::netconf::{NetConf, labels};
use crate::included::output;

/// Validates the input of ADD. The input has `NAME=VALUE` lines for the environment, then an empty
/// line, then the network configuration. Asserts that a rejection has a code and a message.
pub(crate) fn check(data: &[u8]) -> bool {
    let text = String::from_utf8_lossy(data);
    let (variables, json) = text.split_once("\n\n").unwrap_or(("", &*text));
    let Ok(input) = serde_json::from_str::<Value>(json) else {
        return false;
    };
    let result = add(variables, &input);
    if let Err(error) = &result {
        let codes = code::INCOMPATIBLE_VERSION..=code::INVALID_CONFIGURATION;
        assert!(codes.contains(&error.code), "{error:?}");
        assert!(!error.error.is_empty(), "{error:?}");
    }
    result.is_ok()
}

/// Follows the plugin's ADD, without its I/O. Asserts that names cannot escape a directory, that
/// the agent receives the request unchanged, and that CHECK accepts the result.
fn add(variables: &str, input: &Value) -> Result<(), CniError> {
    let mut configuration = NetConf::parse(input)?;
    let environment = CniEnvironment::parse(CniCommand::Add, |name| {
        let mut pairs = variables.lines().filter_map(|line| line.split_once('='));
        let value = pairs.find(|it| it.0 == name).map_or("", |it| it.1);
        Ok(value.to_owned())
    })?;
    let id = &environment.id;
    assert!(id.interface.len() < 16 && id.host_interface().len() < 16);
    let names = [&id.container, &id.interface, &configuration.name].into_iter();
    for name in names.chain(&configuration.node).chain(&configuration.ipam) {
        let parts: Vec<_> = Path::new(name).components().collect();
        assert!(matches!(parts[..], [Component::Normal(_)]), "{name:?}");
    }
    if let Ok(valid) = configuration.valid_attachments() {
        let configuration = configuration.name.clone();
        assert_round_trip(&CniRequest::Gc {
            configuration,
            valid,
        });
    }

    let runtime = &configuration.runtime;
    runtime.check()?;
    let addresses = [runtime.addresses()?, environment.addresses.clone()].concat();
    assert_round_trip(&CniRequest::Add(Box::new(AddRequest {
        container: id.container.clone(),
        interface: id.interface.clone(),
        configuration: configuration.name.clone(),
        network: configuration.network.clone(),
        namespace: Some(environment.netns_path.clone().into()),
        pod: environment.pod.clone(),
        name: environment.name.clone(),
        addresses: addresses.clone(),
        mac: runtime.mac.clone().or_else(|| environment.mac.clone()),
        mtu: configuration.mtu,
        memif_ports: environment.memif_ports.clone(),
        bandwidth: runtime.bandwidth,
        port_mappings: runtime.port_mappings.clone(),
        labels: labels(input)?,
    })));

    let gateway = IpAddr::from([169, 254, 1, 1]);
    let attached = AddResult {
        host_interface: id.host_interface(),
        host_mac: "02:00:00:00:00:01".to_owned(),
        mac: "02:00:00:00:00:02".to_owned(),
        mtu: 1450,
        addresses: addresses.into_iter().map(|it| (it, gateway)).collect(),
        routes: Vec::new(),
    };
    // The input's own `prevResult` may pass or fail.
    let _ = output::check(&configuration, &environment, &attached);
    configuration.previous = Some(output::add_result(&configuration, &environment, &attached));
    output::check(&configuration, &environment, &attached).expect("CHECK accepts ADD's result");
    Ok(())
}

/// Asserts that a request is encoded as one line, which decodes to the same request.
pub(crate) fn assert_round_trip(request: &CniRequest) {
    let line = serde_json::to_string(request).expect("encoded");
    assert!(!line.contains('\n'), "{line}");
    let decoded: CniRequest = serde_json::from_str(&line).expect("decoded");
    assert_eq!(decoded, *request);
}

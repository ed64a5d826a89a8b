//! Acts as the reference `loopback` plugin, on hosts where this binary is installed under that
//! name. It needs no agent.

use std::os::fd::AsFd;
use std::{fs, io};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use serde_json::{Value, json};
use viaduct_cni::protocol::{CniError, code};

use crate::environment::{CniCommand, CniEnvironment};
use crate::link;
use crate::parse::CniVersion;

/// The plugin's `type` in a network configuration.
pub(crate) const TYPE: &str = "loopback";
const INTERFACE: &str = "lo";

/// Runs a CNI command, and returns the JSON to print, if any.
pub(crate) fn run(verb: CniCommand, input: &Value) -> Result<Option<Value>, CniError> {
    let version = CniVersion::from_config(input)?;
    verb.check_version(version)?;
    let environment = CniEnvironment::read(verb)?;
    // The interface ends with its namespace, so there is nothing to release.
    if !matches!(verb, CniCommand::Add | CniCommand::Check) {
        return Ok(None);
    }
    let path = &environment.netns_path;
    let failed = |error: io::Error| {
        let text = format!("cannot configure {INTERFACE} in the network namespace {path}: {error}");
        CniError::new(code::IO, text)
    };
    let namespace = environment.open_netns()?;
    move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))
        .map_err(|errno| failed(errno.into()))?;
    if verb == CniCommand::Check {
        if link::is_up(INTERFACE).map_err(failed)? {
            return Ok(None);
        }
        let text = format!("{INTERFACE} is down in the network namespace {path}");
        return Err(CniError::new(code::CHECK_MISMATCH, text));
    }
    link::set_up(INTERFACE).map_err(failed)?;
    // In a chain, the result of the earlier plugins passes through unchanged.
    let previous = input.get("prevResult").filter(|it| it.is_object());
    Ok(Some(
        previous.map_or_else(|| result(version, path), Value::clone),
    ))
}

/// Builds the result of ADD. Must be called in the container's network namespace.
fn result(version: CniVersion, sandbox: &str) -> Value {
    let addresses6 = fs::read_to_string("/proc/self/net/if_inet6").unwrap_or_default();
    let has_ipv6 = addresses6.split_whitespace().any(|it| it == INTERFACE);
    let addresses = [
        Some(("127.0.0.1/8", "4")),
        has_ipv6.then_some(("::1/128", "6")),
    ];
    let ips = addresses.into_iter().flatten().map(|(address, family)| {
        let mut ip = json!({ "address": address, "interface": 0 });
        if version < CniVersion::V1_0_0 {
            ip["version"] = family.into();
        }
        ip
    });
    json!({
        "cniVersion": version.name(),
        "interfaces": [{ "name": INTERFACE, "mac": "00:00:00:00:00:00", "sandbox": sandbox }],
        "ips": ips.collect::<Vec<_>>(),
        "dns": {},
    })
}

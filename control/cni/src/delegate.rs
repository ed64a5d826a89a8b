//! Delegation to the IPAM plugin that `ipam.type` names, if any.

use std::env;
use std::io::Write;
use std::net::IpAddr;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use serde_json::Value;
use viaduct_cni::protocol::{AttachmentId, CniError, code};

use crate::netconf::NetConf;
use crate::parse::{CniVersion, parse_address};

/// Runs the IPAM plugin's ADD and returns the allocated addresses. Returns an empty list if no IPAM
/// plugin is configured. If the result is unusable, runs the plugin's DEL to release whatever the
/// plugin allocated.
pub(crate) fn add(configuration: &NetConf, input: &Value) -> Result<Vec<IpAddr>, CniError> {
    let Some(plugin) = &configuration.ipam else {
        return Ok(Vec::new());
    };
    let response = run(plugin, input, &[])?;
    allocated_addresses(plugin, &response).inspect_err(|_| {
        // The unusable result is the error to report.
        let _ = forward_command(configuration, input);
    })
}

/// Returns the addresses in an IPAM result. Fails if one is invalid, or if there is none.
fn allocated_addresses(plugin: &str, response: &Value) -> Result<Vec<IpAddr>, CniError> {
    let ips = response["ips"].as_array().cloned().unwrap_or_default();
    let addresses = ips
        .iter()
        .map(|ip| parse_address(ip["address"].as_str().unwrap_or_default()));
    let addresses: Vec<_> = addresses.collect::<Result<_, _>>()?;
    if addresses.is_empty() {
        let text = format!("the IPAM plugin {plugin} returned no address");
        return Err(CniError::new(code::INVALID_CONFIGURATION, text));
    }
    Ok(addresses)
}

/// Passes the current CNI command on to the IPAM plugin. If the current command is ADD, sends DEL
/// instead, to release the addresses after a failed ADD.
pub(crate) fn forward_command(configuration: &NetConf, input: &Value) -> Result<(), CniError> {
    let Some(plugin) = &configuration.ipam else {
        return Ok(());
    };
    let add = env::var("CNI_COMMAND").is_ok_and(|verb| verb == "ADD");
    let verb = [("CNI_COMMAND", "DEL")];
    run(plugin, input, if add { &verb } else { &[] }).map(drop)
}

/// Runs the IPAM plugin's STATUS. A plugin that does not support STATUS counts as ready.
pub(crate) fn status(configuration: &NetConf, input: &Value) -> Result<(), CniError> {
    forward_command(configuration, input).or_else(|refusal| match refusal.code {
        code::INCOMPATIBLE_VERSION | code::INVALID_ENVIRONMENT => Ok(()),
        _ => Err(refusal),
    })
}

/// Runs the IPAM plugin's DEL for an attachment that GC has removed.
pub(crate) fn release(
    configuration: &NetConf,
    input: &Value,
    id: &AttachmentId,
) -> Result<(), CniError> {
    let Some(plugin) = &configuration.ipam else {
        return Ok(());
    };
    let overrides = [
        ("CNI_COMMAND", "DEL"),
        ("CNI_CONTAINERID", &*id.container),
        ("CNI_IFNAME", &*id.interface),
        ("CNI_NETNS", ""),
    ];
    run(plugin, input, &overrides).map(drop)
}

/// Runs `plugin` with this process's environment plus `overrides`, and returns its JSON output.
fn run(plugin: &str, input: &Value, overrides: &[(&str, &str)]) -> Result<Value, CniError> {
    let path = find(plugin)?;
    let failed = |why: String| {
        let text = format!("the IPAM plugin {}: {why}", path.display());
        CniError::new(code::IO, text)
    };
    let command_override = overrides.iter().find(|(name, _)| *name == "CNI_COMMAND");
    let verb = command_override.map_or_else(
        || env::var("CNI_COMMAND").unwrap_or_default(),
        |(_, verb)| (*verb).to_owned(),
    );
    let mut input = input.clone();
    if verb != "STATUS" && input["cniVersion"] == CniVersion::V1_1_0.name() {
        // The IPAM result is the same in 1.0.0, and older plugins reject later versions.
        input["cniVersion"] = CniVersion::V1_0_0.name().into();
    }
    let mut command = Command::new(&path);
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    command.envs(overrides.iter().copied());
    let mut child = command.spawn().map_err(|error| failed(error.to_string()))?;
    if let Some(mut stdin) = child.stdin.take() {
        // A plugin that exits without reading its input reports the reason on standard output.
        let _ = stdin.write_all(input.to_string().as_bytes());
    }
    let output = child
        .wait_with_output()
        .map_err(|error| failed(error.to_string()))?;
    let response: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    if output.status.success() {
        return Ok(response);
    }
    let code = response["code"]
        .as_u64()
        .and_then(|code| u32::try_from(code).ok());
    let refusal = failed(
        response["msg"]
            .as_str()
            .unwrap_or("failed without an error message")
            .to_owned(),
    );
    Err(CniError {
        code: code.unwrap_or(refusal.code),
        ..refusal
    })
}

/// Finds the plugin's executable in `CNI_PATH`.
fn find(plugin: &str) -> Result<PathBuf, CniError> {
    let directories = env::var_os("CNI_PATH").unwrap_or_default();
    let mut all = env::split_paths(&directories).map(|directory| directory.join(plugin));
    all.find(|path| path.is_file()).ok_or_else(|| {
        let text = format!(
            "cannot find the plugin {plugin} (`ipam.type`) in CNI_PATH ({})",
            directories.display()
        );
        CniError::new(code::INVALID_CONFIGURATION, text)
    })
}

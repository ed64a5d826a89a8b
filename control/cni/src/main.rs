//! `viaduct-cni`: a CNI plugin (specification 1.1.0). It validates the runtime's input, forwards
//! the request to the node's agent, and prints the result.

#![forbid(unsafe_code)]

mod agent;
mod chain;
mod delegate;
mod environment;
mod link;
mod loopback;
mod netconf;
mod output;
mod parse;

use std::io::{Read, Write};
use std::process::ExitCode;

use serde_json::{Value, json};
use viaduct_cni::protocol::{AddRequest, AddResult, CniError, CniRequest, GcResult, code};

use crate::environment::{CniCommand, CniEnvironment};
use crate::netconf::{NetConf, labels};
use crate::output::add_result;
use crate::parse::CniVersion;

/// The maximum size of the network configuration in bytes. The limit is large because, for the CNI
/// GC command, the configuration lists all attachments on the node.
const MAX_CONFIG_BYTES: u64 = 16 << 20;

fn main() -> ExitCode {
    let mut version = CniVersion::NEWEST.name().to_owned();
    let (json_output, code) = match run(&mut version) {
        Ok(json_output) => (json_output, ExitCode::SUCCESS),
        Err(refusal) => {
            let json_output =
                json!({ "cniVersion": version, "code": refusal.code, "msg": refusal.error });
            (Some(json_output), ExitCode::FAILURE)
        }
    };
    if let Some(json_output) = json_output
        && let Err(error) = writeln!(std::io::stdout(), "{json_output:#}")
    {
        eprintln!("viaduct-cni: cannot write the result: {error}");
        return ExitCode::FAILURE;
    }
    code
}

/// Runs the CNI command and returns the JSON to print, if any. Also stores the configuration's
/// `cniVersion` in `version`, so that the caller can include it in an error response.
fn run(version: &mut String) -> Result<Option<Value>, CniError> {
    let verb = CniCommand::from_env()?;
    let input = read_stdin()?;
    if let Some(config_version) = input["cniVersion"].as_str() {
        config_version.clone_into(version);
    }
    if verb == CniCommand::Version {
        return Ok(Some(output::versions(version)));
    }
    if input["type"] == loopback::TYPE {
        return loopback::run(verb, &input);
    }
    let configuration = NetConf::parse(&input)?;
    verb.check_version(configuration.version)?;
    let environment = CniEnvironment::read(verb)?;
    match verb {
        CniCommand::Add => add(&configuration, &environment, &input).map(Some),
        CniCommand::Del => del(&configuration, &environment, &input),
        CniCommand::Check => check(&configuration, &environment, &input),
        CniCommand::Gc => gc(&configuration, &input),
        CniCommand::Status => status(&configuration, &input),
        CniCommand::Version => Ok(None),
    }
}

fn read_stdin() -> Result<Value, CniError> {
    let mut text = Vec::new();
    let read = std::io::stdin()
        .take(MAX_CONFIG_BYTES)
        .read_to_end(&mut text);
    read.map_err(|error| {
        CniError::new(code::IO, format!("cannot read the configuration: {error}"))
    })?;
    if text.trim_ascii().is_empty() {
        let text = "standard input is empty: expected the network configuration";
        return Err(CniError::new(code::DECODING, text));
    }
    serde_json::from_slice(&text).map_err(|error| {
        let text =
            format!("the network configuration on standard input is not valid JSON: {error}");
        CniError::new(code::DECODING, text)
    })
}

fn add(
    configuration: &NetConf,
    environment: &CniEnvironment,
    input: &Value,
) -> Result<Value, CniError> {
    chain::check(&configuration.name, configuration.runtime.bandwidth)?;
    configuration.runtime.check()?;
    let labels = labels(input)?;
    let namespace = environment.open_netns()?;
    let mut requested = configuration.runtime.addresses()?;
    // Validate all input first: an early return after this call would leak the allocation.
    let delegated = delegate::add(configuration, input)?;
    if requested.is_empty() {
        requested.clone_from(&environment.addresses);
    }
    let add_request = AddRequest {
        container: environment.id.container.clone(),
        interface: environment.id.interface.clone(),
        configuration: configuration.name.clone(),
        network: configuration.network.clone(),
        namespace: Some(environment.netns_path.clone().into()),
        pod: environment.pod.clone(),
        name: environment.name.clone(),
        addresses: if delegated.is_empty() {
            requested
        } else {
            delegated
        },
        mac: configuration
            .runtime
            .mac
            .clone()
            .or_else(|| environment.mac.clone()),
        mtu: configuration.mtu,
        memif_ports: environment.memif_ports.clone(),
        bandwidth: configuration.runtime.bandwidth,
        port_mappings: configuration.runtime.port_mappings.clone(),
        labels,
    };
    let request = CniRequest::Add(Box::new(add_request));
    let response = agent::add(configuration, (&environment.id, &request), &namespace);
    let attached = response.inspect_err(|_| {
        // Release the delegated addresses. The agent's error is the one to report.
        let _ = delegate::forward_command(configuration, input);
    })?;
    Ok(add_result(configuration, environment, &attached))
}

fn del(
    configuration: &NetConf,
    environment: &CniEnvironment,
    input: &Value,
) -> Result<Option<Value>, CniError> {
    let id = &environment.id;
    match agent::call::<Value>(configuration, &CniRequest::Del(id.clone()), None) {
        Ok(_) => {}
        // The agent is down, hung or busy. It releases the addresses when it finds the veth gone.
        Err(refusal) if refusal.code == code::TRY_AGAIN_LATER => {
            let name = id.host_interface();
            link::delete(&name).map_err(|error| {
                let text =
                    format!("{refusal}; deleting {name} without the agent also failed: {error}");
                CniError::new(code::TRY_AGAIN_LATER, text)
            })?;
        }
        Err(refusal) => return Err(refusal),
    }
    delegate::forward_command(configuration, input)?;
    Ok(None)
}

fn check(
    configuration: &NetConf,
    environment: &CniEnvironment,
    input: &Value,
) -> Result<Option<Value>, CniError> {
    let namespace = environment.open_netns()?;
    let request = CniRequest::Check(environment.id.clone());
    let attached: AddResult = agent::call(configuration, &request, Some(&namespace))?;
    output::check(configuration, environment, &attached)?;
    delegate::forward_command(configuration, input)?;
    Ok(None)
}

fn gc(configuration: &NetConf, input: &Value) -> Result<Option<Value>, CniError> {
    let request = CniRequest::Gc {
        configuration: configuration.name.clone(),
        valid: configuration.valid_attachments()?,
    };
    let GcResult {
        removed,
        mut failed,
    } = agent::call(configuration, &request, None)?;
    // Few IPAM plugins support GC, so send a DEL for each removed attachment.
    let release_error = |id| delegate::release(configuration, input, id).err();
    failed.extend(removed.iter().filter_map(release_error).map(|it| it.error));
    if failed.is_empty() {
        return Ok(None);
    }
    Err(CniError::new(code::TRY_AGAIN_LATER, failed.join("; ")))
}

fn status(configuration: &NetConf, input: &Value) -> Result<Option<Value>, CniError> {
    let request = CniRequest::Status {
        network: configuration.network.clone(),
    };
    let _: Value =
        agent::call(configuration, &request, None).map_err(|refusal| match refusal.code {
            // STATUS reports a temporary failure as "plugin not available".
            code::TRY_AGAIN_LATER => CniError::new(code::UNAVAILABLE, refusal.error),
            _ => refusal,
        })?;
    delegate::status(configuration, input)?;
    Ok(None)
}

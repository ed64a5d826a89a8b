//! Checks the configured interfaces and routes against the host, without changing it.

use viaduct_api::finding::Finding;
use viaduct_config::Config;
use viaduct_netlink::{Kernel, LinkInfo};
use viaduct_reconciler::{StartupPreview, preview};
use viaduct_router::own_program_ids;

use super::udp_ports::is_udp_port_taken;
use crate::datapath::options::agent_options;

/// Formats the location of a pod or route entry in the configuration as `FILE:LINE`. A `line` of 0
/// means that the entry was added by a command.
fn location(config: &Config, line: usize) -> String {
    match line {
        0 => "added by command".to_owned(),
        line => format!("{}:{line}", config.file.display()),
    }
}

/// Checks the interfaces and routes that the configuration names. Returns their observed state and
/// the findings.
pub(crate) async fn check_interfaces(
    kernel: &Kernel,
    config: &Config,
) -> anyhow::Result<(StartupPreview, Vec<Finding>)> {
    let seen = preview(kernel, &agent_options(config)).await?;
    let mut findings = Vec::new();
    let mut problem = |line: usize, text: String| {
        findings.push(Finding::warning(format!(
            "{}: {text}",
            location(config, line)
        )));
    };
    let underlay = &config.underlay;
    for reason in seen.underlay_problem.iter().chain(&seen.mtu_problem) {
        problem(
            underlay.line,
            format!("underlay {}: {reason}", underlay.interface),
        );
    }
    for (pod, reason) in &seen.interface_problems {
        let pod = &config.pods[*pod];
        problem(
            pod.line,
            format!("pod {} on {}: {reason}", pod.name, pod.interface),
        );
    }
    for (route, reason) in &seen.route_problems {
        problem(config.routes[*route].line, reason.clone());
    }
    findings.extend(seen.device_conflict.as_ref().map(Finding::error));
    findings.extend(check_vxlan_port(kernel, config).await?);
    // Programs of this node's running or previous agent are not a conflict.
    let own = own_program_ids(&config.runtime.pin_directory(&config.node.name));
    for link in seen.interfaces.iter().chain([&seen.underlay]).flatten() {
        if let Some(text) = foreign_xdp(link, &own) {
            findings.push(Finding::warning(text));
        }
    }
    Ok((seen, findings))
}

/// Returns a warning if another process has bound the VXLAN UDP port. An existing VXLAN device also
/// makes the port appear bound, but causes no warning, because VXLAN devices can share a port.
async fn check_vxlan_port(kernel: &Kernel, config: &Config) -> anyhow::Result<Option<Finding>> {
    let network = config.networks.first();
    let Some(network) =
        network.filter(|it| config.kernel_fallback.enabled && is_udp_port_taken(it.port))
    else {
        return Ok(None);
    };
    let (_, devices) = kernel.links().await?;
    let mut devices = devices.iter();
    let shared = devices.any(|device| device.settings.port == network.port && device.link.up);
    Ok((!shared).then(|| {
        let (name, port) = (&network.name, network.port);
        Finding::warning(format!(
            "UDP port {port} is in use, but the VXLAN device of network {name} needs it: stop the \
             program that uses it (ss -ulpn), or set the network's port on all nodes"
        ))
    }))
}

/// Returns an error message if an XDP program that is not Viaduct's is attached to the interface.
/// `own` lists the IDs of Viaduct's own XDP programs.
fn foreign_xdp(link: &LinkInfo, own: &[u32]) -> Option<String> {
    let xdp = link.xdp.filter(|xdp| !own.contains(&xdp.program_id))?;
    let name = &link.name;
    Some(format!(
        "cannot attach XDP to {name}: another XDP program (id {}) is attached; detach it \
         (ip link set dev {name} xdp off)",
        xdp.program_id
    ))
}

//! Checks the host, before the kernel fallback is set up, for anything that would stop the fallback
//! from working.

use viaduct_nftables::check_interface_name;

use crate::host_firewall::{FirewallProbes, host_problems};
use crate::options::AgentOptions;
use crate::sysctls::plan::{SysctlInputs, plan_sysctls};
use crate::sysctls::store::SysctlStore;

/// Returns a message for each sysctl, interface name or firewall rule on the host that would stop
/// the kernel from forwarding pod traffic. Each message suggests a fix. This function changes
/// nothing on the host.
pub async fn preflight_problems(options: &AgentOptions) -> Vec<String> {
    let (Some(fallback_options), Some(network)) = (&options.fallback, options.networks.first())
    else {
        return Vec::new();
    };
    let devices = [&*fallback_options.device, &*fallback_options.device6];
    let settings = SysctlStore::load(
        fallback_options.saved_sysctls.clone(),
        fallback_options.netns.clone(),
    );
    let of = SysctlInputs::new(
        &options.underlay.name,
        network,
        &devices,
        options.interfaces.iter(),
    );
    let mut found = plan_sysctls(&of, |name| settings.original(name)).host_problems;
    let pods = options.interfaces.iter().map(|pod| &*pod.interface);
    let names = pods.chain(devices).chain([&*options.underlay.name]);
    let unsupported = names.filter_map(|name| check_interface_name(name).err());
    found.extend(unsupported.map(|error| format!("{error}; give the interface another name")));
    found.extend(host_problems(FirewallProbes::new(options, network, &devices)).await);
    found
}

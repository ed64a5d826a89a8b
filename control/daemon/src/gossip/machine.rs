//! Keeps a copy of a node's disk from taking that node's name on another machine.
//!
//! While the original's agent is down, peers cannot tell a copy from a node that has moved. The copy
//! can: `NODE.machine` lists the underlay's MAC and IPs, and a node that has moved, or has a new NIC,
//! still has one of them.

use std::fs;
use std::path::Path;

use anyhow::{Context, ensure};
use nix::ifaddrs::getifaddrs;
use nix::sys::socket::{LinkAddr, SockaddrStorage};
use viaduct_config::Config;
use viaduct_encap::MacAddr;
use viaduct_model::Cluster;
use viaduct_mounts::state_files;
use viaduct_reconciler::StartupPreview;

use crate::state::merge::allowed_gossip_addresses;

/// The file's first line. Each further line has a MAC or an IP address.
const HEADER: &str = "viaduct machine 1\n";

/// Checks that the gossip state is this machine's, and records the machine.
pub(crate) fn claim_state(
    config: &Config,
    cluster: Option<&Cluster>,
    host: &StartupPreview,
) -> anyhow::Result<()> {
    let node = &config.node.name;
    let mac = host.underlay.as_ref().and_then(|it| it.mac);
    let (Some(gossip), Some(mac)) = (&config.gossip, mac) else {
        return Ok(());
    };
    // A Node object says which machine has the name.
    if config.has_api_servers() || allowed_gossip_addresses(config, cluster).contains_key(node) {
        return Ok(());
    }
    let ips = host.addresses.iter().map(|it| it.to_string());
    let underlay: Vec<_> = [mac.to_string()].into_iter().chain(ips).collect();
    let all = getifaddrs().context("cannot list the host's addresses")?;
    let present: Vec<_> = all.filter_map(|it| format_address(&it.address?)).collect();
    let path = gossip.state.join(format!("{node}.machine"));
    check_and_record(&path, &underlay, &present)
}

fn format_address(address: &SockaddrStorage) -> Option<String> {
    let mac = address.as_link_addr().and_then(LinkAddr::addr);
    let v4 = address.as_sockaddr_in().map(|it| it.ip().to_string());
    let v6 = address.as_sockaddr_in6().map(|it| it.ip().to_string());
    mac.map(|it| MacAddr(it).to_string()).or(v4).or(v6)
}

/// Writes the `underlay`'s addresses to `path`, unless the file lists some and none is `present`.
fn check_and_record(path: &Path, underlay: &[String], present: &[String]) -> anyhow::Result<()> {
    let before = fs::read_to_string(path).unwrap_or_default();
    let listed = before.strip_prefix(HEADER).unwrap_or_default();
    let listed: Vec<_> = listed.lines().collect();
    ensure!(
        listed.is_empty() || present.iter().any(|it| listed.contains(&it.as_str())),
        "this node's state was copied from the machine with the addresses {}: give this machine \
         another `name` in [node], or delete {} if it replaces that one",
        listed.join(", "),
        path.display()
    );
    let after = format!("{HEADER}{}\n", underlay.join("\n"));
    // An underlay that has only its MAC is still waiting for DHCP.
    if after != before && (underlay.len() > 1 || listed.is_empty()) {
        // A failed write is reported in the status, and repeated.
        let _ = state_files::store(path, after.as_bytes(), 0o600);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_1_admits_a_machine_with_one_of_its_addresses() {
        let fixture = include_str!("../../../../tests/compat/version-1.machine");
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("a.machine");
        let start = |mac: u8, ip: u8| {
            let all = [format!("02:00:00:00:00:0{mac}"), format!("192.0.2.{ip}")];
            check_and_record(&file, &all, &all).is_ok()
        };
        assert!(start(1, 1) && !start(2, 2));
        let mac = ["02:00:00:00:00:01".to_owned()];
        assert!(check_and_record(&file, &mac, &mac).is_ok());
        assert_eq!(fs::read_to_string(&file).expect("written"), fixture);
        assert!(start(1, 2) && start(2, 2) && !start(1, 1));
    }
}

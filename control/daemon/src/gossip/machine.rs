//! Keeps a copy of a node's disk from taking that node's name on another machine.
//!
//! While the original's agent is down, peers cannot tell a copy from a node that has moved. The copy
//! can: `NODE.machine` lists the underlay's MAC and IPs, and a node that has moved, or has a new NIC,
//! still has one of them.

use std::fs;
use std::future::pending;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::{Context, ensure};
use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::sys::socket::{LinkAddr, SockaddrStorage};
use viaduct_config::Config;
use viaduct_encap::MacAddr;
use viaduct_model::Cluster;
use viaduct_mounts::state_files;
use viaduct_reconciler::StatusHandle;

use crate::state::merge::allowed_gossip_addresses;

/// The file's first line. Each further line has a MAC or an IP address.
const HEADER: &str = "viaduct machine 1\n";
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The comparison of `NODE.machine` with this machine. It waits for a missing underlay, and the node
/// is not announced meanwhile. Cloned handles share the result.
#[derive(Clone)]
pub(crate) struct MachineCheck {
    path: PathBuf,
    underlay: String,
    has_passed: Arc<AtomicBool>,
}

impl MachineCheck {
    /// Runs the check, if the `underlay` exists. `ips` are its addresses.
    pub(crate) fn start(
        config: &Config,
        cluster: Option<&Cluster>,
        underlay: &str,
        ips: &[IpAddr],
    ) -> anyhow::Result<Self> {
        let node = &config.node.name;
        // A Node object says which machine has the name.
        let has_node = config.has_api_servers()
            || allowed_gossip_addresses(config, cluster).contains_key(node);
        let gossip = config.gossip.as_ref().filter(|_| !has_node);
        let path = gossip.map(|it| it.state.join(format!("{node}.machine")));
        let this = Self {
            has_passed: Arc::new(path.is_none().into()),
            path: path.unwrap_or_default(),
            underlay: underlay.to_owned(),
        };
        if !this.has_passed() {
            this.try_to_pass(ips)?;
        }
        Ok(this)
    }

    pub(crate) fn has_passed(&self) -> bool {
        self.has_passed.load(Relaxed)
    }

    /// Runs the check once a late underlay has an address. Returns only if it fails.
    pub(crate) async fn await_failure(&self, status: &StatusHandle) -> String {
        while !self.has_passed() {
            tokio::time::sleep(POLL_INTERVAL).await;
            let ips = &status.get().underlay_addresses;
            if !ips.is_empty()
                && let Err(error) = self.try_to_pass(ips)
            {
                return format!("{error:#}");
            }
        }
        pending().await
    }

    fn try_to_pass(&self, ips: &[IpAddr]) -> anyhow::Result<()> {
        let all = getifaddrs().context("cannot list the host's addresses")?;
        let all: Vec<_> = all.collect();
        let is_underlay = |it: &&InterfaceAddress| it.interface_name == self.underlay;
        if !all.iter().any(|it| is_underlay(&it)) {
            return Ok(());
        }
        // A tunnel has no MAC, so a NIC stands in. IPs alone change too often to identify a machine.
        let nics = all.iter().filter(|it| is_nic(&it.interface_name));
        if let Some(mac) = all.iter().filter(is_underlay).chain(nics).find_map(mac_of) {
            let ips = ips.iter().map(ToString::to_string);
            let own: Vec<_> = [mac].into_iter().chain(ips).collect();
            let present = all.iter().filter_map(|it| format_address(&it.address?));
            check_and_record(&self.path, &own, &present.collect::<Vec<_>>())?;
        }
        self.has_passed.store(true, Relaxed);
        Ok(())
    }
}

fn is_nic(interface: &str) -> bool {
    Path::new(&format!("/sys/class/net/{interface}/device")).exists()
}

fn mac_of(interface: &InterfaceAddress) -> Option<String> {
    let address = interface.address?;
    let link = address.as_link_addr()?;
    let is_ethernet = link.hatype() == nix::libc::ARPHRD_ETHER;
    format_address(&address).filter(|_| is_ethernet)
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

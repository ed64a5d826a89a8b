//! Checks that this host can encrypt as configured.

use viaduct_api::finding::Finding;
use viaduct_config::{Config, EncryptionEngine, OnExit};
use viaduct_router::{KernelWireguard, check_encryption};

use super::udp_ports::is_udp_port_taken;
use crate::encryption::key_file;

/// Returns the findings. `running` means that this node's agent is running.
pub(super) fn findings(config: &Config, running: bool) -> Vec<Finding> {
    let Some(encryption) = &config.encryption else {
        return Vec::new();
    };
    let mut findings = Vec::from_iter(
        check_encryption(config.requires_encryption())
            .err()
            .map(|it| Finding::error(it.to_string())),
    );
    if let Err(error) = key_file::read(&key_file::path(encryption, &config.node.name)) {
        findings.push(Finding::error(format!("{error:#}")));
    }
    if config.kernel_fallback.on_exit == OnExit::Remove {
        findings.push(Finding::warning(
            "kernel_fallback.on_exit is \"remove\", so a stopped agent also removes the encryption, and \
             running pods' packets may follow the default route: use it only to uninstall",
        ));
    }
    if running {
        return findings;
    }
    match (KernelWireguard::is_supported(), encryption.engine) {
        (true, _) => {}
        (false, EncryptionEngine::Kernel) => findings.push(Finding::error(
            "encryption.engine is \"kernel\", but the kernel has no WireGuard: install its module \
             wireguard, or remove that key",
        )),
        (false, EncryptionEngine::Workers) => findings.push(Finding::warning(
            "the kernel has no WireGuard, so pod traffic to and from other nodes stops whenever the \
             agent is down: install the kernel's module wireguard",
        )),
    }
    if !KernelWireguard::exists() && is_udp_port_taken(encryption.port) {
        findings.push(Finding::error(format!(
            "UDP port {} is in use, but encryption needs it: stop the program that uses it (ss \
             -ulpn), or set encryption.port on all nodes",
            encryption.port
        )));
    }
    findings
}

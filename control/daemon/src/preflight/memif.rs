//! Checks that this host can serve memif as configured. Pods work without it, so these are warnings.

use std::path::Path;

use viaduct_api::finding::Finding;
use viaduct_config::Config;

use crate::process::capabilities::{self, SYS_ADMIN};
use crate::process::memory;

pub(super) fn findings(config: &Config) -> Vec<Finding> {
    let mut findings = Vec::new();
    for pod in config.pods.iter().filter(|it| it.memif_ports.is_some()) {
        let why = match &pod.netns {
            _ if !config.memif.enabled => {
                "set `enabled = true` in [memif] (chart value memif.enabled)".to_owned()
            }
            Some(path) if !path.exists() => format!("its netns {} does not exist", path.display()),
            _ => continue,
        };
        let (file, line, name) = (config.file.display(), pod.line, &pod.name);
        findings.push(Finding::warning(format!(
            "{file}:{line}: pod {name} has no memif: {why}"
        )));
    }
    if !config.memif.enabled {
        return findings;
    }
    if capabilities::effective() & (1 << SYS_ADMIN) == 0 {
        findings.push(Finding::warning(
            "memif cannot enter the pods' network namespaces: give the agent CAP_SYS_ADMIN",
        ));
    }
    if !Path::new("/proc/sys/fs/aio-max-nr").exists() {
        findings.push(Finding::warning("memif needs a kernel with CONFIG_AIO"));
    }
    let wanted = config.memif.memory_mb;
    if let Some(available) = memory::available()
        .map(|it| it >> 20)
        .filter(|it| *it < wanted)
    {
        findings.push(Finding::warning(format!(
            "memif clients can cost the agent {wanted} MB, and {available} MB are available: \
             reduce memif.memory_mb (chart value memif.memoryMB), or raise the agent's memory limit"
        )));
    }
    if config.has_api_servers() && config.memif.namespaces.is_empty() {
        findings.push(Finding::warning(
            "no Kubernetes pod may use memif: set `namespaces` in [memif] (chart value \
             memif.namespaces)",
        ));
    }
    findings
}

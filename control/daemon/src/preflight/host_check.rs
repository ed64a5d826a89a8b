//! `viaduct check`: runs the startup checks without starting the agent.

use anyhow::bail;
use viaduct_api::finding::Finding;
use viaduct_config::{Config, GossipTrust};
use viaduct_gossip::{KeyFile, load_key};
use viaduct_netlink::Kernel;
use viaduct_reconciler::{CidrOverlaps, StartupPreview, UnderlayAddresses, preflight_problems};

use super::interfaces;
use super::warnings::{manifest_warnings, unenforced_policies};
use crate::datapath::options::agent_options;
use crate::gossip::trust::{load_ca_key, load_certificate};
use crate::kubernetes::cluster;
use crate::orchestrator::node_port_addresses;
use crate::preflight;
use crate::process::{locks, runtime};
use crate::util::host_addresses::HostAddresses;

/// Runs all the checks that the agent runs at startup, without changing the host. Returns the
/// findings and this node's underlay addresses.
///
/// # Errors
/// If the async runtime cannot be started or the interfaces cannot be listed.
pub fn check_host(config: &Config) -> anyhow::Result<(Vec<Finding>, UnderlayAddresses)> {
    runtime()?.block_on(async {
        let mut config = config.clone();
        cluster::complete_from_cache(&mut config)?;
        cluster::adopt_vtep_macs(&mut config).await?;
        let config = &config;
        let node = &config.node.name;
        let running = locks::is_running(&config.runtime, node);
        let mut findings = preflight::findings(config, running);
        findings.extend(other_agent(node).map(Finding::error));
        let refused = |error: anyhow::Error| Finding::error(format!("{error:#}"));
        findings.extend(check_keys(config).err().map(refused));
        let mut addresses = UnderlayAddresses::default();
        match interfaces(config).await {
            Ok((seen, found)) => {
                addresses = seen.addresses;
                findings.extend(found);
            }
            Err(error) => findings.push(refused(error)),
        }
        Ok((findings, addresses))
    })
}

/// Returns a warning for each reason why this node would not enforce network policies, and for each
/// problem with the manifests directory.
///
/// # Errors
/// If the runtime for the checks cannot be started.
pub fn policy_warnings(config: &Config) -> anyhow::Result<Vec<Finding>> {
    let mut warnings = unenforced_policies(config)?;
    let addresses = node_port_addresses(config, &HostAddresses::read().unwrap_or_default());
    warnings.extend(manifest_warnings(config, &addresses)?);
    Ok(warnings.into_iter().map(Finding::warning).collect())
}

async fn interfaces(config: &Config) -> anyhow::Result<(StartupPreview, Vec<Finding>)> {
    let kernel = Kernel::open()?;
    let (seen, mut findings) = interfaces::check_interfaces(&kernel, config).await?;
    let mut options = agent_options(config);
    let overlaps = CidrOverlaps::find(&kernel, &options).await?;
    findings.extend(overlaps.errors.into_iter().map(Finding::error));
    findings.extend(overlaps.warnings.into_iter().map(Finding::warning));
    options.underlay.addresses = seen.addresses;
    findings.extend(
        preflight_problems(&options)
            .await
            .into_iter()
            .map(Finding::warning),
    );
    Ok((seen, findings))
}

/// Returns an error message if another node's agent is running in this network namespace.
fn other_agent(node: &str) -> Option<String> {
    locks::namespace_holder().filter(|holder| holder != node)?;
    let holder = locks::lasting_holder().filter(|holder| holder != node)?;
    Some(locks::namespace_taken_message(&holder))
}

/// Validates the keys and the certificate that gossip needs. A missing node key is not an error,
/// because the agent generates one at startup.
fn check_keys(config: &Config) -> anyhow::Result<()> {
    let Some(gossip) = &config.gossip else {
        return Ok(());
    };
    KeyFile::read(&gossip.key_file)?;
    let own = gossip.state.join(format!("{}.key", config.node.name));
    if let GossipTrust::SharedCa { key_file } = &gossip.trust {
        load_ca_key(key_file)?;
        // The agent generates everything else at startup.
        if own.exists() {
            load_key(&own, false)?;
        }
    } else if own.exists() {
        load_key(&own, false)?;
        load_certificate(config, gossip)?;
    } else if gossip.trust != GossipTrust::Tofu {
        bail!(
            "the other nodes need this node's key, but {} is missing: `viaduct identity` creates \
             and shows it",
            own.display()
        );
    }
    Ok(())
}

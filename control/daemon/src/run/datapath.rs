//! Sets up the datapath at start, and takes over the eBPF programs of the previous agent.

use viaduct_config::{Config, NetworkConfig};
use viaduct_reconciler::record_netns;
use viaduct_router::{ClusterPrefix, Router, attached_program_ids};

use crate::datapath::options::{current_netns, vni};
use crate::datapath::shared_router::{RouterDataPlane, SharedRouter};
use crate::services::maps::ServiceMaps;

/// Logs how many eBPF programs were inherited from the previous agent, and records which network
/// namespace the objects pinned in bpffs belong to.
pub(super) fn record_pin_ownership(config: &Config) {
    let pins = config.runtime.pin_directory(&config.node.name);
    let inherited = attached_program_ids(&pins).len();
    if inherited > 0 {
        tracing::info!(pins = %pins.display(), programs = inherited, "taking over the previous agent's eBPF programs");
    }
    if !config.kernel_fallback.enabled {
        // Without the kernel fallback, nothing else records the network namespace of the pins.
        let file = config.runtime.sysctls_path(&config.node.name);
        if let Err(error) = record_netns(&file, current_netns()) {
            tracing::warn!("cannot write {}: {error}", file.display());
        }
    }
}

/// Builds the interface through which the reconciler programs the datapath.
pub(super) fn data_plane(
    config: &Config,
    router: SharedRouter,
    services: &ServiceMaps,
) -> RouterDataPlane {
    RouterDataPlane {
        router,
        services: services.input.clone(),
        cluster: cluster_prefixes(config),
        host: config.networks.first().map(|n| vni(n.vni)),
        ports: config.networks.iter().map(|n| n.port).collect(),
        problems: Vec::new(),
    }
}

/// Completes the takeover from the previous agent, by detaching that agent's eBPF programs from the
/// interfaces that this agent does not manage.
pub(super) fn finish_takeover(router: &SharedRouter) {
    let (foreign, failed) = router.lock().finish_startup();
    for warning in std::mem::take(&mut router.lock().programs.load_warnings) {
        tracing::warn!("{warning}");
    }
    for error in failed {
        tracing::error!(%error, "cannot take over all of the previous agent's eBPF state");
    }
    if foreign > 0 {
        tracing::info!(
            foreign,
            "removed the previous agent's eBPF programs from unmanaged interfaces"
        );
    }
}

pub(super) fn install_steering_filters(router: &mut Router, config: &Config) -> anyhow::Result<()> {
    for (index, network) in config.networks.iter().enumerate() {
        router.programs.add_network(vni(network.vni), index == 0)?;
    }
    router
        .programs
        .set_cluster(cluster_prefixes(config).iter())?;
    Ok(())
}

fn cluster_prefixes(config: &Config) -> Vec<ClusterPrefix> {
    let of = |network: &NetworkConfig| {
        let vni = vni(network.vni);
        let prefixes = network.cluster_prefixes.iter();
        let prefixes = prefixes.map(move |prefix| ClusterPrefix {
            vni,
            address: prefix.network(),
            length: prefix.prefix_len(),
            to_workers: true,
        });
        prefixes.collect::<Vec<_>>()
    };
    config.networks.iter().flat_map(of).collect()
}

//! Decides whether SIGHUP can apply a changed configuration file.

use viaduct_config::Config;

/// Compares the configurations `old` and `new`, and returns the name of a changed section that
/// requires a restart. Returns `None` if no restart is needed. Only the settings that
/// [`without_reloadable`] clears can change without a restart.
pub(super) fn needs_restart(old: &Config, new: &Config) -> Option<&'static str> {
    let (old, new) = (without_reloadable(old), without_reloadable(new));
    // This list only names the section. The comparison of the whole decides.
    let sections = [
        ("[node]", old.node == new.node),
        ("[underlay]", old.underlay == new.underlay),
        ("[workers]", old.workers == new.workers),
        ("[af_xdp]", old.af_xdp == new.af_xdp),
        ("[memif]", old.memif == new.memif),
        ("[ebpf]", old.ebpf == new.ebpf),
        (
            "[kernel_fallback]",
            old.kernel_fallback == new.kernel_fallback,
        ),
        ("[encryption]", old.encryption == new.encryption),
        ("[gossip]", old.gossip == new.gossip),
        ("[dns]", old.dns == new.dns),
        ("[domains]", old.domains == new.domains),
        ("[flows]", old.flows == new.flows),
        ("[ipfix]", old.ipfix == new.ipfix),
        ("[load_balancer]", old.load_balancer == new.load_balancer),
        ("[ingress]", old.ingress == new.ingress),
        ("[metrics]", old.metrics == new.metrics),
        ("[status_page]", old.status_page == new.status_page),
        ("[[networks]]", old.networks == new.networks),
        // Its keys are spread over the remaining fields.
        ("[kubernetes]", old == new),
    ];
    let changed = sections.iter().find(|(_, same)| !same);
    changed.map(|(section, _)| *section)
}

/// Returns a copy of `config` in which the settings that can be reloaded without a restart are
/// cleared. The line numbers that point into the configuration file are cleared too.
fn without_reloadable(config: &Config) -> Config {
    let mut config = config.clone();
    config.pods.clear();
    config.routes.clear();
    config.delegations.clear();
    config.source_grants.clear();
    config.bgp = None;
    config.host_failsafe.clear();
    config.containers = viaduct_config::ContainersConfig::default();
    if let Some(balancer) = &mut config.load_balancer {
        balancer.pools.clear();
        balancer.layer2 = false;
        balancer.ignore_exclude_label = false;
        balancer.on_cordon = viaduct_config::OnCordon::default();
        balancer.route_table = None;
    }
    if let Some(encryption) = &mut config.encryption {
        encryption.peers.clear();
        encryption.host_ports.clear();
    }
    if let Some(gossip) = &mut config.gossip {
        // Peers and the limits on their claims may change. The trusted keys may not.
        gossip.peers.clear();
        gossip.allowed_prefixes = None;
        gossip.allowed_addresses.clear();
        gossip.nodes.retain(|node| node.key.is_some());
        for node in &mut gossip.nodes {
            node.allowed_prefixes = None;
            node.allowed_addresses = None;
        }
    }
    config.underlay.line = 0;
    config.underlay.interface_is_default = false;
    config.underlay.node_ips.clear();
    for network in &mut config.networks {
        network.line = 0;
    }
    config
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(more: &str) -> Config {
        let text = format!(
            "[kubernetes]\nmanifests = '/m'\n{more}\n[node]\nname = 'a'\n\
             [underlay]\ninterface = 'eth0'\n[[networks]]\nname = 'default'\nvni = 1\n\
             pod_prefixes = ['10.244.1.0/24']\ncluster_prefixes = ['10.244.0.0/16']\n"
        );
        Config::parse(&text, "test").expect(more)
    }

    #[test]
    fn egress_gateways_and_host_policies_need_a_restart() {
        let base = "policies = true\ncilium_policies = true";
        for key in ["egress_gateways", "host_policies"] {
            let new = config(&format!("{base}\n{key} = true"));
            assert_eq!(needs_restart(&config(base), &new), Some("[kubernetes]"));
        }
    }

    #[test]
    fn only_reloadable_settings_are_accepted() {
        for (more, section) in [
            ("\n\n# Lines move.", None),
            ("[containers]\ncool_down_s = 1", None),
            (
                "[[pods]]\ninterface = 'v'\naddresses = ['10.244.1.2']",
                None,
            ),
            ("host_failsafe = ['ssh']", None),
            ("policies = true", Some("[kubernetes]")),
            ("services = true", Some("[kubernetes]")),
            ("[ebpf]\ntc = 'clsact'", Some("[ebpf]")),
            ("[encryption]", Some("[encryption]")),
            ("[domains]\nmin_ttl_s = 1", Some("[domains]")),
            ("[metrics]", Some("[metrics]")),
            ("[status_page]", Some("[status_page]")),
            ("[workers]\nmax_pods = 3", Some("[workers]")),
        ] {
            assert_eq!(needs_restart(&config(""), &config(more)), section, "{more}");
        }
    }
}

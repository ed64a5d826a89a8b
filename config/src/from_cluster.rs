//! The parts of the configuration that depend on Kubernetes, such as the Node's podCIDRs.

use ipnet::IpNet;

use crate::mac::{Mac, derive_vtep_mac};
use crate::model::{Config, KubernetesConfig};

/// The error for a Node's podCIDR that lies outside the network's `cluster_prefixes`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "this node's podCIDR {prefix} lies outside cluster_prefixes of network {network:?}: add it there"
)]
pub struct PodCidrError {
    prefix: IpNet,
    network: String,
}

impl Config {
    /// Returns whether Kubernetes objects come from manifest files instead of an API server. With
    /// manifest files, an object that has not been read is known not to exist. With an API server,
    /// the object might still arrive.
    pub fn uses_manifests(&self) -> bool {
        matches!(self.kubernetes, Some(KubernetesConfig::Manifests(_)))
    }

    /// Returns whether the agent must watch Services. It must do so if it load-balances Services,
    /// serves DNS or manages LoadBalancer addresses. Required encryption needs the ClusterIPs too.
    pub fn watches_services(&self) -> bool {
        self.services
            || self.dns.is_some()
            || self.domains.dns_service.is_some()
            || self.load_balancer.is_some()
            || self.requires_encryption()
    }

    /// Returns whether plaintext between nodes is forbidden.
    pub fn requires_encryption(&self) -> bool {
        (self.encryption.as_ref()).is_some_and(|it| it.mode == crate::EncryptionMode::Required)
    }

    /// Returns whether Kubernetes objects come from an API server.
    pub const fn has_api_servers(&self) -> bool {
        matches!(self.kubernetes, Some(KubernetesConfig::Servers { .. }))
    }

    /// Returns whether the default network has no pod prefixes yet.
    pub fn lacks_pod_prefixes(&self) -> bool {
        let first = self.networks.first();
        first.is_some_and(|network| network.pod_prefixes.is_empty())
    }

    /// Returns whether the default network has no cluster prefixes yet.
    pub fn lacks_cluster_prefixes(&self) -> bool {
        let first = self.networks.first();
        first.is_some_and(|network| network.cluster_prefixes.is_empty())
    }

    /// Sets the pod prefixes of the default network, usually to the Node's podCIDRs.
    ///
    /// # Errors
    /// Fails if a prefix lies outside the network's `cluster_prefixes`.
    pub fn with_pod_prefixes(mut self, prefixes: &[IpNet]) -> Result<Self, PodCidrError> {
        if let Some(network) = self.networks.first_mut() {
            let cluster = &network.cluster_prefixes;
            let outside = |prefix: &&IpNet| !cluster.iter().any(|one| one.contains(*prefix));
            if let Some(prefix) = prefixes.iter().find(outside) {
                return Err(PodCidrError {
                    prefix: *prefix,
                    network: network.name.clone(),
                });
            }
            network.pod_prefixes = prefixes.to_vec();
        }
        Ok(self)
    }

    /// Replaces the default network's VTEP MACs with `mac` (IPv4 underlay) and `mac6` (IPv6
    /// underlay). Only MACs that were derived from the node name are replaced, not those set in the
    /// configuration file. Does nothing if the configuration has no `[kubernetes]` table, because
    /// other nodes can learn the new MACs only through Kubernetes.
    pub fn adopt_vtep_macs(&mut self, mac: Option<Mac>, mac6: Option<Mac>) {
        let first = self.networks.first_mut();
        let Some(network) = first.filter(|_| self.kubernetes.is_some()) else {
            return;
        };
        let derived = derive_vtep_mac(&self.node.name, network.vni);
        if network.vtep_mac6 == derived {
            network.vtep_mac6 = mac6.or(mac).unwrap_or(derived);
        }
        if network.vtep_mac == derived {
            network.vtep_mac = mac.unwrap_or(derived);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "[node]\nname = 'node-a'\n[underlay]\ninterface = 'eth0'\n[kubernetes]\n\
        [[networks]]\nname = 'default'\nvni = 1\ncluster_prefixes = ['10.244.0.0/16']\n";

    #[test]
    fn vtep_macs_are_adopted_unless_configured() {
        let [one, two, three] = [1, 2, 3].map(|last| Mac([2, 0, 0, 0, 0, last]));
        let macs = |text: &str, mac, mac6| {
            let mut config = Config::parse(text, "test").expect("sound");
            config.adopt_vtep_macs(mac, mac6);
            [config.networks[0].vtep_mac, config.networks[0].vtep_mac6]
        };
        let usual = derive_vtep_mac("node-a", 1);
        assert_eq!(macs(TEXT, None, None), [usual; 2]);
        assert_eq!(macs(TEXT, Some(one), None), [one; 2]);
        assert_eq!(macs(TEXT, Some(one), Some(two)), [one, two]);
        assert_eq!(macs(TEXT, None, Some(two)), [usual, two]);
        let explicit = format!("{TEXT}vtep_mac = '{three}'\n");
        assert_eq!(macs(&explicit, Some(one), Some(two)), [three; 2]);
        let alone = format!("{TEXT}pod_prefixes = ['10.244.1.0/24']\n");
        let alone = alone.replace("[kubernetes]", "");
        assert_eq!(macs(&alone, Some(one), Some(two)), [usual; 2]);
    }

    #[test]
    fn pod_prefixes_can_come_from_kubernetes() {
        let config = Config::parse(TEXT, "test").expect("sound");
        assert!(config.lacks_pod_prefixes());
        let net = |text: &str| text.parse::<IpNet>().expect("a prefix");
        let whole = config.clone().with_pod_prefixes(&[net("10.244.1.0/24")]);
        assert!(!whole.expect("sound").lacks_pod_prefixes());
        let error = config.with_pod_prefixes(&[net("10.244.1.0/24"), net("10.0.0.0/24")]);
        let error = error.expect_err("outside").to_string();
        assert!(
            error.starts_with("this node's podCIDR 10.0.0.0/24 lies outside"),
            "{error}"
        );
        // Kubernetes supplies only the default network's prefixes. Otherwise the key is required.
        let second =
            "[[networks]]\nname = 'tenant'\nvni = 2\ncluster_prefixes = ['10.244.0.0/16']\n";
        for text in [format!("{TEXT}{second}"), TEXT.replace("[kubernetes]", "")] {
            let errors = Config::parse(&text, "test")
                .expect_err("incomplete")
                .to_string();
            assert!(errors.contains("`pod_prefixes` is missing"), "{errors}");
        }
    }
}

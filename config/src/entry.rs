//! Pods and routes that a CLI command adds to a running agent. They have the same keys as the
//! `[[pods]]` and `[[routes]]` tables, and are validated like the configuration file. CNI adds a
//! typed [`Endpoint`] instead, which passes the same checks.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use serde::{Deserialize, Serialize};
use toml::Spanned;

use crate::model::{Config, Endpoint, Hook, RateConfig};
use crate::raw::{self, List, Number, Text};
use crate::source::{ErrorCollector, SourceFile};
use crate::validate;

/// A pod's settings before validation, with the same keys as a `[[pods]]` table. CLI commands send
/// pods in this form, and the agent's checkpoint file stores them in this form.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[allow(
    missing_docs,
    reason = "the keys of the file, which docs/configuration has"
)]
pub struct PodEntry {
    pub name: Option<String>,
    pub interface: Option<String>,
    pub network: Option<String>,
    pub addresses: Option<Vec<String>>,
    pub mac: Option<String>,
    pub moved: bool,
    pub egress_rate: Option<i64>,
    pub egress_burst: Option<i64>,
    pub ingress_rate: Option<i64>,
    pub ingress_burst: Option<i64>,
    pub attach: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub labels: Option<BTreeMap<String, String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memif_ports: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub netns: Option<String>,
}

/// An unvalidated route, with the keys of a `[[routes]]` table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[allow(
    missing_docs,
    reason = "the keys of the file, which docs/configuration has"
)]
pub struct RouteEntry {
    pub network: Option<String>,
    pub prefixes: Option<Vec<String>>,
    pub addresses: Option<Vec<String>>,
    pub vtep: Option<String>,
    pub udp_checksum6: Option<String>,
    pub vtep_mac: Option<String>,
    pub node: Option<String>,
}

/// A pod or a route that a CLI command adds to a running agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ConfigEntry {
    /// A pod on this node.
    #[serde(rename = "port")]
    Pod(PodEntry),
    /// A static route to another node.
    Route(RouteEntry),
}

/// The validation errors of a [`ConfigEntry`]. There is at least one error, and each is displayed
/// on its own line.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct EntryError(Vec<String>);

impl fmt::Display for EntryError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.join("\n"))
    }
}

impl ConfigEntry {
    /// Returns the key that identifies the entry for removal: the pod's name, or the route's first
    /// prefix.
    pub fn key(&self) -> Option<&str> {
        match self {
            Self::Pod(pod) => pod.name.as_deref().or(pod.interface.as_deref()),
            Self::Route(route) => route.prefixes.as_ref()?.first().map(String::as_str),
        }
    }
}

fn spanned_text(value: Option<&String>) -> Option<Text> {
    value.map(|value| Spanned::new(0..0, value.clone()))
}

fn spanned_number(value: Option<i64>) -> Option<Number> {
    value.map(|value| Spanned::new(0..0, value))
}

fn spanned_list(values: Option<&Vec<String>>) -> Option<List<String>> {
    let values = values?.iter();
    let values = values.map(|value| Spanned::new(0..0, value.clone()));
    Some(Spanned::new(0..0, values.collect()))
}

impl PodEntry {
    /// Converts a validated pod interface to the form in which it is persisted. `network` is the
    /// name of the pod's overlay network, or `None` if the network is unknown.
    pub fn from_endpoint(endpoint: &Endpoint, network: Option<&str>) -> Self {
        let number = |bits: u64| i64::try_from(bits).unwrap_or(i64::MAX);
        let rate = |limit: RateConfig| number(limit.bits_per_second);
        let burst = |limit: RateConfig| limit.custom_burst().map(number);
        let identity = endpoint.identity.as_ref();
        Self {
            name: Some(endpoint.name.clone()),
            interface: Some(endpoint.interface.clone()),
            network: network.map(str::to_owned),
            addresses: Some(endpoint.addresses.iter().map(ToString::to_string).collect()),
            mac: endpoint.mac.map(|mac| mac.to_string()),
            moved: endpoint.moved,
            egress_rate: endpoint.egress.map(rate),
            egress_burst: endpoint.egress.and_then(burst),
            ingress_rate: endpoint.ingress.map(rate),
            ingress_burst: endpoint.ingress.and_then(burst),
            attach: endpoint.attach.map(|hook| match hook {
                Hook::Tc => "tc".to_owned(),
                Hook::Xdp => "xsk".to_owned(),
            }),
            namespace: identity.map(|it| it.namespace.clone()),
            labels: identity.map(|it| it.labels.clone()),
            memif_ports: endpoint.memif_ports.as_ref().map(ToString::to_string),
            netns: endpoint.netns.as_ref().map(|it| it.display().to_string()),
        }
    }

    fn to_raw(&self) -> raw::Pod {
        raw::Pod {
            name: spanned_text(self.name.as_ref()),
            interface: spanned_text(self.interface.as_ref()),
            network: spanned_text(self.network.as_ref()),
            addresses: spanned_list(self.addresses.as_ref()),
            mac: spanned_text(self.mac.as_ref()),
            moved: self.moved,
            egress_rate: spanned_number(self.egress_rate),
            egress_burst: spanned_number(self.egress_burst),
            ingress_rate: spanned_number(self.ingress_rate),
            ingress_burst: spanned_number(self.ingress_burst),
            attach: spanned_text(self.attach.as_ref()),
            memif_ports: spanned_text(self.memif_ports.as_ref()),
            netns: spanned_text(self.netns.as_ref()),
            namespace: spanned_text(self.namespace.as_ref()),
            labels: (self.labels.as_ref()).map(|it| Spanned::new(0..0, it.clone())),
        }
    }
}

impl RouteEntry {
    fn to_raw(&self) -> raw::Route {
        raw::Route {
            network: spanned_text(self.network.as_ref()),
            prefixes: spanned_list(self.prefixes.as_ref()),
            addresses: spanned_list(self.addresses.as_ref()),
            vtep: spanned_text(self.vtep.as_ref()),
            udp_checksum6: spanned_text(self.udp_checksum6.as_ref()),
            vtep_mac: spanned_text(self.vtep_mac.as_ref()),
            node: spanned_text(self.node.as_ref()),
        }
    }
}

impl Config {
    /// Validates a pod or route against this configuration, and adds the pod or route to the
    /// configuration.
    ///
    /// # Errors
    /// Returns all validation errors of the entry, and leaves the configuration unchanged.
    pub fn add(&mut self, entry: &ConfigEntry) -> Result<(), EntryError> {
        let source = SourceFile::new(Path::new(""), b"");
        let mut problems = ErrorCollector::for_command(&source, &self.file);
        match entry {
            ConfigEntry::Pod(pod) => {
                let raw = Spanned::new(0..0, pod.to_raw());
                let pod = validate::added_pod(&raw, self, &mut problems);
                problems.into_messages().map_err(EntryError)?;
                self.pods.push(pod);
            }
            ConfigEntry::Route(route) => {
                let raw = Spanned::new(0..0, route.to_raw());
                let route = validate::added_route(&raw, self, &mut problems);
                problems.into_messages().map_err(EntryError)?;
                self.routes.push(route);
            }
        }
        Ok(())
    }

    /// Validates a pod interface against this configuration, and adds the interface to the
    /// configuration. The checks and error messages are the same as in [`add`](Self::add).
    ///
    /// # Errors
    /// Returns all validation errors of the endpoint, and leaves the configuration unchanged.
    pub fn add_endpoint(&mut self, endpoint: Endpoint) -> Result<(), EntryError> {
        let source = SourceFile::new(Path::new(""), b"");
        let mut problems = ErrorCollector::for_command(&source, &self.file);
        validate::added_endpoint(&endpoint, self, &mut problems);
        problems.into_messages().map_err(EntryError)?;
        self.pods.push(endpoint);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Mac, PodIdentityConfig};

    fn config() -> Config {
        let text = "[node]\nname = 'node-a'\n[underlay]\ninterface = 'eth0'\n[workers]\nmax_pods = 3\n\
            [[networks]]\nname = 'default'\nvni = 1\npod_prefixes = ['10.244.1.0/24']\n\
            cluster_prefixes = ['10.244.0.0/16']\n\
            [[pods]]\ninterface = 'veth-web'\naddresses = ['10.244.1.2']\n\
            [[routes]]\nprefixes = ['10.244.2.0/24']\nvtep = '192.0.2.2'\nnode = 'node-b'\n";
        Config::parse(text, "/etc/node.toml").expect("sound")
    }

    fn pod(interface: &str, address: &str) -> ConfigEntry {
        ConfigEntry::Pod(PodEntry {
            interface: Some(interface.to_owned()),
            addresses: Some(vec![address.to_owned()]),
            ..PodEntry::default()
        })
    }

    fn route(prefix: &str, vtep: &str, mac: &str) -> ConfigEntry {
        ConfigEntry::Route(RouteEntry {
            prefixes: Some(vec![prefix.to_owned()]),
            vtep: Some(vtep.to_owned()),
            vtep_mac: Some(mac.to_owned()),
            ..RouteEntry::default()
        })
    }

    fn identity(namespace: &str, app: &str) -> PodIdentityConfig {
        PodIdentityConfig {
            namespace: namespace.to_owned(),
            labels: BTreeMap::from([("app".to_owned(), app.to_owned())]),
        }
    }

    #[test]
    fn an_endpoint_and_its_stored_form_validate_alike() {
        let addresses = |all: &[&str]| all.iter().map(|it| it.parse().expect("an IP")).collect();
        let valid = Endpoint {
            name: "shop/api".to_owned(),
            interface: "veth-api".to_owned(),
            addresses: addresses(&["10.244.1.3"]),
            mac: Some(Mac([2, 0, 0, 0, 0, 1])),
            egress: Some(RateConfig::new(10_000_000, None)),
            ingress: Some(RateConfig::new(10_000_000, Some(1_000_000))),
            identity: Some(identity("shop", "api")),
            ..Endpoint::default()
        };
        let invalid = Endpoint {
            name: "veth-web".to_owned(),
            interface: "eth0".to_owned(),
            addresses: addresses(&["10.244.1.2", "10.244.1.0", "10.9.0.1", "224.0.0.1"]),
            mac: Some(Mac([1, 0, 0, 0, 0, 1])),
            egress: Some(RateConfig::new(1, None)),
            ingress: Some(RateConfig::new(1, Some(1))),
            identity: Some(identity("Shop", "-api")),
            ..Endpoint::default()
        };
        let not_moved = Endpoint {
            moved: true,
            ..valid.clone()
        };
        let empty = Endpoint::default();
        for (endpoint, errors) in [(valid, 0), (invalid, 12), (not_moved, 1), (empty, 3)] {
            let stored = ConfigEntry::Pod(PodEntry::from_endpoint(&endpoint, Some("default")));
            let (mut typed, mut parsed) = (config(), config());
            let result = typed.add_endpoint(endpoint);
            assert_eq!(result, parsed.add(&stored));
            assert_eq!(typed, parsed);
            let messages = result.err().map(|it| it.0).unwrap_or_default();
            assert_eq!(messages.len(), errors, "{messages:?}");
        }
    }

    #[test]
    fn conflicts_name_the_file_line_or_the_command() {
        let mut config = config();
        config.add(&pod("veth-api", "10.244.1.3")).expect("sound");
        config
            .add(&route("10.244.7.0/24", "192.0.2.7", "02:00:00:00:00:07"))
            .expect("sound");
        let before = config.clone();
        for (entry, why) in [
            (
                pod("veth-x", "10.244.1.2"),
                "10.244.1.2 is already used in line 13 of /etc/node.toml; give each pod its own address",
            ),
            (
                pod("veth-x", "10.244.1.3"),
                "10.244.1.3 is already used by a command; give each pod its own address",
            ),
            (
                pod("veth-api", "10.244.1.4"),
                "interface \"veth-api\" is already used by a command; change or remove one of the two",
            ),
            (
                ConfigEntry::Pod(PodEntry::default()),
                "`interface` is missing here; add it, like interface = \"veth-web\"\n\
                 `addresses` is missing here; add it, like addresses = [\"10.244.1.2\"]",
            ),
            (
                route("10.244.7.0/24", "192.0.2.7", "02:00:00:00:00:07"),
                "10.244.7.0/24 is already used by a command; change or remove one of the two",
            ),
            (
                route("10.244.8.0/24", "192.0.2.7", "02:00:00:00:00:08"),
                "VTEP 192.0.2.7 has MAC 02:00:00:00:00:08 here and 02:00:00:00:00:07 by a \
                 command; a VTEP has one MAC per network: correct one",
            ),
            (
                route("10.244.8.0/24", "192.0.2.8", "02:00:00:00:00:07"),
                "MAC 02:00:00:00:00:07 is assigned to VTEP 192.0.2.7 by a command; in a network a \
                 MAC belongs to one VTEP: correct one",
            ),
            (
                route("10.244.1.0/25", "192.0.2.8", "02:00:00:00:00:08"),
                "10.244.1.0/25 overlaps this node's pod prefix 10.244.1.0/24; route only other \
                 nodes' prefixes",
            ),
        ] {
            let error = config.add(&entry).expect_err(why);
            assert_eq!(error.to_string(), why);
            assert_eq!(config, before);
        }
        config.add(&pod("veth-y", "10.244.1.5")).expect("sound");
        let error = config.add(&pod("veth-z", "10.244.1.6")).expect_err("full");
        assert!(error.to_string().contains("max_pods"), "{error}");
    }
}

//! The CNI network configuration, which the runtime passes on standard input.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use serde::{Deserialize, Deserializer};
use serde_json::Value;
use viaduct_cni::protocol::{AttachmentId, Bandwidth, CniError, PortMapping, code};

use crate::parse::{CniVersion, is_valid_name, parse_address};

/// The keys of the network configuration that this plugin reads, before validation. Other keys are
/// ignored.
#[derive(Debug, Deserialize)]
struct RawNetConf {
    name: Option<String>,
    /// The name of the agent's overlay network.
    network: Option<String>,
    /// The agent's node name, needed if several agents run on one host.
    node: Option<String>,
    /// The directory of the agents' control sockets.
    directory: Option<PathBuf>,
    mtu: Option<u32>,
    #[serde(default, rename = "runtimeConfig")]
    runtime: CapabilityArgs,
    ipam: Option<IpamConf>,
    dns: Option<Value>,
    #[serde(rename = "prevResult")]
    previous: Option<Value>,
    #[serde(
        default,
        rename = "cni.dev/valid-attachments",
        deserialize_with = "null_is_empty"
    )]
    valid: Option<Vec<ValidAttachment>>,
}

/// A validated CNI network configuration.
#[derive(Debug)]
pub(crate) struct NetConf {
    pub(crate) version: CniVersion,
    pub(crate) name: String,
    pub(crate) network: Option<String>,
    pub(crate) node: Option<String>,
    pub(crate) directory: PathBuf,
    pub(crate) mtu: Option<u32>,
    pub(crate) runtime: CapabilityArgs,
    /// The name of the delegated IPAM plugin, or `None` if the agent allocates addresses.
    pub(crate) ipam: Option<String>,
    pub(crate) dns: Option<Value>,
    pub(crate) previous: Option<Value>,
    valid: Option<Vec<ValidAttachment>>,
}

/// The `runtimeConfig` object: the capability arguments from the runtime.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct CapabilityArgs {
    pub(crate) port_mappings: Vec<PortMapping>,
    pub(crate) bandwidth: Option<Bandwidth>,
    pub(crate) mac: Option<String>,
    ips: Vec<String>,
    /// The capabilities that this plugin does not support.
    #[serde(flatten)]
    others: BTreeMap<String, Value>,
}

#[derive(Debug, Deserialize)]
struct IpamConf {
    #[serde(rename = "type")]
    kind: Option<String>,
}

#[derive(Debug, Deserialize)]
struct CniLabel {
    key: String,
    value: String,
}

#[derive(Debug, Deserialize)]
struct ValidAttachment {
    #[serde(rename = "containerID")]
    container: String,
    #[serde(rename = "ifname")]
    interface: String,
}

impl NetConf {
    pub(crate) fn parse(input: &Value) -> Result<Self, CniError> {
        let version = CniVersion::from_config(input)?;
        let raw = RawNetConf::deserialize(input).map_err(|error| {
            let text = format!("cannot parse the network configuration: {error}");
            CniError::new(code::DECODING, text)
        })?;
        let invalid = |text: String| Err(CniError::new(code::INVALID_CONFIGURATION, text));
        let Some(name) = raw.name else {
            return invalid("the network's configuration has no `name`".to_owned());
        };
        if !is_valid_name(&name) {
            return invalid(format!(
                "invalid network name {name:?}: it must start with a letter or digit and contain \
                 only letters, digits, \"_\", \".\" and \"-\""
            ));
        }
        if let Some(node) = &raw.node
            && !is_valid_name(node)
        {
            return invalid(format!(
                "{name}: `node` is {node:?}, which is not a valid node name"
            ));
        }
        let ipam = raw.ipam.and_then(|ipam| ipam.kind);
        if let Some(plugin) = &ipam
            && !is_valid_name(plugin)
        {
            return invalid(format!(
                "{name}: `ipam.type` is {plugin:?}, which is not a valid plugin name"
            ));
        }
        Ok(Self {
            version,
            name,
            network: raw.network,
            node: raw.node,
            directory: raw.directory.unwrap_or_else(|| "/run/viaduct".into()),
            mtu: raw.mtu.filter(|mtu| *mtu != 0),
            runtime: raw.runtime,
            ipam,
            dns: raw.dns,
            previous: raw.previous,
            valid: raw.valid,
        })
    }

    /// Returns the attachments that the CNI GC command must keep, which are listed in the
    /// configuration key `cni.dev/valid-attachments`. Fails if that key is missing.
    pub(crate) fn valid_attachments(&self) -> Result<Vec<AttachmentId>, CniError> {
        let valid = self.valid.as_ref().ok_or_else(|| {
            let text = "the configuration has no cni.dev/valid-attachments: without it GC would delete \
                 every attachment";
            CniError::new(code::INVALID_CONFIGURATION, text)
        })?;
        let ids = valid.iter().map(|it| AttachmentId {
            container: it.container.clone(),
            interface: it.interface.clone(),
        });
        Ok(ids.collect())
    }
}

impl CapabilityArgs {
    /// Fails if the runtime requests a CNI capability that this plugin does not support. Only ADD
    /// runs this check, so that a container with such a capability can still be deleted.
    pub(crate) fn check(&self) -> Result<(), CniError> {
        let Some((capability, value)) = self.others.first_key_value() else {
            return Ok(());
        };
        let text = format!(
            "the runtime asks for {capability} = {value}, and viaduct-cni has no such capability: remove it from `capabilities`"
        );
        Err(CniError::new(code::UNSUPPORTED_FIELD, text))
    }

    /// Returns the IP addresses that the runtime requests through the CNI `ips` capability. Their
    /// prefix lengths are ignored, because a container does not share its link with other
    /// containers.
    pub(crate) fn addresses(&self) -> Result<Vec<IpAddr>, CniError> {
        self.ips.iter().map(|text| parse_address(text)).collect()
    }
}

/// Returns the container's labels from `args.cni.labels` (CNI conventions). Other arguments are
/// ignored.
pub(crate) fn labels(input: &Value) -> Result<BTreeMap<String, String>, CniError> {
    let Some(value) = input.pointer("/args/cni/labels") else {
        return Ok(BTreeMap::new());
    };
    let labels = Option::<Vec<CniLabel>>::deserialize(value).map_err(|error| {
        let text = format!("`args.cni.labels` is not a list of keys and values: {error}");
        CniError::new(code::INVALID_CONFIGURATION, text)
    })?;
    let labels = labels.unwrap_or_default().into_iter();
    Ok(labels.map(|it| (it.key, it.value)).collect())
}

/// Deserializes `null` as an empty list, because libcni encodes an empty Go slice that way.
fn null_is_empty<'de, D: Deserializer<'de>>(
    from: D,
) -> Result<Option<Vec<ValidAttachment>>, D::Error> {
    let list = Option::<Vec<ValidAttachment>>::deserialize(from)?;
    Ok(Some(list.unwrap_or_default()))
}

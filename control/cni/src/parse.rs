//! Parsers shared by the environment and the network configuration: versions, names and addresses.

use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::Value;
use viaduct_cni::protocol::{CniError, code};

/// A supported version of the CNI specification.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum CniVersion {
    V0_3_1,
    V0_4_0,
    V1_0_0,
    V1_1_0,
}

impl CniVersion {
    pub(crate) const ALL: [Self; 4] = [Self::V0_3_1, Self::V0_4_0, Self::V1_0_0, Self::V1_1_0];
    pub(crate) const NEWEST: Self = Self::V1_1_0;

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::V0_3_1 => "0.3.1",
            Self::V0_4_0 => "0.4.0",
            Self::V1_0_0 => "1.0.0",
            Self::V1_1_0 => "1.1.0",
        }
    }

    /// Parses the `cniVersion` of a network configuration.
    pub(crate) fn from_config(input: &Value) -> Result<Self, CniError> {
        let requested = input["cniVersion"].as_str().unwrap_or_default();
        let mut all = Self::ALL.into_iter();
        all.find(|version| version.name() == requested)
            .ok_or_else(|| {
                let text = format!(
                    "the configuration has the unsupported CNI version {requested:?}; this plugin \
                 supports {}",
                    Self::ALL.map(Self::name).join(", ")
                );
                CniError::new(code::INCOMPATIBLE_VERSION, text)
            })
    }
}

/// Returns whether `text` is a valid container ID or network name under the CNI specification.
pub(crate) fn is_valid_name(text: &str) -> bool {
    text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-'))
}

/// Parses an IP address, ignoring an optional prefix length.
pub(crate) fn parse_address(text: &str) -> Result<IpAddr, CniError> {
    let with_length = |text: &str| text.parse::<IpNet>().map(|net| net.addr());
    text.parse().or_else(|_| with_length(text)).map_err(|_| {
        let text = format!("{text:?} is not an IP address, such as 10.244.1.7 or 10.244.1.7/32");
        CniError::new(code::INVALID_CONFIGURATION, text)
    })
}

//! The `[[source_grants]]` tables.

use ipnet::IpNet;

/// The prefixes from which some pods may send, besides their own addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SourceGrantConfig {
    /// The pods, as `NAMESPACE/NAME` or `NAME`. A final `*` matches the rest of a name.
    pub pods: Vec<String>,
    /// The prefixes.
    pub prefixes: Vec<IpNet>,
}

impl SourceGrantConfig {
    /// Returns whether the grant is for a pod. A namespace must match exactly.
    pub fn selects(&self, namespace: Option<&str>, name: &str) -> bool {
        self.pods.iter().any(|pod| {
            let (own_namespace, pattern) = pod.split_once('/').unzip();
            let pattern = pattern.unwrap_or(pod);
            own_namespace == namespace
                && (pattern.strip_suffix('*')).map_or(pattern == name, |it| name.starts_with(it))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_stays_in_its_namespace() {
        let grant = SourceGrantConfig {
            pods: ["net/vpn-*", "net/vrrp", "veth*"].map(Into::into).into(),
            prefixes: Vec::new(),
        };
        for (namespace, name, expected) in [
            (Some("net"), "vpn-0", true),
            (Some("net"), "vrrp", true),
            (None, "veth0", true),
            (Some("net"), "vrrp-0", false),
            (Some("network"), "vpn-0", false),
            (Some("veth"), "veth0", false),
            (None, "net/vrrp", false),
        ] {
            assert_eq!(grant.selects(namespace, name), expected, "{name}");
        }
    }
}

//! The `[af_xdp]` table.

/// AF_XDP mode, in which the workers forward the pods' known flows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AfXdpConfig {
    /// Whether the node and its pods are in this mode.
    pub enabled: bool,
    /// The namespaces whose pods may choose their datapath. `*` matches all.
    pub annotation_namespaces: Vec<String>,
    /// The number of queues over which a new container's flows spread, 1 to 16.
    pub pod_queues: u32,
}

impl AfXdpConfig {
    /// Returns whether the pods of a namespace may choose their datapath by annotation.
    pub fn allows_annotation(&self, namespace: &str) -> bool {
        let mut allowed = self.annotation_namespaces.iter();
        allowed.any(|it| it == "*" || it == namespace)
    }
}

//! Parses and validates a node's TOML configuration file.
//!
//! Start at [`Config::load`]. It returns a validated [`Config`] with defaults filled in, or all
//! errors at once as `file:line:column: message`. The crate does not inspect the host. Callers
//! check whether an interface exists, and cite fields such as [`Endpoint::line`] in their errors.
//!
//! `raw` is the file as written, with a span for each value. `validate` turns it into the types in
//! `model`. `source` converts spans to lines and columns, and `hint` rewrites the parser's
//! messages.

#![forbid(unsafe_code)]

mod entry;
mod error;
mod from_cluster;
#[cfg(test)]
mod golden;
mod hint;
mod load;
mod mac;
mod model;
mod raw;
mod selector;
mod source;
mod validate;

pub use entry::{ConfigEntry, EntryError, PodEntry, RouteEntry};
pub use error::{ConfigError, ConfigErrors, Position};
pub use from_cluster::PodCidrError;
pub use load::{HostDefaults, MAX_FILE_BYTES};
pub use mac::{Mac, ParseMacError, derive_vtep_mac};
pub use model::{
    AfXdpConfig, BalancingAlgorithm, BfdProfileConfig, BgpAdvertisementConfig, BgpConfig,
    BgpPeerConfig, Config, ContainersConfig, DEFAULT_ENCRYPTION_PORT, DEFAULT_GOSSIP_PORT,
    DEFAULT_IPFIX_PORT, DEFAULT_METRICS_PORT, DEFAULT_STATUS_PAGE_PORT, DEFAULT_UDP_PORT,
    DelegationConfig, DnsConfig, DnsHost, DnsStub, DomainsConfig, EbpfConfig, EncryptionConfig,
    EncryptionEngine, EncryptionMode, Endpoint, FailureDetectionConfig, FlowsConfig,
    ForwardingMode, GossipConfig, GossipNode, GossipTrust, Hook, IngressBehavior,
    IngressCompatibility, IngressConfig, IpfixConfig, KernelFallbackConfig, KubernetesConfig,
    LoadBalancerConfig, MemifConfig, MemifPorts, MemifPortsError, MetricsConfig, NetworkConfig,
    NodeConfig, OnCordon, OnExit, PodIdentityConfig, PollingMode, PoolConfig, RateConfig,
    RouteConfig, RoutingMode, RuntimeConfig, SourceGrantConfig, StatusPageConfig, TcAttachMode,
    UnderlayConfig, UnderlaySelection, UnknownPodPolicy, WIREGUARD_KEY_VNI, WorkersConfig, XdpMode,
};
pub use model::{FAILSAFE_API_SERVER, FailsafeConfig, FailsafePeer, FailsafeProtocol};
pub use selector::{LabelSelectors, is_label_text};
pub use validate::is_node_name;

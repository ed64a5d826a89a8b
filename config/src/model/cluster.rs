//! The configuration of the Kubernetes features: Services, DNS, LoadBalancer addresses and ingress.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use ipnet::IpNet;

/// The algorithm by which socket load balancing selects a Service's backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum BalancingAlgorithm {
    /// Picks a backend at random.
    #[default]
    Random,
    /// Picks two backends at random, and takes the one with fewer connections from this node.
    LeastConnections,
}

/// The mode in which external Service traffic is forwarded to a backend on another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ForwardingMode {
    /// SNAT to this node's address, so that replies return through this node.
    #[default]
    Snat,
    /// Direct server return: forwarded packets keep the client's source address, and the backend's
    /// node replies directly to the client.
    Dsr,
}

/// The source of Kubernetes objects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KubernetesConfig {
    /// The absolute path of a directory of YAML manifests.
    Manifests(PathBuf),
    /// The cluster's API servers.
    Servers {
        /// The URLs of the Kubernetes API server, such as `https://192.0.2.1:6443`. If the list is
        /// empty, the URL comes from `kubeconfig` or from the pod's environment variables.
        urls: Vec<String>,
        /// The absolute path of the kubeconfig file, or `None` to use the pod's service account.
        kubeconfig: Option<PathBuf>,
        /// The absolute path of the directory that caches API objects. It must survive a reboot.
        state: PathBuf,
        /// Whether to publish this node's VTEP in flannel's Node annotations.
        flannel: bool,
    },
}

/// The `[dns]` table: the node-local DNS server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DnsConfig {
    /// The cluster domain, in lower case and without a trailing dot.
    pub zone: String,
    /// The addresses on which the DNS server listens, on port 53. There is at least one address.
    /// The addresses are unique and lie outside the pod CIDRs.
    pub listen: Vec<IpAddr>,
    /// The upstream servers for names outside the cluster domain. If empty, the host's resolvers
    /// are used.
    pub upstreams: Vec<SocketAddr>,
    /// The stub domains, which have their own upstream servers.
    pub stubs: Vec<DnsStub>,
    /// The static hosts, which take precedence over cluster names and upstream servers.
    pub hosts: Vec<DnsHost>,
}

/// A static host: a DNS name with fixed addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DnsHost {
    /// The name: unique, in lower case and without a trailing dot.
    pub name: String,
    /// The name's addresses, at least one and without duplicates.
    pub addresses: Vec<IpAddr>,
}

/// A stub domain: a DNS zone whose queries are forwarded to specific servers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DnsStub {
    /// The domain: unique, in lower case and without a trailing dot.
    pub zone: String,
    /// The servers for this domain, at least one.
    pub servers: Vec<SocketAddr>,
}

/// The load-balancer traffic that leaves a node when it is cordoned.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum OnCordon {
    /// No traffic.
    Keep,
    /// The traffic of `externalTrafficPolicy: Cluster` Services that BGP attracts.
    #[default]
    MoveBgp,
    /// All traffic that another node can serve.
    Move,
}

/// The `[load_balancer]` table: address allocation for Services of type LoadBalancer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoadBalancerConfig {
    /// Whether to announce LoadBalancer addresses on the underlay. For each address, one elected
    /// node answers ARP and NDP requests.
    pub layer2: bool,
    /// Whether nodes with the label `node.kubernetes.io/exclude-from-external-load-balancers`
    /// announce LoadBalancer addresses too.
    pub ignore_exclude_label: bool,
    /// The reaction to a cordon.
    pub on_cordon: OnCordon,
    /// The ID of the kernel routing table to which the agent adds a route for each LoadBalancer
    /// address that this node serves. A BGP speaker can then announce those routes. The kernel's
    /// reserved table IDs are not allowed. If `None`, no routes are added.
    pub route_table: Option<u32>,
    /// The address pools, at least one. Their names are unique, and their ranges do not overlap.
    pub pools: Vec<PoolConfig>,
}

/// A pool of LoadBalancer addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PoolConfig {
    /// The pool's name: 1 to 253 bytes without white space.
    pub name: String,
    /// The pool's address ranges, each given as its first and last address. There is at least one
    /// range. Both addresses of a range have the same IP family.
    pub addresses: Vec<(IpAddr, IpAddr)>,
    /// The namespaces whose Services are allowed to use the pool. An empty list allows all
    /// namespaces.
    pub namespaces: Vec<String>,
    /// The labels that a Service must have to use the pool.
    pub labels: BTreeMap<String, String>,
    /// Whether the pool allocates addresses to Services that request neither a specific pool nor a
    /// specific address.
    pub auto: bool,
}

/// The `[ingress]` table: the HTTP and HTTPS proxy, which runs as a separate process.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "each is a configuration key")]
pub struct IngressConfig {
    /// The TCP port for HTTP, on all addresses.
    pub http: u16,
    /// The TCP port for HTTPS, on all addresses.
    pub https: u16,
    /// Whether to redirect HTTP to HTTPS for hosts that have a certificate.
    pub redirect: bool,
    /// The prefixes of proxies whose `X-Forwarded-*` and similar headers are trusted.
    pub trusted_proxies: Vec<IpNet>,
    /// The prefixes of load balancers whose connections start with a PROXY protocol header.
    pub proxy_protocol: Vec<IpNet>,
    /// Whether to also send the `Forwarded` header to backends.
    pub forwarded: bool,
    /// The maximum number of concurrent client connections.
    pub max_connections: u32,
    /// The maximum time that a client is allowed to take to send a request header, or to pause
    /// during a body.
    pub client_timeout: Duration,
    /// Whether to log each request.
    pub access_log: bool,
    /// Whether to serve the Gateway API.
    pub gateway_api: bool,
    /// The namespaces to watch, sorted. Empty means all.
    pub namespaces: Vec<String>,
    /// The source of the defaults of `behavior`.
    pub compatibility: super::IngressCompatibility,
    /// The settings of all Ingresses.
    pub behavior: Box<super::IngressBehavior>,
}

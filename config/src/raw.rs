//! The configuration file as written. Values are optional and carry their spans, so that `validate`
//! can report every missing or invalid value in one pass. Serde rejects only unknown keys and wrong
//! types.

use std::collections::BTreeMap;

use serde::Deserialize;
use toml::Spanned;

pub(crate) type Text = Spanned<String>;
pub(crate) type Number = Spanned<i64>;
pub(crate) type List<T> = Spanned<Vec<Spanned<T>>>;

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Root {
    pub(crate) node: Option<Spanned<Node>>,
    pub(crate) underlay: Option<Spanned<Underlay>>,
    #[serde(default)]
    pub(crate) workers: Workers,
    #[serde(default)]
    pub(crate) ebpf: Ebpf,
    #[serde(default)]
    pub(crate) af_xdp: AfXdp,
    #[serde(default)]
    pub(crate) memif: Memif,
    #[serde(default)]
    pub(crate) flows: Flows,
    pub(crate) ipfix: Option<Spanned<Ipfix>>,
    #[serde(default)]
    pub(crate) containers: Containers,
    #[serde(default)]
    pub(crate) runtime: Runtime,
    #[serde(default)]
    pub(crate) kernel_fallback: KernelFallback,
    pub(crate) encryption: Option<Spanned<Encryption>>,
    pub(crate) gossip: Option<Spanned<Gossip>>,
    pub(crate) kubernetes: Option<Spanned<Kubernetes>>,
    pub(crate) dns: Option<Spanned<Dns>>,
    #[serde(default)]
    pub(crate) domains: Domains,
    pub(crate) load_balancer: Option<Spanned<LoadBalancer>>,
    pub(crate) bgp: Option<Spanned<Bgp>>,
    pub(crate) ingress: Option<Spanned<Ingress>>,
    pub(crate) metrics: Option<Spanned<Metrics>>,
    pub(crate) status_page: Option<StatusPage>,
    #[serde(default)]
    pub(crate) networks: Vec<Spanned<Network>>,
    #[serde(default)]
    pub(crate) pods: Vec<Spanned<Pod>>,
    #[serde(default)]
    pub(crate) routes: Vec<Spanned<Route>>,
    #[serde(default)]
    pub(crate) delegations: Vec<Spanned<Delegation>>,
    #[serde(default)]
    pub(crate) source_grants: Vec<Spanned<SourceGrant>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct Node {
    pub(crate) name: Option<Text>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct Underlay {
    pub(crate) interface: Option<Text>,
    pub(crate) select: Option<Text>,
    pub(crate) address: Option<Text>,
    pub(crate) address6: Option<Text>,
    pub(crate) hook: Option<Text>,
    pub(crate) xdp: Option<Text>,
    pub(crate) zero_copy: Option<bool>,
    pub(crate) queues: Option<Number>,
    pub(crate) routing: Option<Text>,
    pub(crate) big_tcp: Option<Spanned<bool>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct Workers {
    pub(crate) count: Option<Number>,
    pub(crate) cpus: Option<List<i64>>,
    pub(crate) polling: Option<Text>,
    pub(crate) batch_delay_us: Option<Number>,
    pub(crate) max_pods: Option<Number>,
    pub(crate) flow_cache: Option<Number>,
    pub(crate) heartbeat_timeout_ms: Option<Number>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct Ebpf {
    pub(crate) pods: Option<Text>,
    pub(crate) tc: Option<Text>,
    pub(crate) fast_path: Option<bool>,
    pub(crate) max_flows: Option<Number>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct AfXdp {
    pub(crate) enabled: Option<Spanned<bool>>,
    pub(crate) annotation_namespaces: Option<List<String>>,
    pub(crate) pod_queues: Option<Number>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct Memif {
    pub(crate) enabled: Option<bool>,
    pub(crate) namespaces: Option<List<String>>,
    pub(crate) memory_mb: Option<Number>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct Flows {
    pub(crate) enabled: Option<bool>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct Ipfix {
    pub(crate) collector: Option<Text>,
    pub(crate) interval_s: Option<Number>,
    pub(crate) template_interval_s: Option<Number>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct Containers {
    pub(crate) cool_down_s: Option<Number>,
    pub(crate) pod_timeout_s: Option<Number>,
    pub(crate) unknown_pods: Option<Text>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct Runtime {
    pub(crate) directory: Option<Text>,
    pub(crate) bpffs: Option<Text>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct KernelFallback {
    pub(crate) enabled: Option<bool>,
    pub(crate) device: Option<Text>,
    pub(crate) device6: Option<Text>,
    pub(crate) masquerade: Option<bool>,
    pub(crate) masquerade_exempt: Option<List<String>>,
    pub(crate) accept_forward: Option<bool>,
    pub(crate) on_exit: Option<Text>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct Encryption {
    pub(crate) mode: Option<Text>,
    pub(crate) engine: Option<Text>,
    pub(crate) port: Option<Number>,
    pub(crate) state: Option<Text>,
    pub(crate) host_ports: Option<List<i64>>,
    #[serde(default)]
    pub(crate) peers: Vec<Spanned<EncryptionPeer>>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct EncryptionPeer {
    pub(crate) vtep: Option<Text>,
    pub(crate) public_key: Option<Text>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct Gossip {
    pub(crate) cluster: Option<Text>,
    pub(crate) key_file: Option<Text>,
    pub(crate) peers: Option<List<String>>,
    pub(crate) port: Option<Number>,
    pub(crate) state: Option<Text>,
    pub(crate) trust: Option<Text>,
    pub(crate) ca_public_key: Option<Text>,
    pub(crate) ca_key_file: Option<Text>,
    pub(crate) certificate: Option<Text>,
    pub(crate) allowed_prefixes: Option<List<String>>,
    pub(crate) allowed_addresses: Option<List<String>>,
    pub(crate) probe_interval_ms: Option<Number>,
    pub(crate) probe_timeout_ms: Option<Number>,
    pub(crate) suspicion_ms: Option<Number>,
    #[serde(default)]
    pub(crate) nodes: Vec<Spanned<GossipNode>>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct GossipNode {
    pub(crate) name: Option<Text>,
    pub(crate) key: Option<Text>,
    pub(crate) allowed_prefixes: Option<List<String>>,
    pub(crate) allowed_addresses: Option<List<String>>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct Kubernetes {
    pub(crate) manifests: Option<Text>,
    pub(crate) service_prefixes: Option<List<String>>,
    pub(crate) servers: Option<List<String>>,
    pub(crate) kubeconfig: Option<Text>,
    pub(crate) state: Option<Text>,
    pub(crate) flannel: Option<Spanned<bool>>,
    pub(crate) services: Option<Spanned<bool>>,
    pub(crate) socket_lb: Option<Spanned<bool>>,
    pub(crate) socket_lb_host_only: Option<Spanned<bool>>,
    pub(crate) balancing: Option<Text>,
    pub(crate) forwarding: Option<Text>,
    pub(crate) fast_node_ports: Option<Spanned<bool>>,
    #[serde(default)]
    pub(crate) external_ips: bool,
    pub(crate) node_port_addresses: Option<List<String>>,
    pub(crate) policies: Option<Spanned<bool>>,
    pub(crate) cilium_policies: Option<Spanned<bool>>,
    pub(crate) cilium_cluster_name: Option<String>,
    pub(crate) host_policies: Option<Spanned<bool>>,
    pub(crate) host_failsafe: Option<List<String>>,
    pub(crate) egress_gateways: Option<Spanned<bool>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct Domains {
    pub(crate) min_ttl_s: Option<Number>,
    pub(crate) max_per_pod: Option<Number>,
    pub(crate) max_per_namespace: Option<Number>,
    pub(crate) proxy_port: Option<Number>,
    pub(crate) dns_service: Option<Text>,
    pub(crate) reject_code: Option<Text>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct Dns {
    pub(crate) zone: Option<Text>,
    pub(crate) listen: Option<List<String>>,
    pub(crate) upstreams: Option<List<String>>,
    #[serde(default)]
    pub(crate) stubs: Vec<Spanned<DnsStub>>,
    #[serde(default)]
    pub(crate) hosts: Vec<Spanned<DnsHost>>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct DnsHost {
    pub(crate) name: Option<Text>,
    pub(crate) addresses: Option<List<String>>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct DnsStub {
    pub(crate) zone: Option<Text>,
    pub(crate) servers: Option<List<String>>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct LoadBalancer {
    pub(crate) layer2: Option<bool>,
    pub(crate) ignore_exclude_label: Option<bool>,
    pub(crate) on_cordon: Option<Text>,
    pub(crate) route_table: Option<Number>,
    #[serde(default)]
    pub(crate) pools: Vec<Spanned<Pool>>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct Pool {
    pub(crate) name: Option<Text>,
    pub(crate) addresses: Option<List<String>>,
    pub(crate) namespaces: Option<List<String>>,
    #[serde(default)]
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) auto: Option<bool>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct Ingress {
    pub(crate) http: Option<Number>,
    pub(crate) https: Option<Number>,
    pub(crate) redirect: Option<bool>,
    pub(crate) trusted_proxies: Option<List<String>>,
    pub(crate) proxy_protocol: Option<List<String>>,
    pub(crate) forwarded: Option<bool>,
    pub(crate) max_connections: Option<Number>,
    pub(crate) client_timeout_s: Option<Number>,
    pub(crate) access_log: Option<bool>,
    pub(crate) gateway_api: Option<bool>,
    pub(crate) namespaces: Option<List<String>>,
    pub(crate) compatibility: Option<Text>,
    pub(crate) hsts: Option<Text>,
    pub(crate) request_id: Option<bool>,
    pub(crate) request_buffering: Option<bool>,
    pub(crate) max_body_bytes: Option<Number>,
    pub(crate) connect_timeout_s: Option<Number>,
    pub(crate) backend_timeout_s: Option<Number>,
    pub(crate) retries: Option<Number>,
    pub(crate) nginx_paths: Option<bool>,
    pub(crate) nginx_headers: Option<bool>,
    pub(crate) full_forwarded_for: Option<bool>,
    pub(crate) underscores_in_headers: Option<bool>,
    pub(crate) lenient_requests: Option<bool>,
    pub(crate) extra_annotations: Option<bool>,
    pub(crate) old_annotation_prefix: Option<bool>,
    pub(crate) external_names: Option<bool>,
    pub(crate) default_certificate: Option<Text>,
    pub(crate) shared_hosts: Option<Spanned<BTreeMap<String, Vec<String>>>>,
    pub(crate) auth_services: Option<List<String>>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct Metrics {
    pub(crate) listen: Option<List<String>>,
    pub(crate) per_pod: Option<bool>,
    pub(crate) token_file: Option<Text>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct StatusPage {
    pub(crate) listen: Option<Text>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct SourceGrant {
    pub(crate) pods: Option<List<String>>,
    pub(crate) prefixes: Option<List<String>>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct Delegation {
    pub(crate) network: Option<Text>,
    pub(crate) prefix: Option<Text>,
    pub(crate) node: Option<Text>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct Network {
    pub(crate) name: Option<Text>,
    pub(crate) vni: Option<Number>,
    pub(crate) port: Option<Number>,
    pub(crate) vtep_mac: Option<Text>,
    pub(crate) vtep_mac6: Option<Text>,
    pub(crate) udp_checksum6: Option<Text>,
    pub(crate) dscp: Option<Text>,
    pub(crate) pod_prefixes: Option<List<String>>,
    pub(crate) cluster_prefixes: Option<List<String>>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct Pod {
    pub(crate) name: Option<Text>,
    pub(crate) interface: Option<Text>,
    pub(crate) network: Option<Text>,
    pub(crate) addresses: Option<List<String>>,
    pub(crate) mac: Option<Text>,
    #[serde(default)]
    pub(crate) moved: bool,
    pub(crate) egress_rate: Option<Number>,
    pub(crate) egress_burst: Option<Number>,
    pub(crate) ingress_rate: Option<Number>,
    pub(crate) ingress_burst: Option<Number>,
    pub(crate) attach: Option<Text>,
    pub(crate) memif_ports: Option<Text>,
    pub(crate) netns: Option<Text>,
    pub(crate) namespace: Option<Text>,
    pub(crate) labels: Option<Spanned<BTreeMap<String, String>>>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct Route {
    pub(crate) network: Option<Text>,
    pub(crate) prefixes: Option<List<String>>,
    pub(crate) addresses: Option<List<String>>,
    pub(crate) vtep: Option<Text>,
    pub(crate) udp_checksum6: Option<Text>,
    pub(crate) vtep_mac: Option<Text>,
    pub(crate) node: Option<Text>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub(crate) struct Bgp {
    pub(crate) peers: Vec<Spanned<BgpPeer>>,
    pub(crate) advertisements: Vec<Spanned<BgpAdvertisement>>,
    pub(crate) bfd_profiles: Vec<Spanned<BfdProfile>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub(crate) struct BfdProfile {
    pub(crate) name: Option<Text>,
    pub(crate) receive_interval_ms: Option<Number>,
    pub(crate) transmit_interval_ms: Option<Number>,
    pub(crate) detect_multiplier: Option<Number>,
    pub(crate) passive_mode: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub(crate) struct BgpPeer {
    pub(crate) name: Option<Text>,
    pub(crate) my_asn: Option<Number>,
    pub(crate) peer_asn: Option<Number>,
    pub(crate) peer_address: Option<Text>,
    pub(crate) peer_port: Option<Number>,
    pub(crate) source_address: Option<Text>,
    pub(crate) router_id: Option<Text>,
    pub(crate) hold_time_s: Option<Number>,
    pub(crate) keepalive_time_s: Option<Number>,
    pub(crate) graceful_restart: Option<bool>,
    pub(crate) restart_time_s: Option<Number>,
    pub(crate) ebgp_multihop: bool,
    pub(crate) bfd_profile: Option<Text>,
    pub(crate) password_file: Option<Text>,
    pub(crate) node_selectors: Vec<Text>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub(crate) struct BgpAdvertisement {
    pub(crate) pod_cidrs: bool,
    pub(crate) ip_address_pools: Vec<Text>,
    pub(crate) peers: Vec<Text>,
    pub(crate) node_selectors: Vec<Text>,
    pub(crate) service_selectors: Vec<Text>,
    pub(crate) communities: Vec<Text>,
    pub(crate) local_pref: Option<Number>,
    pub(crate) aggregation_length: Option<Number>,
    pub(crate) aggregation_length_v6: Option<Number>,
}

# docs/install.md describes the installation, and docs/configuration.md the keys under `config`.

image:
  repository: localhost/viaduct
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # The names of Secrets in the namespace viaduct.
  pullSecrets: []

# The pod CIDRs of the whole cluster, such as [10.244.0.0/16]. If empty, the agents detect them.
clusterCIDRs: []
# The API servers' URLs as a node reaches them, such as [https://192.0.2.1:6443]. If empty, the
# agents detect them.
apiServers: []
# The host path of the kubelet's kubeconfig. With `services` and without `apiServers`, an agent
# reads the API server's URL from it.
kubeletKubeconfig: /etc/kubernetes/kubelet.conf

# Forwards pod traffic with pinned userspace workers: see docs/af-xdp.md. Raises `resources`.
afXdp:
  enabled: false
  # The number of workers on each node. The agent requests one CPU for each.
  workers: 1
  # The number of workers over which a new pod's flows are spread.
  podQueues: 1
  # Pods in these namespaces may set the annotation viaduct/datapath. "*" means all namespaces.
  annotationNamespaces: []
# Offers shared-memory interfaces to DPDK and VPP pods: see docs/memif.md. Raises `resources`.
memif:
  enabled: false
  # Pods in these namespaces may set the annotation viaduct/memif-ports. "*" means all namespaces.
  namespaces: []
  # The shared memory of all clients on a node, in MiB. One client may use a quarter.
  memoryMB: 256
# Enforces NetworkPolicy and ClusterNetworkPolicy.
policies:
  enabled: true
  # Also enforces CiliumNetworkPolicy and CiliumClusterwideNetworkPolicy, and adds missing CRDs.
  cilium: false
  # Cilium's `cluster.name`, for policies that select pods by it. Empty means "default".
  ciliumClusterName: ""
  # Also enforces CiliumClusterwideNetworkPolicies that have a nodeSelector. Needs `cilium`.
  host: false
  # Replaces the traffic that no host policy can deny: see `host_failsafe` in docs/configuration.md.
  # Empty means [viaduct, api-server, etcd, kubelet, ndp, dhcp, bgp, bfd, ssh].
  hostFailsafe: []
  # Settings for rules with domain names: see [domains] in docs/configuration.md. The defaults are
  # {minTTLSeconds: 300, maxPerPod: 10000, maxPerNamespace: 50000, proxyPort: 18053,
  # rejectCode: refused}. dnsService, as NAMESPACE/NAME, overrides the detected DNS Service.
  domains: {}
# Enforces CiliumEgressGatewayPolicies: see docs/egress.md. Needs `policies.enabled`.
egressGateway:
  enabled: false
# Masquerades pod traffic to destinations outside the cluster.
masquerade:
  enabled: true
# Lets pods send from further addresses: [{pods: [vpn/gateway-*], prefixes: [10.8.0.0/24]}].
sourceGrants: []
# Serves Prometheus metrics on TCP port 7951 of each node. A scraper gets the names of pods only
# for the token in the Secret viaduct-metrics, which Helm generates: see docs/monitoring.md.
metrics:
  enabled: true
# Sends pod traffic without VXLAN to nodes on the same link.
nativeRouting:
  enabled: false
# Encrypts pod traffic between nodes with WireGuard. Excludes `nativeRouting`.
encryption:
  enabled: false
  # `required` drops plaintext. A running cluster passes through `optional`: see docs/encryption.md.
  mode: required
# Load-balances Services. kube-proxy must not run.
services:
  enabled: false
# Serves cluster DNS on each node.
dns:
  enabled: false
# Allocates and announces addresses for Services of type LoadBalancer.
loadBalancer:
  enabled: false
  # At least one, such as {name: public, addresses: [198.51.100.16/28]}.
  pools: []
  # The traffic that leaves a cordoned node: keep, move-bgp or move. See docs/load-balancer.md.
  onCordon: move-bgp
# Announces load-balancer IPs or podCIDRs by BGP: see docs/load-balancer.md. For one router:
#   bgp: {myASN: 65001, peerAddress: 192.0.2.254, peerASN: 65000}
bgp:
  # Further routers. Each needs those three keys. These are optional, here and above: name,
  # peerPort, sourceAddress, routerID, holdTimeSeconds, keepaliveTimeSeconds, enableGracefulRestart,
  # restartTimeSeconds, ebgpMultiHop, bfdProfile, nodeSelectors and passwordSecret.
  peers: []
  # If empty, all peers receive all load-balancer IPs. The keys are podCIDRs, ipAddressPools, peers,
  # nodeSelectors, serviceSelectors, communities, localPref, aggregationLength and
  # aggregationLengthV6.
  advertisements: []
  # BFD settings, which a peer selects with bfdProfile. Each needs a name. The other keys are
  # receiveInterval and transmitInterval in milliseconds, detectMultiplier and passiveMode.
  bfdProfiles: []
# Runs the HTTP and HTTPS proxy on each node, and creates the IngressClass viaduct.
ingress:
  enabled: false
  # `ingress-nginx` selects the behaviour of that controller: see docs/ingress-nginx.md.
  compatibility: ""
  # Limits the proxy, and its access to Secrets, to these existing namespaces. Empty means all.
  namespaces: []
  # The namespaces that may use each host, such as {shop.example: [shop, blog]}.
  sharedHosts: {}
  # The Services (namespace/name) and CIDRs that any Ingress's auth-url may reach.
  authServices: []
  # Annotations of the LoadBalancer Service viaduct-ingress.
  serviceAnnotations: {}
  # These six apply to the proxy's pods, like the agent's values below.
  tolerations: []
  affinity: {}
  podLabels: {}
  podAnnotations: {}
  extraEnv: []
  logLevel: ""
  resources:
    requests:
      cpu: 100m
      memory: 64Mi
# Creates the GatewayClass viaduct. Needs `ingress` and the Gateway API CRDs.
gatewayAPI:
  enabled: false
# Exchanges routes and detects failed nodes by gossip.
gossip:
  enabled: false
  # A Secret in the namespace viaduct with `cluster.key` and `authority.key`. If empty, the first
  # installation generates the keys. `helm template` would generate new ones on every run.
  existingSecret: ""
# Interoperates with nodes that run flannel, and runs only on nodes labelled pod-network=viaduct.
flannelMigration:
  enabled: false
# Limits each agent's token to its own Node. Needs Kubernetes 1.30 or newer.
admissionPolicy:
  enabled: true
# Creates a PrometheusRule with the alerts. Needs the Prometheus Operator.
prometheusRule:
  enabled: false
  # The labels that your Prometheus's ruleSelector matches.
  labels: {}

# Further keys of the configuration file, by table. An example:
#   config:
#     kubernetes: {forwarding: dsr}
#     kernel_fallback: {masquerade_exempt: [172.16.0.0/12]}
# The first entry of `networks` adds to the default network.
config: {}

# The host directories in which the container runtime looks for CNI plugins and configurations.
cni:
  binDir: /opt/cni/bin
  confDir: /etc/cni/net.d
# Mounts bpffs at /sys/fs/bpf where it is missing, from a privileged init container.
mountBpffs: true
# Runs the agent in a privileged container, which some runtimes and kernels need.
privileged: false
# Selects nodes, in addition to kubernetes.io/os=linux.
nodeSelector: {}
# These six apply to the agent's pods. A node without an agent has no pod network.
tolerations:
  - operator: Exists
affinity: {}
podLabels: {}
podAnnotations: {}
# Further environment variables, such as [{name: NO_PROXY, value: 192.0.2.1}].
extraEnv: []
# error, warn, info, debug or trace. Empty means info.
logLevel: ""
# The agent's resources. `afXdp` and `memif` raise a request that has this default and no limit.
resources:
  requests:
    cpu: 100m
    memory: 300Mi

# Set this before `helm uninstall`. It stops the ingress, and makes an agent that exits remove the
# CNI plugin and all of Viaduct's interfaces, routes and rules from its node.
prepareUninstall: false

# The objects that node-i watches, in place of those of the same kinds in objects.yaml.
/api/v1/nodes:
- metadata: {name: node-i, labels: {gateway: "true"}}
  spec: {podCIDRs: [10.244.9.0/24, "fd00:10:244:9::/64"]}
  status:
    addresses: [{type: InternalIP, address: 192.0.2.9}]
    conditions: [{type: Ready, status: "True"}]

/api/v1/pods:
- metadata: {name: app, namespace: shop, labels: {app: app}, annotations: {viaduct/socket-lb: "false"}}
  spec:
    nodeName: node-i
    serviceAccountName: app
    containers: [{ports: [{name: http, containerPort: 8080, hostPort: 80, hostIP: 192.0.2.9}]}]
  status: {podIPs: [{ip: 10.244.9.2}]}
- metadata: {name: pending, namespace: tools}
  spec: {nodeName: node-j}
  status: {phase: Pending}

/apis/policy.networking.k8s.io/v1beta1/clusternetworkpolicies:
- metadata: {name: names}
  spec:
    tier: Admin
    priority: 1
    subject: {namespaces: {}}
    egress: [{action: Accept, to: [{domainNames: ["*.example.org"]}]}]

/apis/cilium.io/v2/ciliumnetworkpolicies:
- metadata: {name: app, namespace: shop}
  spec:
    endpointSelector: {matchLabels: {io.cilium.k8s.policy.serviceaccount: app}}
    egress:
    - toEntities: [all]
      toPorts: [{ports: [{port: "53", protocol: ANY}], rules: {dns: [{matchPattern: "*.example.*"}]}}]
    - toFQDNs: [{matchPattern: "*.example.com"}]
      toPorts: [{ports: [{port: "443", protocol: UDP}]}]
    - toServices: [{k8sService: {serviceName: db, namespace: shop}}]

/apis/cilium.io/v2/ciliumclusterwidenetworkpolicies:
- metadata: {name: office}
  spec:
    endpointSelector: {}
    ingress: [{fromCIDRSet: [{cidrGroupRef: office}]}, {icmps: [{fields: [{type: 8}]}]}]
    ingressDeny: [{fromEntities: [world], toPorts: [{ports: [{port: "22", protocol: TCP}]}]}]
- metadata: {name: gateways}
  spec:
    nodeSelector: {matchLabels: {gateway: "true"}}
    ingress: [{fromCIDR: [198.51.100.0/24], toPorts: [{ports: [{port: "9100", protocol: TCP}]}]}]

/apis/cilium.io/v2/ciliumegressgatewaypolicies:
- metadata: {name: partner}
  spec:
    selectors: [{podSelector: {matchLabels: {app: app}}}]
    destinationCIDRs: [198.18.0.0/24]
    egressGateway: {nodeSelector: {matchLabels: {gateway: "true"}}, egressIP: 192.0.2.9}

/apis/cilium.io/v2/ciliumcidrgroups:
- metadata: {name: office, labels: {site: east}}
  spec: {externalCIDRs: [198.51.100.0/24]}

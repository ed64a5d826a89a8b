# BGP objects that translate completely. `./dev test chart` pastes their values into the chart.
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {name: public, labels: {routed: "yes"}}
spec: {addresses: [198.51.100.16/28]}
---
apiVersion: metallb.io/v1beta2
kind: BGPPeer
metadata: {name: tor}
spec:
  myASN: 4200000001
  peerASN: 65000
  peerAddress: 192.0.2.254
  sourceAddress: 192.0.2.11
  routerID: 192.0.2.11
  holdTime: 1m30s
  keepaliveTime: 0s
  password: correct-horse
  bfdProfile: fast
  disableMP: false
  nodeSelectors:
    - {matchLabels: {rack: a}, matchExpressions: [{key: spot, operator: DoesNotExist}]}
---
apiVersion: metallb.io/v1beta1
kind: BFDProfile
metadata: {name: fast}
spec: {receiveInterval: 100, transmitInterval: 200, detectMultiplier: 4, passiveMode: true, minimumTtl: 254}
---
apiVersion: metallb.io/v1beta1
kind: Community
metadata: {name: names}
spec: {communities: [{name: internal, value: "65000:1"}]}
---
apiVersion: metallb.io/v1beta1
kind: BGPAdvertisement
metadata: {name: routed}
spec:
  ipAddressPoolSelectors: [{matchLabels: {routed: "yes"}}]
  communities: [internal]
  aggregationLength: 28
  aggregationLengthV6: 64
---
apiVersion: cilium.io/v2
kind: CiliumBGPClusterConfig
metadata: {name: all}
spec:
  nodeSelector: {matchLabels: {kubernetes.io/os: linux}}
  bgpInstances:
    - name: main
      localASN: 65001
      peers: [{name: tor, peerASN: 65002, peerAddress: "2001:db8::1", peerConfigRef: {name: far}}]
---
apiVersion: cilium.io/v2
kind: CiliumBGPPeerConfig
metadata: {name: far}
spec:
  transport: {peerPort: 1790}
  timers: {holdTimeSeconds: 9, keepAliveTimeSeconds: 3}
  ebgpMultihop: 4
  authSecretRef: far
  gracefulRestart: {enabled: true, restartTimeSeconds: 15}
  families: [{afi: ipv6, safi: unicast, advertisements: {matchLabels: {advertise: bgp}}}]
---
apiVersion: cilium.io/v2
kind: CiliumBGPAdvertisement
metadata: {name: both, labels: {advertise: bgp}}
spec:
  advertisements:
    - advertisementType: PodCIDR
      attributes: {communities: {wellKnown: [no-export], large: ["1:2:3"]}, localPreference: 50}
    - advertisementType: Service
      service: {addresses: [LoadBalancerIP]}
      selector: {matchExpressions: [{key: tier, operator: NotIn, values: [a, b]}]}

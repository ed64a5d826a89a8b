apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {name: lan, namespace: metallb-system, annotations: {test/expect: differs no equal pool}}
spec:
  addresses:
    - 192.0.2.100-192.0.2.120
---
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {name: spare, namespace: metallb-system, annotations: {test/expect: differs avoidBuggyIPs}}
spec:
  addresses: [192.0.2.130/28]
  autoAssign: false
  avoidBuggyIPs: true
  serviceAllocation: {namespaces: [shop], serviceSelectors: [{matchLabels: {example.org/tier: web}}]}
---
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {name: overlap, namespace: metallb-system, annotations: {test/expect: refused overlaps}}
spec: {addresses: [192.0.2.110/32]}
---
apiVersion: metallb.io/v1beta1
kind: L2Advertisement
metadata: {name: all, namespace: metallb-system, annotations: {test/expect: works}}
---
apiVersion: metallb.io/v1beta2
kind: BGPPeer
metadata: {name: router, namespace: metallb-system, annotations: {test/expect: differs no equal entry}}
spec: {myASN: 65001, peerASN: 65000, peerAddress: 192.0.2.254}
---
apiVersion: crd.projectcalico.org/v1
kind: FelixConfiguration
metadata: {name: default, annotations: {test/expect: refused not encrypted}}
spec: {wireguardEnabled: true}
---
apiVersion: cilium.io/v2
kind: CiliumFutureKind
metadata: {name: new, annotations: {test/expect: refused does not read}}
---
apiVersion: cilium.io/v2
kind: CiliumIdentity
metadata: {name: "1234"}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, namespace: shop}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: cilium-config, annotations: {test/expect: refused pods without a policy}}
data: {enable-policy: always}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: kube-flannel-cfg, annotations: {test/expect: refused host-gw}}
data:
  net-conf.json: '{"Network": "10.244.0.0/16", "Backend": {"Type": "host-gw"}}'
---
apiVersion: v1
kind: ConfigMap
metadata: {name: ingress-nginx-controller, annotations: {test/expect: refused restrict access}}
data: {whitelist-source-range: 10.0.0.0/8, use-gzip: "true"}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: coredns, annotations: {test/expect: works}}
data:
  Corefile: |
    .:53 {
        errors
        health {
           lameduck 5s
        }
        kubernetes cluster.local in-addr.arpa ip6.arpa {
           pods insecure
        }
        # rewrite name a.example b.example
        forward . /etc/resolv.conf
        cache 30
    }
---
apiVersion: v1
kind: ConfigMap
metadata: {name: coredns-custom, annotations: {test/expect: refused rewrite name}}
data:
  names.override: rewrite name a.example b.example
  corp.server: "corp.example:53 { forward . 192.0.2.53 }"

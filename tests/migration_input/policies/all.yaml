apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: db
  namespace: shop
  annotations:
    test/expect: works
spec:
  podSelector:
    matchLabels:
      app: db
---
apiVersion: crd.projectcalico.org/v1
kind: NetworkPolicy
metadata: {name: db, namespace: shop, annotations: {test/expect: refused is not enforced}}
spec: {selector: app == 'db', types: [Ingress]}
---
apiVersion: crd.projectcalico.org/v1
kind: GlobalNetworkPolicy
metadata: {name: deny, annotations: {test/expect: refused is not enforced}}
spec: {selector: all()}
---
apiVersion: crd.projectcalico.org/v1
kind: StagedNetworkPolicy
metadata: {name: trial, namespace: shop, annotations: {test/expect: differs viaduct/audit}}
spec: {selector: all()}
---
apiVersion: crd.projectcalico.org/v1
kind: HostEndpoint
metadata: {name: a-eth0, annotations: {test/expect: refused no policy protects}}
spec: {node: a}
---
apiVersion: cilium.io/v2
kind: CiliumClusterwideNetworkPolicy
metadata: {name: deny, annotations: {test/expect: refused is not enforced}}
spec: {endpointSelector: {}}
---
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: names, annotations: {test/expect: works}}
spec: {endpointSelector: {}, egress: [{toFQDNs: [{matchName: example.com}]}]}
---
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: public, annotations: {test/expect: works}}
spec: {endpointSelector: {}, ingress: [{fromEntities: [world]}]}
---
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: proxied, annotations: {test/expect: differs proxy}}
spec: {endpointSelector: {}, ingress: [{fromEntities: [ingress]}]}
---
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: no-rules, annotations: {test/expect: differs without rules}}
spec: {endpointSelector: {}, enableDefaultDeny: {ingress: true}}
---
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: mutual, annotations: {test/expect: refused mutual authentication}}
spec: {endpointSelector: {}, ingress: [{authentication: {mode: required}}]}
---
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: typo, annotations: {test/expect: refused unknown field}}
spec: {endpointSelector: {}, egres: []}
---
apiVersion: crd.antrea.io/v1beta1
kind: ClusterNetworkPolicy
metadata: {name: deny, annotations: {test/expect: refused is not enforced}}
spec: {priority: 1}
---
apiVersion: policy.networking.k8s.io/v1alpha1
kind: AdminNetworkPolicy
metadata: {name: deny, annotations: {test/expect: refused is not enforced}}
spec: {priority: 1, subject: {namespaces: {}}}
---
apiVersion: gateway.envoyproxy.io/v1alpha1
kind: SecurityPolicy
metadata: {name: login, namespace: shop, annotations: {test/expect: refused is not enforced}}
spec: {targetRefs: [{group: gateway.networking.k8s.io, kind: HTTPRoute, name: web}]}

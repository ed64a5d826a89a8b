# The objects of the running topology, apart from its Nodes and Pods.
apiVersion: v1
kind: Service
metadata: {name: front, namespace: shop}
spec:
  type: LoadBalancer
  clusterIPs: [10.96.0.20]
  selector: {app: far}
  ports: [{port: 80, targetPort: 8080, nodePort: 30020}]
---
apiVersion: v1
kind: Service
metadata: {name: picky, namespace: shop}
spec:
  type: LoadBalancer
  clusterIPs: [10.96.0.21]
  selector: {app: db}
  ports: [{port: 80, targetPort: 8080, nodePort: 30021}]
  sessionAffinity: ClientIP
  externalTrafficPolicy: Local
  loadBalancerSourceRanges: [192.0.2.0/24]
---
apiVersion: v1
kind: Service
metadata: {name: back, namespace: shop}
spec:
  type: NodePort
  clusterIPs: [10.96.0.22]
  selector: {app: far}
  ports: [{port: 80, targetPort: 8080, nodePort: 30022}]
  externalTrafficPolicy: Local
---
apiVersion: v1
kind: Service
metadata: {name: own, namespace: shop}
spec:
  clusterIPs: [10.96.0.23]
  selector: {app: web}
  ports: [{port: 80, targetPort: 8080}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: db, namespace: shop}
spec:
  podSelector: {matchLabels: {app: db}}
  ingress: [{from: [{podSelector: {matchLabels: {app: web}}}], ports: [{port: 8080}]}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: audit, namespace: shop, annotations: {viaduct/audit: "true"}}
spec:
  podSelector: {matchLabels: {app: web}}
---
apiVersion: policy.networking.k8s.io/v1beta1
kind: ClusterNetworkPolicy
metadata: {name: admin}
spec:
  tier: Admin
  priority: 1
  subject: {pods: {namespaceSelector: {}, podSelector: {matchLabels: {app: db}}}}
  ingress:
  - name: port-22
    action: Deny
    from: [{namespaces: {}}]
    protocols: [{tcp: {destinationPort: {number: 22}}}]
---
apiVersion: policy.networking.k8s.io/v1beta1
kind: ClusterNetworkPolicy
metadata: {name: baseline}
spec:
  tier: Baseline
  priority: 1
  subject: {pods: {namespaceSelector: {}, podSelector: {matchLabels: {app: db}}}}
  egress: [{name: all, action: Accept, to: [{namespaces: {}}]}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: GatewayClass
metadata: {name: ours}
spec: {controllerName: viaduct/gateway}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: edge, namespace: shop}
spec:
  gatewayClassName: ours
  listeners: [{name: http, protocol: HTTP, port: 80}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: shop, namespace: shop}
spec:
  parentRefs: [{name: edge}]
  hostnames: [shop.example]
  rules: [{backendRefs: [{name: front, port: 80}]}]
---
# Names a missing Service, so that the ingress reports a problem.
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: broken, namespace: shop}
spec:
  parentRefs: [{name: edge}]
  hostnames: [broken.example]
  rules: [{backendRefs: [{name: missing, port: 80}]}]
---
# No node announces this IP, whichever wins the elections.
apiVersion: v1
kind: Service
metadata: {name: withheld, namespace: shop}
spec: {type: LoadBalancer, externalTrafficPolicy: Local, clusterIPs: [10.96.0.99], ports: [{port: 80}]}

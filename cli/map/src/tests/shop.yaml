# Policies for the namespace shop, by `kubectl viaduct policy generate`.
# The data covers 2027-01-13 00:26 to 2027-01-15 08:00 UTC, on 2 nodes.
# They are in audit mode, and deny nothing. To enforce them, add --enforce.
# WARNING: These connections get no rule, because a NetworkPolicy can name only TCP, UDP and SCTP:
#   shop/web -> data/db icmp
# WARNING: These connections get no rule, because the server's pod is unknown:
#   shop/canary -> 10.244.7.7 80/tcp
# WARNING: These connections get no rule, because they had no reply, and may be port scans or late responses:
#   203.0.113.9 -> shop/web 161/udp
# WARNING: These connections get no rule, because they were denied:
#   shop/web -> data/db 22/tcp
# WARNING: These connections get no rule, because they were not seen, although a Service may balance to them:
#   nodes -> shop/canary 8080/tcp
# WARNING: These flows had no reply, and count as one-way UDP, like syslog:
#   shop/web -> data/db 8125/udp
# WARNING: These ports admit all external clients, because their Service would SNAT them:
#   nodes -> shop/web 8080/tcp
# WARNING: These workloads have no stable label, so new pods may match their rules:
#   shop/report
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: generated-default-deny
  namespace: shop
  labels: {viaduct/generated-for: shop}
  annotations: {viaduct/audit: "true"}
spec:
  podSelector: {}
  policyTypes: [Ingress, Egress]
  egress:
    - to:
        - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: kube-system}}
          podSelector: {matchLabels: {k8s-app: kube-dns}}
      ports: [{port: 53}, {port: 53, protocol: UDP}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: generated-canary
  namespace: shop
  labels: {viaduct/generated-for: shop}
  annotations: {viaduct/audit: "true"}
spec:
  podSelector: {matchLabels: {app: web, track: "on"}}
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - ipBlock: {cidr: "192.0.2.2/31"}  # nodes
      ports: [{port: 9443}]
  egress:
    - to:
        - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: data}}
          podSelector: {matchLabels: {app: db}}
      ports: [{port: 8080}]
    - to:
        - podSelector: {matchLabels: {app: web}, matchExpressions: [{key: track, operator: DoesNotExist}]}
      ports: [{port: 9000}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: generated-report
  namespace: shop
  labels: {viaduct/generated-for: shop}
  annotations: {viaduct/audit: "true"}
spec:
  podSelector: {matchExpressions: [{key: job-name, operator: Exists}]}
  policyTypes: [Ingress, Egress]
  egress:
    - to:
        - ipBlock: {cidr: "192.0.2.2/32"}  # kube-apiserver
        - ipBlock: {cidr: "192.0.2.9/32"}  # kube-apiserver
      ports: [{port: 6443}]
    - to:
        - podSelector: {matchLabels: {app: web}, matchExpressions: [{key: track, operator: DoesNotExist}]}
      ports: [{port: 9000}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: generated-web
  namespace: shop
  labels: {viaduct/generated-for: shop}
  annotations: {viaduct/audit: "true"}
spec:
  podSelector: {matchLabels: {app: web}, matchExpressions: [{key: track, operator: DoesNotExist}]}
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - ipBlock: {cidr: "0.0.0.0/0", except: ["10.244.0.0/16"]}  # external clients
      ports: [{port: 8080}]
    - from:
        - podSelector: {matchExpressions: [{key: job-name, operator: Exists}]}
        - podSelector: {matchLabels: {app: web, track: "on"}}
      ports: [{port: 9000}]
  egress:
    - to:
        - ipBlock: {cidr: "2001:db8::1/128"}  # pay.example.com
      ports: [{port: 443}]
    - to:
        - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: data}}
          podSelector: {matchLabels: {app: db}}
      ports: [{port: 5432}, {port: 8125, protocol: UDP}]

# The GatewayClass of viaduct-ingress. Install the Gateway API CRDs first: docs/ingress.md.
apiVersion: gateway.networking.k8s.io/v1
kind: GatewayClass
metadata:
  name: viaduct
spec:
  controllerName: viaduct/gateway
---
# Each Gateway has a Service in this namespace, and the ingress may write Services only here. A
# compromised ingress pod can still intercept traffic to any address outside the cluster with a
# Service's externalIPs (CVE-2020-8554). The admission plugin DenyServiceExternalIPs prevents that.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: viaduct-ingress
  namespace: viaduct
rules:
  - apiGroups: [""]
    resources: [services]
    verbs: [get, create, patch, delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: viaduct-ingress
  namespace: viaduct
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: viaduct-ingress
subjects:
  - kind: ServiceAccount
    name: viaduct-ingress
    namespace: viaduct

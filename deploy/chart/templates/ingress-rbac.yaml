{{- if .Values.ingress.enabled }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: viaduct-ingress
  namespace: viaduct
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: viaduct-ingress
rules:
  - apiGroups: [""]
    resources: [nodes, pods, namespaces, services]
    verbs: [list, watch]
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list, watch]
  - apiGroups: [networking.k8s.io]
    resources: [ingresses, ingressclasses]
    verbs: [get, list, watch]
  - apiGroups: [networking.k8s.io]
    resources: [ingresses/status]
    verbs: [patch]
  # Records the owners of hosts while the proxy has no load-balancer address.
  - apiGroups: [networking.k8s.io]
    resources: [ingressclasses]
    resourceNames: [viaduct]
    verbs: [patch]
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [create, patch]
  {{- if .Values.gatewayAPI.enabled }}
  {{- $kinds := list "gatewayclasses" "gateways" "listenersets" "httproutes" "grpcroutes" "tlsroutes" "tcproutes" "udproutes" "backendtlspolicies" }}
  - apiGroups: [gateway.networking.k8s.io]
    resources: [{{ join ", " $kinds }}, referencegrants]
    verbs: [get, list, watch]
  - apiGroups: [gateway.networking.k8s.io]
    resources: [{{ join "/status, " $kinds }}/status]
    verbs: [patch]
  {{- else }}
  # These policies also protect the backends of Ingresses.
  - apiGroups: [gateway.networking.k8s.io]
    resources: [backendtlspolicies]
    verbs: [list, watch]
  {{- end }}
---
{{ include "viaduct.binding" (list "ClusterRole" "viaduct-ingress" "viaduct-ingress" "") }}
---
# RBAC cannot restrict access to Secrets by their type, only by their namespace.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: viaduct-ingress-certificates
rules:
  - apiGroups: [""]
    resources: [configmaps, secrets]
    verbs: [list, watch]
{{- range .Values.ingress.namespaces | default (list "") }}
---
{{ include "viaduct.binding" (list "ClusterRole" "viaduct-ingress-certificates" "viaduct-ingress" .) }}
{{- end }}
{{- end }}

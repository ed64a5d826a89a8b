{{- /* Generates the scrapers' token, unless the cluster has one. `lookup` finds nothing during `helm
template`, whose output must not hold a token. As a hook, the Secret belongs to no revision, so a
rollback does not take it from Prometheus. */}}
{{- if and .Values.metrics.enabled (lookup "v1" "Namespace" "" "kube-system") }}
{{- if not (lookup "v1" "Secret" "viaduct" "viaduct-metrics") }}
apiVersion: v1
kind: Secret
metadata:
  name: viaduct-metrics
  namespace: viaduct
  annotations:
    helm.sh/hook: post-install,post-upgrade
data:
  token: {{ randBytes 32 | sha256sum | b64enc }}
{{- end }}
{{- end }}

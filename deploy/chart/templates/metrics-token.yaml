{{- /* Generates the scrapers' token and the ports' certificate, unless the cluster has the Secret.
`lookup` finds nothing during `helm template`, whose output must not hold a token. As a hook, the
Secret belongs to no revision, so a rollback does not take it from Prometheus. */}}
{{- if and .Values.metrics.enabled (lookup "v1" "Namespace" "" "kube-system") }}
{{- if not (lookup "v1" "Secret" "viaduct" "viaduct-metrics") }}
{{- $certificate := genSelfSignedCert "viaduct-metrics" nil (list "viaduct-metrics") 36500 }}
apiVersion: v1
kind: Secret
metadata:
  name: viaduct-metrics
  namespace: viaduct
  annotations:
    helm.sh/hook: post-install,post-upgrade
data:
  token: {{ randBytes 32 | sha256sum | b64enc }}
  tls.crt: {{ $certificate.Cert | b64enc }}
  tls.key: {{ $certificate.Key | b64enc }}
{{- end }}
{{- end }}

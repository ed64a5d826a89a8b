{{- if (.Values.prometheusRule).enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: viaduct
  namespace: viaduct
  labels: {{ toJson (.Values.prometheusRule.labels | default dict) }}
spec:
  {{- .Files.Get "alerts.yaml" | nindent 2 }}
{{- end }}

{{- /* An existing CRD stays as it is. Its annotation keeps ours once it leaves the release. */}}
{{- $cilium := .Values.policies.cilium }}
{{- $enabled := dict
  "network-policies" $cilium
  "host-policies" $cilium
  "cidr-groups" $cilium
  "egress-policies" (.Values.egressGateway).enabled
}}
{{- range $file, $isOn := $enabled }}
{{- $text := $.Files.Get (printf "definitions/%s.yaml" $file) }}
{{- if $isOn }}
{{- if not (lookup "apiextensions.k8s.io/v1" "CustomResourceDefinition" "" (fromYaml $text).metadata.name) }}
---
{{ $text }}
{{- end }}
{{- end }}
{{- end }}

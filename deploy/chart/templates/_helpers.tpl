{{/* Renders the image fields of a container. */}}
{{- define "viaduct.image" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{- end }}

{{/* Renders the fields that the pod specs of both DaemonSets share. Takes `Values`, further node
labels as `selector`, and the DaemonSet's own values as `own`. */}}
{{- define "viaduct.podSpec" -}}
nodeSelector:
  {{- toYaml (merge (dict "kubernetes.io/os" "linux") .selector .Values.nodeSelector) | nindent 2 }}
{{- with .own.affinity }}
affinity:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Renders a pod's metadata. Takes the DaemonSet's own values, its name and the chart's annotations.
The chart's entries win. */}}
{{- define "viaduct.podMetadata" -}}
{{- $own := index . 0 -}}
labels:
  {{- toYaml (merge (dict "app.kubernetes.io/name" (index . 1)) ($own.podLabels | default dict)) | nindent 2 }}
annotations:
  {{- toYaml (merge (index . 2) ($own.podAnnotations | default dict)) | nindent 2 }}
{{- end }}

{{/* Renders a container's environment. Takes the DaemonSet's own values. */}}
{{- define "viaduct.env" -}}
- name: NODE_NAME
  valueFrom:
    fieldRef:
      fieldPath: spec.nodeName
{{- with .logLevel }}
# These libraries log each retry of a failure that `status` reports.
- name: RUST_LOG
  value: {{ . }},kube_client=off,kube_runtime=off,boringtun=off
{{- end }}
{{- with .extraEnv }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{/* Binds a role to a ServiceAccount. Takes the role's kind and name, the account, and the binding's
namespace, which is empty for a ClusterRoleBinding. */}}
{{- define "viaduct.binding" -}}
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ if not (index . 3) }}Cluster{{ end }}RoleBinding
metadata:
  name: {{ index . 1 }}
  {{- with index . 3 }}
  namespace: {{ quote . }}
  {{- end }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: {{ index . 0 }}
  name: {{ index . 1 }}
subjects:
  - kind: ServiceAccount
    name: {{ index . 2 }}
    namespace: viaduct
{{- end }}

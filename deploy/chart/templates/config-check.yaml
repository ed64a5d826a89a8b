{{- /* Has the new image check the new configuration before an upgrade changes any object. `lookup`
finds nothing during `helm template` and the first installation, which replace no agent. */}}
{{- if and (not .Values.prepareUninstall) (lookup "apps/v1" "DaemonSet" "viaduct" "viaduct") }}
apiVersion: v1
kind: Pod
metadata:
  name: viaduct-config-check
  namespace: viaduct
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
    viaduct/config: {{ include "viaduct.config" . | toJson }}
spec:
  {{- include "viaduct.podSpec" (dict "Values" .Values "selector" (dict) "own" .Values) | nindent 2 }}
  # An upgrade must work while the pod network does not.
  hostNetwork: true
  dnsPolicy: Default
  priorityClassName: system-node-critical
  # Unlike an agent, this pod must avoid unreachable nodes.
  tolerations:
    {{- range list "node-role.kubernetes.io/control-plane" "node.kubernetes.io/network-unavailable" "node.kubernetes.io/unschedulable" "node.kubernetes.io/not-ready" }}
    - {key: {{ . }}, operator: Exists, effect: NoSchedule}
    {{- end }}
    {{- range .Values.tolerations }}
    {{- if .key }}
    - {{ toJson . }}
    {{- end }}
    {{- end }}
  restartPolicy: Never
  automountServiceAccountToken: false
  containers:
    - name: check
      {{- include "viaduct.image" . | nindent 6 }}
      args: [check, --syntax-only, --config=/etc/viaduct/viaduct.toml]
      terminationMessagePolicy: FallbackToLogsOnError
      env:
        {{- include "viaduct.env" dict | nindent 8 }}
      securityContext:
        readOnlyRootFilesystem: true
        allowPrivilegeEscalation: false
        capabilities:
          drop: [ALL]
        seccompProfile:
          type: RuntimeDefault
      volumeMounts:
        - name: config
          mountPath: /etc/viaduct
  volumes:
    - name: config
      downwardAPI:
        items:
          - path: viaduct.toml
            fieldRef:
              fieldPath: metadata.annotations['viaduct/config']
{{- end }}

{{- $config := include "viaduct.config" . | trim }}
{{- $passwords := (include "viaduct.bgp" . | fromJson).secrets }}
{{- $kubelet := and .Values.services.enabled (not .Values.apiServers) -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: viaduct
  namespace: viaduct
data:
  viaduct.toml: |
    {{- $config | nindent 4 | replace "\n    \n" "\n\n" }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: viaduct
  namespace: viaduct
  labels:
    app.kubernetes.io/name: viaduct
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: viaduct
  updateStrategy:
    # Pod traffic continues while an agent restarts.
    rollingUpdate:
      maxUnavailable: 10%
  template:
    metadata:
      {{- $annotations := dict "checksum/config" (sha256sum $config) "kubectl.kubernetes.io/default-container" "viaduct" }}
      {{- include "viaduct.podMetadata" (list .Values "viaduct" $annotations) | nindent 6 }}
    spec:
      {{- $selector := ternary (dict "pod-network" "viaduct") (dict) .Values.flannelMigration.enabled }}
      {{- include "viaduct.podSpec" (dict "Values" .Values "selector" $selector "own" .Values) | nindent 6 }}
      hostNetwork: true
      dnsPolicy: Default
      priorityClassName: system-node-critical
      serviceAccountName: viaduct
      tolerations:
        {{- /* --reuse-values omits the defaults that an older chart lacks. */}}
        {{- ternary .Values.tolerations (list (dict "operator" "Exists")) (hasKey .Values "tolerations") | toYaml | nindent 8 }}
      terminationGracePeriodSeconds: 20
      {{- if .Values.mountBpffs }}
      initContainers:
        - name: mount-bpffs
          {{- include "viaduct.image" . | nindent 10 }}
          args: [mount-bpffs]
          securityContext:
            # Kubernetes requires this for Bidirectional mount propagation.
            privileged: true
            readOnlyRootFilesystem: true
          volumeMounts:
            - name: bpf
              mountPath: /sys/fs/bpf
              mountPropagation: Bidirectional
      {{- end }}
      containers:
        - name: viaduct
          {{- include "viaduct.image" . | nindent 10 }}
          args: [run, --config=/etc/viaduct/viaduct.toml, --install-cni]
          terminationMessagePolicy: FallbackToLogsOnError
          env:
            {{- include "viaduct.env" .Values | nindent 12 }}
            # One malloc arena for all threads saves memory in large clusters.
            - name: MALLOC_ARENA_MAX
              value: "1"
          # docs/security.md explains each privilege.
          securityContext:
            readOnlyRootFilesystem: true
            {{- if .Values.privileged }}
            privileged: true
            {{- else }}
            capabilities:
              drop: [ALL]
              add:
                - NET_ADMIN
                - NET_RAW
                - SYS_ADMIN
                - IPC_LOCK
                {{- if .Values.dns.enabled }}
                - NET_BIND_SERVICE
                {{- end }}
                - DAC_OVERRIDE
            seccompProfile:
              type: RuntimeDefault
            appArmorProfile:
              type: Unconfined
            seLinuxOptions:
              type: spc_t
            {{- end }}
          {{- if .Values.prepareUninstall }}
          lifecycle:
            preStop:
              exec:
                command: [viaduct, uninstall-cni]
          {{- end }}
          startupProbe:
            exec:
              command: [viaduct, status, --alive]
            periodSeconds: 2
            failureThreshold: 150
            timeoutSeconds: 30
          livenessProbe:
            exec:
              command: [viaduct, status, --alive]
            periodSeconds: 30
            timeoutSeconds: 30
          readinessProbe:
            exec:
              command: [viaduct, status]
            periodSeconds: 5
            timeoutSeconds: 30
          resources:
            {{- include "viaduct.resources" . | nindent 12 }}
          volumeMounts:
            - name: config
              mountPath: /etc/viaduct
            - name: metrics
              mountPath: /etc/viaduct-metrics
              readOnly: true
            {{- if .Values.gossip.enabled }}
            - name: gossip
              mountPath: /etc/viaduct-gossip
              readOnly: true
            {{- end }}
            {{- if $passwords }}
            - name: bgp
              mountPath: /etc/viaduct-bgp
              readOnly: true
            {{- end }}
            {{- if $kubelet }}
            - name: kubelet
              mountPath: /run/kubelet.conf
              readOnly: true
            {{- end }}
            - name: run
              mountPath: /run/viaduct
            - name: state
              mountPath: /var/lib/viaduct
            - name: bpf
              mountPath: /sys/fs/bpf
            - name: tun
              mountPath: /dev/net/tun
            # A container's own /proc/sys is read-only.
            - name: settings
              mountPath: /host/proc/sys/net
            - name: plugins
              mountPath: /opt/cni/bin
            - name: networks
              mountPath: /etc/cni/net.d
            # Socket load balancing attaches to the root cgroup.
            - name: groups
              mountPath: /run/cgroup
              readOnly: true
            - name: namespaces
              mountPath: /var/run/netns
              mountPropagation: HostToContainer
      volumes:
        - name: config
          configMap:
            name: viaduct
        # The token for which scrapers get the names of pods: docs/monitoring.md.
        - name: metrics
          secret:
            secretName: viaduct-metrics
            defaultMode: 0400
            optional: true
        {{- if .Values.gossip.enabled }}
        - name: gossip
          secret:
            secretName: {{ .Values.gossip.existingSecret | default "viaduct-gossip" | quote }}
            defaultMode: 0400
        {{- end }}
        {{- with $passwords }}
        - name: bgp
          projected:
            defaultMode: 0400
            sources:
              {{- range . }}
              # A missing Secret keeps its session down, but must not stop the agent.
              - secret:
                  name: {{ quote . }}
                  optional: true
                  items: [{key: password, path: {{ quote . }}}]
              {{- end }}
        {{- end }}
        {{- if $kubelet }}
        - name: kubelet
          hostPath:
            path: {{ quote .Values.kubeletKubeconfig }}
            type: File
        {{- end }}
        - name: run
          hostPath:
            path: /run/viaduct
            type: DirectoryOrCreate
        - name: state
          hostPath:
            path: /var/lib/viaduct
            type: DirectoryOrCreate
        - name: bpf
          hostPath:
            path: /sys/fs/bpf
        - name: tun
          hostPath:
            path: /dev/net/tun
            type: CharDevice
        - name: settings
          hostPath:
            path: /proc/sys/net
        - name: plugins
          hostPath:
            path: {{ quote .Values.cni.binDir }}
            type: DirectoryOrCreate
        - name: networks
          hostPath:
            path: {{ quote .Values.cni.confDir }}
            type: DirectoryOrCreate
        - name: groups
          hostPath:
            path: /sys/fs/cgroup
        - name: namespaces
          hostPath:
            path: /var/run/netns
            type: DirectoryOrCreate

{{- if and .Values.ingress.enabled (not .Values.prepareUninstall) }}
{{- /* The proxy is in the pod network. It uses the `kubernetes` Service, because `apiServers` may
name a port on the node's loopback interface. */}}
{{- $config := include "viaduct.config" (dict "Files" .Files "Values" (omit .Values "apiServers" "bgp")) | trim }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: viaduct-ingress
  namespace: viaduct
data:
  viaduct.toml: |
    {{- $config | nindent 4 | replace "\n    \n" "\n\n" }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: viaduct-ingress
  namespace: viaduct
  labels:
    app.kubernetes.io/name: viaduct-ingress
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: viaduct-ingress
  template:
    metadata:
      {{- $annotations := dict "checksum/config" (sha256sum $config) }}
      {{- include "viaduct.podMetadata" (list .Values.ingress "viaduct-ingress" $annotations) | nindent 6 }}
    spec:
      {{- include "viaduct.podSpec" (dict "Values" .Values "selector" (dict) "own" .Values.ingress) | nindent 6 }}
      {{- with .Values.ingress.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      serviceAccountName: viaduct-ingress
      # On SIGTERM the proxy keeps accepting for 3 seconds, then drains for up to 30.
      terminationGracePeriodSeconds: 40
      securityContext:
        runAsNonRoot: true
        runAsUser: 65534
        runAsGroup: 65534
        sysctls:
          # Lets the proxy bind its ports without a capability.
          - name: net.ipv4.ip_unprivileged_port_start
            value: "0"
      containers:
        - name: ingress
          {{- include "viaduct.image" . | nindent 10 }}
          args: [ingress, run, --config=/etc/viaduct/viaduct.toml]
          env:
            {{- include "viaduct.env" .Values.ingress | nindent 12 }}
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]
            seccompProfile:
              type: RuntimeDefault
          ports:
            - name: http
              containerPort: {{ dig "ingress" "http" 80 .Values.config }}
            - name: https
              containerPort: {{ dig "ingress" "https" 443 .Values.config }}
          # The proxy listens once it has listed the cluster's objects.
          readinessProbe:
            tcpSocket:
              port: http
            periodSeconds: 2
          livenessProbe:
            exec:
              command: [viaduct, ingress, routes, -o, json]
            periodSeconds: 30
            timeoutSeconds: 30
          resources:
            {{- toYaml .Values.ingress.resources | nindent 12 }}
          volumeMounts:
            - name: config
              mountPath: /etc/viaduct
            - name: metrics
              mountPath: /etc/viaduct-metrics
              readOnly: true
            - name: run
              mountPath: /run/viaduct
            - name: state
              mountPath: /var/lib/viaduct
      volumes:
        - name: config
          configMap:
            name: viaduct-ingress
        # The token for which scrapers get the names of Ingresses: docs/monitoring.md.
        - name: metrics
          secret:
            secretName: viaduct-metrics
            optional: true
        - name: run
          emptyDir: {}
        - name: state
          emptyDir: {}
---
# The status of every Ingress gets this Service's address.
apiVersion: v1
kind: Service
metadata:
  name: viaduct-ingress
  namespace: viaduct
  {{- with .Values.ingress.serviceAnnotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: LoadBalancer
  # Preserves the client address.
  externalTrafficPolicy: Local
  ipFamilyPolicy: PreferDualStack
  selector:
    app.kubernetes.io/name: viaduct-ingress
  ports:
    - name: http
      port: 80
      targetPort: http
    - name: https
      port: 443
      targetPort: https
---
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata:
  name: viaduct
spec:
  controller: viaduct/ingress
{{- end }}

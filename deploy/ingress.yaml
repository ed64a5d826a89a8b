# The proxy for Ingresses and Gateways, a separate process on each node: docs/ingress.md.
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
      labels:
        app.kubernetes.io/name: viaduct-ingress
    spec:
      nodeSelector:
        kubernetes.io/os: linux
      serviceAccountName: viaduct-ingress
      # On SIGTERM the proxy keeps accepting for 3 seconds, then drains for up to 30.
      terminationGracePeriodSeconds: 40
      securityContext:
        runAsNonRoot: true
        runAsUser: 65534
        runAsGroup: 65534
        sysctls:
          # Lets the unprivileged proxy bind ports 80 and 443.
          - name: net.ipv4.ip_unprivileged_port_start
            value: "0"
      containers:
        - name: ingress
          image: viaduct
          imagePullPolicy: IfNotPresent
          args: [ingress, run, --config=/etc/viaduct/viaduct.toml]
          env:
            - name: NODE_NAME
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]
            seccompProfile:
              type: RuntimeDefault
          ports:
            - name: http
              containerPort: 80
            - name: https
              containerPort: 443
          # The proxy starts listening once it has loaded the cluster's objects.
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
            requests:
              cpu: 100m
              memory: 64Mi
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
            name: viaduct-config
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
# All Ingresses share this Service's IP, which the proxy writes to their statuses.
apiVersion: v1
kind: Service
metadata:
  name: viaduct-ingress
  namespace: viaduct
spec:
  type: LoadBalancer
  # Preserves client IPs.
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
---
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
  # Gateway API objects, if the cluster has the CRDs.
  - apiGroups: [gateway.networking.k8s.io]
    resources: [gatewayclasses, gateways, listenersets, httproutes, grpcroutes, tlsroutes, tcproutes, udproutes, backendtlspolicies, referencegrants]
    verbs: [get, list, watch]
  - apiGroups: [gateway.networking.k8s.io]
    resources: [gatewayclasses/status, gateways/status, listenersets/status, httproutes/status, grpcroutes/status, tlsroutes/status, tcproutes/status, udproutes/status, backendtlspolicies/status]
    verbs: [patch]
  # Events on objects that have a problem.
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [create, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: viaduct-ingress
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: viaduct-ingress
subjects:
  - kind: ServiceAccount
    name: viaduct-ingress
    namespace: viaduct
---
# A separate role, so that ingress-namespaces.yaml can limit it to chosen namespaces.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: viaduct-ingress-certificates
rules:
  # CA certificates of backends (BackendTLSPolicy).
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [list, watch]
  # TLS certificates, CAs for client certificates, and htpasswd files.
  - apiGroups: [""]
    resources: [secrets]
    verbs: [list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: viaduct-ingress-certificates
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: viaduct-ingress-certificates
subjects:
  - kind: ServiceAccount
    name: viaduct-ingress
    namespace: viaduct

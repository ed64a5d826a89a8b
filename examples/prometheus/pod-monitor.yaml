# For the Prometheus Operator.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: {name: viaduct, namespace: viaduct}
spec:
  jobLabel: app.kubernetes.io/name
  selector: {matchLabels: {app.kubernetes.io/name: viaduct}}
  podMetricsEndpoints:
    - portNumber: 7951
      authorization: {credentials: {name: viaduct-metrics, key: token}}
      scheme: https
      tlsConfig: {ca: {secret: {name: viaduct-metrics, key: tls.crt}}, serverName: viaduct-metrics}
      relabelings: [{sourceLabels: [__meta_kubernetes_pod_node_name], targetLabel: instance}]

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
      relabelings: [{sourceLabels: [__meta_kubernetes_pod_node_name], targetLabel: instance}]

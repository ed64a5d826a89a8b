# A job for Prometheus' configuration file.
scrape_configs:
  - job_name: viaduct
    # A copy of the token in the Secret viaduct/viaduct-metrics.
    authorization: {credentials_file: /etc/prometheus/viaduct-metrics/token}
    kubernetes_sd_configs:
      - role: pod
        namespaces: {names: [viaduct]}
    relabel_configs:
      - source_labels: [__meta_kubernetes_pod_label_app_kubernetes_io_name]
        regex: viaduct
        action: keep
      - {source_labels: [__meta_kubernetes_pod_ip], replacement: "$1:7951", target_label: __address__}
      - {source_labels: [__meta_kubernetes_pod_node_name], target_label: instance}

# A job for Prometheus' configuration file.
scrape_configs:
  - job_name: viaduct
    scheme: https
    # Copies of the files in the Secret viaduct/viaduct-metrics.
    tls_config: {ca_file: /etc/prometheus/viaduct-metrics/tls.crt, server_name: viaduct-metrics}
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

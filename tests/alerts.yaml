# A case for each alert of deploy/monitoring/alerts.yaml: with these series it fires, and no other one does. `promtool test rules` reads this.
rule_files: [../deploy/monitoring/alerts.yaml]
evaluation_interval: 1m
tests:
  - name: ViaductDown
    interval: 1m
    input_series:
      - {series: 'up{job="viaduct", instance="a"}', values: '0+0x10'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: [{labels: '{alertname="ViaductDown"}', value: 1}]
  - name: ViaductNotReady
    interval: 1m
    input_series:
      - {series: 'viaduct_ready{instance="a"}', values: '0+0x10'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: [{labels: '{alertname="ViaductNotReady"}', value: 1}]
  - name: ViaductRestarts
    interval: 1m
    input_series:
      - {series: 'process_start_time_seconds{job="viaduct", instance="a"}', values: '1+1x6'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples: [{labels: '{alertname="ViaductRestarts"}', value: 1}]
  - name: ViaductProblem
    interval: 1m
    input_series:
      - {series: 'viaduct_problems{instance="a", subject="pod"}', values: '1+0x40'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples: [{labels: '{alertname="ViaductProblem"}', value: 1}]
  - name: ViaductWorkerSilent
    interval: 1m
    input_series:
      - {series: 'viaduct_worker_up{instance="a", worker="0"}', values: '0+0x5'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples: [{labels: '{alertname="ViaductWorkerSilent"}', value: 1}]
  - name: ViaductWorkerBusy
    interval: 1m
    input_series:
      - {series: 'viaduct_worker_cpu_seconds_total{instance="a", worker="0"}', values: '0+60x30'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples: [{labels: '{alertname="ViaductWorkerBusy"}', value: 1}]
  - name: ViaductWorkerStarved
    interval: 1m
    input_series:
      - {series: 'viaduct_worker_stalls_total{instance="a", worker="0"}', values: '0+1x20'}
      - {series: 'viaduct_worker_cpu_wait_seconds_total{instance="a", worker="1"}', values: '0+30x20'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 18m
        exp_samples: [{labels: '{alertname="ViaductWorkerStarved"}', value: 2}]
  - name: ViaductThrottled
    interval: 1m
    input_series:
      - {series: 'viaduct_cpu_throttled_periods_total{instance="a"}', values: '0+300x20'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 18m
        exp_samples: [{labels: '{alertname="ViaductThrottled"}', value: 1}]
  - name: ViaductOverload
    interval: 1m
    input_series:
      - {series: 'viaduct_dropped_packets_total{instance="a", by="worker", reason="tx-ring-full"}', values: '0+1200x20'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 18m
        exp_samples: [{labels: '{alertname="ViaductOverload"}', value: 1}]
  - name: ViaductForgedPackets
    interval: 1m
    input_series:
      - {series: 'viaduct_dropped_packets_total{instance="a", by="hook", reason="spoofed"}', values: '0+120x20'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 18m
        exp_samples: [{labels: '{alertname="ViaductForgedPackets"}', value: 1}]
  - name: ViaductRouteUnresolved
    interval: 1m
    input_series:
      - {series: 'viaduct_routes{instance="a", state="unresolved"}', values: '2+0x15'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples: [{labels: '{alertname="ViaductRouteUnresolved"}', value: 1}]
  - name: ViaductNodeSilent
    interval: 1m
    input_series:
      - {series: 'viaduct_peers{job="viaduct", instance="a", state="silent"}', values: '1+0x20'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 17m
        exp_samples: [{labels: '{alertname="ViaductNodeSilent"}', value: 1}]
  - name: ViaductClusterUnconfirmed
    interval: 1m
    input_series:
      - {series: 'viaduct_kubernetes_unconfirmed_seconds{instance="a"}', values: '400+60x2'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples: [{labels: '{alertname="ViaductClusterUnconfirmed"}', value: 1}]
  - name: ViaductNoAddresses
    interval: 1m
    input_series:
      - {series: 'viaduct_free_addresses{instance="a", prefix="10.244.1.0/24"}', values: '0+0x10'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples: [{labels: '{alertname="ViaductNoAddresses"}', value: 1}]
  - name: ViaductTableFull
    interval: 1m
    input_series:
      - {series: 'viaduct_table_full{instance="a", table="flow_table"}', values: '1+0x10'}
      - {series: 'viaduct_table_full{instance="a", table="conntrack"}', values: '0+0x10'}
      - {series: 'viaduct_table_top_client_entries{instance="a", table="flow_table", client="shop/web"}', values: '9+0x10'}
    alert_rule_test:
      - alertname: ViaductTableFull
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, table: flow_table}
            exp_annotations:
              summary: The table flow_table of a is full. shop/web has the most entries.
              description: "`viaduct status` shows the effect and the fix."
  - name: ViaductBgpSessionDown
    interval: 1m
    input_series:
      - {series: 'viaduct_bgp_session_up{instance="a", peer="tor"}', values: '0+0x10'}
      - {series: 'viaduct_bgp_session_up{instance="a", peer="core"}', values: '1+0x10'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples: [{labels: '{alertname="ViaductBgpSessionDown"}', value: 1}]
  - name: ViaductDnsFails
    interval: 1m
    input_series:
      - {series: 'viaduct_dns_questions_total{instance="a", outcome="upstream-failed"}', values: '0+60x20'}
      - {series: 'viaduct_dns_questions_total{instance="a", outcome="cluster"}', values: '0+60x20'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 17m
        exp_samples: [{labels: '{alertname="ViaductDnsFails"}', value: 1}]
  - name: ViaductFilesShort
    interval: 1m
    input_series:
      - {series: 'process_open_fds{job="viaduct", instance="a"}', values: '95+0x10'}
      - {series: 'process_max_fds{job="viaduct", instance="a"}', values: '100+0x10'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples: [{labels: '{alertname="ViaductFilesShort"}', value: 1}]
  - name: ViaductEgressGatewayMissing
    interval: 1m
    input_series:
      - {series: 'viaduct_egress_gateways{instance="a", served="nowhere"}', values: '1+0x10'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples: [{labels: '{alertname="ViaductEgressGatewayMissing"}', value: 1}]
  - name: ViaductEgressPortsExhausted
    interval: 1m
    input_series:
      - {series: 'viaduct_egress_exhausted_ports_total{instance="a"}', values: '0+5x10'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples: [{labels: '{alertname="ViaductEgressPortsExhausted"}', value: 1}]

# Alert rules for Prometheus, whose scrape job is called `viaduct`: docs/monitoring.md has both. Each expression is a comparison, so that a
# test can see whether there is anything to compare.
groups:
  - name: viaduct
    rules:
      - alert: ViaductDown
        expr: up{job="viaduct"} == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The agent on {{ $labels.instance }} is unreachable.
          description: >-
            The fast path and the kernel fallback keep forwarding with their last state, but the
            node applies no changes. `kubectl -n viaduct logs` shows the cause.
      - alert: ViaductNotReady
        expr: viaduct_ready == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The agent on {{ $labels.instance }} is not ready.
          description: The first line of `viaduct status` shows the reason.
      - alert: ViaductRestarts
        expr: changes(process_start_time_seconds{job="viaduct"}[1h]) > 3
        labels: {severity: warning}
        annotations:
          summary: The agent on {{ $labels.instance }} has started {{ $value }} times in an hour.
          description: The previous container's log (`kubectl logs --previous`) shows the cause.
      - alert: ViaductProblem
        expr: viaduct_problems > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has had a problem for half an hour: {{ $labels.subject }}."
          description: "`viaduct status` shows the problem and its fix."
      - alert: ViaductWorkerSilent
        expr: viaduct_worker_up == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Worker {{ $labels.worker }} of {{ $labels.instance }} is not responding.
          description: >-
            The kernel fallback forwards its packets.
            Restart the agent if the worker does not recover.
      - alert: ViaductWorkerBusy
        # Not for nodes with `polling = "busy"`, whose workers never rest.
        expr: rate(viaduct_worker_cpu_seconds_total[5m]) > 0.95
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Worker {{ $labels.worker }} of {{ $labels.instance }} uses over 95% of a CPU.
          description: Raise `workers.count` to spread the load over more CPUs.
      - alert: ViaductWorkerStarved
        expr: >-
          increase(viaduct_worker_stalls_total[10m]) > 3
          or rate(viaduct_worker_cpu_wait_seconds_total[10m]) > 0.2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Worker {{ $labels.worker }} of {{ $labels.instance }} waits for a CPU, or is throttled.
          description: Its packets are delayed, and each stall drops those in its queues. `viaduct status` shows the cause.
      - alert: ViaductThrottled
        expr: rate(viaduct_cpu_throttled_periods_total[5m]) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A CPU limit throttles the agent on {{ $labels.instance }}.
          description: Its workers pause with it. Remove the limit, and keep the CPU request.
      - alert: ViaductOverload
        expr: >-
          sum by (instance, by, reason) (rate(viaduct_dropped_packets_total{reason=~"exception-overload|handoff-full|no-frame|rx-dropped|rx-ring-full|trunk-full|tx-ring-full"}[5m]))
          > 10
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} drops {{ $value | humanize }} packets per second: {{ $labels.reason }}."
          description: The workers are overloaded. `viaduct drops` shows the affected pods.
      - alert: ViaductForgedPackets
        expr: >-
          sum by (instance, by, reason) (rate(viaduct_dropped_packets_total{reason=~"spoofed.*|tunnel-from-pod|unknown-vtep"}[5m]))
          > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} drops spoofed packets: {{ $labels.reason }}."
          description: A pod or node sends from an address that it does not own. `viaduct drops` shows the interface.
      - alert: ViaductRouteUnresolved
        expr: viaduct_routes{state="unresolved"} > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} unresolved routes to other nodes."
          description: "`viaduct routes` shows the reason."
      - alert: ViaductNodeSilent
        expr: max by (job) (viaduct_peers{state="silent"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} nodes do not respond to gossip."
          description: "`viaduct peers` lists them. Remove a decommissioned node with `viaduct forget NODE`."
      - alert: ViaductClusterUnconfirmed
        expr: viaduct_kubernetes_unconfirmed_seconds > 300
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has had no response from an API server for {{ $value | humanizeDuration }}."
          description: The agent continues with its cached state. `viaduct status` shows which server fails, and why.
      - alert: ViaductNoAddresses
        expr: viaduct_free_addresses < 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no free pod IP in {{ $labels.prefix }}."
          description: New pods cannot start on this node. Give the node a larger podCIDR, or fewer pods.
      - alert: ViaductTableFull
        expr: viaduct_table_full == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            The table {{ $labels.table }} of {{ $labels.instance }} is full.
            {{- range printf "viaduct_table_top_client_entries{instance=%q,table=%q}" $labels.instance $labels.table | query }}
            {{ .Labels.client }} has the most entries.{{ end }}
          description: "`viaduct status` shows the effect and the fix."
      - alert: ViaductBgpSessionDown
        expr: viaduct_bgp_session_up == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The BGP session of {{ $labels.instance }} with {{ $labels.peer }} is down.
          description: The router gets no routes from this node. `viaduct status` shows the last error.
      - alert: ViaductDnsFails
        expr: >-
          sum by (instance) (rate(viaduct_dns_questions_total{outcome=~"no-upstream|not-yet|too-many-questions|upstream-failed"}[5m]))
          / sum by (instance) (rate(viaduct_dns_questions_total[5m]))
          > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of DNS queries from pods on {{ $labels.instance }} fail."
          description: "`viaduct status` lists the upstream DNS servers."
      - alert: ViaductFilesShort
        expr: process_open_fds{job="viaduct"} / process_max_fds{job="viaduct"} > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The agent on {{ $labels.instance }} has few file descriptors left.
          description: New pods will use the kernel fallback. Raise the open file limit (RLIMIT_NOFILE).
      - alert: ViaductEgressGatewayMissing
        expr: viaduct_egress_gateways{served="nowhere"} > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} finds no node for {{ $value }} egress gateways."
          description: Their traffic is dropped. `viaduct status` names the policies.
      - alert: ViaductEgressPortsExhausted
        expr: rate(viaduct_egress_exhausted_ports_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: The egress gateway {{ $labels.instance }} runs out of source ports.
          description: New connections are dropped. Add an egressIP to the policy's egressGateways.

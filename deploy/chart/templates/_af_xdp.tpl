{{/* Adds the `afXdp` values to the configuration. Takes `Values` and `tables`. Defaults are omitted.
`afXdp` itself can be missing with --reuse-values. */}}
{{- define "viaduct.afXdp" -}}
{{- $afXdp := .Values.afXdp | default dict }}
{{- $table := dict }}
{{- if $afXdp.enabled }}
  {{- if eq (dig "ebpf" "fast_path" true .tables | toJson) "false" }}
    {{- fail "afXdp.enabled excludes config.ebpf.fast_path=false" }}
  {{- end }}
  {{- $_ := set $table "enabled" true }}
{{- end }}
{{- if gt (int $afXdp.podQueues) 1 }}{{ $_ := set $table "pod_queues" $afXdp.podQueues }}{{ end }}
{{- with $afXdp.annotationNamespaces }}{{ $_ := set $table "annotation_namespaces" . }}{{ end }}
{{- if $table }}{{ $_ := set .tables "af_xdp" (merge $table (.tables.af_xdp | default dict)) }}{{ end }}

{{- $workers := .tables.workers | default dict }}
{{- $count := int ($workers.count | default $afXdp.workers | default 1) }}
{{- $hasCount := gt (int $afXdp.workers) 1 }}
{{- if $hasCount }}
  {{- if ne $count (int $afXdp.workers) }}
    {{- fail "afXdp.workers and config.workers.count are the same setting, with different values; remove one" }}
  {{- end }}
  {{- $_ := set .tables "workers" (set $workers "count" $count) }}
{{- end }}
{{- if and (or $afXdp.enabled $hasCount) $workers.cpus (ne $count (len $workers.cpus)) }}
  {{- fail (printf "config.workers.cpus needs one CPU per worker, and afXdp.workers is %d" $count) }}
{{- end }}
{{- end }}

{{/* Renders the agent's resources. AF_XDP mode and memif raise each request that has its default
from values.yaml, unless it has a limit, which the result might exceed. */}}
{{- define "viaduct.resources" -}}
{{- $resources := .Values.resources }}
{{- $cpu := "100m" }}
{{- $memory := 300 }}
{{- if (.Values.afXdp).enabled }}
  {{- $workers := .Values.config.workers | default dict }}
  {{- $count := int ($workers.count | default .Values.afXdp.workers | default 1) }}
  {{- $pods := $workers.max_pods | default 110 }}
  {{- $queues := mul $pods (.Values.afXdp.podQueues | default 1) }}
  {{- /* 150 MiB, 45 per worker and 2.1 per pod queue, kernel memory included. */}}
  {{- $memory = add 150 (mul 45 $count) (div (mul 21 $queues) 10) | max 300 }}
  {{- /* kubeadm's control plane and CoreDNS leave 1150m of two CPUs, and the ingress takes 100m. */}}
  {{- $cpu = $count }}
{{- end }}
{{- if (.Values.memif).enabled }}
  {{- /* A shared page is charged to the cgroup that touches it first, which can be the agent's. */}}
  {{- $memory = add $memory (.Values.memif.memoryMB | default 256) }}
{{- end }}
{{- if ($resources).requests }}
  {{- $resources = deepCopy $resources }}
  {{- $needed := dict "cpu" $cpu "memory" (printf "%dMi" $memory) }}
  {{- range $name, $default := dict "cpu" "100m" "memory" "300Mi" }}
    {{- $limit := get ($resources.limits | default dict) $name }}
    {{- if and (eq (get $resources.requests $name | toString) $default) (not $limit) }}
      {{- $_ := set $resources.requests $name (get $needed $name) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- toYaml $resources }}
{{- end }}

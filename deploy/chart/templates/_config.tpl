{{/* Renders viaduct.toml from the values. */}}
{{- define "viaduct.config" -}}
{{- $values := .Values }}
{{- $network := dict "name" "default" "vni" 1 }}
{{- $tables := dict
  "kubernetes" (dict "services" $values.services.enabled "policies" $values.policies.enabled "flannel" $values.flannelMigration.enabled)
  "underlay" (dict "select" "node-ip")
  "kernel_fallback" (dict "masquerade" $values.masquerade.enabled)
}}
{{- with $values.clusterCIDRs }}{{ $_ := set $network "cluster_prefixes" . }}{{ end }}
{{- with $values.apiServers }}{{ $_ := set $tables.kubernetes "servers" . }}{{ end }}
{{- if $values.policies.cilium }}
  {{- if not $values.policies.enabled }}{{ fail "policies.cilium needs policies.enabled=true" }}{{ end }}
  {{- $_ := set $tables.kubernetes "cilium_policies" true }}
  {{- with $values.policies.ciliumClusterName }}{{ $_ := set $tables.kubernetes "cilium_cluster_name" . }}{{ end }}
{{- end }}
{{- if $values.policies.host }}
  {{- if not $values.policies.cilium }}{{ fail "policies.host needs policies.cilium=true" }}{{ end }}
  {{- $_ := set $tables.kubernetes "host_policies" true }}
  {{- with $values.policies.hostFailsafe }}{{ $_ := set $tables.kubernetes "host_failsafe" . }}{{ end }}
{{- end }}
{{- if ($values.egressGateway).enabled }}
  {{- if not $values.policies.enabled }}{{ fail "egressGateway.enabled needs policies.enabled=true" }}{{ end }}
  {{- $_ := set $tables.kubernetes "egress_gateways" true }}
{{- end }}
{{- with $values.policies.domains }}
  {{- $_ := set $tables "domains" (dict
    "min_ttl_s" .minTTLSeconds
    "max_per_pod" .maxPerPod
    "max_per_namespace" .maxPerNamespace
    "proxy_port" .proxyPort
    "dns_service" .dnsService
    "reject_code" .rejectCode
  ) }}
{{- end }}
{{- if $values.nativeRouting.enabled }}{{ $_ := set $tables.underlay "routing" "auto" }}{{ end }}
{{- if $values.encryption.enabled }}
  {{- if $values.nativeRouting.enabled }}{{ fail "encryption.enabled excludes nativeRouting.enabled" }}{{ end }}
  {{- $_ := set $tables "encryption" (dict "mode" $values.encryption.mode) }}
{{- end }}
{{- if ($values.memif).enabled }}
  {{- $namespaces := $values.memif.namespaces | default nil | required "memif.enabled needs at least one entry in memif.namespaces" }}
  {{- $_ := set $tables "memif" (dict "enabled" true "namespaces" $namespaces "memory_mb" $values.memif.memoryMB) }}
{{- end }}
{{- if $values.metrics.enabled }}{{ $_ := set $tables "metrics" dict }}{{ end }}
{{- if $values.dns.enabled }}{{ $_ := set $tables "dns" dict }}{{ end }}
{{- if $values.loadBalancer.enabled }}
  {{- $pools := $values.loadBalancer.pools | default nil | required "loadBalancer.enabled needs at least one entry in loadBalancer.pools" }}
  {{- $_ := set $tables "load_balancer" (dict "pools" $pools) }}
  {{- $onCordon := $values.loadBalancer.onCordon | default "move-bgp" }}
  {{- if ne $onCordon "move-bgp" }}{{ $_ := set $tables.load_balancer "on_cordon" $onCordon }}{{ end }}
{{- end }}
{{- with (include "viaduct.bgp" . | fromJson).table }}{{ $_ := set $tables "bgp" . }}{{ end }}
{{- if $values.ingress.enabled }}
  {{- $_ := set $tables "ingress" dict }}
  {{- if not $values.gatewayAPI.enabled }}{{ $_ := set $tables.ingress "gateway_api" false }}{{ end }}
  {{- with $values.ingress.namespaces }}{{ $_ := set $tables.ingress "namespaces" . }}{{ end }}
  {{- with $values.ingress.sharedHosts }}{{ $_ := set $tables.ingress "shared_hosts" . }}{{ end }}
  {{- with $values.ingress.authServices }}{{ $_ := set $tables.ingress "auth_services" . }}{{ end }}
  {{- with $values.ingress.compatibility }}{{ $_ := set $tables.ingress "compatibility" . }}{{ end }}
{{- end }}
{{- if $values.gossip.enabled }}
  {{- $_ := set $tables "gossip" (dict
    "cluster" "kubernetes"
    "trust" "ca"
    "key_file" "/etc/viaduct-gossip/cluster.key"
    "ca_key_file" "/etc/viaduct-gossip/authority.key"
  ) }}
{{- end }}

{{- /* A feature's switch also selects its RBAC rules and workloads, so `config` cannot replace it. */}}
{{- $switches := dict "encryption" "encryption" "metrics" "metrics" "dns" "dns" "load_balancer" "loadBalancer" "ingress" "ingress" "gossip" "gossip" "memif" "memif" }}
{{- $reserved := dict
  "af_xdp.enabled" "afXdp.enabled"
  "af_xdp.pod_queues" "afXdp.podQueues"
  "af_xdp.annotation_namespaces" "afXdp.annotationNamespaces"
  "memif.enabled" "memif.enabled"
  "memif.namespaces" "memif.namespaces"
  "memif.memory_mb" "memif.memoryMB"
  "kubernetes.services" "services.enabled"
  "kubernetes.policies" "policies.enabled"
  "kubernetes.cilium_policies" "policies.cilium"
  "kubernetes.cilium_cluster_name" "policies.ciliumClusterName"
  "kubernetes.host_policies" "policies.host"
  "kubernetes.host_failsafe" "policies.hostFailsafe"
  "kubernetes.egress_gateways" "egressGateway.enabled"
  "domains.min_ttl_s" "policies.domains.minTTLSeconds"
  "domains.max_per_pod" "policies.domains.maxPerPod"
  "domains.max_per_namespace" "policies.domains.maxPerNamespace"
  "domains.proxy_port" "policies.domains.proxyPort"
  "domains.dns_service" "policies.domains.dnsService"
  "domains.reject_code" "policies.domains.rejectCode"
  "kubernetes.flannel" "flannelMigration.enabled"
  "kubernetes.servers" "apiServers"
  "underlay.routing" "nativeRouting.enabled"
  "encryption.mode" "encryption.mode"
  "kernel_fallback.masquerade" "masquerade.enabled"
  "load_balancer.pools" "loadBalancer.pools"
  "load_balancer.on_cordon" "loadBalancer.onCordon"
  "bgp.peers" "bgp.peers"
  "bgp.advertisements" "bgp.advertisements"
  "ingress.namespaces" "ingress.namespaces"
  "ingress.shared_hosts" "ingress.sharedHosts"
  "ingress.auth_services" "ingress.authServices"
  "ingress.compatibility" "ingress.compatibility"
  "ingress.gateway_api" "gatewayAPI.enabled"
}}
{{- range $name, $table := omit $values.config "networks" }}
  {{- if not (hasKey $tables $name) }}
    {{- with get $switches $name }}{{ fail (printf "config.%s needs %s.enabled=true" $name .) }}{{ end }}
    {{- $_ := set $tables $name dict }}
  {{- end }}
  {{- range $key, $value := $table }}
    {{- $path := printf "%s.%s" $name $key }}
    {{- with get $reserved $path }}{{ fail (printf "set %s instead of config.%s" . $path) }}{{ end }}
    {{- $_ := set (get $tables $name) $key $value }}
  {{- end }}
{{- end }}
{{- include "viaduct.afXdp" (dict "Values" $values "tables" $tables) }}
{{- if $values.prepareUninstall }}{{ $_ := set $tables.kernel_fallback "on_exit" "remove" }}{{ end }}
{{- $networks := $values.config.networks | default (list dict) }}
{{- range $key, $value := first $networks }}{{ $_ := set $network $key $value }}{{ end }}

{{- range $name, $table := $tables }}
  {{- printf "[%s]\n%s\n" $name (include "viaduct.tomlKeys" $table) }}
{{- end }}
{{- range $values.sourceGrants }}
  {{- printf "[[source_grants]]\n%s\n" (include "viaduct.tomlKeys" .) }}
{{- end }}
{{- range prepend (rest $networks) $network }}
  {{- printf "[[networks]]\n%s\n" (include "viaduct.tomlKeys" .) }}
{{- end }}
{{- end }}

{{/* Renders the keys of a TOML table, one per line. */}}
{{- define "viaduct.tomlKeys" -}}
{{- range $key, $value := . }}
  {{- if not (kindIs "invalid" $value) }}
    {{- printf "%s = %s\n" $key (include "viaduct.tomlValue" $value) }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Renders a TOML value. Helm's toToml would write the integers of a values file as floats. */}}
{{- define "viaduct.tomlValue" -}}
{{- $items := list }}
{{- if kindIs "map" . }}
  {{- range $key, $value := . }}
    {{- $items = append $items (printf "%s = %s" (toJson $key) (include "viaduct.tomlValue" $value)) }}
  {{- end }}
  {{- printf "{%s}" (join ", " $items) }}
{{- else if kindIs "slice" . }}
  {{- range . }}{{ $items = append $items (include "viaduct.tomlValue" .) }}{{ end }}
  {{- printf "[%s]" (join ", " $items) }}
{{- else }}
  {{- toJson . }}
{{- end }}
{{- end }}

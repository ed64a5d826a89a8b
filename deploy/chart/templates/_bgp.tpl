{{/*
Returns, as JSON, the keys of [bgp] in `table` and the names of the password Secrets in `secrets`.
control/migrate/src/bgp/mod.rs has the same list of keys.
*/}}
{{- define "viaduct.bgp" -}}
{{- $keys := dict
  "myASN" "my_asn" "peerASN" "peer_asn" "peerAddress" "peer_address" "peerPort" "peer_port"
  "sourceAddress" "source_address" "routerID" "router_id" "holdTimeSeconds" "hold_time_s"
  "keepaliveTimeSeconds" "keepalive_time_s" "enableGracefulRestart" "graceful_restart"
  "restartTimeSeconds" "restart_time_s" "ebgpMultiHop" "ebgp_multihop" "nodeSelectors" "node_selectors"
  "podCIDRs" "pod_cidrs" "ipAddressPools" "ip_address_pools" "serviceSelectors" "service_selectors"
  "localPref" "local_pref" "aggregationLength" "aggregation_length" "aggregationLengthV6" "aggregation_length_v6"
  "bfdProfile" "bfd_profile" "receiveInterval" "receive_interval_ms" "transmitInterval" "transmit_interval_ms"
  "detectMultiplier" "detect_multiplier" "passiveMode" "passive_mode"
}}
{{- $bgp := .Values.bgp | default dict }}
{{- $peers := $bgp.peers | default list }}
{{- with omit $bgp "peers" "advertisements" "bfdProfiles" }}{{ $peers = prepend $peers . }}{{ end }}
{{- $profiles := list }}
{{- range $bgp.bfdProfiles }}{{ $profiles = append $profiles .name }}{{ end }}
{{- if and $profiles (not $peers) }}{{ fail "bgp.bfdProfiles needs a peer" }}{{ end }}
{{- range $peer := $peers }}
  {{- if and .bfdProfile (not (has .bfdProfile $profiles)) }}
    {{- fail (printf "bgp.bfdProfiles has no profile named %s" .bfdProfile) }}
  {{- end }}
  {{- range list "myASN" "peerAddress" "peerASN" }}
    {{- if not (get $peer .) }}{{ fail (printf "each BGP peer needs %s" .) }}{{ end }}
  {{- end }}
{{- end }}
{{- if and $bgp.advertisements (not $peers) }}{{ fail "bgp.advertisements needs a peer" }}{{ end }}
{{- range $bgp.advertisements | default (list dict) }}
  {{- if and $peers (not .podCIDRs) (not $.Values.loadBalancer.enabled) }}
    {{- fail "bgp needs loadBalancer.enabled=true, unless it advertises only podCIDRs" }}
  {{- end }}
{{- end }}
{{- $table := dict }}
{{- $secrets := list }}
{{- range $name, $entries := dict "peers" $peers "advertisements" $bgp.advertisements "bfd_profiles" $bgp.bfdProfiles }}
  {{- range $entries }}
    {{- $entry := dict }}
    {{- range $key, $value := omit . "passwordSecret" }}
      {{- $_ := set $entry (get $keys $key | default $key) $value }}
    {{- end }}
    {{- with .passwordSecret }}
      {{- $_ := set $entry "password_file" (printf "/etc/viaduct-bgp/%s" .) }}
      {{- $secrets = append $secrets . }}
    {{- end }}
    {{- $_ := set $table $name (append (get $table $name | default list) $entry) }}
  {{- end }}
{{- end }}
{{- toJson (dict "table" $table "secrets" (uniq $secrets)) }}
{{- end }}

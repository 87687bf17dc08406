{{- $policy := .Values.networkPolicy }}
{{- $hasProxy := and (eq .Values.component "node") (ne .Values.node.mode "hot-hot") }}

{{- /* The pods of each role, as a `from` list. */}}
{{- $pods := dict }}
{{- range list "node" "proxy" "worker" "orderer" "test" }}
{{- $labels := include "quorate.selector" (dict "root" $ "name" .) | fromYaml }}
{{- $pods = set $pods . (list (dict "podSelector" (dict "matchLabels" $labels))) }}
{{- end }}

{{- /* The rules of each role. */}}
{{- $rules := dict }}
{{- if $policy.enabled }}
  {{- $operations := dict "ports" (list (dict "port" 10006)) "from" (concat $policy.monitoring $pods.test) }}
  {{- /* A server may also connect to its own public address, or to another worker's. */}}
  {{- $peers := dict }}
  {{- with $policy.peers }}
    {{- $labels := include "quorate.selector" (dict "root" $) | fromYaml }}
    {{- $peers = dict "from" (append . (dict "podSelector" (dict "matchLabels" $labels))) }}
  {{- end }}

  {{- if eq .Values.component "node" }}
    {{- $frontend := list (merge (dict "ports" (list (dict "port" 10002))) $peers) }}
    {{- with $policy.clients }}
      {{- $frontend = append $frontend (dict "ports" (list (dict "port" 10003) (dict "port" 10004)) "from" .) }}
    {{- end }}
    {{- if $hasProxy }}
      {{- $ports := list (dict "port" 10002) (dict "port" 10003) (dict "port" 10004) (dict "port" 10006) }}
      {{- $rules = dict "proxy" $frontend "node" (list $operations (dict "ports" $ports "from" $pods.proxy)) }}
    {{- else }}
      {{- $forwarding := dict "ports" (list (dict "port" 10007)) "from" $pods.node }}
      {{- $rules = dict "node" (concat $frontend (list $operations $forwarding)) }}
    {{- end }}

  {{- else if eq .Values.component "notary-cluster" }}
    {{- /* A connection through a public address may arrive with the address of a machine. */}}
    {{- $cluster := eq .Values.service.type "ClusterIP" | ternary (dict "from" (concat $pods.worker $pods.orderer)) $peers }}
    {{- $rules = dict
      "worker" (list $operations (merge (dict "ports" (list (dict "port" 11002))) $peers))
      "orderer" (list $operations (merge (dict "ports" (list (dict "port" 7050))) $cluster)) }}

  {{- else }}
    {{- $rules = dict "network" (list $operations (merge (dict "ports" (list (dict "port" 10000))) $peers)) }}
  {{- end }}

{{- else if $hasProxy }}
  {{- /* The node trusts the PROXY header on its RPC and web ports, so only the proxies may reach them. */}}
  {{- $rules = dict "node" (list (dict "ports" (list (dict "port" 10006))) (dict "from" $pods.proxy)) }}
{{- end }}

{{- range $name, $list := $rules }}
{{- include "quorate.networkPolicy" (dict "root" $ "name" $name "rules" $list) }}
{{- end }}

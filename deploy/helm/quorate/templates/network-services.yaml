{{- if eq .Values.component "network-services" }}
{{- $fullname := include "quorate.fullname" . }}
{{- $config := include "quorate.config.network" . }}
{{- $ports := dict "network" 10000 }}

{{- include "quorate.workload" (dict "root" . "name" "network"
  "replicas" .Values.networkServices.replicas
  "args" (list "network" "serve")
  "config" $config
  "ports" $ports
  "liveness" "/healthz?exclude=database&exclude=map"
  "readiness" (dict "httpGet" (dict "port" "operations" "path" "/readyz"))
  "monitor" "network") }}

{{- include "quorate.migration" (dict "root" . "name" "migration"
  "args" (list "network" "migrate")
  "config" $config) }}

{{- include "quorate.service" (dict "root" . "name" "network" "public" true
  "objectName" $fullname
  "ports" $ports) }}
{{- end }}

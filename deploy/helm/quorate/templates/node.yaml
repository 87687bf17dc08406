{{- if eq .Values.component "node" }}
{{- $fullname := include "quorate.fullname" . }}
{{- $config := include "quorate.config.node" . }}
{{- $ports := dict "p2p" 10002 "rpc" 10003 "web" 10004 }}

{{- /*
Kubernetes uses a pod's readiness both to route traffic and to pace updates and evictions. A standby
must count for the latter but not the former. It therefore passes the readiness probe, and a proxy
routes the traffic.
*/}}
{{- $hasProxy := ne .Values.node.mode "hot-hot" }}

{{- include "quorate.workload" (dict "root" . "name" "node"
  "replicas" .Values.node.replicas
  "args" (list "node" "--log-to-console")
  "config" $config
  "ports" $ports
  "liveness" (include "quorate.nodeLiveness" .)
  "readiness" (dict "httpGet" (dict "port" "operations" "path" ($hasProxy | ternary "/readyz?standby=ok" "/readyz")))
  "storage" .Values.persistence.size
  "logs" .Values.persistence.logSize
  "monitor" "node") }}

{{- include "quorate.migration" (dict "root" . "name" "migration"
  "args" (list "database" "migrate")
  "config" $config) }}

{{- if $hasProxy }}
{{- include "quorate.workload" (dict "root" . "name" "proxy"
  "replicas" .Values.proxy.replicas
  "config" (include "quorate.config.proxy" .)
  "ports" $ports
  "liveness" "/healthz"
  "readiness" (dict "httpGet" (dict "port" "operations" "path" "/healthz"))) }}

{{- /* Unlike a pod's address, a Service's never changes, so no failover waits for a DNS cache. */}}
{{- range until (int .Values.node.replicas) }}
{{- include "quorate.service" (dict "root" $ "name" "node" "index" (add1 .)
  "objectName" (printf "%s-node-%d" $fullname (add1 .))
  "ports" (merge (dict "operations" 10006) $ports)) }}
{{- end }}
{{- end }}

{{- $frontend := $hasProxy | ternary "proxy" "node" }}
{{- include "quorate.service" (dict "root" . "name" $frontend "public" true
  "objectName" $fullname
  "ports" (dict "p2p" (splitList ":" .Values.node.p2pAddress | last))) }}
{{- include "quorate.service" (dict "root" . "name" $frontend
  "objectName" (printf "%s-rpc" $fullname)
  "ports" (omit $ports "p2p")) }}
{{- end }}

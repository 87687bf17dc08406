{{/* The configuration files. Each template takes the root context. */}}

{{- define "quorate.config.database" -}}
{{- $url := required "set database.url" .Values.database.url }}
{{- if regexMatch "(?i)password=|//[^/]*@" $url }}
{{- fail "database.url contains credentials; move them to the Secret that database.secret names" }}
{{- end }}
{{- if .Values.database.caSecret }}
{{- $url = printf "%s%ssslrootcert=/database/ca.crt" $url (contains "?" $url | ternary "&" "?") }}
{{- end -}}
dataSourceProperties.dataSource {
  url = {{ toRawJson $url }}
  user = ${DB_USER}
  password = ${DB_PASSWORD}
}
{{- end }}

{{/* It is empty if the operator does without a certificate, which the server then checks. */}}
{{- define "quorate.config.ssl" -}}
{{- if .Values.tls.secret -}}
ssl { certificatePath = /tls/tls.crt, keyPath = /tls/tls.key }
{{- else if not (contains "-without-tls" .Values.config) }}
{{- fail "set tls.secret" }}
{{- end }}
{{- end }}

{{- define "quorate.config.member" -}}
operations { address = "0.0.0.0:10006", token = ${OPERATIONS_TOKEN} }
{{- with .Values.network }}
{{- if eq (empty .url) (empty .configMap) }}
{{- fail "set exactly one of network.url and network.configMap" }}
{{- else if .url }}
networkServices { doormanURL = {{ toRawJson .url }}, networkMapURL = {{ toRawJson .url }} }
{{- else }}
networkParametersPath = additional-node-infos
{{- end }}
{{- end }}
{{- end }}

{{- define "quorate.config.node" -}}
myLegalName = {{ required "set node.legalName" .Values.node.legalName | toRawJson }}
p2pAddress = {{ required "set node.p2pAddress" .Values.node.p2pAddress | toRawJson }}
messagingServerAddress = "0.0.0.0:10002"
rpcSettings.address = "0.0.0.0:10003"
webAddress = "0.0.0.0:10004"
{{- with include "quorate.config.ssl" . }}
rpcSettings { useSsl = true, {{ . }} }
{{- end }}
{{- if ne .Values.node.mode "hot-hot" }}
# Pods have no fixed addresses. A NetworkPolicy admits only the proxies to these two ports.
rpcSettings.trustedProxies = {{ .Values.proxy.podNetworks | toRawJson }}
{{- end }}
highAvailability.mode = {{ .Values.node.mode }}
{{- if and .Values.networkPolicy.enabled (eq .Values.node.mode "hot-hot") }}
highAvailability.forwardingAddress = "0.0.0.0:10007"
{{- end }}
keyStorePassword = ${KEY_STORE_PASSWORD}
trustStorePassword = ${TRUST_STORE_PASSWORD}
{{ include "quorate.config.database" . }}
{{ include "quorate.config.member" . }}
{{ .Values.config }}
{{- end }}

{{- define "quorate.config.worker" -}}
{{- $size := .Values.notaryCluster.workerStorageSize }}
{{- $units := dict "M" 1000000 "G" 1000000000 "T" 1000000000000 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 }}
{{- $bytes := mul (regexFind "[0-9]+" $size | atoi) (get $units (regexFind "[A-Z]i?" $size)) -}}
include required("/generated/node.conf")
notary.maxDepositSize = {{ div (mul $bytes 3) 4 }}
{{ include "quorate.config.member" . }}
{{ .Values.config }}
{{- end }}

{{- define "quorate.config.network" -}}
address = "0.0.0.0:10000"
{{ include "quorate.config.ssl" . }}
operations { address = "0.0.0.0:10006", token = ${OPERATIONS_TOKEN} }
keyStorePassword = ${KEY_STORE_PASSWORD}
{{ include "quorate.config.database" . }}
{{ .Values.config }}
{{- end }}

{{- define "quorate.proxyBind" -}}
{{ printf ((first .).Values.proxy.ipv6 | ternary ":::%d v4v6" ":%d") (last .) }}
{{- end }}

{{/* deploy/haproxy/quorate.cfg explains the settings. */}}
{{- define "quorate.config.proxy" -}}
global
    maxconn 4096
    hard-stop-after 5s
    log stdout format raw daemon notice

defaults
    mode tcp
    log global
    timeout connect 2s
    timeout check 2s
    timeout client 1h
    timeout server 1h
    option tcpka
    retries 3
    option redispatch 1
    default-server inter 500ms fall 2 rise 1 on-marked-down shutdown-sessions

frontend operations
    bind {{ include "quorate.proxyBind" (list . 10006) }}
    mode http
    monitor-uri /healthz

backend instances
    option httpchk GET /readyz
    {{- range until (int .Values.node.replicas) }}
    server node{{ add1 . }} {{ include "quorate.fullname" $ }}-node-{{ add1 . }}:10006 check
    {{- end }}
{{ range $name, $port := dict "p2p" 10002 "rpc" 10003 "web" 10004 }}
listen {{ $name }}
    bind {{ include "quorate.proxyBind" (list $ $port) }}
    {{- range until (int $.Values.node.replicas) }}
    server node{{ add1 . }} {{ include "quorate.fullname" $ }}-node-{{ add1 . }}:{{ $port }} track instances/node{{ add1 . }}{{ if ne $name "p2p" }} send-proxy-v2{{ end }}
    {{- end }}
{{ end }}
{{- end }}

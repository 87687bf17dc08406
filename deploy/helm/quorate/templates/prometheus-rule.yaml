{{- if .Values.prometheusRule.enabled }}
{{- if not .Values.serviceMonitor.enabled }}
{{- fail "prometheusRule.enabled needs serviceMonitor.enabled, which sets the target labels" }}
{{- end }}
{{- /* Any node can be a notary or check one, so it needs the rules for notaries. */}}
{{- $files := get (dict
  "node" (list "common" "nodes" "members" "notaries")
  "notary-cluster" (list "common" "nodes" "members" "notaries" "orderers")
  "network-services" (list "common" "network-services")) .Values.component }}
{{- $fullname := include "quorate.fullname" . }}
{{- $jobs := printf "%s/%s-(node|worker-[0-9]+|orderer|network)" .Release.Namespace $fullname }}
{{- $book := trimSuffix "/" .Values.prometheusRule.bookUrl }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
{{ include "quorate.metadata" (dict "root" . "objectName" $fullname "labels" .Values.prometheusRule.labels) }}
spec:
  groups:
    {{- range $files }}
    {{- /* These are symbolic links to deploy/prometheus/rules. Packaging replaces them with copies. */}}
    {{- $path := printf "rules/%s.yaml" . }}
    {{- range required (printf "the chart's file %s has no rules" $path) ($.Files.Get $path | fromYaml).groups }}
    {{- range .rules }}
    {{- /* Otherwise every release would also raise the alerts of all other releases. */}}
    {{- $_ := set . "expr" (printf "(%s) and on (job) up{job=~%q}" (trim .expr) $jobs) }}
    {{- if $book }}
    {{- $_ = set .annotations "runbook_url" (printf "%s/%s" $book .annotations.runbook_url) }}
    {{- else }}
    {{- $_ = unset .annotations "runbook_url" }}
    {{- end }}
    {{- end }}
    {{- list . | toYaml | nindent 4 }}
    {{- end }}
    {{- end }}
{{- end }}

{{/* The Kubernetes objects of a role. _pod.tpl describes roles. */}}

{{/* A role may also have `objectName` and further `labels`. */}}
{{- define "quorate.metadata" -}}
metadata:
  name: {{ default (include "quorate.name" .) .objectName | quote }}
  namespace: {{ quote .root.Release.Namespace }}
  labels: {{- include "quorate.labels" (list . .labels) | nindent 4 }}
{{- end }}

{{/* The pods of a role, with their disruption budget and monitoring. */}}
{{- define "quorate.workload" }}
{{- $values := .root.Values }}
---
apiVersion: apps/v1
kind: {{ empty .storage | ternary "Deployment" "StatefulSet" }}
{{ include "quorate.metadata" . }}
spec:
  replicas: {{ .replicas }}
  minReadySeconds: {{ $values.minReadySeconds }}
  selector:
    matchLabels: {{- include "quorate.selector" . | nindent 6 }}
  {{- if .storage }}
  serviceName: {{ include "quorate.name" . }}
  ordinals: { start: 1 }
  # Orderers and workers become ready only together. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  volumeClaimTemplates:
    {{- $volumes := dict "data" .storage }}
    {{- with .logs }}
    {{- $volumes = set $volumes "logs" . }}
    {{- end }}
    {{- range $name, $size := $volumes }}
    - metadata: { name: {{ $name }} }
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: { storage: {{ $size }} }
    {{- end }}
  {{- else }}
  # The anti-affinity rule may leave no machine for an additional pod.
  strategy:
    rollingUpdate: { maxSurge: 0, maxUnavailable: 1 }
  {{- end }}
  template: {{- include (eq .name "proxy" | ternary "quorate.proxyPod" "quorate.pod") . | nindent 4 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
{{ include "quorate.metadata" . }}
spec:
  maxUnavailable: 1
  # Otherwise a database outage, which makes every pod unready, would block all drains.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{- include "quorate.selector" . | nindent 6 }}
{{- if .monitor }}
---
apiVersion: v1
kind: Service
{{ include "quorate.metadata" (dict "root" .root "name" .name "labels" (dict "quorate/metrics" "true")) }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "quorate.selector" . | nindent 4 }}
  ports:
    - { name: operations, port: 10006, targetPort: operations }
{{- if $values.serviceMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
{{ include "quorate.metadata" (dict "root" .root "name" .name "labels" $values.serviceMonitor.labels) }}
spec:
  selector:
    matchLabels: {{- include "quorate.selector" . | nindent 6 }}
      quorate/metrics: "true"
  endpoints:
    - port: operations
      interval: {{ $values.serviceMonitor.interval }}
      {{- if .config }}
      authorization:
        credentials: { name: {{ quote $values.operations.secret }}, key: token }
      {{- end }}
      relabelings:
        - { targetLabel: quorate, replacement: {{ .monitor }} }
        - { targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name] }
        # The alert rules expect one job per node. Each notary worker is a separate node.
        - targetLabel: job
          separator: /
          sourceLabels:
            - __meta_kubernetes_namespace
            - __meta_kubernetes_{{ eq .name "worker" | ternary "pod" "service" }}_name
{{- end }}
{{- end }}
{{- end }}

{{/*
The Service `objectName` for the pods of the role `name`, or of all roles. With `index`, it selects
only the pods with that number, whether or not they are ready. With `public`, other members use it.
*/}}
{{- define "quorate.service" }}
{{- $service := .root.Values.service }}
{{- $nodePort := 0 }}
{{- if and .public $service.nodePort }}
{{- if eq $service.type "ClusterIP" }}
{{- fail "service.nodePort needs service.type NodePort or LoadBalancer" }}
{{- end }}
{{- /* The Services of a notary cluster take consecutive ports. */}}
{{- $nodePort = add $service.nodePort (mul (sub (default 1 .index) 1) (len .ports)) }}
{{- end }}
---
apiVersion: v1
kind: Service
{{ include "quorate.metadata" . }}
  {{- if .public }}
  annotations: {{ toJson $service.annotations }}
  {{- end }}
spec:
  {{- if and .public (ne $service.type "ClusterIP") }}
  type: {{ $service.type }}
  {{- if eq $service.type "LoadBalancer" }}
  loadBalancerSourceRanges: {{ toJson $service.loadBalancerSourceRanges }}
  {{- end }}
  # Local preserves the clients' addresses, by which the servers limit requests. It cannot work for
  # a worker and an orderer, which share a Service but not a machine.
  externalTrafficPolicy: {{ empty .index | ternary "Local" "Cluster" }}
  {{- end }}
  selector: {{- include "quorate.selector" . | nindent 4 }}
  {{- with .index }}
    apps.kubernetes.io/pod-index: {{ quote . }}
  publishNotReadyAddresses: true
  {{- end }}
  ports:
    {{- range $name, $port := .ports }}
    - name: {{ $name }}
      port: {{ $port }}
      targetPort: {{ $name }}
      {{- if $nodePort }}
      nodePort: {{ $nodePort }}
      {{- $nodePort = add1 $nodePort }}
      {{- end }}
    {{- end }}
{{- end }}

{{- define "quorate.serviceAccount" }}
---
apiVersion: v1
kind: ServiceAccount
{{ include "quorate.metadata" (set . "objectName" (include "quorate.serviceAccountName" .)) }}
  annotations: {{ merge (dict) (default (dict) .hook) .root.Values.serviceAccount.annotations | toJson }}
automountServiceAccountToken: false
{{- end }}

{{/* The NetworkPolicy of the role `name`. Without `from`, one of the `rules` admits any source. */}}
{{- define "quorate.networkPolicy" }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
{{ include "quorate.metadata" . }}
spec:
  podSelector:
    matchLabels: {{- include "quorate.selector" . | nindent 6 }}
  ingress:
    {{- range .rules }}
    - {{ toJson . }}
    {{- end }}
{{- end }}

{{- define "quorate.migration" }}
{{- $migration := .root.Values.migration }}
{{- if $migration.enabled }}
{{- $pod := include "quorate.pod" . }}
{{- if and $migration.useHelmHooks .root.Values.serviceAccount.create }}
{{- include "quorate.serviceAccount" (dict "root" .root "name" .name "hook" (dict
  "helm.sh/hook" "pre-install,pre-upgrade"
  "helm.sh/hook-weight" "-1"
  "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded")) }}
{{- end }}
---
apiVersion: batch/v1
kind: Job
{{- if $migration.useHelmHooks }}
{{ include "quorate.metadata" . }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- else }}
{{- /* A Job's pod cannot be changed, so a different pod needs a new Job. */}}
{{ include "quorate.metadata" (set . "objectName" (printf "%s-%.8s" (include "quorate.name" .) (sha256sum $pod))) }}
{{- end }}
spec:
  backoffLimit: 3
  template: {{- $pod | nindent 4 }}
      restartPolicy: Never
{{- end }}
{{- end }}

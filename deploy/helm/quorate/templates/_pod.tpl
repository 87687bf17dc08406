{{/*
The parts of a pod. Each template takes a *role*, which is a dictionary that describes one group of
identical pods:

  root       the root context
  name       node, proxy, worker, orderer, network, migration, registration or test
  replicas   the number of pods
  args       the arguments of `quorate`
  config     the text of the configuration file
  ports      the container's ports by name, except for `operations`
  liveness   the path of the startup and liveness probes
  readiness  the handler of the readiness probe
  storage    the size of each pod's persistent volume, if it has one
  logs       the size of a second one for the logs, so that they cannot fill the first
  env        additional environment variables by name
  monitor    the Prometheus target label `quorate`, if the pods export metrics
  hook       the annotations that make a pod a Helm hook
*/}}

{{/* The prefix of all object names. It takes the root context. */}}
{{- define "quorate.fullname" -}}
{{- $name := default .Release.Name .Values.fullnameOverride }}
{{- if not (regexMatch "^[a-z][-a-z0-9]{0,39}$" $name) }}
{{- fail "the release name or fullnameOverride must start with a letter, and have at most 40 characters and no dots" }}
{{- end }}
{{- $name }}
{{- end }}

{{- define "quorate.name" -}}
{{ include "quorate.fullname" .root }}-{{ .name }}
{{- end }}

{{/* Selectors are immutable, so they contain neither commonLabels nor podLabels. */}}
{{- define "quorate.selector" -}}
app.kubernetes.io/name: {{ default "quorate" .root.Values.nameOverride | quote }}
app.kubernetes.io/instance: {{ quote .root.Release.Name }}
{{- with .name }}
app.kubernetes.io/component: {{ . }}
{{- end }}
{{- end }}

{{/* It takes a list of a role and further labels, which take precedence over commonLabels. */}}
{{- define "quorate.labels" -}}
{{- $role := first . }}
{{- $labels := mergeOverwrite (dict) $role.root.Values.commonLabels (default (dict) (last .)) }}
{{- range list "app.kubernetes.io/name" "app.kubernetes.io/instance" "app.kubernetes.io/component" }}
{{- if hasKey $labels . }}
{{- fail (printf "the label %s is reserved for the chart's selectors" .) }}
{{- end }}
{{- end }}
{{- include "quorate.selector" $role | fromYaml | merge $labels | toYaml }}
{{- end }}

{{- define "quorate.image" -}}
{{- $image := .root.Values.image -}}
image: "{{ required "set image.repository" $image.repository }}
{{- with $image.digest }}@{{ . }}{{ else }}:{{ default .root.Chart.AppVersion $image.tag }}{{ end }}"
imagePullPolicy: {{ $image.pullPolicy }}
{{- end }}

{{/*
The name of a role's ServiceAccount, or nothing for the namespace's default. A hook runs before Helm
creates the release's ServiceAccount, so the migration then has its own. So has the registration,
because no other pod may use its permissions.
*/}}
{{- define "quorate.serviceAccountName" -}}
{{- $values := .root.Values }}
{{- if eq (default "" .name) "registration" }}
{{- include "quorate.name" . }}
{{- else if $values.serviceAccount.create }}
{{- default (include "quorate.fullname" .root) $values.serviceAccount.name }}
{{- if and (eq (default "" .name) "migration") $values.migration.useHelmHooks }}-migration{{ end }}
{{- else }}
{{- $values.serviceAccount.name }}
{{- end }}
{{- end }}

{{/* `affinity`, with one more required anti-affinity term for antiAffinityTopologyKey. */}}
{{- define "quorate.affinity" -}}
{{- $affinity := deepCopy .root.Values.affinity }}
{{- with .root.Values.antiAffinityTopologyKey }}
{{- $selector := dict "matchLabels" (include "quorate.selector" $ | fromYaml) }}
{{- $rules := default (dict) $affinity.podAntiAffinity }}
{{- $key := "requiredDuringSchedulingIgnoredDuringExecution" }}
{{- $terms := append (default (list) (get $rules $key)) (dict "topologyKey" . "labelSelector" $selector) }}
{{- $affinity = set $affinity "podAntiAffinity" (set $rules $key $terms) }}
{{- end }}
{{- with $affinity }}{{ toYaml . }}{{ end }}
{{- end }}

{{/*
It takes a list of containers, and returns them as native sidecars. Unlike ordinary containers, they
start before the server, stop after it, and do not keep a Job from completing.
*/}}
{{- define "quorate.sidecars" -}}
{{- range . }}
    - {{ merge (dict "restartPolicy" "Always") . | toJson }}
{{- end }}
{{- end }}

{{/* A restart repairs none of these checks. */}}
{{- define "quorate.nodeLiveness" -}}
/healthz?exclude={{ list "audit-log" "lease" "quarantine" "database" "broker" "notary" "notary-database" "notary-log" "notary-kind" "network-map" "vault" "p2p-address" | join "&exclude=" }}
{{- end }}

{{/*
The start of a pod template, up to its first volume. The configuration file is an annotation, not a
ConfigMap: a change then replaces the pods, an old pod keeps its old file, and a hook can use it
before Helm has created anything else.
*/}}
{{- define "quorate.podHeader" -}}
{{- $values := .root.Values -}}
metadata:
  {{- if .hook }}
  name: {{ include "quorate.name" . }}
  namespace: {{ quote .root.Release.Namespace }}
  {{- end }}
  labels: {{- include "quorate.labels" (list . $values.podLabels) | nindent 4 }}
  annotations: {{- merge (dict "quorate/config" (default "" .config)) (default (dict) .hook) $values.podAnnotations | toYaml | nindent 4 }}
spec:
  {{- with include "quorate.serviceAccountName" . }}
  serviceAccountName: {{ quote . }}
  {{- end }}
  automountServiceAccountToken: false
  # Service links could start with QUORATE_ or ORDERER_, which override the configuration.
  enableServiceLinks: false
  terminationGracePeriodSeconds: 60
  securityContext: {{ toJson $values.podSecurityContext }}
  imagePullSecrets: {{ toJson $values.imagePullSecrets }}
  nodeSelector: {{ toJson $values.nodeSelector }}
  tolerations: {{ toJson $values.tolerations }}
  {{- with $values.priorityClassName }}
  priorityClassName: {{ quote . }}
  {{- end }}
  {{- with include "quorate.affinity" . }}
  affinity: {{- nindent 4 . }}
  {{- end }}
  {{- with $values.topologySpreadConstraints }}
  {{- $ownPods := dict "matchLabels" (include "quorate.selector" $ | fromYaml) }}
  topologySpreadConstraints:
    {{- range . }}
    - {{ hasKey . "labelSelector" | ternary . (set (deepCopy .) "labelSelector" $ownPods) | toJson }}
    {{- end }}
  {{- end }}
  volumes:
    - name: config
      downwardAPI:
        items:
          - path: config
            fieldRef: { fieldPath: "metadata.annotations['quorate/config']" }
{{- end }}

{{- define "quorate.containerSecurity" -}}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
{{- end }}

{{/* The settings of a container that runs only a short script. */}}
{{- define "quorate.toolContainer" -}}
{{ include "quorate.containerSecurity" . }}
resources:
  requests: { cpu: 10m, memory: 16Mi }
  limits: { cpu: 200m, memory: 64Mi }
terminationMessagePolicy: FallbackToLogsOnError
{{- end }}

{{/* Returns a non-empty text if the pods of a role need the packages in `apps`. */}}
{{- define "quorate.hasApps" -}}
{{- $values := .root.Values }}
{{- if $values.apps.images }}
{{- if eq $values.component "network-services" }}
{{- fail "apps needs component: node or notary-cluster" }}
{{- end }}
{{- if has .name (list "node" "worker" "migration") }}true{{ end }}
{{- end }}
{{- end }}

{{/* The init containers that copy the packages from their images into the volume `apps`. */}}
{{- define "quorate.appContainers" -}}
{{- range $index, $image := .root.Values.apps.images }}
    - name: apps-{{ $index }}
      image: {{ quote $image }}
      command: [sh, -ec, "cp -f /apps/*.qapp /cordapps/"]
      {{- include "quorate.toolContainer" $ | nindent 6 }}
      volumeMounts:
        - { name: apps, mountPath: /cordapps }
{{- end }}
{{- end }}

{{- define "quorate.portsAndProbes" -}}
ports:
  - { name: operations, containerPort: 10006 }
  {{- range $name, $port := .ports }}
  - { name: {{ $name }}, containerPort: {{ $port }} }
  {{- end }}
startupProbe:
  httpGet: { path: {{ quote .liveness }}, port: operations }
  periodSeconds: 2
  timeoutSeconds: 6
  failureThreshold: 300
# Excluded health checks still run, for up to 5 s.
livenessProbe:
  httpGet: { path: {{ quote .liveness }}, port: operations }
  periodSeconds: 10
  timeoutSeconds: 6
readinessProbe:
  {{- toYaml .readiness | nindent 2 }}
  periodSeconds: 2
  timeoutSeconds: 6
  failureThreshold: 2
# Services need a moment to stop sending new connections to this pod.
lifecycle:
  preStop:
    sleep: { seconds: 2 }
{{- end }}

{{/* What all containers that run Quorate have in common. It ends with the volume mounts. */}}
{{- define "quorate.container" -}}
{{- $values := .root.Values -}}
{{ include "quorate.image" . }}
workingDir: /node
resources: {{ toJson $values.resources }}
terminationMessagePolicy: FallbackToLogsOnError
{{ include "quorate.containerSecurity" . }}
env:
  - name: POD_NAME
    valueFrom: { fieldRef: { fieldPath: metadata.name } }
  {{- if eq .name "registration" }}
  {{- /* The configuration file refers to these, but a registration does not use them. */}}
  {{- range list "OPERATIONS_TOKEN" "DB_USER" "DB_PASSWORD" }}
  - { name: {{ . }}, value: this-is-not-used-by-the-registration }
  {{- end }}
  {{- else if .config }}
  - name: OPERATIONS_TOKEN
    valueFrom: { secretKeyRef: { name: {{ required "set operations.secret" $values.operations.secret | quote }}, key: token } }
  {{- end }}
  {{- if ne $values.component "notary-cluster" }}
  {{- $database := required "set database.secret" $values.database.secret }}
  {{- if eq .name "migration" }}
  {{- $database = default $database $values.migration.databaseSecret }}
  {{- end }}
  {{- $passwords := required "set keys.passwordSecret" $values.keys.passwordSecret }}
  {{- if ne .name "registration" }}
  - name: DB_USER
    valueFrom: { secretKeyRef: { name: {{ quote $database }}, key: username } }
  - name: DB_PASSWORD
    valueFrom: { secretKeyRef: { name: {{ quote $database }}, key: password } }
  {{- end }}
  - name: KEY_STORE_PASSWORD
    valueFrom: { secretKeyRef: { name: {{ quote $passwords }}, key: key-store-password } }
  {{- if eq $values.component "node" }}
  - name: TRUST_STORE_PASSWORD
    valueFrom: { secretKeyRef: { name: {{ quote $passwords }}, key: trust-store-password } }
  {{- end }}
  {{- end }}
  {{- range $name, $value := .env }}
  - { name: {{ $name }}, value: {{ quote $value }} }
  {{- end }}
  {{- range $values.env }}
  - {{ toJson . }}
  {{- end }}
volumeMounts:
  - { name: data, mountPath: /node }
  {{- if .logs }}
  - { name: logs, mountPath: /node/logs }
  {{- end }}
  {{- if include "quorate.hasApps" . }}
  - { name: apps, mountPath: /node/cordapps }
  {{- end }}
  - { name: tmp, mountPath: /tmp }
  {{- if .config }}
  - name: config
    mountPath: /node/{{ eq $values.component "network-services" | ternary "network" "node" }}.conf
    subPath: config
    readOnly: true
  {{- end }}
  {{- if has .name (list "node" "network") }}
  - { name: keys, mountPath: /node/certificates, readOnly: true }
  {{- if $values.tls.secret }}
  - { name: tls, mountPath: /tls, readOnly: true }
  {{- end }}
  {{- end }}
  {{- if $values.database.caSecret }}
  - { name: database, mountPath: /database, readOnly: true }
  {{- end }}
  {{- if and $values.network.configMap (has .name (list "node" "worker")) }}
  - { name: network, mountPath: /node/additional-node-infos, readOnly: true }
  {{- end }}
  {{- range $values.volumeMounts }}
  - {{ toJson . }}
  {{- end }}
{{- end }}

{{/* The volumes of every pod that has a `quorate.container`. */}}
{{- define "quorate.commonVolumes" -}}
{{- $values := .root.Values }}
    - { name: tmp, emptyDir: {} }
    {{- with $values.database.caSecret }}
    - name: database
      secret: { secretName: {{ quote . }}, items: [{ key: ca.crt, path: ca.crt }] }
    {{- end }}
    {{- if and $values.extraContainers (not .logs) }}
    {{- /* A sidecar that mounts this volume must be valid in every pod. */}}
    - { name: logs, emptyDir: {} }
    {{- end }}
    {{- range $values.volumes }}
    - {{ toJson . }}
    {{- end }}
{{- end }}

{{/* The template of a pod that runs a server or a migration. */}}
{{- define "quorate.pod" -}}
{{- $values := .root.Values }}
{{- $isNotary := eq $values.component "notary-cluster" }}
{{- $hasApps := include "quorate.hasApps" . }}
{{- include "quorate.podHeader" . }}
    {{- if .storage }}
    - name: stopped
      configMap: { name: {{ include "quorate.fullname" .root }}-stopped, optional: true }
    {{- else }}
    - { name: data, emptyDir: {} }
    {{- end }}
    {{- if $isNotary }}
    - { name: generated, emptyDir: { medium: Memory } }
    - name: archives
      secret:
        secretName: {{ required "set notaryCluster.secret" $values.notaryCluster.secret | quote }}
        defaultMode: 0440
        items:
          {{- range until (int .replicas) }}
          - { key: {{ $.name }}-{{ add1 . }}.tgz, path: {{ include "quorate.name" $ }}-{{ add1 . }} }
          {{- end }}
    {{- else if ne .name "migration" }}
    - name: keys
      secret:
        secretName: {{ required "set keys.secret" $values.keys.secret | quote }}
        defaultMode: 0440
    {{- with $values.tls.secret }}
    - { name: tls, secret: { secretName: {{ quote . }}, defaultMode: 0440 } }
    {{- end }}
    {{- end }}
    {{- if and $values.network.configMap (has .name (list "node" "worker")) }}
    - { name: network, configMap: { name: {{ quote $values.network.configMap }} } }
    {{- end }}
    {{- if $hasApps }}
    - { name: apps, emptyDir: {} }
    {{- end }}
    {{- include "quorate.commonVolumes" . }}
  {{- if or .storage $values.extraContainers $hasApps }}
  initContainers: {{- include "quorate.sidecars" $values.extraContainers }}
  {{- end }}
  {{- if $hasApps }}
  {{- include "quorate.appContainers" . }}
  {{- end }}
  {{- if .storage }}
    - name: prepare
      command:
        - sh
        - -ec
        - |
          trap 'exit 143' TERM
          {{- if $isNotary }}
          tar -xzf "/archives/$POD_NAME" -C /generated --strip-components 1
          {{- end }}
          {{- if eq .name "worker" }}
          ln -sf /generated/certificates /generated/ordering .
          {{- end }}
          {{- if $values.registration.enabled }}
          [ -e certificates/nodekeystore.json ] || echo "Waiting for the registration Job."
          until [ -e certificates/nodekeystore.json ]; do sleep 1; done
          {{- end }}
          # Lets the operator run the commands that need a stopped server in this container.
          while [ -e "/stopped/$POD_NAME" ]; do sleep 1; done
      {{- include "quorate.container" . | nindent 6 }}
        - { name: stopped, mountPath: /stopped, readOnly: true }
        {{- if $isNotary }}
        - { name: archives, mountPath: /archives, readOnly: true }
        - { name: generated, mountPath: /generated }
        {{- end }}
  {{- end }}
  containers:
    - name: {{ .name }}
      args: {{ toJson .args }}
      {{- if .ports }}
      {{- include "quorate.portsAndProbes" . | nindent 6 }}
      {{- end }}
      {{- include "quorate.container" . | nindent 6 }}
        {{- if $isNotary }}
        - { name: generated, mountPath: /generated, readOnly: true }
        {{- end }}
{{- end }}

{{- define "quorate.proxyPod" -}}
{{- include "quorate.podHeader" . }}
  {{- with .root.Values.proxy.extraContainers }}
  initContainers: {{- include "quorate.sidecars" . }}
  {{- end }}
  containers:
    - name: proxy
      image: {{ quote .root.Values.proxy.image }}
      command: [haproxy, -W, -db, -f, /haproxy/config]
      resources: {{ toJson .root.Values.proxy.resources }}
      {{- include "quorate.containerSecurity" . | nindent 6 }}
      {{- include "quorate.portsAndProbes" . | nindent 6 }}
      volumeMounts:
        - { name: config, mountPath: /haproxy, readOnly: true }
{{- end }}

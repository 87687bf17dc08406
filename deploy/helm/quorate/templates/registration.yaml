{{- if .Values.registration.enabled }}
{{- if or (ne .Values.component "node") (empty .Values.network.url) }}
{{- fail "registration.enabled needs component: node and network.url" }}
{{- end }}
{{- $role := dict "root" . "name" "registration" "config" (include "quorate.config.node" .) }}
{{- $name := include "quorate.name" $role }}
{{- $secret := required "set keys.secret" .Values.keys.secret }}
{{- $root := required "set registration.networkRoot" .Values.registration.networkRoot }}
{{- $pod := include "quorate.registrationPod" (merge (dict "env" (dict "NETWORK_ROOT" $root)) $role) }}
{{- include "quorate.serviceAccount" (dict "root" . "name" "registration") }}
---
# Kubernetes cannot restrict `create` to one name, so the operator creates the Secret.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
{{ include "quorate.metadata" $role }}
rules:
  - { apiGroups: [""], resources: [secrets], resourceNames: [{{ quote $secret }}], verbs: [get, patch] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
{{ include "quorate.metadata" $role }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }} }
subjects:
  - { kind: ServiceAccount, name: {{ $name }}, namespace: {{ quote .Release.Namespace }} }
---
# Holds the key and the request ID until the approval, so that every pod resumes the same request.
apiVersion: v1
kind: PersistentVolumeClaim
{{ include "quorate.metadata" $role }}
  annotations: { helm.sh/resource-policy: keep }
spec:
  accessModes: [ReadWriteOnce]
  {{- with .Values.persistence.storageClass }}
  storageClassName: {{ quote . }}
  {{- end }}
  resources:
    requests: { storage: 1Gi }
---
# It is not a hook, because an approval can take much longer than Helm waits. A Job's pod cannot be
# changed, so a different pod needs a new Job.
apiVersion: batch/v1
kind: Job
{{ include "quorate.metadata" (merge (dict "objectName" (printf "%s-%.8s" $name (sha256sum $pod))) $role) }}
spec:
  backoffLimit: 3
  podFailurePolicy:
    rules:
      - { action: Ignore, onPodConditions: [{ type: DisruptionTarget }] }
  template: {{- $pod | nindent 4 }}
{{- end }}

{{/* The first container has the passwords, and only the second one has an API token. */}}
{{- define "quorate.registrationPod" -}}
{{- $values := .root.Values }}
{{- include "quorate.podHeader" . }}
    - { name: data, persistentVolumeClaim: { claimName: {{ include "quorate.name" . }} } }
    - { name: keys, secret: { secretName: {{ quote $values.keys.secret }}, defaultMode: 0440 } }
    - name: api
      projected:
        defaultMode: 0440
        sources:
          - serviceAccountToken: { path: token, expirationSeconds: 600 }
          - configMap: { name: kube-root-ca.crt }
    {{- include "quorate.commonVolumes" . }}
  restartPolicy: Never
  initContainers: {{- include "quorate.sidecars" $values.extraContainers }}
    - name: register
      command: [bash, -ec, {{ .root.Files.Get "scripts/register.sh" | toJson }}]
      {{- include "quorate.container" . | nindent 6 }}
        - { name: keys, mountPath: /keys, readOnly: true }
  containers:
    - name: store
      command: [bash, -ec, {{ .root.Files.Get "scripts/store-keys.sh" | toJson }}]
      {{- include "quorate.toolContainer" . | nindent 6 }}
      {{- include "quorate.image" . | nindent 6 }}
      workingDir: /node
      env:
        - { name: NAMESPACE, value: {{ quote .root.Release.Namespace }} }
        - { name: SECRET, value: {{ quote $values.keys.secret }} }
      volumeMounts:
        - { name: data, mountPath: /node }
        - { name: api, mountPath: /api, readOnly: true }
{{- end }}

{{- if .Values.ingress.enabled }}
{{- if ne .Values.component "node" }}
{{- fail "ingress.enabled needs component: node" }}
{{- end }}
{{- $ingress := .Values.ingress }}
{{- $host := required "set ingress.host" $ingress.host }}
{{- $role := dict "root" .
  "name" (eq .Values.node.mode "hot-hot" | ternary "node" "proxy")
  "objectName" (printf "%s-console" (include "quorate.fullname" .)) }}
{{- $scheme := empty .Values.tls.secret | ternary "http" "https" }}
---
# Some controllers take the backend's protocol from the Service, so the console has its own.
apiVersion: v1
kind: Service
{{ include "quorate.metadata" $role }}
  annotations: {{ toJson $ingress.serviceAnnotations }}
spec:
  selector: {{- include "quorate.selector" $role | nindent 4 }}
  ports:
    - { name: {{ $scheme }}, appProtocol: {{ $scheme }}, port: 10004, targetPort: web }
---
apiVersion: networking.k8s.io/v1
kind: Ingress
{{ include "quorate.metadata" $role }}
  annotations: {{ merge (dict) $ingress.annotations (dict "nginx.ingress.kubernetes.io/backend-protocol" (upper $scheme)) | toJson }}
spec:
  {{- with $ingress.className }}
  ingressClassName: {{ quote . }}
  {{- end }}
  # The session cookie is `Secure`, so a login over plain HTTP would fail.
  tls:
    - hosts: [{{ quote $host }}]
      {{- with $ingress.tlsSecret }}
      secretName: {{ quote . }}
      {{- end }}
  rules:
    - host: {{ quote $host }}
      http:
        paths:
          # The port also serves the HTTP API, which stays internal.
          - path: /console
            pathType: Prefix
            backend:
              service: { name: {{ $role.objectName }}, port: { name: {{ $scheme }} } }
{{- end }}

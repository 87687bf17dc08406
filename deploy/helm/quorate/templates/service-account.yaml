{{- if .Values.serviceAccount.create }}
{{- include "quorate.serviceAccount" (dict "root" .) }}
{{- end }}

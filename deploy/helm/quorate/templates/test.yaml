{{- /* `helm test` checks that at least one pod of each role serves. */}}
{{- $paths := get (dict
  "node" (dict "node" "/readyz")
  "notary-cluster" (dict "worker" "/healthz" "orderer" "/readyz")
  "network-services" (dict "network" "/readyz")) .Values.component }}
{{- $role := dict "root" . "name" "test" "hook" (dict
  "helm.sh/hook" "test"
  "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded") }}
---
apiVersion: v1
kind: Pod
{{ include "quorate.podHeader" $role }}
  restartPolicy: Never
  containers:
    - name: test
      {{- include "quorate.image" $role | nindent 6 }}
      {{- include "quorate.toolContainer" $role | nindent 6 }}
      command:
        - bash
        - -ec
        - |
          # The image has no HTTP client, so Bash opens the connection.
          request='exec 3<>"/dev/tcp/$0/10006" && printf "GET %s HTTP/1.0\r\n\r\n" "$1" >&3 && head -n 1 <&3'
          check() {
            # A network plugin may need a few seconds to admit a new pod.
            for attempt in 1 2 3 4 5; do
              for address in $(getent ahosts "$1" | cut -d ' ' -f 1 | sort -u); do
                status="$(timeout 10 bash -c "$request" "$address" "$2" || true)"
                echo "$1 at $address, $2: ${status:-no response}"
                if [[ "$status" = *" 200 "* ]]; then return; fi
              done
              sleep 2
            done
            echo "no pod of $1 returns 200 for $2"
            exit 1
          }
          {{- range $name, $path := $paths }}
          check {{ include "quorate.name" (dict "root" $ "name" $name) }} {{ $path }}
          {{- end }}

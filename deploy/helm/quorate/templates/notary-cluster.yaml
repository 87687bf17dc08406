{{- if eq .Values.component "notary-cluster" }}
{{- $fullname := include "quorate.fullname" . }}
{{- $cluster := .Values.notaryCluster }}

{{- /* /readyz also succeeds on a worker that does not sign, so it cannot pace updates. */}}
{{- include "quorate.workload" (dict "root" . "name" "worker"
  "replicas" $cluster.workers
  "args" (list "node" "--log-to-console")
  "config" (include "quorate.config.worker" .)
  "ports" (dict "p2p" 11002)
  "liveness" (include "quorate.nodeLiveness" .)
  "readiness" (dict "exec" (dict "command" (list "quorate" "notary" "status")))
  "storage" $cluster.workerStorageSize
  "logs" .Values.persistence.logSize
  "monitor" "node") }}

{{- /*
An orderer with an empty volume has no channel until the operator creates it or restores a backup.

/readyz succeeds on an orderer without channels, which must not count in the disruption budget.
*/}}
{{- include "quorate.workload" (dict "root" . "name" "orderer"
  "replicas" $cluster.orderers
  "args" (list "orderer")
  "env" (dict
    "FABRIC_CFG_PATH" "/generated"
    "ORDERER_FILELEDGER_LOCATION" "/node/ledger"
    "ORDERER_CONSENSUS_WALDIR" "/node/wal"
    "ORDERER_CONSENSUS_SNAPDIR" "/node/snapshots"
    "ORDERER_OPERATIONS_LISTENADDRESS" "0.0.0.0:10006")
  "ports" (dict "ordering" 7050)
  "liveness" "/healthz"
  "readiness" (dict "exec" (dict "command" (list "sh" "-c" "ls ledger/chains/notary && quorate orderer status")))
  "storage" $cluster.ordererStorageSize
  "monitor" "orderer") }}

{{- /*
Worker N and orderer N are generated with one host name, so they share a Service. Each port leads
only to the pod that has a port with that name.
*/}}
{{- range until (max $cluster.workers $cluster.orderers | int) }}
{{- include "quorate.service" (dict "root" $ "index" (add1 .) "public" true
  "objectName" (printf "%s-%d" $fullname (add1 .))
  "ports" (dict "p2p" 11002 "ordering" 7050)) }}
{{- end }}
{{- end }}

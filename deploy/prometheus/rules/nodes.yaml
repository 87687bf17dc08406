# Alerts for nodes, including notaries, in every HA mode. All instances of a node share one `job`.
# The setup is in docs/how-to/alerts.md, and the runbooks are in docs/reference/alerts.md.
groups:
  - name: quorate-nodes
    rules:
      # The partitions add up to 64 in every mode. Keep `for` longer than `waitInterval`.
      - alert: QuorateNodeUnavailable
        expr: |
          count by (job) (up{quorate="node"})
          unless sum by (job) (quorate_partitions_owned and quorate_ready == 1) >= 64
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "Some or all flows of {{ $labels.job }} have no instance that can serve them."
          runbook_url: reference/alerts.html#quoratenodeunavailable

      - alert: QuorateNodeInstanceFailed
        expr: quorate_failed == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} can neither serve nor take over."
          runbook_url: reference/alerts.html#quoratenodeinstancefailed

      # Unlike the count of lease terms, the generation also reveals a process that keeps
      # restarting.
      - alert: QuorateNodeLeaseFlapping
        expr: changes(quorate_lease_generation[30m]) > 4
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} repeatedly loses its lease."
          runbook_url: reference/alerts.html#quoratenodeleaseflapping

      # `for` exceeds the range, so that a single database failover does not alert.
      - alert: QuorateNodeDatabaseRetries
        expr: increase(quorate_database_commit_retries_total[5m]) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} keeps retrying database commits."
          runbook_url: reference/alerts.html#quoratenodedatabaseretries

      - alert: QuorateNodeDatabaseSlow
        expr: histogram_quantile(0.99, rate(quorate_database_commit_seconds_bucket[5m])) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Database commits of {{ $labels.instance }} of {{ $labels.job }} are slow."
          runbook_url: reference/alerts.html#quoratenodedatabaseslow

      - alert: QuorateNodeFlowsHospitalised
        expr: sum by (job) (quorate_flows{status="HOSPITALISED"}) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} has flows in the flow hospital."
          runbook_url: reference/alerts.html#quoratenodeflowshospitalised

      - alert: QuorateNodeSelfCheckFailed
        expr: quorate_self_check_failed > 0 unless ignoring (check) quorate_node_active == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} fails the health check {{ $labels.check }}."
          runbook_url: reference/alerts.html#quoratenodeselfcheckfailed

      - alert: QuorateNodeFlowsStuck
        expr: sum by (job) (quorate_flows_stuck) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} has flows that have waited for a long time."
          runbook_url: reference/alerts.html#quoratenodeflowsstuck

      - alert: QuorateNodeTransactionsOverdue
        expr: sum by (job) (quorate_transactions_in_flight_overdue) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} has transactions whose outcome is unknown."
          runbook_url: reference/alerts.html#quoratenodetransactionsoverdue

      - alert: QuorateNodeDepositsFailing
        expr: quorate_deposits_failing_notaries > 0 unless quorate_node_active == 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "Flows on {{ $labels.instance }} of {{ $labels.job }} wait because a notary stores no deposits."
          runbook_url: reference/alerts.html#quoratenodedepositsfailing

      - alert: QuorateNodeDepositQuota
        expr: quorate_deposits_quota_percent > 50
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} has used over half of its quota for deposits."
          runbook_url: reference/alerts.html#quoratenodedepositquota

      - alert: QuorateNodePeerStalled
        expr: quorate_p2p_outbound_first_message_age_seconds > 300
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.peer }} does not acknowledge messages from {{ $labels.job }}."
          runbook_url: reference/alerts.html#quoratenodepeerstalled

      # Only in hot-hot. `for` exceeds the range, so that a failover or a rolling restart does not alert.
      - alert: QuorateNodeForwardingFailing
        expr: increase(quorate_p2p_unforwarded_total[5m]) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} keeps failing to forward messages to another instance."
          runbook_url: reference/alerts.html#quoratenodeforwardingfailing

      - alert: QuorateNodeMessageGap
        expr: increase(quorate_p2p_sequence_gaps_total[15m]) > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} rejects messages from {{ $labels.peer }} because earlier ones are missing."
          runbook_url: reference/alerts.html#quoratenodemessagegap

      - alert: QuorateRecoveryUnacknowledged
        expr: max by (job) (quorate_recovery_unacknowledged) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} has an unacknowledged recovery, and its vault may lack states."
          runbook_url: reference/alerts.html#quoraterecoveryunacknowledged

# Alerts for orderers. The orderers of one ordering service share one `job`.
# The setup is in docs/how-to/alerts.md, and the runbooks are in docs/reference/alerts.md.
groups:
  - name: quorate-orderers
    rules:
      - alert: QuorateOrderersDown
        expr: max by (job) (up{quorate="orderer"}) == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "Prometheus cannot scrape any orderer of {{ $labels.job }}."
          runbook_url: reference/alerts.html#quorateorderersdown

      # The count is 0 without a leader. Unlike `is_leader`, it also covers a leader that is not
      # scraped.
      - alert: QuorateOrdererNoLeader
        expr: max by (job, channel) (consensus_etcdraft_active_nodes) == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "Channel {{ $labels.channel }} of {{ $labels.job }} has no leader."
          runbook_url: reference/alerts.html#quorateorderernoleader

      - alert: QuorateOrdererConsenterInactive
        expr: |
          max by (job, channel) (consensus_etcdraft_active_nodes > 0)
          < max by (job, channel) (consensus_etcdraft_cluster_size)
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "A consenter of channel {{ $labels.channel }} of {{ $labels.job }} is inactive."
          runbook_url: reference/alerts.html#quorateordererconsenterinactive

      - alert: QuorateOrdererChannelFailed
        expr: participation_status == 3
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Channel {{ $labels.channel }} has failed on {{ $labels.instance }}."
          runbook_url: reference/alerts.html#quorateordererchannelfailed

      # One election can count twice: the loss of the old leader, and the new leader.
      - alert: QuorateOrdererLeaderFlapping
        expr: max by (job, channel) (increase(consensus_etcdraft_leader_changes[10m])) > 5
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The leader of channel {{ $labels.channel }} of {{ $labels.job }} keeps changing."
          runbook_url: reference/alerts.html#quorateordererleaderflapping

      - alert: QuorateOrdererDiskSlow
        expr: |
          histogram_quantile(0.99,
            sum by (job, instance, le) (rate(consensus_etcdraft_data_persist_duration_bucket[5m]))
          ) > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "WAL writes of {{ $labels.instance }} are slow."
          runbook_url: reference/alerts.html#quorateordererdiskslow

      # Current heights always differ in a busy channel, because scrapes are not simultaneous.
      - alert: QuorateOrdererBehind
        expr: |
          ledger_blockchain_height
          < on (job, channel) group_left () max by (job, channel) (ledger_blockchain_height offset 5m)
          and participation_status == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is over five minutes behind in channel {{ $labels.channel }}."
          runbook_url: reference/alerts.html#quorateordererbehind

      - alert: QuorateOrdererReplicationStalled
        expr: quorate_replication_seconds_left == -1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot catch up with channel {{ $labels.channel }}."
          runbook_url: reference/alerts.html#quorateordererreplicationstalled

# Unit tests of the alert rules: promtool test rules tests.yaml
#
# Samples are one minute apart. Each case lists every alert that fires at any time in 30 minutes.
rule_files:
  - rules/*.yaml

tests:
  - name: healthy node with a standby that was never active, and a read-only node
    interval: 1m
    input_series:
      - series: up{job="node",instance="a",quorate="node"}
        values: 1+0x30
      - series: quorate_ready{job="node",instance="a",quorate="node"}
        values: 1+0x30
      - series: quorate_partitions_owned{job="node",instance="a",quorate="node"}
        values: 64+0x30
      - series: up{job="node",instance="b",quorate="node"}
        values: 1+0x30
      - series: quorate_ready{job="node",instance="b",quorate="node"}
        values: 0+0x30
      - series: quorate_failed{job="node",instance="b",quorate="node"}
        values: 0+0x30
      - series: up{job="read-only",instance="c",quorate="read-only"}
        values: 1+0x30
      - series: quorate_ready{job="read-only",instance="c",quorate="read-only"}
        values: 1+0x30
      - series: quorate_certificate_expiration_timestamp{job="node",instance="a",quorate="node",role="CA"}
        values: 2700000+0x30
    promql_expr_test:
      - expr: &fired group by (alertname) (count_over_time(ALERTS{alertstate="firing"}[30m]))
        eval_time: 30m
        exp_samples: []

  - name: hot-cold or hot-warm failover, after which the instance restarts as a standby
    interval: 1m
    input_series:
      - series: up{job="node",instance="a",quorate="node"}
        values: 1+0x9 0 0 1+0x18
      - series: quorate_ready{job="node",instance="a",quorate="node"}
        values: 1+0x9 stale _ 0+0x18
      - series: quorate_partitions_owned{job="node",instance="a",quorate="node"}
        values: 64+0x9 stale
      - series: up{job="node",instance="b",quorate="node"}
        values: 1+0x30
      - series: quorate_ready{job="node",instance="b",quorate="node"}
        values: 0+0x10 1+0x19
      - series: quorate_partitions_owned{job="node",instance="b",quorate="node"}
        values: _x11 64+0x19
      - series: quorate_lease_generation{job="node",instance="a",quorate="node"}
        values: 1+0x9 stale _ 0+0x18
      - series: quorate_lease_generation{job="node",instance="b",quorate="node"}
        values: 0+0x10 2+0x19
    promql_expr_test:
      - expr: *fired
        eval_time: 30m
        exp_samples: []

  - name: hot-hot node drains an instance
    interval: 1m
    input_series:
      - series: up{job="node",instance="a",quorate="node"}
        values: 1+0x30
      - series: quorate_ready{job="node",instance="a",quorate="node"}
        values: 1+0x30
      - series: quorate_partitions_owned{job="node",instance="a",quorate="node"}
        values: 32+0x10 64+0x19
      - series: up{job="node",instance="b",quorate="node"}
        values: 1+0x30
      - series: quorate_ready{job="node",instance="b",quorate="node"}
        values: 1+0x9 0+0x20
      - series: quorate_partitions_owned{job="node",instance="b",quorate="node"}
        values: 32+0x9 0+0x20
    promql_expr_test:
      - expr: *fired
        eval_time: 30m
        exp_samples: []

  - name: busy node with brief problems and a gap that was repaired
    interval: 1m
    input_series:
      - series: quorate_database_commit_retries_total{job="node",instance="a",quorate="node"}
        values: 0+0x9 20+0x20
      - series: quorate_flows{job="node",instance="a",quorate="node",status="HOSPITALISED"}
        values: 0 1 1 0+0x27
      - series: quorate_flows_stuck{job="node",instance="a",quorate="node"}
        values: 0 1 1 0+0x27
      - series: quorate_self_check_failed{check="vault",job="node",instance="a",quorate="node"}
        values: 0 1 0+0x28
      - series: quorate_transactions_in_flight_overdue{job="node",instance="a",quorate="node"}
        values: 0 1 1 0+0x27
      - series: quorate_deposits_failing_notaries{job="node",instance="a",quorate="node"}
        values: 0 1 1 0+0x27
      - series: quorate_deposits_quota_percent{job="node",instance="a",quorate="node"}
        values: 50+0x30
      - series: quorate_deposits_failing_notaries{job="node",instance="standby",quorate="node"}
        values: 1+0x30
      - series: quorate_node_active{job="node",instance="standby",quorate="node"}
        values: 1 1 0+0x28
      - series: quorate_p2p_outbound_first_message_age_seconds{job="node",instance="a",quorate="node",peer="B"}
        values: 0 60 120 0+0x27
      - series: quorate_p2p_sequence_gaps_total{job="node",instance="a",quorate="node",peer="B"}
        values: 3+0x30
      - series: quorate_flows{job="node",instance="a",quorate="node",status="SUSPENDED"}
        values: 500+0x30
      - series: quorate_database_commit_seconds_bucket{job="node",instance="a",quorate="node",le="1"}
        values: 0+999x30
      - series: quorate_database_commit_seconds_bucket{job="node",instance="a",quorate="node",le="2.5"}
        values: 0+1000x30
      - series: quorate_database_commit_seconds_bucket{job="node",instance="a",quorate="node",le="+Inf"}
        values: 0+1000x30
    promql_expr_test:
      - expr: *fired
        eval_time: 30m
        exp_samples: []

  - name: node with lasting problems
    interval: 1m
    input_series:
      - series: quorate_database_commit_retries_total{job="node",instance="a",quorate="node"}
        values: 0+1x30
      - series: quorate_flows{job="node",instance="a",quorate="node",status="HOSPITALISED"}
        values: 1+0x30
      - series: quorate_flows_stuck{job="node",instance="a",quorate="node"}
        values: 1+0x30
      - series: quorate_self_check_failed{check="vault",job="node",instance="a",quorate="node"}
        values: 1+0x30
      - series: quorate_transactions_in_flight_overdue{job="node",instance="a",quorate="node"}
        values: 1+0x30
      - series: quorate_deposits_failing_notaries{job="node",instance="a",quorate="node"}
        values: 1+0x30
      - series: quorate_deposits_quota_percent{job="node",instance="a",quorate="node"}
        values: 51+0x30
      - series: quorate_node_active{job="node",instance="a",quorate="node"}
        values: 1+0x30
      - series: quorate_p2p_outbound_first_message_age_seconds{job="node",instance="a",quorate="node",peer="B"}
        values: 0+60x30
      - series: quorate_p2p_sequence_gaps_total{job="node",instance="a",quorate="node",peer="B"}
        values: _x10 1+2x20
      - series: quorate_p2p_unforwarded_total{job="node",instance="a",quorate="node"}
        values: 0+10x30
      - series: quorate_database_commit_seconds_bucket{job="node",instance="a",quorate="node",le="1"}
        values: 0+900x30
      - series: quorate_database_commit_seconds_bucket{job="node",instance="a",quorate="node",le="2.5"}
        values: 0+1000x30
      - series: quorate_database_commit_seconds_bucket{job="node",instance="a",quorate="node",le="+Inf"}
        values: 0+1000x30
    promql_expr_test:
      - expr: *fired
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="QuorateNodeDatabaseRetries"}', value: 1 }
          - { labels: '{alertname="QuorateNodeDatabaseSlow"}', value: 1 }
          - { labels: '{alertname="QuorateNodeFlowsHospitalised"}', value: 1 }
          - { labels: '{alertname="QuorateNodeFlowsStuck"}', value: 1 }
          - { labels: '{alertname="QuorateNodeSelfCheckFailed"}', value: 1 }
          - { labels: '{alertname="QuorateNodeTransactionsOverdue"}', value: 1 }
          - { labels: '{alertname="QuorateNodeDepositsFailing"}', value: 1 }
          - { labels: '{alertname="QuorateNodeDepositQuota"}', value: 1 }
          - { labels: '{alertname="QuorateNodePeerStalled"}', value: 1 }
          - { labels: '{alertname="QuorateNodeForwardingFailing"}', value: 1 }
          - { labels: '{alertname="QuorateNodeMessageGap"}', value: 1 }

  - name: forwarding fails only during a failover
    interval: 1m
    input_series:
      - series: quorate_p2p_unforwarded_total{job="node",instance="a",quorate="node"}
        values: 0+0x4 200+0x25
    promql_expr_test:
      - expr: *fired
        eval_time: 30m
        exp_samples: []

  - name: standby is down
    interval: 1m
    input_series:
      - series: up{job="node",instance="a",quorate="node"}
        values: 1+0x30
      - series: quorate_ready{job="node",instance="a",quorate="node"}
        values: 1+0x30
      - series: quorate_partitions_owned{job="node",instance="a",quorate="node"}
        values: 64+0x30
      - series: up{job="node",instance="b",quorate="node"}
        values: 0+0x30
    promql_expr_test:
      - expr: *fired
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="QuorateProcessDown"}', value: 1 }

  - name: standby cannot reach the database
    interval: 1m
    input_series:
      - series: up{job="node",instance="a",quorate="node"}
        values: 1+0x30
      - series: quorate_ready{job="node",instance="a",quorate="node"}
        values: 1+0x30
      - series: quorate_partitions_owned{job="node",instance="a",quorate="node"}
        values: 64+0x30
      - series: up{job="node",instance="b",quorate="node"}
        values: 1+0x30
      - series: quorate_ready{job="node",instance="b",quorate="node"}
        values: 0+0x30
      - series: quorate_failed{job="node",instance="b",quorate="node"}
        values: 1+0x30
    promql_expr_test:
      - expr: *fired
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="QuorateNodeInstanceFailed"}', value: 1 }

  - name: only instance is down
    interval: 1m
    input_series:
      - series: up{job="node",instance="a",quorate="node"}
        values: 0+0x30
    promql_expr_test:
      - expr: *fired
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="QuorateProcessDown"}', value: 1 }
          - { labels: '{alertname="QuorateNodeUnavailable"}', value: 1 }

  - name: no instance has ever been active
    interval: 1m
    input_series:
      - series: up{job="node",instance="a",quorate="node"}
        values: 1+0x30
      - series: quorate_ready{job="node",instance="a",quorate="node"}
        values: 0+0x30
    promql_expr_test:
      - expr: *fired
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="QuorateNodeUnavailable"}', value: 1 }

  - name: active instance cannot write or sign
    interval: 1m
    input_series:
      - series: up{job="node",instance="a",quorate="node"}
        values: 1+0x30
      - series: quorate_ready{job="node",instance="a",quorate="node"}
        values: 0+0x30
      - series: quorate_partitions_owned{job="node",instance="a",quorate="node"}
        values: 64+0x30
      - series: quorate_failed{job="node",instance="a",quorate="node"}
        values: 1+0x30
    promql_expr_test:
      - expr: *fired
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="QuorateNodeUnavailable"}', value: 1 }
          - { labels: '{alertname="QuorateNodeInstanceFailed"}', value: 1 }

  - name: hot-hot partitions have no owner
    interval: 1m
    input_series:
      - series: up{job="node",instance="a",quorate="node"}
        values: 1+0x30
      - series: quorate_ready{job="node",instance="a",quorate="node"}
        values: 1+0x30
      - series: quorate_partitions_owned{job="node",instance="a",quorate="node"}
        values: 22+0x30
      - series: up{job="node",instance="b",quorate="node"}
        values: 1+0x30
      - series: quorate_ready{job="node",instance="b",quorate="node"}
        values: 1+0x30
      - series: quorate_partitions_owned{job="node",instance="b",quorate="node"}
        values: 21+0x30
    promql_expr_test:
      - expr: *fired
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="QuorateNodeUnavailable"}', value: 1 }

  - name: instance keeps restarting
    interval: 1m
    input_series:
      - series: quorate_lease_generation{job="node",instance="a",quorate="node"}
        values: 1+0x4 0 3+0x4 0 5+0x4 0 7+0x12
    promql_expr_test:
      - expr: *fired
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="QuorateNodeLeaseFlapping"}', value: 1 }

  - name: certificate expires in 20 days
    interval: 1m
    input_series:
      - series: quorate_certificate_expiration_timestamp{job="node",instance="a",quorate="node",role="CA"}
        values: 1728000+0x30
    promql_expr_test:
      - expr: *fired
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="QuorateCertificateExpiresSoon"}', value: 1 }

  - name: certificate has expired
    interval: 1m
    input_series:
      - series: quorate_certificate_expiration_timestamp{job="orderer",instance="a",quorate="orderer",role="enrollment"}
        values: 0+0x30
    promql_expr_test:
      - expr: *fired
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="QuorateCertificateExpiryImminent"}', value: 1 }

  - name: healthy notary worker with a standby that was active earlier
    interval: 1m
    input_series:
      - series: quorate_node_active{job="node",instance="a",quorate="node"}
        values: 1+0x30
      - series: quorate_notary_serving{job="node",instance="a",quorate="node"}
        values: 0 1+0x29
      - series: quorate_notary_clock_problem{job="node",instance="a",quorate="node"}
        values: 1 0+0x29
      - series: quorate_notary_overloads_total{job="node",instance="a",quorate="node"}
        values: 0 9+0x29
      - series: quorate_node_active{job="node",instance="b",quorate="node"}
        values: 0+0x30
      - series: quorate_notary_serving{job="node",instance="b",quorate="node"}
        values: 0+0x30
      - series: quorate_notary_check_healthy{job="node",instance="c",quorate="node",notary="N",node="W1"}
        values: 0 0 1+0x28
      - series: quorate_notary_check_healthy{job="node",instance="c",quorate="node",notary="N",node="W2"}
        values: 1+0x30
    promql_expr_test:
      - expr: *fired
        eval_time: 30m
        exp_samples: []

  - name: one notary worker fails
    interval: 1m
    input_series:
      - series: quorate_node_active{job="node",instance="a",quorate="node"}
        values: 1+0x30
      - series: quorate_notary_serving{job="node",instance="a",quorate="node"}
        values: 0+0x30
      - series: quorate_notary_clock_problem{job="node",instance="a",quorate="node"}
        values: 1+0x30
      - series: quorate_notary_overloads_total{job="node",instance="a",quorate="node"}
        values: 0+9x30
      - series: quorate_notary_check_healthy{job="node",instance="c",quorate="node",notary="N",node="W1"}
        values: 0+0x30
      - series: quorate_notary_check_healthy{job="node",instance="c",quorate="node",notary="N",node="W2"}
        values: 1+0x30
    promql_expr_test:
      - expr: *fired
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="QuorateNotaryWorkerNotSigning"}', value: 1 }
          - { labels: '{alertname="QuorateNotaryClockProblem"}', value: 1 }
          - { labels: '{alertname="QuorateNotaryOverloaded"}', value: 1 }
          - { labels: '{alertname="QuorateNotaryCheckFailing"}', value: 1 }

  - name: all notary workers fail
    interval: 1m
    input_series:
      - series: quorate_notary_check_healthy{job="node",instance="c",quorate="node",notary="N",node="W1"}
        values: 0+0x30
      - series: quorate_notary_check_healthy{job="node",instance="c",quorate="node",notary="N",node="W2"}
        values: 0+0x30
    promql_expr_test:
      - expr: *fired
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="QuorateNotaryUnavailable"}', value: 1 }

  - name: healthy firewall during a node failover
    interval: 1m
    input_series:
      - series: up{job="firewall",instance="a",quorate="firewall"}
        values: 1+0x30
      - series: quorate_ready{job="firewall",instance="a",quorate="firewall"}
        values: 1+0x9 0 1+0x19
      - series: quorate_firewall_refused_total{job="firewall",instance="a",quorate="firewall"}
        values: 0+5x30
    promql_expr_test:
      - expr: *fired
        eval_time: 30m
        exp_samples: []

  - name: one float has no link, and the other is flooded
    interval: 1m
    input_series:
      - series: up{job="firewall",instance="a",quorate="firewall"}
        values: 1+0x30
      - series: up{job="firewall",instance="b",quorate="firewall"}
        values: 1+0x30
      - series: quorate_ready{job="firewall",instance="a",quorate="firewall"}
        values: 0+0x30
      - series: quorate_ready{job="firewall",instance="b",quorate="firewall"}
        values: 1+0x30
      - series: quorate_firewall_refused_total{job="firewall",instance="b",quorate="firewall"}
        values: 0+600x30
    promql_expr_test:
      - expr: *fired
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="QuorateFirewallNotReady"}', value: 1 }
          - { labels: '{alertname="QuorateFirewallRefusingConnections"}', value: 1 }

  - name: no float is ready, although the node is
    interval: 1m
    input_series:
      - series: up{job="firewall",instance="a",quorate="firewall"}
        values: 1+0x30
      - series: quorate_ready{job="firewall",instance="a",quorate="firewall"}
        values: 0+0x30
      - series: quorate_ready{job="node",instance="b",quorate="node"}
        values: 1+0x30
    promql_expr_test:
      - expr: *fired
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="QuorateFirewallNotReady"}', value: 1 }
          - { labels: '{alertname="QuorateFirewallUnavailable"}', value: 1 }

  - name: busy channel with one election and a joining orderer
    interval: 1m
    input_series:
      - series: up{job="orderer",instance="a",quorate="orderer"}
        values: 1+0x30
      - series: consensus_etcdraft_cluster_size{job="orderer",instance="a",quorate="orderer",channel="c"}
        values: 3+0x30
      - series: consensus_etcdraft_active_nodes{job="orderer",instance="a",quorate="orderer",channel="c"}
        values: 3+0x9 0 2 3+0x18
      - series: consensus_etcdraft_leader_changes{job="orderer",instance="a",quorate="orderer",channel="c"}
        values: 1+0x9 2 3+0x19
      - series: participation_status{job="orderer",instance="a",quorate="orderer",channel="c"}
        values: 1+0x30
      - series: ledger_blockchain_height{job="orderer",instance="a",quorate="orderer",channel="c"}
        values: 1+1000x30
      - series: ledger_blockchain_height{job="orderer",instance="b",quorate="orderer",channel="c"}
        values: 200+1000x30
      - series: quorate_replication_seconds_left{job="orderer",instance="c",quorate="orderer",channel="c"}
        values: -1 3000-60x29
      - series: participation_status{job="orderer",instance="c",quorate="orderer",channel="c"}
        values: 2+0x30
      - series: ledger_blockchain_height{job="orderer",instance="c",quorate="orderer",channel="c"}
        values: 1+10x30
      - series: consensus_etcdraft_data_persist_duration_bucket{job="orderer",instance="a",quorate="orderer",channel="c",le="0.5"}
        values: 0+999x30
      - series: consensus_etcdraft_data_persist_duration_bucket{job="orderer",instance="a",quorate="orderer",channel="c",le="1"}
        values: 0+1000x30
      - series: consensus_etcdraft_data_persist_duration_bucket{job="orderer",instance="a",quorate="orderer",channel="c",le="+Inf"}
        values: 0+1000x30
    promql_expr_test:
      - expr: *fired
        eval_time: 30m
        exp_samples: []

  - name: degraded channel
    interval: 1m
    input_series:
      - series: up{job="orderer",instance="a",quorate="orderer"}
        values: 1+0x30
      - series: consensus_etcdraft_cluster_size{job="orderer",instance="a",quorate="orderer",channel="c"}
        values: 3+0x30
      - series: consensus_etcdraft_active_nodes{job="orderer",instance="a",quorate="orderer",channel="c"}
        values: 2+0x30
      - series: consensus_etcdraft_leader_changes{job="orderer",instance="a",quorate="orderer",channel="c"}
        values: 0+2x30
      - series: participation_status{job="orderer",instance="a",quorate="orderer",channel="c"}
        values: 1+0x30
      - series: ledger_blockchain_height{job="orderer",instance="a",quorate="orderer",channel="c"}
        values: 100+0x30
      - series: ledger_blockchain_height{job="orderer",instance="b",quorate="orderer",channel="c"}
        values: 200+1000x30
      - series: quorate_replication_seconds_left{job="orderer",instance="c",quorate="orderer",channel="c"}
        values: -1+0x30
      - series: participation_status{job="orderer",instance="d",quorate="orderer",channel="c"}
        values: 3+0x30
      - series: consensus_etcdraft_data_persist_duration_bucket{job="orderer",instance="a",quorate="orderer",channel="c",le="0.5"}
        values: 0+900x30
      - series: consensus_etcdraft_data_persist_duration_bucket{job="orderer",instance="a",quorate="orderer",channel="c",le="1"}
        values: 0+1000x30
      - series: consensus_etcdraft_data_persist_duration_bucket{job="orderer",instance="a",quorate="orderer",channel="c",le="+Inf"}
        values: 0+1000x30
    promql_expr_test:
      - expr: *fired
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="QuorateOrdererConsenterInactive"}', value: 1 }
          - { labels: '{alertname="QuorateOrdererChannelFailed"}', value: 1 }
          - { labels: '{alertname="QuorateOrdererLeaderFlapping"}', value: 1 }
          - { labels: '{alertname="QuorateOrdererDiskSlow"}', value: 1 }
          - { labels: '{alertname="QuorateOrdererBehind"}', value: 1 }
          - { labels: '{alertname="QuorateOrdererReplicationStalled"}', value: 1 }

  - name: one of two channels has no leader
    interval: 1m
    input_series:
      - series: consensus_etcdraft_cluster_size{job="orderer",instance="a",quorate="orderer",channel="c"}
        values: 3+0x30
      - series: consensus_etcdraft_active_nodes{job="orderer",instance="a",quorate="orderer",channel="c"}
        values: 0+0x30
      - series: consensus_etcdraft_active_nodes{job="orderer",instance="a",quorate="orderer",channel="d"}
        values: 3+0x30
    promql_expr_test:
      - expr: *fired
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="QuorateOrdererNoLeader"}', value: 1 }

  - name: one orderer is down
    interval: 1m
    input_series:
      - series: up{job="orderer",instance="a",quorate="orderer"}
        values: 0+0x30
      - series: up{job="orderer",instance="b",quorate="orderer"}
        values: 1+0x30
    promql_expr_test:
      - expr: *fired
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="QuorateProcessDown"}', value: 1 }

  - name: all orderers are down
    interval: 1m
    input_series:
      - series: up{job="orderer",instance="a",quorate="orderer"}
        values: 0+0x30
      - series: up{job="orderer",instance="b",quorate="orderer"}
        values: 0+0x30
    promql_expr_test:
      - expr: *fired
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="QuorateProcessDown"}', value: 1 }
          - { labels: '{alertname="QuorateOrderersDown"}', value: 1 }

  - name: network membership with a first start and brief failures
    interval: 1m
    input_series:
      - series: quorate_own_certificate_revoked{job="node",instance="a",quorate="node"}
        values: 0+0x30
      - series: quorate_crl_expiration_timestamp{job="node",instance="a",quorate="node"}
        values: 0+0x19 453600+0x10
      - series: quorate_network_map_last_success_timestamp{job="node",instance="a",quorate="node"}
        values: 0+60x9 540+0x15 1560+60x4
      - series: quorate_network_map_poll_failures_total{job="node",instance="a",quorate="node",reason="refused"}
        values: 0+0x9 1+0x20
      - series: quorate_network_map_listed{job="node",instance="a",quorate="node"}
        values: 0+0x2 1+0x27
      - series: quorate_network_parameters_outdated{job="node",instance="a",quorate="node"}
        values: 0+0x30
    promql_expr_test:
      - expr: *fired
        eval_time: 30m
        exp_samples: []

  - name: unacknowledged recovery
    interval: 1m
    input_series:
      - series: quorate_recovery_unacknowledged{job="node",instance="a",quorate="node"}
        values: 0+0x9 1+0x20
    promql_expr_test:
      - expr: *fired
        eval_time: 30m
        exp_samples:
          - labels: '{alertname="QuorateRecoveryUnacknowledged"}'
            value: 1

  - name: network membership with lasting failures
    interval: 1m
    input_series:
      - series: quorate_own_certificate_revoked{job="node",instance="a",quorate="node"}
        values: 0+0x9 1+0x20
      - series: quorate_crl_expiration_timestamp{job="node",instance="a",quorate="node"}
        values: 250000+0x30
      - series: quorate_network_map_last_success_timestamp{job="node",instance="a",quorate="node"}
        values: 0+0x30
      - series: quorate_network_map_poll_failures_total{job="node",instance="a",quorate="node",reason="refused"}
        values: 0+1x30
      - series: quorate_network_map_listed{job="node",instance="a",quorate="node"}
        values: 0+0x30
      - series: quorate_network_parameters_outdated{job="node",instance="a",quorate="node"}
        values: 0+0x9 1+0x20
    promql_expr_test:
      - expr: *fired
        eval_time: 30m
        exp_samples:
          - labels: '{alertname="QuorateNodeRevoked"}'
            value: 1
          - labels: '{alertname="QuorateNodeCrlExpiresSoon"}'
            value: 1
          - labels: '{alertname="QuorateNodeMapStale"}'
            value: 1
          - labels: '{alertname="QuorateNodeMapRefused"}'
            value: 1
          - labels: '{alertname="QuorateNodeNotListed"}'
            value: 1
          - labels: '{alertname="QuorateNodeParametersOutdated"}'
            value: 1

  - name: network services with a first start and brief failures
    interval: 1m
    input_series:
      - series: up{job="network",instance="a",quorate="network"}
        values: 1+0x30
      - series: quorate_ready{job="network",instance="a",quorate="network"}
        values: 1+0x9 0 0 1+0x18
      - series: quorate_network_services_refresh_failures_total{job="network",instance="a",quorate="network"}
        values: 0+0x9 3+0x20
      - series: quorate_network_services_map_expiration_timestamp{job="network",instance="a",quorate="network"}
        values: 0+0x19 64800+0x10
      - series: quorate_network_services_crl_expiration_timestamp{job="network",instance="a",quorate="network"}
        values: 0+0x19 453600+0x10
      - series: quorate_network_services_pending_requests{job="network",instance="a",quorate="network"}
        values: 3+0x30
    promql_expr_test:
      - expr: *fired
        eval_time: 30m
        exp_samples: []

  - name: network services with lasting failures
    interval: 1m
    input_series:
      - series: up{job="network",instance="a",quorate="network"}
        values: 1+0x30
      - series: quorate_ready{job="network",instance="a",quorate="network"}
        values: 1+0x9 0+0x20
      - series: quorate_network_services_refresh_failures_total{job="network",instance="a",quorate="network"}
        values: 0+1x30
      - series: quorate_network_services_map_expiration_timestamp{job="network",instance="a",quorate="network"}
        values: 43500+0x30
      - series: quorate_network_services_crl_expiration_timestamp{job="network",instance="a",quorate="network"}
        values: 340000+0x30
      - series: quorate_network_services_pending_requests{job="network",instance="a",quorate="network"}
        values: 0+50x30
    promql_expr_test:
      - expr: *fired
        eval_time: 30m
        exp_samples:
          - labels: '{alertname="QuorateNetworkServicesUnavailable"}'
            value: 1
          - labels: '{alertname="QuorateNetworkRefreshFailing"}'
            value: 1
          - labels: '{alertname="QuorateNetworkMapExpiresSoon"}'
            value: 1
          - labels: '{alertname="QuorateNetworkCrlExpiresSoon"}'
            value: 1
          - labels: '{alertname="QuorateNetworkRequestBacklog"}'
            value: 1

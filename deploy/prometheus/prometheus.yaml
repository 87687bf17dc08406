# An example Prometheus configuration. The alert rules depend on how it divides the processes into
# jobs, and on the label `quorate`. See docs/how-to/alerts.md.
#
# Replace each TOKEN with the operations.token of that job's processes, or use credentials_file.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - rules/*.yaml

alerting:
  alertmanagers:
    - static_configs:
        - targets: ["alertmanager.example.com:9093"]

scrape_configs:
  - job_name: party-a
    authorization: { credentials: TOKEN }
    static_configs:
      - targets:
          - node1.example.com:10006
          - node2.example.com:10006
        labels:
          quorate: node

  - job_name: party-a-floats
    authorization: { credentials: TOKEN }
    static_configs:
      - targets:
          - float1.example.com:10006
          - float2.example.com:10006
        labels:
          quorate: firewall

  - job_name: party-a-bridges
    authorization: { credentials: TOKEN }
    static_configs:
      - targets:
          - bridge1.example.com:10006
          - bridge2.example.com:10006
        labels:
          quorate: firewall

  - job_name: network-services
    authorization: { credentials: TOKEN }
    static_configs:
      - targets:
          - network1.example.com:10006
          - network2.example.com:10006
        labels:
          quorate: network

  - job_name: orderers
    static_configs:
      - targets:
          - orderer1.example.com:8443
          - orderer2.example.com:8443
          - orderer3.example.com:8443
        labels:
          quorate: orderer

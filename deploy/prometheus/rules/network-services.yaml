# Alerts for the doorman and the network map service.
# The setup is in docs/how-to/alerts.md, and the runbooks are in docs/reference/alerts.md.
groups:
  - name: quorate-network-services
    rules:
      - alert: QuorateNetworkServicesUnavailable
        expr: count by (job) (up{quorate="network"}) unless on (job) quorate_ready == 1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "No instance of {{ $labels.job }} is ready."
          runbook_url: reference/alerts.html#quoratenetworkservicesunavailable

      - alert: QuorateNetworkRefreshFailing
        expr: increase(quorate_network_services_refresh_failures_total[5m]) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} cannot refresh the network map and the CRLs."
          runbook_url: reference/alerts.html#quoratenetworkrefreshfailing

      - alert: QuorateNetworkMapExpiresSoon
        expr: max by (job) (quorate_network_services_map_expiration_timestamp > 0) - time() < 12 * 3600
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "The network map of {{ $labels.job }} expires within 12 hours or has expired."
          runbook_url: reference/alerts.html#quoratenetworkmapexpiressoon

      - alert: QuorateNetworkCrlExpiresSoon
        expr: max by (job) (quorate_network_services_crl_expiration_timestamp > 0) - time() < 4 * 86400
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "A CRL of {{ $labels.job }} expires within 4 days or has expired."
          runbook_url: reference/alerts.html#quoratenetworkcrlexpiressoon

      - alert: QuorateNetworkRequestBacklog
        expr: max by (job) (quorate_network_services_pending_requests) > 500
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} has more than 500 pending certificate requests."
          runbook_url: reference/alerts.html#quoratenetworkrequestbacklog

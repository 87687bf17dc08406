# Alerts for a node's network map, parameters and CRLs.
# The setup is in docs/how-to/alerts.md, and the runbooks are in docs/reference/alerts.md.
groups:
  - name: quorate-members
    rules:
      - alert: QuorateNodeRevoked
        expr: max by (job) (quorate_own_certificate_revoked) == 1
        labels:
          severity: critical
        annotations:
          summary: "The certificate of {{ $labels.job }} is revoked."
          runbook_url: reference/alerts.html#quoratenoderevoked

      - alert: QuorateNodeCrlExpiresSoon
        expr: (quorate_crl_expiration_timestamp > 0) - time() < 3 * 86400
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "A CRL of {{ $labels.instance }} of {{ $labels.job }} expires within 3 days or has expired."
          runbook_url: reference/alerts.html#quoratenodecrlexpiressoon

      - alert: QuorateNodeMapStale
        expr: time() - quorate_network_map_last_success_timestamp > 900
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} receives no valid network map."
          runbook_url: reference/alerts.html#quoratenodemapstale

      - alert: QuorateNodeMapRefused
        expr: increase(quorate_network_map_poll_failures_total{reason="refused"}[5m]) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} keeps refusing the network map."
          runbook_url: reference/alerts.html#quoratenodemaprefused

      - alert: QuorateNodeNotListed
        expr: max by (job) (quorate_network_map_listed) == 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The network map does not list {{ $labels.job }}."
          runbook_url: reference/alerts.html#quoratenodenotlisted

      - alert: QuorateNodeParametersOutdated
        expr: max by (job) (quorate_network_parameters_outdated) == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} has not accepted the current network parameters."
          runbook_url: reference/alerts.html#quoratenodeparametersoutdated

# Alerts for nodes, notaries, firewalls, network services and orderers alike.
# The setup is in docs/how-to/alerts.md, and the runbooks are in docs/reference/alerts.md.
groups:
  - name: quorate-common
    rules:
      - alert: QuorateProcessDown
        expr: up{quorate!=""} == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }} of {{ $labels.job }}."
          runbook_url: reference/alerts.html#quorateprocessdown

      - alert: QuorateCertificateExpiresSoon
        expr: quorate_certificate_expiration_timestamp - time() < 30 * 86400 >= 7 * 86400
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The {{ $labels.role }} certificate of {{ $labels.instance }} expires within 30 days."
          runbook_url: reference/alerts.html#quoratecertificateexpiressoon

      - alert: QuorateCertificateExpiryImminent
        expr: quorate_certificate_expiration_timestamp - time() < 7 * 86400
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "The {{ $labels.role }} certificate of {{ $labels.instance }} expires within 7 days or has expired."
          runbook_url: reference/alerts.html#quoratecertificateexpiryimminent

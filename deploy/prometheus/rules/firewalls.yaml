# Alerts for the firewall. Floats that back each other up share one `job`, and so do bridges.
# The setup is in docs/how-to/alerts.md, and the runbooks are in docs/reference/alerts.md.
groups:
  - name: quorate-firewalls
    rules:
      - alert: QuorateFirewallUnavailable
        expr: count by (job) (up{quorate="firewall"}) unless on (job) quorate_ready == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "No process of {{ $labels.job }} can forward connections."
          runbook_url: reference/alerts.html#quoratefirewallunavailable

      - alert: QuorateFirewallNotReady
        expr: quorate_ready{quorate="firewall"} == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} cannot forward connections."
          runbook_url: reference/alerts.html#quoratefirewallnotready

      - alert: QuorateFirewallRefusingConnections
        expr: rate(quorate_firewall_refused_total[5m]) > 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} refuses many connections."
          runbook_url: reference/alerts.html#quoratefirewallrefusingconnections

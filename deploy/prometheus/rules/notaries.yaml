# Alerts for notaries, in addition to those for nodes.
# The setup is in docs/how-to/alerts.md, and the runbooks are in docs/reference/alerts.md.
groups:
  - name: quorate-notaries
    rules:
      # This alert and the next need `notaryHealthCheck` on a node that uses the notary.
      - alert: QuorateNotaryUnavailable
        expr: max by (job, notary) (quorate_notary_check_healthy) == 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "No worker of {{ $labels.notary }} signs for {{ $labels.job }}."
          runbook_url: reference/alerts.html#quoratenotaryunavailable

      - alert: QuorateNotaryCheckFailing
        expr: |
          quorate_notary_check_healthy == 0
          and on (job, notary) quorate_notary_check_healthy == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The notary worker {{ $labels.node }} does not sign for {{ $labels.job }}."
          runbook_url: reference/alerts.html#quoratenotarycheckfailing

      # A standby that was active earlier reports 0 too.
      - alert: QuorateNotaryWorkerNotSigning
        expr: quorate_notary_serving == 0 and quorate_node_active == 1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "The notary worker {{ $labels.job }} does not sign."
          runbook_url: reference/alerts.html#quoratenotaryworkernotsigning

      - alert: QuorateNotaryClockProblem
        expr: quorate_notary_clock_problem == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The notary worker {{ $labels.job }} declines transactions with time windows."
          runbook_url: reference/alerts.html#quoratenotaryclockproblem

      - alert: QuorateNotaryOverloaded
        expr: increase(quorate_notary_overloads_total[5m]) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The notary {{ $labels.job }} keeps asking clients to retry later."
          runbook_url: reference/alerts.html#quoratenotaryoverloaded

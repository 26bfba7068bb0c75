# Alerts of a shoal cluster. Each one has its section in docs/operations.md: what it means, and what to do.
#
#   promtool check rules alerts.yaml
#   promtool test rules alerts.test.yaml
groups:
  - name: shoal
    rules:
      - alert: ShoalNodeDown
        expr: up{job="shoal"} == 0
        for: 15s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          runbook_url: docs/operations.md#shoalnodedown
      - alert: ShoalMemberDead
        expr: max by (job) (shoal_members{status="unhealthy"}) > 0
        for: 15s
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} members are dead"
          runbook_url: docs/operations.md#shoalmemberdead
      - alert: ShoalNotJoined
        expr: shoal_joined == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} has not joined the cluster and answers no requests"
          runbook_url: docs/operations.md#shoalnotjoined
      - alert: ShoalRingsDiffer
        expr: count by (job) (count by (job, ring) (shoal_ring_info)) > 1
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "The nodes have {{ $value }} different rings"
          runbook_url: docs/operations.md#shoalringsdiffer
      - alert: ShoalBelowQuorum
        expr: shoal_below_quorum == 1 and shoal_joined == 1
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} is below quorum, and refuses conditional writes, read-modify-writes and flushes"
          runbook_url: docs/operations.md#shoalbelowquorum
      - alert: ShoalAlone
        expr: shoal_members{status="healthy"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} sees no other healthy member, so no entry has a second copy"
          runbook_url: docs/operations.md#shoalalone
      - alert: ShoalMemberUnreachable
        expr: shoal_unreached_members > 0
        for: 15s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} does not reach {{ $value }} members over TCP or UDP"
          runbook_url: docs/operations.md#shoalmemberunreachable
      - alert: ShoalUnderReplicated
        expr: shoal_under_replicated_slots > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Entries of {{ $value }} slots on {{ $labels.node }} lack a copy"
          runbook_url: docs/operations.md#shoalunderreplicated
      - alert: ShoalErrors
        expr: sum by (job, node, error) (rate(shoal_errors_total{error!="joining"}[1m])) > 0
        for: 15s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} answers requests with the error {{ $labels.error }}"
          runbook_url: docs/operations.md#shoalerrors
      - alert: ShoalClockOffset
        expr: abs(shoal_clock_offset_seconds) > 1
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "The clocks of {{ $labels.node }} and {{ $labels.member }} are {{ $value }} s apart"
          runbook_url: docs/operations.md#shoalclockoffset
      - alert: ShoalFewFiles
        expr: process_open_fds{job="shoal"} / process_max_fds > 0.8
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} has opened {{ $value | humanizePercentage }} of the files that it may open"
          runbook_url: docs/operations.md#shoalfewfiles
      - alert: ShoalLogLost
        expr: increase(shoal_log_lines_dropped_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} cannot write its log"
          runbook_url: docs/operations.md#shoalloglost
      - alert: ShoalCertificateExpires
        expr: (shoal_tls_certificate_expiry_timestamp_seconds > 0) - time() < 14 * 24 * 3600
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.node }} or its authority expires in {{ $value | humanizeDuration }}"
          runbook_url: docs/operations.md#shoalcertificateexpires

# Alerting rules for shoal. Each alert has a runbook section in docs/operations.md.
# Scrape each cluster as its own job, named `shoal` or `shoal/NAME`.
#
#   promtool check rules alerts.yaml
#   promtool test rules alerts.test.yaml
groups:
  - name: shoal
    rules:
      - alert: ShoalNodeDown
        expr: up{job=~"shoal(/.+)?"} == 0
        for: 15s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is not responding"
          runbook: docs/operations.md#shoalnodedown
      - alert: ShoalMemberDead
        expr: max by (job) (shoal_members{status="unhealthy"}) > 0
        for: 15s
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} members of {{ $labels.job }} are dead"
          runbook: docs/operations.md#shoalmemberdead
      - alert: ShoalNotJoined
        expr: shoal_joined == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} has not joined the cluster and is not serving requests"
          runbook: docs/operations.md#shoalnotjoined
      - alert: ShoalRingsDiffer
        expr: count by (job) (count by (job, ring) (shoal_ring_info)) > 1
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "The nodes of {{ $labels.job }} have {{ $value }} different rings"
          runbook: docs/operations.md#shoalringsdiffer
      - alert: ShoalBelowQuorum
        expr: shoal_below_quorum == 1 and shoal_joined == 1
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} is below the quorum and refuses its clients"
          runbook: docs/operations.md#shoalbelowquorum
      - alert: ShoalKeysLost
        # The second term covers a node that has lost keys before its first scrape.
        expr: >-
          sum by (job, cause) (increase(shoal_lost_slots_total[5m]) > 0
          or (shoal_lost_slots_total > 0 and on (job, instance) time() - process_start_time_seconds < 300))
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has lost keys ({{ $labels.cause }}), so sessions and locks may be gone"
          runbook: docs/operations.md#shoalkeyslost
      - alert: ShoalNodeIsolated
        expr: shoal_members{status="healthy"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} sees no other healthy member, so no entry has a second replica"
          runbook: docs/operations.md#shoalnodeisolated
      - alert: ShoalMemberUnreachable
        expr: shoal_unreachable_members > 0
        for: 15s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} cannot reach {{ $value }} members over TCP or UDP"
          runbook: docs/operations.md#shoalmemberunreachable
      - alert: ShoalNodeExcluded
        expr: max by (job) (shoal_excluded_members) > 0
        for: 15s
        labels: {severity: warning}
        annotations:
          summary: "A node of {{ $labels.job }} is excluded from the ring and owns no slots"
          runbook: docs/operations.md#shoalnodeexcluded
      - alert: ShoalUnderReplicated
        expr: shoal_under_replicated_slots > 0
        # The default --repair-delay, plus two minutes for the transfers.
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} slots on {{ $labels.node }} are under-replicated"
          runbook: docs/operations.md#shoalunderreplicated
      - alert: ShoalErrors
        expr: sum by (job, node, error) (rate(shoal_errors_total{error!~"joining|out_of_memory"}[1m])) > 0
        for: 15s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} is failing requests with the error {{ $labels.error }}"
          runbook: docs/operations.md#shoalerrors
      - alert: ShoalOutOfMemory
        expr: rate(shoal_errors_total{error="out_of_memory"}[1m]) > 0
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} is rejecting writes because the cache is out of memory"
          runbook: docs/operations.md#shoaloutofmemory
      - alert: ShoalCommandsRefused
        expr: increase(shoal_refused_commands_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} is refusing commands that are unsupported or too large"
          runbook: docs/operations.md#shoalcommandsrefused
      - alert: ShoalReloadFailed
        expr: shoal_reload_failed == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} failed to reload its configuration, and may be unable to restart"
          runbook: docs/operations.md#shoalreloadfailed
      - alert: ShoalClockOffset
        expr: abs(shoal_clock_offset_seconds) > 1
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "Clock skew between {{ $labels.node }} and {{ $labels.member }} is {{ $value }} s"
          runbook: docs/operations.md#shoalclockoffset
      - alert: ShoalFileDescriptorsHigh
        expr: process_open_fds{job=~"shoal(/.+)?"} / process_max_fds > 0.8
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} is using {{ $value | humanizePercentage }} of its file descriptor limit"
          runbook: docs/operations.md#shoalfiledescriptorshigh
      - alert: ShoalLogLinesDropped
        expr: increase(shoal_log_lines_dropped_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} is dropping log lines"
          runbook: docs/operations.md#shoalloglinesdropped
      - alert: ShoalCertificateExpires
        expr: (shoal_tls_certificate_expiry_timestamp_seconds > 0) - time() < 14 * 24 * 3600
        labels: {severity: warning}
        annotations:
          summary: "The TLS certificate or CA certificate of {{ $labels.node }} expires in {{ $value | humanizeDuration }}"
          runbook: docs/operations.md#shoalcertificateexpires

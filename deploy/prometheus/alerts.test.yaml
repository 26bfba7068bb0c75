# Each alert is inactive in a healthy cluster, fires while its condition holds, and resolves afterward.
rule_files: [alerts.yaml]
evaluation_interval: 5s
tests:
  - name: healthy cluster
    interval: 5s
    input_series:
      - {series: 'up{job="shoal", instance="a"}', values: 1x60}
      - {series: 'shoal_joined{job="shoal", node="a"}', values: 1x60}
      - {series: 'shoal_below_quorum{job="shoal", node="a"}', values: 0x60}
      - {series: 'shoal_lost_slots_total{job="shoal", node="a", cause="transaction"}', values: 8x60}
      - {series: 'shoal_ring_info{job="shoal", node="a", ring="00ff"}', values: 1x60}
      - {series: 'shoal_ring_info{job="shoal", node="b", ring="00ff"}', values: 1x60}
      - {series: 'shoal_members{job="shoal", node="a", status="healthy"}', values: 3x60}
      - {series: 'shoal_members{job="shoal", node="a", status="unhealthy"}', values: 0x60}
      - {series: 'shoal_unreachable_members{job="shoal", node="a"}', values: 0x60}
      - {series: 'shoal_under_replicated_slots{job="shoal", node="a"}', values: 0x60}
      - {series: 'shoal_errors_total{job="shoal", node="a", error="forward_failed"}', values: 7x60}
      - {series: 'shoal_errors_total{job="shoal", node="a", error="out_of_memory"}', values: 4x60}
      - {series: 'shoal_refused_commands_total{job="shoal", node="a"}', values: 2x60}
      - {series: 'shoal_excluded_members{job="shoal", node="a"}', values: 0x60}
      - {series: 'shoal_reload_failed{job="shoal", node="a"}', values: 0x60}
      - {series: 'shoal_clock_offset_seconds{job="shoal", node="a", member="b"}', values: 0.01x60}
      - {series: 'process_open_fds{job="shoal", node="a"}', values: 100x60}
      - {series: 'process_max_fds{job="shoal", node="a"}', values: 1000x60}
      - {series: 'shoal_log_lines_dropped_total{job="shoal", node="a"}', values: 3x60}
      - {series: 'shoal_tls_certificate_expiry_timestamp_seconds{job="shoal", node="a"}', values: 5000000x60}
      - {series: 'shoal_tls_certificate_expiry_timestamp_seconds{job="shoal", node="b"}', values: 0x60}
    promql_expr_test:
      - {expr: 'count(ALERTS) or vector(0)', eval_time: 4m, exp_samples: [{labels: '{}', value: 0}]}

  - name: every alert condition holds for two minutes
    interval: 5s
    input_series:
      - {series: 'up{job="shoal", instance="a"}', values: 1x11 0x24 1x60}
      - {series: 'shoal_joined{job="shoal", node="a"}', values: 1x11 0x24 1x60}
      - {series: 'shoal_joined{job="shoal", node="b"}', values: 1x95}
      - {series: 'shoal_below_quorum{job="shoal", node="b"}', values: 0x11 1x24 0x60}
      - {series: 'shoal_lost_slots_total{job="shoal", node="a", cause="replicas"}', values: 0x11 9x84}
      - {series: 'shoal_ring_info{job="shoal", node="a", ring="00ff"}', values: 1x95}
      - {series: 'shoal_ring_info{job="shoal", node="b", ring="00ee"}', values: _x11 1x24 stale}
      - {series: 'shoal_members{job="shoal", node="a", status="healthy"}', values: 3x11 1x24 3x60}
      - {series: 'shoal_members{job="shoal", node="a", status="unhealthy"}', values: 0x11 2x24 0x60}
      - {series: 'shoal_unreachable_members{job="shoal", node="a"}', values: 0x11 1x24 0x60}
      - {series: 'shoal_under_replicated_slots{job="shoal", node="a"}', values: 0x11 9x24 0x60}
      - {series: 'shoal_errors_total{job="shoal", node="a", error="forward_failed"}', values: 0x11 1+1x24 25x60}
      - {series: 'shoal_errors_total{job="shoal", node="a", error="out_of_memory"}', values: 0x11 1+1x24 25x60}
      - {series: 'shoal_refused_commands_total{job="shoal", node="a"}', values: 0x11 1x84}
      - {series: 'shoal_excluded_members{job="shoal", node="a"}', values: 0x11 1x24 0x60}
      - {series: 'shoal_reload_failed{job="shoal", node="a"}', values: 0x11 1x24 0x60}
      - {series: 'shoal_clock_offset_seconds{job="shoal", node="a", member="b"}', values: 0x11 -20x24 0x60}
      - {series: 'process_open_fds{job="shoal", node="a"}', values: 100x11 900x24 100x60}
      - {series: 'process_max_fds{job="shoal", node="a"}', values: 1000x95}
      - {series: 'shoal_log_lines_dropped_total{job="shoal", node="a"}', values: 0x11 5x84}
      - {series: 'shoal_tls_certificate_expiry_timestamp_seconds{job="shoal", node="a"}', values: 5000000x11 1000000x24 5000000x60}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 2m55s
        exp_samples:
          - {labels: '{alertname="ShoalNodeDown"}', value: 1}
          - {labels: '{alertname="ShoalMemberDead"}', value: 1}
          - {labels: '{alertname="ShoalNotJoined"}', value: 1}
          - {labels: '{alertname="ShoalRingsDiffer"}', value: 1}
          - {labels: '{alertname="ShoalBelowQuorum"}', value: 1}
          - {labels: '{alertname="ShoalKeysLost"}', value: 1}
          - {labels: '{alertname="ShoalNodeIsolated"}', value: 1}
          - {labels: '{alertname="ShoalMemberUnreachable"}', value: 1}
          - {labels: '{alertname="ShoalErrors"}', value: 1}
          - {labels: '{alertname="ShoalOutOfMemory"}', value: 1}
          - {labels: '{alertname="ShoalCommandsRefused"}', value: 1}
          - {labels: '{alertname="ShoalNodeExcluded"}', value: 1}
          - {labels: '{alertname="ShoalReloadFailed"}', value: 1}
          - {labels: '{alertname="ShoalClockOffset"}', value: 1}
          - {labels: '{alertname="ShoalFileDescriptorsHigh"}', value: 1}
          - {labels: '{alertname="ShoalLogLinesDropped"}', value: 1}
          - {labels: '{alertname="ShoalCertificateExpires"}', value: 1}
      - {expr: 'count(ALERTS) or vector(0)', eval_time: 7m30s, exp_samples: [{labels: '{}', value: 0}]}

  - name: under-replication outlasts the repair delay
    interval: 5s
    input_series:
      - {series: 'shoal_under_replicated_slots{job="shoal", node="a"}', values: 9x48 0x24}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 3m30s
        exp_samples:
          - {labels: '{alertname="ShoalUnderReplicated"}', value: 1}
      - {expr: 'count(ALERTS) or vector(0)', eval_time: 5m, exp_samples: [{labels: '{}', value: 0}]}

  - name: a restarted node has lost keys before its first scrape
    interval: 5s
    input_series:
      - {series: 'shoal_lost_slots_total{job="shoal", instance="a", cause="replicas"}', values: 9x96}
      - {series: 'process_start_time_seconds{job="shoal", instance="a"}', values: 0x96}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="ShoalKeysLost"}', value: 1}
      - {expr: 'count(ALERTS) or vector(0)', eval_time: 6m, exp_samples: [{labels: '{}', value: 0}]}

  - name: each job is a cluster
    interval: 5s
    input_series:
      - {series: 'shoal_ring_info{job="shoal/cache", node="a", ring="00ff"}', values: 1x60}
      - {series: 'shoal_ring_info{job="shoal/sessions", node="a", ring="00ee"}', values: 1x60}
      - {series: 'up{job="shoal/sessions", instance="b"}', values: 0x60}
      - {series: 'up{job="shoal-exporter", instance="c"}', values: 0x60}
    promql_expr_test:
      - expr: 'count by (alertname, job) (ALERTS)'
        eval_time: 4m
        exp_samples: [{labels: '{alertname="ShoalNodeDown", job="shoal/sessions"}', value: 1}]

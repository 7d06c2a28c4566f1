# Alerting rules for Prometheus, on the output of `rallypoint status LOG_DIR --metrics`.
# None of them fires because a job has succeeded, or because an operator has stopped it.
groups:
  - name: rallypoint
    rules:
      - alert: RallypointJobDead
        expr: rallypoint_job_ending{outcome=~"failed|unknown"} == 1
        for: 2m
        annotations:
          summary: "Run {{ $labels.run_id }} has ended, and its outcome is {{ $labels.outcome }}."
      - alert: RallypointJobHung
        # Allow for your longest restart or evaluation, and 5 minutes by which the history can lag.
        expr: time() - rallypoint_job_last_progress_timestamp_seconds > 900 unless ignoring (outcome) rallypoint_job_ending == 1
        annotations:
          summary: "Run {{ $labels.run_id }} has made no progress for {{ $value | humanizeDuration }}."
      - alert: RallypointHostKeepsFailing
        expr: sum by (host) (rallypoint_host_failures) >= 3
        annotations:
          summary: "{{ $labels.host }} has failed {{ $value }} times."

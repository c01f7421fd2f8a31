# The alerts about scheduled jobs.
#
# Run with: promtool test rules jobs.yml
rule_files: [../aioelect.rules.yml]
evaluation_interval: 15s

tests:
  - name: failed runs are reported, even from before the first scrape, but cancelled runs are not
    interval: 1m
    input_series:
      - { series: 'aioelect_job_runs_total{scheduler="shop", name="mail", outcome="failed"}', values: "0x19 1x20" }
      - { series: 'aioelect_job_runs_total{scheduler="shop", name="sync", outcome="crashed"}', values: "_x20 1x20" }
      - { series: 'aioelect_job_runs_total{scheduler="shop", name="healthy", outcome="succeeded"}', values: "0+1x40" }
      - { series: 'aioelect_job_runs_total{scheduler="shop", name="healthy", outcome="cancelled"}', values: "_x18 1+1x22" }
    alert_rule_test:
      - { eval_time: 19m, alertname: AioelectJobFailed }
      - eval_time: 21m
        alertname: AioelectJobFailed
        exp_alerts:
          - exp_labels: { scheduler: shop, name: mail, severity: warning }
            exp_annotations:
              summary: "shop: a run of mail has failed, and has no retries left"
              runbook: docs/operations/monitoring.md#job-failed
          - exp_labels: { scheduler: shop, name: sync, severity: warning }
            exp_annotations:
              summary: "shop: a run of sync has failed, and has no retries left"
              runbook: docs/operations/monitoring.md#job-failed
      - { eval_time: 38m, alertname: AioelectJobFailed }

  - name: a job that doesn't start is overdue, but a running or paused job is not
    interval: 1m
    input_series:
      - { series: 'aioelect_job_next_run_timestamp_seconds{scheduler="shop", name="mail", instance="a"}', values: "60x20" }
      - { series: 'aioelect_job_next_run_timestamp_seconds{scheduler="shop", name="healthy", instance="a"}', values: "60x20" }
      - { series: 'aioelect_job_next_run_timestamp_seconds{scheduler="shop", name="healthy", instance="b"}', values: "60 86460x19" }
      - { series: 'aioelect_job_next_run_timestamp_seconds{scheduler="shop", name="mail", instance="b"}', values: "NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN" }
      - { series: 'aioelect_job_next_run_timestamp_seconds{scheduler="shop", name="paused", instance="a"}', values: "60 NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN" }
      - { series: 'aioelect_job_next_run_timestamp_seconds{scheduler="shop", name="paused", instance="b"}', values: "0x20" }
    alert_rule_test:
      - { eval_time: 5m, alertname: AioelectJobOverdue }
      - eval_time: 11m
        alertname: AioelectJobOverdue
        exp_alerts:
          - exp_labels: { scheduler: shop, name: mail, severity: warning }
            exp_annotations:
              summary: "shop: mail should have started 10m 0s ago"
              runbook: docs/operations/monitoring.md#job-overdue

  - name: a job that runs for over an hour is reported, unless it has ended or its worker was killed
    interval: 1m
    input_series:
      - { series: 'aioelect_job_running_since_timestamp_seconds{scheduler="shop", name="export", instance="a"}', values: "60x70" }
      - { series: 'aioelect_job_running_deadline_timestamp_seconds{scheduler="shop", name="export", instance="a"}', values: "12+60x70" }
      - { series: 'aioelect_job_running_since_timestamp_seconds{scheduler="shop", name="ended", instance="a"}', values: "60x50 0x19" }
      - { series: 'aioelect_job_running_deadline_timestamp_seconds{scheduler="shop", name="ended", instance="a"}', values: "12+60x50 0x19" }
      - { series: 'aioelect_job_running_since_timestamp_seconds{scheduler="shop", name="killed", instance="a"}', values: "60x70" }
      - { series: 'aioelect_job_running_deadline_timestamp_seconds{scheduler="shop", name="killed", instance="a"}', values: "72x70" }
    alert_rule_test:
      - { eval_time: 60m, alertname: AioelectJobRunningTooLong }
      - eval_time: 66m
        alertname: AioelectJobRunningTooLong
        exp_alerts:
          - exp_labels: { scheduler: shop, name: export, instance: a, severity: warning }
            exp_annotations:
              summary: "shop: export has been running on a for 1h 5m 0s"
              runbook: docs/operations/monitoring.md#job-running-too-long

  - name: a job that stays paused for hours is reported, even if a deploy replaces its instance
    interval: 2m
    input_series:
      - { series: 'aioelect_job_paused{scheduler="shop", name="export", instance="a"}', values: "1x60 stale" }
      - { series: 'aioelect_job_paused{scheduler="shop", name="export", instance="b"}', values: "0x61 1x70" }
      - { series: 'aioelect_job_paused{scheduler="shop", name="resumed", instance="b"}', values: "1x100 0x30" }
    alert_rule_test:
      - { eval_time: 3h50m, alertname: AioelectJobPaused }
      - eval_time: 4h10m
        alertname: AioelectJobPaused
        exp_alerts:
          - exp_labels: { scheduler: shop, name: export, severity: info }
            exp_annotations:
              summary: "shop: export has been paused for more than 4 hours"
              runbook: docs/operations/monitoring.md#job-paused

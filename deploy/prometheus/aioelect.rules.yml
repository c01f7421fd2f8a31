# Alerts for aioelect. They expect a scrape at least every 30 s, and clocks that agree within about a second.
#
# An instance leads if its leads_until timestamp is later than the scrape. Unlike is_leader, that is right even for a
# dead worker whose files another worker reports. An election counts if somebody has campaigned in the last hour.
#
# "unless ... offset" catches a counter whose first scraped value is 1, which increase() would miss.
groups:
  - name: aioelect
    rules:
      - record: name:leader_election_leaders:count
        expr: |
          count by (name) (
            leader_election_leads_until_timestamp_seconds > timestamp(leader_election_leads_until_timestamp_seconds)
          )
          or
          0 * max by (name) (max_over_time(leader_election_campaigns[1h]) > 0)

      - alert: AioelectNobodyLeads
        # For more than twice the election's ttl.
        expr: |
          (
            time() - max by (name) (last_over_time(leader_election_leads_until_timestamp_seconds[1h]) > 0)
            > 2 * max by (name) (last_over_time(leader_election_ttl_seconds[1h]))
          )
          and on (name) name:leader_election_leaders:count == 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.name }}: nobody has led for {{ $value | humanizeDuration }}"
          runbook: docs/operations/monitoring.md#nobody-leads

      - alert: AioelectNobodyLedYet
        # There is no last leader to count from.
        expr: |
          name:leader_election_leaders:count == 0
          unless on (name) last_over_time(leader_election_leads_until_timestamp_seconds[1h]) > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.name }}: instances campaign, but none has led yet"
          runbook: docs/operations/monitoring.md#nobody-leads

      - alert: AioelectTwoLeaders
        # A hand-over between two scrapes looks like two leaders for a moment.
        expr: |
          name:leader_election_leaders:count > 1
          and on (name) max by (name) (max_over_time(leader_election_campaigns[1h])) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.name }}: {{ $value }} instances lead at the same time"
          runbook: docs/operations/monitoring.md#two-leaders

      - alert: AioelectLockTaken
        # A split brain is often shorter than a scrape interval: this is its trace.
        expr: |
          sum by (name) (increase(leader_election_terms_ended_total{reason="taken"}[15m])) > 0
          or
          sum by (name) (leader_election_terms_ended_total{reason="taken"} unless leader_election_terms_ended_total{reason="taken"} offset 15m) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.name }}: a holder was told that it had lost the lock; two instances may have worked at once"
          runbook: docs/operations/monitoring.md#lock-taken

      - alert: AioelectFlapping
        expr: |
          sum by (name) (increase(leader_election_acquired_total[10m])) > 10
          and on (name) max by (name) (max_over_time(leader_election_campaigns[1h])) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.name }}: the leader has changed {{ $value | humanize }} times in 10 minutes"
          runbook: docs/operations/monitoring.md#flapping

      - alert: AioelectReleaseAlreadyLost
        expr: |
          sum by (name) (increase(leader_election_release_already_lost_total[15m])) > 0
          or
          sum by (name) (leader_election_release_already_lost_total unless leader_election_release_already_lost_total offset 15m) > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.name }}: work went on after its lock had run out"
          runbook: docs/operations/monitoring.md#release-already-lost

      - alert: AioelectRenewalsFailing
        expr: |
          sum by (name) (increase(leader_election_renewal_failure_total[5m])) > 2
          or
          sum by (name) (increase(leader_election_terms_ended_total{reason="expired"}[5m])) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.name }}: renewals keep failing, or a lock has expired"
          runbook: docs/operations/monitoring.md#renewals-failing

      - alert: AioelectWorkFailing
        # One error is a matter for the log. This is work that fails on every instance, or at every turn.
        expr: sum by (name) (increase(leader_election_work_failed_total[10m])) > 5
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.name }}: the leader's work fails again and again"
          runbook: docs/operations/monitoring.md#work-failing

      - alert: AioelectWorkOverrun
        expr: |
          sum by (name) (increase(leader_election_work_overrun_total[15m])) > 0
          or
          sum by (name) (leader_election_work_overrun_total unless leader_election_work_overrun_total offset 15m) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.name }}: work was still running a ttl after it was cancelled"
          runbook: docs/operations/monitoring.md#work-overrun

      - alert: AioelectJobFailed
        expr: |
          sum by (scheduler, name) (increase(aioelect_job_runs_total{outcome!~"succeeded|cancelled"}[15m])) > 0
          or
          sum by (scheduler, name) (
            aioelect_job_runs_total{outcome!~"succeeded|cancelled"} unless aioelect_job_runs_total offset 15m
          ) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.scheduler }}: a run of {{ $labels.name }} has failed, and has no retries left"
          runbook: docs/operations/monitoring.md#job-failed

      - alert: AioelectJobOverdue
        # Instances that wait for the job's lock still report the run that is in hand, so the latest time counts.
        # A paused job, and one that an instance no longer follows, is NaN. A forked child reports 0.
        expr: time() - max by (scheduler, name) (aioelect_job_next_run_timestamp_seconds > 0) > 300
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.scheduler }}: {{ $labels.name }} should have started {{ $value | humanizeDuration }} ago"
          runbook: docs/operations/monitoring.md#job-overdue

# promtool test rules aioelect.rules.test.yml
#
# Time starts at 0 and scrapes come every 15 s. A leader with ttl 15 s has its term renewed up to 12 s after each scrape:
# "12+15xN". Each alert has a case in which it fires and cases in which it must not.
rule_files: [aioelect.rules.yml]
evaluation_interval: 15s

tests:
  - name: one leads, for an hour, among locks that nobody holds; nothing fires
    interval: 15m
    input_series:
      - { series: 'leader_election_leads_until_timestamp_seconds{name="shop", instance="a"}', values: "12+900x4" }
      - { series: 'leader_election_leads_until_timestamp_seconds{name="shop", instance="b"}', values: "0x4" }
      - { series: 'leader_election_campaigns{name="shop", instance="a"}', values: "1x4" }
      - { series: 'leader_election_campaigns{name="shop", instance="b"}', values: "1x4" }
      - { series: 'leader_election_ttl_seconds{name="shop", instance="a"}', values: "15x4" }
      - { series: 'leader_election_acquired_total{name="shop", instance="a"}', values: "1x4" }
      - { series: 'leader_election_terms_ended_total{name="shop", reason="released", instance="a"}', values: "0x4" }
      - { series: 'leader_election_leads_until_timestamp_seconds{name="_locks", instance="a"}', values: "0x4" }
      - { series: 'leader_election_acquired_total{name="_locks", instance="a"}', values: "0+9000x4" }
    promql_expr_test:
      - expr: name:leader_election_leaders:count
        eval_time: 1h
        exp_samples: [{ labels: 'name:leader_election_leaders:count{name="shop"}', value: 1 }]
    alert_rule_test:
      - { eval_time: 1h, alertname: AioelectNobodyLeads }
      - { eval_time: 1h, alertname: AioelectNobodyLedYet }
      - { eval_time: 1h, alertname: AioelectTwoLeaders }
      - { eval_time: 1h, alertname: AioelectLockTaken }
      - { eval_time: 1h, alertname: AioelectFlapping }
      - { eval_time: 1h, alertname: AioelectReleaseAlreadyLost }
      - { eval_time: 1h, alertname: AioelectRenewalsFailing }
      - { eval_time: 1h, alertname: AioelectWorkOverrun }

  - name: the leader is killed and nobody takes over
    interval: 15s
    input_series: # the last scrape of it is that at 60 s: it had led until 72 s at least
      - { series: 'leader_election_leads_until_timestamp_seconds{name="shop", instance="a"}', values: "12+15x4 stale" }
      - { series: 'leader_election_leads_until_timestamp_seconds{name="shop", instance="b"}', values: "0x20" }
      - { series: 'leader_election_campaigns{name="shop", instance="a"}', values: "1x4 stale" }
      - { series: 'leader_election_campaigns{name="shop", instance="b"}', values: "1x20" }
      - { series: 'leader_election_ttl_seconds{name="shop", instance="b"}', values: "15x20" }
    alert_rule_test:
      - { eval_time: 90s, alertname: AioelectNobodyLeads } # 18 s: somebody may be about to take over
      - eval_time: 105s # 33 s, more than 2 ttl
        alertname: AioelectNobodyLeads
        exp_alerts:
          - exp_labels: { name: shop, severity: critical }
            exp_annotations:
              summary: "shop: nobody has led for 33s"
              runbook: docs/operations/monitoring.md#nobody-leads

  - name: the same with a ttl of a minute waits for two minutes
    interval: 15s
    input_series:
      - { series: 'leader_election_leads_until_timestamp_seconds{name="shop", instance="a"}', values: "48+15x4 108x20" }
      - { series: 'leader_election_campaigns{name="shop", instance="a"}', values: "1x24" }
      - { series: 'leader_election_ttl_seconds{name="shop", instance="a"}', values: "60x24" }
    alert_rule_test:
      - { eval_time: 225s, alertname: AioelectNobodyLeads }
      - eval_time: 240s
        alertname: AioelectNobodyLeads
        exp_alerts:
          - exp_labels: { name: shop, severity: critical }
            exp_annotations:
              summary: "shop: nobody has led for 2m 12s"
              runbook: docs/operations/monitoring.md#nobody-leads

  - name: all instances are gone
    interval: 15s
    input_series:
      - { series: 'leader_election_leads_until_timestamp_seconds{name="shop", instance="a"}', values: "12+15x4 stale" }
      - { series: 'leader_election_campaigns{name="shop", instance="a"}', values: "1x4 stale" }
      - { series: 'leader_election_ttl_seconds{name="shop", instance="a"}', values: "15x4 stale" }
    alert_rule_test:
      - eval_time: 120s
        alertname: AioelectNobodyLeads
        exp_alerts:
          - exp_labels: { name: shop, severity: critical }
            exp_annotations:
              summary: "shop: nobody has led for 48s"
              runbook: docs/operations/monitoring.md#nobody-leads

  - name: a killed leader is replaced within the ttl
    interval: 15s
    input_series:
      - { series: 'leader_election_leads_until_timestamp_seconds{name="shop", instance="a"}', values: "12+15x4 stale" }
      - { series: 'leader_election_leads_until_timestamp_seconds{name="shop", instance="b"}', values: "0x5 102+15x20" }
      - { series: 'leader_election_campaigns{name="shop", instance="b"}', values: "1x26" }
      - { series: 'leader_election_ttl_seconds{name="shop", instance="b"}', values: "15x26" }
    alert_rule_test:
      - { eval_time: 90s, alertname: AioelectNobodyLeads }
      - { eval_time: 105s, alertname: AioelectNobodyLeads }
      - { eval_time: 300s, alertname: AioelectNobodyLeads }
      - { eval_time: 300s, alertname: AioelectTwoLeaders }

  - name: instances campaign and nobody ever led, as where the store can't be reached
    interval: 15s
    input_series:
      - { series: 'leader_election_leads_until_timestamp_seconds{name="shop", instance="a"}', values: "0x20" }
      - { series: 'leader_election_campaigns{name="shop", instance="a"}', values: "1x20" }
      - { series: 'leader_election_ttl_seconds{name="shop", instance="a"}', values: "15x20" }
    alert_rule_test:
      - { eval_time: 105s, alertname: AioelectNobodyLedYet }
      - eval_time: 135s
        alertname: AioelectNobodyLedYet
        exp_alerts:
          - exp_labels: { name: shop, severity: critical }
            exp_annotations:
              summary: "shop: instances campaign, but none has led yet"
              runbook: docs/operations/monitoring.md#nobody-leads

  - name: two instances hold locks, and then none does
    interval: 15s
    input_series:
      - { series: 'leader_election_leads_until_timestamp_seconds{name="_locks", instance="a"}', values: "12+15x20 0x20" }
      - { series: 'leader_election_leads_until_timestamp_seconds{name="_locks", instance="b"}', values: "12+15x20 0x20" }
    alert_rule_test:
      - { eval_time: 300s, alertname: AioelectTwoLeaders }
      - { eval_time: 600s, alertname: AioelectNobodyLeads }
      - { eval_time: 600s, alertname: AioelectNobodyLedYet }

  - name: two instances lead, and go on doing so
    interval: 15s
    input_series:
      - { series: 'leader_election_leads_until_timestamp_seconds{name="shop", instance="a"}', values: "12+15x20" }
      - { series: 'leader_election_leads_until_timestamp_seconds{name="shop", instance="b"}', values: "0x3 72+15x16" }
      - { series: 'leader_election_campaigns{name="shop", instance="a"}', values: "1x20" }
    alert_rule_test:
      - { eval_time: 105s, alertname: AioelectTwoLeaders }
      - eval_time: 120s
        alertname: AioelectTwoLeaders
        exp_alerts:
          - exp_labels: { name: shop, severity: critical }
            exp_annotations:
              summary: "shop: 2 instances lead at the same time"
              runbook: docs/operations/monitoring.md#two-leaders

  - name: two workers behind one port lead
    interval: 15s
    input_series:
      - { series: 'leader_election_leads_until_timestamp_seconds{name="shop", instance="a", pid="1"}', values: "12+15x20" }
      - { series: 'leader_election_leads_until_timestamp_seconds{name="shop", instance="a", pid="2"}', values: "12+15x20" }
      - { series: 'leader_election_campaigns{name="shop", instance="a"}', values: "2x20" }
    alert_rule_test:
      - eval_time: 120s
        alertname: AioelectTwoLeaders
        exp_alerts:
          - exp_labels: { name: shop, severity: critical }
            exp_annotations:
              summary: "shop: 2 instances lead at the same time"
              runbook: docs/operations/monitoring.md#two-leaders

  - name: a worker was killed and left its files; another one leads
    interval: 15s
    input_series:
      - { series: 'leader_election_leads_until_timestamp_seconds{name="shop", instance="a", pid="1"}', values: "12+15x4 72x20" }
      - { series: 'leader_election_leads_until_timestamp_seconds{name="shop", instance="a", pid="2"}', values: "0x5 102+15x20" }
      - { series: 'leader_election_is_leader{name="shop", instance="a"}', values: "1x5 2x20" } # as the original collector says
      - { series: 'leader_election_campaigns{name="shop", instance="a"}', values: "2x26" }
      - { series: 'leader_election_ttl_seconds{name="shop", instance="a"}', values: "15x26" }
    alert_rule_test:
      - { eval_time: 300s, alertname: AioelectTwoLeaders }
      - { eval_time: 300s, alertname: AioelectNobodyLeads }

  - name: a hand-over between two scrapes looks like two leaders for one interval
    interval: 15s
    input_series:
      - { series: 'leader_election_leads_until_timestamp_seconds{name="shop", instance="a"}', values: "12+15x4 64x20" }
      - { series: 'leader_election_leads_until_timestamp_seconds{name="shop", instance="b"}', values: "0x3 72+15x20" }
      - { series: 'leader_election_campaigns{name="shop", instance="a"}', values: "1x24" }
    alert_rule_test:
      - { eval_time: 60s, alertname: AioelectTwoLeaders }
      - { eval_time: 75s, alertname: AioelectTwoLeaders }
      - { eval_time: 150s, alertname: AioelectTwoLeaders }

  - name: scrapes once a minute, ttl 15 s; all is well
    interval: 1m
    input_series:
      - { series: 'leader_election_leads_until_timestamp_seconds{name="shop", instance="a"}', values: "10+60x20" }
      - { series: 'leader_election_campaigns{name="shop", instance="a"}', values: "1x20" }
      - { series: 'leader_election_ttl_seconds{name="shop", instance="a"}', values: "15x20" }
    alert_rule_test:
      - { eval_time: 10m, alertname: AioelectNobodyLeads }
      - { eval_time: 645s, alertname: AioelectNobodyLeads }

  - name: a lock was taken
    interval: 15s
    input_series:
      - { series: 'leader_election_terms_ended_total{name="shop", reason="taken", instance="a"}', values: "0x79 1x80" }
      - { series: 'leader_election_terms_ended_total{name="shop", reason="expired", instance="a"}', values: "0+1x160" }
    alert_rule_test:
      - { eval_time: 19m, alertname: AioelectLockTaken }
      - eval_time: 21m
        alertname: AioelectLockTaken
        exp_alerts:
          - exp_labels: { name: shop, severity: warning }
            exp_annotations:
              summary: "shop: a holder was told that it had lost the lock; two instances may have worked at once"
              runbook: docs/operations/monitoring.md#lock-taken
      - { eval_time: 38m, alertname: AioelectLockTaken }

  - name: leadership changes twice a minute; a lock changes hands all the time
    interval: 15s
    input_series:
      - { series: 'leader_election_acquired_total{name="shop", instance="a"}', values: "0+0.25x80" }
      - { series: 'leader_election_acquired_total{name="shop", instance="b"}', values: "0+0.25x80" }
      - { series: 'leader_election_campaigns{name="shop", instance="a"}', values: "1x80" }
      - { series: 'leader_election_acquired_total{name="_locks", instance="a"}', values: "0+100x80" }
    alert_rule_test:
      - eval_time: 15m
        alertname: AioelectFlapping
        exp_alerts:
          - exp_labels: { name: shop, severity: warning }
            exp_annotations:
              summary: "shop: the leader has changed 20 times in 10 minutes"
              runbook: docs/operations/monitoring.md#flapping

  - name: a rolling deploy of six instances
    interval: 15s
    input_series:
      - { series: 'leader_election_acquired_total{name="shop", instance="a"}', values: "0 1 2 3 4 5 6x40" }
      - { series: 'leader_election_campaigns{name="shop", instance="a"}', values: "1x46" }
    alert_rule_test:
      - { eval_time: 2m, alertname: AioelectFlapping }
      - { eval_time: 10m, alertname: AioelectFlapping }

  - name: a release was answered 0
    interval: 15s
    input_series:
      - { series: 'leader_election_release_already_lost_total{name="shop", instance="a"}', values: "0x79 1x80" }
      - { series: 'leader_election_release_already_lost_total{name="well", instance="a"}', values: "0x160" }
    alert_rule_test:
      - { eval_time: 19m, alertname: AioelectReleaseAlreadyLost }
      - eval_time: 21m
        alertname: AioelectReleaseAlreadyLost
        exp_alerts:
          - exp_labels: { name: shop, severity: critical }
            exp_annotations:
              summary: "shop: work went on after its lock had run out"
              runbook: docs/operations/monitoring.md#release-already-lost

  - name: the first lock was made and lost between two scrapes, so that the count starts at 1
    interval: 15s
    input_series:
      - { series: 'leader_election_release_already_lost_total{name="_locks", instance="a"}', values: "_x8 1x120" }
      - { series: 'leader_election_terms_ended_total{name="_locks", reason="taken", instance="a"}', values: "_x8 1x120" }
      - { series: 'leader_election_work_overrun_total{name="_locks", instance="a"}', values: "_x8 1x120" }
    alert_rule_test:
      - { eval_time: 105s, alertname: AioelectReleaseAlreadyLost }
      - eval_time: 150s
        alertname: AioelectReleaseAlreadyLost
        exp_alerts:
          - exp_labels: { name: _locks, severity: critical }
            exp_annotations:
              summary: "_locks: work went on after its lock had run out"
              runbook: docs/operations/monitoring.md#release-already-lost
      - eval_time: 150s
        alertname: AioelectLockTaken
        exp_alerts:
          - exp_labels: { name: _locks, severity: warning }
            exp_annotations:
              summary: "_locks: a holder was told that it had lost the lock; two instances may have worked at once"
              runbook: docs/operations/monitoring.md#lock-taken
      - eval_time: 150s
        alertname: AioelectWorkOverrun
        exp_alerts:
          - exp_labels: { name: _locks, severity: warning }
            exp_annotations:
              summary: "_locks: work was still running a ttl after it was cancelled"
              runbook: docs/operations/monitoring.md#work-overrun
      - { eval_time: 25m, alertname: AioelectReleaseAlreadyLost }
      - { eval_time: 25m, alertname: AioelectLockTaken }
      - { eval_time: 25m, alertname: AioelectWorkOverrun }

  - name: one failed renewal is no alert, but several are, and so is an expiry
    interval: 15s
    input_series:
      - { series: 'leader_election_renewal_failure_total{name="shop", instance="a"}', values: "0x3 3x20" }
      - { series: 'leader_election_renewal_failure_total{name="well", instance="a"}', values: "0x3 1x20" }
      # A busy process: it ran out before its second try had failed.
      - { series: 'leader_election_renewal_failure_total{name="busy", instance="a"}', values: "0x3 1x20" }
      - { series: 'leader_election_terms_ended_total{name="busy", reason="expired", instance="a"}', values: "0x3 1x20" }
    alert_rule_test:
      - { eval_time: 45s, alertname: AioelectRenewalsFailing }
      - eval_time: 75s
        alertname: AioelectRenewalsFailing
        exp_alerts:
          - exp_labels: { name: shop, severity: warning }
            exp_annotations:
              summary: "shop: renewals keep failing, or a lock has expired"
              runbook: docs/operations/monitoring.md#renewals-failing
          - exp_labels: { name: busy, severity: warning }
            exp_annotations:
              summary: "busy: renewals keep failing, or a lock has expired"
              runbook: docs/operations/monitoring.md#renewals-failing

  - name: the work fails again and again
    interval: 15s
    input_series:
      - { series: 'leader_election_work_failed_total{name="shop", instance="a"}', values: "0x8 4x80" }
      - { series: 'leader_election_work_failed_total{name="shop", instance="b"}', values: "0x8 4x80" }
      - { series: 'leader_election_work_failed_total{name="well", instance="a"}', values: "0x8 4x80" }
    alert_rule_test:
      - { eval_time: 1m, alertname: AioelectWorkFailing }
      - eval_time: 5m
        alertname: AioelectWorkFailing
        exp_alerts:
          - exp_labels: { name: shop, severity: warning }
            exp_annotations:
              summary: "shop: the leader's work fails again and again"
              runbook: docs/operations/monitoring.md#work-failing

  - name: cancelled work outlives its cancellation
    interval: 15s
    input_series:
      - { series: 'leader_election_work_overrun_total{name="shop", instance="a"}', values: "0x79 1x80" }
      - { series: 'leader_election_work_overrun_total{name="well", instance="a"}', values: "0x160" }
    alert_rule_test:
      - { eval_time: 19m, alertname: AioelectWorkOverrun }
      - eval_time: 21m
        alertname: AioelectWorkOverrun
        exp_alerts:
          - exp_labels: { name: shop, severity: warning }
            exp_annotations:
              summary: "shop: work was still running a ttl after it was cancelled"
              runbook: docs/operations/monitoring.md#work-overrun

  - name: runs fail, one of them before the first scrape
    interval: 1m
    input_series:
      - { series: 'aioelect_job_runs_total{scheduler="shop", name="mail", outcome="failed"}', values: "0x19 1x20" }
      - { series: 'aioelect_job_runs_total{scheduler="shop", name="sync", outcome="crashed"}', values: "_x20 1x20" }
      - { series: 'aioelect_job_runs_total{scheduler="shop", name="well", outcome="succeeded"}', values: "0+1x40" }
      - { series: 'aioelect_job_runs_total{scheduler="shop", name="well", outcome="cancelled"}', values: "_x18 1+1x22" }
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

  - name: one job doesn't start; another has a long run on one instance
    interval: 1m
    input_series:
      - { series: 'aioelect_job_next_run_timestamp_seconds{scheduler="shop", name="mail", instance="a"}', values: "60x20" }
      - { series: 'aioelect_job_next_run_timestamp_seconds{scheduler="shop", name="well", instance="a"}', values: "60x20" }
      - { series: 'aioelect_job_next_run_timestamp_seconds{scheduler="shop", name="well", instance="b"}', values: "60 86460x19" }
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

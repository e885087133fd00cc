# Alerts. `severity` is `page` (somebody is woken) or `ticket` (somebody looks on a working day); `runbook` is a page in
# this repository. Unit tests: oast.alerts.test.yml, run by `promtool test rules`.
groups:
  - name: oast-objectives
    rules:
      - alert: OastQueueWaitFast
        expr: |
          oast:queue_wait_slow:ratio_rate1h > 14.4 * 0.01 and oast:queue_wait_slow:ratio_rate5m > 14.4 * 0.01
          or
          oast:queue_wait_slow:ratio_rate6h > 6 * 0.01 and oast:queue_wait_slow:ratio_rate30m > 6 * 0.01
        for: 2m
        labels:
          severity: page
        annotations:
          summary: "Tasks are waiting more than a minute for a worker; at this rate the 30-day error budget will be spent within five days."
          runbook: docs/runbooks/queue-wait.md
          runbook_url: "{{ $externalLabels.runbooks }}/queue-wait.md"
      - alert: OastQueueWaitSlow
        expr: |
          oast:queue_wait_slow:ratio_rate1d > 3 * 0.01 and oast:queue_wait_slow:ratio_rate2h > 3 * 0.01
        for: 15m
        labels:
          severity: ticket
        annotations:
          summary: "More tasks than the objective allows are waiting over a minute for a worker."
          runbook: docs/runbooks/queue-wait.md
          runbook_url: "{{ $externalLabels.runbooks }}/queue-wait.md"
      - alert: OastRunsErroredFast
        expr: |
          oast:runs_errored:ratio_rate1h > 14.4 * 0.02 and oast:runs_errored:ratio_rate5m > 14.4 * 0.02
          or
          oast:runs_errored:ratio_rate6h > 6 * 0.02 and oast:runs_errored:ratio_rate30m > 6 * 0.02
        for: 2m
        labels:
          severity: page
        annotations:
          summary: "Runs are ending as errored; at this rate the 30-day error budget will be spent within five days."
          runbook: docs/runbooks/runs-errored.md
          runbook_url: "{{ $externalLabels.runbooks }}/runs-errored.md"
      - alert: OastRunsErroredSlow
        expr: |
          oast:runs_errored:ratio_rate1d > 3 * 0.02 and oast:runs_errored:ratio_rate2h > 3 * 0.02
        for: 15m
        labels:
          severity: ticket
        annotations:
          summary: "Runs are ending as errored more often than the objective allows."
          runbook: docs/runbooks/runs-errored.md
          runbook_url: "{{ $externalLabels.runbooks }}/runs-errored.md"
  - name: oast-group
    rules:
      - alert: OastNoLeader
        expr: |
          (max(oast_raft_is_leader) or vector(0)) < 1
        for: 1m
        labels:
          severity: page
        annotations:
          summary: "The cluster has no leader: no changes are accepted and no tasks are scheduled."
          runbook: docs/runbooks/no-leader.md
          runbook_url: "{{ $externalLabels.runbooks }}/no-leader.md"
      - alert: OastMemberSilent
        expr: |
          min by (member) (oast_raft_peer_answers) < 1
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "The leader has not heard from member {{ $labels.member }}."
          runbook: docs/runbooks/member-silent.md
          runbook_url: "{{ $externalLabels.runbooks }}/member-silent.md"
      - alert: OastMemberBehind
        expr: |
          max by (member) (oast_raft_peer_lag_entries) > 10000
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: 'Member {{ $labels.member }} is {{ $value | printf "%.0f" }} entries behind the leader.'
          runbook: docs/runbooks/member-behind.md
          runbook_url: "{{ $externalLabels.runbooks }}/member-behind.md"
      - alert: OastLeaderChanges
        expr: |
          max(increase(oast_raft_leader_changes_total[1h])) > 5
        labels:
          severity: ticket
        annotations:
          summary: 'The leader changed {{ $value | printf "%.0f" }} times within an hour.'
          runbook: docs/runbooks/leader-changes.md
          runbook_url: "{{ $externalLabels.runbooks }}/leader-changes.md"
      - alert: OastSyncSlow
        expr: |
          histogram_quantile(0.99, sum by (le, instance) (rate(oast_raft_fsync_duration_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "The disk of {{ $labels.instance }} takes {{ $value | humanizeDuration }} to make a write durable."
          runbook: docs/runbooks/sync-slow.md
          runbook_url: "{{ $externalLabels.runbooks }}/sync-slow.md"
      - alert: OastStatesDiffer
        expr: |
          sum(increase(oast_raft_digest_checks_total{result="different"}[1h])) > 0
        labels:
          severity: page
        annotations:
          summary: "Members that applied the same log have different states."
          runbook: docs/runbooks/states-differ.md
          runbook_url: "{{ $externalLabels.runbooks }}/states-differ.md"
      - alert: OastClockWrong
        expr: |
          max by (instance) (oast_raft_clock_barred) > 0
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "The clock of {{ $labels.instance }} is too skewed for it to become leader."
          runbook: docs/runbooks/clock-wrong.md
          runbook_url: "{{ $externalLabels.runbooks }}/clock-wrong.md"
  - name: oast-disk
    rules:
      - alert: OastNoSpace
        expr: |
          max by (instance) (oast_disk_no_space) > 0
        for: 1m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} rejects writes: free disk space is below the reserve."
          runbook: docs/runbooks/no-space.md
          runbook_url: "{{ $externalLabels.runbooks }}/no-space.md"
      # The first images and caches of a new farm say nothing of the day after.
      - alert: OastDiskFills
        expr: |
          predict_linear(oast_disk_free_bytes[6h], 86400) < 0 and oast_disk_free_bytes offset 3h
        for: 30m
        labels:
          severity: ticket
        annotations:
          summary: "The disk of {{ $labels.instance }} will be full within a day at this rate."
          runbook: docs/runbooks/no-space.md
          runbook_url: "{{ $externalLabels.runbooks }}/no-space.md"
      - alert: OastSecretsUnusable
        expr: |
          max by (instance) (oast_secret_problems) > 0
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} cannot use secrets or sign."
          runbook: docs/runbooks/secrets-unusable.md
          runbook_url: "{{ $externalLabels.runbooks }}/secrets-unusable.md"
      - alert: OastKeyVaultFailing
        expr: |
          sum by (team) (oast_key_vault_problems{kind="sync"}) > 0
        for: 15m
        labels:
          severity: ticket
        annotations:
          summary: "A key vault of team {{ $labels.team }} cannot be read."
          runbook: docs/runbooks/key-vault.md
          runbook_url: "{{ $externalLabels.runbooks }}/key-vault.md"
      - alert: OastKeyVaultSkips
        expr: |
          sum by (team) (oast_key_vault_problems{kind="skipped"}) > 0
        for: 1h
        labels:
          severity: ticket
        annotations:
          summary: "Some Key Vault secrets of team {{ $labels.team }} are not mirrored."
          runbook: docs/runbooks/key-vault.md
          runbook_url: "{{ $externalLabels.runbooks }}/key-vault.md"
      - alert: OastStoreUnavailable
        expr: |
          max by (instance, fault) (oast_store_fault{fault!="full"}) > 0
        for: 1m
        labels:
          severity: page
        annotations:
          summary: "The shared store is {{ $labels.fault }} on {{ $labels.instance }}."
          runbook: docs/runbooks/shared-store.md
          runbook_url: "{{ $externalLabels.runbooks }}/shared-store.md"
      - alert: OastStoreFull
        expr: |
          max(oast_store_fault{fault="full"}) > 0
        for: 1m
        labels:
          severity: page
        annotations:
          summary: "The shared store is full: members reject uploads and pushes."
          runbook: docs/runbooks/shared-store.md
          runbook_url: "{{ $externalLabels.runbooks }}/shared-store.md"
      - alert: OastStoreFills
        expr: |
          max(predict_linear(oast_store_free_bytes[6h], 86400) < 0 and oast_store_free_bytes offset 3h)
        for: 30m
        labels:
          severity: ticket
        annotations:
          summary: "The shared store will be full within a day at this rate."
          runbook: docs/runbooks/shared-store.md
          runbook_url: "{{ $externalLabels.runbooks }}/shared-store.md"
      - alert: OastBackupOld
        expr: |
          time() - (
            max(max_over_time(oast_complete_backup_timestamp_seconds[3d])) > 0
            or
            max(max_over_time(oast_backup_timestamp_seconds[3d]))
            or
            vector(0)
          ) > 172800
        for: 1h
        labels:
          severity: ticket
        annotations:
          summary: "The farm has not been backed up for two days."
          runbook: docs/runbooks/backup-old.md
          runbook_url: "{{ $externalLabels.runbooks }}/backup-old.md"
  - name: oast-work
    rules:
      - alert: OastNoWorkers
        expr: |
          sum(oast_workers{state="connected"}) < 1
        for: 2m
        labels:
          severity: page
        annotations:
          summary: "No worker is connected: bakes and rollouts cannot run."
          runbook: docs/runbooks/no-workers.md
          runbook_url: "{{ $externalLabels.runbooks }}/no-workers.md"
      - alert: OastTasksUnplaceable
        expr: |
          max by (team) (oast_tasks_unplaceable) > 0
        for: 15m
        labels:
          severity: ticket
        annotations:
          summary: "No connected worker meets the placement of {{ $value }} tasks of team {{ $labels.team }}."
          runbook: docs/runbooks/team-limits.md
          runbook_url: "{{ $externalLabels.runbooks }}/team-limits.md"
      - alert: OastStorageQuotaFills
        expr: |
          max by (team) (oast_team_quota_used{resource="storage"})
            > 0.9 * max by (team) (oast_team_quota_limit{resource="storage"})
        for: 1h
        labels:
          severity: ticket
        annotations:
          summary: "Team {{ $labels.team }} uses more than 90% of its storage quota."
          runbook: docs/runbooks/team-limits.md
          runbook_url: "{{ $externalLabels.runbooks }}/team-limits.md"
      - alert: OastProcessRestarts
        expr: |
          max by (instance) (changes(process_start_time_seconds[1h])) > 3
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} started {{ $value }} times within an hour."
          runbook: docs/runbooks/process-restarts.md
          runbook_url: "{{ $externalLabels.runbooks }}/process-restarts.md"
      - alert: OastRunStuck
        expr: |
          max(oast_runs_oldest_seconds) > 21600
        for: 15m
        labels:
          severity: ticket
        annotations:
          summary: "The oldest open run is {{ $value | humanizeDuration }} old."
          runbook: docs/runbooks/run-stuck.md
          runbook_url: "{{ $externalLabels.runbooks }}/run-stuck.md"
      - alert: OastPipelineFailing
        expr: |
          sum by (team, pipeline) (oast_pipeline_status{level="critical"}) > 0
        for: 1h
        labels:
          severity: ticket
        annotations:
          summary: "The default branch of pipeline {{ $labels.pipeline }} of team {{ $labels.team }} is failing."
          runbook: docs/runbooks/pipeline-failing.md
          runbook_url: "{{ $externalLabels.runbooks }}/pipeline-failing.md"
      - alert: OastLeasesExpire
        expr: |
          sum(rate(oast_leases_total{event="expired"}[15m])) / sum(rate(oast_leases_total{event="granted"}[15m])) > 0.05
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "Workers are becoming unresponsive during tasks: {{ $value | humanizePercentage }} of the leases expired."
          runbook: docs/runbooks/leases-expire.md
          runbook_url: "{{ $externalLabels.runbooks }}/leases-expire.md"
      - alert: OastRepositoryFailing
        expr: |
          sum by (team) (oast_repositories_failing) > 0
        for: 15m
        labels:
          severity: ticket
        annotations:
          summary: "Polling a repository of team {{ $labels.team }} is failing or skipping a branch."
          runbook: docs/runbooks/repository-failing.md
          runbook_url: "{{ $externalLabels.runbooks }}/repository-failing.md"
      - alert: OastDeliveryFailing
        expr: |
          sum by (team, kind) (oast_outbox_problems) > 0
        for: 15m
        labels:
          severity: ticket
        annotations:
          summary: "The {{ $labels.kind }} of team {{ $labels.team }} are not being delivered."
          runbook: docs/runbooks/delivery-failing.md
          runbook_url: "{{ $externalLabels.runbooks }}/delivery-failing.md"
      - alert: OastExportDelayed
        expr: |
          max by (destination) (oast_export_delay_seconds) > 900
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "The export to {{ $labels.destination }} is more than 15 minutes behind."
          runbook: docs/runbooks/export.md
          runbook_url: "{{ $externalLabels.runbooks }}/export.md"
      - alert: OastExportLostRecords
        expr: |
          max by (destination, cause) (oast_export_losses)
            > min by (destination, cause) (min_over_time(oast_export_losses[6h]))
        labels:
          severity: ticket
        annotations:
          summary: "The export to {{ $labels.destination }} has lost records ({{ $labels.cause }})."
          runbook: docs/runbooks/export.md
          runbook_url: "{{ $externalLabels.runbooks }}/export.md"
      - alert: OastRescanFailing
        expr: |
          sum by (team, result) (oast_image_scans{result!="passed"}) > 0
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "The rescan of a version that team {{ $labels.team }} uses has {{ $labels.result }}."
          runbook: docs/runbooks/rescan-failing.md
          runbook_url: "{{ $externalLabels.runbooks }}/rescan-failing.md"
      - alert: OastGalleryRemovalFailing
        expr: |
          sum by (team) (oast_gallery_removals{state="failing"}) > 0
        for: 1h
        labels:
          severity: ticket
        annotations:
          summary: "Deleting a version of team {{ $labels.team }} from the Azure gallery is failing."
          runbook: docs/runbooks/gallery-removal.md
          runbook_url: "{{ $externalLabels.runbooks }}/gallery-removal.md"
      - alert: OastWebhooksRefused
        expr: |
          sum(increase(oast_webhook_deliveries_total{result="refused"}[1h])) > 5
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: '{{ $value | printf "%.0f" }} webhook deliveries were rejected within an hour.'
          runbook: docs/runbooks/webhooks-refused.md
          runbook_url: "{{ $externalLabels.runbooks }}/webhooks-refused.md"
  - name: oast-fleets
    rules:
      # The states `failed` and `revoked` outrank `down`. A fleet that grows from nothing is still starting.
      - alert: OastFleetDown
        expr: |
          (
            max by (team, fleet) (oast_fleet_status{state="down"}) > 0
            or
            max by (team, fleet) (oast_fleet_serving_instances) == 0
            and on (team, fleet) oast_fleet_status{state=~"failed|revoked"}
          )
          unless on (team, fleet) min_over_time(oast_fleet_desired_instances[15m]) == 0
        for: 1m
        labels:
          severity: page
        annotations:
          summary: "No instance of fleet {{ $labels.fleet }} of team {{ $labels.team }} is in service."
          runbook: docs/runbooks/instances-unavailable.md
          runbook_url: "{{ $externalLabels.runbooks }}/instances-unavailable.md"
      - alert: OastFleetDegraded
        expr: |
          max by (team, fleet) (oast_fleet_serving_instances) / max by (team, fleet) (oast_fleet_desired_instances) <= 0.9
          and on (team, fleet) oast_fleet_status{state="degraded"}
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "Only {{ $value | humanizePercentage }} of fleet {{ $labels.fleet }} of team {{ $labels.team }} is in service."
          runbook: docs/runbooks/instances-unavailable.md
          runbook_url: "{{ $externalLabels.runbooks }}/instances-unavailable.md"
      - alert: OastRequestsFailing
        expr: |
          (sum by (team, fleet) (increase(oast_release_request_errors_total[5m])) >= 5)
          / sum by (team, fleet) (increase(oast_release_requests_total[5m])) >= 0.05
        for: 2m
        labels:
          severity: page
        annotations:
          summary: "Fleet {{ $labels.fleet }} of team {{ $labels.team }} fails {{ $value | humanizePercentage }} of its requests."
          runbook: docs/runbooks/requests-failing.md
          runbook_url: "{{ $externalLabels.runbooks }}/requests-failing.md"
      - alert: OastInstancesUnavailable
        expr: |
          sum by (team) (oast_fleet_instances{state!="available"}) / sum by (team) (oast_fleet_instances) > 0.2
        for: 15m
        labels:
          severity: page
        annotations:
          summary: "{{ $value | humanizePercentage }} of the instances of team {{ $labels.team }} are out of service."
          runbook: docs/runbooks/instances-unavailable.md
          runbook_url: "{{ $externalLabels.runbooks }}/instances-unavailable.md"
      - alert: OastProviderUnreachable
        expr: |
          sum by (team) (oast_fleet_instances{state="unknown"}) > 0
        for: 10m
        labels:
          severity: page
        annotations:
          summary: "The provider of {{ $value }} instances of team {{ $labels.team }} is unreachable."
          runbook: docs/runbooks/provider-unreachable.md
          runbook_url: "{{ $externalLabels.runbooks }}/provider-unreachable.md"
      - alert: OastFleetRevoked
        expr: |
          sum by (team, fleet) (oast_fleet_status{state="revoked"}) > 0
        for: 15m
        labels:
          severity: page
        annotations:
          summary: "Fleet {{ $labels.fleet }} of team {{ $labels.team }} runs a revoked version."
          runbook: docs/runbooks/fleet-revoked.md
          runbook_url: "{{ $externalLabels.runbooks }}/fleet-revoked.md"
      - alert: OastRolledBack
        expr: |
          sum by (team, fleet) (increase(oast_fleet_rollouts_total{outcome="rolled_back"}[1h])) > 0
        labels:
          severity: ticket
        annotations:
          summary: "Fleet {{ $labels.fleet }} of team {{ $labels.team }} rolled back to the previous version."
          runbook: docs/runbooks/rolled-back.md
          runbook_url: "{{ $externalLabels.runbooks }}/rolled-back.md"
      - alert: OastRolloutFailed
        expr: |
          sum by (team, fleet) (increase(oast_fleet_rollouts_total{outcome="failed"}[1h])) > 0
        labels:
          severity: page
        annotations:
          summary: "A rollout to fleet {{ $labels.fleet }} of team {{ $labels.team }} ended with instances that need attention."
          runbook: docs/runbooks/rollout-failed.md
          runbook_url: "{{ $externalLabels.runbooks }}/rollout-failed.md"
      - alert: OastRolloutPaused
        expr: |
          sum by (team, fleet) (oast_rollout_status{state=~"paused|awaiting_approval"}) > 0
        for: 4h
        labels:
          severity: ticket
        annotations:
          summary: "The rollout to fleet {{ $labels.fleet }} of team {{ $labels.team }} has been waiting for an operator for hours."
          runbook: docs/runbooks/rollout-paused.md
          runbook_url: "{{ $externalLabels.runbooks }}/rollout-paused.md"
      - alert: OastGatesUnknown
        expr: |
          sum(rate(oast_gate_evaluations_total{result="unknown"}[15m])) / sum(rate(oast_gate_evaluations_total[15m])) > 0.5
        for: 15m
        labels:
          severity: ticket
        annotations:
          summary: "Most gate evaluations have no result, so rollouts are stalled."
          runbook: docs/runbooks/gates-unknown.md
          runbook_url: "{{ $externalLabels.runbooks }}/gates-unknown.md"
      - alert: OastServiceCrashing
        expr: |
          sum by (team, fleet) (increase(oast_release_restarts_total[15m]) + increase(oast_release_oom_kills_total[15m])) > 3
        for: 15m
        labels:
          severity: ticket
        annotations:
          summary: "Services of fleet {{ $labels.fleet }} of team {{ $labels.team }} keep crashing."
          runbook: docs/runbooks/service-crashing.md
          runbook_url: "{{ $externalLabels.runbooks }}/service-crashing.md"
      - alert: OastFleetAtMaximum
        expr: |
          max by (team, fleet) (oast_fleet_demand_instances) > max by (team, fleet) (oast_fleet_desired_instances)
        for: 30m
        labels:
          severity: ticket
        annotations:
          summary: "Fleet {{ $labels.fleet }} of team {{ $labels.team }} needs more instances than it can have."
          runbook: docs/runbooks/fleet-scaling.md
          runbook_url: "{{ $externalLabels.runbooks }}/fleet-scaling.md"
      - alert: OastDemandUnknown
        expr: |
          max by (team, fleet) (oast_fleet_demand_known) == 0
        for: 1h
        labels:
          severity: ticket
        annotations:
          summary: "Fleet {{ $labels.fleet }} of team {{ $labels.team }} is not scaling, because its demand is unknown."
          runbook: docs/runbooks/fleet-scaling.md
          runbook_url: "{{ $externalLabels.runbooks }}/fleet-scaling.md"
      - alert: OastImageStale
        expr: |
          max by (team) (oast_fleet_image_age_seconds) > 2592000
        for: 1h
        labels:
          severity: ticket
        annotations:
          summary: "A fleet of team {{ $labels.team }} runs an image that is older than 30 days."
          runbook: docs/runbooks/image-stale.md
          runbook_url: "{{ $externalLabels.runbooks }}/image-stale.md"
  - name: oast-certificates
    rules:
      - alert: OastCertificateEnds
        expr: |
          min by (instance, certificate) (oast_tls_certificate_expiry_timestamp_seconds{certificate!="identity"}) - time() < 2592000
        for: 1h
        labels:
          severity: ticket
        annotations:
          summary: "The certificate {{ $labels.certificate }} of {{ $labels.instance }} expires within 30 days."
          runbook: docs/runbooks/certificate-ends.md
          runbook_url: "{{ $externalLabels.runbooks }}/certificate-ends.md"
      - alert: OastRenewalFails
        expr: |
          sum by (instance) (increase(oast_tls_renewals_total{outcome="failed"}[1h])) > 0 and sum by (instance) (increase(oast_tls_renewals_total{outcome="renewed"}[1h])) < 1
        for: 1h
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} cannot renew its certificate."
          runbook: docs/runbooks/certificate-ends.md
          runbook_url: "{{ $externalLabels.runbooks }}/certificate-ends.md"
      - alert: OastSeriesDropped
        expr: |
          sum by (metric) (increase(oast_metrics_overflow_total[1h])) > 0
        for: 15m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.metric }} exceeds its limit of distinct label values."
          runbook: docs/runbooks/series-dropped.md
          runbook_url: "{{ $externalLabels.runbooks }}/series-dropped.md"
  - name: oast-azure
    rules:
      - alert: OastAzureThrottled
        expr: |
          sum(rate(oast_azure_requests_total{code="429"}[10m])) / sum(rate(oast_azure_requests_total[10m])) > 0.05
        for: 15m
        labels:
          severity: ticket
        annotations:
          summary: "Azure is throttling more than 5% of the farm's API calls."
          runbook: docs/runbooks/azure-throttled.md
          runbook_url: "{{ $externalLabels.runbooks }}/azure-throttled.md"

# promtool test rules oast.alerts.test.yml
rule_files:
  - oast.rules.yml
  - oast.alerts.yml

evaluation_interval: 1m

tests:
  - name: a team alerts if its tasks have no worker or its storage quota fills
    interval: 1m
    input_series:
      - series: oast_tasks_unplaceable{team="a"}
        values: "2x70"
      - series: oast_tasks_unplaceable{team="b"}
        values: "0x70"
      - series: oast_team_quota_used{team="a", resource="storage"}
        values: "95x70"
      - series: oast_team_quota_limit{team="a", resource="storage"}
        values: "100x70"
      - series: oast_team_quota_used{team="b", resource="storage"}
        values: "90x70"
      - series: oast_team_quota_limit{team="b", resource="storage"}
        values: "100x70"
      - series: oast_team_quota_used{team="b", resource="instances"}
        values: "4x70"
      - series: oast_team_quota_limit{team="b", resource="instances"}
        values: "4x70"
    alert_rule_test:
      - eval_time: 20m
        alertname: OastTasksUnplaceable
        exp_alerts:
          - exp_labels: { severity: ticket, team: a }
            exp_annotations:
              summary: No connected worker meets the placement of 2 tasks of team a.
              runbook: docs/runbooks/team-limits.md
              runbook_url: /team-limits.md
      - eval_time: 65m
        alertname: OastStorageQuotaFills
        exp_alerts:
          - exp_labels: { severity: ticket, team: a }
            exp_annotations:
              summary: Team a uses more than 90% of its storage quota.
              runbook: docs/runbooks/team-limits.md
              runbook_url: /team-limits.md

  - name: a delayed export alerts, and so does a loss that the next leader reports
    interval: 1m
    input_series:
      - series: oast_export_delay_seconds{instance="m1", destination="log-analytics"}
        values: "0+60x30"
      - series: oast_export_delay_seconds{instance="m1", destination="traces"}
        values: "4x30"
      - series: oast_export_losses{instance="m1", destination="traces", cause="pruned"}
        values: "2x10 stale"
      - series: oast_export_losses{instance="m2", destination="traces", cause="pruned"}
        values: "_x11 2x9 5x10"
    alert_rule_test:
      - eval_time: 18m
        alertname: OastExportDelayed
      - eval_time: 18m
        alertname: OastExportLostRecords
      - eval_time: 25m
        alertname: OastExportDelayed
        exp_alerts:
          - exp_labels: { severity: ticket, destination: log-analytics }
            exp_annotations:
              summary: The export to log-analytics is more than 15 minutes behind.
              runbook: docs/runbooks/export.md
              runbook_url: /export.md
      - eval_time: 25m
        alertname: OastExportLostRecords
        exp_alerts:
          - exp_labels: { severity: ticket, destination: traces, cause: pruned }
            exp_annotations:
              summary: The export to traces has lost records (pruned).
              runbook: docs/runbooks/export.md
              runbook_url: /export.md
  - name: no leader
    interval: 1m
    input_series:
      - series: oast_raft_is_leader{instance="a"}
        values: "1x4 0x10"
      - series: oast_raft_is_leader{instance="b"}
        values: "0x20"
    alert_rule_test:
      - eval_time: 4m
        alertname: OastNoLeader
        exp_alerts: []
      - eval_time: 9m
        alertname: OastNoLeader
        exp_alerts:
          - exp_labels: { severity: page }
            exp_annotations:
              summary: "The cluster has no leader: no changes are accepted and no tasks are scheduled."
              runbook: docs/runbooks/no-leader.md
              runbook_url: /no-leader.md

  - name: no member answers at all
    interval: 1m
    input_series: []
    alert_rule_test:
      - eval_time: 5m
        alertname: OastNoLeader
        exp_alerts:
          - exp_labels: { severity: page }
            exp_annotations:
              summary: "The cluster has no leader: no changes are accepted and no tasks are scheduled."
              runbook: docs/runbooks/no-leader.md
              runbook_url: /no-leader.md

  - name: only what the leader hears counts
    interval: 1m
    input_series:
      # 1 leads and does not hear 3; followers show 1 for everybody.
      - series: oast_raft_peer_answers{instance="1", member="2"}
        values: "1x20"
      - series: oast_raft_peer_answers{instance="1", member="3"}
        values: "0x20"
      - series: oast_raft_peer_answers{instance="2", member="1"}
        values: "1x20"
      - series: oast_raft_peer_answers{instance="2", member="3"}
        values: "1x20"
    alert_rule_test:
      - eval_time: 10m
        alertname: OastMemberSilent
        exp_alerts:
          - exp_labels: { severity: ticket, member: "3" }
            exp_annotations:
              summary: The leader has not heard from member 3.
              runbook: docs/runbooks/member-silent.md
              runbook_url: /member-silent.md

  - name: a fifth of the tasks wait too long
    interval: 1m
    input_series:
      - series: oast_queue_wait_seconds_bucket{le="60", priority="normal"}
        values: "0+8x120"
      - series: oast_queue_wait_seconds_bucket{le="+Inf", priority="normal"}
        values: "0+10x120"
      - series: oast_queue_wait_seconds_count{priority="normal"}
        values: "0+10x120"
    promql_expr_test:
      - expr: round(oast:queue_wait_slow:ratio_rate1h * 100)
        eval_time: 100m
        exp_samples:
          - value: 20
    alert_rule_test:
      - eval_time: 100m
        alertname: OastQueueWaitFast
        exp_alerts:
          - exp_labels: { severity: page }
            exp_annotations:
              summary: Tasks are waiting more than a minute for a worker; at this rate the 30-day error budget will be spent within five days.
              runbook: docs/runbooks/queue-wait.md
              runbook_url: /queue-wait.md

  - name: waits within the objective
    interval: 1m
    input_series:
      - series: oast_queue_wait_seconds_bucket{le="60", priority="normal"}
        values: "0+999x120"
      - series: oast_queue_wait_seconds_count{priority="normal"}
        values: "0+1000x120"
    alert_rule_test:
      - eval_time: 100m
        alertname: OastQueueWaitFast
        exp_alerts: []
      - eval_time: 100m
        alertname: OastQueueWaitSlow
        exp_alerts: []

  - name: nothing errored, and then everything does
    interval: 1m
    input_series:
      - series: oast_runs_total{team="a", outcome="succeeded"}
        values: "0+10x60 600x60"
      - series: oast_runs_total{team="a", outcome="errored"}
        values: "0x60 0+10x60"
    alert_rule_test:
      - eval_time: 55m
        alertname: OastRunsErroredFast
        exp_alerts: []
      - eval_time: 110m
        alertname: OastRunsErroredFast
        exp_alerts:
          - exp_labels: { severity: page }
            exp_annotations:
              summary: Runs are ending as errored; at this rate the 30-day error budget will be spent within five days.
              runbook: docs/runbooks/runs-errored.md
              runbook_url: /runs-errored.md

  - name: a fleet of one team is down, of another not
    interval: 1m
    input_series:
      - series: oast_fleet_instances{team="a", state="available"}
        values: "6x40"
      - series: oast_fleet_instances{team="b", state="available"}
        values: "6x10 3x40"
      - series: oast_fleet_instances{team="b", state="unhealthy"}
        values: "0x10 3x40"
    alert_rule_test:
      - eval_time: 12m
        alertname: OastInstancesUnavailable
        exp_alerts: []
      - eval_time: 30m
        alertname: OastInstancesUnavailable
        exp_alerts:
          - exp_labels: { severity: page, team: b }
            exp_annotations:
              summary: 50% of the instances of team b are out of service.
              runbook: docs/runbooks/instances-unavailable.md
              runbook_url: /instances-unavailable.md

  - name: each fleet has its own alerts, and one that starts has none
    interval: 1m
    input_series:
      - series: oast_fleet_status{team="a", fleet="pay", state="down", level="critical"}
        values: "1x20"
      - series: oast_fleet_status{team="a", fleet="cart", state="failed", level="critical"}
        values: "1x20"
      - series: oast_fleet_serving_instances{team="a", fleet="cart"}
        values: "0x20"
      - series: oast_fleet_status{team="a", fleet="builders", state="down", level="critical"}
        values: "_ 1x4"
      - series: oast_fleet_desired_instances{team="a", fleet="builders"}
        values: "0 2x20"
      - series: oast_fleet_status{team="a", fleet="mail", state="degraded", level="warning"}
        values: "1x20"
      - series: oast_fleet_serving_instances{team="a", fleet="mail"}
        values: "3x20"
      - series: oast_fleet_desired_instances{team="a", fleet="mail"}
        values: "4x20"
      - series: oast_release_requests_total{team="a", fleet="shop", release="shop:2"}
        values: "0+600x20"
      - series: oast_release_request_errors_total{team="a", fleet="shop", release="shop:2"}
        values: "0+60x20"
      - series: oast_release_requests_total{team="a", fleet="mail", release="mail:1"}
        values: "0+600x20"
      - series: oast_release_request_errors_total{team="a", fleet="mail", release="mail:1"}
        values: "0+6x20"
    alert_rule_test:
      - eval_time: 3m
        alertname: OastFleetDown
        exp_alerts:
          - exp_labels: { severity: page, team: a, fleet: pay }
            exp_annotations:
              summary: No instance of fleet pay of team a is in service.
              runbook: docs/runbooks/instances-unavailable.md
              runbook_url: /instances-unavailable.md
          - exp_labels: { severity: page, team: a, fleet: cart }
            exp_annotations:
              summary: No instance of fleet cart of team a is in service.
              runbook: docs/runbooks/instances-unavailable.md
              runbook_url: /instances-unavailable.md
      - eval_time: 12m
        alertname: OastFleetDegraded
        exp_alerts:
          - exp_labels: { severity: ticket, team: a, fleet: mail }
            exp_annotations:
              summary: Only 75% of fleet mail of team a is in service.
              runbook: docs/runbooks/instances-unavailable.md
              runbook_url: /instances-unavailable.md
      - eval_time: 12m
        alertname: OastRequestsFailing
        exp_alerts:
          - exp_labels: { severity: page, team: a, fleet: shop }
            exp_annotations:
              summary: Fleet shop of team a fails 10% of its requests.
              runbook: docs/runbooks/requests-failing.md
              runbook_url: /requests-failing.md

  - name: one small fleet is unreachable beside large healthy ones
    interval: 1m
    input_series:
      - series: oast_fleet_instances{team="a", state="available"}
        values: "100x10 98x40"
      - series: oast_fleet_instances{team="a", state="unknown"}
        values: "0x10 2x40"
      - series: oast_fleet_instances{team="b", state="unknown"}
        values: "0x20 6x2 0x30"
    alert_rule_test:
      - eval_time: 15m
        alertname: OastProviderUnreachable
        exp_alerts: []
      - eval_time: 30m
        alertname: OastInstancesUnavailable
        exp_alerts: []
      - eval_time: 23m
        alertname: OastProviderUnreachable
        exp_alerts:
          - exp_labels: { severity: page, team: a }
            exp_annotations:
              summary: The provider of 2 instances of team a is unreachable.
              runbook: docs/runbooks/provider-unreachable.md
              runbook_url: /provider-unreachable.md

  - name: a member without its key, and a key vault with problems
    interval: 1m
    input_series:
      - series: oast_secret_problems{instance="a",kind="encryption_key"}
        values: "1x70"
      - series: oast_secret_problems{instance="b",kind="encryption_key"}
        values: "0x70"
      - series: oast_key_vault_problems{instance="b",team="a",kind="sync"}
        values: "1x70"
      - series: oast_key_vault_problems{instance="b",team="a",kind="skipped"}
        values: "2x70"
    alert_rule_test:
      - eval_time: 65m
        alertname: OastSecretsUnusable
        exp_alerts:
          - exp_labels: { severity: page, instance: a }
            exp_annotations:
              summary: a cannot use secrets or sign.
              runbook: docs/runbooks/secrets-unusable.md
              runbook_url: /secrets-unusable.md
      - eval_time: 65m
        alertname: OastKeyVaultFailing
        exp_alerts:
          - exp_labels: { severity: ticket, team: a }
            exp_annotations:
              summary: A key vault of team a cannot be read.
              runbook: docs/runbooks/key-vault.md
              runbook_url: /key-vault.md
      - eval_time: 65m
        alertname: OastKeyVaultSkips
        exp_alerts:
          - exp_labels: { severity: ticket, team: a }
            exp_annotations:
              summary: Some Key Vault secrets of team a are not mirrored.
              runbook: docs/runbooks/key-vault.md
              runbook_url: /key-vault.md

  - name: alerts name the fleet or pipeline whose status needs a person
    interval: 1m
    input_series:
      - series: oast_fleet_status{team="a", fleet="shop", state="revoked", level="critical"}
        values: "1x300"
      - series: oast_fleet_status{team="a", fleet="cart", state="awaiting_approval", level="warning"}
        values: "1x300"
      - series: oast_rollout_status{team="a", fleet="cart", state="awaiting_approval", level="warning"}
        values: "1x300"
      - series: oast_pipeline_status{team="a", pipeline="shop", state="failed", level="critical"}
        values: "1x300"
      - series: oast_pipeline_status{team="a", pipeline="cart", state="succeeded", level="ok"}
        values: "1x300"
      - series: oast_fleet_rollouts_total{team="a", fleet="cart", outcome="rolled_back"}
        values: "0x10 1x290"
    alert_rule_test:
      - eval_time: 20m
        alertname: OastFleetRevoked
        exp_alerts:
          - exp_labels: { severity: page, team: a, fleet: shop }
            exp_annotations:
              summary: Fleet shop of team a runs a revoked version.
              runbook: docs/runbooks/fleet-revoked.md
              runbook_url: /fleet-revoked.md
      - eval_time: 20m
        alertname: OastRolledBack
        exp_alerts:
          - exp_labels: { severity: ticket, team: a, fleet: cart }
            exp_annotations:
              summary: Fleet cart of team a rolled back to the previous version.
              runbook: docs/runbooks/rolled-back.md
              runbook_url: /rolled-back.md
      - eval_time: 70m
        alertname: OastPipelineFailing
        exp_alerts:
          - exp_labels: { severity: ticket, team: a, pipeline: shop }
            exp_annotations:
              summary: The default branch of pipeline shop of team a is failing.
              runbook: docs/runbooks/pipeline-failing.md
              runbook_url: /pipeline-failing.md
      - eval_time: 250m
        alertname: OastRolloutPaused
        exp_alerts:
          - exp_labels: { severity: ticket, team: a, fleet: cart }
            exp_annotations:
              summary: The rollout to fleet cart of team a has been waiting for an operator for hours.
              runbook: docs/runbooks/rollout-paused.md
              runbook_url: /rollout-paused.md

  - name: the backup of three days ago
    interval: 1h
    input_series:
      - series: oast_backup_timestamp_seconds{instance="a"}
        values: "0x60"
    alert_rule_test:
      - eval_time: 24h
        alertname: OastBackupOld
        exp_alerts: []
      - eval_time: 55h
        alertname: OastBackupOld
        exp_alerts:
          - exp_labels: { severity: ticket }
            exp_annotations:
              summary: The farm has not been backed up for two days.
              runbook: docs/runbooks/backup-old.md
              runbook_url: /backup-old.md

  - name: snapshots do not stand in for the complete backups that a farm has had
    interval: 1h
    input_series:
      - series: oast_backup_timestamp_seconds{instance="a"}
        values: "0+3600x60"
      - series: oast_complete_backup_timestamp_seconds{instance="a"}
        values: "3600x60"
    alert_rule_test:
      - eval_time: 24h
        alertname: OastBackupOld
        exp_alerts: []
      - eval_time: 55h
        alertname: OastBackupOld
        exp_alerts:
          - exp_labels: { severity: ticket }
            exp_annotations:
              summary: The farm has not been backed up for two days.
              runbook: docs/runbooks/backup-old.md
              runbook_url: /backup-old.md

  - name: a farm that has only ever had snapshots
    interval: 1h
    input_series:
      - series: oast_backup_timestamp_seconds{instance="a"}
        values: "0+3600x60"
      - series: oast_complete_backup_timestamp_seconds{instance="a"}
        values: "0x60"
    alert_rule_test:
      - eval_time: 55h
        alertname: OastBackupOld
        exp_alerts: []

  - name: a certificate of the authority ends soon, workers renew theirs all the time
    interval: 1m
    input_series:
      - series: oast_tls_certificate_expiry_timestamp_seconds{instance="a", certificate="identity"}
        values: "86400x400"
      - series: oast_tls_certificate_expiry_timestamp_seconds{instance="a", certificate="authority"}
        values: "864000x400"
    alert_rule_test:
      - eval_time: 5h
        alertname: OastCertificateEnds
        exp_alerts:
          - exp_labels: { severity: ticket, instance: a, certificate: authority }
            exp_annotations:
              summary: The certificate authority of a expires within 30 days.
              runbook: docs/runbooks/certificate-ends.md
              runbook_url: /certificate-ends.md

  - name: Azure refuses a tenth of the calls
    interval: 1m
    input_series:
      - series: oast_azure_requests_total{instance="a", operation="machine_get", code="200"}
        values: "0+90x60"
      - series: oast_azure_requests_total{instance="a", operation="machine_get", code="429"}
        values: "0+0x20 10+10x40"
    alert_rule_test:
      - eval_time: 20m
        alertname: OastAzureThrottled
        exp_alerts: []
      - eval_time: 50m
        alertname: OastAzureThrottled
        exp_alerts:
          - exp_labels: { severity: ticket }
            exp_annotations:
              summary: Azure is throttling more than 5% of the farm's API calls.
              runbook: docs/runbooks/azure-throttled.md
              runbook_url: /azure-throttled.md

  - name: a new farm bakes its first images, then its disk stands still
    interval: 1m
    input_series:
      - series: oast_disk_free_bytes{instance="a"}
        values: "80000000000-2000000000x6 68000000000x300"
    alert_rule_test:
      - eval_time: 35m
        alertname: OastDiskFills
        exp_alerts: []
      - eval_time: 50m
        alertname: OastDiskFills
        exp_alerts: []
      - eval_time: 5h
        alertname: OastDiskFills
        exp_alerts: []

  - name: a disk that fills all day
    interval: 1m
    input_series:
      - series: oast_disk_free_bytes{instance="a"}
        values: "80000000000-100000000x400"
    alert_rule_test:
      - eval_time: 5h
        alertname: OastDiskFills
        exp_alerts:
          - exp_labels: { severity: ticket, instance: a }
            exp_annotations:
              summary: The disk of a will be full within a day at this rate.
              runbook: docs/runbooks/no-space.md
              runbook_url: /no-space.md

  - name: the shared store fills, and hangs on one member
    interval: 1m
    input_series:
      - series: oast_store_free_bytes{instance="a", folder="store"}
        values: "80000000000-100000000x400"
      - series: oast_store_fault{instance="a", folder="store", fault="full"}
        values: "0x10 1x10"
      - series: oast_store_fault{instance="b", folder="git", fault="hanging"}
        values: "0x10 1x10"
    alert_rule_test:
      - eval_time: 5m
        alertname: OastStoreUnavailable
        exp_alerts: []
      - eval_time: 15m
        alertname: OastStoreUnavailable
        exp_alerts:
          - exp_labels: { severity: page, instance: b, fault: hanging }
            exp_annotations:
              summary: "The shared store is hanging on b."
              runbook: docs/runbooks/shared-store.md
              runbook_url: /shared-store.md
      - eval_time: 15m
        alertname: OastStoreFull
        exp_alerts:
          - exp_labels: { severity: page }
            exp_annotations:
              summary: "The shared store is full: members reject uploads and pushes."
              runbook: docs/runbooks/shared-store.md
              runbook_url: /shared-store.md
      - eval_time: 5h
        alertname: OastStoreFills
        exp_alerts:
          - exp_labels: { severity: ticket }
            exp_annotations:
              summary: "The shared store will be full within a day at this rate."
              runbook: docs/runbooks/shared-store.md
              runbook_url: /shared-store.md

  - name: counts are told as whole numbers
    interval: 1m
    input_series:
      - series: oast_raft_leader_changes_total{instance="a"}
        values: "0x70 1 2 3 4 5 6 7x30"
      - series: oast_image_scans{instance="a", team="shop", result="failed"}
        values: "0x70 1x36"
      - series: oast_image_scans{instance="a", team="pay", result="passed"}
        values: "1x106"
      - series: oast_gallery_removals{instance="a", team="shop", state="failing"}
        values: "0x30 1x76"
      - series: oast_gallery_removals{instance="a", team="pay", state="pending"}
        values: "1x106"
      - series: oast_outbox_problems{instance="a", team="shop", kind="statuses"}
        values: "0x70 1x36"
      - series: oast_outbox_problems{instance="a", team="shop", kind="notifications"}
        values: "0x90 1x16"
      - series: oast_repositories_failing{instance="a", team="shop"}
        values: "0x70 1x36"
      - series: oast_webhook_deliveries_total{instance="a", result="refused"}
        values: "0x70 1 2 3 4 5 6 7x30"
    alert_rule_test:
      - eval_time: 95m
        alertname: OastLeaderChanges
        exp_alerts:
          - exp_labels: { severity: ticket }
            exp_annotations:
              summary: The leader changed 7 times within an hour.
              runbook: docs/runbooks/leader-changes.md
              runbook_url: /leader-changes.md
      - eval_time: 97m
        alertname: OastDeliveryFailing
        exp_alerts:
          - exp_labels: { severity: ticket, team: shop, kind: statuses }
            exp_annotations:
              summary: The statuses of team shop are not being delivered.
              runbook: docs/runbooks/delivery-failing.md
              runbook_url: /delivery-failing.md
      - eval_time: 97m
        alertname: OastRepositoryFailing
        exp_alerts:
          - exp_labels: { severity: ticket, team: shop }
            exp_annotations:
              summary: Polling a repository of team shop is failing or skipping a branch.
              runbook: docs/runbooks/repository-failing.md
              runbook_url: /repository-failing.md
      - eval_time: 97m
        alertname: OastRescanFailing
        exp_alerts:
          - exp_labels: { severity: ticket, team: shop, result: failed }
            exp_annotations:
              summary: The rescan of a version that team shop uses has failed.
              runbook: docs/runbooks/rescan-failing.md
              runbook_url: /rescan-failing.md
      - eval_time: 97m
        alertname: OastGalleryRemovalFailing
        exp_alerts:
          - exp_labels: { severity: ticket, team: shop }
            exp_annotations:
              summary: Deleting a version of team shop from the Azure gallery is failing.
              runbook: docs/runbooks/gallery-removal.md
              runbook_url: /gallery-removal.md
      - eval_time: 97m
        alertname: OastWebhooksRefused
        exp_alerts:
          - exp_labels: { severity: ticket }
            exp_annotations:
              summary: 7 webhook deliveries were rejected within an hour.
              runbook: docs/runbooks/webhooks-refused.md
              runbook_url: /webhooks-refused.md
  - name: services crash, and fleets cannot scale
    interval: 1m
    input_series:
      - series: oast_release_restarts_total{team="a", fleet="shop", release="shop:2"}
        values: "0+1x90"
      - series: oast_release_oom_kills_total{team="a", fleet="shop", release="shop:2"}
        values: "0x90"
      - series: oast_release_restarts_total{team="a", fleet="cart", release="cart:1"}
        values: "0x60 1x30"
      - series: oast_release_oom_kills_total{team="a", fleet="cart", release="cart:1"}
        values: "0x90"
      - series: oast_fleet_demand_instances{team="a", fleet="shop"}
        values: "12x90"
      - series: oast_fleet_desired_instances{team="a", fleet="shop"}
        values: "8x90"
      - series: oast_fleet_demand_instances{team="a", fleet="cart"}
        values: "3x90"
      - series: oast_fleet_desired_instances{team="a", fleet="cart"}
        values: "3x90"
      - series: oast_fleet_demand_known{team="a", fleet="shop"}
        values: "0x90"
      - series: oast_fleet_demand_known{team="a", fleet="cart"}
        values: "1x90"
    alert_rule_test:
      - eval_time: 70m
        alertname: OastServiceCrashing
        exp_alerts:
          - exp_labels: { severity: ticket, team: a, fleet: shop }
            exp_annotations:
              summary: Services of fleet shop of team a keep crashing.
              runbook: docs/runbooks/service-crashing.md
              runbook_url: /service-crashing.md
      - eval_time: 70m
        alertname: OastFleetAtMaximum
        exp_alerts:
          - exp_labels: { severity: ticket, team: a, fleet: shop }
            exp_annotations:
              summary: Fleet shop of team a needs more instances than it can have.
              runbook: docs/runbooks/fleet-scaling.md
              runbook_url: /fleet-scaling.md
      - eval_time: 70m
        alertname: OastDemandUnknown
        exp_alerts:
          - exp_labels: { severity: ticket, team: a, fleet: shop }
            exp_annotations:
              summary: Fleet shop of team a is not scaling, because its demand is unknown.
              runbook: docs/runbooks/fleet-scaling.md
              runbook_url: /fleet-scaling.md

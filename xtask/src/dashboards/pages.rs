//! The dashboard definitions, from overview to detail.

use super::{Dashboard, DashboardPanel, PanelRow, PanelUnit, panel_row};

/// Filters a metric with a `team` label to the selected teams.
const TEAM: &str = "{team=~\"$team\"}";

/// The same for a metric of pipelines, and for one of fleets.
const PIPELINE: &str = "{team=~\"$team\", pipeline=~\"$pipeline\"}";
const FLEET: &str = "{team=~\"$team\", fleet=~\"$fleet\"}";

/// All dashboards.
pub fn all_dashboards() -> Vec<Dashboard> {
    vec![
        overview_dashboard(),
        queue_dashboard(),
        bakes_dashboard(),
        rollouts_dashboard(),
        teams_dashboard(),
        workers_dashboard(),
        cluster_dashboard(),
        azure_dashboard(),
    ]
}

fn rate_query(metric: &str, selector: &str, by: &str) -> String {
    format!("sum by ({by}) (rate({metric}{selector}[$__rate_interval]))")
}

/// Rare events are counted over a window, because a rate per second hides them.
fn per_hour(metric: &str, selector: &str, by: &str) -> String {
    format!("sum by ({by}) (increase({metric}{selector}[1h]))")
}

fn per_day(metric: &str, selector: &str, by: &str) -> String {
    format!("sum by ({by}) (increase({metric}{selector}[1d]))")
}

/// The rollouts of each selected fleet in the day before each point whose outcome matches.
fn daily_rollouts(outcome: &str) -> String {
    let selector = FLEET.replace('}', &format!(", outcome{outcome}}}"));
    per_day("oast_fleet_rollouts_total", &selector, "fleet")
}

/// A quantile of the observations in the day before each point.
fn daily_quantile(share: &str, metric: &str, selector: &str, by: &str) -> String {
    format!("histogram_quantile({share}, sum by ({by}) (increase({metric}_bucket{selector}[1d])))")
}

fn overview_dashboard() -> Dashboard {
    Dashboard {
        uid: "oast-overview",
        title: "Oast / Overview",
        help: "Deployment status, queued work and failures.",
        by_team: true,
        rows: vec![now_row(), delivery_row(), service_row()],
    }
}

fn now_row() -> PanelRow {
    panel_row(
        "Now",
        vec![
            DashboardPanel::number("Open runs", PanelUnit::Count, "Runs that have not ended.")
                .with_query("sum(oast_runs_open)", "runs"),
            DashboardPanel::number(
                "Waiting tasks",
                PanelUnit::Count,
                "Tasks that are ready and have no worker.",
            )
            .with_query("sum(oast_queue_depth)", "tasks"),
            DashboardPanel::number(
                "Longest wait",
                PanelUnit::Seconds,
                "Wait time of the oldest ready task.",
            )
            .with_query("max(oast_queue_oldest_wait_seconds)", "wait"),
            DashboardPanel::number(
                "Workers",
                PanelUnit::Count,
                "Workers that are connected to the leader.",
            )
            .with_query("sum(oast_workers{state=\"connected\"})", "workers"),
            DashboardPanel::number(
                "Unavailable instances",
                PanelUnit::Count,
                "Instances that are not serving, across all fleets.",
            )
            .with_query(
                "sum(oast_fleet_instances{state!=\"available\"}) or vector(0)",
                "instances",
            ),
            DashboardPanel::number(
                "Fleets that need attention",
                PanelUnit::Count,
                "Fleets whose status is a warning or critical, such as revoked, degraded or paused.",
            )
            .with_query(
                "sum(oast_fleet_status{team=~\"$team\", fleet=~\"$fleet\", level=~\"warning|critical\"}) or vector(0)",
                "fleets",
            ),
            DashboardPanel::number(
                "Oldest image in use",
                PanelUnit::Seconds,
                "Age of the oldest version that a fleet should run.",
            )
            .with_query(
                "max(oast_fleet_image_age_seconds{team=~\"$team\"}) or vector(0)",
                "age",
            ),
        ],
    )
}

fn delivery_row() -> PanelRow {
    panel_row(
        "Delivery",
        vec![
            DashboardPanel::lines("Runs per hour", PanelUnit::Count, "Runs that ended in the hour before each point, by outcome: `failed` is a fault in the pipeline, and `errored` is an infrastructure fault.")
                .with_query(per_hour("oast_runs_total", TEAM, "outcome"), "{{outcome}}"),
            DashboardPanel::lines("Failed runs per hour", PanelUnit::Count, "Runs of each pipeline that failed or errored in the hour before each point.")
                .with_query(per_hour("oast_pipeline_runs_total", "{team=~\"$team\", pipeline=~\"$pipeline\", outcome!=\"succeeded\"}", "team, pipeline"), "{{team}} {{pipeline}}"),
            DashboardPanel::lines("Runs per day", PanelUnit::Count, "Runs of each pipeline that ended in the day before each point.")
                .with_query(per_day("oast_pipeline_runs_total", PIPELINE, "team, pipeline"), "{{team}} {{pipeline}}"),
            DashboardPanel::lines("Default branches", PanelUnit::Count, "The status of each pipeline's default branch.")
                .with_query("max by (team, pipeline, state) (oast_pipeline_status{team=~\"$team\", pipeline=~\"$pipeline\"})", "{{team}} {{pipeline}}: {{state}}"),
            DashboardPanel::lines("Lead time", PanelUnit::Seconds, "Time from the start of a run until all its fleets ran its version, over the day before each point.")
                .with_query(daily_quantile("0.5", "oast_delivery_duration_seconds", TEAM, "le"), "p50")
                .with_query(daily_quantile("0.99", "oast_delivery_duration_seconds", TEAM, "le"), "p99"),
            DashboardPanel::lines("Deployments per day", PanelUnit::Count, "Changes that were deployed in the day before each point. Rollbacks do not count.")
                .with_query(daily_rollouts("=\"deployed\""), "{{fleet}}"),
            DashboardPanel::lines("Rollbacks per day", PanelUnit::Count, "Changes that failed or were rolled back in the day before each point.")
                .with_query(daily_rollouts("!=\"deployed\""), "{{fleet}}"),
            DashboardPanel::lines("Change failure rate", PanelUnit::Ratio, "Share of each fleet's changes in the day before each point that failed or were rolled back, automatically or manually.")
                .with_query(format!("clamp_max({} / ({} > 0), 1) or vector(0)", daily_rollouts("!=\"deployed\""), daily_rollouts("!=\"reverted\"")), "{{fleet}}"),
            DashboardPanel::lines("Time to restore", PanelUnit::Seconds, "Time from the start of a failed rollout or a manual rollback until the fleet ran its previous version, over the day before each point.")
                .with_query(daily_quantile("0.5", "oast_rollout_duration_seconds", "{outcome=\"rolled_back\"}", "le"), "p50")
                .with_query(daily_quantile("0.99", "oast_rollout_duration_seconds", "{outcome=\"rolled_back\"}", "le"), "p99"),
            DashboardPanel::lines("Queue wait error budget", PanelUnit::Ratio, "Share of tasks that waited more than a minute for a worker; the objective is at most 1%.")
                .with_query("oast:queue_wait_slow:ratio_rate1h", "1 h")
                .with_query("oast:queue_wait_slow:ratio_rate6h", "6 h"),
        ],
    )
}

fn service_row() -> PanelRow {
    panel_row(
        "Service",
        vec![
            DashboardPanel::lines(
                "Calls",
                PanelUnit::PerSecond,
                "Completed API calls by status code.",
            )
            .with_query(rate_query("oast_grpc_requests_total", "", "code"), "{{code}}"),
            DashboardPanel::lines(
                "Response time",
                PanelUnit::Seconds,
                "Time from request headers to response headers.",
            )
            .quantiles("oast_http_request_duration_seconds", "{kind=\"grpc\"}"),
            DashboardPanel::lines("Page load time", PanelUnit::Seconds, "Time to render a page of the web UI.")
                .quantiles("oast_page_duration_seconds", ""),
            DashboardPanel::lines(
                "Webhooks per hour",
                PanelUnit::Count,
                "Webhook deliveries by result.",
            )
            .with_query(
                per_hour("oast_webhook_deliveries_total", "", "result"),
                "{{result}}",
            ),
            DashboardPanel::lines(
                "Statuses and notifications per hour",
                PanelUnit::Count,
                "Delivery attempts by result.",
            )
            .with_query(
                "sum by (result) (increase(oast_outbox_deliveries_total[1h])) or vector(0)",
                "{{result}}",
            ),
            DashboardPanel::lines(
                "Secrets",
                PanelUnit::Count,
                "Members that cannot use secrets, and key vault problems.",
            )
            .with_query("sum by (kind) (oast_secret_problems)", "{{kind}}")
            .with_query(
                "sum by (team, kind) (oast_key_vault_problems) or vector(0)",
                "{{team}} {{kind}}",
            ),
            DashboardPanel::lines(
                "Renames and moves",
                PanelUnit::Count,
                "Renamed teams and moves between teams in a day. Both change the `team` label of series.",
            )
            .with_query(
                "sum by (kind) (increase(oast_reorganizations_total[1d])) or vector(0)",
                "{{kind}}",
            ),
            DashboardPanel::lines(
                "Versions",
                PanelUnit::Count,
                "Processes by version and role.",
            )
            .with_query(
                "count by (version, role) (oast_build_info)",
                "{{role}} {{version}}",
            ),
        ],
    )
}

fn queue_dashboard() -> Dashboard {
    Dashboard {
        uid: "oast-queue",
        title: "Oast / Queue",
        help: "Queue depth, wait times and lease outcomes.",
        by_team: false,
        rows: vec![
            panel_row(
                "Waiting",
                vec![
                    DashboardPanel::lines("Waiting tasks", PanelUnit::Count, "Tasks that are ready and have no worker, by priority band.")
                        .with_query("sum by (priority) (oast_queue_depth)", "{{priority}}"),
                    DashboardPanel::lines("Longest wait", PanelUnit::Seconds, "Wait time of the oldest task in each priority band.")
                        .with_query("max by (priority) (oast_queue_oldest_wait_seconds)", "{{priority}}"),
                    DashboardPanel::heat("Wait times", "Queue wait of tasks at the time they were leased.")
                        .with_query(rate_query("oast_queue_wait_seconds_bucket", "", "le"), "{{le}}"),
                    DashboardPanel::lines("Wait time (p99)", PanelUnit::Seconds, "99th percentile of queue wait, by priority band.")
                        .with_query("histogram_quantile(0.99, sum by (le, priority) (rate(oast_queue_wait_seconds_bucket[$__rate_interval])))", "{{priority}}"),
                ],
            ),
            panel_row(
                "Leases",
                vec![
                    DashboardPanel::lines("Leases per hour", PanelUnit::Count, "Leases granted, and leases expired because a worker was unresponsive.")
                        .with_query(per_hour("oast_leases_total", "", "event"), "{{event}}"),
                    DashboardPanel::lines("Stale reports per hour", PanelUnit::Count, "Reports rejected because the task had been reassigned. A few are normal after a worker is lost.")
                        .with_query("sum(increase(oast_stale_tokens_total[1h]))", "refused"),
                ],
            ),
        ],
    }
}

fn bakes_dashboard() -> Dashboard {
    Dashboard {
        uid: "oast-bakes",
        title: "Oast / Bakes",
        help: "Bake durations and cache usage.",
        by_team: false,
        rows: vec![
            panel_row(
                "Steps",
                vec![
                    DashboardPanel::lines("Steps per hour", PanelUnit::Count, "Bake steps by result; `cached` steps were not executed.")
                        .with_query(per_hour("oast_bake_steps_total", "", "result"), "{{result}}"),
                    DashboardPanel::lines("Cache hit rate", PanelUnit::Ratio, "Share of steps served from the cache.")
                        .with_query("sum(rate(oast_bake_steps_total{result=\"cached\"}[$__rate_interval])) / sum(rate(oast_bake_steps_total[$__rate_interval]))", "cached"),
                    DashboardPanel::lines("Step duration", PanelUnit::Seconds, "Median duration of executed steps, by kind.")
                        .with_query("histogram_quantile(0.5, sum by (le, kind) (rate(oast_bake_step_duration_seconds_bucket[$__rate_interval])))", "{{kind}}"),
                    DashboardPanel::lines("Task duration", PanelUnit::Seconds, "99th percentile of attempt duration, by task kind.")
                        .with_query("histogram_quantile(0.99, sum by (le, kind) (rate(oast_task_duration_seconds_bucket[$__rate_interval])))", "{{kind}}"),
                ],
            ),
            panel_row(
                "Worker caches",
                vec![
                    DashboardPanel::lines("Cache size", PanelUnit::Bytes, "Bytes of unpacked layers and of disks that a worker keeps.")
                        .with_query("sum by (instance, kind) (oast_worker_cache_bytes)", "{{instance}} {{kind}}"),
                    DashboardPanel::lines("Evictions per hour", PanelUnit::Count, "Layers and disks evicted from a worker's cache. Enlarge the cache if evicted entries are needed again.")
                        .with_query(per_hour("oast_worker_cache_evicted_total", "", "instance, kind"), "{{instance}} {{kind}}"),
                ],
            ),
        ],
    }
}

fn rollouts_dashboard() -> Dashboard {
    Dashboard {
        uid: "oast-rollouts",
        title: "Oast / Rollouts",
        help: "Fleet state, rollouts and gate results.",
        by_team: true,
        rows: vec![
            panel_row(
                "Fleets",
                vec![
                    DashboardPanel::lines("Status", PanelUnit::Count, "The status of each fleet.")
                        .with_query("max by (fleet, state) (oast_fleet_status{team=~\"$team\", fleet=~\"$fleet\"})", "{{fleet}}: {{state}}"),
                    DashboardPanel::lines("In service", PanelUnit::Ratio, "Serving instances of each fleet, as a share of its declared size.")
                        .with_query("sum by (fleet) (oast_fleet_serving_instances{team=~\"$team\", fleet=~\"$fleet\"}) / sum by (fleet) (oast_fleet_desired_instances{team=~\"$team\", fleet=~\"$fleet\"})", "{{fleet}}"),
                    DashboardPanel::lines("Instances", PanelUnit::Count, "Instances by state, as reported by their provider.")
                        .with_query("sum by (state) (oast_fleet_instances{team=~\"$team\"})", "{{state}}"),
                    DashboardPanel::lines("Image age", PanelUnit::Seconds, "Age of the oldest version that a fleet of a team should run.")
                        .with_query("max by (team) (oast_fleet_image_age_seconds{team=~\"$team\"})", "{{team}}"),
                ],
            ),
            panel_row(
                "Releases",
                vec![
                    DashboardPanel::lines("CPU", PanelUnit::Count, "Cores per instance of each release.")
                        .with_query("sum by (fleet, release) (rate(oast_release_cpu_seconds_total{team=~\"$team\", fleet=~\"$fleet\"}[$__rate_interval])) / (sum by (fleet, release) (oast_release_instances{team=~\"$team\", fleet=~\"$fleet\"}) > 0) or vector(0)", "{{fleet}} {{release}}"),
                    DashboardPanel::lines("Memory", PanelUnit::Bytes, "Memory per instance of each release, without the page cache.")
                        .with_query("sum by (fleet, release) (oast_release_memory_bytes{team=~\"$team\", fleet=~\"$fleet\"}) / (sum by (fleet, release) (oast_release_instances{team=~\"$team\", fleet=~\"$fleet\"}) > 0) or vector(0)", "{{fleet}} {{release}}"),
                    DashboardPanel::lines("Crashes per hour", PanelUnit::Count, "Restarts and OOM kills in the hour before each point.")
                        .with_query("sum by (fleet, release) (increase(oast_release_restarts_total{team=~\"$team\", fleet=~\"$fleet\"}[1h])) or vector(0)", "{{fleet}} {{release}} restarts")
                        .with_query("sum by (fleet, release) (increase(oast_release_oom_kills_total{team=~\"$team\", fleet=~\"$fleet\"}[1h])) or vector(0)", "{{fleet}} {{release}} OOM kills"),
                    DashboardPanel::lines("Error lines", PanelUnit::PerSecond, "Log lines that report an error.")
                        .with_query("sum by (fleet, release) (rate(oast_release_error_lines_total{team=~\"$team\", fleet=~\"$fleet\"}[$__rate_interval])) or vector(0)", "{{fleet}} {{release}}"),
                    DashboardPanel::lines("Failed requests", PanelUnit::Ratio, "Share of the requests that failed, for fleets with `metrics`.")
                        .with_query("sum by (fleet, release) (rate(oast_release_request_errors_total{team=~\"$team\", fleet=~\"$fleet\"}[$__rate_interval])) / (sum by (fleet, release) (rate(oast_release_requests_total{team=~\"$team\", fleet=~\"$fleet\"}[$__rate_interval])) > 0) or vector(0)", "{{fleet}} {{release}}"),
                    DashboardPanel::lines("Outdated secrets", PanelUnit::Count, "Secrets of each fleet whose newest version is not rolled out.")
                        .with_query("max by (fleet) (oast_fleet_outdated_secrets{team=~\"$team\", fleet=~\"$fleet\"})", "{{fleet}}"),
                    DashboardPanel::lines("Autoscaling", PanelUnit::Count, "Size, demand and maximum of each fleet with `scale`.")
                        .with_query("sum by (fleet) (oast_fleet_desired_instances{team=~\"$team\", fleet=~\"$fleet\"} and oast_fleet_max_instances{team=~\"$team\", fleet=~\"$fleet\"}) or vector(0)", "{{fleet}} size")
                        .with_query("sum by (fleet) (oast_fleet_demand_instances{team=~\"$team\", fleet=~\"$fleet\"}) or vector(0)", "{{fleet}} demand")
                        .with_query("sum by (fleet) (oast_fleet_max_instances{team=~\"$team\", fleet=~\"$fleet\"}) or vector(0)", "{{fleet}} maximum"),
                ],
            ),
            panel_row(
                "Rollouts",
                vec![
                    DashboardPanel::lines("Open", PanelUnit::Count, "Rollouts that have not ended, by state.")
                        .with_query("sum by (state) (oast_rollout_status{team=~\"$team\", fleet=~\"$fleet\"}) or vector(0)", "{{state}}"),
                    DashboardPanel::lines("Ended per hour", PanelUnit::Count, "Rollouts that ended in the hour before each point; `reverted` is a manual rollback.")
                        .with_query(per_hour("oast_fleet_rollouts_total", FLEET, "fleet, outcome"), "{{fleet}} {{outcome}}"),
                    DashboardPanel::lines("Duration", PanelUnit::Seconds, "Median rollout duration over the day before each point, by outcome.")
                        .with_query(daily_quantile("0.5", "oast_rollout_duration_seconds", "", "le, outcome"), "{{outcome}}"),
                    DashboardPanel::lines("Failed gates per hour", PanelUnit::Count, "Gate evaluations that failed or had no result in the hour before each point.")
                        .with_query(per_hour("oast_gate_evaluations_total", "{result=\"shut\"}", "result"), "failed")
                        .with_query(per_hour("oast_gate_evaluations_total", "{result=\"unknown\"}", "result"), "no result"),
                ],
            ),
        ],
    }
}

/// Only the leader exports these gauges, but two members do for a moment after an election.
fn by_month(metric: &str) -> String {
    format!("max by (team, month) ({metric}{TEAM})")
}

fn teams_dashboard() -> Dashboard {
    const MONTHLY: &str = "{{team}} {{month}}";
    Dashboard {
        uid: "oast-teams",
        title: "Oast / Teams",
        help: "Usage, quotas, placement and members of each team.",
        by_team: true,
        rows: vec![
            panel_row(
                "Usage this month and last month",
                vec![
                    DashboardPanel::lines("Slot time", PanelUnit::Seconds, "Time for which workers held the team's tasks.")
                        .with_query(by_month("oast_team_slot_seconds"), MONTHLY),
                    DashboardPanel::lines("Bake VM time", PanelUnit::Seconds, "The part of the slot time in which a bake ran on an Azure VM.")
                        .with_query(by_month("oast_team_bake_vm_seconds"), MONTHLY),
                    DashboardPanel::lines("Instance time", PanelUnit::Seconds, "Sizes of the team's fleets, summed over time.")
                        .with_query(by_month("oast_team_instance_seconds"), MONTHLY),
                    DashboardPanel::lines("Storage", PanelUnit::Bytes, "Peak sum of the disk sizes of the team's image versions.")
                        .with_query(by_month("oast_team_stored_bytes"), MONTHLY),
                    DashboardPanel::lines("Gallery versions", PanelUnit::Count, "Peak number of the team's versions in Azure galleries.")
                        .with_query(by_month("oast_team_gallery_versions"), MONTHLY),
                ],
            ),
            panel_row(
                "Limits",
                vec![
                    DashboardPanel::lines("Quotas", PanelUnit::Ratio, "Share of each instance or storage quota in use. 0 if no team has one.")
                        .with_query(format!("max by (team, resource) (oast_team_quota_used{TEAM} / (oast_team_quota_limit{TEAM} > 0)) or vector(0)"), "{{team}} {{resource}}"),
                    DashboardPanel::lines("Unplaceable tasks", PanelUnit::Count, "Ready tasks with a placement that no connected worker meets.")
                        .with_query(format!("max by (team) (oast_tasks_unplaceable{TEAM})"), "{{team}}"),
                ],
            ),
            panel_row(
                "Access",
                vec![
                    DashboardPanel::lines("Members", PanelUnit::Count, "Users and groups that each team lists, by role.")
                        .with_query(format!("max by (team, role) (oast_team_members{TEAM}) or vector(0)"), "{{team}} {{role}}"),
                    DashboardPanel::lines("Sign-ins per hour", PanelUnit::Count, "Sign-ins of users and CI jobs of all teams in the hour before each point, by outcome.")
                        .with_query(format!("{} or vector(0)", per_hour("oast_sign_ins_total", "", "outcome")), "{{outcome}}"),
                ],
            ),
        ],
    }
}

fn workers_dashboard() -> Dashboard {
    Dashboard {
        uid: "oast-workers",
        title: "Oast / Workers and processes",
        help: "Worker capacity and the resource usage of each process.",
        by_team: false,
        rows: vec![
            panel_row(
                "Workers",
                vec![
                    DashboardPanel::lines("Slots", PanelUnit::Count, "Task slots of all workers by state.")
                        .with_query("sum by (state) (oast_worker_slots)", "{{state}}"),
                    DashboardPanel::lines("Busy", PanelUnit::Ratio, "Share of the slots that are busy.")
                        .with_query("sum(oast_worker_slots{state=\"busy\"}) / sum(oast_worker_slots)", "busy"),
                ],
            ),
            panel_row(
                "Processes",
                vec![
                    DashboardPanel::lines("CPU", PanelUnit::Ratio, "Cores that each process uses.")
                        .with_query("rate(process_cpu_seconds_total[$__rate_interval])", "{{instance}}"),
                    DashboardPanel::lines("Memory", PanelUnit::Bytes, "Resident memory.")
                        .with_query("process_resident_memory_bytes", "{{instance}}"),
                    DashboardPanel::lines("Open files", PanelUnit::Ratio, "Open file descriptors, as a share of each process's limit.")
                        .with_query("process_open_fds / process_max_fds", "{{instance}}"),
                    DashboardPanel::lines("Started", PanelUnit::Time, "When each process was last started.")
                        .with_query("process_start_time_seconds * 1000", "{{instance}}"),
                    DashboardPanel::lines("Connections", PanelUnit::Count, "Open connections of each process.")
                        .with_query("oast_http_connections", "{{instance}}"),
                    DashboardPanel::lines("Certificates", PanelUnit::Time, "Earliest expiry time for each kind of certificate.")
                        .with_query("min by (certificate) (oast_tls_certificate_expiry_timestamp_seconds) * 1000", "{{certificate}}"),
                ],
            ),
        ],
    }
}

fn cluster_dashboard() -> Dashboard {
    Dashboard {
        uid: "oast-cluster",
        title: "Oast / Cluster",
        help: "Raft leadership, replication lag and disk performance.",
        by_team: false,
        rows: vec![
            panel_row(
                "Consensus",
                vec![
                    DashboardPanel::number("Leader", PanelUnit::Count, "Member id of the leader.")
                        .with_query("max(oast_raft_leader)", "member"),
                    DashboardPanel::number("Term", PanelUnit::Count, "The Raft term, which increases with every election.").with_query("max(oast_raft_term)", "term"),
                    DashboardPanel::number("Voters", PanelUnit::Count, "Members that vote.")
                        .with_query("max(oast_raft_members{role=\"voter\"})", "voters"),
                    DashboardPanel::number("Unreachable members", PanelUnit::Count, "Members that the leader has not heard from.")
                        .with_query("count(min by (member) (oast_raft_peer_answers) == 0) or vector(0)", "members"),
                    DashboardPanel::number("State mismatches", PanelUnit::Count, "Comparisons of the members' states that differed in the last day. Any value above 0 indicates a bug or faulty hardware.")
                        .with_query("sum(increase(oast_raft_digest_checks_total{result=\"different\"}[1d])) or vector(0)", "differed"),
                    DashboardPanel::number("Last backup", PanelUnit::Time, "Time of the last complete backup, or of the last snapshot if the farm has none.")
                        .with_query("(max(oast_complete_backup_timestamp_seconds) > 0 or max(oast_backup_timestamp_seconds)) * 1000 or vector(0)", "backup"),
                ],
            ),
            panel_row(
                "Log",
                vec![
                    DashboardPanel::lines("Entries", PanelUnit::PerSecond, "Log entries that were proposed and applied.")
                        .with_query(rate_query("oast_raft_entries_total", "", "instance, step"), "{{instance}} {{step}}"),
                    DashboardPanel::lines("Proposals", PanelUnit::PerSecond, "Proposals by outcome.")
                        .with_query(rate_query("oast_raft_proposals_total", "", "outcome"), "{{outcome}}"),
                    DashboardPanel::lines("Log sync latency", PanelUnit::Seconds, "Time to make a batch of entries durable. Every write waits for this.")
                        .quantiles("oast_raft_fsync_duration_seconds", ""),
                    DashboardPanel::lines("Apply latency", PanelUnit::Seconds, "Time to apply a batch of entries.")
                        .quantiles("oast_raft_apply_duration_seconds", ""),
                    DashboardPanel::lines("Replication lag", PanelUnit::Count, "Replication lag of each member, in log entries.")
                        .with_query("max by (member) (oast_raft_peer_lag_entries)", "{{member}}"),
                    DashboardPanel::lines("Leader changes per hour", PanelUnit::Count, "Leader changes that members observed.")
                        .with_query("max(increase(oast_raft_leader_changes_total[1h]))", "changes"),
                ],
            ),
            panel_row(
                "Network and disk",
                vec![
                    DashboardPanel::lines("Messages", PanelUnit::PerSecond, "Messages between members; dropped messages are resent.")
                        .with_query(rate_query("oast_raft_messages_total", "", "direction"), "{{direction}}"),
                    DashboardPanel::lines("Snapshots", PanelUnit::BytesPerSecond, "Snapshot bytes transferred between members.")
                        .with_query(rate_query("oast_raft_snapshot_transfer_bytes_total", "", "direction"), "{{direction}}"),
                    DashboardPanel::lines("Free disk space", PanelUnit::Bytes, "Disk space available to each member, and in the shared folders.")
                        .with_query("oast_disk_free_bytes", "{{instance}}")
                        .with_query("min by (folder) (oast_store_free_bytes)", "shared {{folder}}"),
                    DashboardPanel::lines("Storage account", PanelUnit::PerSecond, "Requests to the storage account, by outcome. 0 on a farm with a shared folder.")
                        .with_query("sum by (outcome) (rate(oast_store_requests_total[$__rate_interval])) or vector(0)", "{{outcome}}"),
                    DashboardPanel::lines("Export delay", PanelUnit::Seconds, "How long the oldest record has waited for its export. 0 on a farm without one.")
                        .with_query("max by (destination) (oast_export_delay_seconds) or vector(0)", "{{destination}}"),
                    DashboardPanel::lines("Clock skew", PanelUnit::Seconds, "Offset of each member's clock from that of a majority of the voters.")
                        .with_query("abs(oast_raft_clock_skew_seconds)", "{{instance}}"),
                ],
            ),
        ],
    }
}

fn azure_dashboard() -> Dashboard {
    Dashboard {
        uid: "oast-azure",
        title: "Oast / Azure",
        help: "Azure API calls, responses and remaining rate limits.",
        by_team: false,
        rows: vec![panel_row(
            "Calls",
            vec![
                DashboardPanel::lines("Calls", PanelUnit::PerSecond, "API calls by operation.")
                    .with_query(
                        rate_query("oast_azure_requests_total", "", "operation"),
                        "{{operation}}",
                    ),
                DashboardPanel::lines(
                    "Responses",
                    PanelUnit::PerSecond,
                    "Responses by HTTP status; 429 means throttled and `none` means no response.",
                )
                .with_query(
                    rate_query("oast_azure_requests_total", "", "code"),
                    "{{code}}",
                ),
                DashboardPanel::lines("Response time", PanelUnit::Seconds, "Latency of API calls.")
                    .quantiles("oast_azure_request_duration_seconds", ""),
                DashboardPanel::lines(
                    "Remaining API calls",
                    PanelUnit::Count,
                    "Lowest number of remaining calls that Azure last reported to any worker.",
                )
                .with_query("min by (limit) (oast_azure_calls_left)", "{{limit}}"),
                DashboardPanel::lines(
                    "Image copies",
                    PanelUnit::Count,
                    "Regional copies that running workers have made, by route and outcome.",
                )
                .with_query(
                    "sum by (route, outcome) (oast_azure_copies_total)",
                    "{{route}} {{outcome}}",
                ),
            ],
        )],
    }
}

//! The JSON that `-o json` prints: the API's messages, field by field, in camel case.
//!
//! Written by hand so that neither the generator of the wire code nor a renamed field can change
//! what scripts read. Fields are only ever added.

use std::collections::{BTreeMap, HashMap};

use oast_proto::v1;
use serde::Serialize;

/// Conversion from a field of an API message.
trait FromMessage<T> {
    fn from_(part: T) -> Self;
}

macro_rules! same {
    ($($kind:ty),*) => {
        $(impl FromMessage<$kind> for $kind {
            fn from_(part: $kind) -> $kind {
                part
            }
        })*
    };
}

same!(String, u64, u32, i32, i64, bool);

impl<T, U: FromMessage<T>> FromMessage<Vec<T>> for Vec<U> {
    fn from_(part: Vec<T>) -> Vec<U> {
        part.into_iter().map(U::from_).collect()
    }
}

impl<T, U: FromMessage<T>> FromMessage<Option<T>> for Option<U> {
    fn from_(part: Option<T>) -> Option<U> {
        part.map(U::from_)
    }
}

impl FromMessage<HashMap<String, u32>> for BTreeMap<String, u32> {
    fn from_(part: HashMap<String, u32>) -> BTreeMap<String, u32> {
        part.into_iter().collect()
    }
}

macro_rules! shapes {
    ($($name:ident { $($field:ident: $kind:ty),* $(,)? })*) => {
        $(
            #[doc = concat!("The JSON of `oast.v1.", stringify!($name), "`.")]
            #[derive(Clone, Debug, PartialEq, Eq, Serialize)]
            #[serde(rename_all = "camelCase")]
            pub struct $name {
                $(pub $field: $kind,)*
            }

            impl FromMessage<v1::$name> for $name {
                fn from_(message: v1::$name) -> $name {
                    $name { $($field: FromMessage::from_(message.$field),)* }
                }
            }

            impl From<v1::$name> for $name {
                fn from(message: v1::$name) -> $name {
                    FromMessage::from_(message)
                }
            }
        )*
    };
}

shapes! {
    Run {
        id: String, seq: u64, team: String, pipeline: String, repository: String, branch: String,
        commit: String, subject: String, author: String, dirty: bool, cause: String,
        started_by: String, started_at_ms: u64, ended_at_ms: u64, phase: String, ended: bool,
        reason: String, details: Vec<String>, tasks: Vec<Task>, version: String,
        rollouts: Vec<String>, priority: String, retry_of: String, trace: String,
        waiting: String, fleets: Vec<RunFleet>, warnings: Vec<String>,
        status: Option<StatusSummary>, tag: String, pull_request: Option<RunPullRequest>,
        reason_code: String,
    }
    RunPullRequest {
        number: u64, title: String, author: String, source_branch: String, target_branch: String,
        fork: bool, link: String, awaits_permission: bool,
    }
    StatusSummary { state: String, level: String, reason: String }
    Pipeline {
        name: String, team: String, repository: String, status: Option<StatusSummary>,
        branches: Vec<PipelineBranch>,
    }
    MonthlyUsage {
        team: String, deleted: bool, month: String, slot_ms: u64, stored_bytes: u64,
        gallery_versions: u32, bake_vm_ms: u64, instance_ms: u64,
    }
    PipelineBranch { branch: String, is_default: bool, run: String, status: Option<StatusSummary> }
    PipelineHistory {
        pipeline: Option<Pipeline>, branch: String, runs: Vec<TimedRun>, slowdowns: Vec<Slowdown>,
        steps: Vec<StepStatistics>, inputs: Vec<PipelineInput>,
    }
    TimedRun {
        run: Option<Run>, queue_ms: u64, source_ms: u64, steps_ms: u64, disk_ms: u64, test_ms: u64,
        publish_ms: u64, cached_steps: u32, executed_steps: u32, misses: Vec<CacheMiss>, built: bool,
    }
    CacheMiss { step: String, reason: String }
    Slowdown { name: String, is_step: bool, run: String, commit: String, before_ms: u64, after_ms: u64 }
    StepStatistics {
        title: String, executed: u32, cached: u32, latest_ms: Option<u64>, median_ms: Option<u64>,
    }
    PipelineInput {
        name: String, kind: String, default_value: Option<String>, required: bool, description: String,
    }
    ReleaseComparison {
        from: Option<ComparedRelease>, to: Option<ComparedRelease>, commits: Option<CommitRange>,
        commits_note: String, settings: Vec<String>, settings_note: String,
        setting_values: Vec<String>,
        packages: Vec<PackageDifference>, package_count: u32, packages_note: String,
        files: Vec<FileDifference>, file_count: u32, files_note: String,
    }
    ComparedRelease {
        version: String, fleet: String, revision: u64, disk_size: u64, commit: Option<Commit>,
    }
    Commit {
        id: String, subject: String, author: String, at_ms: u64, run: String, dirty: bool,
        branch: String,
    }
    CommitRange {
        added: Vec<Commit>, removed: Vec<Commit>, added_count: u32, removed_count: u32, complete: bool,
    }
    PackageDifference { name: String, arch: String, change: String, from: String, to: String }
    FileDifference { path: String, change: String, details: Vec<String>, from_size: u64, to_size: u64 }
    SearchResults {
        hits: Vec<SearchHit>, deployments: Vec<FleetDeployment>, packages: Vec<PackageUse>,
        warnings: Vec<String>,
    }
    SearchHit { kind: String, name: String, team: String, detail: String, status: Option<StatusSummary> }
    FleetDeployment { fleet: String, version: String, state: String }
    FleetDelivery {
        fleet: String, team: String, deployments: u32, changes: u32, failed_changes: u32,
        lead_time_ms: Option<u64>, time_to_restore_ms: Option<u64>, age_days: u32,
    }
    RunFleet {
        fleet: String, turn: u32, result: String, rollout: String, reason: String,
        reason_code: String,
    }
    Task {
        id: String, kind: String, name: String, phase: String, waiting: String, reason: String,
        created_at_ms: u64, ended_at_ms: u64, attempts: Vec<Attempt>, steps: Vec<Step>,
        reason_code: String,
    }
    Reorganized { changes: Vec<String>, notes: Vec<String> }
    Attempt {
        token: u64, worker: String, granted_at_ms: u64, ended_at_ms: u64, ended: String,
        ended_code: String,
    }
    Step {
        title: String, phase: String, cached: bool, took_ms: u64, since_ms: u64, token: u64,
        layer: String, reason: String,
        stage: String, place: String, is_setting: bool,
    }
    Image {
        name: String, team: String, channels: BTreeMap<String, u32>, versions: Vec<ImageVersion>,
        version_count: u32, read_only: bool, shared_with_all: bool, shared_with: Vec<String>,
    }
    ImageVersion {
        version: String, team: String, base: String, arch: String, digest: String, disk_size: u64,
        layers: Vec<String>, package_count: u32, run: String, commit: String, published_at_ms: u64,
        regions: Vec<String>, channels: Vec<String>, packages: Vec<Package>,
        bills: bool, provenance: bool, revoked: Option<Revocation>, parents: Vec<String>,
        source: String,
        agent: String,
        missing_replica: String,
        read_only: bool,
        scan: Option<VersionScan>, tag: String,
    }
    Revocation { layer: String, reason: String, by: String, at_ms: u64 }
    Package {
        name: String, version: String, arch: String, ecosystem: String, locations: Vec<String>,
    }
    PackageUse { fleet: String, version: String, instances: Vec<String>, package: Option<Package> }
    VersionScan {
        result: String, reason: String, scanner: String, at_ms: u64, interval_ms: u64, open: bool,
        error: String,
    }
    Fleet {
        name: String, team: String, provider: String, listen: String, seq: u64, generation: u64,
        total: u32, target: String, good: String, previous_good: String, barred: Vec<String>,
        active_rollout: String, last_rollout: String, last_phase: String, observed: bool,
        instances: Vec<Instance>, note: String, frozen: Option<Signed>, drift: String,
        requested: String, waiting: Option<Waiting>, scaling: Option<FleetScaling>,
        policy: Vec<String>, promotable: String, dropped: String,
        status: Option<StatusSummary>, rollout_status: Option<StatusSummary>, serving: u32,
        revoked: Vec<String>,
        target_revision: u64, good_revision: u64, previous_revision: u64,
        blocked_revisions: Vec<u64>, unreleased_settings: Vec<String>, settings_queued: bool,
        outdated_secrets: Vec<String>, warnings: Vec<String>, domains: Vec<String>,
        restore: String, events: Vec<FleetEvent>,
    }
    FleetEvent { at_ms: u64, state: String, reason: String, error_line: String }
    FleetScaling {
        min_count: u32, max_count: u32, demand: Option<u32>, reason: String,
        changes: Vec<FleetSizeChange>,
    }
    FleetSizeChange { at_ms: u64, from: u32, to: u32, reason: String }
    Waiting { kind: String, text: String, way: String, until_ms: u64, refusal: String }
    Signed { by: String, reason: String, at_ms: u64 }
    Instance {
        name: String, version: String, state: String, healthy: bool, in_rotation: bool,
        direct: String, replaced: u32, note: String, zone: String, protected: String,
        condition: String, resource: String, log_agent: String, log_problem: String,
        settings_revision: u64,
        modified: bool, services_checked_at_ms: u64,
    }
    FleetLogLine {
        at_us: u64, instance: String, release: String, unit: String, text: String, error: bool,
        system: bool, stored: bool, from_workspace: bool,
    }
    FleetLogNotice { kind: String, text: String, dropped: u64 }
    FleetOverview {
        fleet: String, release: String, commit: Option<Commit>, deployed_at_ms: u64, from_ms: u64,
        until_ms: u64, points: Vec<ReleasePeriod>, starts: Vec<ReleaseStart>,
        releases: Vec<ReleaseReview>, notices: Vec<String>, watched_since_ms: u64,
    }
    ReleasePeriod {
        release: String, from_ms: u64, until_ms: u64, covered_ms: u64, instances: u32,
        requests: Option<u64>, failed_requests: u64, mean_us: Option<u64>, p95_us: Option<u64>,
        cpu_millicores: Option<u64>, memory_bytes: u64, restarts: u64, oom_kills: u64,
        error_lines: u64,
    }
    ReleaseStart { release: String, at_ms: u64 }
    ReleaseReview {
        figures: Option<ReleasePeriod>, previous: Option<ReleasePeriod>,
        new_error_lines: Vec<String>, omission: String,
    }
    FleetUsage { fleet: String, releases: Vec<ReleaseUsage>, instances: Vec<InstanceUsage> }
    ReleaseUsage { release: String, instances: u32, serving: u32, figures: Option<UsageFigures> }
    InstanceUsage {
        name: String, release: String, condition: String, figures: Option<UsageFigures>,
        units: Vec<UnitStatus>, modified: bool, unreachable: String,
    }
    UsageFigures {
        cpu_millicores: Option<u64>, cpu_limit_millicores: u64, memory_bytes: u64,
        memory_limit_bytes: u64, restarts: u64, oom_kills: u64, error_lines: u64,
    }
    UnitStatus {
        name: String, state: String, restarts: u32, oom_kills: u32, last_exit: String,
        last_error: String,
    }
    InstanceEvidence {
        fleet: String, team: String, instance: String, release: String, cause: String,
        reason: String, at_ms: u64, task: String, units: Vec<UnitStatus>, lines: Vec<FleetLogLine>,
        problem: String, rollout: String,
    }
    Rollout {
        id: String, fleet: String, team: String, run: String, from: String, to: String,
        phase: String, ended: bool, reason: String, debt: Vec<String>, batches: Vec<Batch>,
        requested_by: String, began_at_ms: u64, ended_at_ms: u64, seq: u64, generation: u64,
        said: Vec<Said>, held: Option<Signed>, approvals: u32, approvals_needed: u32,
        gates: Vec<String>, back: bool, skipped: Vec<String>, waiting: Option<Waiting>,
        restarts: Vec<String>,
        policy_enforced: bool, overridden: Option<Signed>,
        hooks: Vec<RolloutHook>,
        status: Option<StatusSummary>,
        from_revision: u64, to_revision: u64, settings: Vec<String>,
        reason_code: String,
    }
    RolloutHook {
        time: String, command: String, state: String, reason: String, execution: String,
        irreversible: bool,
    }
    CommandExecution {
        id: String, fleet: String, command: String, cause: String, rollout: String,
        requested_by: String, release: String, state: String, ended: bool, reason: String,
        exit_code: Option<i32>, created_at_ms: u64, ended_at_ms: u64, has_instance: bool,
        note: String,
    }
    ScheduledJob { command: String, schedules: Vec<String>, next_at_ms: u64, waiting: String }
    ListCommandsResponse { executions: Vec<CommandExecution>, jobs: Vec<ScheduledJob> }
    Said { what: String, signed: Option<Signed> }
    RolloutPlan {
        id: String, fleet: String, from: String, to: String, batches: Vec<PlannedBatch>,
        creates: u32, reimages: u32, drains: u32, deletes: u32, at_least_ms: u64, at_most_ms: u64,
        extra: Vec<String>, protected: Vec<String>, problem: String, warnings: Vec<String>,
        routes: Vec<String>,
        from_revision: u64, to_revision: u64, settings: Vec<String>,
        hooks: Vec<RolloutHook>,
    }
    PlannedBatch { kind: String, instances: Vec<String>, soak_ms: u64, wave: u32 }
    FreezeResponse { changed: bool }
    MoveChannelResponse { version: String, fleets: Vec<String>, warnings: Vec<String> }
    RevokeVersionResponse {
        versions: Vec<String>, fleets: Vec<AffectedFleet>, other_teams: Vec<String>,
        unseen: Vec<String>,
    }
    AffectedFleet { fleet: String, instances: Vec<String>, back_to: String, other_team: String }
    ImageSharing { image: String, all: bool, teams: Vec<String> }
    ImageUsage { image: String, fleets: Vec<ImageUser>, unseen: Vec<String> }
    ImageUser {
        fleet: String, team: String, version: String, state: String, instances: u32, observed: bool,
    }
    Expiry {
        image: String, keep: u32, set_by: String, versions: Vec<VersionExpiry>,
        removals: Vec<GalleryRemoval>,
    }
    VersionExpiry { version: String, published_at_ms: u64, expires: bool, reason: String }
    GalleryRemoval { version: String, team: String, state: String, reason: String, since_ms: u64 }
    FindInstancesResponse {
        fleets: Vec<AffectedFleet>, unseen: Vec<String>,
        packages: Vec<PackageUse>, unlisted: Vec<String>, truncated: bool,
    }
    Batch {
        kind: String, instances: Vec<String>, version: String, phase: String, reason: String,
        began_at_ms: u64, readings: Vec<GateReading>, attempts: Vec<Attempt>,
        soaks_since_ms: u64, soak_ms: u64, route: String,
        reason_code: String,
    }
    GateReading { gate: u32, instance: String, outcome: String, measured: String }
    Worker {
        name: String, region: String, arch: String, version: String, slots: u32,
        tasks: Vec<String>, capabilities: Vec<String>, connected_at_ms: u64, silent_ms: u64,
        teams: Vec<String>, draining: bool, commit: String,
    }
    Peer {
        id: u64, address: String, role: String, voter: bool, matched: u64, applied: u64, lag: u64,
        answers: bool, clock_ms: Option<i64>, joined: bool, snapshot: bool, version: String,
        commit: String,
    }
    RaftStatus {
        member: u64, farm: String, role: String, leader: u64, term: u64, first: u64, last: u64,
        commit: u64, applied: u64, snapshot: u64, history_missing: u64, voters: Vec<u64>,
        learners: Vec<u64>, outgoing: Vec<u64>, changing: bool, skew_ms: Option<i64>,
        barred: bool, compared: u64, peers: Vec<Peer>,
    }
    FarmVersion { version: u32, held: bool, next: u32, members: Vec<MemberVersion> }
    MemberVersion { member: u64, supported: u32 }
    ListPeersResponse { peers: Vec<Peer>, term: u64, leader: u64 }
    Resource {
        kind: String, name: String, team: String, revision: u64, document: String,
        poll_error: String, default_branch: String, warnings: Vec<String>,
        delivery_problems: Vec<String>, deleting: bool, former_team_names: Vec<String>,
        moved: bool,
    }
    NotificationTest { rule: String, medium: String, error: String }
    ApplyResourceResponse {
        kind: String, name: String, revision: u64, created: bool, changes: Vec<FieldChange>,
        notes: Vec<String>,
        plan: Option<RolloutPlan>, rollout: String, settings_notes: Vec<String>,
        departing: Vec<DepartingUser>,
    }
    DepartingUser { user: String, tokens: Vec<AccessToken> }
    AccessToken {
        name: String, role: String, current_role: String, team: String, created_by: String,
        created_at_ms: u64, expires_at_ms: u64, user: String, last_used_at_ms: u64,
    }
    TeamMember { user: String, group: String, role: String }
    ChangeTeamMemberResponse { previous_role: String, tokens: Vec<AccessToken> }
    ConnectRepositoryResponse {
        name: String, host: String, webhook_url: String, default_branch: String,
        steps: Vec<ConnectionStep>,
    }
    ConnectionStep { name: String, problem: String }
    FieldChange { path: String, before: String, after: String }
    Secret {
        team: String, name: String, version: u64, set_at_ms: u64, set_by: String, branches: Vec<String>, repository: String,
        pipelines: Vec<String>, pull_requests: bool, expires_at_ms: u64, problem: String,
        fleet: String, running_version: u64, notification_rule: String,
    }
    FarmKeys {
        signing_keys: Vec<PublicSigningKey>, encryption_key: String, member: u64,
        problems: Vec<String>, warnings: Vec<String>,
    }
    PublicSigningKey { id: String, pem: String, set_at_ms: u64, set_by: String }
    AuditRecord {
        seq: u64, at_ms: u64, who: String, what: String, object: String, team: String,
        reason: String, refused: String, again: u32, token: String,
    }
    Identity {
        name: String, role: String, team: String, farm: String, version: String,
        grants: Vec<Grant>,
    }
    Grant { role: String, team: String }
}

/// A status for display. Members of earlier versions send only the phase.
pub fn state(status: Option<&StatusSummary>, phase: &str) -> String {
    status
        .map_or(phase, |status| &status.state)
        .replace('_', " ")
}

/// The JSON of one change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ChangeJson {
    /// The command's sequence number.
    pub seq: u64,
    /// The changed object, as of that command.
    #[serde(flatten)]
    pub what: ChangedJson,
}

/// A changed object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum ChangedJson {
    /// A run.
    Run(Run),
    /// A rollout.
    Rollout(Rollout),
    /// A fleet, without its instances.
    Fleet(Box<Fleet>),
    /// The name of a fleet that was deleted.
    DeletedFleet(String),
}

impl ChangeJson {
    /// Returns None for a kind of change that this binary does not know.
    pub fn read(change: v1::Change) -> Option<ChangeJson> {
        let what = match change.what? {
            v1::change::What::Run(run) => ChangedJson::Run(run.into()),
            v1::change::What::Rollout(rollout) => ChangedJson::Rollout(rollout.into()),
            v1::change::What::Fleet(fleet) => ChangedJson::Fleet(Box::new(fleet.into())),
            v1::change::What::DeletedFleet(name) => ChangedJson::DeletedFleet(name),
        };
        Some(ChangeJson {
            seq: change.seq,
            what,
        })
    }
}

/// The JSON of one line of a log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct LogLine {
    /// When it was written.
    pub at_ms: u64,
    /// The task's id.
    pub task: String,
    /// Zero-based index of the step; null for the task itself.
    pub step: Option<i32>,
    /// out, err or farm.
    pub stream: String,
    /// The line, with invalid UTF-8 replaced.
    pub text: String,
}

impl From<&v1::LogLine> for LogLine {
    fn from(line: &v1::LogLine) -> LogLine {
        LogLine {
            at_ms: line.at_ms,
            task: line.task.clone(),
            step: (line.step >= 0).then_some(line.step),
            stream: line.stream.clone(),
            text: String::from_utf8_lossy(&line.text).into_owned(),
        }
    }
}

/// The JSON of `oast run show`. Lists and streams of runs have no inputs.
#[derive(Debug, Serialize)]
pub struct RunWithInputs {
    #[serde(flatten)]
    run: Run,
    inputs: BTreeMap<String, String>,
}

impl From<v1::Run> for RunWithInputs {
    fn from(mut message: v1::Run) -> RunWithInputs {
        let inputs = std::mem::take(&mut message.inputs).into_iter().collect();
        let run = Run::from(message);
        RunWithInputs { run, inputs }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_has_the_documented_shape() {
        let run = v1::Run {
            id: "r-7".into(),
            seq: 9,
            team: "demo".into(),
            phase: "baking".into(),
            tasks: vec![v1::Task {
                id: "t-8-0".into(),
                kind: "bake".into(),
                steps: vec![v1::Step {
                    title: "run: true".into(),
                    phase: "pending".into(),
                    ..Default::default()
                }],
                ..Default::default()
            }],
            ..Default::default()
        };
        let json = serde_json::to_string(&Run::from(run)).expect("json");
        assert_eq!(
            json,
            r#"{"id":"r-7","seq":9,"team":"demo","pipeline":"","repository":"","branch":"","commit":"","subject":"","author":"","dirty":false,"cause":"","startedBy":"","startedAtMs":0,"endedAtMs":0,"phase":"baking","ended":false,"reason":"","details":[],"tasks":[{"id":"t-8-0","kind":"bake","name":"","phase":"","waiting":"","reason":"","createdAtMs":0,"endedAtMs":0,"attempts":[],"steps":[{"title":"run: true","phase":"pending","cached":false,"tookMs":0,"sinceMs":0,"token":0,"layer":"","reason":"","stage":"","place":"","isSetting":false}],"reasonCode":""}],"version":"","rollouts":[],"priority":"","retryOf":"","trace":"","waiting":"","fleets":[],"warnings":[],"status":null,"tag":"","pullRequest":null,"reasonCode":""}"#
        );
    }

    #[test]
    fn a_fleet_has_the_documented_shape() {
        let fleet = v1::Fleet {
            name: "web".into(),
            instances: vec![v1::Instance {
                name: "web-0".into(),
                healthy: true,
                ..Default::default()
            }],
            ..Default::default()
        };
        let json = serde_json::to_string(&Fleet::from(fleet)).expect("json");
        assert_eq!(
            json,
            r#"{"name":"web","team":"","provider":"","listen":"","seq":0,"generation":0,"total":0,"target":"","good":"","previousGood":"","barred":[],"activeRollout":"","lastRollout":"","lastPhase":"","observed":false,"instances":[{"name":"web-0","version":"","state":"","healthy":true,"inRotation":false,"direct":"","replaced":0,"note":"","zone":"","protected":"","condition":"","resource":"","logAgent":"","logProblem":"","settingsRevision":0,"modified":false,"servicesCheckedAtMs":0}],"note":"","frozen":null,"drift":"","requested":"","waiting":null,"scaling":null,"policy":[],"promotable":"","dropped":"","status":null,"rolloutStatus":null,"serving":0,"revoked":[],"targetRevision":0,"goodRevision":0,"previousRevision":0,"blockedRevisions":[],"unreleasedSettings":[],"settingsQueued":false,"outdatedSecrets":[],"warnings":[],"domains":[],"restore":"","events":[]}"#
        );
    }

    #[test]
    fn a_line_of_a_task_has_no_step() {
        let line = v1::LogLine {
            step: -1,
            text: b"a\xff".to_vec().into(),
            ..Default::default()
        };
        let line = LogLine::from(&line);
        assert_eq!((line.step, line.text.as_str()), (None, "a\u{fffd}"));
    }
}

//! The sentences that cluster versions 1 to 4 store. This module is closed: nothing in it may be
//! reworded, and a new code gets no sentence.
//!
//! A farm of those versions must store the same bytes as their releases do, so a code is written as
//! its sentence there. A sentence is decoded only if one template matches all of it, and each name in
//! it is valid. Free text becomes a field, and is not searched.

mod audit;
mod readings;
mod template;

pub use audit::describe_audited_action;
pub use readings::decode_reading;
use template::{SentenceField, TemplateMatch};

use super::{EndReason, ReasonCode};
use crate::azure::USER_DATA_MAX;
use crate::release::{SettingsMismatch, SettingsProblem, quoted_list};

macro_rules! sentences {
    (
        $($variant:ident $({ $($field:ident),* })? => $template:literal;)*
        @ambiguous
        $($other:ident { $($other_field:ident),* } => $other_template:literal;)*
    ) => {
        /// The sentence that stands for a code; `None` if no release stored one.
        pub fn sentence_of(code: &ReasonCode) -> Option<String> {
            Some(match code {
                $(ReasonCode::$variant $({ $($field),* })? => {
                    std::fmt::format(format_args!($template $($(, $field = $field.write())*)?))
                })*
                $(ReasonCode::$other { $($other_field),* } => {
                    std::fmt::format(format_args!($other_template $(, $other_field = $other_field.write())*))
                })*
                _ => return None,
            })
        }

        /// Decodes a sentence that `depth` others quote.
        pub(super) fn decode_sentence(text: &str, depth: usize) -> Option<ReasonCode> {
            None$(.or_else(|| {
                let _found = TemplateMatch::of($template, text)?;
                Some(ReasonCode::$variant $({
                    $($field: SentenceField::read(_found.text(stringify!($field))?, depth)?),*
                })?)
            }))*
        }
    };
}

sentences! {
    Succeeded => "succeeded";
    // Stored text.
    WorkerRestarted => "the worker started anew";
    WorkerRemoved => "the worker was removed";
    WorkerSilent { worker, millis } => "worker `{worker}` was silent for {millis} ms";
    WorkerLacksFeatures { worker, missing } => "worker `{worker}` lacks {missing}";
    WorkerMisplaced { worker } => "worker `{worker}` is outside the task's placement";
    AttemptReleased => "given back by the worker";
    TaskReleased => "the worker gave it back";
    TooManyAttempts { attempts, cause } => "gave up after {attempts} attempts: {cause}";
    RunEnded => "the run ended";
    // Stored text.
    RollingBack => "the rollout goes back";
    FleetReleased => "the fleet was released";
    CopiesKept => "its copies are kept";
    OwnerDeleted => "the fleet was deleted";
    Published { version } => "published {version}";
    Deployed { version } => "{version} runs everywhere it should";
    Cancelled { by } => "cancelled by {by}";
    RunSuperseded { run, group } => "superseded by run {run} in the concurrency group `{group}`";
    InputFailed { producer, image, cause } => "run {producer}, which was to make image `{image}` for it, {cause}";
    WrongTeam { named, team } => "the pipeline names team `{named}`, this run belongs to team `{team}`";
    UnknownFleet { fleet } => "there is no fleet `{fleet}`: make it with `oast apply -f`, then push or run again";
    UnexpectedResult { task } => "task {task} returned an unexpected result type";
    VersionRevoked { version, by } => "{version} was revoked by {by}";
    VersionWithdrawn { version } => "{version} was revoked";
    BaseRevoked { version, team, note } => "{version} builds on a version that team {team} revoked: {note}";
    LayerRevoked { layer, by } => "layer {layer} was revoked by {by}";
    LowerLayerRevoked => "a layer that it builds on was revoked";
    PermanentlyRevoked { layer, version }
        // Stored text.
        => "layer {layer} of {version} is revoked, and that is for ever: bake it again";
    RequestReplaced => "superseded by a newer version before its rollout began";
    RequestOvertaken { version, fleet } => "{version} is superseded: fleet `{fleet}` has a newer request";
    FleetDeleted { fleet } => "fleet `{fleet}` was deleted";
    VersionBlocked { version, fleet } => "{version} was rolled back on fleet `{fleet}` and is barred there";
    AzureOnly { version, fleet }
        => "{version} was baked on Azure and can start there only; fleet `{fleet}` runs on `provider: local`";
    MissingRegions { version, regions, fleet }
        => "{version} is not in {regions}, where fleet `{fleet}` has instances: name the region in `publish` and run again";
    MissingPort { fleet, version, exposed, example }
        => "fleet `{fleet}` has `listen` and no `serve`, and {version} exposes {exposed}: write the instances' port as `serve: {{ port: {example} }}`";
    StableVersionGone { version, fleet }
        => "{version}, which fleet `{fleet}` runs, is gone: nothing could go back to it";
    UnmatchedWave { kind, name, fleet, known }
        => "a wave of the rollout names the {kind} `{name}`, which fleet `{fleet}` does not have; it has {known}";
    ReplicaPending { version, run } => "the full replica of {version} is still being made: wait for run {run}";
    ReplicaLost { run, version }
        => "run {run} ended before the full replica of {version} existed: `oast retry {run}` publishes the image again";
    BatchPassed => "healthy through the soak, all gates passed";
    BatchPromoted => "healthy and promoted";
    BatchRestored => "rolled back and healthy";
    GateFailed { measured } => "gate shut: {measured}";
    InstanceFailed { instance, message } => "instance {instance}: {message}";
    InstanceGone { instance } => "instance {instance} is gone";
    InstanceChanged { instance, version } => "instance {instance} no longer runs {version}";
    InstanceStopped { instance, message } => "instance {instance} stopped: {message}";
    InstanceUnhealthy { instance } => "instance {instance} became unhealthy";
    ServiceUnhealthy { instance, message } => "instance {instance} became unhealthy: {message}";
    NoProgress { limit, message } => "no progress for {limit}: {message}";
    UnexpectedBatchResult => "the batch brought a foreign result";
    HookNotStarted { hook, cause } => "hook `{hook}` did not start: {cause}";
    HookOutcomeUnknown { hook, cause } => "hook `{hook}` ended with outcome unknown: {cause}";
    HookStopped { hook, cause } => "hook `{hook}` was stopped: {cause}";
    HookFailed { hook, message } => "hook `{hook}` {message}";
    Aborted { by } => "aborted by {by}";
    ReplicaNotCreated { version } => "the full replica of {version} was not created";
    RollbackRequested { version, by } => "rollback to {version} by {by}";
    FleetUnchanged { fleet, cause } => "no instance of fleet `{fleet}` changed: {cause}";
    // Stored text.
    RolledBack { fleet, release, cause } => "fleet `{fleet}` went back to {release}: {cause}";
    RolloutFailed { version, fleet, cause, left }
        => "rollout of {version} on fleet `{fleet}` failed: {cause}; left: {left}";

    // These cannot be told from the text of a user or worker, so they are never decoded.
    @ambiguous
    WorkFailed { message } => "{message}";
    WorkErrored { message } => "{message}";
    WorkSkipped { message } => "{message}";
    ProducerEnded { ending, cause } => "{ending}: {cause}";
    Rejected { message } => "{message}";
    RefsIgnored { message } => "{message}";
    ImageRevoked { cause, run } => "{cause}; `oast retry {run}` makes the image again";
    ServiceFailed { message } => "{message}";
    HookUnsettled { cause, fleet }
        => "{cause}; check whether it took effect, then continue without it (`oast rollout skip-hook {fleet}`), run it again (`oast rollout resume {fleet}`) or abort";
    HookIrreversible { cause, hook } => "{cause}; no automatic rollback, because hook `{hook}` is irreversible";
    AbortedByFarm { by, cause } => "aborted by {by}: {cause}";
    FleetNotReady { message } => "{message}";
    RollbackImpossible { cause, obstacle } => "{cause}; {obstacle}";
}

/// How the stored reply to a channel's move describes unfit settings.
pub fn settings_sentence(problem: &SettingsProblem) -> String {
    let (fleet, version) = (&problem.fleet, &problem.version);
    match &problem.cause {
        SettingsMismatch::Missing(names) => format!(
            "{version} needs {}, which fleet `{fleet}` does not set: add to `settings.env` or `settings.files` what `app.needs` lists",
            quoted_list(names)
        ),
        SettingsMismatch::StoredSecret(name) => format!(
            "{version} has no guest daemon, so its instances cannot receive the value of secret `{name}`: store it in the team's key vault with the tag `oast-fleet={fleet}`, and they get its URL"
        ),
        SettingsMismatch::UserData(size) => format!(
            "instances of {version} in fleet `{fleet}` would need up to {size} bytes of user data, and Azure allows {USER_DATA_MAX}: shorten `azure.userData`, or the `settings` of a Windows fleet"
        ),
        SettingsMismatch::Blocked(rollout) => format!(
            "these settings were rolled back on fleet `{fleet}` in {rollout} and are blocked there: change them, or try them again with `oast rollout start {fleet} {version} --again`"
        ),
        _ => problem.to_string(),
    }
}

/// Whether those versions take a failed stage for a superseded one. A user's words can satisfy this.
pub fn reads_as_overtaken(reason: &EndReason) -> bool {
    reason.stable_text().contains(" is superseded: fleet ")
}

/// Whether those versions take a poll's problem for [`ReasonCode::RefsIgnored`].
pub fn reads_as_ignored_refs(problem: &str) -> bool {
    problem.starts_with("a Repository watches at most") || problem.starts_with("branch `")
}

/// The cause of a run that a user started.
pub fn manual_run_cause(user: &str) -> String {
    format!("asked by {user}")
}

/// Whether a plan of those versions lists a missing secret among its problems.
pub fn reads_as_missing_secret(problems: &str) -> bool {
    let template =
        "fleet `{fleet}` has no secret {names}: run `oast secret set {name} --fleet {fleet}`";
    let mut lines = problems.lines().map(|line| line.trim_start_matches("- "));
    lines.any(|line| TemplateMatch::of(template, line).is_some())
}

/// The kind of object that an error of those versions reports as missing.
pub fn missing_kind(message: &str) -> Option<&str> {
    TemplateMatch::of("there is no {kind} `{rest}", message)?.text("kind")
}

//! The versions that fleets run, and whether they contain the user's commit.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use oast_proto::v1;
use serde::Serialize;
use tonic::{Code, Status};

use super::git::CommitDistance;
use crate::client::FarmClient;
use crate::command::fleets::fleet::fetch_last_rollback;
use crate::command::images::image;
use crate::output::{
    format_count, format_table, or_dash, prefixed_line, short_commit, state_or_phase,
    strip_control_sequences,
};

/// Maximum number of versions or rollouts that are requested at the same time.
const CONCURRENT_REQUESTS: usize = 16;

/// Image versions by their names.
type VersionsByName = BTreeMap<String, v1::ImageVersion>;

/// One version on one fleet.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct FleetDeployment {
    pub(super) fleet: String,
    status: String,
    /// Empty if the fleet has no version, or a restore leaves it unknown.
    version: String,
    #[serde(skip)]
    is_restored: bool,
    /// The number of instances that run it. Absent if the fleet is not observed.
    instances: Option<u32>,
    /// How many of those do not serve, by their condition.
    #[serde(skip)]
    idle: [(usize, &'static str); 2],
    total: u32,
    commit: String,
    /// Whether it was built from local files, which may differ from `commit`.
    is_upload: bool,
    /// Absent if the local repository does not have `commit`.
    distance: Option<CommitDistance>,
    /// The version, user and reason, if the fleet's last rollout was a user's rollback.
    rollback: String,
    /// The user and reason of a freeze.
    #[serde(skip)]
    freeze: Option<String>,
    /// Why instances that have the version may not be serving it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<String>,
}

impl FleetDeployment {
    pub fn has_warnings(&self) -> bool {
        !self.warnings.is_empty()
    }
}

/// The reason of an outage, and the known obstacles of a fleet that has a version.
fn fleet_warnings(fleet: &v1::Fleet) -> Vec<String> {
    let states = ["down", "degraded", "failing", "unknown", "rolling_back"];
    // A wait or a restore is listed elsewhere, but its reason also names the faults that it outranks.
    let has_others = |status: &v1::StatusSummary| status.reason.contains("; ");
    let outage = fleet.status.iter().filter(|status| match &*status.level {
        "critical" => true,
        level => states.contains(&&*status.state) || level == "warning" && has_others(status),
    });
    let obstacles = fleet.warnings.iter().filter(|_| !fleet.good.is_empty());
    outage
        .map(|status| &status.reason)
        .chain(obstacles)
        .cloned()
        .collect()
}

/// The versions on a fleet's instances with their counts, or else its stable version if known.
fn running_versions(fleet: &v1::Fleet) -> BTreeMap<&str, Option<u32>> {
    let mut counts = BTreeMap::new();
    for instance in fleet.instances.iter().filter(|it| !it.version.is_empty()) {
        let count = counts.entry(instance.version.as_str()).or_insert(None);
        *count = Some(count.unwrap_or(0) + u32::from(instance.state == "running"));
    }
    if counts.is_empty() {
        let stable = fleet.restore.is_empty().then_some(fleet.good.as_str());
        counts.insert(stable.unwrap_or_default(), fleet.observed.then_some(0));
    }
    counts
}

/// The stable version in the backup, if a restore leaves the fleet's own unknown.
fn restored_version(fleet: &v1::Fleet) -> Option<&str> {
    (!fleet.restore.is_empty()).then_some(fleet.good.as_str())
}

/// Fetches the versions that the fleets run, or ran in a restored backup, except those that are
/// deleted or hidden from the user.
pub async fn fetch_versions(
    client: &FarmClient,
    fleets: &[v1::Fleet],
) -> Result<VersionsByName, Status> {
    let names = fleets
        .iter()
        .flat_map(|it| running_versions(it).into_keys().chain(restored_version(it)));
    let names: BTreeSet<&str> = names.filter(|name| !name.is_empty()).collect();
    let responses: Vec<_> = stream::iter(names)
        .map(|name| async move { (name, image::fetch_version_summary(client, name).await) })
        .buffer_unordered(CONCURRENT_REQUESTS)
        .collect()
        .await;
    let mut versions = VersionsByName::new();
    for (name, response) in responses {
        match response {
            Ok(version) => _ = versions.insert(name.to_owned(), version),
            Err(status) if !means_no_version(&status) => return Err(status),
            // An adopted scale set can also run an image that is not a version at all.
            Err(_) => {}
        }
    }
    Ok(versions)
}

fn means_no_version(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::NotFound | Code::PermissionDenied | Code::InvalidArgument
    )
}

fn of_fleet(fleet: &v1::Fleet, versions: &VersionsByName) -> Vec<FleetDeployment> {
    let deployments = running_versions(fleet)
        .into_iter()
        .map(|(name, instances)| {
            let version = versions.get(name);
            FleetDeployment {
                fleet: fleet.name.clone(),
                status: state_or_phase(fleet.status.as_ref(), "").to_owned(),
                version: name.to_owned(),
                is_restored: !fleet.restore.is_empty(),
                instances,
                idle: ["unhealthy", "drained"].map(|condition| {
                    let all = fleet.instances.iter();
                    let found = all.filter(|it| it.version == name && it.condition == condition);
                    (found.count(), condition)
                }),
                total: fleet.total,
                commit: version.map(|it| it.commit.clone()).unwrap_or_default(),
                is_upload: version.is_some_and(|it| it.source == "upload"),
                distance: None,
                rollback: String::new(),
                freeze: fleet
                    .frozen
                    .as_ref()
                    .map(|it| format!("{}: {}", it.by, it.reason)),
                warnings: fleet_warnings(fleet),
            }
        });
    deployments.collect()
}

/// What every fleet runs.
pub fn of_all_fleets(fleets: &[v1::Fleet], versions: &VersionsByName) -> Vec<FleetDeployment> {
    fleets
        .iter()
        .flat_map(|it| of_fleet(it, versions))
        .collect()
}

/// The fleets of a commit's `runs` in rollout order, then the others that run a commit which
/// `measure` finds in the repository, or may run one since a restored backup.
pub fn related_to(
    fleets: &[v1::Fleet],
    versions: &VersionsByName,
    runs: &[v1::Run],
    measure: impl Fn(&str) -> Option<CommitDistance>,
) -> Vec<FleetDeployment> {
    let planned = runs.iter().flat_map(|run| &run.fleets);
    let planned: Vec<&str> = planned.map(|it| it.fleet.as_str()).collect();
    let position = |fleet: &str| planned.iter().position(|name| *name == fleet);
    let mut distances = BTreeMap::new();
    let mut related = Vec::new();
    for fleet in fleets {
        let mut deployments = of_fleet(fleet, versions);
        for deployment in &mut deployments {
            let entry = distances.entry(deployment.commit.clone());
            deployment.distance = *entry.or_insert_with_key(|commit| measure(commit));
        }
        let may_run_one = restored_version(fleet).is_some_and(|name| {
            let version = versions.get(name);
            version.is_none_or(|version| measure(&version.commit).is_some())
        });
        let runs_one = deployments.iter().any(|it| it.distance.is_some());
        if position(&fleet.name).is_some() || runs_one || may_run_one {
            related.extend(deployments);
        }
    }
    related.sort_by_key(|deployment| position(&deployment.fleet).unwrap_or(usize::MAX));
    related
}

/// Notes the last rollback of each fleet on its first deployment.
pub async fn add_rollbacks(
    client: &FarmClient,
    fleets: &[v1::Fleet],
    deployments: &mut [FleetDeployment],
) -> Result<(), Status> {
    let listed: BTreeSet<&str> = deployments.iter().map(|it| it.fleet.as_str()).collect();
    let fleets = fleets.iter().filter(|it| listed.contains(it.name.as_str()));
    let mut rollbacks: BTreeMap<&str, String> = stream::iter(fleets)
        .map(|fleet| async move {
            let rollback = fetch_last_rollback(client, fleet).await;
            rollback.map(|details| (fleet.name.as_str(), details))
        })
        .buffer_unordered(CONCURRENT_REQUESTS)
        .try_collect()
        .await?;
    for deployment in deployments {
        deployment.rollback = rollbacks
            .remove(deployment.fleet.as_str())
            .unwrap_or_default();
    }
    Ok(())
}

/// The deployed versions that contain the user's commit, each once.
pub fn versions_with_commit(deployments: &[FleetDeployment]) -> Vec<&str> {
    let containing = deployments
        .iter()
        .filter(|it| it.distance.is_some_and(|distance| distance.behind == 0));
    let versions: BTreeSet<&str> = containing.map(|it| it.version.as_str()).collect();
    versions.into_iter().collect()
}

/// Answers whether the user's commit is part of a deployment.
fn describe_relation(deployment: &FleetDeployment) -> String {
    let commits = |number: u32| format_count(number as usize, "commit");
    let Some(CommitDistance { behind, ahead }) = deployment.distance else {
        return match (deployment.version.as_str(), deployment.commit.as_str()) {
            ("", _) if !deployment.is_restored => "no",
            (_, "") => "unknown",
            _ => "unknown: run `git fetch`",
        }
        .to_owned();
    };
    let relation = match (behind, ahead) {
        (0, 0) => "yes".to_owned(),
        (0, _) => format!("yes, {} ahead", commits(ahead)),
        (_, 0) => format!("no, {} behind", commits(behind)),
        _ => format!("no, {behind} behind and {ahead} ahead"),
    };
    match deployment.is_upload {
        true => format!("{relation} (built from local files)"),
        false => relation,
    }
}

/// Escapes line breaks, because a second line of a reason could pass for a row of the table.
fn reason_line(text: &str) -> String {
    let line = strip_control_sequences(text).replace('\n', "\\n");
    format!("{}\n", prefixed_line("", &line).trim_end())
}

/// Renders the deployments, and with `has_commit` how each relates to the user's commit.
pub fn render_deployments(deployments: &[FleetDeployment], has_commit: bool) -> String {
    let rows = deployments.iter().map(|deployment| {
        let instances = deployment.instances.map(|count| count.to_string());
        let idle = deployment.idle.iter().filter(|(count, _)| *count > 0);
        let idle = Vec::from_iter(idle.map(|(count, condition)| format!("{count} {condition}")));
        let idle = match idle.is_empty() {
            true => String::new(),
            false => format!(" ({})", idle.join(", ")),
        };
        [
            deployment.fleet.clone(),
            or_dash(&deployment.status.replace('_', " ")),
            or_dash(&deployment.version),
            format!(
                "{}/{}{idle}",
                instances.as_deref().unwrap_or("?"),
                deployment.total
            ),
            match has_commit {
                true => describe_relation(deployment),
                false => or_dash(short_commit(&deployment.commit)),
            },
        ]
    });
    let last = if has_commit {
        "HAS THIS COMMIT"
    } else {
        "COMMIT"
    };
    let headings = ["FLEET", "STATUS", "VERSION", "INSTANCES", last];
    let mut text = format_table(headings, rows);
    for rows in deployments.chunk_by(|one, next| one.fleet == next.fleet) {
        if let Some(freeze) = &rows[0].freeze {
            text += &reason_line(&format!("{} was frozen by {freeze}", rows[0].fleet));
        }
        for warning in &rows[0].warnings {
            let line = format!("warning: fleet `{}`: {warning}", rows[0].fleet);
            text += &strip_control_sequences(&line);
            text.push('\n');
        }
    }
    for FleetDeployment {
        fleet, rollback, ..
    } in deployments
    {
        if !rollback.is_empty() {
            text += &reason_line(&format!("{fleet} was rolled back to {rollback}"));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fleet(name: &str, good: &str, running: &[&str]) -> v1::Fleet {
        let instances = running.iter().map(|version| v1::Instance {
            version: (*version).to_owned(),
            state: "running".into(),
            ..v1::Instance::default()
        });
        v1::Fleet {
            name: name.into(),
            good: good.into(),
            total: 3,
            observed: !running.is_empty(),
            instances: instances.collect(),
            ..v1::Fleet::default()
        }
    }

    #[test]
    fn a_fault_stays_a_warning_whichever_condition_outranks_it() {
        let fault = "; web:2 failed 9 of 9 requests";
        for (state, level, own, is_alone_a_warning) in [
            ("rolling_back", "warning", "rollback to web:1 by ann", true),
            ("failed", "critical", "ro-7 failed", true),
            ("revoked", "critical", "its target web:2 is revoked", true),
            ("awaiting_approval", "warning", "ro-7: 0 of 1", false),
            ("paused", "warning", "ro-7: paused by ann", false),
            ("stalled", "warning", "ro-7: no worker", false),
            ("kept", "warning", "not managed since the restore", false),
        ] {
            let warnings = |reason: &str| {
                let mut fleet = fleet("prod", "web:1", &["web:2"]);
                fleet.status = Some(v1::StatusSummary {
                    state: state.into(),
                    level: level.into(),
                    reason: reason.into(),
                });
                fleet_warnings(&fleet)
            };
            let reason = format!("{own}{fault}");
            assert_eq!(warnings(&reason), [reason]);
            assert_eq!(warnings(own).len(), usize::from(is_alone_a_warning));
        }
    }

    #[test]
    fn an_instance_that_does_not_run_is_not_counted() {
        let mut fleet = fleet("prod", "web:1", &["web:1", "web:1", "web:2"]);
        fleet.instances[1].state = "failed".into();
        fleet.instances[2].state = "creating".into();
        let expected = [("web:1", Some(1)), ("web:2", Some(0))];
        assert_eq!(running_versions(&fleet), expected.into());
    }

    #[test]
    fn a_restored_fleet_that_nobody_observes_has_no_known_version() {
        let kept = v1::Fleet {
            restore: "kept".into(),
            ..fleet("prod", "web:1", &[])
        };
        let version = v1::ImageVersion {
            commit: "c1".into(),
            ..v1::ImageVersion::default()
        };
        let versions: VersionsByName = [("web:1".to_owned(), version)].into();
        let fleets = [kept];
        assert!(related_to(&fleets, &versions, &[], |_| None).is_empty());
        let deployments = related_to(&fleets, &versions, &[], |commit| {
            (commit == "c1").then_some(CommitDistance {
                behind: 2,
                ahead: 0,
            })
        });
        assert_eq!(deployments[0].version, "");
        assert_eq!(describe_relation(&deployments[0]), "unknown");
    }

    #[test]
    fn the_fleets_of_a_repository_are_listed_in_rollout_order_with_their_distance() {
        let fleets = [
            fleet("blog", "blog:1", &["blog:1"]),
            fleet("edge", "web:3", &[]),
            fleet("new", "", &[]),
            fleet("prod", "web:1", &["web:2", "web:1", "web:1"]),
            fleet("staging", "web:4", &["web:4"]),
        ];
        let versions = ["blog:1", "web:1", "web:2", "web:3", "web:4"].map(|name| {
            let version = v1::ImageVersion {
                commit: format!("of {name}"),
                ..v1::ImageVersion::default()
            };
            (name.to_owned(), version)
        });
        let planned = ["staging", "prod", "new"].map(|name| v1::RunFleet {
            fleet: name.into(),
            ..v1::RunFleet::default()
        });
        let run = v1::Run {
            fleets: planned.into(),
            ..v1::Run::default()
        };
        let mut deployments = related_to(&fleets, &versions.into(), &[run], |commit| {
            let (behind, ahead) = match commit {
                "of web:1" => (2, 0),
                "of web:2" => (0, 0),
                "of web:3" => (0, 1),
                _ => return None,
            };
            Some(CommitDistance { behind, ahead })
        });
        deployments[4].rollback = "web:3 by ann: slow".into();
        let expected = "\
FLEET    STATUS  VERSION  INSTANCES  HAS THIS COMMIT
staging  -       web:4    1/3        unknown: run `git fetch`
prod     -       web:1    2/3        no, 2 commits behind
prod     -       web:2    1/3        yes
new      -       -        ?/3        no
edge     -       web:3    ?/3        yes, 1 commit ahead
edge was rolled back to web:3 by ann: slow
";
        assert_eq!(render_deployments(&deployments, true), expected);
        assert_eq!(versions_with_commit(&deployments), ["web:2", "web:3"]);
    }

    #[test]
    fn drained_instances_freezes_and_line_breaks_are_visible() {
        let mut fleet = fleet("prod", "web:1", &["web:1", "web:1", "web:2"]);
        fleet.instances[1].condition = "drained".into();
        fleet.instances[2].condition = "unhealthy".into();
        fleet.frozen.get_or_insert_default().by = "bob".into();
        let mut rows = of_fleet(&fleet, &VersionsByName::new());
        rows[0].rollback = "web:1 by ann: one\ntwo".into();
        let text = render_deployments(&rows, false);
        assert!(text.contains("prod was frozen by bob"), "{text}");
        assert!(
            text.contains("2/3 (1 drained)") && text.contains(r"one\ntwo"),
            "{text}"
        );
        assert!(text.contains("1/3 (1 unhealthy)"), "{text}");
    }
}

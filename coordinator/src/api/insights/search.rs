//! Finds what a text names. Runs, rollouts and packages are read through the API as the caller.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use oast_ledger::state::{FleetRecord, ImageVersion, Ledger, RolloutPhase, VersionSource};
use oast_model::commits::CommitRelation;
use oast_model::fleet::VersionRef;
use oast_model::ids::{RolloutId, RunId};
use oast_model::names::scoped;
use oast_model::principal::AccessVerb;
use oast_proto::v1::fleets_server::Fleets;
use oast_proto::v1::images_server::Images;
use oast_proto::v1::runs_server::Runs;
use oast_proto::{fault, v1};
use tonic::{Code, Request, Status};

use super::compare::ends_with_version_number;
use crate::api::InsightsApi;
use crate::api::auth::ApiCaller;
use crate::api::images::sharing;
use crate::api::sources::commits;
use crate::ledger_client::FarmView;
use crate::status;

/// Maximum length of a query in bytes.
const QUERY_MAX: usize = 255;
/// Maximum number of hits of each kind.
const HITS_MAX: usize = 20;
/// Minimum number of digits that name a commit.
const COMMIT_MIN: usize = 7;
/// The number of newest versions that are searched for a commit without a version of its own.
const RECENT_VERSIONS_MAX: usize = 50;
const STILL_LOADING: &str = "some commits are still loading; search again for complete results";

impl InsightsApi {
    pub(super) async fn search_farm(
        &self,
        caller: &ApiCaller,
        query: &str,
    ) -> Result<v1::SearchResults, Status> {
        caller.may_somewhere(AccessVerb::View)?;
        let query = query.trim();
        if query.is_empty() || query.len() > QUERY_MAX {
            let message = format!("the search query must be 1 to {QUERY_MAX} bytes long");
            return Err(status::invalid_field("query", message));
        }
        // Listing the pipelines also brings this member up to date.
        let listing = v1::ListPipelinesRequest::default();
        let pipelines = self.pipelines(caller.clone(), &listing).await?.pipelines;
        let view = self.farm.view();
        let lowercase = query.to_lowercase();
        let mut results = v1::SearchResults::default();
        let mut versions: Vec<&ImageVersion> = Vec::new();
        let mut commit = None;
        if query.parse::<RunId>().is_ok() {
            let run = query.to_owned();
            let response = self
                .runs
                .get_run(request_as(caller, v1::GetRunRequest { run }));
            results.hits.extend(if_found(response.await)?.map(run_hit));
        } else if query.parse::<RolloutId>().is_ok() {
            let rollout = query.to_owned();
            let response = self
                .fleets
                .get_rollout(request_as(caller, v1::GetRolloutRequest { rollout }));
            results
                .hits
                .extend(if_found(response.await)?.map(rollout_hit));
        } else if query.contains([':', '@']) {
            // Packages are written with the same characters.
            match sharing::find_readable(&view, without_revision(query), caller) {
                Ok(version) => versions.push(version),
                Err(status) if fault::stable_reason(&status).as_deref() == Some("AMBIGUOUS") => {
                    return Err(status);
                }
                Err(_) => {}
            }
        } else if is_commit_id(query) {
            commit = Some(lowercase.as_str());
            let request = v1::ListRunsRequest {
                commit: lowercase.clone(),
                page_size: super::to_count(HITS_MAX + 1),
                ..v1::ListRunsRequest::default()
            };
            let page = self.runs.list_runs(request_as(caller, request)).await?;
            let mut runs = page.into_inner().runs;
            versions = versions_of_commit(&view, caller, &lowercase);
            if versions.is_empty() {
                let warnings = &mut results.warnings;
                versions = self
                    .versions_adding_commit(&view, caller, &lowercase, warnings)
                    .await;
                let ids: Vec<String> = versions.iter().map(|one| one.run.to_string()).collect();
                for run in ids {
                    let response = self
                        .runs
                        .get_run(request_as(caller, v1::GetRunRequest { run }));
                    runs.extend(if_found(response.await)?);
                }
            }
            add_hits(&mut results, runs.into_iter().map(run_hit));
        }
        let version_hits = versions.iter().map(|one| version_hit(caller, one));
        add_hits(&mut results, version_hits);
        results.deployments = find_deployments(&view, caller, &versions);
        self.credit_other_branches(&view, caller, &versions, commit, &mut results)
            .await;
        let is_identifier = !results.hits.is_empty();
        add_name_hits(&mut results, &view, caller, pipelines, &lowercase);
        let mut names = results.hits.iter().map(|hit| hit.name.as_str());
        let is_name = names.any(|name| name == lowercase || scoped::strip_team(name) == lowercase);
        if !is_identifier && !is_name {
            self.add_package_hits(&mut results, caller, query).await;
        }
        Ok(results)
    }

    /// The recent versions that first contained a commit which was not the last of its push. Only
    /// hosted repositories can tell.
    async fn versions_adding_commit<'v>(
        &self,
        view: &'v FarmView,
        caller: &ApiCaller,
        digits: &str,
        warnings: &mut Vec<String>,
    ) -> Vec<&'v ImageVersion> {
        let deadline = self.farm.clock().monotonic() + commits::PATIENCE;
        let mut found = Vec::new();
        for (previous, version) in recent_successions(view, caller) {
            let facts = self.commits.build_facts(view, caller, version).await;
            if facts.is_none_or(|facts| facts.hosted_repository().is_none()) {
                continue;
            }
            let patience = deadline.saturating_sub(self.farm.clock().monotonic());
            let range = self
                .commits
                .commits_between(view, caller, previous, version, patience);
            let range = range.await;
            if range.is_some_and(|range| range.adds_commit(digits)) {
                found.push(version);
            }
            // Loaded ranges are cached, so the next search gets further.
            if self.farm.clock().monotonic() >= deadline {
                warnings.push(STILL_LOADING.to_owned());
                break;
            }
        }
        found
    }

    /// Corrects the state of fleets that have the searched commit, or all commits of the searched
    /// version, in a version from another branch.
    async fn credit_other_branches(
        &self,
        view: &FarmView,
        caller: &ApiCaller,
        versions: &[&ImageVersion],
        commit: Option<&str>,
        results: &mut v1::SearchResults,
    ) {
        let deadline = self.farm.clock().monotonic() + commits::PATIENCE;
        let mut is_complete = true;
        let deployments = results.deployments.iter_mut();
        for deployment in
            deployments.filter(|one| one.state == DeploymentState::NotDeployed.as_str())
        {
            let stable = deployment.version.parse::<VersionRef>().ok();
            let Some(stable) =
                stable.and_then(|name| commits::visible_version(view, caller, &name))
            else {
                continue;
            };
            let mut versions = versions.iter();
            let Some(version) = versions.find(|one| one.version.image == stable.version.image)
            else {
                continue;
            };
            let patience = deadline.saturating_sub(self.farm.clock().monotonic());
            let range = self
                .commits
                .commits_between(view, caller, version, stable, patience);
            match range.await {
                Some(range) if range.keeps_commit(commit) => {
                    DeploymentState::Superseded
                        .as_str()
                        .clone_into(&mut deployment.state);
                }
                Some(_) => {}
                None => is_complete &= self.farm.clock().monotonic() < deadline,
            }
        }
        if !is_complete && !results.warnings.iter().any(|one| one == STILL_LOADING) {
            results.warnings.push(STILL_LOADING.to_owned());
        }
    }

    async fn add_package_hits(
        &self,
        results: &mut v1::SearchResults,
        caller: &ApiCaller,
        query: &str,
    ) {
        let request = v1::FindInstancesRequest {
            package: query.to_owned(),
            ..v1::FindInstancesRequest::default()
        };
        let response = match self
            .images
            .find_instances(request_as(caller, request))
            .await
        {
            Ok(response) => response.into_inner(),
            // The query names a version that does not exist, and is not meant as a package.
            Err(status)
                if status.code() == Code::InvalidArgument
                    && ends_with_version_number(without_revision(query)) =>
            {
                return;
            }
            Err(status) => {
                let warning = format!("packages were not searched: {}", status.message());
                results.warnings.push(warning);
                return;
            }
        };
        if response.truncated {
            let warning = format!(
                "only the first {} packages are shown",
                response.packages.len()
            );
            results.warnings.push(warning);
        }
        if !response.unlisted.is_empty() {
            let count = response.unlisted.len();
            results.warnings.push(format!(
                "the package lists of {count} of the deployed versions are missing or cover only system packages"
            ));
        }
        if !response.unseen.is_empty() {
            let fleets = response.unseen.join(", ");
            let warning = format!("instance state or image contents unknown: {fleets}");
            results.warnings.push(warning);
        }
        results.packages = response.packages;
    }
}

/// Whether a text could be the start of a commit's ID.
pub(super) fn is_commit_id(text: &str) -> bool {
    text.len() >= COMMIT_MIN && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// The version of a release such as `web:3+1`. Any other text is returned unchanged.
fn without_revision(query: &str) -> &str {
    match query.rsplit_once('+') {
        Some((name, revision))
            if ends_with_version_number(name) && revision.parse::<u64>().is_ok() =>
        {
            name
        }
        _ => query,
    }
}

fn request_as<T>(caller: &ApiCaller, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.extensions_mut().insert(caller.clone());
    request
}

fn if_found<T>(result: Result<tonic::Response<T>, Status>) -> Result<Option<T>, Status> {
    match result {
        Ok(response) => Ok(Some(response.into_inner())),
        Err(status) if status.code() == Code::NotFound => Ok(None),
        Err(status) => Err(status),
    }
}

/// Adds hits of one kind, up to the limit.
fn add_hits(results: &mut v1::SearchResults, mut hits: impl Iterator<Item = v1::SearchHit>) {
    results.hits.extend(hits.by_ref().take(HITS_MAX));
    if let Some(omitted) = hits.next() {
        let warning = format!("only the first {HITS_MAX} {}s are shown", omitted.kind);
        results.warnings.push(warning);
    }
}

fn run_hit(run: v1::Run) -> v1::SearchHit {
    v1::SearchHit {
        kind: "run".into(),
        name: run.id,
        team: run.team,
        detail: match run.subject.is_empty() {
            true => run.pipeline,
            false => run.subject,
        },
        status: run.status,
    }
}

fn rollout_hit(rollout: v1::Rollout) -> v1::SearchHit {
    v1::SearchHit {
        kind: "rollout".into(),
        detail: format!("{} to {}", rollout.new_release(), rollout.fleet),
        name: rollout.id,
        team: rollout.team,
        status: rollout.status,
    }
}

fn version_hit(caller: &ApiCaller, version: &ImageVersion) -> v1::SearchHit {
    v1::SearchHit {
        kind: "version".into(),
        name: caller.name_of_version(version).to_string(),
        team: version.team.to_string(),
        detail: match caller.can_view(&version.team) {
            true => format!("built by {}", version.run),
            false => "shared read-only".to_owned(),
        },
        status: version.revoked.as_ref().map(|_| v1::StatusSummary {
            state: "revoked".to_owned(),
            level: "critical".to_owned(),
            reason: String::new(),
        }),
    }
}

/// Adds the fleets, pipelines and images whose names contain the text, the shortest names first.
fn add_name_hits(
    results: &mut v1::SearchResults,
    view: &Ledger,
    caller: &ApiCaller,
    pipelines: Vec<v1::Pipeline>,
    text: &str,
) {
    let fleets = view.fleets().iter().map(|(_, fleet)| fleet);
    let fleets = fleets.filter(|fleet| caller.can_view(&fleet.spec.team));
    let fleets = fleets.map(|fleet| v1::SearchHit {
        kind: "fleet".into(),
        name: fleet.spec.name.to_string(),
        team: fleet.spec.team.to_string(),
        detail: fleet
            .good_release()
            .filter(|_| fleet.restore.is_none())
            .map_or_else(String::new, |release| format!("runs {release}")),
        status: None,
    });
    let pipelines = pipelines.into_iter().map(|pipeline| v1::SearchHit {
        kind: "pipeline".into(),
        name: pipeline.name,
        team: pipeline.team,
        detail: String::new(),
        status: pipeline.status,
    });
    let images = view.images().iter().map(|(_, image)| image);
    let images = images.filter(|image| image.is_readable_by(&caller.principal));
    let images = images.map(|image| v1::SearchHit {
        kind: "image".into(),
        name: match caller.can_view(&image.team) {
            true => image.name.to_string(),
            false => image.shared_name().to_string(),
        },
        team: image.team.to_string(),
        ..v1::SearchHit::default()
    });
    let kinds: [Vec<v1::SearchHit>; 3] = [fleets.collect(), pipelines.collect(), images.collect()];
    let (team, part) = scoped::split_team(text);
    for mut hits in kinds {
        hits.retain(|hit| {
            team.is_none_or(|team| team == hit.team) && scoped::strip_team(&hit.name).contains(part)
        });
        hits.sort_by_key(|hit| scoped::strip_team(&hit.name).len());
        add_hits(results, hits.into_iter());
    }
}

fn versions_of_commit<'v>(
    view: &'v Ledger,
    caller: &ApiCaller,
    digits: &str,
) -> Vec<&'v ImageVersion> {
    let versions = view.versions().iter().rev().map(|(_, version)| version);
    let versions = versions.filter(|version| {
        let commit = version.commit.as_deref().unwrap_or_default();
        commit.starts_with(digits) && caller.can_view(&version.team)
    });
    versions.collect()
}

/// The newest versions of the images that the caller's fleets run, each after its predecessor on the
/// same branch.
fn recent_successions<'v>(
    view: &'v Ledger,
    caller: &ApiCaller,
) -> Vec<(&'v ImageVersion, &'v ImageVersion)> {
    let fleets = view.fleets().iter().map(|(_, fleet)| fleet);
    let fleets = fleets.filter(|fleet| caller.can_view(&fleet.spec.team));
    let targets = fleets.filter_map(|fleet| fleet.target.as_ref());
    let images: BTreeSet<_> = targets.map(|target| &target.version.image).collect();
    let versions = view.versions().iter().map(|(_, version)| version);
    let mut versions: Vec<&ImageVersion> = versions
        .filter(|one| images.contains(&one.version.image) && caller.can_view(&one.team))
        .collect();
    versions.sort_by_key(|one| Reverse(one.run));
    let mut successions = Vec::new();
    for version in versions.into_iter().take(RECENT_VERSIONS_MAX) {
        let first = VersionRef {
            image: version.version.image.clone(),
            number: 0,
        };
        let earlier = view.versions().iter_from(first).map(|(_, one)| one);
        let earlier = earlier.take_while(|one| one.version != version.version);
        let previous = earlier.filter(|one| has_same_branch(one, version)).last();
        successions.extend(previous.map(|previous| (previous, version)));
    }
    successions
}

/// The caller's fleets that run or receive an image of these versions.
fn find_deployments(
    view: &Ledger,
    caller: &ApiCaller,
    versions: &[&ImageVersion],
) -> Vec<v1::FleetDeployment> {
    let fleets = view.fleets().iter().map(|(_, fleet)| fleet);
    // A restored fleet may have left its stable version.
    let fleets =
        fleets.filter(|fleet| caller.can_view(&fleet.spec.team) && fleet.restore.is_none());
    let deployments = fleets.filter_map(|fleet| {
        let states = versions.iter();
        let states = states.filter_map(|version| DeploymentState::of(view, fleet, version));
        Some(v1::FleetDeployment {
            state: states.min()?.as_str().to_owned(),
            fleet: fleet.spec.name.to_string(),
            version: fleet.good.iter().map(ToString::to_string).collect(),
        })
    });
    deployments.collect()
}

/// How a fleet relates to a version, the closest relation first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum DeploymentState {
    Deployed,
    Deploying,
    Superseded,
    NotDeployed,
}

impl DeploymentState {
    /// `None` if the fleet has nothing to do with the version's image.
    fn of(view: &Ledger, fleet: &FleetRecord, version: &ImageVersion) -> Option<DeploymentState> {
        let target_version = &version.version;
        let rollout = fleet.active.and_then(|id| view.rollouts().get(&id));
        if fleet.good.as_ref() == Some(target_version) {
            return Some(DeploymentState::Deployed);
        }
        if rollout
            .is_some_and(|one| one.to == *target_version && one.phase != RolloutPhase::RollingBack)
        {
            return Some(DeploymentState::Deploying);
        }
        let target = fleet.target.as_ref().map(|target| &target.version);
        let current = fleet.good.as_ref().or(target)?;
        if current.image != target_version.image {
            return None;
        }
        let stable = fleet
            .good
            .as_ref()
            .and_then(|good| view.versions().get(good));
        let is_later = stable.is_some_and(|stable| {
            match view.commit_relation(target_version, &stable.version) {
                Some(relation) => matches!(relation, CommitRelation::Older | CommitRelation::Same),
                None => {
                    stable.version.number > target_version.number
                        && has_same_branch(stable, version)
                }
            }
        });
        Some(match is_later {
            true => DeploymentState::Superseded,
            false => DeploymentState::NotDeployed,
        })
    }

    fn as_str(self) -> &'static str {
        match self {
            DeploymentState::Deployed => "deployed",
            DeploymentState::Deploying => "deploying",
            DeploymentState::Superseded => "superseded",
            DeploymentState::NotDeployed => "not_deployed",
        }
    }
}

fn has_same_branch(a: &ImageVersion, b: &ImageVersion) -> bool {
    let (Some(a), Some(b)) = (&a.published, &b.published) else {
        return false;
    };
    a.source == b.source && a.source != VersionSource::Upload
}

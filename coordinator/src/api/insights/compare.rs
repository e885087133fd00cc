//! Compares two releases: commits, settings, packages and files.
//!
//! Each part is compared by itself. One that is unavailable gets a note, and the others are still shown.

use std::sync::Arc;

use oast_artifacts::Digest;
use oast_attest::package::ListedPackage;
use oast_disk::layer_diff::{LayerDiff, LayerDiffError, collapse_directories, compare_layers};
use oast_disk_format::inspect::diff::compare_packages;
use oast_ledger::state::{FleetRecord, ImageVersion, Ledger, RevisionRecord};
use oast_model::release::{SettingChange, SettingsRevision};
use oast_proto::v1;
use oast_replication::consensus::format_error_chain;
use tonic::{Code, Status};

use super::search::is_commit_id;
use super::to_count;
use crate::api::InsightsApi;
use crate::api::auth::ApiCaller;
use crate::api::fleets::service::find_fleet;
use crate::api::images::sharing;
use crate::api::runs::service::parse_required_field;
use crate::api::sources::commits;
use crate::ledger_client::FarmView;
use crate::status;

/// Maximum number of packages, and of files, in a response.
const LISTED_MAX: usize = 1000;
/// Maximum total length of the listed paths and their details.
const LISTED_BYTES_MAX: usize = 1 << 20;
/// Maximum number of 1 MiB chunks that are read to compare files of equal size.
const CHUNKS_MAX: usize = 128;
const STORE_NOTE: &str = "the store is unavailable or does not have their data";

/// One side of a comparison.
#[derive(Clone, Copy)]
struct ResolvedRelease<'v> {
    version: &'v ImageVersion,
    /// The owner of the settings, if the request names one.
    fleet: Option<&'v FleetRecord>,
    revision: SettingsRevision,
}

impl InsightsApi {
    pub(super) async fn release_comparison(
        &self,
        caller: &ApiCaller,
        request: &v1::CompareReleasesRequest,
    ) -> Result<v1::ReleaseComparison, Status> {
        let view = self.read_ledger(caller).await?.view;
        let fleet = match request.fleet.as_str() {
            "" => None,
            name => Some(find_fleet(
                &view,
                &parse_required_field("fleet", name)?,
                caller,
            )?),
        };
        let from = resolve_release(&view, caller, "from", &request.from, fleet)?;
        let to = resolve_release(&view, caller, "to", &request.to, fleet)?;
        let (old, new) = (from.version, to.version);
        let mut comparison = v1::ReleaseComparison {
            from: Some(self.describe_release(&view, caller, from).await),
            to: Some(self.describe_release(&view, caller, to).await),
            ..v1::ReleaseComparison::default()
        };
        let (commits, packages, files) = tokio::join!(
            self.compare_commits(&view, caller, old, new),
            self.compare_package_lists(old, new),
            self.compare_files(old, new),
        );
        match commits {
            Ok(commits) => comparison.commits = Some(commits),
            Err(why) => comparison.commits_note = not_compared("Commits", why),
        }
        match compare_settings(&view, from, to) {
            Ok(lines) => [comparison.settings, comparison.setting_values] = lines,
            Err(why) => comparison.settings_note = not_compared("Settings", why),
        }
        match packages {
            Some(mut packages) => {
                comparison.package_count = to_count(packages.len());
                packages.truncate(LISTED_MAX);
                comparison.packages = packages;
            }
            None => comparison.packages_note = not_compared("Packages", STORE_NOTE),
        }
        match files {
            Ok((diff, count)) => add_files(&mut comparison, diff, count),
            Err(why) => comparison.files_note = not_compared("Files", &why),
        }
        Ok(comparison)
    }

    async fn describe_release(
        &self,
        view: &FarmView,
        caller: &ApiCaller,
        release: ResolvedRelease<'_>,
    ) -> v1::ComparedRelease {
        let (version, fleet) = (release.version, release.fleet);
        let commit = match caller.can_view(&version.team) {
            true => Some(self.commits.commit_of(view, caller, version).await),
            false => None,
        };
        v1::ComparedRelease {
            version: caller.name_of_version(version).to_string(),
            fleet: fleet.map_or_else(String::new, |fleet| fleet.spec.name.to_string()),
            revision: release.revision.0,
            disk_size: version.image.disk_size,
            commit,
        }
    }

    async fn compare_commits(
        &self,
        view: &FarmView,
        caller: &ApiCaller,
        from: &ImageVersion,
        to: &ImageVersion,
    ) -> Result<v1::CommitRange, &'static str> {
        if !caller.can_view(&from.team) || !caller.can_view(&to.team) {
            return Err("the source of a shared image is not visible to other teams");
        }
        if from.version.image != to.version.image {
            return Err("the versions belong to different images");
        }
        let range = self
            .commits
            .commits_between(view, caller, from, to, commits::PATIENCE);
        let range = range.await;
        range.ok_or(
            "they are still loading, their order is unknown, or a run is no longer in the history",
        )
    }

    async fn compare_package_lists(
        &self,
        from: &ImageVersion,
        to: &ImageVersion,
    ) -> Option<Vec<v1::PackageDifference>> {
        if from.image.packages == to.image.packages {
            return Some(Vec::new());
        }
        let old = package_rows(self.images.package_list(from.image.packages).await.ok()?);
        let new = package_rows(self.images.package_list(to.image.packages).await.ok()?);
        let changes = compare_packages(&old, &new).into_iter();
        let changes = changes.map(|package| v1::PackageDifference {
            change: package.change.label().to_owned(),
            name: package.name,
            arch: package.arch,
            from: package.from,
            to: package.to,
        });
        Some(changes.collect())
    }

    /// The first changed files, and the number of all. The error is the reason to show.
    async fn compare_files(
        &self,
        from: &ImageVersion,
        to: &ImageVersion,
    ) -> Result<(LayerDiff, usize), String> {
        let key: [Vec<Digest>; 2] =
            [from, to].map(|version| version.image.all_layers().copied().collect());
        let cache = &self.insights.comparisons;
        if let Some(cached) = cache.get(&key) {
            return Ok(cached);
        }
        let permit = Arc::clone(&self.insights.comparing).acquire_owned().await;
        let (store, [old, new]) = (self.artifacts.clone(), key.clone());
        let comparing = self.on_store("compare-layers", move || {
            // The work continues if the caller disconnects, and so must hold the permit itself.
            let _permit = permit;
            compare_layers(&store, &old, &new, CHUNKS_MAX).map(collapse_directories)
        });
        match comparing.await {
            Ok(Ok(diff)) => {
                let shortened = shorten_diff(diff);
                cache.insert(key, shortened.clone());
                Ok(shortened)
            }
            Ok(Err(error @ (LayerDiffError::Snapshot | LayerDiffError::TooLarge))) => {
                Err(error.to_string())
            }
            // The error can contain this member's paths.
            Ok(Err(error)) => {
                let (from, to) = (&from.version, &to.version);
                tracing::warn!(%from, %to, error = %format_error_chain(&error), "Failed to compare two versions.");
                Err(STORE_NOTE.to_owned())
            }
            Err(_) => Err(STORE_NOTE.to_owned()),
        }
    }
}

fn not_compared(part: &str, reason: &str) -> String {
    format!("{part} were not compared: {reason}.")
}

fn resolve_release<'v>(
    view: &'v FarmView,
    caller: &ApiCaller,
    field: &str,
    text: &str,
    fleet: Option<&'v FleetRecord>,
) -> Result<ResolvedRelease<'v>, Status> {
    if text.is_empty() {
        return Err(status::invalid_field(field, "specify a version or a fleet"));
    }
    if is_commit_id(text)
        && !text
            .parse()
            .is_ok_and(|name| find_fleet(view, &name, caller).is_ok())
    {
        let message = format!(
            "`{text}` is not a version or a fleet; `oast search {text}` finds the versions of a commit"
        );
        return Err(status::invalid_field(field, message));
    }
    if !text.contains([':', '@']) {
        let fleet = find_fleet(view, &parse_required_field(field, text)?, caller)?;
        if fleet.restore.is_some() {
            let message = format!(
                "the farm was restored, and does not know what fleet `{text}` runs: name a version from `oast image list`"
            );
            return Err(status::with_reason(
                Code::FailedPrecondition,
                "WRONG_STATE",
                message,
            ));
        }
        let version = fleet
            .good
            .as_ref()
            .and_then(|good| view.versions().get(good));
        let version = version.ok_or_else(|| {
            let message = format!("fleet `{text}` has no stable release yet");
            status::with_reason(Code::FailedPrecondition, "WRONG_STATE", message)
        })?;
        return Ok(ResolvedRelease {
            version,
            fleet: Some(fleet),
            revision: fleet.releases.good,
        });
    }
    let (name, revision) = match text.rsplit_once('+') {
        // A tag can contain a plus sign too.
        Some((name, revision)) if ends_with_version_number(name) => {
            (name, parse_required_field(field, revision)?)
        }
        _ => (text, 0),
    };
    let version = sharing::find_readable(view, name, caller)?;
    if revision > 0 && fleet.is_none() {
        let message = format!(
            "`{text}` includes a settings revision: also specify the fleet that it belongs to"
        );
        return Err(status::invalid_field("fleet", message));
    }
    Ok(ResolvedRelease {
        version,
        fleet,
        revision: SettingsRevision(revision),
    })
}

pub(super) fn ends_with_version_number(name: &str) -> bool {
    let number = name.rsplit_once(':').map(|(_, number)| number);
    number.is_some_and(|number| number.parse::<u32>().is_ok())
}

/// The changes without and with their values.
fn compare_settings(
    view: &Ledger,
    from: ResolvedRelease<'_>,
    to: ResolvedRelease<'_>,
) -> Result<[Vec<String>; 2], &'static str> {
    let (Some(old_fleet), Some(new_fleet)) = (from.fleet, to.fleet) else {
        return Err("they belong to a fleet, and no fleet was named");
    };
    let fleet = new_fleet;
    let (old_fleet, new_fleet) = (&old_fleet.spec.name, &new_fleet.spec.name);
    let old = view.revision(old_fleet, from.revision);
    let new = view.revision(new_fleet, to.revision);
    for (revision, record) in [(from.revision, old), (to.revision, new)] {
        if !revision.is_none() && *record == RevisionRecord::default() {
            return Err("that revision does not exist in the fleet, or is no longer kept");
        }
    }
    // Each fleet numbers the versions of its own secrets, and stores profiles relative to its first.
    let mut old = old.clone();
    if old_fleet != new_fleet {
        old.secrets.clone_from(&new.secrets);
        old.profile.clone_from(&new.profile);
    }
    let changes = fleet.changes_between(&old, new);
    Ok([
        changes.iter().map(SettingChange::to_string).collect(),
        fleet.describe_values(&old, new),
    ])
}

/// Name, architecture and version of each package.
fn package_rows(packages: Vec<ListedPackage>) -> Vec<(String, String, String)> {
    let rows = packages.into_iter().map(|package| {
        // Equal names of different ecosystems are different packages.
        let name = match package.ecosystem {
            Some(ecosystem) if !package.locations.is_empty() => {
                format!("{ecosystem}:{}", package.name)
            }
            _ => package.name,
        };
        (name, package.arch, package.version)
    });
    rows.collect()
}

/// Cuts a list of files to the size of a response, and returns its full length too.
fn shorten_diff(mut diff: LayerDiff) -> (LayerDiff, usize) {
    let (count, mut bytes) = (diff.files.len(), 0);
    let listed_files = diff.files.iter().take(LISTED_MAX).take_while(|file| {
        bytes += file.path.len() + file.what.iter().map(String::len).sum::<usize>();
        bytes <= LISTED_BYTES_MAX
    });
    let listed_files = listed_files.count();
    diff.files.truncate(listed_files);
    (diff, count)
}

fn add_files(comparison: &mut v1::ReleaseComparison, diff: LayerDiff, count: usize) {
    comparison.file_count = to_count(count);
    if diff.unread > 0 {
        comparison.files_note = format!(
            "More files may have changed: the contents of {} whose size is unchanged were not \
             compared.",
            diff.unread
        );
    }
    let files = diff.files.into_iter().map(|file| v1::FileDifference {
        change: file.change.label().to_owned(),
        path: file.path,
        details: file.what,
        from_size: file.from,
        to_size: file.to,
    });
    comparison.files = files.collect();
}

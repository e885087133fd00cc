//! Versions expire: an image keeps its newest versions and those that are in use.
//!
//! ```text
//! a run publishes --> its `publish.keep` becomes the image's rule, if the run may set it
//! the leader      --> `expired_versions`, with what runs on instances --> ExpireVersions
//! ExpireVersions  --> checks again, without instances --> the versions are deleted
//! ```
//!
//! See docs/design/images.md#expiry.

mod uses;

use std::collections::BTreeSet;

use oast_model::audit::AuditRecord;
use oast_model::fleet::VersionRef;
use oast_model::names::{ImageName, TeamName};
use oast_model::task::RunOrigin;
use serde::{Deserialize, Serialize};

use super::{retire, unpublish};
use crate::state::{
    ApplyContext, CommandRejection, CommandReply, ImageRecord, ImageVersion, Ledger, Run,
    VersionSource,
};
pub use uses::{KeepReason, RunningVersions};

/// Maximum number of versions that one command expires.
pub const EXPIRE_MAX: usize = 50;

/// How many versions an image keeps, and where that was declared.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeepRule {
    /// The number of newest versions that stay.
    pub count: u32,
    /// The branch or upload whose pipeline set it.
    pub source: VersionSource,
}

impl KeepRule {
    /// Names the source that set the rule.
    pub fn origin(&self) -> String {
        let VersionSource::Branch(source) = &self.source else {
            return "an upload".to_owned();
        };
        // Stored text: replicas of all versions must produce the same bytes.
        match &source.repository {
            None => format!("branch {}", source.branch),
            Some(repository) => format!("branch {} of {repository}", source.branch),
        }
    }
}

/// Whether this is the default branch of the Repository to which the image belongs.
fn is_main_source(source: &VersionSource) -> bool {
    matches!(source, VersionSource::Branch(branch) if branch.is_default && branch.is_home)
}

impl Ledger {
    /// The versions of an image, the newest first.
    pub fn versions_of<'l>(
        &'l self,
        image: &'l ImageRecord,
    ) -> impl Iterator<Item = &'l ImageVersion> {
        let end = VersionRef {
            image: image.name.clone(),
            number: u32::MAX,
        };
        let earlier = self.versions.iter_before(end).rev();
        let own = earlier.take_while(|(version, _)| version.image == image.name);
        own.map(|(_, record)| record)
    }

    /// The versions that no rule keeps, the oldest of each image first.
    pub fn expired_versions(&self, running: &RunningVersions) -> Vec<VersionRef> {
        let images = self.images.iter().map(|(_, image)| image);
        let limited: Vec<&ImageRecord> = images.filter(|image| image.keep.is_some()).collect();
        let teams: BTreeSet<&TeamName> = limited.iter().map(|image| &image.team).collect();
        let mut expired = Vec::new();
        for team in teams {
            let kept_versions = self.kept_versions(team, running, None);
            let images = limited.iter().filter(|image| image.team == *team);
            let versions = images.flat_map(|image| self.versions_of(image));
            let versions = versions.map(|record| &record.version);
            expired.extend(
                versions
                    .filter(|one| !kept_versions.contains_key(*one))
                    .cloned(),
            );
        }
        expired.sort();
        expired
    }
}

/// Applies the `publish.keep` of a run that is about to add a version to `image`.
pub(super) fn update_rule(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    run: &Run,
    source: &VersionSource,
    image: &mut ImageRecord,
) {
    let count = run.pipeline.as_ref().and_then(|own| own.publish.keep);
    if count.is_none() && image.keep.is_none() {
        return;
    }
    let rule = next_rule(ledger, run, image, source, count);
    if rule == image.keep {
        return;
    }
    // Stored text: replicas of all versions must produce the same bytes.
    let reason = match &rule {
        Some(rule) => format!("`publish.keep: {}` in {}", rule.count, rule.origin()),
        None => "all versions are kept".to_owned(),
    };
    let record = AuditRecord {
        who: run.started_by.clone(),
        what: "changed the expiry of".to_owned(),
        object: format!("image {} in run {}", image.name, run.id),
        team: Some(image.team.clone()),
        reason,
        ..AuditRecord::default()
    };
    ledger.audit(cx, record, &CommandReply::Done);
    image.keep = rule;
}

/// The main source decides for the whole image. Any other decides only while all versions are its
/// own, so that it never expires those of another.
fn next_rule(
    ledger: &Ledger,
    run: &Run,
    image: &ImageRecord,
    source: &VersionSource,
    count: Option<u32>,
) -> Option<KeepRule> {
    let is_own = |version: &ImageVersion| match &version.published {
        Some(published) => published.source.is_same_line(source),
        None => *source == VersionSource::Upload && image.repository.is_none(),
    };
    let current = image.keep.clone();
    if !is_main_source(source) {
        if current
            .as_ref()
            .is_some_and(|rule| is_main_source(&rule.source))
        {
            return current;
        }
        if !ledger.versions_of(image).all(is_own) {
            return None;
        }
    }
    let is_overtaken = ledger
        .versions_of(image)
        .any(|version| is_own(version) && version.run > run.id);
    if is_overtaken || is_retry_of_old_files(ledger, run, image) {
        return current;
    }
    let source = source.clone();
    count.map(|count| KeepRule { count, source })
}

fn is_retry_of_old_files(ledger: &Ledger, run: &Run, image: &ImageRecord) -> bool {
    let Some(first) = run.retry_of else {
        return false;
    };
    match (&run.origin, &run.repository) {
        (RunOrigin::Git { branch, commit, .. }, Some(repository)) => {
            let head = ledger.refs.get(&(repository.clone(), branch.clone()));
            head.is_none_or(|head| head.commit != *commit)
        }
        _ => ledger.versions_of(image).any(|version| version.run > first),
    }
}

/// Deletes those of an image's versions that are still unused. The leader has checked the instances.
pub(crate) fn expire_versions(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    image: &ImageName,
    numbers: &BTreeSet<u32>,
) -> Result<CommandReply, CommandRejection> {
    if numbers.len() > EXPIRE_MAX {
        return Err(CommandRejection::Exhausted(format!(
            "one command can expire at most {EXPIRE_MAX} versions"
        )));
    }
    let record = ledger.images.get(image);
    let rule = record.and_then(|record| Some((record.team.clone(), record.keep.clone()?)));
    let Some((team, rule)) = rule else {
        return Ok(CommandReply::Unchanged);
    };
    let kept_versions = ledger.kept_versions(&team, &RunningVersions::default(), None);
    let mut reply = CommandReply::Unchanged;
    for &number in numbers {
        let image = image.clone();
        let version = VersionRef { image, number };
        if kept_versions.contains_key(&version) || !ledger.versions.contains(&version) {
            continue;
        }
        unpublish::queue_copy_deletion(ledger, cx, &version);
        retire::remove_version(ledger, &version);
        reply = CommandReply::Done;
        // Stored text: replicas of all versions must produce the same bytes.
        let record = AuditRecord {
            who: "farm".to_owned(),
            what: "expired".to_owned(),
            object: version.to_string(),
            team: Some(team.clone()),
            reason: format!("`publish.keep: {}` in {}", rule.count, rule.origin()),
            ..AuditRecord::default()
        };
        ledger.audit(cx, record, &reply);
    }
    Ok(reply)
}

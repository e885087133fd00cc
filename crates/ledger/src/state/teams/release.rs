//! Names that stay with a team because data is stored under them: hosted repositories and images.
//!
//! ```text
//! a Repository stops naming `farm:NAME` --> NAME still belongs to its team
//! ReleaseName (by a farm administrator) --> any team may claim the name, without the data
//! ```

use oast_model::feature::Feature;
use oast_model::fleet::VersionRef;
use oast_model::names::{ImageName, RepositoryName};
use oast_model::principal::{AccessVerb, Principal};
use serde::{Deserialize, Serialize};

use crate::state::fleets::teardown;
use crate::state::images::retire;
use crate::state::sources::hosted;
use crate::state::{ApplyContext, CommandRejection, CommandReply, Ledger};

/// What a retained name refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RetainedKind {
    /// A hosted repository.
    Repository,
    /// An image with its versions and channels.
    Image,
    /// A fleet that is being deleted, that was moved and has left data disks, or that a restore has lost.
    /// Since cluster version 4.
    Fleet,
}

impl RetainedKind {
    /// The word in messages.
    pub fn as_str(self) -> &'static str {
        match self {
            RetainedKind::Repository => "hosted repository",
            RetainedKind::Image => "image",
            RetainedKind::Fleet => "fleet",
        }
    }
}

/// Records the owner of the hosted repository that a Repository names, before that resource is
/// deleted or given another URL.
pub(crate) fn retain_owner(ledger: &mut Ledger, repository: &RepositoryName) {
    let record = ledger.repositories.get(repository);
    let hosted = record.and_then(|record| record.spec.hosted());
    if ledger.has(Feature::TeamBoundaries)
        && let Some(hosted) = hosted
        && let Some(owner) = ledger.owner_of_hosted(hosted)
    {
        let (hosted, owner) = (hosted.to_owned(), owner.clone());
        ledger.hosted.insert(hosted, owner);
    }
}

/// Frees a name that nothing uses.
pub(crate) fn release_name(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    who: &Principal,
    kind: RetainedKind,
    name: &str,
    keep_copies: bool,
) -> Result<CommandReply, CommandRejection> {
    ledger.check_access(who, AccessVerb::Manage, None)?;
    match kind {
        RetainedKind::Repository => release_repository(ledger, name),
        RetainedKind::Image => release_image(ledger, cx, name, keep_copies),
        RetainedKind::Fleet if ledger.farm().unknown_fleets.contains_key(name) => {
            ledger.farm_mut().unknown_fleets.remove(name);
            Ok(CommandReply::Done)
        }
        RetainedKind::Fleet if ledger.owner_of_left_disks(name).is_some() => {
            ledger.forget_moves(crate::state::ScopedKind::Fleet, name);
            Ok(CommandReply::Done)
        }
        RetainedKind::Fleet => teardown::abandon(ledger, cx, name),
    }
}

/// Succeeds without a recorded owner, too: a repository that was deleted before cluster version 3
/// has data and no record.
fn release_repository(ledger: &mut Ledger, name: &str) -> Result<CommandReply, CommandRejection> {
    let user = ledger
        .repositories
        .iter()
        .find(|(_, record)| record.spec.hosted() == Some(name));
    if let Some((user, _)) = user {
        return Err(CommandRejection::WrongState(format!(
            "repository `{user}` still refers to `farm:{name}`: run `oast resource delete repository {user}`"
        )));
    }
    ledger.hosted.remove(&name.to_owned());
    hosted::remove_repository(ledger, name);
    ledger.forget_moves(crate::state::ScopedKind::HostedRepository, name);
    Ok(CommandReply::Done)
}

fn release_image(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    name: &str,
    keep_copies: bool,
) -> Result<CommandReply, CommandRejection> {
    let image = ledger.images.get(name);
    let image = image.ok_or_else(|| CommandRejection::NotFound {
        kind: "image".into(),
        name: name.to_owned(),
    })?;
    let (name, team): (ImageName, _) = (image.name.clone(), &image.team);
    if ledger.has(Feature::ImageRetirement) {
        return retire::delete_image(ledger, cx, &name, keep_copies);
    }
    let has_fleets = ledger
        .fleets
        .iter()
        .any(|(_, fleet)| fleet.spec.team == *team);
    if has_fleets || ledger.known.runs_of(team) > 0 {
        return Err(CommandRejection::WrongState(format!(
            "team `{team}` still has fleets or open runs, which may need image `{name}`: delete or cancel them first"
        )));
    }
    let versions = ledger.versions.keys();
    let versions = versions.filter(|version| version.image == name);
    for version in versions.cloned().collect::<Vec<VersionRef>>() {
        if let Some(removed_version) = ledger.versions.remove(&version) {
            ledger.index.mark_unpublished(removed_version.run);
        }
    }
    ledger.images.remove(&name);
    Ok(CommandReply::Done)
}

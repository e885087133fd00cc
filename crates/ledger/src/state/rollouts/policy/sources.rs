//! Checks what a version and its ancestors were built from.
//!
//! A shared base image has a Repository and branches of its own, which an application's policy
//! should not have to list. An ancestor therefore also passes with its image's home Repository, and
//! with its Repository's default branch.

use oast_model::admission::UnmetRule;
use oast_model::feature::Feature;
use oast_model::fleet::VersionRef;
use oast_model::names::{ChannelName, RepositoryName};
use oast_model::resource::{AcceptedSources, FleetPolicy, FleetSpec};
use oast_model::task::includes_ref;

use crate::state::{BranchSource, FleetRecord, Ledger, VersionSource};

impl Ledger {
    /// The Repositories whose versions a fleet with `sources` accepts: those that it lists, or else
    /// the home of the image that it follows.
    pub fn accepted_repositories(
        &self,
        fleet: &FleetSpec,
        sources: &AcceptedSources,
    ) -> Vec<RepositoryName> {
        let image = self.images.get(&fleet.channel.image);
        let image = image.filter(|image| image.team == fleet.team);
        let home = image.and_then(|image| image.home.as_ref());
        let home = home.filter(|_| sources.repositories.is_empty());
        let accepted = sources.repositories.iter().chain(home);
        accepted.map(RepositoryName::bare).collect()
    }

    /// The first rule about sources that a version does not meet.
    pub(crate) fn unmet_source(
        &self,
        fleet: &FleetSpec,
        policy: &FleetPolicy,
        version: &VersionRef,
    ) -> Option<UnmetRule> {
        let sources = policy.sources.as_ref();
        let takes_uploads = policy.after.is_none() && sources.is_none_or(|sources| sources.uploads);
        let accepted = sources.map(|sources| AcceptedBranches {
            repositories: self.accepted_repositories(fleet, sources),
            globs: &sources.branches,
        });
        let record = self.versions.get(version);
        let Some(published) = record.and_then(|record| record.published.as_ref()) else {
            let takes_all = takes_uploads
                && sources.is_none_or(|own| own.branches.is_empty() && own.repositories.is_empty());
            return (!takes_all).then_some(UnmetRule::UnknownSource);
        };
        let own = match &published.source {
            VersionSource::Upload => (!takes_uploads).then_some(UnmetRule::Upload),
            VersionSource::Branch(source) => {
                let accepted = accepted.as_ref();
                accepted.and_then(|accepted| accepted.unmet_by_version(source))
            }
        };
        let mut ancestors = published.inherited.iter();
        own.or_else(|| {
            ancestors.find_map(|(source, parent)| match source {
                VersionSource::Upload => (!takes_uploads).then(|| UnmetRule::UploadedParent {
                    parent: parent.clone(),
                }),
                VersionSource::Branch(source) => {
                    accepted.as_ref()?.unmet_by_ancestor(source, parent)
                }
            })
        })
    }

    /// Whether fleets follow this channel, and each excludes the version by `sources` or an
    /// irreversible hook.
    pub(crate) fn is_excluded_from(&self, channel: &ChannelName, version: &VersionRef) -> bool {
        let team = self.images.get(&version.image).map(|image| &image.team);
        let follows = |FleetRecord { spec, .. }: &&FleetRecord| {
            Some(&spec.team) == team
                && spec.channel.image == version.image
                && spec.channel.channel == *channel
        };
        let excludes = |fleet: &FleetRecord| {
            let spec = &fleet.spec;
            let policy = spec
                .rollout
                .as_deref()
                .filter(|policy| policy.sources.is_some());
            policy.is_some_and(|policy| self.unmet_source(spec, policy, version).is_some())
                || self.crossed_hook(fleet, version).is_some()
        };
        let mut fleets = self
            .fleets
            .iter()
            .map(|(_, fleet)| fleet)
            .filter(follows)
            .peekable();
        self.has(Feature::ExcludedChannels) && fleets.peek().is_some() && fleets.all(excludes)
    }
}

/// A policy's `sources`, with the default of `repositories` filled in.
struct AcceptedBranches<'a> {
    repositories: Vec<RepositoryName>,
    /// Empty for all branches.
    globs: &'a [String],
}

impl AcceptedBranches<'_> {
    fn has_repository(&self, source: &BranchSource) -> bool {
        let repository = source.repository.as_ref();
        repository.is_some_and(|name| self.repositories.contains(name))
    }

    fn has_branch(&self, source: &BranchSource) -> bool {
        let mut globs = self.globs.iter();
        self.globs.is_empty() || globs.any(|glob| includes_ref(glob, &source.branch))
    }

    fn unmet_by_version(&self, source: &BranchSource) -> Option<UnmetRule> {
        if !self.has_repository(source) {
            return Some(UnmetRule::Repository {
                repository: source.repository.clone(),
                accepted: self.repositories.clone(),
            });
        }
        (!self.has_branch(source)).then(|| UnmetRule::Branch {
            branch: source.branch.clone(),
            accepted: self.globs.to_vec(),
        })
    }

    fn unmet_by_ancestor(&self, source: &BranchSource, parent: &VersionRef) -> Option<UnmetRule> {
        // Only another team's source has no branch name.
        if source.branch.is_empty() && source.repository.is_none() {
            let parent = parent.clone();
            let is_accepted = source.is_home && (source.is_default || self.globs.is_empty());
            return (!is_accepted).then_some(UnmetRule::SharedParent { parent });
        }
        if !source.is_home && !self.has_repository(source) {
            return Some(UnmetRule::ParentRepository {
                parent: parent.clone(),
                repository: source.repository.clone(),
            });
        }
        (!source.is_default && !self.has_branch(source)).then(|| UnmetRule::ParentBranch {
            parent: parent.clone(),
            branch: source.branch.clone(),
        })
    }
}

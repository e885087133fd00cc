//! Decides which objects move together, and whether they can.
//!
//! A fleet runs only images of its own team, and `after` names only a fleet of that team. So a move
//! takes every fleet and image that these rules connect, and the fleets can still roll back.

use std::collections::BTreeSet;

use oast_model::names::{FleetName, ImageName, RepositoryName, SecretName, TeamName, scoped};
use oast_model::resource::RepositorySpec;
use oast_model::task::TaskOwner;

use super::{ReorganizationPlan, not_found_error};
use crate::state::obstacles::Obstacles;
use crate::state::{
    CommandRejection, FleetRecord, Ledger, OutboxDestination, OutboxKey, OutboxSubject, Run,
    ScopedKind,
};

/// The objects of one move, by key.
#[derive(Debug)]
pub(super) struct MoveSelection {
    pub from: TeamName,
    pub to: TeamName,
    pub repositories: BTreeSet<RepositoryName>,
    pub hosted: Option<String>,
    /// Also those that a fleet follows and that have no version yet.
    pub images: BTreeSet<ImageName>,
    pub fleets: BTreeSet<FleetName>,
    /// The team's secrets that only the selected Repositories name.
    pub secrets: BTreeSet<SecretName>,
}

/// The images that a fleet follows, runs or can return to.
fn images_of(fleet: &FleetRecord) -> impl Iterator<Item = &ImageName> {
    let target = fleet.target.iter().map(|target| &target.version);
    let well = fleet.well.iter().map(|well| &well.version);
    let earlier = fleet.releases.earlier.iter().map(|one| &one.version);
    let good = fleet.good.iter().chain(&fleet.previous_good);
    let versions = target.chain(good).chain(well).chain(earlier);
    let images = versions.map(|version| &version.image);
    images.chain([&fleet.spec.channel.image])
}

/// Whether a run's pipeline publishes or reads the image with this key.
fn names_image(run: &Run, image: &ImageName) -> bool {
    run.pipeline.as_ref().is_some_and(|pipeline| {
        let mut inputs = pipeline.bake.images().into_iter();
        pipeline.publish.image == *image || inputs.any(|(input, _)| input == image)
    })
}

impl MoveSelection {
    /// Selects what moves with an object. None if it belongs to that team already.
    pub(super) fn of(
        ledger: &Ledger,
        kind: ScopedKind,
        key: &str,
        to: &TeamName,
    ) -> Result<Option<MoveSelection>, CommandRejection> {
        let to = ledger.current_team(to);
        let from = ledger.owner_of(kind, key);
        let from = from.ok_or_else(|| not_found_error(kind.as_str(), key))?;
        if !ledger.teams.contains(to) {
            return Err(not_found_error("team", to.as_str()));
        }
        if from == to {
            return Ok(None);
        }
        let mut selection = MoveSelection {
            from: from.clone(),
            to: to.clone(),
            repositories: BTreeSet::new(),
            hosted: None,
            images: BTreeSet::new(),
            fleets: BTreeSet::new(),
            secrets: BTreeSet::new(),
        };
        match kind {
            ScopedKind::Image => selection.images.extend(key.parse::<ImageName>()),
            ScopedKind::Fleet => selection.fleets.extend(key.parse::<FleetName>()),
            ScopedKind::Repository => selection.add_repository(ledger, key),
            ScopedKind::HostedRepository => selection.add_hosted(ledger, key),
        }
        while selection.add_connected(ledger) {}
        let mut obstacles = Obstacles::default();
        selection.add_secrets(ledger, &mut obstacles);
        selection.check_names(ledger, &mut obstacles);
        selection.check_idle(ledger, &mut obstacles);
        selection.check_quotas(ledger, &mut obstacles);
        let kind = kind.as_str();
        obstacles.check(&format!("{kind} `{key}` cannot move to team `{to}`"))?;
        Ok(Some(selection))
    }

    fn add_repository(&mut self, ledger: &Ledger, key: &str) {
        let Some(record) = ledger.repositories.get(key) else {
            return;
        };
        self.repositories.insert(record.spec.name.clone());
        let hosted = record.spec.hosted();
        if let Some(hosted) = hosted.filter(|key| ledger.owner_of_hosted(key) == Some(&self.from)) {
            self.add_hosted(ledger, hosted);
        }
    }

    /// Only one team can read a hosted repository, so all Repositories that name it move.
    fn add_hosted(&mut self, ledger: &Ledger, key: &str) {
        for (name, record) in ledger.repositories.iter() {
            if record.spec.team == self.from && record.spec.hosted() == Some(key) {
                self.repositories.insert(name.clone());
            }
        }
        self.hosted = Some(key.to_owned());
    }

    /// Adds the fleets and images that the selected ones need. Returns whether there were any.
    fn add_connected(&mut self, ledger: &Ledger) -> bool {
        let before = self.fleets.len() + self.images.len();
        for (name, fleet) in ledger.fleets.iter() {
            if fleet.spec.team != self.from {
                continue;
            }
            let preceding = ledger.preceding_fleet(&fleet.spec);
            let preceding = preceding.map(|other| &other.spec.name);
            if self.fleets.contains(name)
                || preceding.is_some_and(|other| self.fleets.contains(other))
                || images_of(fleet).any(|image| self.images.contains(image))
            {
                self.fleets.insert(name.clone());
                self.fleets.extend(preceding.cloned());
                let own = images_of(fleet).filter(|image| {
                    ledger.holder_of(ScopedKind::Image, image.as_str()) == Some(&fleet.spec.team)
                });
                self.images.extend(own.cloned());
            }
        }
        self.fleets.len() + self.images.len() > before
    }

    fn specs<'l>(&self, ledger: &'l Ledger) -> Vec<&'l RepositorySpec> {
        let records = self.repositories.iter();
        let records = records.filter_map(|key| ledger.repositories.get(key));
        records.map(|record| &record.spec).collect()
    }

    fn named_secrets<'l>(&self, ledger: &'l Ledger) -> BTreeSet<&'l SecretName> {
        let specs = self.specs(ledger).into_iter();
        specs.flat_map(RepositorySpec::secrets).collect()
    }

    /// A secret that anything else of the old team uses stays, and is never copied.
    fn add_secrets(&mut self, ledger: &Ledger, obstacles: &mut Obstacles) {
        let mut needed = Vec::new();
        for name in self.named_secrets(ledger) {
            let Some(record) = ledger.secrets.get(&(self.from.clone(), name.clone())) else {
                continue;
            };
            if ledger.secrets.contains(&(self.to.clone(), name.clone())) {
                continue;
            }
            let is_shared = ledger.repositories.iter().any(|(key, other)| {
                other.spec.team == self.from
                    && !self.repositories.contains(key)
                    && other.spec.secrets().any(|named| named == name)
            });
            let stays = is_shared
                || ledger.rule_with(&self.from, name).is_some()
                || record.vault.is_some()
                || ledger.secret_value(&self.from, name).is_none();
            if stays {
                needed.push(name);
            } else {
                self.secrets.insert(name.clone());
            }
        }
        let (from, to) = (&self.from, &self.to);
        let fix = format!("it stays with team `{from}`; `oast secret set {{}} --team {to}`");
        obstacles.add_all("the repository needs secret", needed, &fix);
    }

    /// The kind and key of each object.
    pub(super) fn objects(&self) -> Vec<(ScopedKind, &str)> {
        let repositories = self.repositories.iter();
        let repositories = repositories.map(|key| (ScopedKind::Repository, key.as_str()));
        let hosted = self.hosted.iter();
        let hosted = hosted.map(|key| (ScopedKind::HostedRepository, key.as_str()));
        let images = self.images.iter();
        let images = images.map(|key| (ScopedKind::Image, key.as_str()));
        let fleets = self.fleets.iter();
        let fleets = fleets.map(|key| (ScopedKind::Fleet, key.as_str()));
        repositories
            .chain(hosted)
            .chain(fleets)
            .chain(images)
            .collect()
    }

    /// Names everything that moves.
    pub(super) fn names(&self) -> Vec<String> {
        let objects = self.objects().into_iter();
        let objects = objects.map(|(kind, key)| format!("{} {key}", kind.as_str()));
        let secrets = self.secrets.iter().map(|name| format!("secret {name}"));
        objects.chain(secrets).collect()
    }

    fn check_names(&self, ledger: &Ledger, obstacles: &mut Obstacles) {
        let to = &self.to;
        for (kind, key) in self.objects() {
            let rival = ledger.key_for(kind, to, key);
            // A mere claim on an image gives way, unless something relies on it.
            let is_used = |image: ImageName| {
                let mut fleets = ledger.fleets.iter().map(|(_, fleet)| &fleet.spec);
                let mut runs = ledger.runs.iter().map(|(_, run)| run);
                fleets.any(|fleet| fleet.team == *to && fleet.channel.image == image)
                    || runs.any(|run| run.team == *to && names_image(run, &image))
            };
            let is_taken = ledger.owner_of(kind, &rival) == Some(to)
                || (kind == ScopedKind::Image && rival != key && rival.parse().is_ok_and(is_used));
            if is_taken {
                let (kind, name) = (kind.as_str(), scoped::strip_team(key));
                obstacles.add(format!("team `{to}` has its own {kind} `{name}`"));
            } else if kind == ScopedKind::Fleet && ledger.owner_of_left_disks(&rival) == Some(to) {
                obstacles.add(format!(
                    "team `{to}` has the data disks of its deleted fleet `{rival}`: delete them in Azure, then `oast resource release fleet {rival}`"
                ));
            }
        }
        for ((team, pipeline), state) in ledger.crons.iter() {
            let moves = self.repositories.iter().any(|key| state.is_of(key));
            if moves && team != to && ledger.crons.contains(&(to.clone(), pipeline.clone())) {
                obstacles.add(format!(
                    "team `{to}` has its own scheduled pipeline `{pipeline}`: rename one of them"
                ));
            }
        }
    }

    /// Work in progress holds the secrets and artifacts of the old team.
    fn check_idle(&self, ledger: &Ledger, obstacles: &mut Obstacles) {
        let uses = |run: &Run| {
            let mut rollouts = run.pipeline.iter().flat_map(|own| &own.rollout);
            let mut repository = run.repository.iter();
            repository.any(|key| self.repositories.contains(key))
                || rollouts.any(|rollout| self.fleets.contains(&rollout.fleet))
                || self.images.iter().any(|image| names_image(run, image))
        };
        let runs = ledger.runs.iter();
        let runs = runs.filter(|(_, run)| run.team == self.from && uses(run));
        let fix = "wait, or `oast run cancel {}`";
        obstacles.add_all("open run", runs.map(|(id, _)| id), fix);
        let is_busy = |key: &&FleetName| {
            ledger.fleets.get(*key).is_some_and(|fleet| {
                fleet.active.is_some()
                    || fleet.requested.is_some()
                    || fleet.has_tasks()
                    || fleet.deleting
            })
        };
        let busy = self.fleets.iter().filter(is_busy);
        let fix = "wait until its rollout, repair, command or deletion ends";
        obstacles.add_all("fleet", busy, fix);
        // The repository's host would show their deployments as running forever.
        let reported = ledger.rollouts.keys().filter(|id| {
            self.repositories.iter().any(|key| {
                ledger.outbox.contains(&OutboxKey {
                    destination: OutboxDestination::Deployments(key.clone()),
                    subject: OutboxSubject::Rollout(**id),
                })
            })
        });
        obstacles.add_all("open rollout", reported, "wait until it ends");
        let rescans = ledger
            .tasks
            .iter()
            .filter_map(|(_, task)| match &task.owner {
                TaskOwner::Rescan(version) if self.images.contains(&version.image) => Some(version),
                _ => None,
            });
        obstacles.add_all("version", rescans, "wait until its rescan ends");
    }

    fn check_quotas(&self, ledger: &Ledger, obstacles: &mut Obstacles) {
        let fleets = self.fleets.iter().filter_map(|key| ledger.fleets.get(key));
        let instances: u32 = fleets.map(FleetRecord::total).sum();
        let images = self.images.iter().filter_map(|key| ledger.images.get(key));
        let versions = images.flat_map(|image| ledger.versions_of(image));
        let bytes: u64 = versions.map(|version| version.image.disk_size).sum();
        let checks = [
            ledger.check_instance_quota(&self.to, instances),
            ledger.check_storage_quota(&self.to, bytes),
        ];
        for refusal in checks.into_iter().filter_map(Result::err) {
            obstacles.add(refusal.to_string());
        }
    }

    pub(super) fn plan(&self, ledger: &Ledger) -> ReorganizationPlan {
        let (from, to) = (&self.from, &self.to);
        let names = self.names().into_iter();
        let changes = names.map(|name| format!("{name} moves from team {from} to team {to}"));
        let mut notes = vec![format!(
            "Write `team: {to}` in their resource and pipeline files. Finished runs and rollouts, and the secrets of steps, stay with team {from}."
        )];
        for name in self.named_secrets(ledger) {
            if ledger.secrets.contains(&(to.clone(), name.clone())) {
                notes.push(format!(
                    "The repository will use the secret {name} that team {to} has already."
                ));
            }
        }
        for (key, image) in ledger.images.iter().filter(|(_, one)| one.team == *from) {
            let Some(home) = image.home.as_ref().or(image.repository.as_ref()) else {
                continue;
            };
            let stays = ledger.owner_of(ScopedKind::Repository, home.as_str()) == Some(from);
            match (self.images.contains(key), self.repositories.contains(home)) {
                (true, false) if stays => notes.push(format!(
                    "Repository {home} publishes image {key}. To move it too: oast resource move repository {home} --to {to}"
                )),
                (false, true) => notes.push(format!(
                    "Repository {home} publishes image {key}. Move it before the next push: oast resource move image {key} --to {to}"
                )),
                _ => {}
            }
        }
        let placement = |team: &TeamName| ledger.teams.get(team).map(|one| &one.spec.placement);
        if placement(from) != placement(to) {
            notes.push(format!(
                "Team {to} has a different placement, which now determines which workers receive \
                 their tasks and secrets."
            ));
        }
        notes.extend(self.lost_bases(ledger));
        ReorganizationPlan {
            changes: changes.collect(),
            notes,
        }
    }

    /// Names each image that one of the two teams builds on, and can use only if it is shared.
    fn lost_bases(&self, ledger: &Ledger) -> BTreeSet<String> {
        let mut notes = BTreeSet::new();
        let versions = ledger.versions.iter();
        for (child, record) in versions.filter(|(_, record)| record.team == self.from) {
            let user = match self.images.contains(&child.image) {
                true => &self.to,
                false => &self.from,
            };
            for parent in record.image.ancestry.iter().flat_map(|own| own.parents()) {
                let Some(base) = ledger.images.get(&parent.image) else {
                    continue;
                };
                let owner = match self.images.contains(&base.name) {
                    true => &self.to,
                    false => &base.team,
                };
                let changes = *user != self.from || *owner != base.team;
                if changes && owner != user && !base.audience.includes(user) {
                    let (child, base) = (&child.image, base.name.qualified(owner));
                    notes.insert(format!(
                        "Image {child} builds on {base}. To keep allowing this, run: oast image share {base} --with {user}"
                    ));
                }
            }
        }
        notes
    }
}

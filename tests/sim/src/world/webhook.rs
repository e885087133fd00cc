//! Pushes to the Git remotes, and delivers webhooks late or repeatedly.

use oast_ledger::state::{Command, RefLookup, ScopedKind};
use oast_model::feature::Feature;

use crate::bugs::{Bug, planted};
use crate::recipe::{Recipe, name};
use crate::remote::BRANCH;
use crate::world::World;
use crate::world::client::TEAMS;

impl World {
    /// A webhook reaches a member, which polls the remote. Usually it is for a new push, and
    /// sometimes for an old one. The result is reported later, and other members may poll
    /// meanwhile.
    pub fn deliver_webhook(&mut self, client: usize) -> Command {
        let rng = &mut self.clients[client].rng;
        // Use cron triggers and missing files more often than in uploads, so that the two coincide.
        let mut recipe = Recipe {
            cron: rng.chance(400),
            gone: rng.chance(200),
            ..Recipe::random(rng, self.plan.rollouts)
        };
        let number = match rng.chance(80) {
            true => 9,
            false => rng.below(TEAMS),
        };
        let remote = self.remotes.entry(number).or_default();
        if remote.history.is_empty() || rng.chance(700) {
            // Only a few commits come before the first full minute, so the first two often declare
            // a schedule and then remove its file.
            match remote.history.len() {
                0 => recipe.cron = true,
                1 => recipe.gone |= recipe.cron,
                _ => {}
            }
            let commit = format!("{}-{}", recipe.text(), remote.history.len());
            remote.history.push(commit);
        }
        let delivered = match rng.chance(300) {
            true => rng.index(remote.history.len()),
            false => remote.history.len() - 1,
        };
        let shown = match planted(Bug::LateWebhook) {
            true => delivered,
            false => remote.history.len() - 1,
        };
        let commit = remote.history[shown].clone();
        let ledger = self.oracle.ledger();
        Command::ObserveRefs {
            repository: name(&self.plan.key_of(ledger, ScopedKind::Repository, number)),
            refs: [(BRANCH.to_owned(), commit)].into(),
            looked: RefLookup {
                since: ledger.has(Feature::RefLookups).then(|| ledger.seq()),
                ..RefLookup::default()
            },
            trace: None,
        }
    }
}

//! Opens, updates and closes pull requests, and reports scans of them late or out of order.

use std::collections::BTreeMap;

use oast_ledger::state::{Command, Ledger, OtherRefsScan, ScanStep, ScopedKind};
use oast_model::task::PullRequestHead;

use crate::bugs::{Bug, planted};
use crate::checks::pull_requests::FORK;
use crate::recipe::{Recipe, name};
use crate::remote::BRANCH;
use crate::world::World;
use crate::world::client::TEAMS;

/// The pull requests of all remotes.
#[derive(Debug, Default)]
pub struct OpenPulls {
    /// The head of each, by repository and number.
    heads: BTreeMap<(u64, u64), String>,
    /// Numbers the commits, so that a later one has a higher suffix.
    commits: u64,
}

/// Permits the oldest run that waits for it.
pub fn permission(ledger: &Ledger) -> Option<Command> {
    let mut runs = ledger.runs().iter();
    let (run, _) = runs.find(|(_, run)| run.awaits_permission())?;
    Some(Command::PermitRun { run: *run })
}

impl World {
    /// A team member's permission, or the first report of a scan after a change at the host.
    pub fn pull_request_command(&mut self, client: usize) -> Option<Command> {
        let (rng, ledger) = (&mut self.clients[client].rng, self.oracle.ledger());
        if let Some(command) = permission(ledger).filter(|_| rng.chance(400)) {
            return Some(command);
        }
        let (team, number) = (rng.below(TEAMS), 1 + rng.below(FORK));
        if rng.chance(250) {
            self.pulls.heads.remove(&(team, number));
        } else {
            self.pulls.commits += 1;
            let recipe = Recipe::random(rng, self.plan.rollouts);
            let commit = format!("{}-{}", recipe.text(), self.pulls.commits);
            self.pulls.heads.insert((team, number), commit);
        }
        let open = self.pulls.heads.iter().filter(|((of, _), _)| *of == team);
        let open = open.map(|((_, number), commit)| {
            let head = PullRequestHead {
                number: *number,
                target_branch: BRANCH.to_owned(),
                is_fork: *number == FORK && !planted(Bug::TrustedFork),
                ..PullRequestHead::default()
            };
            (head, commit.clone())
        });
        let scan = OtherRefsScan::PullRequests(open.collect());
        let repository = name(&self.plan.key_of(ledger, ScopedKind::Repository, team));
        match ledger.next_scan_step(&repository, &scan, ledger.seq()) {
            ScanStep::Report(report) => Some(Command::ObserveOtherRefs(report)),
            ScanStep::Repeat | ScanStep::Done => None,
        }
    }
}

//! The parameters that a seed expands to: the farm's size, its limits and its fault rates.

use std::time::Duration;

use oast_ledger::state::{Ledger, ScopedKind, VERSION};
use oast_replication::consensus::options::RaftOptions;

use crate::queue::{MS, Micros, SECOND};
use crate::rng::Rng;

/// Minimum simulated time per seed.
pub const AT_LEAST: Micros = 60 * SECOND;
/// Simulated time after healing within which everything must finish. A manual rollout in a fleet
/// that never had one soaks for half a minute per instance.
pub const PATIENCE: Micros = 300 * SECOND;

/// The choices of one seed.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Its seed.
    pub seed: u64,
    /// Members, ids from 1.
    pub members: u64,
    /// The highest cluster version that members' initial binaries support.
    pub supports: u32,
    /// Whether all teams call their image, fleet and repository `web`.
    pub shares_names: bool,
    /// Whether each team has a second fleet, which follows the first and usually has a policy.
    pub promotes: bool,
    /// Workers.
    pub workers: usize,
    /// The number of clients, each of which sends one request at a time.
    pub clients: usize,
    /// Runs that are rolled out, per 1000. With few rollouts, fleets are idle and get repaired.
    pub rollouts: u64,
    /// When faults and new work end.
    pub heal_at: Micros,
    /// Mean time between two faults.
    pub fault_gap: Micros,
    /// Messages between members that are lost, per 1000.
    pub lost: u64,
    /// Messages between members that are duplicated, per 1000.
    pub doubled: u64,
    /// Longest usual delay of a message.
    pub delay: Micros,
    /// Calls to the cloud that arrive late, per 1000.
    pub late_calls: u64,
    /// Maximum delay of a late call.
    pub late_by: Micros,
    /// Time without a heartbeat after which a lease expires.
    pub lease_ttl: Duration,
    /// A worker's heartbeat interval.
    pub heartbeat: Duration,
    /// The safety margin that a worker keeps before a lease can expire.
    pub margin: Duration,
    /// The replicas' options.
    pub options: RaftOptions,
}

impl Plan {
    /// The plan of a seed.
    pub fn from_seed(seed: u64) -> Plan {
        let mut rng = Rng::new(seed).fork("plan");
        let lease_ttl = Duration::from_millis(rng.range(1_500, 4_000));
        let calm = rng.chance(150);
        let plan = Plan {
            seed,
            shares_names: false,
            promotes: false,
            members: if rng.chance(300) { 5 } else { 3 },
            supports: match rng.chance(400) {
                true => rng.range(1, u64::from(VERSION) - 1) as u32,
                false => VERSION,
            },
            workers: rng.range(2, 4) as usize,
            clients: rng.range(2, 5) as usize,
            rollouts: *rng.pick(&[80, 300, 500]),
            heal_at: rng.range(38, 48) * SECOND,
            fault_gap: if calm {
                8 * SECOND
            } else {
                rng.range(400, 2_000) * MS
            },
            lost: if calm { 0 } else { rng.below(60) },
            doubled: if calm { 0 } else { rng.below(40) },
            delay: rng.range(2, 25) * MS,
            late_calls: if calm { 0 } else { rng.below(300) },
            late_by: rng.range(1_000, 5_000) * MS,
            heartbeat: lease_ttl / 6,
            margin: lease_ttl / 5,
            lease_ttl,
            options: RaftOptions {
                snapshot_entries: rng.range(30, 300),
                snapshot_growth: 1,
                trailing_entries: rng.range(2, 80),
                max_entry_commands: *rng.pick(&[1, 4, 256]),
                max_inflight_messages: *rng.pick(&[2, 16, 256]),
                max_message_bytes: *rng.pick(&[4 << 10, 64 << 10, 256 << 10]),
                seed: rng.bits(),
                ..RaftOptions::default()
            },
        };
        if plan.has_user() {
            return plan.for_user();
        }
        Plan {
            // Earlier cluster versions refuse the second team's resources.
            shares_names: plan.supports == VERSION && rng.chance(500),
            promotes: plan.supports == VERSION && rng.chance(400),
            ..plan
        }
    }

    /// Whether one user works on two fleets in every way, instead of many clients on everything.
    pub fn has_user(&self) -> bool {
        self.seed % 8 == 3
    }

    /// Whether the user's farm is lost once, and restored from an older backup.
    pub fn restores(&self) -> bool {
        self.seed % 32 == 27
    }

    /// Nothing but the user and the versions disturbs such a farm, so that deadlines can be checked.
    fn for_user(self) -> Plan {
        Plan {
            supports: VERSION,
            shares_names: true,
            promotes: true,
            members: 3,
            clients: 1,
            heal_at: 120 * SECOND,
            lost: 0,
            doubled: 0,
            late_calls: 0,
            ..self
        }
    }

    /// Whether its clients may use every feature.
    fn is_mixed(&self) -> bool {
        self.starts_current() && !self.has_user()
    }

    /// Whether the farm has the newest cluster version before its first resource is declared.
    pub fn starts_current(&self) -> bool {
        self.shares_names
    }

    /// Whether pipelines keep only their newest version, once the farm supports that.
    pub fn expires(&self) -> bool {
        self.seed.is_multiple_of(2)
    }

    /// Whether the fleets have hooks and a job.
    pub fn runs_commands(&self) -> bool {
        self.starts_current() && Rng::new(self.seed).fork("commands").chance(500)
    }

    /// Whether one team builds on an image that the other shares now and then.
    pub fn shares_images(&self) -> bool {
        self.is_mixed() && Rng::new(self.seed).fork("sharing").chance(400)
    }

    /// Whether each team is renamed and gives its objects away.
    pub fn reorganizes(&self) -> bool {
        // The checkers of these know teams by name.
        let is_plain = !self.promotes && !self.shares_images();
        let share = if self.is_on_azure() { 400 } else { 700 };
        self.is_mixed() && is_plain && Rng::new(self.seed).fork("reorganize").chance(share)
    }

    /// Whether each team also keeps to one region. Azure fleets are all in the same one.
    pub fn keeps_regions(&self) -> bool {
        self.reorganizes() && !self.is_on_azure()
    }

    /// Whether the fleets are on Azure, where they roll out from fast copies.
    pub fn is_on_azure(&self) -> bool {
        self.is_mixed() && Rng::new(self.seed).fork("azure").chance(400)
    }

    /// Whether repositories have pull requests.
    pub fn has_pull_requests(&self) -> bool {
        self.is_mixed() && Rng::new(self.seed).fork("pulls").chance(400)
    }

    /// Whether the fleets scale with their load.
    pub fn scales(&self) -> bool {
        self.is_mixed() && Rng::new(self.seed).fork("scale").chance(500)
    }

    /// Whether repositories have statuses, and teams have notification rules.
    pub fn has_outbox(&self) -> bool {
        self.is_mixed() && Rng::new(self.seed).fork("outbox").chance(500)
    }

    /// Whether a fleet has a lasting outage at the end.
    pub fn loses_database(&self) -> bool {
        self.is_mixed() && Rng::new(self.seed).fork("database").chance(500)
    }

    /// Whether pipelines have `app`, and fleets have settings and secrets.
    pub fn has_releases(&self) -> bool {
        self.has_user() || (self.is_mixed() && Rng::new(self.seed).fork("releases").chance(600))
    }

    /// Whether two further clients migrate the store and push to a hosted repository.
    pub fn migrates(&self) -> bool {
        self.is_mixed() && Rng::new(self.seed).fork("store").chance(500)
    }

    /// How instances depend on their release, and whether they report it.
    pub fn guests(&self) -> Guests {
        match (self.has_releases(), self.seed.is_multiple_of(3)) {
            (false, _) => Guests::Absent,
            (true, true) => Guests::Silent,
            (true, false) => Guests::Reporting,
        }
    }

    /// What a team calls its object of a kind, such as `fleet`.
    pub fn name_of(&self, kind: &str, team: impl std::fmt::Display) -> String {
        match self.shares_names {
            true => "web".to_owned(),
            false => format!("{kind}-{team}"),
        }
    }

    /// What a team calls its second fleet.
    pub fn production_of(&self, team: impl std::fmt::Display) -> String {
        match self.shares_names {
            true => "prod".to_owned(),
            false => format!("prod-{team}"),
        }
    }

    /// The key of a team's object, as the API resolves it before it proposes a command.
    pub fn key_of(&self, ledger: &Ledger, kind: ScopedKind, team: u64) -> String {
        let owner = format!("team-{team}").parse().expect("a valid name");
        ledger.key_for(kind, &owner, &self.name_of(kind.as_str(), team))
    }
}

/// What the instances have instead of, or as, a guest daemon.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Guests {
    /// They need no release.
    Absent,
    /// They wait for a release, and report its revision.
    Reporting,
    /// They wait for a release, but only the ledger knows which one they have.
    Silent,
}

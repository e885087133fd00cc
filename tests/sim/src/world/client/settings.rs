//! Client requests in farms with releases: changed settings, rotations, restarts and rollbacks.

use std::collections::BTreeSet;

use oast_ledger::state::{ByHand, Ciphertext, Command, ScopedKind, SecretScope, StoreSecret};
use oast_model::names::{FleetName, TeamName};
use oast_model::resource::{FleetSettings, Resource, SettingValue};

use super::{TEAMS, fleet};
use crate::cloud::FATAL;
use crate::plan::Plan;
use crate::recipe::name;
use crate::world::World;

/// A fleet's settings with this log level.
pub(super) fn declared(plan: &Plan, level: &str) -> FleetSettings {
    let env = [
        ("DB", SettingValue::Secret(name("db"))),
        ("LEVEL", SettingValue::Text(level.to_owned())),
    ];
    let env = env.into_iter().filter(|_| plan.has_releases());
    FleetSettings {
        env: env.map(|(key, value)| (key.to_owned(), value)).collect(),
        ..FleetSettings::default()
    }
}

/// Sets a fleet's secret. Its ciphertext is the fleet's key and the value.
pub(super) fn set_secret(team: TeamName, fleet: FleetName, value: &str) -> Command {
    Command::StoreSecret(Box::new(StoreSecret {
        value: Ciphertext {
            key: "key".to_owned(),
            data: format!("{fleet} {value}"),
            sealed_for: None,
        },
        scope: SecretScope::Fleet(team, fleet),
        name: name("db"),
        branches: None,
        pipelines: None,
        pull_requests: None,
        origin: None,
    }))
}

/// Gives each fleet of a team its secret. All teams use the same names, which the first one gets.
pub(super) fn first_secrets(plan: &Plan, number: u64) -> Vec<Command> {
    let team: TeamName = name(&format!("team-{number}"));
    let production = plan.promotes.then(|| plan.production_of(number));
    let fleets = std::iter::once(plan.name_of("fleet", number)).chain(production);
    let set = |fleet: String| {
        let key = match number {
            0 => fleet,
            _ => format!("{team}/{fleet}"),
        };
        set_secret(team.clone(), name(&key), "first")
    };
    fleets.filter(|_| plan.has_releases()).map(set).collect()
}

impl World {
    /// Changes what a fleet's release is made of, or moves the fleet to another release.
    pub fn settings_command(&mut self, client: usize, id: &str) -> Command {
        let (ledger, plan) = (self.oracle.ledger(), &self.plan);
        let rng = &mut self.clients[client].rng;
        let number = rng.below(TEAMS);
        let team: TeamName = name(&format!("team-{number}"));
        let first: FleetName = name(&plan.key_of(ledger, ScopedKind::Fleet, number));
        let key = match plan.promotes && rng.chance(300) {
            true => name(&ledger.key_for(ScopedKind::Fleet, &team, &plan.production_of(number))),
            false => first.clone(),
        };
        let value = if rng.chance(150) { FATAL } else { id };
        match rng.below(20) {
            0..6 => set_secret(team, key, value),
            6..9 => Command::RestartFleet {
                fleet: key,
                instances: BTreeSet::new(),
                reason: String::new(),
            },
            9 | 10 => Command::BeginRollout {
                fleet: key,
                version: None,
                by_hand: ByHand::default(),
            },
            11 => Command::DeleteFleetSecret {
                fleet: key,
                name: name("db"),
            },
            other => {
                let count = ledger.fleets().get(&first).map_or(2, |fleet| fleet.total());
                let mut resource = Box::new(fleet(plan, number, count, 1_000));
                if let Resource::Fleet(spec) = &mut *resource {
                    spec.settings = declared(plan, value);
                }
                let expected = None;
                match other {
                    12 | 13 => Command::ApplyHeld { resource, expected },
                    _ => Command::ApplyResource { resource, expected },
                }
            }
        }
    }
}

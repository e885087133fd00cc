//! `oast rollback`: finds the fleet and the version that the user means.

use oast_daemon::exit::ProcessExit;
use oast_model::fleet::VersionRef;
use oast_proto::v1;

use super::rollout::fetch_rollout;
use super::rollout::rollback::{RollbackOptions, roll_back};
use crate::client::FarmClient;
use crate::command::block_on;
use crate::command::fleets::fleet::fetch_fleet;
use crate::command::status::{NO_REPOSITORY_FLEET, find_repository_fleets};
use crate::command::subject::{CommandSubject, fetch_fleet_list, only_choice};
use crate::context::ConnectArgs;
use crate::fail::CliError;
use crate::output::OutputArgs;

/// Return a fleet to its previous release, or to its stable one
#[derive(Debug, clap::Args)]
pub struct Args {
    /// A fleet; or the version, commit, run or rollout to leave or return to [default: this
    /// repository's fleet]
    #[arg(value_name = "FLEET")]
    subject: Option<String>,
    #[command(flatten)]
    options: RollbackOptions,
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// A fleet, and its target unless that is the default one.
type RollbackChoice = (String, Option<String>);

/// Runs `oast rollback`.
pub fn run(args: &Args) -> anyhow::Result<ProcessExit> {
    block_on(async {
        let (fleet, to) = choose_rollback(&args.connect.client()?, args).await?;
        let options = RollbackOptions {
            to,
            ..args.options.clone()
        };
        roll_back(&args.connect, args.output, &fleet, &options).await
    })
}

async fn choose_rollback(client: &FarmClient, args: &Args) -> anyhow::Result<RollbackChoice> {
    let (connect, to) = (&args.connect, &args.options.to);
    let Some(text) = &args.subject else {
        let fleets = find_repository_fleets(client, connect).await?;
        let choices = fleets.into_iter().map(|it| (it.name, to.clone())).collect();
        return Ok(only_choice(choices, NO_REPOSITORY_FLEET, command_of)?);
    };
    let subject = CommandSubject::read_fleet_first(client, text).await?;
    let fleets = match &subject {
        CommandSubject::Fleet(name) => return Ok((name.clone(), to.clone())),
        _ if to.is_some() => {
            let error = CliError::usage(format!("with --to, `{text}` must be a fleet"));
            return Err(error.hint("name the fleet, or leave out --to").into());
        }
        CommandSubject::Rollout(id) => {
            let rollout = fetch_rollout(client, id).await?;
            let fleet = fetch_fleet(client, &rollout.fleet).await?;
            if is_current(&rollout, &fleet) {
                return Ok((fleet.name, None));
            }
            // The fleet has left that rollout's release, even if it has the same version.
            let can_return = rollout.phase == "succeeded" && fleet.target != rollout.to;
            Vec::from_iter(can_return.then_some(fleet))
        }
        CommandSubject::Run(_) | CommandSubject::Version(_) => {
            fetch_fleet_list(client, connect).await?.fleets
        }
    };
    let version = subject.find_version(client, connect).await?;
    let choices = fleets.iter().filter_map(|it| choice_for(it, &version));
    let absence = format!("no fleet can leave `{text}` or return to it");
    Ok(only_choice(choices.collect(), &absence, command_of)?)
}

/// Whether the fleet runs the rollout's release because of that rollout.
fn is_current(rollout: &v1::Rollout, fleet: &v1::Fleet) -> bool {
    let newest = match fleet.active_rollout.as_str() {
        "" => &fleet.last_rollout,
        _ => &fleet.active_rollout,
    };
    *newest == rollout.id
        && (&fleet.target, fleet.target_revision) == (&rollout.to, rollout.to_revision)
}

/// A fleet leaves the version that it has, and returns to an earlier one that it has not blocked.
fn choice_for(fleet: &v1::Fleet, version: &str) -> Option<RollbackChoice> {
    let (target, named): (VersionRef, VersionRef) =
        (fleet.target.parse().ok()?, version.parse().ok()?);
    let is_earlier = named.image == target.image
        && named.number < target.number
        && !fleet.barred.iter().any(|it| it == version);
    // After a change of only the settings, the previous release has the same version.
    let is_return = is_earlier || fleet.previous_good == version;
    (is_return || named == target)
        .then(|| (fleet.name.clone(), is_return.then(|| version.to_owned())))
}

fn command_of((fleet, to): &RollbackChoice) -> String {
    match to {
        Some(version) => format!("oast rollback {fleet} --to {version}"),
        None => format!("oast rollback {fleet}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fleet_leaves_its_own_version_returns_to_an_earlier_one_and_never_goes_forward() {
        let fleet = v1::Fleet {
            name: "prod".into(),
            target: "web:10".into(),
            previous_good: "web:9".into(),
            barred: vec!["web:3".into()],
            ..v1::Fleet::default()
        };
        for (version, expected) in [
            ("web:10", Some("oast rollback prod")),
            ("web:2", Some("oast rollback prod --to web:2")),
            ("web:3", None),
            ("web:11", None),
            ("api:2", None),
        ] {
            let command = choice_for(&fleet, version).as_ref().map(command_of);
            assert_eq!(command.as_deref(), expected, "{version}");
        }
    }

    #[test]
    fn a_rollout_that_was_rolled_back_or_followed_by_another_is_not_current() {
        let rollout = v1::Rollout {
            id: "ro-4".into(),
            to: "web:2".into(),
            ..v1::Rollout::default()
        };
        for (active, target, expected) in [
            ("", "web:2", true),
            ("", "web:1", false),
            ("ro-5", "web:2", false),
        ] {
            let fleet = v1::Fleet {
                last_rollout: "ro-4".into(),
                active_rollout: active.into(),
                target: target.into(),
                ..v1::Fleet::default()
            };
            assert_eq!(is_current(&rollout, &fleet), expected, "{active} {target}");
        }
    }
}

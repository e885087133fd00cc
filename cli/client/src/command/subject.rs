//! What the argument of an everyday command names: a fleet, run, commit, version or rollout.

use oast_daemon::exit::ProcessExit;
use oast_model::names::FleetName;
use oast_proto::v1;
use tonic::{Code, Status};

use super::fleets::fleet::fetch_fleet;
use super::images::image::fetch_version_summary;
use super::rollouts::rollout::fetch_rollout;
use super::runs::run::{fetch_run, find_run, is_commit_id, resolve_revision};
use super::runs::watch::WatchId;
use crate::client::FarmClient;
use crate::context::ConnectArgs;
use crate::fail::CliError;
use crate::output::strip_control_sequences;

/// The most commands that an error offers.
const CHOICES_MAX: usize = 6;

/// The kind of thing that an argument names. It may not exist.
#[derive(Debug, PartialEq, Eq)]
pub enum CommandSubject {
    Fleet(String),
    /// A run's ID or URL, a commit ID, or text that is none of the other kinds.
    Run(String),
    Version(String),
    Rollout(String),
}

impl CommandSubject {
    /// Reads an argument. A revision of the local repository comes before a fleet of that name.
    pub fn read(text: &str) -> CommandSubject {
        CommandSubject::of_resolved(&resolve_revision(text))
    }

    fn of_resolved(text: &str) -> CommandSubject {
        match WatchId::read(text) {
            Ok(WatchId::Rollout(id)) => return CommandSubject::Rollout(id),
            Ok(WatchId::Run(_)) => return CommandSubject::Run(text.to_owned()),
            Err(_) => {}
        }
        let fleet = fleet_in_url(text).unwrap_or(text).to_owned();
        if !is_commit_id(text) && fleet.parse::<FleetName>().is_ok() {
            CommandSubject::Fleet(fleet)
        } else if text.contains([':', '@']) && !text.contains("://") {
            let version = text.split_once('+').map_or(text, |(version, _)| version);
            CommandSubject::Version(version.to_owned())
        } else {
            CommandSubject::Run(text.to_owned())
        }
    }

    /// Reads the argument of a command that changes a fleet, for which a fleet comes before a branch.
    pub async fn read_fleet_first(
        client: &FarmClient,
        text: &str,
    ) -> Result<CommandSubject, Status> {
        let subject = CommandSubject::read(text);
        if !matches!(subject, CommandSubject::Run(_)) || text.parse::<FleetName>().is_err() {
            return Ok(subject);
        }
        match fetch_fleet(client, text).await {
            Ok(_) => Ok(CommandSubject::Fleet(text.to_owned())),
            Err(status) if status.code() == Code::NotFound => Ok(subject),
            Err(status) => Err(status),
        }
    }

    /// The version that it is, built or deploys.
    pub async fn find_version(
        &self,
        client: &FarmClient,
        connect: &ConnectArgs,
    ) -> anyhow::Result<String> {
        let (name, version) = match self {
            CommandSubject::Fleet(name) => (name, fetch_fleet(client, name).await?.target),
            CommandSubject::Run(text) => {
                let id = find_run(client, connect, Some(text)).await?;
                (text, fetch_run(client, &id).await?.version)
            }
            CommandSubject::Version(name) => {
                (name, fetch_version_summary(client, name).await?.version)
            }
            CommandSubject::Rollout(id) => (id, fetch_rollout(client, id).await?.to),
        };
        if version.is_empty() {
            let error = CliError::new(ProcessExit::NotFound, format!("`{name}` has no version"));
            return Err(error.hint(format!("run `oast status {name}`")).into());
        }
        Ok(version)
    }
}

/// The `NAME` or `TEAM/NAME` in the URL of a fleet's or an instance's page.
fn fleet_in_url(text: &str) -> Option<&str> {
    let (_, path) = text.split_once("://")?.1.split_once('/')?;
    let path = path.strip_prefix("fleets/")?.split(['?', '#']).next()?;
    let fleet = path
        .rsplit_once("/instances/")
        .map_or(path, |(fleet, _)| fleet);
    Some(fleet.trim_end_matches('/'))
}

/// The ID of the run that built a version.
pub async fn find_run_of_version(client: &FarmClient, version: &str) -> Result<String, Status> {
    Ok(fetch_version_summary(client, version).await?.run)
}

/// The fleets of the selected team, or else all that the user can see.
pub async fn fetch_fleet_list(
    client: &FarmClient,
    connect: &ConnectArgs,
) -> Result<v1::ListFleetsResponse, Status> {
    let team = connect.explicit_team().unwrap_or_default();
    let listing = client.call(|member| {
        let request = v1::ListFleetsRequest { team: team.clone() };
        async move { member.fleets().list_fleets(request).await }
    });
    listing.await
}

/// Returns the only choice. It never guesses among several, but fails with the `command` of each.
/// Without any, it fails with the message `absence`.
pub fn only_choice<T>(
    mut choices: Vec<T>,
    absence: &str,
    command: impl Fn(&T) -> String,
) -> Result<T, CliError> {
    if choices.len() > 1 {
        let shown = choices.iter().take(CHOICES_MAX);
        let mut commands: Vec<String> = shown.map(|it| format!("`{}`", command(it))).collect();
        if choices.len() > CHOICES_MAX {
            commands.push("another fleet of `oast fleet list`".to_owned());
        }
        let hint = format!("choose {}", commands.join(" or "));
        let error = CliError::failed("this could mean several fleets");
        return Err(error.hint(strip_control_sequences(&hint)));
    }
    choices.pop().ok_or_else(|| {
        let error = CliError::new(ProcessExit::NotFound, strip_control_sequences(absence));
        error.hint("run `oast status` or `oast fleet list` to see the fleets")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_form_of_an_argument_tells_what_it_names() {
        use CommandSubject::{Fleet, Rollout, Run, Version};
        let (page, run_page) = (
            "https://farm.example/fleets",
            "http://farm.example/runs/r-4",
        );
        for (text, expected) in [
            ("web-prod", Fleet("web-prod".into())),
            ("shop/beef", Fleet("shop/beef".into())),
            (&format!("{page}/web?range=1h"), Fleet("web".into())),
            (
                &format!("{page}/shop/web/instances/a-0"),
                Fleet("shop/web".into()),
            ),
            ("r-4", Run("r-4".into())),
            ("4", Run("4".into())),
            ("abcdef1", Run("abcdef1".into())),
            (run_page, Run(run_page.into())),
            ("web:3+2", Version("web:3".into())),
            ("web@stable", Version("web@stable".into())),
            ("ro-4", Rollout("ro-4".into())),
            ("https://farm.example/rollouts/ro-4", Rollout("ro-4".into())),
        ] {
            assert_eq!(CommandSubject::of_resolved(text), expected, "{text}");
        }
    }

    #[test]
    fn only_a_single_choice_is_taken() {
        let choose = |choices: &[u32]| only_choice(choices.to_vec(), "none", u32::to_string).ok();
        assert_eq!(
            [choose(&[]), choose(&[7]), choose(&[7, 8])],
            [None, Some(7), None]
        );
    }
}

//! `oast promote`: finds the two fleets that the user means, from the order of their rollouts.

use oast_daemon::exit::ProcessExit;
use oast_proto::v1;

use super::fleet::fetch_fleet;
use super::fleet::promote::{PromotionOptions, promote_fleet};
use crate::client::FarmClient;
use crate::command::block_on;
use crate::command::status::find_repository_fleets;
use crate::command::subject::{CommandSubject, fetch_fleet_list, only_choice};
use crate::context::ConnectArgs;
use crate::output::OutputArgs;

/// Deploy one fleet's stable version to the next, after a plan
#[derive(Debug, clap::Args)]
pub struct Args {
    /// A fleet; or the version, commit, run or rollout that it runs [default: this repository's
    /// fleet that is ahead]
    from: Option<String>,
    /// Fleet to deploy it to [default: the next in the rollout order]
    to: Option<String>,
    #[command(flatten)]
    options: PromotionOptions,
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// The fleet that has the version, and the one that gets it.
type PromotionChoice = (String, String);

/// Runs `oast promote`.
pub fn run(args: &Args) -> anyhow::Result<ProcessExit> {
    block_on(async {
        let (from, to) = choose_promotion(&args.connect.client()?, args).await?;
        promote_fleet(&args.connect, args.output, (&from, &to), &args.options).await
    })
}

async fn choose_promotion(client: &FarmClient, args: &Args) -> anyhow::Result<PromotionChoice> {
    let connect = &args.connect;
    let subject = match &args.from {
        Some(text) => Some(CommandSubject::read_fleet_first(client, text).await?),
        None => None,
    };
    let sources = match &subject {
        None => find_repository_fleets(client, connect).await?,
        Some(CommandSubject::Fleet(name)) => vec![fetch_fleet(client, name).await?],
        Some(subject) => {
            let version = subject.find_version(client, connect).await?;
            let mut fleets = fetch_fleet_list(client, connect).await?.fleets;
            fleets.retain(|fleet| fleet.promotable == version);
            fleets
        }
    };
    let sources: Vec<String> = sources.into_iter().map(|fleet| fleet.name).collect();
    let (choices, absence) = match &args.to {
        Some(to) => {
            // Any of them gives the same version.
            let from = sources.iter().min_by_key(|from| *from == to);
            let choice = from.map(|from| (from.clone(), to.clone()));
            (
                Vec::from_iter(choice),
                "no fleet has it as its stable version",
            )
        }
        None => {
            let team = connect.explicit_team().unwrap_or_default();
            let board = client.call(|member| {
                let request = v1::GetBoardRequest { team: team.clone() };
                async move { member.fleets().get_board(request).await }
            });
            let absence = "no fleet follows in the rollout order: use `oast promote FROM TO`";
            (next_promotions(&board.await?, &sources), absence)
        }
    };
    let command = |(from, to): &PromotionChoice| format!("oast promote {from} {to}");
    Ok(only_choice(choices, absence, command)?)
}

/// The fleets that follow the `sources`. If some are behind their source, only those count.
fn next_promotions(board: &v1::Board, sources: &[String]) -> Vec<PromotionChoice> {
    let cells = || board.services.iter().flat_map(|service| &service.cells);
    let is_behind = |cell: &&v1::BoardCell| {
        cells().any(|it| it.fleet == cell.previous_fleet && it.version != cell.version)
    };
    let (behind, level): (Vec<_>, Vec<_>) = cells()
        .filter(|cell| sources.contains(&cell.previous_fleet))
        .partition(is_behind);
    let next = if behind.is_empty() { level } else { behind };
    let choice = |cell: &v1::BoardCell| (cell.previous_fleet.clone(), cell.fleet.clone());
    next.into_iter().map(choice).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_goes_to_the_next_fleet_that_lacks_it() {
        let cell = |(fleet, previous, version): (&str, &str, &str)| v1::BoardCell {
            fleet: fleet.into(),
            previous_fleet: previous.into(),
            version: version.into(),
            ..v1::BoardCell::default()
        };
        let cells = [
            ("dev", "", "web:2"),
            ("staging", "dev", "web:2"),
            ("prod", "staging", "web:1"),
        ];
        let services = vec![v1::BoardService {
            cells: cells.map(cell).into(),
            ..v1::BoardService::default()
        }];
        let board = v1::Board { services };
        let next = |sources: &str| {
            let sources: Vec<String> = sources.split(' ').map(str::to_owned).collect();
            let all = next_promotions(&board, &sources).into_iter();
            Vec::from_iter(all.map(|(from, to)| format!("{from} {to}")))
        };
        assert_eq!(next("dev staging prod"), ["staging prod"]);
        assert_eq!(next("dev"), ["dev staging"]);
        assert_eq!(next("prod"), [""; 0]);
    }
}

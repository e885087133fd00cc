//! `oast image share`, `unshare` and `usage`: who may build on an image, and which fleets do.

use oast_daemon::exit::ProcessExit;
use oast_daemon::random;
use oast_proto::v1;

use super::channel::UNSEARCHED_LABEL;
use crate::context::ConnectArgs;
use crate::json;
use crate::output::{OutputArgs, format_table, print_note, strip_control_sequences};

/// Arguments of `oast image share`.
#[derive(Debug, clap::Args)]
pub struct ShareImageArgs {
    /// The image, with all its versions and channels
    #[arg(value_name = "IMAGE")]
    image: String,
    /// Add these teams, separated by commas
    #[arg(
        long,
        value_name = "TEAM",
        value_delimiter = ',',
        required_unless_present = "all"
    )]
    with: Vec<String>,
    /// Share with all teams, including future ones
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Arguments of `oast image unshare`.
#[derive(Debug, clap::Args)]
pub struct UnshareImageArgs {
    /// The image; without --with or --all, every grant is removed
    #[arg(value_name = "IMAGE")]
    image: String,
    /// Remove only these teams, separated by commas
    #[arg(long, alias = "from", value_name = "TEAM", value_delimiter = ',')]
    with: Vec<String>,
    /// Undo `share --all`; teams that were added by name keep their access
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Arguments of `oast image usage`.
#[derive(Debug, clap::Args)]
pub struct ImageUsageArgs {
    /// Your own image, or TEAM/NAME for a shared one
    #[arg(value_name = "IMAGE")]
    image: String,
    /// List only fleets whose version is outdated or revoked
    #[arg(long)]
    outdated: bool,
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Runs `oast image share`.
pub async fn share_image(args: &ShareImageArgs) -> anyhow::Result<ProcessExit> {
    let request = v1::ShareImageRequest {
        request_id: random::request_id(),
        image: args.image.clone(),
        teams: args.with.clone(),
        all: args.all,
        withdraw: false,
    };
    let image = change_sharing(&args.connect, args.output, request).await?;
    print_note(format!(
        "Other teams can use it with `from: {{ image: {}, channel: CHANNEL }}`.",
        strip_control_sequences(&image)
    ));
    Ok(ProcessExit::Ok)
}

/// Runs `oast image unshare`.
pub async fn unshare_image(args: &UnshareImageArgs) -> anyhow::Result<ProcessExit> {
    let request = v1::ShareImageRequest {
        request_id: random::request_id(),
        image: args.image.clone(),
        teams: args.with.clone(),
        all: args.all,
        withdraw: true,
    };
    let image = change_sharing(&args.connect, args.output, request).await?;
    print_note(format!(
        "Versions already built on this image remain in use. To list the fleets that run them, \
         run `oast image usage {}`.",
        strip_control_sequences(&image)
    ));
    Ok(ProcessExit::Ok)
}

/// Sends a change and prints the grants after it. Returns the image's shared name.
async fn change_sharing(
    connect: &ConnectArgs,
    output: OutputArgs,
    request: v1::ShareImageRequest,
) -> anyhow::Result<String> {
    let client = connect.client()?;
    let sharing = client
        .call(|member| {
            let request = request.clone();
            async move { member.images().share_image(request).await }
        })
        .await?;
    let image = sharing.image.clone();
    let text = describe_grants(&image, sharing.all, &sharing.teams);
    output.one(&image, &json::ImageSharing::from(sharing), || text)?;
    Ok(image)
}

/// A line that says which teams may use an image.
pub(super) fn describe_grants(image: &str, all: bool, teams: &[String]) -> String {
    let (image, team_list) = (strip_control_sequences(image), teams.join(", "));
    let team_list = strip_control_sequences(&team_list);
    match (all, teams.is_empty()) {
        (false, true) => format!("{image} is not shared\n"),
        (false, false) => format!("{image} is shared with {team_list}\n"),
        (true, true) => format!("{image} is shared with all teams\n"),
        (true, false) => {
            format!("{image} is shared with all teams, and by name with {team_list}\n")
        }
    }
}

/// Runs `oast image usage`.
pub async fn show_image_usage(args: &ImageUsageArgs) -> anyhow::Result<ProcessExit> {
    let client = args.connect.client()?;
    let mut usage = client
        .call(|member| {
            let image = args.image.clone();
            let request = v1::GetImageUsageRequest { image };
            async move { member.images().get_image_usage(request).await }
        })
        .await?;
    if args.outdated {
        usage.fleets.retain(|one| one.state != "current");
    }
    let text = render_usage(&usage, args.outdated);
    args.output
        .one(&args.image, &json::ImageUsage::from(usage), || text)?;
    Ok(ProcessExit::Ok)
}

fn render_usage(usage: &v1::ImageUsage, only_outdated: bool) -> String {
    let known = render_users(usage, only_outdated);
    match usage.unseen.is_empty() {
        true => known,
        false => {
            let fleets = usage.unseen.join(", ");
            let fleets = strip_control_sequences(&fleets);
            format!("{known}{UNSEARCHED_LABEL}: {fleets}\n")
        }
    }
}

fn render_users(usage: &v1::ImageUsage, only_outdated: bool) -> String {
    if usage.fleets.is_empty() {
        let which = if only_outdated { "an old" } else { "a" };
        let image = strip_control_sequences(&usage.image);
        return match usage.unseen.is_empty() {
            true => format!("No fleet uses {which} version of {image}.\n"),
            false => format!("No fleet is known to use {which} version of {image}.\n"),
        };
    }
    let rows = usage.fleets.iter().map(|one| {
        [
            one.fleet.clone(),
            one.team.clone(),
            one.version.clone(),
            one.state.clone(),
            match one.observed {
                true => one.instances.to_string(),
                false => "unknown".to_owned(),
            },
        ]
    });
    format_table(["FLEET", "TEAM", "BUILT ON", "STATE", "INSTANCES"], rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fleet_with_unknown_contents_prevents_an_all_clear() {
        let usage = v1::ImageUsage {
            image: "golden".to_owned(),
            fleets: Vec::new(),
            unseen: vec!["pay/web".to_owned()],
        };
        assert_eq!(
            render_usage(&usage, false),
            "No fleet is known to use a version of golden.\n\
             Instance state or image contents unknown: pay/web\n"
        );
    }

    #[test]
    fn a_fleet_that_is_not_observed_has_no_count() {
        let mut usage = v1::ImageUsage {
            image: "golden".to_owned(),
            ..v1::ImageUsage::default()
        };
        let none = render_usage(&usage, true);
        assert_eq!(none, "No fleet uses an old version of golden.\n");
        usage.fleets.push(v1::ImageUser {
            fleet: "pay/web".to_owned(),
            team: "pay".to_owned(),
            version: "golden:1".to_owned(),
            state: "outdated".to_owned(),
            instances: 0,
            observed: false,
        });
        let text = render_usage(&usage, false);
        let row = text.lines().nth(1).expect("a row");
        let row: Vec<&str> = row.split_whitespace().collect();
        assert_eq!(row, ["pay/web", "pay", "golden:1", "outdated", "unknown"]);
    }
}

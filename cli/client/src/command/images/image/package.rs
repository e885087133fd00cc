//! `oast image instances`: where a version or a package runs.

use std::fmt::Write as _;

use oast_attest::package::PackageQuery;
use oast_daemon::exit::ProcessExit;
use oast_proto::v1;

use super::channel::{self, VersionArgs};
use super::fetch_version_summary;
use crate::context::ConnectArgs;
use crate::fail::CliError;
use crate::json;
use crate::output::{OutputArgs, format_table, strip_control_sequences};

/// Arguments of `oast image instances`.
#[derive(Debug, clap::Args)]
pub struct InstancesArgs {
    /// web:3 or web@channel
    #[arg(
        value_name = "NAME:V|NAME@CHANNEL",
        required_unless_present = "package"
    )]
    version: Option<String>,
    /// List where this package is deployed, such as lodash, log4j-core@2.14.* or pypi:django
    #[arg(long, value_name = "[TYPE:]NAME[@VERSION]", value_parser = package_argument)]
    package: Option<String>,
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    output: OutputArgs,
}

fn package_argument(text: &str) -> Result<String, &'static str> {
    PackageQuery::parse(text).map(|_| text.to_owned())
}

/// Runs `oast image instances`.
pub async fn find_instances(args: &InstancesArgs) -> anyhow::Result<ProcessExit> {
    let client = args.connect.client()?;
    let mut version = args.version.clone().unwrap_or_default();
    if !version.is_empty() && !version.contains([':', '@']) {
        let newest = fetch_version_summary(&client, &version).await?.version;
        channel::warn_if_bare_name(&version, &newest);
        version = newest;
    }
    let Some(package) = &args.package else {
        let args = VersionArgs {
            version,
            connect: args.connect.clone(),
            output: args.output,
        };
        return channel::list_version_instances(&args).await;
    };
    let request = v1::FindInstancesRequest {
        version,
        package: package.clone(),
    };
    let response = client
        .call(|member| {
            let request = request.clone();
            async move { member.images().find_instances(request).await }
        })
        .await;
    // An earlier leader ignores the package, and then refuses the empty version.
    let is_outdated = match &response {
        Ok(response) => response.package.is_empty(),
        Err(status) => request.version.is_empty() && status.code() == tonic::Code::InvalidArgument,
    };
    if is_outdated {
        let error = CliError::failed("this farm does not support package search");
        return Err(error.hint("upgrade its members").into());
    }
    let response = json::FindInstancesResponse::from(response?);
    args.output.one(package, &response, || {
        format_found_instances(package, &response)
    })?;
    Ok(ProcessExit::Ok)
}

fn format_found_instances(query: &str, response: &json::FindInstancesResponse) -> String {
    let rows = response.packages.iter().filter_map(|used| {
        let package = used.package.as_ref()?;
        Some([
            used.fleet.clone(),
            used.version.clone(),
            used.instances.len().to_string(),
            package.name.clone(),
            package.version.clone(),
            package.ecosystem.clone(),
            package.locations.join(", "),
        ])
    });
    let heading = [
        "FLEET",
        "IMAGE",
        "INSTANCES",
        "PACKAGE",
        "VERSION",
        "TYPE",
        "FOUND IN",
    ];
    let mut text = match response.packages.is_empty() {
        true if !response.unseen.is_empty() => {
            "Nothing was found, but not every fleet could be searched.\n".to_owned()
        }
        true => format!(
            "No fleet runs a version that contains {}.\nThis covers only the fleets that you can \
             view; to list other teams' fleets that use your shared image, run `oast image usage \
             NAME`.\n",
            strip_control_sequences(query)
        ),
        false => format_table(heading, rows),
    };
    if response.truncated {
        text.push_str(
            "Some matches are not shown; search for a longer name or a specific version.\n",
        );
    }
    for (label, names) in [
        (channel::UNSEARCHED_LABEL, &response.unseen),
        (
            "Application packages not recorded (bake again)",
            &response.unlisted,
        ),
    ] {
        if !names.is_empty() {
            let _ = writeln!(
                text,
                "{label}: {}",
                strip_control_sequences(&names.join(", "))
            );
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_result_says_which_fleets_were_searched() {
        let found = json::FindInstancesResponse::from(v1::FindInstancesResponse::default());
        let text = format_found_instances("flask", &found);
        assert!(text.contains("only the fleets that you can view"), "{text}");
    }

    #[test]
    fn a_fleet_that_could_not_be_searched_prevents_an_all_clear() {
        let found = json::FindInstancesResponse::from(v1::FindInstancesResponse {
            unseen: vec!["web-prod".to_owned()],
            ..v1::FindInstancesResponse::default()
        });
        assert_eq!(
            format_found_instances("flask", &found),
            "Nothing was found, but not every fleet could be searched.\n\
             Instance state or image contents unknown: web-prod\n"
        );
    }
}

//! `oast resource export`: prints resources as `oast apply` accepts them.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::Context;
use oast_daemon::exit::ProcessExit;
use oast_model::document::yaml::FILE_BYTES_MAX;
use oast_model::resource::check::RESOURCES_MAX;
use oast_model::resource::{self, Resource, file};

use super::{KindArgument, fetch_resources};
use crate::context::ConnectArgs;
use crate::fail::CliError;
use crate::json;
use crate::output::{OutputArgs, OutputFormat, format_count, print_note, strip_control_sequences};

#[derive(Debug, clap::Args)]
pub(super) struct ExportArgs {
    /// Only this kind
    #[arg(value_enum)]
    kind: Option<KindArgument>,
    /// Write one file per resource into this new or empty directory
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

pub(super) async fn run(
    args: &ExportArgs,
    connect: &ConnectArgs,
    output: OutputArgs,
) -> anyhow::Result<ProcessExit> {
    if !output.is_text() && output.format != OutputFormat::Yaml {
        let error = CliError::usage("resources can only be exported as YAML");
        return Err(error
            .hint("use `oast resource list` for other formats")
            .into());
    }
    let mut stored = fetch_resources(&connect.client()?, args.kind).await?;
    let team = connect.explicit_team();
    stored.retain(|one| {
        !one.deleting
            && team
                .as_ref()
                .is_none_or(|team| super::belongs_to(one, team))
    });
    if stored.is_empty() {
        let error = CliError::new(ProcessExit::NotFound, "there are no resources to export");
        return Err(error
            .hint("run `oast resource list` to see which resources you can access")
            .into());
    }
    let resources = stored
        .iter()
        .map(parse_stored_resource)
        .collect::<Result<Vec<_>, _>>()?;
    match &args.dir {
        Some(directory) => write_resource_files(directory, &resources)?,
        None => print_resources(&resources)?,
    }
    Ok(ProcessExit::Ok)
}

/// Reads a document as `oast apply` would. That also keeps out a URL with credentials, which an
/// earlier release may have stored.
fn parse_stored_resource(stored: &json::Resource) -> Result<Resource, CliError> {
    let checked = resource::parse_resources(&stored.name, &stored.document);
    let problems = checked.problems.iter();
    let problems: Vec<&str> = problems.map(|problem| problem.message.as_str()).collect();
    let message = format!(
        "`oast apply` would not accept {} `{}` as it is stored on the farm: {}",
        stored.kind,
        stored.name,
        problems.join("; ")
    );
    checked.value.and_then(|mut all| all.pop()).ok_or_else(|| {
        CliError::failed(strip_control_sequences(&message)).hint(
            "use the same version of `oast` as the farm, or correct the resource and apply it",
        )
    })
}

fn print_resources(resources: &[Resource]) -> anyhow::Result<()> {
    // Each begins with its separator, so that exports can be joined.
    let documents = resources.iter().map(file::to_yaml);
    let text = documents.fold(String::new(), |text, one| text + "---\n" + &one);
    if resources.len() > RESOURCES_MAX || text.len() > FILE_BYTES_MAX {
        let error = CliError::failed("these resources exceed the size limit for a single file");
        return Err(error.hint("add --dir DIR, or --team TEAM").into());
    }
    let mut out = std::io::stdout().lock();
    out.write_all(text.as_bytes())?;
    Ok(out.flush()?)
}

/// Earlier files would declare resources that no longer exist, so the directory must be empty.
fn write_resource_files(directory: &Path, resources: &[Resource]) -> anyhow::Result<()> {
    let dir_display = directory.display();
    fs::create_dir_all(directory).with_context(|| format!("cannot create {dir_display}"))?;
    for entry in fs::read_dir(directory).with_context(|| format!("cannot read {dir_display}"))? {
        if !entry?.file_name().as_encoded_bytes().starts_with(b".") {
            let error = CliError::failed(format!("the directory {dir_display} is not empty"));
            return Err(error.hint("specify a new or empty directory").into());
        }
    }
    for resource in resources {
        let of_team = directory.join(resource.team().as_str());
        let path = of_team.join(match resource {
            Resource::Team(_) => "team.yaml".to_owned(),
            other => format!(
                "{}-{}.yaml",
                other.kind().as_str().to_lowercase(),
                other.name()
            ),
        });
        let write_result =
            fs::create_dir_all(&of_team).and_then(|()| fs::write(&path, file::to_yaml(resource)));
        write_result.with_context(|| format!("cannot write {}", path.display()))?;
    }
    print_note(format!(
        "Wrote {} to {dir_display}.",
        format_count(resources.len(), "resource")
    ));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_url_with_credentials_is_not_printed() {
        let stored = json::Resource::from(oast_proto::v1::Resource {
            document: "apiVersion: oast/v1\nkind: Repository\nname: web\nspec: { team: pay, url: \"https://ann:hunter2@git.example/web.git\" }\n".into(),
            ..oast_proto::v1::Resource::default()
        });
        let error = parse_stored_resource(&stored).unwrap_err().to_string();
        assert!(
            error.contains("credentials") && !error.contains("hunter2"),
            "{error}"
        );
    }
}

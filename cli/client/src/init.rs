//! `oast init`: reads a repository, and creates its pipeline, a local fleet and editor settings.
//!
//! [`project`] turns the repository into a [`recipe::AppRecipe`], and [`documents`] prints that.
//!
//! Only missing files are written, so running it again is safe. Each file is written under a
//! temporary name and gets its final name when complete.

pub(crate) mod azure;
mod command;
mod documents;
mod editor;
mod packer;
mod pin;
mod port;
mod procfile;
mod project;
mod recipe;
mod repository;
mod requirement;
mod web_server;
mod windows;

use std::io::Write;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use documents::{InitTarget, pipeline_header};
use editor::{PIPELINE_SCHEMA, RESOURCE_SCHEMA, SCHEMA_IGNORE_FILE};
use oast_daemon::exit::ProcessExit;
use oast_model::names::{PipelineName, TeamName};
use oast_model::pipeline::PIPELINE_PATH;
use oast_model::resource::parse_domain;
use oast_packer::map::BuildRecipe;
use oast_platform::paths::{canonicalize, with_slashes};
use project::ProjectKind;
pub(crate) use recipe::shell_word;
use recipe::{AppRecipe, DebianRelease, FARM_PATH};
use repository::RepositoryFiles;

use crate::checkout::CheckoutPlace;
use crate::context::ConnectArgs;
use crate::schema::SchemaKind;

/// Create a pipeline and a local fleet for a repository
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Target directory, usually the repository root
    #[arg(default_value = ".")]
    folder: PathBuf,
    /// Pipeline name [default: the directory name]
    #[arg(long)]
    name: Option<PipelineName>,
    /// The team that owns the pipeline [default: OAST_TEAM, the context's team, or demo]
    #[arg(long)]
    team: Option<TeamName>,
    /// How the repository is built [default: the first that is detected]
    #[arg(long, value_enum, value_name = "KIND", conflicts_with = "from_packer")]
    project: Option<ProjectKind>,
    /// Base image [default: debian-12, or debian-13 if only its PHP will do]
    #[arg(long, value_enum, conflicts_with = "from_packer")]
    base: Option<DebianRelease>,
    /// The address of the fleet's load balancer
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:8081")]
    listen: SocketAddr,
    /// Serve the fleet at this domain over HTTPS, instead of at an address
    #[arg(long, value_name = "NAME", value_parser = parse_domain, conflicts_with_all = ["listen", "from_packer"])]
    domain: Option<String>,
    /// Bake this Packer template (a file or directory)
    #[arg(long, value_name = "TEMPLATE")]
    from_packer: Option<PathBuf>,
    /// Run an ASP.NET Core project in IIS on Azure, instead of on Linux
    #[arg(long, conflicts_with_all = ["project", "base", "listen", "domain", "from_packer"])]
    windows: bool,
}

/// Writes the missing files and reports the result for each.
pub fn run(args: &Args) -> anyhow::Result<ProcessExit> {
    let report = write_all(args)?;
    let mut out = anstream::stdout().lock();
    for (file, outcome) in report.files {
        match outcome {
            FileOutcome::Written => writeln!(out, "  wrote  {file}")?,
            FileOutcome::Same => writeln!(out, "  kept   {file}")?,
            FileOutcome::Different(hint) => writeln!(out, "  kept   {file} ({hint})")?,
        }
    }
    writeln!(out)?;
    for line in report.advice {
        writeln!(out, "{line}")?;
    }
    Ok(ProcessExit::Ok)
}

/// What the command did.
#[derive(Debug)]
struct InitReport {
    files: Vec<(&'static str, FileOutcome)>,
    /// What it found, and what to do next.
    advice: Vec<String>,
}

/// The files that depend on the repository.
struct InitDraft {
    pipeline: String,
    farm: Option<String>,
    /// The arguments with which `oast run` runs the pipeline from its directory.
    run_arguments: Vec<String>,
    advice: Vec<String>,
}

/// What became of a file.
#[derive(Debug, PartialEq, Eq)]
enum FileOutcome {
    Written,
    Same,
    /// It was there with other content, with what to do about that.
    Different(&'static str),
}

/// The team that other commands act for. This command also works without a usable context.
fn default_team() -> anyhow::Result<TeamName> {
    let team = ConnectArgs::default().team().ok().flatten();
    let team = team.as_deref().unwrap_or("demo");
    TeamName::new(team).with_context(|| {
        format!("cannot use the default team `{team}`; choose another with --team")
    })
}

fn draft_files(args: &Args, folder: &Path) -> anyhow::Result<InitDraft> {
    let name = match &args.name {
        Some(name) => name.to_string(),
        None => name_of(folder),
    };
    let team = match &args.team {
        Some(team) => team.clone(),
        None => default_team()?,
    };
    let files = RepositoryFiles::new(folder);
    let place = CheckoutPlace::of(folder);
    let (top, prefix) = match &place {
        Some(place) => (place.top.as_path(), place.prefix.as_str()),
        None => (folder, ""),
    };
    let target = InitTarget {
        prefix,
        name: &name,
        team: team.as_str(),
        has_master_branch: has_master_branch(top),
        release: args
            .base
            .unwrap_or_else(|| project::default_release(&files)),
        listen: args.listen,
        domain: args.domain.as_deref(),
        region: None,
    };
    let own_path = format!("{prefix}{PIPELINE_PATH}");
    let below_top = (!prefix.is_empty()).then(|| {
        format!(
            "Note: this is not the root of the Git repository. To run on pushes, set `path: \
             {own_path}` in the Repository; the pipeline's paths are then relative to the \
             root."
        )
    });
    if let Some(template) = &args.from_packer {
        let next = format!(
            "Next: run `oast packer explain {}` to see how its steps are translated.",
            template.display()
        );
        let (pipeline, note) = packer_pipeline(&target, folder, template)?;
        return Ok(InitDraft {
            pipeline,
            farm: None,
            run_arguments: Vec::new(),
            advice: below_top.into_iter().chain(note).chain([next]).collect(),
        });
    }
    if args.windows {
        let (pipeline, advice) = windows::windows_pipeline(&target, &files)
            .map_err(|why| anyhow::anyhow!("cannot write a pipeline for Windows: {why}"))?;
        return Ok(InitDraft {
            pipeline,
            farm: None,
            run_arguments: run_arguments_in(prefix),
            advice: below_top.into_iter().chain(advice).collect(),
        });
    }
    let (recipe, mut advice) = project::detect_recipe(&files, target.release, args.project)?;
    advice.extend(files.take_notes());
    let Some(recipe) = recipe else {
        advice.extend(below_top);
        advice.push(format!(
            "Next: edit {PIPELINE_PATH} and the port in {FARM_PATH}, then run `oast validate`."
        ));
        let service = AppRecipe {
            port: Some(8080),
            ..AppRecipe::default()
        };
        return Ok(InitDraft {
            pipeline: starter_pipeline(&target),
            farm: Some(documents::farm_yaml(&target, &service)),
            run_arguments: Vec::new(),
            advice,
        });
    };
    let run_arguments = run_arguments_in(prefix);
    if !prefix.is_empty() {
        advice.push(format!(
            "Note: the paths in {PIPELINE_PATH} are relative to the root of the Git repository, so \
             they begin with {prefix}."
        ));
    }
    // Symfony commits its defaults for development under this name.
    if files.has(".env") && !files.has("symfony.lock") {
        advice.push(format!(
            "Note: keep the secrets of .env out of Git. After `oast apply`, store them with `oast \
             secret import .env --fleet {}`.",
            target.fleet()
        ));
    }
    let farm_url = ConnectArgs::default().first_url();
    advice.push(next_steps(&target, farm_url.as_deref(), &run_arguments));
    if ConnectArgs::default().has_ca() {
        advice.push(
            "That address has the farm's own CA. Name its ca.pem in Git's `http.sslCAInfo`, or push to \
             the farm's public address."
                .to_owned(),
        );
    }
    let url = match &args.domain {
        Some(domain) => format!("https://{domain}/"),
        None => format!("http://{}/", args.listen),
    };
    let serves = |_| format!("The service will then be available at {url}.");
    if let (Some(domain), None) = (&args.domain, recipe.port) {
        advice.push(format!(
            "Note: no port was found, so the fleet has no domain. Add `domains: [{domain}]` and \
             `serve` to {FARM_PATH}."
        ));
    }
    advice.extend(recipe.port.map(serves));
    Ok(InitDraft {
        pipeline: documents::pipeline_yaml(&target, &recipe),
        farm: Some(documents::farm_yaml(&target, &recipe)),
        run_arguments,
        advice,
    })
}

fn has_master_branch(top: &Path) -> bool {
    RepositoryFiles::new(top).text(".git/HEAD").trim() == "ref: refs/heads/master"
}

/// The arguments of `oast run` in this directory of a repository.
fn run_arguments_in(prefix: &str) -> Vec<String> {
    if prefix.is_empty() {
        return Vec::new();
    }
    let up = vec![".."; prefix.matches('/').count()].join("/");
    let path = format!("{prefix}{PIPELINE_PATH}");
    vec!["--dir".to_owned(), up, "-f".to_owned(), path]
}

/// The commands that deploy the new pipeline.
fn next_steps(target: &InitTarget<'_>, farm_url: Option<&str>, run_arguments: &[String]) -> String {
    let farm_url = farm_url.and_then(|url| url.split_once("://"));
    let (scheme, host) = farm_url.unwrap_or(("https", "FARM"));
    let (team, name) = (target.team, target.name);
    let mut run = vec!["oast run".to_owned()];
    run.extend(run_arguments.iter().map(|word| shell_word(word)));
    format!(
        "\nNext:\n  git add . && git commit -m \"Add a pipeline\"\n  oast apply -f {FARM_PATH}\n  {}\n\
         Instead of running the last command, you can set TOKEN to your token and push:\n  \
         git push \"{scheme}://you:$TOKEN@{host}/git/{team}/{name}.git\" HEAD:main",
        run.join(" ")
    )
}

fn write_all(args: &Args) -> anyhow::Result<InitReport> {
    let folder = canonicalize(&args.folder)
        .with_context(|| format!("cannot open the directory {}", args.folder.display()))?;
    let mut draft = draft_files(args, &folder)?;
    // A fleet for our pipeline would not suit the user's own.
    if compare_existing_file(&folder.join(PIPELINE_PATH), &draft.pipeline)
        == Some(FileOutcome::Different(""))
    {
        draft.farm = None;
        draft.run_arguments.clear();
        if args.from_packer.is_none() {
            draft.advice = vec![format!(
                "Next: run `oast validate`. To generate a new pipeline, delete {PIPELINE_PATH} \
                 and {FARM_PATH} first."
            )];
        }
    }
    Ok(InitReport {
        files: write_files(
            &folder,
            &draft.run_arguments,
            draft.farm,
            Some(draft.pipeline),
        )?,
        advice: draft.advice,
    })
}

/// Writes the missing ones of the editor's files and of these.
fn write_files(
    folder: &Path,
    run_arguments: &[String],
    farm: Option<String>,
    pipeline: Option<String>,
) -> anyhow::Result<Vec<(&'static str, FileOutcome)>> {
    const RENEW: &str =
        "generated by another version; delete it and run `oast init` to regenerate it";
    let mut files = vec![
        (
            SCHEMA_IGNORE_FILE,
            "*\n".to_owned(),
            "add `*` to it to keep the schemas out of commits",
        ),
        (
            PIPELINE_SCHEMA,
            SchemaKind::Pipeline.text().to_owned(),
            RENEW,
        ),
        (
            RESOURCE_SCHEMA,
            SchemaKind::Resource.text().to_owned(),
            RENEW,
        ),
        (
            ".vscode/settings.json",
            editor::settings_json(),
            "add .oast/schema/*.v1.json to its `yaml.schemas`",
        ),
        (
            ".vscode/extensions.json",
            editor::extensions_json(),
            "add redhat.vscode-yaml for completion and validation",
        ),
        (
            ".vscode/tasks.json",
            editor::tasks_json(run_arguments),
            "add a task that runs `oast validate -o compact`",
        ),
    ];
    let hint = "it must declare the fleet named in the pipeline's `rollout`";
    files.extend(farm.map(|farm| (FARM_PATH, farm, hint)));
    // Write the pipeline last, so that if it exists, every file that it refers to exists too.
    files.extend(pipeline.map(|text| (PIPELINE_PATH, text, "it already exists")));
    let mut outcomes = Vec::new();
    for (file, content, hint) in files {
        let outcome = write_if_missing(&folder.join(file), &content);
        outcomes.push(
            match outcome.with_context(|| format!("cannot write {file}"))? {
                FileOutcome::Different(_) => (file, FileOutcome::Different(hint)),
                outcome => (file, outcome),
            },
        );
    }
    Ok(outcomes)
}

/// Whether an existing file has this content. A dangling link counts as existing, so that it is not
/// written through.
fn compare_existing_file(path: &Path, content: &str) -> Option<FileOutcome> {
    path.symlink_metadata().ok()?;
    let same = std::fs::read(path).is_ok_and(|there| there == content.as_bytes());
    Some(match same {
        true => FileOutcome::Same,
        false => FileOutcome::Different(""),
    })
}

fn write_if_missing(path: &Path, content: &str) -> std::io::Result<FileOutcome> {
    if let Some(outcome) = compare_existing_file(path, content) {
        return Ok(outcome);
    }
    if let Some(parent) = path.parent() {
        std::fs::create_dir_all(parent)?;
    }
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(format!(".{}.tmp", std::process::id()));
    let temporary = path.with_file_name(name);
    let write_result = std::fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .open(&temporary)
        .and_then(|mut file| file.write_all(content.as_bytes()))
        // Unlike a rename, a link never replaces a file created in the meantime.
        .and_then(|()| std::fs::hard_link(&temporary, path));
    let removed = std::fs::remove_file(&temporary);
    write_result.and(removed)?;
    Ok(FileOutcome::Written)
}

/// The folder's name as a pipeline's name, or `app`.
fn name_of(folder: &Path) -> String {
    let text = folder
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .to_lowercase();
    let text: String = text
        .chars()
        .map(|c| if c.is_ascii_alphanumeric() { c } else { '-' })
        .collect();
    let text = text.trim_matches('-');
    if PipelineName::new(text).is_ok() {
        text.to_owned()
    } else {
        "app".to_owned()
    }
}

/// Generates a pipeline for a Packer template, which is left in place, and a note if it needs edits.
fn packer_pipeline(
    target: &InitTarget<'_>,
    folder: &Path,
    template: &Path,
) -> anyhow::Result<(String, Option<String>)> {
    let (read, path) = packer::load_for_pipeline(template)?;
    // Make the path relative to the pipeline's directory, not the working directory.
    let full = canonicalize(template)?;
    let path = full
        .strip_prefix(folder)
        .ok()
        .and_then(with_slashes)
        .unwrap_or(path);
    let path = if path.is_empty() { "." } else { &path };
    let sections = oast_packer::pipeline::pipeline_sections(&read, path, target.name);
    let is_ready = |recipe: &BuildRecipe| {
        recipe.is_supported() && recipe.needs.is_empty() && recipe.absent.is_empty()
    };
    let note = (!read.recipes.iter().any(is_ready)).then(|| {
        format!("Note: the template cannot be baked yet; the comments in {PIPELINE_PATH} say what it needs.")
    });
    Ok((format!("{}{sections}", pipeline_header(target)), note))
}

/// A pipeline to edit, for a repository without a recognized service.
fn starter_pipeline(target: &InitTarget<'_>) -> String {
    let (head, name, base) = (pipeline_header(target), target.name, target.release.name());
    let fleet = target.fleet();
    format!(
        r#"{head}bake:
  from: {base}
  packages: [ca-certificates]
  # Each step is a layer: a step that did not change is not done again, so put what changes most last.
  steps:
    - run: echo "baked from a commit" > /etc/motd
    # - copy: {{ from: site, to: /var/www/html }}

test:
  - static: {{}}

# Versions beyond the newest 10 are deleted, unless they are in use.
publish: {{ image: {name}, channel: candidate, keep: 10 }}

# Once the image has a service, run `oast apply -f farm.yaml` and enable these lines:
# rollout:
#   - fleet: {fleet}
"#
    )
}

#[cfg(test)]
mod tests;

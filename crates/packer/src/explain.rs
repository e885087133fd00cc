//! Describes a template's declarations and what each maps to.

use std::fmt::Write as _;

use oast_model::pipeline::{BakeStep, BaseImage, StepAction};
use serde::Serialize;
use serde_json::json;

use crate::LoadedTemplate;
use crate::map::{BuildRecipe, PartOutcome, TemplatePart};
use crate::syntax::HclBlock;
use crate::value::{DeferredReference, HclValue};

/// How the farm interprets a template.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct ExplainedTemplate {
    /// Each build of a source.
    pub builds: Vec<ExplainedBuild>,
}

/// One build: one image.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ExplainedBuild {
    /// Its name, as used in `only`.
    pub name: String,
    /// Whether all of it is supported.
    pub whole: bool,
    /// Its base; `None` if the source is rejected.
    pub from: Option<String>,
    /// The packages that the base is built with.
    pub packages: Vec<String>,
    /// Its initial machine configuration, provisioners and post-processors.
    pub parts: Vec<ExplainedPart>,
    /// Variables that need a value first.
    pub needs: Vec<String>,
    /// ISO and disk images whose location the pipeline must supply.
    pub absent: Vec<String>,
}

/// A provisioner, a post-processor, or the source's initial machine configuration.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ExplainedPart {
    /// `provisioner`, `post-processor`, `installer`, `cloud-init`, `account`, `deprovision` or
    /// `source`.
    pub kind: String,
    /// Its type, the file that was read, or the account's name.
    #[serde(rename = "type")]
    pub label: String,
    /// `file:line`
    pub place: String,
    /// `steps`, `nothing` or `refused`.
    pub fate: &'static str,
    /// Whether its steps are taken from the cache while nothing in them changes.
    pub cached: bool,
    /// The numbers of its steps in the bake, with what they do.
    pub steps: Vec<(usize, String)>,
    /// Notes for the user.
    pub notes: Vec<String>,
}

/// Explains what each part of a template maps to. `changing` lists the uncacheable parts; see
/// [`crate::lint::uncacheable_parts`].
pub fn explain_template(read: &LoadedTemplate, changing: &[(usize, usize)]) -> ExplainedTemplate {
    let mut builds: Vec<ExplainedBuild> = read
        .recipes
        .iter()
        .map(|recipe| explain_build(recipe, read))
        .collect();
    for (recipe, part) in changing {
        let part = &mut builds[*recipe].parts[*part];
        part.cached = false;
        part.notes.push(
            "this step depends on the time, so it and all later steps run in every bake".to_owned(),
        );
    }
    ExplainedTemplate { builds }
}

fn explain_build(recipe: &BuildRecipe, read: &LoadedTemplate) -> ExplainedBuild {
    let mut number = 0;
    let parts = recipe.parts.iter().map(|part| {
        let steps = match &part.fate {
            PartOutcome::Steps(steps) => steps.as_slice(),
            _ => &[],
        };
        let steps = steps.iter().map(|step| {
            number += 1;
            (number, step_title(step))
        });
        let steps = steps.collect();
        explain_part(part, steps, read)
    });
    ExplainedBuild {
        name: recipe.name.clone(),
        whole: recipe.is_supported(),
        from: recipe.base.as_ref().map(BaseImage::to_string),
        packages: recipe.packages.clone(),
        parts: parts.collect(),
        needs: recipe.needs.iter().cloned().collect(),
        absent: recipe.absent.iter().cloned().collect(),
    }
}

fn explain_part(
    part: &TemplatePart,
    steps: Vec<(usize, String)>,
    read: &LoadedTemplate,
) -> ExplainedPart {
    let file = read
        .sources
        .get(part.span)
        .map_or("", |file| file.name.as_str());
    ExplainedPart {
        kind: part.kind.clone(),
        label: part.label.clone(),
        place: format!("{file}:{}", read.sources.line(part.span)),
        fate: match part.fate {
            PartOutcome::Steps(_) => "steps",
            PartOutcome::Nothing => "nothing",
            PartOutcome::Refused => "refused",
        },
        cached: !steps.is_empty(),
        steps,
        notes: part.notes.clone(),
    }
}

/// A step's shortened title, with its notable settings.
fn step_title(step: &BakeStep) -> String {
    let mut title: String = step.title().chars().take(70).collect();
    if let StepAction::Run(run) = &step.action {
        let lines = run.command.trim().lines().count();
        if lines > 1 && step.name.is_none() {
            let _ = write!(title, " (and {} more lines)", lines - 1);
        }
        if !run.secrets.is_empty() {
            let names: Vec<&str> = run
                .secrets
                .iter()
                .map(|secret| secret.name.as_str())
                .collect();
            let _ = write!(title, ", with the secret {}", names.join(", "));
        }
    }
    title
}

impl ExplainedTemplate {
    /// Formats the explanation for users.
    pub fn text(&self) -> String {
        let mut text = String::new();
        for build in &self.builds {
            let word = if build.whole {
                ""
            } else {
                "  (only partly supported)"
            };
            let _ = writeln!(text, "{}{word}", build.name);
            let from = build.from.as_deref().unwrap_or("an unavailable base");
            let _ = writeln!(text, "  starts from {from}");
            if !build.packages.is_empty() {
                let _ = writeln!(text, "  built with {}", build.packages.join(", "));
            }
            for part in &build.parts {
                let head = match part.kind.as_str() {
                    "provisioner" => part.label.clone(),
                    kind => format!("{kind} {}", part.label),
                };
                let fate = match part.fate {
                    "refused" => "  is not supported",
                    "nothing" if part.kind != "source" => "  has nothing to do",
                    _ => "",
                };
                let _ = writeln!(text, "  {head}  {}{fate}", part.place);
                for (number, title) in &part.steps {
                    let _ = writeln!(text, "    step {number}: {title}");
                }
                for note in &part.notes {
                    let _ = writeln!(text, "    note: {note}");
                }
            }
            if !build.needs.is_empty() {
                let _ = writeln!(text, "  needs a value for {}", build.needs.join(", "));
            }
            for file in &build.absent {
                let _ = writeln!(text, "  needs a download URL for {file} (`downloads`)");
            }
            text.push('\n');
        }
        text
    }
}

/// What a template declares, laid out as `packer inspect` does it.
pub fn inspect_template(read: &LoadedTemplate) -> String {
    let mut text = String::from("> input-variables:\n\n");
    let mut variables: Vec<&str> = read
        .template
        .variables
        .iter()
        .map(|one| one.name.as_str())
        .collect();
    variables.sort_unstable();
    for name in variables {
        let value = read
            .values
            .variable(name)
            .map_or_else(String::new, display_value);
        let _ = writeln!(text, "var.{name}: {}", json!(value));
    }
    text.push_str("\n> local-variables:\n\n");
    let mut locals: Vec<&str> = read
        .template
        .locals
        .iter()
        .map(|one| one.name.as_str())
        .collect();
    locals.sort_unstable();
    for name in locals {
        let value = read
            .values
            .local(name)
            .map_or_else(String::new, display_value);
        let _ = writeln!(text, "local.{name}: {}", json!(value));
    }
    text.push_str("\n> builds:\n");
    let block_name = |block: &HclBlock| {
        let label = block.labels.first().map_or("", |(label, _)| label.as_str());
        match block
            .body
            .attribute("name")
            .and_then(|name| name.value.literal())
        {
            Some(name) => format!("{label}.{name}"),
            None => label.to_owned(),
        }
    };
    for (place, build) in read.template.builds.iter().enumerate() {
        let name = build
            .name
            .clone()
            .unwrap_or_else(|| format!("<unnamed build {place}>"));
        let _ = writeln!(text, "\n  > {name}:\n\n    sources:\n");
        for source in &build.sources {
            let _ = writeln!(text, "      {}", source.reference);
        }
        text.push_str("\n    provisioners:\n\n");
        if build.provisioners.is_empty() {
            text.push_str("      <no provisioner>\n");
        }
        for provisioner in &build.provisioners {
            let _ = writeln!(text, "      {}", block_name(provisioner));
        }
        text.push_str("\n    post-processors:\n\n");
        if build.processors.is_empty() {
            text.push_str("      <no post-processor>\n");
        }
        for (row, processors) in build.processors.iter().enumerate() {
            let _ = writeln!(text, "      {row}:");
            for processor in processors {
                let _ = writeln!(text, "        {}", block_name(processor));
            }
        }
    }
    text
}

fn display_value(value: &HclValue) -> String {
    match value {
        HclValue::Later(later) => match later.first_dependency() {
            DeferredReference::Secret(_) => "<sensitive>".to_owned(),
            _ => "<unknown>".to_owned(),
        },
        known => known.to_string(),
    }
}

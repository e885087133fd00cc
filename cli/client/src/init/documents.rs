//! Prints a recipe as a pipeline, and as the resources that it needs on the farm.

use std::net::SocketAddr;

use oast_model::pipeline::PIPELINE_PATH;

use super::editor::PIPELINE_SCHEMA;
use super::recipe::{
    AppRecipe, DebianRelease, RecipeBase, RecipeService, RecipeStage, RecipeStep, yaml_list,
    yaml_scalar,
};

/// The stage in which services run that do not run in the image itself.
const CONTAINER: &str = "service";
/// The length of the longest name.
const MAX_NAME: usize = 63;

/// What the files say that does not come from the application.
pub(super) struct InitTarget<'a> {
    pub(super) name: &'a str,
    pub(super) team: &'a str,
    /// The project's directory in its Git repository, with a final slash. It is empty at the top.
    pub(super) prefix: &'a str,
    pub(super) has_master_branch: bool,
    pub(super) release: DebianRelease,
    pub(super) listen: SocketAddr,
    /// Takes the place of `listen`.
    pub(super) domain: Option<&'a str>,
    /// The Azure region to which the image is published.
    pub(super) region: Option<&'a str>,
}

impl InitTarget<'_> {
    pub(super) fn fleet(&self) -> String {
        let ending = self.domain.or(self.region).map_or("-staging", |_| "-prod");
        let start: String = self.name.chars().take(MAX_NAME - ending.len()).collect();
        format!("{}{ending}", start.trim_end_matches('-'))
    }
}

/// The lines of a pipeline before `bake`.
pub(super) fn pipeline_header(target: &InitTarget<'_>) -> String {
    let (name, team) = (yaml_scalar(target.name), yaml_scalar(target.team));
    let branches = match target.has_master_branch {
        true => "main, master",
        false => "main",
    };
    format!(
        "# yaml-language-server: $schema=./{PIPELINE_SCHEMA}\napiVersion: oast/v1\nname: {name}\n\
         team: {team}\n\ntriggers:\n  - git: {{ branches: [{branches}] }}\n\n"
    )
}

pub(super) fn pipeline_yaml(target: &InitTarget<'_>, recipe: &AppRecipe) -> String {
    let (head, bake, app) = (
        pipeline_header(target),
        bake_section(target, recipe),
        app_section(recipe),
    );
    let (name, fleet) = (yaml_scalar(target.name), target.fleet());
    let regions = target.region.map(|region| format!(", regions: [{region}]"));
    let regions = regions.unwrap_or_default();
    format!(
        "{head}bake:
{bake}
app:
{app}
test:
  - static: {{}}

# Versions beyond the newest 10 are deleted, unless they are in use.
publish: {{ image: {name}, channel: candidate{regions}, keep: 10 }}

rollout:
  - fleet: {fleet}
"
    )
}

pub(super) fn indent_lines(lines: &[String]) -> String {
    let lines = lines.iter().flat_map(|text| text.lines());
    lines.flat_map(|line| ["  ", line, "\n"]).collect()
}

pub(super) fn stage_keys(target: &InitTarget<'_>, stage: &RecipeStage) -> Vec<String> {
    let prefix = target.prefix;
    let mut lines = vec![match &stage.from {
        RecipeBase::Debian => format!("from: {}", target.release.name()),
        RecipeBase::Registry(image) => format!("from: {{ registry: {} }}", yaml_scalar(image)),
        RecipeBase::Stage(name) => format!("from: {{ stage: {name} }}"),
        RecipeBase::Dockerfile(path) => {
            format!("dockerfile: {}", yaml_scalar(&format!("{prefix}{path}")))
        }
    }];
    if !stage.packages.is_empty() {
        lines.push(format!("packages: {}", yaml_list(&stage.packages)));
    }
    if !stage.steps.is_empty() {
        let item = |step: &RecipeStep| format!("- {}", step.yaml(prefix).replace('\n', "\n  "));
        let steps: Vec<String> = stage.steps.iter().map(item).collect();
        lines.push(format!("steps:\n{}", indent_lines(&steps)));
    }
    lines
}

fn is_container(recipe: &AppRecipe) -> bool {
    !matches!(recipe.runtime.from, RecipeBase::Debian)
}

fn bake_section(target: &InitTarget<'_>, recipe: &AppRecipe) -> String {
    let (mut stages, mut runtime) = (recipe.stages.clone(), recipe.runtime.clone());
    let mut image = RecipeStage::with_tools(None, &[]);
    if is_container(recipe) {
        if matches!(runtime.from, RecipeBase::Registry(_)) {
            runtime.step("workdir: /app");
            runtime.step("user: app");
        }
        stages.push((CONTAINER, runtime));
    } else {
        // As a step, the runtime leaves the base layers to be shared with other applications.
        runtime.packages.retain(|name| name != "ca-certificates");
        if !runtime.packages.is_empty() {
            image.step(format!("packages: {}", yaml_list(&runtime.packages)));
        }
        image.steps.extend(runtime.steps);
    }
    let stages = stages.iter();
    let stages: Vec<String> = stages
        .map(|(name, stage)| format!("{name}:\n{}", indent_lines(&stage_keys(target, stage))))
        .collect();
    let mut lines = Vec::new();
    if !stages.is_empty() {
        lines.push(format!("stages:\n{}", indent_lines(&stages)));
    }
    lines.extend(stage_keys(target, &image));
    indent_lines(&lines)
}

fn app_section(recipe: &AppRecipe) -> String {
    let (mut lines, mut stage) = (Vec::new(), String::new());
    if is_container(recipe) {
        stage = format!("stage: {CONTAINER}, ");
    } else {
        lines.push("workdir: /app".to_owned());
        lines.extend(recipe.user.map(|user| format!("user: {user}")));
    }
    let command =
        |name: &str, text: &str| format!("  {name}: {{ {stage}command: {} }}", yaml_scalar(text));
    lines.push("services:".to_owned());
    lines.extend(recipe.services.iter().map(|(name, service)| match service {
        RecipeService::Command(text) => command(name, text),
        RecipeService::Unit(unit) => format!("  {name}: {{ unit: {unit} }}"),
        RecipeService::Entrypoint => format!("  {name}: {{ stage: {CONTAINER} }}"),
    }));
    if let Some(migrate) = &recipe.migrate {
        lines.extend(["commands:".to_owned(), command("migrate", migrate)]);
    }
    indent_lines(&lines)
}

/// A repository that the farm hosts.
pub(super) fn repository_yaml(target: &InitTarget<'_>) -> String {
    let (name, team) = (yaml_scalar(target.name), yaml_scalar(target.team));
    let url = yaml_scalar(&format!("farm:{}", target.name));
    let path = match target.prefix {
        "" => String::new(),
        prefix => format!(
            ", path: {}",
            yaml_scalar(&format!("{prefix}{PIPELINE_PATH}"))
        ),
    };
    format!(
        "apiVersion: oast/v1\nkind: Repository\nname: {name}\nspec: {{ team: {team}, url: {url}{path} }}\n"
    )
}

/// A fleet's port and its check.
pub(super) fn serving_keys(recipe: &AppRecipe) -> Vec<String> {
    let mut keys = Vec::new();
    if let Some(port) = recipe.port {
        keys.push(format!("serve: {{ port: {port} }}"));
        if recipe.no_http_check.is_none() {
            // Azure's default host is the VM's name, which even a broken service may answer with 400.
            let host = yaml_scalar(recipe.health_host.as_deref().unwrap_or("localhost"));
            keys.push(format!(
                "health:\n  http: {{ port: {port}, path: /, host: {host}, status: \"<500\" }}\n  timeout: 5s"
            ));
        }
    }
    keys
}

/// A fleet's variables. Without a database, its URL is a comment.
pub(super) fn settings_keys(recipe: &AppRecipe, has_database: bool) -> Vec<String> {
    let comment = |is_used: bool| if is_used { "" } else { "# " };
    let start = comment(has_database || !recipe.env.is_empty());
    let mut keys = vec![format!("{start}settings:\n{start}  env:")];
    let variables = recipe.env.iter();
    keys.extend(variables.map(|(name, value)| format!("    {name}: {}", yaml_scalar(value))));
    keys.push(format!(
        "{}    DATABASE_URL: {{ secret: db }}",
        comment(has_database)
    ));
    keys
}

/// That repository, and a fleet on the local cloud.
pub(super) fn farm_yaml(target: &InitTarget<'_>, recipe: &AppRecipe) -> String {
    let (name, team, fleet) = (
        yaml_scalar(target.name),
        yaml_scalar(target.team),
        target.fleet(),
    );
    let mut keys = Vec::from_iter(recipe.port.map(|_| match target.domain {
        Some(domain) => format!("domains: [{}]", yaml_scalar(domain)),
        None => format!("listen: {}", yaml_scalar(&target.listen.to_string())),
    }));
    keys.extend(serving_keys(recipe));
    keys.push(format!("channel: {{ image: {name}, channel: candidate }}"));
    keys.push(
        "rollout:\n  strategy: { maxUnavailable: 0, maxSurge: 1, soak: 2s, healthyDeadline: 2m }"
            .to_owned(),
    );
    keys.extend(settings_keys(recipe, false));
    keys.push("# local: { connect: { 5432: \"127.0.0.1:5432\" } }".to_owned());
    if recipe.migrate.is_some() {
        keys.push("# hooks: { before: [migrate] }".to_owned());
    }
    format!(
        "{}---
# The commented lines connect a database on the local cloud's host.
apiVersion: oast/v1
kind: Fleet
name: {fleet}
spec:
  team: {team}
  provider: local
  sets: [{{ name: a, count: 1 }}]
{}",
        repository_yaml(target),
        indent_lines(&keys)
    )
}

//! `bake.stages`: root file systems that a bake builds beside its image, and copies results from.
//!
//! A stage has no kernel, disk or version. `layout.rs` numbers the steps of all stages.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::*;
use crate::document::{TextSpan, YamlValue, suggest};
use crate::format::*;

/// The maximum number of stages in a pipeline file.
const STAGES_MAX: usize = 64;

/// The name of a stage. Names that the source task generates need not follow the rules of a file.
pub type StageName = String;

/// The format of a key that names a stage.
pub(crate) const STAGE_NAME: FixedText<StageName> =
    FixedText(|reader, node| reader.name(node, "a stage name").map(str::to_owned));

/// A root file system without kernel or disk, in which results are built.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "a stage",
    schema = "Stage",
    check = check_base_packages(from, packages),
    check = check_stage_base(from),
    check = check_dockerfile_stage,
    check = check_stage_layers(from, steps),
    hint("base image", "use `from` instead"),
    hint("run copy workdir user", "this is a step: move it to `steps`, as in `- run: ...`"),
    hint("needs dependsOn", "remove it: `from` and `copy` determine the order of stages"),
    hint("arch mirror sources engine disk", "move it to `bake`, next to `stages`"),
)]
pub struct BuildStage {
    /// The stage's key in `stages`.
    #[key(skip)]
    #[since(Feature::BuildStages)]
    pub name: StageName,
    /// Base of the stage: a distribution release without kernel and init, `scratch`, another stage,
    /// an image or a file. Required without `dockerfile`.
    #[key(BaseFormat, required_if = !map.has("dockerfile"), default = BaseImage::Template)]
    #[since(Feature::BuildStages, unless = is_never_default)]
    pub from: BaseImage,
    /// Additional packages in a distribution base, as `name` or `name=version`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[key(PACKAGE_LIST)]
    #[since(Feature::BuildStages)]
    pub packages: Vec<String>,
    /// Environment variables for the stage's steps, and for stages that start from it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[key(ENVIRONMENT)]
    #[since(Feature::BuildStages)]
    pub env: BTreeMap<String, String>,
    /// Steps to apply to the base, in order. Each is cached as a layer.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[key(ListOf(BakeStep::FORMAT).at_most(STEPS_MAX, "a stage can have at most $MAX steps"))]
    #[since(Feature::BuildStages)]
    pub steps: Vec<BakeStep>,
    /// Dockerfile that builds the stage, as a path or a map of options. The stage's own `env` and
    /// `steps` apply after it.
    ///
    /// The source task expands the file and clears this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(read = read_dockerfile, print = print_dockerfile)]
    #[since(Feature::Dockerfiles)]
    pub dockerfile: Option<Box<DockerfileBuild>>,
}

const fn is_never_default(_: &BaseImage) -> bool {
    false
}

impl BuildStage {
    /// A stage without packages, variables or steps.
    pub fn new(name: impl Into<StageName>, from: BaseImage) -> BuildStage {
        BuildStage {
            name: name.into(),
            from,
            packages: Vec::new(),
            env: BTreeMap::new(),
            steps: Vec::new(),
            dockerfile: None,
        }
    }

    /// The stages that this one starts from or reads.
    pub fn needs(&self) -> BTreeSet<&StageName> {
        let read = self.steps.iter().flat_map(|step| step.action.stages());
        let bases = self.dockerfile_bases().chain([&self.from]);
        bases.filter_map(BaseImage::stage).chain(read).collect()
    }

    /// The replacements for the images of a Dockerfile that is not yet expanded.
    pub fn dockerfile_bases(&self) -> impl Iterator<Item = &BaseImage> {
        self.dockerfile
            .iter()
            .flat_map(|build| build.bases.values())
    }
}

/// Marks a [`BakeSpec`] as one stage of a larger bake. Workers derive such a recipe for each stage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, UsesFeatures)]
pub struct StageScope {
    /// The stage.
    #[since(Feature::BuildStages)]
    pub name: StageName,
    /// The number of its base among the steps of the whole bake.
    #[since(Feature::BuildStages)]
    pub first_number: u16,
    /// The working directory that it inherits from its base.
    #[since(Feature::BuildStages)]
    pub workdir: Option<String>,
    /// The user that it inherits from its base.
    #[since(Feature::BuildStages)]
    pub user: Option<String>,
}

/// Moves each stage behind those that it needs, and otherwise keeps their order. Unknown names are
/// ignored.
///
/// # Errors
/// The stages of a cycle, each needing the next and the last needing the first.
pub fn sort_stages(stages: &mut Vec<BuildStage>) -> Result<(), Vec<StageName>> {
    let position = |name: &StageName| stages.iter().position(|stage| stage.name == *name);
    let needs_of = |stage: &BuildStage| -> Vec<usize> {
        stage.needs().into_iter().filter_map(position).collect()
    };
    let needs: Vec<Vec<usize>> = stages.iter().map(needs_of).collect();
    let mut ranks: Vec<Option<usize>> = vec![None; stages.len()];
    for rank in 0..stages.len() {
        let unmet = |at: usize| needs[at].iter().copied().find(|on| ranks[*on].is_none());
        let open: Vec<usize> = (0..ranks.len()).filter(|at| ranks[*at].is_none()).collect();
        let Some(ready) = open.iter().copied().find(|at| unmet(*at).is_none()) else {
            // Each open stage needs another open one, so following them must return to one.
            let mut path = vec![open[0]];
            while let Some(next) = unmet(path[path.len() - 1]) {
                if let Some(start) = path.iter().position(|seen| *seen == next) {
                    path.drain(..start);
                    break;
                }
                path.push(next);
            }
            return Err(path.iter().map(|at| stages[*at].name.clone()).collect());
        };
        ranks[ready] = Some(rank);
    }
    let mut ranked: Vec<_> = ranks.into_iter().zip(std::mem::take(stages)).collect();
    ranked.sort_by_key(|(rank, _)| *rank);
    stages.extend(ranked.into_iter().map(|(_, stage)| stage));
    Ok(())
}

/// The stages in a file: a map by name.
pub(super) struct StagesFormat;

impl ValueFormat<Vec<BuildStage>> for StagesFormat {
    fn read(&self, reader: &mut DocumentReader, node: &YamlNode) -> Option<Vec<BuildStage>> {
        let mut stages = Vec::new();
        reader.table(node, "`stages`", |reader, key, value| {
            if let Err(error) = crate::names::check(&key.text) {
                let message = format!(
                    "`{}` is not a valid stage name: {error}",
                    shorten_for_message(&key.text)
                );
                reader.error(DiagnosticCode::Name, key.place, message);
            }
            let mut stage = BuildStage::FORMAT.read(reader, value)?;
            stage.name.clone_from(&key.text);
            stages.push(stage);
            Some(())
        })?;
        if stages.len() > STAGES_MAX {
            let message = format!("a bake can have at most {STAGES_MAX} stages");
            reader.error(DiagnosticCode::OutOfRange, node.place, message);
            return None;
        }
        if let Err(cycle) = sort_stages(&mut stages) {
            report_cycle(reader, node, &cycle);
            return None;
        }
        Some(stages)
    }

    fn print(&self, stages: &Vec<BuildStage>) -> JsonValue {
        let mut printed = serde_json::Map::new();
        for stage in stages {
            printed.insert(stage.name.clone(), BuildStage::FORMAT.print(stage));
        }
        printed.into()
    }

    fn schema(&self, definitions: &mut SchemaDefinitions) -> JsonValue {
        let mut schema = of_type("object");
        schema["additionalProperties"] = BuildStage::FORMAT.schema(definitions);
        schema["maxProperties"] = STAGES_MAX.into();
        schema
    }

    fn visit(&self, stages: &mut Vec<BuildStage>, path: &str, visitor: &mut TextVisitor<'_>) {
        for stage in stages {
            let path = child_path(path, &stage.name);
            BuildStage::FORMAT.visit(stage, &path, visitor);
        }
    }
}

/// The place at which a part of a file names a stage.
fn place_of_use(node: &YamlNode, name: &str) -> Option<TextSpan> {
    match &node.value {
        YamlValue::Map(entries) => entries.iter().find_map(|(key, value)| {
            let is_use = key.text == "stage" && value.scalar() == Some(name);
            is_use
                .then_some(value.place)
                .or_else(|| place_of_use(value, name))
        }),
        YamlValue::List(items) => items.iter().find_map(|item| place_of_use(item, name)),
        YamlValue::Scalar { .. } | YamlValue::Binary(_) => None,
    }
}

fn report_cycle(reader: &mut DocumentReader, stages: &YamlNode, cycle: &[StageName]) {
    let (first, second) = (&cycle[0], &cycle[1 % cycle.len()]);
    let place = stages
        .get(first)
        .and_then(|stage| place_of_use(stage, second));
    let (message, hint) = match cycle {
        [_] => (
            format!("stage `{first}` depends on itself"),
            "use another stage; a step can already access the files in its own stage",
        ),
        _ => (
            format!("the stages form a cycle: {} -> {first}", cycle.join(" -> ")),
            "move their shared steps into a stage that depends on none of them",
        ),
    };
    let place = place.unwrap_or(stages.place);
    reader.error_hint(DiagnosticCode::Contradiction, place, message, hint);
}

/// Reports that a name is not one of the bake's stages.
pub(crate) fn report_unknown_stage(
    reader: &mut DocumentReader,
    place: TextSpan,
    name: &str,
    stages: &[BuildStage],
) {
    let names: Vec<&str> = stages.iter().map(|stage| stage.name.as_str()).collect();
    let hint = match suggest::nearest_match(name, names.iter().copied()) {
        Some(meant) => format!("did you mean `{meant}`?"),
        None if names.is_empty() => "define it in `bake.stages`".to_owned(),
        None => format!("`bake.stages` defines {}", names.join(", ")),
    };
    let message = format!("there is no stage `{}`", shorten_for_message(name));
    reader.error_hint(DiagnosticCode::UnknownValue, place, message, hint);
}

/// Checks the names of stages that the stages and the image's steps use.
pub(super) fn check_stage_names(
    reader: &mut DocumentReader,
    node: &YamlNode,
    stages: &[BuildStage],
    steps: &[BakeStep],
) {
    let own = steps.iter().flat_map(|step| step.action.stages());
    let users = stages.iter().map(|stage| {
        let user = node.get("stages").and_then(|all| all.get(&stage.name));
        (user, stage.needs())
    });
    for (user, names) in users.chain([(node.get("steps"), own.collect())]) {
        for name in names {
            if stages.iter().all(|stage| stage.name != *name) {
                let place = user.and_then(|user| place_of_use(user, name));
                report_unknown_stage(reader, place.unwrap_or(node.place), name, stages);
            }
        }
    }
    let all = stages.iter().map(|stage| stage.steps.len());
    if !stages.is_empty() && all.sum::<usize>() + steps.len() > STEPS_MAX {
        let message =
            format!("a bake can have at most {STEPS_MAX} steps, including those of its stages");
        reader.error(DiagnosticCode::OutOfRange, node.place, message);
    }
}

/// Rejects the bases that only a stage can have.
pub(super) fn check_image_base(reader: &mut DocumentReader, node: &YamlNode, from: &BaseImage) {
    if matches!(from, BaseImage::Stage(_) | BaseImage::Scratch) {
        let message = format!("an image cannot start from {from}, which has no kernel or init");
        let hint = "use `from: debian-13`, and copy the results with `copy: { stage: NAME, from: PATH, to: PATH }`";
        let place = node.place_of("from");
        reader.error_hint(DiagnosticCode::Contradiction, place, message, hint);
    }
}

/// Rejects the bases that need a VM or a cloud.
fn check_stage_base(reader: &mut DocumentReader, node: &YamlNode, from: &BaseImage) {
    let Some(key) = from.machine_key() else {
        return;
    };
    let message = format!("a stage cannot start from `{key}`");
    let hint =
        "bake that base in a separate pipeline, and use `from: { image: NAME, channel: CHANNEL }`";
    let place = node.place_of("from");
    reader.error_hint(DiagnosticCode::Contradiction, place, message, hint);
}

/// Rejects the keys that describe a base, which a Dockerfile names itself.
fn check_dockerfile_stage(reader: &mut DocumentReader, node: &YamlNode, stage: &BuildStage) {
    for key in ["from", "packages"] {
        if stage.dockerfile.is_some() && node.get(key).is_some() {
            let message = format!("`{key}` conflicts with `dockerfile`, which sets its own base");
            let hint = "remove it; to override a `FROM` image, use `dockerfile: { bases: { \
                IMAGE: BASE } }`";
            reader.error_hint(
                DiagnosticCode::Contradiction,
                node.place_of(key),
                message,
                hint,
            );
        }
    }
}

fn check_stage_layers(
    reader: &mut DocumentReader,
    node: &YamlNode,
    from: &BaseImage,
    steps: &[BakeStep],
) {
    if let Some(why) = too_many_layers(from.fewest_layers(), steps) {
        let hint = "combine related commands into one step";
        let place = node.place_of("steps");
        reader.error_hint(DiagnosticCode::OutOfRange, place, why, hint);
    }
}

#[cfg(test)]
mod tests;

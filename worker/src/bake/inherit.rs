//! The settings with which a stage starts: the variables, directory and user of its base.

use std::collections::BTreeMap;

use oast_model::container::ContainerConfig;
use oast_model::pipeline::{BakeSpec, BaseImage, StageName, StepEnvironment};

use crate::runner::AttemptError;

/// The prefix of the names under which a layer's record has its image's configuration.
const PREFIX: &str = "config.";
/// A larger configuration is left out of the record, whose size is limited.
const RECORDED_BYTES_MAX: usize = 24 << 10;

/// The configuration of a base that is not a stage.
pub(crate) type BaseConfigs<'a> = dyn Fn(&BaseImage) -> ContainerConfig + Sync + 'a;

/// Turns the instructions of Dockerfiles into ordinary steps, and returns each stage's final
/// configuration.
pub(crate) fn lower_dockerfiles(
    bake: &mut BakeSpec,
    base_config: &BaseConfigs<'_>,
) -> Result<BTreeMap<StageName, ContainerConfig>, AttemptError> {
    oast_dockerfile::lower(bake, &|base: &BaseImage| base_config(base))
        .map_err(|err| AttemptError::failed(err.to_string()))
}

/// The recipe of one stage of a lowered bake.
pub(crate) fn stage_recipe(
    bake: &BakeSpec,
    name: &str,
    configs: &BTreeMap<StageName, ContainerConfig>,
    base_config: &BaseConfigs<'_>,
) -> Option<BakeSpec> {
    let config = match &bake.stage(name)?.from {
        BaseImage::Stage(parent) => configs.get(parent)?.clone(),
        base => base_config(base),
    };
    let inherited = StepEnvironment {
        env: config.env,
        workdir: config.workdir.unwrap_or_else(|| "/".to_owned()),
        user: config.user,
    };
    bake.of_stage(name, inherited)
}

/// The recipe that has the step with a number, and the step's index in it. `root` is the
/// configuration of the lowest base below that step; no other is needed.
pub(crate) fn recipe_at(
    bake: &BakeSpec,
    number: usize,
    root: &ContainerConfig,
) -> Result<(BakeSpec, usize), AttemptError> {
    let unknown = || AttemptError::failed("the bake has no such step");
    let chain = bake.chain_at(number).ok_or_else(unknown)?;
    let index = number.checked_sub(chain.first + 1).ok_or_else(unknown)?;
    let Some(name) = chain.stage else {
        return Ok((bake.clone(), index));
    };
    let root_base = bake.root_base(chain.from);
    let base_config = |base: &BaseImage| match base {
        BaseImage::Registry(_) if base == root_base => root.clone(),
        _ => ContainerConfig::default(),
    };
    let mut lowered = bake.clone();
    for stage in &mut lowered.stages {
        // Their instructions may need variables of other bases.
        if bake.root_base(&stage.from) != root_base {
            stage.steps.clear();
        }
    }
    let configs = lower_dockerfiles(&mut lowered, &base_config)?;
    let recipe = stage_recipe(&lowered, name, &configs, &base_config);
    Ok((recipe.ok_or_else(unknown)?, index))
}

/// What steps inherit of a configuration, as parts of its base layer's record. A debug shell reads
/// them, because it has no login for the registry.
pub(crate) fn to_parts(config: &ContainerConfig) -> BTreeMap<String, String> {
    let mut parts = BTreeMap::new();
    for (name, value) in &config.env {
        parts.insert(format!("{PREFIX}env.{name}"), value.clone());
    }
    let shell = (!config.shell.is_empty()).then(|| serde_json::json!(config.shell).to_string());
    for (name, value) in [
        ("workdir", &config.workdir),
        ("user", &config.user),
        ("shell", &shell),
    ] {
        parts.extend(
            value
                .clone()
                .map(|value| (format!("{PREFIX}{name}"), value)),
        );
    }
    let sizes = parts.iter().map(|(name, value)| name.len() + value.len());
    if sizes.sum::<usize>() > RECORDED_BYTES_MAX {
        parts.clear();
    }
    parts
}

/// The inverse of [`to_parts`].
pub(crate) fn from_parts(parts: &BTreeMap<String, String>) -> ContainerConfig {
    let get = |name: &str| parts.get(&format!("{PREFIX}{name}")).cloned();
    let env = parts.iter().filter_map(|(name, value)| {
        let name = name.strip_prefix(PREFIX)?.strip_prefix("env.")?;
        Some((name.to_owned(), value.clone()))
    });
    let shell = get("shell").and_then(|text| serde_json::from_str(&text).ok());
    ContainerConfig {
        env: env.collect(),
        workdir: get("workdir"),
        user: get("user"),
        shell: shell.unwrap_or_default(),
        ..ContainerConfig::default()
    }
}

#[cfg(test)]
mod tests {
    use oast_model::pipeline::parse_pipeline;

    use super::*;

    fn base() -> ContainerConfig {
        ContainerConfig {
            env: [("PATH", "/opt/bin"), ("MODE", "base")]
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .into(),
            workdir: Some("/home/node".to_owned()),
            user: Some("node".to_owned()),
            shell: vec!["/bin/bash".to_owned(), "-c".to_owned()],
            ..ContainerConfig::default()
        }
    }

    #[test]
    fn a_stage_starts_with_the_settings_of_all_that_is_below_it() {
        let text = "apiVersion: oast/v1\nname: web\nteam: shop\nbake:\n  stages:\n    deps:\n      from: { registry: \"localhost/node:22\" }\n      env: { MODE: deps }\n      steps: [{ run: first }, { workdir: /src }, { env: { CI: \"1\" } }]\n    build: { from: { stage: deps }, steps: [{ run: second }] }\n  from: debian-12\n  env: { IMAGE: only }\npublish: { image: web, channel: stable }\n";
        let mut bake = parse_pipeline("oast.yaml", text)
            .into_result()
            .expect("valid")
            .bake;
        let configs = lower_dockerfiles(&mut bake, &|_| base()).expect("lowered");
        let start = |name: &str| {
            let recipe = stage_recipe(&bake, name, &configs, &|_| base()).expect("a stage");
            let state = StepEnvironment::at(&recipe, 0);
            let env = state.env.iter();
            let env: Vec<String> = env.map(|(name, value)| format!("{name}={value}")).collect();
            (env.join(" "), state.workdir, state.user)
        };
        let node = Some("node".to_owned());
        assert_eq!(
            start("deps"),
            (
                "MODE=deps PATH=/opt/bin".into(),
                "/home/node".into(),
                node.clone()
            )
        );
        assert_eq!(
            start("build"),
            ("CI=1 MODE=deps PATH=/opt/bin".into(), "/src".into(), node)
        );
        let (recipe, index) = recipe_at(&bake, 5, &base()).expect("the step of `build`");
        assert_eq!(recipe.steps[index].title(), "run second");
        assert_eq!(StepEnvironment::at(&recipe, index).env["PATH"], "/opt/bin");
        assert!(recipe_at(&bake, 4, &base()).is_err(), "a base");
    }

    #[test]
    fn a_layer_record_gives_back_what_steps_inherit() {
        let mut parts = to_parts(&base());
        parts.insert("env.OTHER".to_owned(), "of the key".to_owned());
        assert_eq!(from_parts(&parts), base());
    }
}

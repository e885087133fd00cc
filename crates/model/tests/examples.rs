//! What stands in `examples/` must be right: people start from it.

use std::path::Path;

fn example(name: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../../examples")
        .join(name);
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

#[test]
fn the_web_pipeline_example_is_valid() {
    let checked = oast_model::pipeline::parse_pipeline("oast.yaml", &example("web/oast.yaml"));
    assert_eq!(checked.problems, []);
    let pipeline = checked.value.expect("a pipeline without problems");
    let copied = pipeline
        .bake
        .steps
        .iter()
        .filter_map(|step| match &step.action {
            oast_model::pipeline::StepAction::Copy(copy) => Some(copy.from.clone()),
            _ => None,
        });
    for from in copied {
        let path = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("../../examples/web")
            .join(&from);
        assert!(path.exists(), "{from} is copied and must be there");
    }
}

#[test]
fn the_golden_image_example_is_valid() {
    let checked = oast_model::pipeline::parse_pipeline("oast.yaml", &example("golden/oast.yaml"));
    assert_eq!(checked.problems, []);
    let pipeline = checked.value.expect("a pipeline without problems");
    for step in &pipeline.bake.steps {
        for source in step.action.sources() {
            let path = Path::new(env!("CARGO_MANIFEST_DIR"))
                .join("../../examples/golden")
                .join(source);
            assert!(path.exists(), "{source} is needed and must be there");
        }
    }
    let checked =
        oast_model::pipeline::parse_policies("policies.yaml", &example("golden/policies.yaml"));
    assert_eq!(checked.problems, []);
    let policies = checked.value.expect("policies without problems");
    let own = pipeline.bake.steps.len();
    let mut sealed = pipeline;
    oast_model::pipeline::policy::inject_policy_steps(&mut sealed, &policies);
    assert_eq!(sealed.bake.steps.len(), own + 1);
    assert_eq!(
        sealed.bake.steps[own].title(),
        "policy no-root-password: no password for root"
    );
}

#[test]
fn the_workers_example_is_valid() {
    let checked = oast_model::pipeline::parse_pipeline("oast.yaml", &example("workers/oast.yaml"));
    assert_eq!(checked.problems, []);
    let pipeline = checked.value.expect("a pipeline without problems");
    let steps = pipeline.bake.steps.iter();
    for source in steps.flat_map(|step| step.action.sources()) {
        let path = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("../../examples/workers")
            .join(source);
        // A release of the farm is put there by the user.
        assert!(
            path.exists() || source == "oast",
            "{source} is needed and must be there"
        );
    }
    let checked =
        oast_model::resource::parse_resources("fleet.yaml", &example("workers/fleet.yaml"));
    assert_eq!(checked.problems, []);
    assert_eq!(checked.value.map(|resources| resources.len()), Some(1));
}

#[test]
fn the_web_farm_example_is_valid() {
    let checked = oast_model::resource::parse_resources("farm.yaml", &example("web/farm.yaml"));
    assert_eq!(checked.problems, []);
    assert_eq!(checked.value.map(|resources| resources.len()), Some(2));
}

#[test]
fn the_azure_pipeline_example_is_valid() {
    let checked =
        oast_model::pipeline::parse_pipeline("oast.yaml", &example("azure/web/oast.yaml"));
    assert_eq!(checked.problems, []);
    let pipeline = checked.value.expect("a pipeline without problems");
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples/azure/web");
    for step in &pipeline.bake.steps {
        for source in step.action.sources() {
            assert!(folder.join(source).exists(), "{source} is missing");
        }
    }
}

#[test]
fn the_complete_files_in_the_readme_and_the_guides_are_valid() {
    for page in [
        "README.md",
        "docs/guides/pipelines.md",
        "docs/guides/dockerfiles.md",
        "docs/guides/fleets.md",
    ] {
        let text = example(&format!("../{page}"));
        let mut blocks = text
            .split("```yaml\n")
            .filter_map(|rest| rest.split("```").next());
        let file = blocks.find(|block| block.starts_with("apiVersion"));
        let file = file.expect("a complete file");
        let problems = match file.contains("kind: Fleet") {
            true => oast_model::resource::parse_resources("farm.yaml", file).problems,
            false => oast_model::pipeline::parse_pipeline("oast.yaml", file).problems,
        };
        assert_eq!(problems, [], "{page}");
    }
}

#[test]
fn each_application_is_valid_and_has_at_most_70_lines() {
    let linux = ["base", "dockerfile", "dotnet", "go", "java", "node", "php"];
    let limits = linux.map(|name| (name, 70));
    for (name, limit) in limits.into_iter().chain([("dotnet/windows", 50)]) {
        let pipeline = example(&format!("{name}/oast.yaml"));
        let farm = example(&format!("{name}/farm.yaml"));
        let problems = oast_model::pipeline::parse_pipeline("oast.yaml", &pipeline).problems;
        assert_eq!(problems, [], "{name}");
        let problems = oast_model::resource::parse_resources("farm.yaml", &farm).problems;
        assert_eq!(problems, [], "{name}");
        let lines = pipeline.lines().count() + farm.lines().count();
        assert!(lines <= limit, "{name} has {lines} lines");
    }
}

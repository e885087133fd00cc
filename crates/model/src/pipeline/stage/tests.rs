use super::*;
use crate::document::Diagnostic;

/// The keys of `bake` begin at line 5.
fn read(bake: &str) -> Result<Pipeline, Vec<Diagnostic>> {
    let text = format!(
        "apiVersion: oast/v1\nname: web\nteam: shop\nbake:\n{bake}publish: {{ image: web, channel: stable }}\n"
    );
    parse_pipeline("oast.yaml", &text).into_result()
}

fn problem(bake: &str) -> String {
    let problems = read(bake).expect_err("an invalid pipeline");
    assert_eq!(problems.len(), 1, "{problems:?}");
    let only = &problems[0];
    let hint = only.hint.as_deref().unwrap_or_default();
    format!("{}: {}; {hint}", only.place.line, only.message)
}

const THREE: &str = "  stages:
    build:
      from: { stage: deps }
      steps: [{ run: make }]
    deps:
      from: debian-13
      packages: [npm]
      steps: [{ workdir: /src }, { run: npm ci, secrets: [{ name: npm, env: NPM }] }]
    lint:
      from: { image: tools, channel: stable }
      steps: [{ copy: { stage: deps, from: /src, to: /src } }]
  from: debian-13
  steps:
    - run: prepare
    - copy: { stage: build, from: /src/dist, to: /app }
";

#[test]
fn stages_follow_what_they_need_and_all_steps_are_numbered() {
    let bake = read(THREE).unwrap().bake;
    let titles = bake
        .chains()
        .flat_map(|chain| chain.numbers().map(move |number| chain.title(number)));
    let titles: Vec<String> = titles.collect();
    assert_eq!(titles.len(), 10);
    assert_eq!(
        [0, 2, 3, 4, 7, 8].map(|number| titles[number].as_str()),
        [
            "deps: base debian-13",
            "deps: run npm ci",
            "build: base stage deps",
            "build: run make",
            "base debian-13",
            "run prepare",
        ]
    );
    assert_eq!(bake.prerequisites(3), [2]);
    assert_eq!(bake.prerequisites(7), [0_usize; 0]);
    assert_eq!(bake.prerequisites(9), [8, 4]);
    assert_eq!(bake.with_dependents([2].into()), [2, 3, 4, 6, 9].into());
    assert_eq!(Vec::from_iter(bake.used_stages()), ["build", "deps"]);
}

#[test]
fn images_secrets_and_features_of_stages_count_for_the_whole_pipeline() {
    let pipeline = read(THREE).unwrap();
    let images = pipeline.bake.images().into_iter();
    let images: Vec<String> = images.map(|(image, _)| image.to_string()).collect();
    assert_eq!(images, ["tools"]);
    let secrets = pipeline.bake.all_steps();
    assert_eq!(secrets.flat_map(|step| step.action.secrets()).count(), 1);
    assert!(pipeline.features().contains(Feature::BuildStages));
    assert_eq!(pipeline.since(), 4);
}

#[test]
fn a_policy_adds_its_steps_to_the_image_alone() {
    let text = "apiVersion: oast/v1\nkind: Policy\nname: audit\nbefore: [{ run: audit }]\n";
    let policies = parse_policies("policies.yaml", text).into_result().unwrap();
    let mut pipeline = read(THREE).unwrap();
    let stages = pipeline.bake.stages.clone();
    policy::inject_policy_steps(&mut pipeline, &policies);
    assert_eq!(pipeline.bake.stages, stages);
    assert_eq!(pipeline.bake.steps[0].title(), "policy audit: run audit");
}

#[test]
fn a_stage_takes_the_mirror_of_its_distribution_and_the_sources_of_its_release() {
    let bake = read(
        "  stages:
    same: { from: debian-13 }
    older: { from: debian-12 }
    other: { from: ubuntu-24.04 }
    above: { from: { stage: other } }
  from: debian-13
  mirror: { url: \"http://mirror.example.com/debian\" }
  sources: [\"deb http://mirror.example.com/debian trixie main\"]
",
    );
    let bake = bake.unwrap().bake;
    let taken = ["same", "older", "other", "above"].map(|name| {
        let recipe = bake.of_stage(name, StepEnvironment::fresh()).unwrap();
        (recipe.mirror.is_some(), recipe.sources.len())
    });
    assert_eq!(taken, [(true, 1), (true, 0), (false, 0), (false, 0)]);
}

#[test]
fn inputs_reach_the_steps_of_stages() {
    let text = "apiVersion: oast/v1\nname: web\nteam: shop\ninputs: { dir: { default: src } }\nbake:\n  stages: { build: { from: scratch, steps: [{ workdir: \"/${{ inputs.dir }}\" }] } }\n  from: debian-13\npublish: { image: web, channel: stable }\n";
    let pipeline = parse_pipeline("oast.yaml", text).into_result().unwrap();
    let filled = resolve_inputs(&pipeline, &BTreeMap::new()).unwrap();
    assert_eq!(filled.bake.stages[0].steps[0].title(), "workdir /src");
}

#[test]
fn each_mistake_names_its_line_and_the_fix() {
    let image = "  from: debian-13\n";
    for (stages, expected) in [
        (
            "    a: { from: { stage: b } }\n    b:\n      from: scratch\n      steps: [{ copy: { stage: a, from: /x, to: /x } }]\n",
            "6: the stages form a cycle: a -> b -> a; move their shared steps",
        ),
        (
            "    a: { from: { stage: b } }\n    b: { from: { stage: b } }\n",
            "7: stage `b` depends on itself; use another stage",
        ),
        (
            "    build: { from: scratch }\n    test: { from: { stage: biuld } }\n",
            "7: there is no stage `biuld`; did you mean `build`?",
        ),
        (
            "    My_Stage: { from: scratch }\n",
            "6: `My_Stage` is not a valid stage name",
        ),
        (
            "    a:\n      from: { azure: { publisher: Debian, offer: debian-12, sku: 12-gen2 } }\n",
            "7: a stage cannot start from `azure`; bake that base in a separate pipeline",
        ),
    ] {
        let said = problem(&format!("  stages:\n{stages}{image}"));
        assert!(said.starts_with(expected), "{said}");
    }
    let copy = "  steps:\n    - run: make\n    - copy: { stage: build, from: /x, to: /x }\n";
    assert_eq!(
        problem(&format!("{image}{copy}")),
        "8: there is no stage `build`; define it in `bake.stages`"
    );
    let said = problem("  stages: { a: { from: scratch } }\n  from: { stage: a }\n");
    assert!(
        said.starts_with("6: an image cannot start from stage a"),
        "{said}"
    );
}

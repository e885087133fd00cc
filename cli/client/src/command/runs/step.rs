//! Resolves a user's reference to a bake step. One numbering everywhere: each stage's base and
//! steps, then the image's. Without stages, 0 is the base.

use oast_proto::v1;

use crate::fail::CliError;
use crate::output::strip_control_sequences;

/// Resolves a step's number from a number, a title, or a unique part of a title.
pub fn resolve_step_number(run: &v1::Run, step_name: &str) -> Result<usize, CliError> {
    let bake = run.tasks.iter().find(|task| task.kind == "bake");
    let steps = bake.map(|task| task.steps.as_slice()).unwrap_or_default();
    if steps.is_empty() {
        return Err(CliError::failed(format!(
            "run {} has no steps: it did not reach the bake stage",
            run.id
        )));
    }
    let number = step_name.parse::<usize>().ok();
    if let Some(number) = number.filter(|number| *number < steps.len()) {
        return Ok(number);
    }
    if let Some(place) = steps.iter().position(|step| step.title == step_name) {
        return Ok(place);
    }
    let part = step_name.to_lowercase();
    let has = |step: &v1::Step| step.title.to_lowercase().contains(&part);
    let mut like = (0..steps.len()).filter(|place| has(&steps[*place]));
    let message = match (like.next(), like.next()) {
        (Some(place), None) => return Ok(place),
        (Some(_), Some(_)) => format!("more than one step in run {} matches `{step_name}`", run.id),
        (None, _) => format!("run {} has no step `{step_name}`", run.id),
    };
    let all = steps.iter().enumerate();
    let all =
        all.map(|(number, step)| format!("{number} {}", strip_control_sequences(&step.title)));
    let all = all.collect::<Vec<_>>().join(", ");
    Err(CliError::usage(message).hint(format!("its steps are {all}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_is_found_by_its_number_its_title_or_a_part_of_it() {
        let titles = ["base debian-12", "Install tools", "install", "site"];
        let steps = titles.map(|title| v1::Step {
            title: title.into(),
            ..v1::Step::default()
        });
        let run = v1::Run {
            id: "r-7".into(),
            tasks: vec![v1::Task {
                kind: "bake".into(),
                steps: steps.into(),
                ..v1::Task::default()
            }],
            ..v1::Run::default()
        };
        for (wanted, place) in [
            ("0", 0),
            ("3", 3),
            ("install", 2),
            ("TOOLS", 1),
            ("base", 0),
        ] {
            assert_eq!(
                resolve_step_number(&run, wanted).ok(),
                Some(place),
                "{wanted}"
            );
        }
        for (wanted, why) in [
            ("4", "no step `4`"),
            ("inst", "more than one"),
            ("x", "no step `x`"),
        ] {
            let fail = resolve_step_number(&run, wanted)
                .expect_err(wanted)
                .to_string();
            assert!(fail.contains(why), "{fail}");
        }
        let none = resolve_step_number(&v1::Run::default(), "1").expect_err("no bake");
        assert!(none.to_string().contains("no steps"), "{none}");
    }
}

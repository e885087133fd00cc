//! Reads and validates a tree's pipeline file.

use std::collections::BTreeMap;

use oast_artifacts::{ArtifactStore, SourceTree, TreeError};
use oast_model::document::{Diagnostic, DiagnosticCode, DiagnosticSeverity, text};
use oast_model::names::TeamName;
use oast_model::pipeline::{self, Pipeline};
use oast_model::source::tree_path::normal_path;

use crate::runner::AttemptError;

/// Longest pipeline file.
const FILE_MAX: u64 = 1 << 20;

/// Reads the file's text.
pub(super) fn read_pipeline_text(
    store: &ArtifactStore,
    tree: &SourceTree,
    path: &str,
) -> Result<String, AttemptError> {
    let bytes = match store.read_file(tree, path, FILE_MAX) {
        Ok(bytes) => bytes,
        Err(TreeError::NoFile { .. }) => {
            let near = tree
                .entries()
                .iter()
                .map(|entry| entry.path.as_str())
                .find(|entry| entry.ends_with("oast.yaml") || entry.ends_with("oast.yml"));
            let hint = near.map_or_else(
                || "run `oast init` to create one".to_owned(),
                |near| format!("found {near}: to use it, set the repository's `path`"),
            );
            let reason = format!("the commit has no file {path}; {hint}");
            return Err(AttemptError::NoFile { reason });
        }
        Err(err @ TreeError::Store(oast_artifacts::StoreError::TooLarge { .. })) => {
            let text = oast_daemon::telemetry::error_chain(&err).to_string();
            return Err(AttemptError::failed(format!("{path}: {text}")));
        }
        Err(err) => return Err(AttemptError::error(&err)),
    };
    text::decode(bytes).map_err(|why| AttemptError::failed(format!("{path} cannot be read: {why}")))
}

/// Formats one problem as a line that editors can parse.
pub(super) fn format_diagnostic(problem: &Diagnostic) -> String {
    let hint = problem
        .hint
        .as_ref()
        .map(|hint| format!(" (hint: {hint})"))
        .unwrap_or_default();
    format!("{problem}{hint}")
}

/// Checks the text; every error is listed in the failure's details. Also returns the values without
/// effect, worded as errors: the ledger decides whether they fail the run.
pub(super) fn check_pipeline(
    path: &str,
    text: &str,
    (team, former): (&TeamName, &[TeamName]),
    mut warn: impl FnMut(String),
) -> Result<(Pipeline, Vec<String>), AttemptError> {
    let checked = pipeline::parse_pipeline(path, text);
    let errors: Vec<String> = checked
        .problems
        .iter()
        .filter(|problem| problem.severity == DiagnosticSeverity::Error)
        .map(format_diagnostic)
        .collect();
    for problem in &checked.problems {
        if problem.severity != DiagnosticSeverity::Error {
            warn(format_diagnostic(problem));
        }
    }
    let Some(mut pipeline) = checked.value else {
        let count = errors.len();
        let noun = if count == 1 { "problem" } else { "problems" };
        return Err(AttemptError::Failed {
            reason: format!("{path} has {count} {noun}"),
            details: errors,
        });
    };
    if former.contains(&pipeline.team) {
        let declared_team = std::mem::replace(&mut pipeline.team, team.clone());
        warn(format!(
            "{path} specifies team {declared_team}, which is now called {team}"
        ));
    }
    if pipeline.team != *team {
        return Err(AttemptError::failed(format!(
            "{path} specifies team {}, but this run belongs to team {team}; use `team: {team}`",
            pipeline.team
        )));
    }
    let problems = checked.problems.into_iter();
    let ineffective = problems
        .filter(|problem| problem.code == DiagnosticCode::NoEffect)
        .map(|mut problem| {
            problem.severity = DiagnosticSeverity::Error;
            format_diagnostic(&problem)
        });
    Ok((pipeline, ineffective.collect()))
}

/// Checks that the paths which steps read are in the tree, so that the run fails now instead of
/// after minutes of baking.
pub(super) fn check_sources_exist(
    pipeline: &Pipeline,
    tree: &SourceTree,
    path: &str,
) -> Result<(), AttemptError> {
    let missing: Vec<String> = pipeline
        .bake
        .numbered_steps()
        .flat_map(|(number, step)| {
            // A path that contains an input is known only after substitution.
            let sources = step.action.sources().into_iter();
            let missing = sources.filter(|source| {
                !source.contains("${{") && tree.under(normal_path(source)).next().is_none()
            });
            missing.map(move |source| {
                format!(
                    "{path}:{}: step {number} needs {source}, which does not exist in this commit",
                    step.line
                )
            })
        })
        .collect();
    match missing.as_slice() {
        [] => Ok(()),
        [one] => Err(AttemptError::failed(one.clone())),
        several => Err(AttemptError::Failed {
            reason: format!("{path} refers to {} items that do not exist", several.len()),
            details: missing,
        }),
    }
}

/// Substitutes the inputs.
pub(super) fn substitute_inputs(
    pipeline: &Pipeline,
    inputs: &BTreeMap<String, String>,
    path: &str,
) -> Result<Pipeline, AttemptError> {
    pipeline::resolve_inputs(pipeline, inputs).map_err(|errors| {
        let details: Vec<String> = errors.iter().map(ToString::to_string).collect();
        match details.as_slice() {
            [one] => AttemptError::failed(format!("{path}: {one}")),
            _ => AttemptError::Failed {
                reason: format!("{path}: {} inputs are invalid", details.len()),
                details,
            },
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "apiVersion: oast/v1\nname: web\nteam: shop\ntriggers:\n  - git: { branches: [main], paths: [\"web/**\"] }\nbake:\n  from: debian-12\n  steps:\n    - copy: { from: web/site, to: /var/www }\npublish: { image: web, channel: candidate }\n";

    fn team(name: &str) -> TeamName {
        TeamName::new(name).unwrap()
    }

    #[test]
    fn every_problem_of_a_file_is_a_line_that_editors_understand() {
        let text = FILE
            .replace("name: web", "nam: web")
            .replace("debian-12", "debian-99");
        let Err(AttemptError::Failed { reason, details }) =
            check_pipeline("oast.yaml", &text, (&team("shop"), &[]), drop)
        else {
            panic!("a broken file was taken");
        };
        assert!(reason.contains("problems"), "{reason}");
        assert!(details.len() >= 2, "{details:?}");
        assert!(
            details.iter().all(|line| line.starts_with("oast.yaml:")),
            "{details:?}"
        );
        assert!(
            details.iter().any(|line| line.contains("error[OAST-P")),
            "{details:?}"
        );
    }

    #[test]
    fn a_pipeline_may_name_its_team_by_a_former_name() {
        let checked = check_pipeline("oast.yaml", FILE, (&team("store"), &[team("shop")]), drop);
        assert_eq!(checked.unwrap().0.team, team("store"));
    }

    #[test]
    fn a_pipeline_of_another_team_is_refused() {
        assert!(matches!(
            check_pipeline("oast.yaml", FILE, (&team("other"), &[]), drop),
            Err(AttemptError::Failed { reason, .. }) if reason.contains("use `team: other`")
        ));
    }
}

//! Warns of paths in a pipeline that a push would not find in the repository.
//!
//! These are not errors: `oast run` can upload another directory than the top, and a file may be
//! created just before a run.

use std::path::Path;

use oast_model::document::reader::shorten_for_message;
use oast_model::document::rules::{glob_base, glob_matches, has_wildcard};
use oast_model::document::{Diagnostic, DiagnosticCode, DiagnosticSeverity};
use oast_model::pipeline::{CopySource, Pipeline, StepAction};

use super::ValidationReport;
use super::dockerfiles::with_default_inputs;
use crate::checkout::CheckoutPlace;

/// A glob is assumed to match if this many directory entries do not settle it.
const ENTRIES_MAX: usize = 50_000;

/// Adds the warnings to the reports of valid pipelines that are in a repository.
pub(super) fn check_sources(reports: &mut [ValidationReport]) {
    for report in reports.iter_mut().filter(|one| one.kind == "pipeline") {
        let file = Path::new(&report.file);
        let directory = file.parent().filter(|_| file.is_file());
        let Some(place) = directory.and_then(CheckoutPlace::of) else {
            continue;
        };
        if let Some(pipeline) = with_default_inputs(report) {
            let problems = missing_paths(report, &pipeline, &place);
            report.problems.extend(problems);
        }
    }
}

fn missing_paths(
    report: &ValidationReport,
    pipeline: &Pipeline,
    place: &CheckoutPlace,
) -> Vec<Diagnostic> {
    let beside = place.top.join(&place.prefix);
    let mut source_paths: Vec<(u32, &str)> = Vec::new();
    let stages = pipeline.bake.stages.iter();
    for build in stages.filter_map(|stage| stage.dockerfile.as_ref()) {
        // A Dockerfile that is nowhere is an error of its own.
        let mut directories = beside.ancestors().take_while(|one| *one != place.top);
        if directories.any(|directory| directory.join(&build.path).is_file()) {
            source_paths.push((build.line, build.path.as_str()));
        }
    }
    for step in pipeline.bake.all_steps() {
        if let StepAction::Copy(copy) = &step.action
            && copy.source == CopySource::Commit
        {
            source_paths.extend(copy.paths().iter().map(|path| (step.line, path.as_str())));
        }
    }
    source_paths.retain(|(_, path)| !selects_something(&place.top, path));
    let warnings = source_paths.into_iter().map(|(line, path)| {
        let short_path = shorten_for_message(path);
        let hint = match selects_something(&beside, path) {
            true => format!(
                "on a push, paths are relative to the repository root; use `{}{short_path}`",
                place.prefix
            ),
            false => "correct the path, which is relative to the repository root".to_owned(),
        };
        let problem = oast_dockerfile::DockerfileError {
            file: report.file.clone(),
            line,
            message: format!("`{short_path}` matches nothing in the repository"),
            hint,
        };
        Diagnostic {
            code: DiagnosticCode::Path,
            ..problem.diagnostic(DiagnosticSeverity::Warning, &report.text)
        }
    });
    warnings.collect()
}

/// Whether a path or a glob of `copy` may select something below a directory.
fn selects_something(top: &Path, path: &str) -> bool {
    if top.join(path).symlink_metadata().is_ok() {
        return true;
    }
    if !has_wildcard(path) {
        return false;
    }
    let base = glob_base(path);
    let glob = path[base.len()..].trim_matches('/');
    let depth = (!glob.contains("**")).then(|| glob.matches('/').count());
    let (mut pending, mut entry_count) = (vec![String::new()], 0);
    while let Some(directory) = pending.pop() {
        let entries = std::fs::read_dir(top.join(base).join(&directory));
        for entry in entries.into_iter().flatten().flatten() {
            let entry_path = format!("{directory}{}", entry.file_name().to_string_lossy());
            if entry.file_name() == ".git" {
                continue;
            }
            entry_count += 1;
            if entry_count > ENTRIES_MAX || glob_matches(glob, &entry_path) {
                return true;
            }
            let may_descend = depth.is_none_or(|depth| entry_path.matches('/').count() < depth);
            if may_descend && entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                pending.push(entry_path + "/");
            }
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn paths_are_read_from_the_top_of_the_repository() {
        let folder = tempfile::tempdir().expect("a folder");
        let top = folder.path();
        for directory in [".git", "vote/src"] {
            fs::create_dir_all(top.join(directory)).expect("mkdir");
        }
        let pipeline = "apiVersion: oast/v1\nname: web\nteam: shop\nbake:\n  from: debian-12\n  \
            stages: { web: { dockerfile: Dockerfile } }\n  steps:\n    \
            - copy: { from: [vote/src, \"**/*.py\", \"v*/src/a.p?\"], to: /a/ }\n    \
            - copy: { from: \"src/*.py\", to: /b }\n    \
            - copy: { from: \"*.nope\", to: /c }\n\
            publish: { image: web, channel: stable }\n";
        for (path, text) in [
            ("vote/oast.yaml", pipeline),
            ("vote/Dockerfile", "FROM a\n"),
            ("vote/src/a.py", ""),
        ] {
            fs::write(top.join(path), text).expect("write");
        }
        let mut reports = [super::super::validate_file(&top.join("vote/oast.yaml"))];
        reports[0].problems.clear();
        check_sources(&mut reports);
        let problems = &reports[0].problems;
        let expected = [
            (6, "use `vote/Dockerfile`"),
            (9, "use `vote/src/*.py`"),
            (10, "correct the path"),
        ];
        assert_eq!(problems.len(), expected.len(), "{problems:?}");
        for (problem, (line, hint)) in problems.iter().zip(expected) {
            assert_eq!(problem.place.line, line);
            let found = problem.hint.as_deref().unwrap_or_default();
            assert!(found.contains(hint), "{found}");
        }
    }
}

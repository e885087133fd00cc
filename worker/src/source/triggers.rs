//! Decides whether a pipeline's triggers want a push or a pull request.

use std::path::Path;

use oast_model::pipeline::{GitTrigger, Pipeline, StartConditions};
use oast_model::source::tree_path::normal_path;

use crate::runner::AttemptError;

/// The marks with which a commit message asks for no run.
const SKIP_MARKS: [&str; 4] = ["[skip ci]", "[ci skip]", "[no ci]", "[skip oast]"];

/// Whether a commit message asks for no run.
pub(super) fn asks_to_skip(message: &str) -> bool {
    let message = message.to_ascii_lowercase();
    SKIP_MARKS.iter().any(|mark| message.contains(mark))
}

/// A push or a pull request, as triggers see it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct GitEvent<'a> {
    /// The pushed branch, or the pull request's target.
    pub branch: &'a str,
    /// The changed files. If they are unknown, every path filter matches, because an extra run is
    /// better than a missed one.
    pub changed: Option<&'a [String]>,
    /// The files and folders that define the pipeline. They match every path filter.
    pub own_files: &'a [&'a str],
    /// The paths of the commit's submodules.
    pub submodules: &'a [&'a str],
    pub asks_to_skip: bool,
    pub is_pull_request: bool,
}

impl GitEvent<'_> {
    /// Whether it changes a file that a trigger wants. Git lists a moved submodule by its own path,
    /// so any file in it may have changed.
    fn has_files_of(&self, git: &GitTrigger) -> bool {
        let Some(changed) = self.changed else {
            return true;
        };
        let is_named = |module: &&str| {
            let folder = format!("{module}/");
            changed.iter().any(|path| path == module)
                && git.paths.iter().any(|glob| glob.starts_with(&folder))
        };
        let is_own = |path: &String| {
            let is_in = |own: &&str| Path::new(path).starts_with(own) && !own.is_empty();
            self.own_files.iter().any(is_in)
        };
        git.matches_files(changed)
            || self.submodules.iter().any(is_named)
            || changed.iter().any(is_own)
    }
}

/// The pipeline file, its Packer template with its variable files, and its Dockerfiles.
pub(super) fn own_files<'a>(pipeline: &'a Pipeline, path: &'a str) -> Vec<&'a str> {
    let templates = pipeline.bake.packer.iter();
    let templates = templates.flat_map(|packer| packer.var_files.iter().chain([&packer.template]));
    let dockerfiles = pipeline
        .bake
        .stages
        .iter()
        .flat_map(|stage| &stage.dockerfile);
    let named = templates.chain(dockerfiles.map(|dockerfile| &dockerfile.path));
    named
        .map(String::as_str)
        .chain([path])
        .map(normal_path)
        .collect()
}

/// Whether the changed files matter for an event on this branch.
pub(super) fn filters_paths(pipeline: &Pipeline, branch: &str) -> bool {
    let starts = StartConditions::of(pipeline);
    let mut triggers = starts.git_triggers();
    triggers.any(|git| git.matches_branch(branch) && git.filters_paths())
}

/// Returns the reason for skipping the run if no trigger wants the event.
pub(super) fn check_triggers(
    pipeline: &Pipeline,
    event: GitEvent<'_>,
    ineffective: &[String],
) -> Result<(), AttemptError> {
    let mut starts = StartConditions::of(pipeline);
    let Some(reason) = skip_reason(&starts, event) else {
        return Ok(());
    };
    if !ineffective.is_empty() {
        starts.ineffective = Some((pipeline.publish.image.clone(), ineffective.to_vec()));
    }
    Err(AttemptError::Skipped {
        reason,
        // Its schedule applies from this commit on, although nothing is baked.
        starts: Some(Box::new(starts)),
    })
}

fn skip_reason(starts: &StartConditions, event: GitEvent<'_>) -> Option<String> {
    let (name, branch) = (&starts.pipeline, event.branch);
    let mut left: Vec<&GitTrigger> = starts.git_triggers().collect();
    // A pipeline that only tags or a schedule start still has its pull requests checked.
    if event.is_pull_request && left.is_empty() {
        return None;
    }
    if starts.triggers.is_empty() {
        return Some(format!(
            "pipeline {name} has no triggers; add `triggers: [{{ git: {{}} }}]` to run it on pushes"
        ));
    }
    left.retain(|git| git.matches_branch(branch));
    if left.is_empty() {
        return Some(format!(
            "no trigger of pipeline {name} matches branch {branch}"
        ));
    }
    left.retain(|git| event.has_files_of(git));
    if left.is_empty() {
        return Some(format!(
            "no trigger of pipeline {name} matches the changed files"
        ));
    }
    // A skipped run passes a required status, so a pull request must not skip itself this way.
    let is_skipped = event.asks_to_skip && !event.is_pull_request;
    (is_skipped && left.iter().all(|git| git.skip_ci))
        .then(|| "the commit message contains a skip directive".to_owned())
}

#[cfg(test)]
mod tests {
    use oast_model::names::TeamName;

    use super::*;
    use crate::source::pipeline;

    fn read(triggers: &str) -> (Pipeline, Vec<String>) {
        let text = format!(
            "apiVersion: oast/v1\nname: web\nteam: shop\ntriggers: [{triggers}]\nbake: {{ from: debian-12 }}\npublish: {{ image: web, channel: candidate }}\n"
        );
        pipeline::check_pipeline(
            "oast.yaml",
            &text,
            (&TeamName::new("shop").unwrap(), &[]),
            drop,
        )
        .unwrap()
    }

    fn runs(triggers: &str, event: GitEvent<'_>) -> bool {
        match check_triggers(&read(triggers).0, event, &[]) {
            Ok(()) => true,
            Err(AttemptError::Skipped { .. }) => false,
            Err(other) => panic!("{other:?}"),
        }
    }

    fn push(branch: &str) -> GitEvent<'_> {
        GitEvent {
            branch,
            ..GitEvent::default()
        }
    }

    #[test]
    fn a_change_of_the_pipelines_own_file_matches_every_path_filter() {
        let triggers = "{ git: { paths: ['src/**'], excludePaths: ['**/*.yaml'] } }";
        let pipeline = read(triggers).0;
        let own_files = own_files(&pipeline, "./web/oast.yaml");
        for (file, expected) in [
            ("web/oast.yaml", true),
            ("web/oast.yaml.txt", false),
            ("oast.yaml", false),
        ] {
            let event = GitEvent {
                changed: Some(&[file.to_owned()]),
                own_files: &own_files,
                ..push("main")
            };
            assert_eq!(runs(triggers, event), expected, "{file}");
        }
    }

    #[test]
    fn triggers_match_only_their_branches_and_paths() {
        let web = "{ git: { branches: [main], paths: [web], excludePaths: ['**/*.md'] } }";
        let all = "{ git: { excludePaths: [docs] } }";
        let inner = "{ git: { paths: ['theme/css/**'] } }";
        for (triggers, branch, files, expected) in [
            (web, "main", "web/index.html", true),
            (web, "dev", "web/index.html", false),
            (web, "main", "docs/a.txt", false),
            (web, "main", "web/README.md docs/a.txt", false),
            (web, "main", "web/README.md web/a.css", true),
            (all, "dev", "docs/a.md docs/b/c.md", false),
            (all, "dev", "docs/a.md main.rs", true),
            (inner, "main", "theme", true),
            (inner, "main", "vendor theme.txt", false),
            ("{ git: {} }", "dev", "", true),
            ("", "main", "main.rs", false),
        ] {
            let changed: Vec<String> = files.split_whitespace().map(str::to_owned).collect();
            let event = GitEvent {
                changed: Some(&changed),
                submodules: &["theme", "vendor"],
                ..push(branch)
            };
            assert_eq!(runs(triggers, event), expected, "{triggers} {files}");
        }
        assert!(runs(web, push("main")), "unknown files match");
    }

    #[test]
    fn a_message_skips_only_a_push_whose_triggers_all_allow_it() {
        assert!(asks_to_skip("Fix a typo\n\n[Skip CI]") && !asks_to_skip("skip ci"));
        let marked = GitEvent {
            asks_to_skip: true,
            ..push("main")
        };
        let allows = "{ git: { skipCi: true } }";
        assert!(!runs(allows, marked) && runs(allows, push("main")));
        assert!(runs("{ git: {} }", marked));
        assert!(runs(
            &format!("{allows}, {{ git: {{ branches: [main] }} }}"),
            marked
        ));
        let pull = GitEvent {
            is_pull_request: true,
            ..marked
        };
        assert!(runs(allows, pull));
    }

    #[test]
    fn a_pull_request_runs_unless_the_git_triggers_exclude_its_target() {
        let pull = GitEvent {
            is_pull_request: true,
            ..push("main")
        };
        assert!(runs("", pull) && runs("{ cron: { cron: '@daily' } }", pull));
        assert!(!runs("{ git: { branches: [release] } }", pull));
    }

    #[test]
    fn a_pattern_that_never_matches_is_reported_with_the_skipped_push() {
        let (pipeline, ineffective) = read("{ git: { branches: [refs/tags/v1] } }");
        assert!(
            matches!(&ineffective[..], [line] if line.starts_with("oast.yaml:4:") && line.contains("error[OAST-P0402]")),
            "{ineffective:?}"
        );
        let Err(AttemptError::Skipped { starts, .. }) =
            check_triggers(&pipeline, push("main"), &ineffective)
        else {
            panic!("the pattern matches");
        };
        let expected = (pipeline.publish.image, ineffective);
        assert_eq!(starts.unwrap().ineffective, Some(expected));
    }
}

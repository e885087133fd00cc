//! Attributes archive errors to the pipeline, the worker's configuration or a passing fault.

use oast_artifacts::{EntryKind, SourceTree};
use oast_daemon::telemetry::error_chain;
use oast_debian::BaseError;
use oast_debian::archive::AptArchiveError;
use oast_debian::fetch::FetchError;
use oast_debian::release::ReleaseError;
use oast_debian::signature::SignatureError;
use oast_debian::solve::SolveError;
use oast_model::document::{YamlValue, yaml};

use super::SandboxBackend;
use crate::bake::archives::{UnavailableBase, redacted_chain};
use crate::runner::AttemptError;

/// Maximum size of a pipeline file.
const FILE_MAX: u64 = 1 << 20;
/// Maximum files to search. A bake knows its recipe, but not the file that defined it.
const FILES_MAX: usize = 200;

impl SandboxBackend<'_> {
    /// Classifies an error of the archives. A pipeline's mirror replaces all of the worker's
    /// archives, so another worker would fail the same way.
    pub(super) fn base_error(&self, err: &BaseError) -> AttemptError {
        let text = redacted_chain(err);
        let has_mirror = self.request.bake.mirror.is_some();
        if has_mirror && is_wrong_archive(err) {
            return AttemptError::failed(format!(
                "bake.mirror: {text}; check its `url`, `components` and `keyring`"
            ));
        }
        match UnavailableBase::explain(err) {
            // The advice is about the worker's mirrors, which this bake does not use.
            Some(problem) if problem.is_transient && has_mirror => AttemptError::unavailable(text),
            Some(problem) if problem.is_transient => AttemptError::unavailable(problem.to_string()),
            Some(problem) => AttemptError::Misconfigured {
                reason: problem.to_string(),
            },
            None if is_recipe_error(err) => AttemptError::failed(text),
            None => AttemptError::errored(text),
        }
    }

    /// The error for base packages that could not be resolved.
    pub(super) fn unresolved_packages_error(&self, err: &BaseError) -> AttemptError {
        let BaseError::Archive(AptArchiveError::Solve(SolveError::Unknown { name, .. })) = err
        else {
            return self.base_error(err);
        };
        match self.place_of(name) {
            Some(place) => AttemptError::failed(format!("{place}: {}", error_chain(err))),
            None => self.base_error(err),
        }
    }

    /// Where the pipeline file names a package: `oast.yaml:6`.
    fn place_of(&self, package: &str) -> Option<String> {
        candidate_pipeline_files(&self.bake.tree)
            .take(FILES_MAX)
            .find_map(|path| {
                let text = self.engine.store.read_file(&self.bake.tree, path, FILE_MAX);
                let text = String::from_utf8(text.ok()?).ok()?;
                let scope = self.request.bake.scope.as_ref();
                let stage = scope.map(|scope| scope.name.as_str());
                let line = line_of(path, &text, (&self.request.image, stage), package)?;
                Some(format!("{path}:{line}"))
            })
    }
}

/// A resolution failure counts, because it is more often a wrong package name than a broken archive.
fn is_recipe_error(err: &BaseError) -> bool {
    matches!(
        err,
        BaseError::Distribution { .. }
            | BaseError::Architecture { .. }
            | BaseError::Kernel { .. }
            | BaseError::Configure(_)
            | BaseError::Archive(AptArchiveError::Solve(_))
    )
}

/// Whether the URL, keyring or components of an archive are wrong, so that no retry can help.
fn is_wrong_archive(err: &BaseError) -> bool {
    match err {
        BaseError::Archive(AptArchiveError::Solve(SolveError::NoEssential)) => true,
        BaseError::Archive(AptArchiveError::Release(release)) => match release {
            ReleaseError::Signature { source } => !matches!(
                source,
                SignatureError::NoGpgv { .. } | SignatureError::Io { .. }
            ),
            ReleaseError::Fetch { source, .. } => matches!(
                source,
                FetchError::Status {
                    status: 401 | 403 | 404 | 410,
                    ..
                }
            ),
            ReleaseError::Expired { .. }
            | ReleaseError::OtherSuite { .. }
            | ReleaseError::NoIndex { .. }
            | ReleaseError::Malformed { .. } => true,
            ReleaseError::Future { .. } | ReleaseError::Store { .. } => false,
        },
        _ => false,
    }
}

/// Candidate pipeline files.
fn candidate_pipeline_files(tree: &SourceTree) -> impl Iterator<Item = &str> {
    let files = tree.entries().iter();
    let files = files.filter(|entry| matches!(entry.kind, EntryKind::File { .. }));
    let paths = files.map(|entry| entry.path.as_str());
    paths.filter(|path| path.ends_with(".yaml") || path.ends_with(".yml"))
}

/// The line on which an image's pipeline lists a package for its base, or for that of a stage.
fn line_of(
    path: &str,
    text: &str,
    (image, stage): (&str, Option<&str>),
    package: &str,
) -> Option<usize> {
    if !text.contains(package) {
        return None;
    }
    let documents = yaml::parse(path, text).documents;
    documents.iter().find_map(|pipeline| {
        let published = pipeline.get("publish")?.get("image")?.scalar()?;
        let mut recipe = pipeline.get("bake")?;
        if let Some(stage) = stage {
            recipe = recipe.get("stages")?.get(stage)?;
        }
        let YamlValue::List(packages) = &recipe.get("packages")?.value else {
            return None;
        };
        let package_node = packages
            .iter()
            .find(|known| known.scalar() == Some(package))?;
        (published == image).then_some(package_node.place.line)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_package_is_found_in_the_file_of_its_image() {
        let text = "name: a\nbake:\n  from: debian-12\n  packages:\n    - curl\n    - no-such\npublish: { image: web, channel: stable }\n";
        assert_eq!(line_of("a.yaml", text, ("web", None), "no-such"), Some(6));
        assert_eq!(line_of("a.yaml", text, ("api", None), "no-such"), None);
        assert_eq!(line_of("a.yaml", text, ("web", None), "such"), None);
        let staged = text.replace(
            "publish",
            "  stages: { build: { packages: [no-such] } }\npublish",
        );
        let build = ("web", Some("build"));
        assert_eq!(line_of("a.yaml", &staged, build, "no-such"), Some(7));
    }
}

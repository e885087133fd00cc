//! The Dockerfiles that a pipeline's stages name, read from the tree and expanded into stages.

use oast_artifacts::{ArtifactStore, EntryKind, SourceTree};
use oast_daemon::telemetry::error_chain;
use oast_dockerfile::{DOCKERFILE_BYTES_MAX, DockerfileError, RepositoryFiles, names_below};
use oast_model::pipeline::BakeSpec;

use super::gap::TreeGap;
use crate::runner::AttemptError;

/// The most links that lead to one file.
const LINKS_MAX: usize = 8;
/// The most errors that a failed run lists.
const ERRORS_SHOWN: usize = 50;

/// The files of a commit.
pub(super) struct CommitDockerfiles<'a> {
    pub store: &'a ArtifactStore,
    pub tree: &'a SourceTree,
    pub gaps: &'a [TreeGap],
}

impl CommitDockerfiles<'_> {
    /// Replaces the stages that have a `dockerfile`, and returns the warnings. Blocks.
    pub(super) fn expand(
        &self,
        bake: &mut BakeSpec,
        pipeline_file: &str,
    ) -> Result<Vec<String>, AttemptError> {
        let expansion = oast_dockerfile::expand(bake, pipeline_file, self);
        for gap in self.gaps {
            if let Some(reader) = expansion.reader_of(&gap.path) {
                let mut gap = gap.clone();
                gap.why
                    .push_str("; if the build does not need it, list it in .dockerignore");
                return Err(gap.attempt_error(reader));
            }
        }
        match expansion.errors.as_slice() {
            [] => {}
            [error] => return Err(AttemptError::failed(error.to_string())),
            errors @ [first, ..] => {
                let first_errors = errors.iter().take(ERRORS_SHOWN);
                return Err(AttemptError::Failed {
                    reason: format!("{} cannot be baked: {} problems", first.file, errors.len()),
                    details: first_errors.map(DockerfileError::to_string).collect(),
                });
            }
        }
        bake.stages = expansion.stages;
        let warnings = expansion.warnings.iter();
        Ok(warnings
            .map(|warning| format!("warning: {warning}"))
            .collect())
    }

    fn link_target(&self, path: &str) -> Option<&str> {
        match &self.tree.get(path)?.kind {
            EntryKind::Symlink { target } => Some(target),
            _ => None,
        }
    }
}

impl RepositoryFiles for CommitDockerfiles<'_> {
    fn read(&self, path: &str) -> Result<Option<Vec<u8>>, String> {
        let mut path = path.to_owned();
        for _ in 0..=LINKS_MAX {
            if let Some(target) = self.link_target(&path) {
                path = resolve_link(&path, target)
                    .ok_or("it is a link that points outside the repository")?;
                continue;
            }
            let Some(EntryKind::File { .. }) = self.tree.get(&path).map(|entry| &entry.kind) else {
                return Ok(None);
            };
            let limit = u64::try_from(DOCKERFILE_BYTES_MAX).unwrap_or(u64::MAX);
            let bytes = self.store.read_file(self.tree, &path, limit);
            return bytes.map(Some).map_err(|err| error_chain(&err).to_string());
        }
        Err("its links form a loop".to_owned())
    }

    fn may_have(&self, path: &str) -> bool {
        let mut parents = path.match_indices('/').map(|(end, _)| &path[..end]);
        self.tree.under(path).next().is_some()
            || parents.any(|parent| self.link_target(parent).is_some())
    }

    fn names_in(&self, directory: &str) -> Option<Vec<String>> {
        let parents = directory
            .match_indices('/')
            .map(|(end, _)| &directory[..end]);
        let mut passed = parents.chain([directory]);
        if passed.any(|path| self.link_target(path).is_some()) {
            return None;
        }
        let paths = self.tree.entries().iter().map(|entry| entry.path.as_str());
        Some(names_below(directory, paths))
    }
}

/// The path that a link names, unless it is outside the repository.
fn resolve_link(link: &str, target: &str) -> Option<String> {
    let mut parts: Vec<&str> = link.split('/').collect();
    parts.pop();
    for part in target.split('/') {
        match part {
            "" | "." => {}
            ".." => {
                parts.pop()?;
            }
            name => parts.push(name),
        }
    }
    (!target.starts_with('/')).then(|| parts.join("/"))
}

#[cfg(test)]
mod tests {
    use oast_artifacts::{FileSource, SourceFile};

    use super::*;

    /// The names of the stages, for a repository whose `Dockerfile` is a link to this text.
    fn expand(dockerfile: &str, ignore: &str) -> Result<Vec<String>, AttemptError> {
        let folder = tempfile::tempdir().unwrap();
        let store =
            ArtifactStore::open(camino::Utf8Path::from_path(folder.path()).unwrap()).unwrap();
        let text = |path: &str, text: &str| SourceFile {
            path: path.to_owned(),
            source: FileSource::Bytes {
                bytes: text.into(),
                executable: false,
            },
        };
        let link = |path: &str, target: &str| SourceFile {
            path: path.to_owned(),
            source: FileSource::Symlink {
                target: target.to_owned(),
            },
        };
        let files = vec![
            text(".dockerignore", ignore),
            link("Dockerfile", "./deploy/../deploy/web"),
            text("deploy/web", dockerfile),
            link("linked", "deploy"),
        ];
        let tree = store.tree(store.put_files(files).unwrap().blob).unwrap();
        let pipeline = "apiVersion: oast/v1\nname: web\nteam: shop\nbake:\n  from: debian-12\n  \
            stages: { web: { dockerfile: Dockerfile } }\npublish: { image: web, channel: stable }\n";
        let mut bake = oast_model::pipeline::parse_pipeline("oast.yaml", pipeline)
            .value
            .unwrap()
            .bake;
        let files = CommitDockerfiles {
            store: &store,
            tree: &tree,
            gaps: &[TreeGap::submodule("theme".to_owned())],
        };
        files.expand(&mut bake, "oast.yaml")?;
        Ok(bake.stages.into_iter().map(|stage| stage.name).collect())
    }

    #[test]
    fn links_lead_to_the_file_and_to_its_sources() {
        let file = "FROM scratch AS files\nCOPY linked/web /\nFROM files\n";
        assert_eq!(expand(file, "").unwrap(), ["web.files", "web"]);
    }

    #[test]
    fn a_submodule_fails_the_run_unless_it_is_ignored() {
        let file = "FROM scratch\nCOPY . /\n";
        let Err(AttemptError::Failed { reason, .. }) = expand(file, "") else {
            panic!("the submodule is not needed");
        };
        assert!(
            reason.starts_with("line 2 of Dockerfile needs theme"),
            "{reason}"
        );
        assert_eq!(expand(file, "theme").unwrap(), ["web"]);
    }

    #[test]
    fn all_errors_are_listed() {
        let Err(AttemptError::Failed { details, .. }) = expand("FROM a\nEXPOSE x\nCOPY y /\n", "")
        else {
            panic!("the file is accepted");
        };
        let lines: Vec<&str> = details.iter().map(|detail| &detail[..13]).collect();
        assert_eq!(lines, ["Dockerfile:2:", "Dockerfile:3:"]);
    }
}

//! The Packer template that a pipeline names, read from the tree and turned into ordinary steps.
//!
//! Template errors are user errors, like those in the pipeline file.

use std::cell::Cell;

use oast_artifacts::{ArtifactStore, EntryKind, SourceTree};
use oast_daemon::telemetry::error_chain;
use oast_model::document::{Diagnostic, DiagnosticSeverity};
use oast_model::pipeline::Pipeline;
use oast_model::time::Timestamp;
use oast_packer::bake::expand_template;
use oast_packer::files::{FILE_BYTES_MAX, FileKind, TemplateFiles};

use super::gap::TreeGap;
use super::pipeline::format_diagnostic;
use crate::runner::AttemptError;

/// The files of a commit.
struct CommitFiles<'a> {
    store: &'a ArtifactStore,
    tree: &'a SourceTree,
    gaps: &'a [TreeGap],
    /// A gap that the template has read. `try()` and `can()` would hide the read error.
    needed: Cell<Option<&'a TreeGap>>,
}

impl TemplateFiles for CommitFiles<'_> {
    fn kind(&self, path: &str) -> Option<FileKind> {
        match self.tree.get(path).map(|entry| &entry.kind) {
            Some(EntryKind::File { .. } | EntryKind::Symlink { .. }) => Some(FileKind::File),
            Some(EntryKind::EmptyFolder) => Some(FileKind::Folder),
            None => self.tree.under(path).next().map(|_| FileKind::Folder),
        }
    }

    fn read(&self, path: &str) -> Result<Vec<u8>, String> {
        // The tree holds the pointer of an unavailable LFS file.
        if let Some(gap) = self.gaps.iter().find(|gap| path == gap.path) {
            self.needed.set(Some(gap));
            return Err(format!("it {}", gap.why));
        }
        let most = u64::try_from(FILE_BYTES_MAX).unwrap_or(u64::MAX);
        let read = self.store.read_file(self.tree, path, most);
        read.map_err(|err| error_chain(&err).to_string())
    }

    fn below(&self, folder: &str) -> Vec<String> {
        let files = self.tree.under(folder);
        let files = files.filter(|entry| !matches!(entry.kind, EntryKind::EmptyFolder));
        files.map(|entry| entry.path.clone()).collect()
    }
}

/// Puts the template's base and steps into the pipeline. Blocks.
pub(super) fn apply_template(
    store: &ArtifactStore,
    tree: &SourceTree,
    gaps: &[TreeGap],
    mut pipeline: Pipeline,
    now: Timestamp,
    has_logins: bool,
    mut note: impl FnMut(String),
) -> Result<Pipeline, AttemptError> {
    let files = CommitFiles {
        store,
        tree,
        gaps,
        needed: Cell::new(None),
    };
    let template = pipeline
        .bake
        .packer
        .as_ref()
        .map(|packer| packer.template.clone());
    let expanded = expand_template(&pipeline.bake, &files, now, has_logins);
    if let Some(gap) = files.needed.get() {
        let template = template.unwrap_or_default();
        return Err(gap.attempt_error(&format!("the Packer template {template}")));
    }
    match expanded {
        Ok(None) => {}
        Ok(Some(expanded)) => {
            let steps = expanded.bake.steps.len();
            note(format!(
                "{} has {steps} steps and starts from {}",
                expanded.name, expanded.bake.from
            ));
            expanded.notes.into_iter().for_each(note);
            let allowed = pipeline.bake.packer.as_ref();
            let allowed = allowed.and_then(|template| template.allow_secrets_in_image);
            pipeline.bake = expanded.bake;
            for step in &mut pipeline.bake.steps {
                if step.file.is_some() && !step.action.secrets().is_empty() {
                    step.allow_secrets_in_image = allowed;
                }
            }
        }
        Err(problems) => {
            let errors = |problem: &&Diagnostic| problem.severity == DiagnosticSeverity::Error;
            let details: Vec<String> = problems
                .iter()
                .filter(errors)
                .map(format_diagnostic)
                .collect();
            let template = template.unwrap_or_default();
            return Err(AttemptError::Failed {
                reason: format!(
                    "the Packer template {template} cannot be baked: {} {}",
                    details.len(),
                    if details.len() == 1 {
                        "problem"
                    } else {
                        "problems"
                    }
                ),
                details,
            });
        }
    }
    Ok(pipeline)
}

#[cfg(test)]
mod tests {
    use oast_artifacts::{FileSource, SourceFile};

    use super::*;

    #[test]
    fn a_template_never_reads_the_pointer_of_a_missing_lfs_file() {
        let folder = tempfile::tempdir().unwrap();
        let root = camino::Utf8Path::from_path(folder.path()).unwrap();
        let store = ArtifactStore::open(root).unwrap();
        let text = "apiVersion: oast/v1\nname: web\nteam: shop\nbake:\n  packer: { template: t.pkr.hcl }\npublish: { image: web, channel: candidate }\n";
        let pipeline = oast_model::pipeline::parse_pipeline("oast.yaml", text)
            .value
            .unwrap();
        let gaps = [TreeGap {
            path: "motd".to_owned(),
            why: "is stored in Git LFS, and the server does not have it".to_owned(),
            is_ours: false,
        }];
        let expand = |command: &str| {
            let template = format!(
                "source \"azure-chroot\" \"a\" {{ source = \"Debian:debian-12:12:latest\" }}\nbuild {{\n sources = [\"azure-chroot.a\"]\n provisioner \"shell\" {{ inline = [{command}] }}\n}}\n"
            );
            let files = [("t.pkr.hcl", template.as_str()), ("motd", "pointer")];
            let files = files.map(|(path, text)| SourceFile {
                path: path.to_owned(),
                source: FileSource::Bytes {
                    bytes: text.into(),
                    executable: false,
                },
            });
            let tree = store.put_files(files.into()).unwrap();
            let tree = store.tree(tree.blob).unwrap();
            apply_template(
                &store,
                &tree,
                &gaps,
                pipeline.clone(),
                Timestamp(0),
                true,
                drop,
            )
            .map(drop)
        };
        assert_eq!(expand("\"id\""), Ok(()));
        for command in [
            "file(\"motd\")",
            "templatefile(\"motd\", {})",
            "try(file(\"motd\"), \"id\")",
        ] {
            let expected = gaps[0].attempt_error("the Packer template t.pkr.hcl");
            assert_eq!(expand(command), Err(expected), "{command}");
        }
    }
}

//! Paths that a checkout has but the stored tree lacks: submodules and unavailable Git LFS files.
//!
//! A repository may have many that no pipeline needs, so only reading one is an error.

use oast_artifacts::{ArtifactStore, SourceTree};
use oast_model::pipeline::Pipeline;
use oast_model::source::pipeline_inputs;

use crate::runner::AttemptError;

/// The file in which Git lists a repository's submodules.
const MODULES: &str = ".gitmodules";
/// Maximum size of that file.
const MODULES_MAX: u64 = 1 << 20;

/// A path that is missing from the tree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TreeGap {
    /// The missing path.
    pub path: String,
    /// The reason, phrased to follow the path in a sentence.
    pub why: String,
    /// Whether a retry may fetch it.
    pub is_ours: bool,
}

impl TreeGap {
    /// A submodule.
    pub fn submodule(path: String) -> TreeGap {
        TreeGap {
            path,
            why: "is a submodule whose files are not in the tree".to_owned(),
            is_ours: false,
        }
    }
}

/// The submodules of an uploaded tree whose files were not uploaded.
pub(super) fn missing_submodules(store: &ArtifactStore, tree: &SourceTree) -> Vec<TreeGap> {
    let modules = store.read_file(tree, MODULES, MODULES_MAX);
    let modules = modules.unwrap_or_default();
    let modules = String::from_utf8_lossy(&modules);
    let paths = modules.lines().filter_map(|line| {
        let (key, value) = line.split_once('=')?;
        (key.trim() == "path").then(|| value.trim().trim_matches('"').to_owned())
    });
    // The file may list a path that has since become an ordinary directory.
    let missing = paths.filter(|path| tree.under(path).next().is_none());
    missing.map(TreeGap::submodule).collect()
}

/// Fails when the pipeline reads something that is not there. `read` returns a file of the tree.
pub(super) fn check_gaps(
    pipeline: &Pipeline,
    gaps: &[TreeGap],
    read: impl Fn(&str) -> Option<Vec<u8>>,
) -> Result<(), AttemptError> {
    if gaps.is_empty() {
        return Ok(());
    }
    let inputs = pipeline_inputs(pipeline, read);
    let needed = gaps.iter().find_map(|gap| {
        let input = inputs.iter().find(|input| input.overlaps(&gap.path))?;
        Some(gap.attempt_error(&input.reader))
    });
    needed.map_or(Ok(()), Err)
}

impl TreeGap {
    /// The error for a task that reads this path.
    pub(super) fn attempt_error(&self, reader: &str) -> AttemptError {
        let text = format!("{reader} needs {}, which {}", self.path, self.why);
        match self.is_ours {
            true => AttemptError::unavailable(text),
            false => AttemptError::failed(text),
        }
    }
}

#[cfg(test)]
mod tests {
    use oast_artifacts::{FileSource, SourceFile};
    use oast_model::pipeline;

    use super::*;

    fn pipeline(steps: &str) -> Pipeline {
        let text = format!(
            "apiVersion: oast/v1\nname: web\nteam: shop\nbake:\n  from: debian-12\n  steps:\n{steps}publish: {{ image: web, channel: candidate }}\n"
        );
        let parsed = pipeline::parse_pipeline("oast.yaml", &text);
        parsed
            .value
            .unwrap_or_else(|| panic!("{:?}", parsed.problems))
    }

    #[test]
    fn only_a_step_that_reads_a_missing_path_fails_and_is_named() {
        let gaps = [TreeGap::submodule("site/theme".to_owned())];
        let other = "    - copy: { from: site/themes, to: /srv }\n    - run: make\n";
        assert_eq!(check_gaps(&pipeline(other), &gaps, |_| None), Ok(()));
        for from in ["site", "./site/theme/", "site/theme/main.css", "."] {
            let steps = format!("    - run: make\n    - copy: {{ from: {from}, to: /srv }}\n");
            let Err(AttemptError::Failed { reason, .. }) =
                check_gaps(&pipeline(&steps), &gaps, |_| None)
            else {
                panic!("{from} was taken");
            };
            assert!(reason.starts_with("step 2 (copy "), "{reason}");
            assert!(reason.contains("line 8 of the pipeline file"), "{reason}");
            assert!(
                reason.contains("site/theme, which is a submodule"),
                "{reason}"
            );
        }
        let later = TreeGap {
            is_ours: true,
            ..gaps[0].clone()
        };
        let steps = "    - run: { script: site/theme/build.sh }\n";
        let halt = check_gaps(&pipeline(steps), &[later], |_| None);
        assert!(
            matches!(halt, Err(AttemptError::Unavailable { .. })),
            "{halt:?}"
        );
    }

    #[test]
    fn a_gap_matters_only_to_a_copy_that_could_select_it() {
        let gaps = [TreeGap::submodule("site/theme".to_owned())];
        for (keys, is_needed) in [
            ("from: 'package*.json'", false),
            ("from: 'site/*.html'", false),
            ("from: ., exclude: [site/theme]", false),
            ("from: site, exclude: ['th*']", false),
            ("from: [site], exclude: [site/theme]", false),
            ("from: [site], exclude: [theme]", true),
            ("from: 's*'", true),
            ("from: '**/*.css'", true),
            ("from: 'site/theme/css/*'", true),
        ] {
            let steps = format!("    - copy: {{ {keys}, to: /srv }}\n");
            let checked = check_gaps(&pipeline(&steps), &gaps, |_| None);
            assert_eq!(checked.is_err(), is_needed, "{keys}");
        }
    }

    #[test]
    fn a_gap_in_a_search_path_of_ansible_fails_the_step() {
        let play = pipeline("    - ansible: { playbook: deploy/site.yml }\n");
        let config = |path: &str| {
            (path == "deploy/ansible.cfg").then(|| b"[defaults]\nroles_path = ../roles\n".to_vec())
        };
        let gap = |path: &str| [TreeGap::submodule(path.to_owned())];
        assert_eq!(check_gaps(&play, &gap("docs/theme"), config), Ok(()));
        let Err(AttemptError::Failed { reason, .. }) = check_gaps(&play, &gap("roles/web"), config)
        else {
            panic!("the role is not needed");
        };
        assert!(
            reason.starts_with("step 1 (ansible ") && reason.contains("needs roles/web"),
            "{reason}"
        );
    }

    #[test]
    fn an_uploaded_tree_names_its_submodules_itself() {
        let folder = tempfile::tempdir().unwrap();
        let root = camino::Utf8Path::from_path(folder.path()).unwrap();
        let store = ArtifactStore::open(root).unwrap();
        let modules = "[submodule \"theme\"]\n\tpath = site/theme\n\turl = ../theme\n[submodule \"old\"]\n\tpath = vendored\n";
        let file = |path: &str, text: &str| SourceFile {
            path: path.to_owned(),
            source: FileSource::Bytes {
                bytes: text.into(),
                executable: false,
            },
        };
        let files = vec![file(MODULES, modules), file("vendored/lib.c", "")];
        let tree = store.put_files(files).unwrap();
        let tree = store.tree(tree.blob).unwrap();
        assert_eq!(
            missing_submodules(&store, &tree),
            [TreeGap::submodule("site/theme".to_owned())]
        );
    }
}

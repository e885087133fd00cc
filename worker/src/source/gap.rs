//! Paths that a checkout has but the stored tree lacks: submodules and unavailable Git LFS files.
//!
//! A repository may have many that no pipeline needs, so only reading one is an error.

use oast_artifacts::{ArtifactStore, SourceTree};
use oast_model::pipeline::{BaseFile, BaseImage, CopyFiles, FilePlace, Pipeline, StepAction};

use crate::bake::steps::ansible::AnsibleConfig;
use crate::bake::steps::copy::may_select;
use crate::bake::steps::run::StepLabel;
use crate::runner::AttemptError;
use crate::tree_path::normal_path;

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
            true => AttemptError::errored(text),
            false => AttemptError::failed(text),
        }
    }
}

/// A file or folder of the commit that a pipeline reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PipelineInput {
    /// The step or key that reads it, for messages.
    pub reader: String,
    /// Its path in the tree; empty for the whole tree.
    pub path: String,
    /// Whether it must exist. The search paths of `ansible.cfg` need not.
    pub is_required: bool,
    /// The copy that takes only a part of it.
    selection: Option<CopyFiles>,
}

impl PipelineInput {
    /// Whether `path` is this input, is inside it or contains it.
    #[must_use]
    pub fn overlaps(&self, path: &str) -> bool {
        let mut selection = self.selection.iter();
        paths_overlap(&self.path, path) && selection.all(|copy| may_select(copy, path))
    }
}

/// Lists the paths that a pipeline reads, except those with an unresolved `${{ }}`. `read` returns
/// a file of the tree.
pub fn pipeline_inputs(
    pipeline: &Pipeline,
    read: impl Fn(&str) -> Option<Vec<u8>>,
) -> Vec<PipelineInput> {
    let mut inputs = Vec::new();
    let mut add = |reader: &str, paths: Vec<&str>, is_required| {
        let literal_paths = paths.into_iter().filter(|path| !path.contains("${{"));
        inputs.extend(literal_paths.map(|path| PipelineInput {
            reader: reader.to_owned(),
            path: normal_path(path).to_owned(),
            is_required,
            selection: None,
        }));
    };
    let bake = &pipeline.bake;
    let mut selections = Vec::new();
    for (number, step) in bake.numbered_steps() {
        let label = StepLabel {
            number,
            title: step.title(),
            place: step.place(),
        };
        let label = label.to_string();
        add(&label, step.action.sources(), true);
        if let StepAction::Copy(copy) = &step.action
            && !copy.is_plain()
            && !copy.paths().iter().any(|path| path.contains("${{"))
        {
            selections.push((label.clone(), copy));
        }
        if let StepAction::Ansible(play) = &step.action
            && let Some(config) = AnsibleConfig::find(play, &read)
        {
            add(&label, config.folders().collect(), false);
        }
    }
    for chain in bake.chains() {
        if let BaseImage::File(BaseFile { place, .. }) = chain.from {
            let stage = chain.stage.map(|stage| format!(".stages.{stage}"));
            let key = format!("bake{}.from", stage.unwrap_or_default());
            add(&key, base_file_paths(place), true);
        }
    }
    if let Some(mirror) = &bake.mirror {
        add(
            "bake.mirror",
            mirror.keyring.as_deref().into_iter().collect(),
            true,
        );
    }
    if let Some(packer) = &bake.packer {
        let variables = packer.var_files.iter().map(String::as_str);
        let paths = variables.chain([packer.template.as_str()]);
        add("bake.packer", paths.collect(), true);
    }
    for input in &mut inputs {
        let selection = selections.iter().find(|(label, _)| *label == input.reader);
        input.selection = selection.map(|(_, copy)| (*copy).clone());
    }
    inputs
}

/// The commit paths that a base file is built from.
fn base_file_paths(place: &FilePlace) -> Vec<&str> {
    match place {
        FilePlace::Path(path) => vec![path],
        FilePlace::Url { .. } => Vec::new(),
        FilePlace::Packer(build) => {
            let folder = build.template.rsplit_once('/');
            vec![folder.map_or(".", |(folder, _)| folder)]
        }
        FilePlace::Installer(installation) => {
            let mut paths = base_file_paths(&installation.disc);
            paths.extend(installation.answers.as_deref());
            paths
        }
    }
}

/// Whether one path is the other, or is inside it.
fn paths_overlap(one: &str, other: &str) -> bool {
    let within = |inner: &str, outer: &str| {
        let rest = inner.strip_prefix(outer);
        rest.is_some_and(|rest| outer.is_empty() || rest.is_empty() || rest.starts_with('/'))
    };
    within(one, other) || within(other, one)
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
            matches!(halt, Err(AttemptError::Errored { .. })),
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

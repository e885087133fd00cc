//! What a pipeline reads of a source tree. Workers check a commit with it, and clients an upload.

pub mod ansible;
pub mod pointer;
pub mod selection;
pub mod tree_path;

use self::ansible::AnsibleConfig;
use self::selection::may_select;
use self::tree_path::normal_path;
use crate::bake::StepLabel;
use crate::pipeline::{BaseFile, BaseImage, CopyFiles, FilePlace, Pipeline, StepAction};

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

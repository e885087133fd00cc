//! Checks before an upload that it contains everything that the pipeline reads.

use std::path::Path;

use oast_model::pipeline::{self, Pipeline};
use oast_model::source::pipeline_inputs;

use super::tree::{self, WorkingTree};
use crate::fail::CliError;
use crate::output::print_note;
use crate::validate::DirectoryFiles;

/// Adds the submodules that the pipeline reads. Fails if it reads one that is not checked out, an LFS
/// pointer or an ignored path. Prints a note for submodules and pointers that it does not read.
pub(super) fn check_pipeline_inputs(
    pipeline: &Pipeline,
    vars: &[(String, String)],
    tree: &mut WorkingTree,
    folder: &Path,
) -> anyhow::Result<()> {
    // The farm rejects the run if the values are invalid.
    let resolved = pipeline::resolve_inputs(pipeline, &vars.iter().cloned().collect());
    let pipeline = resolved.as_ref().unwrap_or(pipeline);
    let inputs = pipeline_inputs(pipeline, |path| {
        let file = tree.files.iter().find(|file| file.path == path)?;
        std::fs::read(&file.content).ok()
    });
    // The farm reports the mistakes of Dockerfiles.
    let dockerfiles = oast_dockerfile::expand(&pipeline.bake, "", &DirectoryFiles(folder));
    let reader = |path: &str| {
        let input = inputs.iter().find(|input| input.overlaps(path));
        let reader = input.map(|input| input.reader.as_str());
        reader
            .or_else(|| dockerfiles.reader_of(path))
            .map(str::to_owned)
    };
    let read = |path: &String| Some((path.clone(), reader(path)?));
    while let Some((module, reader)) = tree.submodules.iter().find_map(&read) {
        if !tree.add_submodule(folder, &module)? {
            let message = format!("{reader} needs {module}, a submodule that is not checked out");
            let hint = "run `git submodule update --init --recursive`; for a new submodule, run \
                `git submodule add` first";
            return Err(CliError::failed(message).hint(hint).into());
        }
    }
    for module in &tree.submodules {
        print_note(format!(
            "Submodule {module} was skipped because no step reads it."
        ));
    }
    for path in &tree.pointers {
        // What a template reads is known only when the farm has read it.
        let template = pipeline.bake.packer.as_ref();
        let template = template.map(|packer| format!("The template {}", packer.template));
        if let Some(reader) = reader(path).or(template) {
            let message =
                format!("{reader} needs {path}, which is stored in Git LFS and was not fetched");
            return Err(CliError::failed(message)
                .hint(
                    "run `git lfs pull`; if the file's pointer is \
                damaged or needs an LFS extension, commit the file again",
                )
                .into());
        }
        print_note(format!(
            "{path} will be uploaded as a pointer because it is stored in Git LFS and was not \
             fetched."
        ));
    }
    for input in inputs.iter().filter(|input| input.is_required) {
        let is_uploaded = tree.files.iter().any(|file| input.overlaps(&file.path));
        if !is_uploaded && let Some(rule) = tree::ignore_rule(folder, &input.path) {
            let (reader, path) = (&input.reader, &input.path);
            let message =
                format!("{reader} needs {path}, which is not uploaded: it is ignored by {rule}");
            let hint = format!(
                "build it in a `run` step, copy it from a URL or another image, or track it with `git add --force {path}`"
            );
            return Err(CliError::failed(message).hint(hint).into());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::process::Command;

    use super::*;

    /// The error for a pipeline with one step, whose input `name` has the value `logo`.
    fn error(step: &str) -> Option<String> {
        let folder = tempfile::tempdir().expect("a folder");
        let root = folder.path();
        let git = Command::new("git").args(["init", "-q"]).arg(root).status();
        assert!(git.expect("git").success());
        for (path, text) in [
            (".gitignore", "/cache\n*.jar\n"),
            ("target/app.jar", ""),
            ("cache/role/main.yml", ""),
            ("roles/logo.png", ""),
            ("cached/site.yml", ""),
            ("cached/ansible.cfg", "[defaults]\nroles_path = ../cache\n"),
            ("deploy/site.yml", ""),
            ("deploy/ansible.cfg", "[defaults]\nroles_path = ../roles\n"),
        ] {
            let path = root.join(path);
            fs::create_dir_all(path.parent().expect("a parent")).expect("mkdir");
            fs::write(path, text).expect("write");
        }
        let mut tree = tree::collect_working_tree(root).expect("a tree");
        tree.pointers.push("roles/logo.png".to_owned());
        let text = format!(
            "apiVersion: oast/v1\nname: web\nteam: shop\ninputs: {{ name: {{ type: string, default: other }} }}\nbake:\n  from: debian-12\n  steps:\n    - {step}\npublish: {{ image: web, channel: candidate }}\n"
        );
        let parsed = pipeline::parse_pipeline("oast.yaml", &text);
        let pipeline = parsed
            .value
            .unwrap_or_else(|| panic!("{:?}", parsed.problems));
        let vars = [("name".to_owned(), "logo".to_owned())];
        let checked = check_pipeline_inputs(&pipeline, &vars, &mut tree, root);
        checked.err().map(|err| err.to_string())
    }

    #[test]
    fn a_submodule_is_uploaded_if_a_step_reads_it() {
        let folder = tempfile::tempdir().expect("a folder");
        let root = folder.path();
        let git = |place: &str, args: &str| {
            let mut git = Command::new("git");
            git.args(["-c", "user.name=t", "-c", "user.email=t@example.org"]);
            let output = git
                .current_dir(root.join(place))
                .args(args.split(' '))
                .output();
            assert!(output.expect("git").status.success(), "{args}");
        };
        for place in ["theme", "docs", ""] {
            fs::create_dir_all(root.join(place)).expect("mkdir");
            fs::write(root.join(place).join("file"), place).expect("write");
            for args in ["init -q", "add .", "commit -q --no-gpg-sign -m x"] {
                git(place, args);
            }
        }
        let text = "apiVersion: oast/v1\nname: web\nteam: shop\nbake:\n  from: debian-12\n  steps:\n    - copy: { from: theme, to: /srv }\npublish: { image: web, channel: candidate }\n";
        let pipeline = pipeline::parse_pipeline("oast.yaml", text)
            .value
            .expect("valid");
        let mut tree = tree::collect_working_tree(root).expect("a tree");
        check_pipeline_inputs(&pipeline, &[], &mut tree, root).expect("complete");
        let paths: Vec<&str> = tree.files.iter().map(|file| file.path.as_str()).collect();
        assert_eq!(paths, ["file", "theme/file"]);
    }

    #[test]
    fn an_ignored_source_is_reported_with_its_rule() {
        for from in ["target/app.jar", "./target/"] {
            let error = error(&format!("copy: {{ from: {from}, to: /srv }}")).expect("an error");
            assert!(error.starts_with("step 1 (copy "), "{error}");
            assert!(error.contains("ignored by .gitignore:2 (*.jar)"), "{error}");
        }
        assert_eq!(error("ansible: { playbook: cached/site.yml }"), None);
    }

    #[test]
    fn an_lfs_pointer_is_found_behind_an_input_and_in_a_role() {
        for step in [
            "copy: { from: \"roles/${{ inputs.name }}.png\", to: /srv }",
            "ansible: { playbook: deploy/site.yml }",
        ] {
            let error = error(step).expect("an error");
            assert!(
                error.contains("roles/logo.png, which is stored in Git LFS"),
                "{error}"
            );
        }
    }
}

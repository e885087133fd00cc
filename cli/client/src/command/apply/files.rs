//! Reads the resources that files and directories declare.
//!
//! With `--prune`, a resource that is not read is deleted. So whatever a directory holds is read, is
//! clearly no resource, or stops the pruning.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::Context;
use oast_model::document::{DiagnosticSeverity, yaml};
use oast_model::resource::{self, Resource};

use super::directory::DirectoryListing;
use crate::fail::CliError;
use crate::output::{format_count, print_note, strip_control_sequences};

/// Maximum paths that a message names.
const NAMED_MAX: usize = 10;

/// A resource, and where it was found.
struct Declaration {
    resource: Resource,
    file: String,
    is_in_directory: bool,
}

/// The resources of all paths. None if a file has errors, which are then printed.
pub(super) fn read_resources(
    paths: &[PathBuf],
    is_pruning: bool,
) -> anyhow::Result<Option<Vec<Resource>>> {
    let (mut all, mut is_valid) = (Vec::new(), true);
    for path in paths {
        let is_in_directory = path.as_os_str() != "-" && path.is_dir();
        let mut listing = match is_in_directory {
            true => DirectoryListing::of(path)?,
            false => DirectoryListing {
                files: vec![path.clone()],
                ..DirectoryListing::default()
            },
        };
        let before = all.len();
        for path in listing.files {
            let file = match path.as_os_str() == "-" {
                true => "<stdin>".to_owned(),
                false => strip_control_sequences(&path.display().to_string()),
            };
            let text = crate::validate::read_limited_text(&path)
                .with_context(|| format!("cannot read {file}"))?;
            if is_in_directory && is_pipeline_or_policy(&file, &text) {
                listing.skipped.push(path);
                continue;
            }
            if is_in_directory && is_foreign(&file, &text) {
                print_note(format!(
                    "error: {file} has neither `apiVersion` nor `kind`: move the resource files to \
                     their own subdirectory and apply that directory"
                ));
                is_valid = false;
                continue;
            }
            if is_pipeline_or_policy(&file, &text) {
                let message = format!("{file} is a pipeline or policy, not a resource file");
                let hint = "run a pipeline with `oast run` or `git push`; use `oast apply` for \
                    fleets, repositories and teams, usually in farm.yaml";
                return Err(CliError::failed(message).hint(hint).into());
            }
            let found = resource::parse_resources(&file, &text);
            crate::validate::print_problems(&file, &text, found.problems)?;
            is_valid &= found.value.is_some();
            let resources = found.value.into_iter().flatten();
            all.extend(resources.map(|resource| Declaration {
                resource,
                file: file.clone(),
                is_in_directory,
            }));
        }
        if !listing.skipped.is_empty() {
            let number = format_count(listing.skipped.len(), "file");
            let path_list = name_some(&listing.skipped);
            print_note(format!(
                "Skipped {number} containing no resources: {path_list}"
            ));
        }
        check_unread(&listing.unread, is_pruning)?;
        if is_valid && all.len() == before {
            let message = format!("the directory {} declares no resources", path.display());
            let hint = "resource files must end in .yaml, .yml or .json; to export the farm's \
                resources, run `oast resource export --dir DIR`";
            return Err(CliError::failed(strip_control_sequences(&message))
                .hint(hint)
                .into());
        }
    }
    check_duplicates(&all)?;
    Ok(is_valid.then(|| all.into_iter().map(|found| found.resource).collect()))
}

/// A resource with a mistake must not pass as one of these. A repeated key is such a mistake: it
/// results from joining files without `---`.
fn is_pipeline_or_policy(file: &str, text: &str) -> bool {
    let parsed = yaml::parse(file, text);
    let mut documents = parsed.documents.iter();
    let are_others = documents.all(|document| match document.get("kind") {
        Some(kind) => kind.scalar() == Some("Policy"),
        None => document.get("bake").is_some() && document.get("spec").is_none(),
    });
    let mut problems = parsed.problems.iter();
    let is_damaged = problems.any(|problem| problem.severity == DiagnosticSeverity::Error);
    are_others && !is_damaged && !parsed.cut_short && !parsed.documents.is_empty()
}

/// Whether it is a well-formed file of another tool, for which schema errors would be no help.
fn is_foreign(file: &str, text: &str) -> bool {
    let parsed = yaml::parse(file, text);
    let mut documents = parsed.documents.iter();
    let has_our_keys = documents.any(|document| {
        let keys = ["apiVersion", "kind", "spec"];
        keys.into_iter().any(|key| document.get(key).is_some())
    });
    let mut problems = parsed.problems.iter();
    let is_damaged = problems.any(|problem| problem.severity == DiagnosticSeverity::Error);
    !(has_our_keys || is_damaged || parsed.cut_short || parsed.documents.is_empty())
}

/// Warns of entries that may hold resources, or refuses to prune while they exist.
fn check_unread(paths: &[PathBuf], is_pruning: bool) -> Result<(), CliError> {
    if paths.is_empty() {
        return Ok(());
    }
    let path_list = name_some(paths);
    let hint = "resource files must end in .yaml, .yml or .json and must not be hidden; rename \
        these files, or move them out of the directory";
    if is_pruning {
        let message =
            format!("--prune could delete resources declared in skipped files: {path_list}");
        return Err(CliError::failed(message).hint(hint));
    }
    print_note(format!("warning: skipped {path_list}: {hint}"));
    Ok(())
}

fn name_some(paths: &[PathBuf]) -> String {
    let first_paths = paths.iter().take(NAMED_MAX);
    let first_paths: Vec<String> = first_paths.map(|path| path.display().to_string()).collect();
    strip_control_sequences(&match paths.len() - first_paths.len() {
        0 => first_paths.join(", "),
        more => format!("{} and {more} more", first_paths.join(", ")),
    })
}

/// Files that are named one by one may repeat a resource, as in all releases.
fn check_duplicates(all: &[Declaration]) -> Result<(), CliError> {
    let mut first: BTreeMap<_, &Declaration> = BTreeMap::new();
    for found in all {
        let resource = &found.resource;
        let identity = (resource.kind(), resource.team(), resource.name());
        if let Some(other) = first.insert(identity, found)
            && (found.is_in_directory || other.is_in_directory)
        {
            let message = format!(
                "{} `{}` is declared in {} and in {}",
                resource.kind().as_str(),
                resource.name(),
                other.file,
                found.file
            );
            return Err(CliError::failed(message).hint("remove one of the declarations"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;
    use std::path::Path;

    use super::*;

    fn team(name: &str) -> String {
        format!("apiVersion: oast/v1\nkind: Team\nname: {name}\nspec: {{}}\n")
    }

    fn directory(files: &[(&str, Vec<u8>)]) -> tempfile::TempDir {
        let directory = tempfile::tempdir().unwrap();
        for (name, bytes) in files {
            let path = directory.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, bytes).unwrap();
        }
        directory
    }

    fn names(path: &Path) -> Result<Option<Vec<String>>, String> {
        let found =
            read_resources(&[path.to_owned()], true).map_err(|error| format!("{error:#}"))?;
        Ok(found.map(|all| all.iter().map(|one| one.name().to_owned()).collect()))
    }

    #[test]
    fn a_pipeline_that_is_named_as_a_file_is_reported_as_a_pipeline() {
        let pipeline = b"apiVersion: oast/v1\nname: web\nbake: { from: debian-12 }\n";
        let directory = directory(&[("oast.yaml", pipeline.to_vec())]);
        let error = names(&directory.path().join("oast.yaml")).unwrap_err();
        assert!(error.contains("is a pipeline"), "{error}");
    }

    #[test]
    fn a_directory_is_read_at_any_depth_however_its_files_are_saved() {
        let windows = |name| format!("\u{feff}{}", team(name).replace('\n', "\r\n"));
        let utf16 = windows("c")
            .encode_utf16()
            .flat_map(u16::to_le_bytes)
            .collect();
        let directory = directory(&[
            ("a.yaml", team("a").into()),
            ("b/deep/b.YML", windows("b").into()),
            ("c.yaml", utf16),
            (
                "d.json",
                br#"{"apiVersion": "oast/v1", "kind": "Team", "name": "d", "spec": {}}"#.to_vec(),
            ),
            (".git/hidden.yaml", team("hidden").into()),
            (".github/workflows/ci.yml", b"on: push\n".to_vec()),
            (".gitignore", b"*.bak\n".to_vec()),
            ("..data/e.yaml", team("e").into()),
            ("LICENSE.txt", b"Free".to_vec()),
            ("README.md", b"# Notes".to_vec()),
            (
                "oast.yaml",
                b"name: web\nbake: { from: debian-12 }\n".to_vec(),
            ),
            ("policy.yaml", b"kind: Policy\n".to_vec()),
        ]);
        let root = directory.path();
        symlink(root, root.join("b/loop")).unwrap();
        symlink(root.join("a.yaml"), root.join("same.yaml")).unwrap();
        symlink(root.join("..data/e.yaml"), root.join("e.yaml")).unwrap();
        assert_eq!(names(root).unwrap().unwrap(), ["a", "b", "c", "d", "e"]);
        symlink(root.join("absent"), root.join("broken")).unwrap();
        assert!(names(root).unwrap_err().contains("broken"));
    }

    #[test]
    fn a_damaged_resource_is_never_skipped() {
        let after_pipeline = format!("bake: {{}}\n---\n{}", team("b"));
        let joined = format!("kind: Policy\n{}", team("b"));
        for text in [
            joined.as_str(),
            "",
            "name: b\nspec: {}\n",
            "bake: [\n",
            after_pipeline.as_str(),
        ] {
            let directory = directory(&[("a.yaml", team("a").into()), ("b.yaml", text.into())]);
            assert_eq!(names(directory.path()), Ok(None), "{text}");
        }
    }

    #[test]
    fn an_unrecognized_entry_in_the_directory_is_an_error_only_when_pruning() {
        for name in [
            "b.yaml.txt",
            "b",
            "b.jsonnet",
            ".b.yaml",
            ".old/deep/b.json",
            "submodule/",
        ] {
            let directory = directory(&[("a.yaml", team("a").into())]);
            let (root, path) = (directory.path(), directory.path().join(name));
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            match name.ends_with('/') {
                true => fs::create_dir(path).unwrap(),
                false => fs::write(path, team("b")).unwrap(),
            }
            let error = names(root).unwrap_err();
            assert!(error.ends_with(name), "{error}");
            assert_eq!(
                read_resources(&[root.to_owned()], false)
                    .unwrap()
                    .unwrap()
                    .len(),
                1
            );
        }
    }

    #[test]
    fn a_directory_without_resources_is_refused() {
        for files in [&[][..], &[("README.md", b"# Notes".to_vec())][..]] {
            let error = names(directory(files).path()).unwrap_err();
            assert!(error.contains("declares no resources"), "{error}");
        }
    }

    #[test]
    fn only_files_that_are_named_one_by_one_may_repeat_a_resource() {
        let directory = directory(&[("a.yaml", team("a").into()), ("b.yaml", team("a").into())]);
        let error = names(directory.path()).unwrap_err();
        assert!(
            error.contains("a.yaml and in") && error.ends_with("b.yaml"),
            "{error}"
        );
        let files = ["a.yaml", "b.yaml"].map(|name| directory.path().join(name));
        assert_eq!(read_resources(&files, true).unwrap().unwrap().len(), 2);
    }
}

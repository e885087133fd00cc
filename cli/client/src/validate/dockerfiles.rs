//! Checks Dockerfiles: those that a pipeline's stages name, and those given as files.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use oast_dockerfile::{
    DOCKERFILE_BYTES_MAX, DockerfileError, DockerfileExpansion, RepositoryFiles,
};
use oast_model::document::{Diagnostic, DiagnosticCode, DiagnosticSeverity, yaml};
use oast_model::pipeline::{self, Pipeline};
use oast_platform::paths::canonicalize;

use super::ValidationReport;

/// The kind of a Dockerfile's report.
pub(super) const KIND: &str = "dockerfile";

/// The files below the top of a repository.
#[derive(Debug)]
pub struct DirectoryFiles<'a>(pub &'a Path);

impl RepositoryFiles for DirectoryFiles<'_> {
    fn read(&self, path: &str) -> Result<Option<Vec<u8>>, String> {
        let path = self.0.join(path);
        if !path.is_file() {
            return Ok(None);
        }
        let limit = u64::try_from(DOCKERFILE_BYTES_MAX + 1).unwrap_or(u64::MAX);
        let mut bytes = Vec::new();
        let read = File::open(path).and_then(|file| file.take(limit).read_to_end(&mut bytes));
        read.map(|_| Some(bytes)).map_err(|err| err.to_string())
    }

    fn may_have(&self, path: &str) -> bool {
        self.0.join(path).symlink_metadata().is_ok()
    }

    fn names_in(&self, directory: &str) -> Option<Vec<String>> {
        // The top may be the empty path.
        let path = Path::new(".").join(self.0).join(directory);
        if !path.is_dir() {
            return Some(Vec::new());
        }
        let entries = std::fs::read_dir(path).ok()?.flatten();
        let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
        let mut names: Vec<String> = names.filter(|name| name != ".git").collect();
        names.sort();
        Some(names)
    }
}

/// Whether a file has one of the usual names, such as `Dockerfile.dev` or `api.Dockerfile`.
pub(super) fn has_usual_name(file: &str) -> bool {
    let name = file.rsplit('/').next().unwrap_or(file).to_ascii_lowercase();
    let is_other = [".yaml", ".yml", ".json"]
        .iter()
        .any(|end| name.ends_with(end));
    !is_other
        && name
            .split('.')
            .any(|part| matches!(part, "dockerfile" | "containerfile"))
}

/// The problems of a Dockerfile without a pipeline.
pub(super) fn check_alone(file: &str, text: &str) -> Vec<Diagnostic> {
    let expansion = oast_dockerfile::check_dockerfile(file, text);
    with_severities(&expansion)
        .map(|(problem, severity)| problem.diagnostic(severity, text))
        .collect()
}

fn with_severities(
    expansion: &DockerfileExpansion,
) -> impl Iterator<Item = (&DockerfileError, DiagnosticSeverity)> {
    let (errors, warnings) = (expansion.errors.iter(), expansion.warnings.iter());
    let errors = errors.map(|one| (one, DiagnosticSeverity::Error));
    errors.chain(warnings.map(|one| (one, DiagnosticSeverity::Warning)))
}

/// Adds the problems of the Dockerfiles that valid pipelines name, each to the report of its file.
pub(super) fn check_dockerfiles(reports: &mut Vec<ValidationReport>) {
    for index in 0..reports.len() {
        let file = reports[index].file.clone();
        // Standard input belongs to no directory.
        if reports[index].kind != "pipeline" || !Path::new(&file).is_file() {
            continue;
        }
        let Some(pipeline) = with_default_inputs(&reports[index]) else {
            let warning = unchecked_files_warning(&reports[index]);
            reports[index].problems.extend(warning);
            continue;
        };
        let top = repository_top(Path::new(&file), &pipeline);
        let expansion = oast_dockerfile::expand(&pipeline.bake, &file, &DirectoryFiles(&top));
        for path in &expansion.dockerfiles {
            report_of(reports, &top.join(path));
        }
        for (problem, severity) in with_severities(&expansion) {
            let report = match problem.file == file {
                true => &mut reports[index],
                false => report_of(reports, &top.join(&problem.file)),
            };
            let diagnostic = Diagnostic {
                file: report.file.clone(),
                ..problem.diagnostic(severity, &report.text)
            };
            if !report.problems.contains(&diagnostic) {
                report.problems.push(diagnostic);
            }
        }
    }
}

/// The pipeline of a run without inputs. A required input could change any option of a Dockerfile.
pub(super) fn with_default_inputs(report: &ValidationReport) -> Option<Pipeline> {
    let pipeline = pipeline::parse_pipeline(&report.file, &report.text).value?;
    pipeline::resolve_inputs(&pipeline, &BTreeMap::new()).ok()
}

/// Says why the Dockerfiles or the template of a valid pipeline were not read.
fn unchecked_files_warning(report: &ValidationReport) -> Option<Diagnostic> {
    let pipeline = pipeline::parse_pipeline(&report.file, &report.text).value?;
    let mut stages = pipeline.bake.stages.iter();
    let files = match &pipeline.bake.packer {
        Some(_) => "template was",
        None if stages.any(|stage| stage.dockerfile.is_some()) => "Dockerfiles were",
        None => return None,
    };
    let (name, _) = pipeline.inputs.iter().find(|(_, input)| input.required)?;
    let documents = yaml::parse(&report.file, &report.text).documents;
    let node = documents.first()?.get("inputs")?.get(name)?;
    Some(Diagnostic {
        code: DiagnosticCode::InputDeclaration,
        severity: DiagnosticSeverity::Warning,
        file: report.file.clone(),
        place: node.place,
        path: format!("inputs.{name}"),
        message: format!("the input `{name}` is required, so the {files} not checked"),
        hint: Some("a run reports their problems before it bakes".to_owned()),
    })
}

/// The top of the repository, as for a push. If only a directory between it and the pipeline file
/// has the first Dockerfile, it is that one, from which `oast run` would work.
fn repository_top(file: &Path, pipeline: &Pipeline) -> PathBuf {
    let beside = file.parent().unwrap_or(file).to_owned();
    let mut stages = pipeline.bake.stages.iter();
    let Some(build) = stages.find_map(|stage| stage.dockerfile.as_ref()) else {
        return beside;
    };
    let Ok(real) = canonicalize(file) else {
        return beside;
    };
    let (mut top, mut nearest) = (beside.clone(), None);
    for directory in real.ancestors().skip(1) {
        let is_top = directory.join(".git").exists();
        if directory.join(&build.path).is_file() && (is_top || nearest.is_none()) {
            nearest = Some(top.clone());
        }
        if is_top {
            return nearest.unwrap_or(top);
        }
        if top.file_name().is_some() {
            top.pop();
        } else {
            top.push("..");
        }
    }
    nearest.unwrap_or(beside)
}

/// The report of a file, which is added if there is none.
fn report_of<'a>(reports: &'a mut Vec<ValidationReport>, path: &Path) -> &'a mut ValidationReport {
    let file = path.display().to_string();
    let report_index = reports.iter().position(|report| report.file == file);
    let index = report_index.unwrap_or(reports.len());
    if report_index.is_none() {
        reports.push(ValidationReport {
            file,
            text: shown_text(path),
            kind: KIND,
            problems: Vec::new(),
        });
    }
    &mut reports[index]
}

/// The text for excerpts, also of a file whose encoding is its problem.
fn shown_text(path: &Path) -> String {
    let bytes = super::read_bytes(path).unwrap_or_default();
    oast_dockerfile::decode_dockerfile(&bytes)
        .unwrap_or_else(|_| String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// The places of the problems of one file in a repository with these two.
    fn problems(file: &str, options: &str, dockerfile: &str) -> Vec<String> {
        let folder = tempfile::tempdir().expect("a folder");
        let pipeline = format!(
            "apiVersion: oast/v1\nname: web\nteam: shop\nbake:\n  from: debian-12\n  \
             stages: {{ web: {{ dockerfile: {options} }} }}\npublish: {{ image: web, channel: stable }}\n"
        );
        fs::create_dir(folder.path().join(".git")).expect("mkdir");
        fs::create_dir(folder.path().join("deploy")).expect("mkdir");
        fs::write(folder.path().join("deploy/oast.yaml"), pipeline).expect("write");
        fs::write(folder.path().join("Dockerfile"), dockerfile).expect("write");
        let mut reports = vec![super::super::validate_file(&folder.path().join(file))];
        check_dockerfiles(&mut reports);
        let top = format!("{}/", folder.path().display());
        let all = reports.iter().flat_map(|report| &report.problems);
        all.map(|one| {
            format!(
                "{}:{} {}",
                one.file.replace(&top, ""),
                one.place.line,
                one.severity.as_str()
            )
        })
        .collect()
    }

    #[test]
    fn a_pipeline_is_checked_with_its_dockerfile_and_context() {
        let file = "FROM node\nCOPY deploy /\nCOPY none /\n";
        assert_eq!(
            problems("deploy/oast.yaml", "Dockerfile", file),
            ["Dockerfile:3 error"]
        );
        assert_eq!(
            problems("deploy/oast.yaml", "none", file),
            ["deploy/oast.yaml:6 error"]
        );
        let unused = problems("deploy/oast.yaml", "{ args: { A: b } }", "FROM node\n");
        assert_eq!(unused, ["deploy/oast.yaml:6 warning"]);
    }

    #[test]
    fn a_dockerfile_is_recognized_by_its_name() {
        let quoted = problems("Dockerfile", "Dockerfile", "FROM node\nCMD ['a']\n");
        assert_eq!(quoted, ["Dockerfile:2 warning"]);
        let file = "FROM node\nCOPY none /\nRUN --mount=type=ssh make\n";
        assert_eq!(
            problems("Dockerfile", "Dockerfile", file),
            ["Dockerfile:3 error"]
        );
        assert!(has_usual_name("a/api.Dockerfile") && has_usual_name("Containerfile.dev"));
        assert!(!has_usual_name("dockerfile/oast.yaml") && !has_usual_name("dockerfile.yaml"));
    }

    #[test]
    fn a_good_dockerfile_counts_as_checked_whatever_its_comments_encoding() {
        let folder = tempfile::tempdir().expect("a folder");
        let pipeline = "apiVersion: oast/v1\nname: web\nteam: shop\nbake:\n  from: debian-12\n  \
            stages: { web: { dockerfile: Dockerfile } }\npublish: { image: web, channel: stable }\n";
        fs::write(folder.path().join("oast.yaml"), pipeline).expect("write");
        fs::write(folder.path().join("Dockerfile"), b"# caf\xe9\nFROM a\n").expect("write");
        for (file, count) in [("oast.yaml", 2), ("Dockerfile", 1)] {
            let mut reports = vec![super::super::validate_file(&folder.path().join(file))];
            check_dockerfiles(&mut reports);
            assert_eq!(reports.len(), count, "{reports:?}");
            assert_eq!(reports[count - 1].problems, []);
        }
    }

    #[test]
    fn a_required_input_is_named_as_the_reason_for_unchecked_files() {
        let folder = tempfile::tempdir().expect("a folder");
        let file = folder.path().join("oast.yaml");
        for (bake, is_reported) in [
            ("stages: { web: { dockerfile: Dockerfile } }", true),
            ("packer: { template: t.pkr.hcl }", true),
            ("packages: [curl]", false),
        ] {
            let pipeline = format!(
                "apiVersion: oast/v1\nname: web\nteam: shop\ninputs: {{ tag: {{ required: true }} }}\n\
                 bake: {{ from: debian-12, {bake} }}\npublish: {{ image: web, channel: stable }}\n"
            );
            fs::write(&file, pipeline).expect("write");
            let mut reports = vec![super::super::validate_file(&file)];
            check_dockerfiles(&mut reports);
            let mut problems = reports[0].problems.iter().map(ToString::to_string);
            let found = problems.any(|it| it.contains(":4:") && it.contains("`tag` is required"));
            assert_eq!(found, is_reported, "{bake}");
        }
    }
}

//! Checks the Packer templates that pipelines name, with the pipeline's variables and filters.
//!
//! Findings in a template are warnings, because a file that it needs may be created before a run.

use std::path::{Path, PathBuf};

use oast_daemon::clock::{Clock, SystemClock};
use oast_model::document::{Diagnostic, DiagnosticCode, DiagnosticSeverity, yaml};
use oast_model::pipeline::BakeEngine;
use oast_packer::bake::multiple_builds_error;
use oast_packer::{TemplateRequest, build_pattern_error};

use super::ValidationReport;
use super::dockerfiles::with_default_inputs;
use crate::checkout::CheckoutPlace;
use crate::template_files::LocalFiles;

/// Adds a report for each file of a template that has a problem.
pub(super) fn check_templates(reports: &mut Vec<ValidationReport>) {
    let pipelines = reports.iter_mut().filter(|one| one.kind == "pipeline");
    let new_reports: Vec<ValidationReport> =
        pipelines.filter_map(template_reports).flatten().collect();
    reports.extend(new_reports);
}

fn template_reports(report: &mut ValidationReport) -> Option<Vec<ValidationReport>> {
    let bake = with_default_inputs(report)?.bake;
    let packer = bake.packer.as_ref()?;
    for (key, patterns) in [("only", &packer.only), ("except", &packer.except)] {
        if let Some(message) = patterns.iter().find_map(|text| build_pattern_error(text)) {
            report.problems.push(error_at_key(report, key, message));
            return None;
        }
    }
    // Standard input belongs to no directory.
    let pipeline = Path::new(&report.file);
    let beside = pipeline.parent().filter(|_| pipeline.is_file())?;
    let Some(top) = directory_with(&packer.template, beside) else {
        let warning = missing_template(report, &packer.template);
        report.problems.push(warning);
        return None;
    };
    let request = TemplateRequest {
        wants_azure_vm: bake.engine == BakeEngine::AzureVm,
        ..TemplateRequest::of(packer, &bake.from)
    };
    let files = LocalFiles::below_top(top.clone());
    let read = oast_packer::read(&files, SystemClock.wall(), &request);
    if read.recipes.len() > 1 {
        let error = multiple_builds_error(packer, &read);
        report.problems.push(Diagnostic {
            severity: DiagnosticSeverity::Warning,
            hint: error.hint,
            ..error_at_key(report, "template", error.message)
        });
    }
    let reports = read.sources.iter().filter_map(|source| {
        let file = top.join(&source.name).display().to_string();
        let own = read.problems.iter().filter(|one| one.file == source.name);
        let warnings = own.map(|problem| Diagnostic {
            file: file.clone(),
            severity: DiagnosticSeverity::Warning,
            ..problem.clone()
        });
        let problems: Vec<Diagnostic> = warnings.collect();
        (!problems.is_empty()).then(|| ValidationReport {
            file,
            text: source.text.clone(),
            kind: "template",
            problems,
        })
    });
    Some(reports.collect())
}

fn missing_template(report: &ValidationReport, template: &str) -> Diagnostic {
    let message = format!("the template `{template}` does not exist, so it was not checked");
    Diagnostic {
        severity: DiagnosticSeverity::Warning,
        hint: Some("write its path from the repository's root".to_owned()),
        ..error_at_key(report, "template", message)
    }
}

/// An error at a key of `bake.packer`.
fn error_at_key(report: &ValidationReport, key: &str, message: String) -> Diagnostic {
    let documents = yaml::parse(&report.file, &report.text).documents;
    let node = (documents.first()).and_then(|top| top.get("bake")?.get("packer"));
    let node = node.map(|packer| packer.get(key).unwrap_or(packer));
    Diagnostic {
        code: DiagnosticCode::PackerReference,
        severity: DiagnosticSeverity::Error,
        file: report.file.clone(),
        place: node.map(|node| node.place).unwrap_or_default(),
        path: format!("bake.packer.{key}"),
        message,
        hint: None,
    }
}

/// The directory from which a push, or else `oast run`, would find the template.
fn directory_with(template: &str, beside: &Path) -> Option<PathBuf> {
    let top = CheckoutPlace::of(beside).map(|place| place.top);
    let mut candidates = top.into_iter().chain([Path::new(".").join(beside)]);
    candidates.find(|directory| directory.join(template).exists())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn messages(file: &str, key: &str) -> Vec<String> {
        messages_with_filter(file, key, "only: ['{null,file}.[a-c]']")
    }

    fn messages_with_filter(file: &str, key: &str, filter: &str) -> Vec<String> {
        let folder = tempfile::tempdir().expect("a folder");
        let pipeline = "apiVersion: oast/v1\nname: web\nteam: shop\nbake:\n  from: debian-12\n  \
            packer: { template: t.pkr.hcl, FILTER, vars: { word: hello } }\npublish: { image: web, channel: stable }\n";
        let template = format!(
            "variable \"word\" {{}}\nsource \"null\" \"a\" {{}}\nsource \"null\" \"z\" {{}}\n\
             build {{ sources = [\"null.z\"] }}\nbuild {{\nsources = [\"null.a\"]\n\
             provisioner \"shell\" {{\n{key} = [\"A=${{var.word}}\"]\ninline = [\"true\"]\n}}\n}}\n"
        );
        fs::write(
            folder.path().join("oast.yaml"),
            pipeline.replace("FILTER", filter),
        )
        .expect("write");
        fs::write(folder.path().join(file), template).expect("write");
        let mut reports = vec![super::super::validate_file(
            &folder.path().join("oast.yaml"),
        )];
        check_templates(&mut reports);
        let all = reports.iter().flat_map(|report| &report.problems);
        all.map(ToString::to_string).collect()
    }

    #[test]
    fn a_malformed_pattern_is_an_error_of_the_pipeline() {
        for filter in ["only: ['null.[a']", "except: ['!null.a']"] {
            let found = messages_with_filter("t.pkr.hcl", "environment_vars", filter).join("\n");
            assert!(
                found.contains("oast.yaml:6:") && found.contains("error["),
                "{found}"
            );
        }
    }

    #[test]
    fn a_missing_template_is_reported_at_its_key() {
        let found = messages("other.pkr.hcl", "environment_vars").join("\n");
        assert!(
            found.contains("oast.yaml:6:") && found.contains("does not exist"),
            "{found}"
        );
    }

    #[test]
    fn a_pipelines_template_is_checked_with_its_variables() {
        assert_eq!(messages("t.pkr.hcl", "environment_vars"), [""; 0]);
        let found = messages("t.pkr.hcl", "enviroment_vars").join("\n");
        assert!(
            found.contains("t.pkr.hcl:8:") && found.contains("warning[OAST-P0101]"),
            "{found}"
        );
    }

    #[test]
    fn a_pipeline_must_select_one_build() {
        for (filter, expected) in [
            ("except: ['*']", "no build in the template is selected"),
            ("only: ['*']", "the template has 2 builds"),
        ] {
            let found = messages_with_filter("t.pkr.hcl", "environment_vars", filter).join("\n");
            assert!(found.contains(expected), "{filter}: {found}");
        }
    }
}

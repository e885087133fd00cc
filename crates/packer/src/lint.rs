//! Warnings for valid templates: plain-text secrets, uncacheable steps and unused names.

use std::collections::BTreeSet;

use oast_model::document::{Diagnostic, DiagnosticCode};
use oast_model::pipeline::rules::looks_secret;
use oast_model::time::Timestamp;

use crate::files::TemplateFiles;
use crate::problem::{TemplateProblem, TemplateProblems};
use crate::syntax::{HclBlock, HclBody};
use crate::{LoadedTemplate, TemplateRequest};

/// An offset in milliseconds, large enough that two times differ in every format that templates
/// use.
const LATER: u64 = 40 * 24 * 60 * 60 * 1000 + 3_723_000;

/// All warnings other than the problems found while reading, by file and line.
pub fn lint_template(
    files: &dyn TemplateFiles,
    now: Timestamp,
    request: &TemplateRequest,
    read: &LoadedTemplate,
) -> Vec<Diagnostic> {
    let mut problems = TemplateProblems::default();
    lint_secrets(read, &mut problems);
    lint_unused(read, &mut problems);
    lint_plugin_versions(read, &mut problems);
    for (recipe, part) in uncacheable_parts(files, now, request, read) {
        let part = &read.recipes[recipe].parts[part];
        let message = format!(
            "`{}` depends on the time, so it runs in every bake",
            part.label
        );
        let hint = "use `timestamp()` and `{{isotime}}` only for image names";
        problems.push(
            TemplateProblem::refused(part.span, message)
                .hint(hint)
                .warning(),
        );
    }
    read.sources.diagnostics(&problems)
}

fn push_secret_warning(problem: TemplateProblem, problems: &mut TemplateProblems) {
    let mut problem = problem.warning();
    problem.code = DiagnosticCode::Secret;
    problems.push(problem);
}

fn lint_secrets(read: &LoadedTemplate, problems: &mut TemplateProblems) {
    for variable in &read.template.variables {
        let default = variable
            .default
            .as_ref()
            .and_then(|default| default.literal());
        let is_there = default.is_some_and(|text| !text.is_empty() && !text.contains("{{"));
        if is_there && (variable.is_sensitive || looks_secret(&variable.name)) {
            let message = format!(
                "the secret `{}` is hard-coded in the template",
                variable.name
            );
            let hint = "remove the default, and pass the value where the template is used";
            push_secret_warning(
                TemplateProblem::refused(variable.span, message).hint(hint),
                problems,
            );
        } else if looks_secret(&variable.name) && !variable.is_sensitive && !read.template.is_json {
            let message = format!(
                "variable `{}` looks like a secret but is not `sensitive`",
                variable.name
            );
            let hint = "add `sensitive = true`, so that it is never printed";
            push_secret_warning(
                TemplateProblem::refused(variable.span, message).hint(hint),
                problems,
            );
        }
    }
    for source in &read.template.sources {
        for attribute in &source.body.attributes {
            let text = attribute.value.literal().unwrap_or_default();
            // A login used only for the build VM is not a real secret.
            let own = attribute.name.starts_with("ssh_") || attribute.name.starts_with("winrm_");
            if looks_secret(&attribute.name) && !own && !text.is_empty() && !text.contains("{{") {
                let message = format!("`{}` appears in the template in plain text", attribute.name);
                let hint = "make it a variable with `sensitive = true`";
                push_secret_warning(
                    TemplateProblem::refused(attribute.span, message).hint(hint),
                    problems,
                );
            }
        }
    }
}

fn lint_unused(read: &LoadedTemplate, problems: &mut TemplateProblems) {
    // JSON templates refer to variables inside strings, which are not analysed here.
    if read.template.is_json {
        return;
    }
    let mut used: BTreeSet<(String, String)> = BTreeSet::new();
    let mut see = |root: &str, name: &str, _| {
        if matches!(root, "var" | "local") {
            used.insert((root.to_owned(), name.to_owned()));
        }
    };
    fn walk(body: &HclBody, see: &mut dyn FnMut(&str, &str, crate::syntax::HclSpan)) {
        for attribute in &body.attributes {
            attribute
                .value
                .references(&mut |root, name, span| see(root, name, span));
        }
        for block in &body.blocks {
            walk(&block.body, see);
        }
    }
    let template = &read.template;
    let builds = template.builds.iter().flat_map(|build| {
        let own = build.provisioners.iter().chain(&build.cleanup);
        own.chain(build.processors.iter().flatten())
    });
    let blocks: Vec<&HclBlock> = template
        .sources
        .iter()
        .chain(&template.data)
        .chain(builds)
        .collect();
    for block in blocks {
        walk(&block.body, &mut see);
    }
    for chosen in template.builds.iter().flat_map(|build| &build.sources) {
        walk(&chosen.body, &mut see);
    }
    for attribute in template.builds.iter().flat_map(|build| &build.open) {
        attribute
            .value
            .references(&mut |root, name, span| see(root, name, span));
    }
    for local in &template.locals {
        local
            .value
            .references(&mut |root, name, span| see(root, name, span));
    }
    let names = template
        .variables
        .iter()
        .map(|variable| ("var", &variable.name, variable.span));
    let names = names.chain(
        template
            .locals
            .iter()
            .map(|local| ("local", &local.name, local.span)),
    );
    for (root, name, span) in names {
        if !used.contains(&(root.to_owned(), name.clone())) {
            let message = format!("`{root}.{name}` is never used");
            problems.push(TemplateProblem::reference(span, message).warning());
        }
    }
}

fn lint_plugin_versions(read: &LoadedTemplate, problems: &mut TemplateProblems) {
    for (name, written) in &read.template.plugins {
        if !written.contains(|c: char| c.is_ascii_digit()) {
            let span = read.template.start();
            let message = format!(
                "the plugin `{name}` has no version constraint, so Packer may select a \
                 different version later"
            );
            problems.push(TemplateProblem::reference(span, message).warning());
        }
    }
}

/// The parts whose steps depend on the time and so cannot be cached, as recipe and part indices.
pub fn uncacheable_parts(
    files: &dyn TemplateFiles,
    now: Timestamp,
    request: &TemplateRequest,
    read: &LoadedTemplate,
) -> Vec<(usize, usize)> {
    let later = crate::read(files, Timestamp(now.0 + LATER), request);
    let mut changing = Vec::new();
    for (recipe, (now, later)) in read.recipes.iter().zip(&later.recipes).enumerate() {
        for (part, (now, later)) in now.parts.iter().zip(&later.parts).enumerate() {
            if now.fate != later.fate {
                changing.push((recipe, part));
            }
        }
    }
    changing
}

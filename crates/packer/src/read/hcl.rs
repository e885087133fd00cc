//! Templates in HCL.

use oast_model::document::suggest::nearest_match;

use super::{
    BuildBlock, BuildSource, LocalValue, ParsedTemplate, ValidationRule, VariableBlock,
    normalize_source_ref,
};
use crate::evaluate::kind;
use crate::problem::{TemplateProblem, TemplateProblems};
use crate::syntax::parser::HclParser;
use crate::syntax::{ExprKind, HclBlock, HclBody, HclExpr, HclSpan};
use crate::value::HclType;

/// The block types allowed at the top level of a template.
const BLOCKS: [&str; 9] = [
    "build",
    "data",
    "local",
    "locals",
    "packer",
    "source",
    "variable",
    "variables",
    "hcp_packer_registry",
];

/// Adds what a file declares.
pub(super) fn read_declarations(
    text: &str,
    file: u16,
    template: &mut ParsedTemplate,
    problems: &mut TemplateProblems,
) {
    let body = HclParser::new(text, file, problems).file();
    for attribute in &body.attributes {
        let message = format!("`{}` is outside any block", attribute.name);
        let hint = format!(
            "to define a local value, use `locals {{ {} = ... }}`",
            attribute.name
        );
        problems.push(TemplateProblem::syntax(attribute.span, message).hint(hint));
    }
    for block in body.blocks {
        match (block.kind.as_str(), block.labels.len()) {
            ("variable", 1) => read_variable_block(block, template, problems),
            ("variables", 0) => {
                for attribute in block.body.attributes {
                    let name = attribute.name;
                    let default = Some(attribute.value);
                    declare_variable(
                        template,
                        problems,
                        untyped_variable(name, attribute.span, default),
                    );
                }
            }
            ("locals", 0) => {
                for attribute in block.body.attributes {
                    declare_local(
                        template,
                        problems,
                        attribute.name,
                        attribute.span,
                        attribute.value,
                        false,
                    );
                }
            }
            ("local", 1) => {
                check_keys(&block, &["expression", "sensitive"], problems);
                let sensitive = is_true(&block.body, "sensitive");
                let expression = block
                    .body
                    .attributes
                    .iter()
                    .find(|a| a.name == "expression");
                let name = block.labels[0].0.clone();
                match expression {
                    Some(found) => {
                        let value = found.value.clone();
                        declare_local(template, problems, name, block.span, value, sensitive);
                    }
                    None => {
                        let message = format!("local `{name}` has no `expression`");
                        problems.push(TemplateProblem::syntax(block.span, message));
                    }
                }
            }
            ("data", 2) => declare_block(block, &mut template.data, problems),
            ("source", 2) => declare_block(block, &mut template.sources, problems),
            ("build", 0) => {
                let build = read_build_block(block, problems);
                template.builds.push(build);
            }
            ("packer", 0) => {
                check_keys(&block, &["required_version"], problems);
                for plugins in block.body.blocks {
                    for plugin in plugins.body.attributes {
                        let address = match &plugin.value.kind {
                            ExprKind::Object(items) => {
                                let texts = items.iter().filter_map(|(_, value)| value.literal());
                                texts.collect::<Vec<_>>().join(" ")
                            }
                            _ => plugin.value.literal().unwrap_or_default().to_owned(),
                        };
                        template.plugins.push((plugin.name, address));
                    }
                }
            }
            ("hcp_packer_registry", 0) => warn_about_registry(block.span, problems),
            (known, count) if BLOCKS.contains(&known) => {
                let plural = if count == 1 { "" } else { "s" };
                let expected_labels = match known {
                    "variable" | "local" => "its name in quotes",
                    "data" | "source" => "its type and its name in quotes",
                    _ => "no labels",
                };
                let message = format!(
                    "`{known}` must be followed by {expected_labels}, found {count} label{plural}"
                );
                problems.push(TemplateProblem::syntax(block.span, message));
            }
            (other, _) => {
                let mut problem =
                    TemplateProblem::syntax(block.span, format!("unknown block `{other}`"));
                problem = match (nearest_match(other, BLOCKS), other) {
                    (_, "provisioner" | "post-processor") => {
                        problem.hint("move it into `build { ... }`")
                    }
                    (Some(near), _) => problem.hint(format!("did you mean `{near}`?")),
                    _ => problem,
                };
                problems.push(problem);
            }
        }
    }
}

pub(super) fn untyped_variable(
    name: String,
    span: HclSpan,
    default: Option<HclExpr>,
) -> VariableBlock {
    VariableBlock {
        name,
        span,
        kind: HclType::Any,
        default,
        is_sensitive: false,
        description: None,
        rules: Vec::new(),
    }
}

pub(super) fn declare_variable(
    template: &mut ParsedTemplate,
    problems: &mut TemplateProblems,
    variable: VariableBlock,
) {
    if template
        .variables
        .iter()
        .any(|other| other.name == variable.name)
    {
        let message = format!("variable `{}` is declared twice", variable.name);
        problems.push(TemplateProblem::duplicate(variable.span, message));
        return;
    }
    template.variables.push(variable);
}

fn declare_local(
    template: &mut ParsedTemplate,
    problems: &mut TemplateProblems,
    name: String,
    span: HclSpan,
    value: HclExpr,
    is_sensitive: bool,
) {
    if template.locals.iter().any(|other| other.name == name) {
        let message = format!("local `{name}` is declared twice");
        problems.push(TemplateProblem::duplicate(span, message));
        return;
    }
    template.locals.push(LocalValue {
        name,
        span,
        value,
        is_sensitive,
    });
}

fn declare_block(block: HclBlock, all: &mut Vec<HclBlock>, problems: &mut TemplateProblems) {
    let same = |other: &HclBlock| {
        let labels = other.labels.iter().zip(&block.labels);
        labels.clone().all(|((a, _), (b, _))| a == b)
    };
    if all.iter().any(same) {
        let names: Vec<&str> = block
            .labels
            .iter()
            .map(|(label, _)| label.as_str())
            .collect();
        let message = format!("{} `{}` is declared twice", block.kind, names.join("."));
        problems.push(TemplateProblem::duplicate(block.span, message));
        return;
    }
    all.push(block);
}

fn is_true(body: &HclBody, name: &str) -> bool {
    let kind = body.attribute(name).map(|attribute| &attribute.value.kind);
    matches!(kind, Some(ExprKind::Bool(true)))
}

fn read_variable_block(
    block: HclBlock,
    template: &mut ParsedTemplate,
    problems: &mut TemplateProblems,
) {
    let mut found = untyped_variable(block.labels[0].0.clone(), block.span, None);
    found.is_sensitive = is_true(&block.body, "sensitive");
    for attribute in block.body.attributes {
        match attribute.name.as_str() {
            "type" => {
                if let Some(kind) = problems.take(kind(&attribute.value)) {
                    found.kind = kind;
                }
            }
            "default" => found.default = Some(attribute.value),
            "description" => found.description = attribute.value.literal().map(str::to_owned),
            "sensitive" | "nullable" | "ephemeral" => {}
            other => {
                let message = format!("unknown key `{other}` in a variable");
                let known_keys = ["type", "default", "description", "sensitive", "validation"];
                let mut problem = TemplateProblem::syntax(attribute.span, message);
                if let Some(near) = nearest_match(other, known_keys) {
                    problem = problem.hint(format!("did you mean `{near}`?"));
                }
                problems.push(problem);
            }
        }
    }
    for rule in block.body.blocks {
        if rule.kind == "validation" {
            check_keys(&rule, &["condition", "error_message"], problems);
        }
        let value = |name: &str| rule.body.attribute(name).map(|found| found.value.clone());
        match (rule.kind.as_str(), value("condition")) {
            ("validation", Some(condition)) => found.rules.push(ValidationRule {
                condition,
                message: value("error_message"),
            }),
            ("validation", None) => {
                problems.push(TemplateProblem::syntax(
                    rule.span,
                    "a `validation` block requires a `condition`",
                ));
            }
            (other, _) => {
                let message = format!("unknown block `{other}` in a variable");
                let hint = "a variable can contain only `validation` blocks";
                problems.push(TemplateProblem::syntax(rule.span, message).hint(hint));
            }
        }
    }
    declare_variable(template, problems, found);
}

/// Whether an item of `sources` uses a variable or a local.
fn is_computed(item: &HclExpr) -> bool {
    let mut is_computed = false;
    item.references(&mut |root, _, _| is_computed |= matches!(root, "var" | "local"));
    is_computed
}

/// Warns about the attributes of a block that are not among the `known_keys` ones.
fn check_keys(block: &HclBlock, known_keys: &[&str], problems: &mut TemplateProblems) {
    for attribute in &block.body.attributes {
        let name = attribute.name.as_str();
        if !known_keys.contains(&name) {
            let (owner, near) = (
                format!("`{}`", block.kind),
                nearest_match(name, known_keys.iter().copied()),
            );
            problems
                .push(TemplateProblem::unknown_key(attribute.span, name, &owner, near).warning());
        }
    }
}

fn warn_about_registry(span: HclSpan, problems: &mut TemplateProblems) {
    let message = "`hcp_packer_registry` is ignored: nothing is sent to HCP Packer";
    let hint = "the farm records every version, and `publish` sets its channel";
    problems.push(TemplateProblem::refused(span, message).hint(hint).warning());
}

fn read_build_block(block: HclBlock, problems: &mut TemplateProblems) -> BuildBlock {
    let mut build = BuildBlock {
        span: block.span,
        ..BuildBlock::default()
    };
    for attribute in &block.body.attributes {
        match attribute.name.as_str() {
            "name" if attribute.value.literal().is_none() => build.open.push(attribute.clone()),
            "name" => build.name = attribute.value.literal().map(str::to_owned),
            "description" => {}
            "sources" => {
                let ExprKind::List(items) = &attribute.value.kind else {
                    build.open.push(attribute.clone());
                    continue;
                };
                if items.iter().any(is_computed) {
                    build.open.push(attribute.clone());
                    continue;
                }
                for item in items {
                    // `source.qemu.web` without quotes means the same.
                    let source_reference = match &item.kind {
                        ExprKind::Field(of, name) => match &of.kind {
                            ExprKind::Field(_, kind) => Some(format!("{kind}.{name}")),
                            ExprKind::Name(kind) => Some(format!("{kind}.{name}")),
                            _ => None,
                        },
                        _ => item.literal().map(str::to_owned),
                    };
                    match source_reference {
                        Some(source_reference) => build.sources.push(BuildSource {
                            reference: normalize_source_ref(&source_reference),
                            span: item.span,
                            body: HclBody::default(),
                            item: None,
                        }),
                        None => {
                            let message =
                                "a source must be a literal string such as \"source.qemu.web\"";
                            problems.push(TemplateProblem::syntax(item.span, message));
                        }
                    }
                }
            }
            other => {
                let message = format!("unknown key `{other}` in a build");
                let known_keys = ["name", "description", "sources"];
                let mut problem = TemplateProblem::syntax(attribute.span, message);
                if let Some(near) = nearest_match(other, known_keys) {
                    problem = problem.hint(format!("did you mean `{near}`?"));
                }
                problems.push(problem);
            }
        }
    }
    for inner in block.body.blocks {
        let generated = inner.labels.first().map(|(kind, _)| kind.as_str());
        match inner.kind.as_str() {
            "source" => {
                let labels: Vec<&str> = inner
                    .labels
                    .iter()
                    .map(|(label, _)| label.as_str())
                    .collect();
                build.sources.push(BuildSource {
                    reference: normalize_source_ref(&labels.join(".")),
                    span: inner.span,
                    body: inner.body,
                    item: None,
                });
            }
            "dynamic" if generated == Some("source") => build.made.push(inner),
            "dynamic" if generated == Some("post-processor") => build.processors.push(vec![inner]),
            "provisioner" | "dynamic" => build.provisioners.push(inner),
            "error-cleanup-provisioner" => build.cleanup.push(inner),
            "post-processor" => build.processors.push(vec![inner]),
            "post-processors" => build.processors.push(inner.body.blocks),
            "hcp_packer_registry" => warn_about_registry(inner.span, problems),
            other => {
                let known_keys = ["source", "provisioner", "post-processor", "post-processors"];
                let mut problem = TemplateProblem::syntax(
                    inner.span,
                    format!("unknown block `{other}` in a build"),
                );
                if let Some(near) = nearest_match(other, known_keys) {
                    problem = problem.hint(format!("did you mean `{near}`?"));
                }
                problems.push(problem);
            }
        }
    }
    build
}

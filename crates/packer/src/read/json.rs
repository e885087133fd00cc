//! Reads legacy JSON templates into the same declarations as HCL.
//!
//! `{{user "x"}}` stays in the strings. As for HCL, the engine expands it when a plugin's settings
//! are read.

use oast_model::document::suggest::nearest_match;

use super::hcl::{declare_variable, untyped_variable};
use super::{BuildBlock, BuildSource, ParsedTemplate};
use crate::problem::{TemplateProblem, TemplateProblems};
use crate::syntax::json::{JsonKind, JsonNode, parse};
use crate::syntax::{ExprKind, HclAttribute, HclBlock, HclBody, HclExpr, HclSpan};
use crate::value::HclNumber;

/// The top-level keys of a template.
const KEYS: [&str; 9] = [
    "builders",
    "description",
    "error-cleanup-provisioner",
    "min_packer_version",
    "post-processors",
    "provisioners",
    "push",
    "sensitive-variables",
    "variables",
];

/// Reports unknown top-level keys. A misspelled one is an error, because its content would be lost.
fn check_keys(json: &JsonNode, problems: &mut TemplateProblems) {
    for (name, span, _) in json.entries() {
        // A key that begins with `_` is a comment.
        if KEYS.contains(&name.as_str()) || name.starts_with('_') {
            continue;
        }
        let near = nearest_match(name, KEYS);
        let problem = TemplateProblem::unknown_key(*span, name, "the template", near);
        problems.push(match near {
            Some("description" | "min_packer_version" | "push") | None => problem.warning(),
            Some(_) => problem,
        });
    }
}

/// Adds what a template declares.
pub(super) fn read_declarations(
    text: &str,
    file: u16,
    template: &mut ParsedTemplate,
    problems: &mut TemplateProblems,
) {
    let Some(json) = problems.take(parse(text, file)) else {
        return;
    };
    template.is_json = true;
    check_keys(&json, problems);
    let secret = json
        .get("sensitive-variables")
        .map(JsonNode::items)
        .unwrap_or_default();
    let secret: Vec<&str> = secret.iter().filter_map(JsonNode::text).collect();
    for (name, span, value) in json
        .get("variables")
        .map(JsonNode::entries)
        .unwrap_or_default()
    {
        // `null` means that a value is required.
        let default = (value.kind != JsonKind::Null).then(|| json_to_expr(value));
        let mut variable = untyped_variable(name.clone(), *span, default);
        variable.is_sensitive = secret.contains(&name.as_str());
        declare_variable(template, problems, variable);
    }
    let mut build = BuildBlock {
        span: json.span,
        ..BuildBlock::default()
    };
    for builder in json
        .get("builders")
        .map(JsonNode::items)
        .unwrap_or_default()
    {
        let Some(block) = json_to_block(builder, "source", problems) else {
            continue;
        };
        let kind = block.labels[0].0.clone();
        let name = builder
            .get("name")
            .and_then(JsonNode::text)
            .unwrap_or(&kind)
            .to_owned();
        let mut block = block;
        block
            .body
            .attributes
            .retain(|attribute| attribute.name != "name");
        block.labels.push((name.clone(), block.span));
        build.sources.push(BuildSource {
            reference: format!("{kind}.{name}"),
            span: block.span,
            body: HclBody::default(),
            item: None,
        });
        template.sources.push(block);
    }
    if build.sources.is_empty() {
        let message = "this template has no `builders`";
        problems.push(TemplateProblem::syntax(json.span, message));
    }
    for provisioner in json
        .get("provisioners")
        .map(JsonNode::items)
        .unwrap_or_default()
    {
        build
            .provisioners
            .extend(json_to_block(provisioner, "provisioner", problems));
    }
    build.cleanup.extend(
        json.get("error-cleanup-provisioner")
            .and_then(|one| json_to_block(one, "error-cleanup-provisioner", problems)),
    );
    for row in json
        .get("post-processors")
        .map(JsonNode::items)
        .unwrap_or_default()
    {
        let single = std::slice::from_ref(row);
        let row = if matches!(row.kind, JsonKind::List(_)) {
            row.items()
        } else {
            single
        };
        let row = row
            .iter()
            .filter_map(|one| json_to_block(one, "post-processor", problems));
        build.processors.push(row.collect());
    }
    template.builds.push(build);
}

/// `{"type": "shell", ...}`; a post-processor may be its type alone.
fn json_to_block(json: &JsonNode, word: &str, problems: &mut TemplateProblems) -> Option<HclBlock> {
    let kind = json.get("type").unwrap_or(json);
    let Some(kind) = kind.text() else {
        let message = format!("a {word} requires a `type`");
        problems.push(TemplateProblem::syntax(json.span, message));
        return None;
    };
    let entries = json.entries().iter().filter(|(name, ..)| name != "type");
    let attributes = entries.map(|(name, span, value)| HclAttribute {
        name: name.clone(),
        span: *span,
        value: json_to_expr(value),
    });
    let mut body = HclBody {
        attributes: attributes.collect(),
        blocks: Vec::new(),
    };
    // A nested object corresponds to an HCL block, except for maps of names.
    let (blocks, attributes) = std::mem::take(&mut body.attributes)
        .into_iter()
        .partition(|attribute: &HclAttribute| BLOCKS.contains(&attribute.name.as_str()));
    body.attributes = attributes;
    let blocks: Vec<HclAttribute> = blocks;
    for inner in blocks {
        if let Some(nested_json) = json.get(&inner.name) {
            let attributes = nested_json
                .entries()
                .iter()
                .map(|(name, span, value)| HclAttribute {
                    name: name.clone(),
                    span: *span,
                    value: json_to_expr(value),
                });
            body.blocks.push(HclBlock {
                kind: inner.name,
                labels: Vec::new(),
                body: HclBody {
                    attributes: attributes.collect(),
                    blocks: Vec::new(),
                },
                span: inner.span,
            });
        }
    }
    Some(HclBlock {
        kind: word.to_owned(),
        labels: vec![(kind.to_owned(), json.span)],
        body,
        span: HclSpan {
            end: json.span.start + 1,
            ..json.span
        },
    })
}

/// Settings of sources that HCL writes as blocks.
const BLOCKS: [&str; 5] = [
    "plan_info",
    "shared_image_gallery",
    "shared_image_gallery_destination",
    "spot",
    "target_region",
];

fn json_to_expr(json: &JsonNode) -> HclExpr {
    let kind = match &json.kind {
        JsonKind::Null => ExprKind::Null,
        JsonKind::Bool(truth) => ExprKind::Bool(*truth),
        JsonKind::Number(number) => {
            HclNumber::parse(number).map_or(ExprKind::Null, ExprKind::Number)
        }
        JsonKind::Text(text) => return HclExpr::text(text.as_str(), json.span),
        JsonKind::List(items) => ExprKind::List(items.iter().map(json_to_expr).collect()),
        JsonKind::Map(entries) => ExprKind::Object(
            entries
                .iter()
                .map(|(name, span, value)| {
                    (HclExpr::text(name.as_str(), *span), json_to_expr(value))
                })
                .collect(),
        ),
    };
    HclExpr::new(kind, json.span)
}

/// Parses a JSON variable file.
pub(super) fn parse_variable_file(
    text: &str,
    file: u16,
    problems: &mut TemplateProblems,
) -> HclBody {
    let Some(json) = problems.take(parse(text, file)) else {
        return HclBody::default();
    };
    let attributes = json
        .entries()
        .iter()
        .map(|(name, span, value)| HclAttribute {
            name: name.clone(),
            span: *span,
            value: json_to_expr(value),
        });
    HclBody {
        attributes: attributes.collect(),
        blocks: Vec::new(),
    }
}

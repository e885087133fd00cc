//! Reads HCL or JSON files into a [`ParsedTemplate`].

mod hcl;
mod json;

use oast_model::document::text::decode;

use crate::files::{FILE_BYTES_MAX, FileKind, TemplateFiles, folder_of, join_path, normalize_path};
use crate::problem::{SourceFiles, TemplateProblem, TemplateProblems};
use crate::syntax::{HclAttribute, HclBlock, HclBody, HclExpr, HclSpan};
use crate::value::HclType;
use crate::value::HclValue;

/// Maximum number of files in a template's directory.
const FILES_MAX: usize = 500;

/// A template as it is written; nothing in it is evaluated yet.
#[derive(Debug, Clone, Default)]
pub struct ParsedTemplate {
    /// Its directory, relative to the repository root.
    pub folder: String,
    /// Whether it is a legacy JSON template, in which `{{user ...}}` refers to variables.
    pub is_json: bool,
    /// The input variables.
    pub variables: Vec<VariableBlock>,
    /// The locals.
    pub locals: Vec<LocalValue>,
    /// `data "type" "name"`
    pub data: Vec<HclBlock>,
    /// `source "type" "name"`
    pub sources: Vec<HclBlock>,
    /// The `build` blocks.
    pub builds: Vec<BuildBlock>,
    /// The required plugins: name, address and version as written.
    pub plugins: Vec<(String, String)>,
    /// Variable files that are loaded automatically.
    pub value_files: Vec<String>,
    /// The other variable files in or below its directory.
    pub optional_value_files: Vec<String>,
}

impl ParsedTemplate {
    /// The span for diagnostics about the whole template.
    pub fn start(&self) -> HclSpan {
        self.builds
            .first()
            .map(|build| build.span)
            .unwrap_or_default()
    }
}

/// `variable "name" { ... }`
#[derive(Debug, Clone)]
pub struct VariableBlock {
    /// Its name.
    pub name: String,
    /// Where it is declared.
    pub span: HclSpan,
    /// Its type.
    pub kind: HclType,
    /// The default value.
    pub default: Option<HclExpr>,
    /// Whether the value must be hidden.
    pub is_sensitive: bool,
    /// Its description.
    pub description: Option<String>,
    /// Its validation rules.
    pub rules: Vec<ValidationRule>,
}

/// `validation { ... }`
#[derive(Debug, Clone)]
pub struct ValidationRule {
    /// The condition that must hold.
    pub condition: HclExpr,
    /// The error message if it does not.
    pub message: Option<HclExpr>,
}

/// A named local value.
#[derive(Debug, Clone)]
pub struct LocalValue {
    /// Its name.
    pub name: String,
    /// Where it is declared.
    pub span: HclSpan,
    /// Its value.
    pub value: HclExpr,
    /// Whether the value must be hidden.
    pub is_sensitive: bool,
}

/// Normalizes a source reference such as `source.qemu.web`, whatever prefix precedes the type.
pub fn normalize_source_ref(raw_reference: &str) -> String {
    match raw_reference.splitn(3, '.').collect::<Vec<_>>().as_slice() {
        [_, kind, name] => format!("{kind}.{name}"),
        _ => raw_reference.to_owned(),
    }
}

/// `build { ... }`
#[derive(Debug, Clone, Default)]
pub struct BuildBlock {
    /// Its name.
    pub name: Option<String>,
    /// Its location.
    pub span: HclSpan,
    /// Its `name` and `sources` attributes, if they need evaluation.
    pub open: Vec<HclAttribute>,
    /// Its sources, each of which is a separate build.
    pub sources: Vec<BuildSource>,
    /// `dynamic` blocks that expand to more sources.
    pub made: Vec<HclBlock>,
    /// The provisioners, in order.
    pub provisioners: Vec<HclBlock>,
    /// The provisioners that run after a failure.
    pub cleanup: Vec<HclBlock>,
    /// The post-processor chains. Each post-processor works on its predecessor's output.
    pub processors: Vec<Vec<HclBlock>>,
}

/// A source as a build uses it.
#[derive(Debug, Clone)]
pub struct BuildSource {
    /// `type.name` of the declared source.
    pub reference: String,
    /// The location of the reference.
    pub span: HclSpan,
    /// The build's own settings for the source, including `name`.
    pub body: HclBody,
    /// For a source from a `dynamic` block: the iterator's name, and the item's key and value.
    pub item: Option<(String, HclValue)>,
}

/// Reads the template at a path: a file, or all templates of a folder.
pub fn read_template(
    files: &dyn TemplateFiles,
    path: &str,
    sources: &mut SourceFiles,
    problems: &mut TemplateProblems,
) -> ParsedTemplate {
    let start = |sources: &mut SourceFiles| HclSpan {
        file: sources.add(path, ""),
        ..HclSpan::default()
    };
    let resolved_path =
        normalize_path(path).and_then(|path| files.kind(&path).map(|kind| (path, kind)));
    let Some((path, kind)) = resolved_path else {
        let message = format!("the template {path} does not exist");
        let hint = "specify a file such as images/web.pkr.hcl, or a directory of such files";
        problems.push(TemplateProblem::reference(start(sources), message).hint(hint));
        return ParsedTemplate::default();
    };
    let mut template = ParsedTemplate::default();
    let mut names = vec![path.clone()];
    template.folder = folder_of(&path).to_owned();
    if kind == FileKind::Folder {
        template.folder.clone_from(&path);
        let inside = |name: &String| folder_of(name) == path;
        let all: Vec<String> = files.below(&path).into_iter().filter(inside).collect();
        let ends = |name: &String, ends: [&str; 2]| ends.iter().any(|end| name.ends_with(end));
        let values = |name: &&String| ends(name, [".auto.pkrvars.hcl", ".auto.pkrvars.json"]);
        template.value_files = all.iter().filter(values).cloned().collect();
        names = all;
        names.retain(|name| ends(name, [".pkr.hcl", ".pkr.json"]));
        let path_display = if path.is_empty() { "." } else { path.as_str() };
        if names.is_empty() {
            let message = format!("the directory `{path_display}` contains no templates");
            let hint = "template file names must end with .pkr.hcl";
            problems.push(TemplateProblem::reference(start(sources), message).hint(hint));
        }
        if names.len() > FILES_MAX {
            let message = format!(
                "the directory `{path_display}` exceeds the limit of {FILES_MAX} templates"
            );
            problems.push(TemplateProblem::refused(start(sources), message));
            names.truncate(FILES_MAX);
        }
    }
    let is_optional = |name: &String| {
        (name.ends_with(".pkrvars.hcl") || name.ends_with(".pkrvars.json"))
            && !template.value_files.contains(name)
    };
    let below = files.below(&template.folder).into_iter();
    template.optional_value_files = below.filter(is_optional).take(FILES_MAX).collect();
    for name in names {
        if let Some((file, text)) = read_source_text(files, &name, sources, problems) {
            if name.ends_with(".pkr.json") {
                let span = HclSpan {
                    file,
                    ..HclSpan::default()
                };
                let message = "HCL in JSON syntax is not supported";
                let hint = "use native HCL syntax; JSON templates with `builders` are supported";
                problems.push(TemplateProblem::refused(span, message).hint(hint));
            } else if name.ends_with(".json") || is_json(&text) {
                json::read_declarations(&text, file, &mut template, problems);
            } else {
                hcl::read_declarations(&text, file, &mut template, problems);
            }
        }
    }
    template
}

/// Reads a file and keeps its text for messages.
pub fn read_source_text(
    files: &dyn TemplateFiles,
    path: &str,
    sources: &mut SourceFiles,
    problems: &mut TemplateProblems,
) -> Option<(u16, String)> {
    let read = files.read(path).and_then(|bytes| {
        if bytes.len() > FILE_BYTES_MAX {
            return Err(format!("it is larger than {FILE_BYTES_MAX} bytes"));
        }
        let text = decode(bytes).map_err(|why| why.to_string())?;
        // With CR as the only line ending, a comment would otherwise hide the rest of the file.
        Ok(match text.trim_end().contains('\n') {
            true => text,
            false => text.replace('\r', "\n"),
        })
    });
    match read {
        Ok(text) => Some((sources.add(path, text.as_str()), text)),
        Err(why) => {
            let span = HclSpan {
                file: sources.add(path, ""),
                ..HclSpan::default()
            };
            problems.push(TemplateProblem::reference(
                span,
                format!("{path} cannot be read: {why}"),
            ));
            None
        }
    }
}

/// Whether a file is a legacy JSON template, which may have any name.
fn is_json(text: &str) -> bool {
    text.trim_start().starts_with('{')
}

/// Parses a variable file: `name = value` lines or a JSON object.
pub fn parse_variable_file(
    text: &str,
    path: &str,
    file: u16,
    problems: &mut TemplateProblems,
) -> HclBody {
    if path.ends_with(".json") || is_json(text) {
        return json::parse_variable_file(text, file, problems);
    }
    let body = crate::syntax::parser::HclParser::new(text, file, problems).file();
    for block in &body.blocks {
        let message = "a variables file cannot contain blocks";
        let hint = format!("use `{} = {{ ... }}`", block.kind);
        problems.push(TemplateProblem::syntax(block.span, message).hint(hint));
    }
    body
}

/// The path of a file relative to the template's directory.
pub fn sibling_path(template: &ParsedTemplate, path: &str) -> String {
    join_path(&template.folder, path)
}

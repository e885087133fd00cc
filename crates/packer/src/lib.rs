//! Reads unmodified Packer templates and converts them to bake steps.
//!
//! ```text
//! files --read--> ParsedTemplate --variables--> TemplateValues --map--> BuildRecipe: base, steps
//!           \_______________________\____________________________\___ each adds TemplateProblems
//! ```
//!
//! This crate does not run Packer. Unsupported features are rejected with a location, a reason and
//! a fix, never silently ignored. Nothing here touches a disk, a clock or a network: files come
//! from [`files::TemplateFiles`], the time is an argument (docs/design/bakes.md#packer-templates).
//!
//! Start reading at [`map`].

pub mod bake;
pub mod engine;
pub mod environment;
pub mod evaluate;
pub mod explain;
pub mod files;
pub mod functions;
pub mod lint;
pub mod map;
mod pattern;
pub mod pipeline;
pub mod problem;
pub mod read;
pub mod settings;
pub mod syntax;
pub mod value;
pub mod variables;

use std::collections::BTreeMap;

use oast_model::document::Diagnostic;
use oast_model::pipeline::{BaseImage, FilePlace};
use oast_model::time::Timestamp;

use crate::environment::EvalEnvironment;
use crate::files::TemplateFiles;
use crate::map::BuildRecipe;
pub use crate::pattern::build_pattern_error;
use crate::problem::{SourceFiles, TemplateProblems};
use crate::read::ParsedTemplate;
use crate::variables::{TemplateValues, VariableInputs};

/// The Packer version that templates see. This crate follows that version's documentation.
pub const PACKER_VERSION: &str = "1.15.0";

/// A request to read a template.
#[derive(Debug, Clone, Default)]
pub struct TemplateRequest {
    /// A file, or a directory whose files form one template.
    pub template: String,
    /// Values of its variables.
    pub given: VariableInputs,
    /// Globs of the builds to include; empty means all.
    pub only: Vec<String>,
    /// Builds and post-processors to exclude.
    pub except: Vec<String>,
    /// A base that overrides the template's source.
    pub base: Option<BaseImage>,
    /// Download locations of ISO and disk images, by their names in the template.
    pub downloads: BTreeMap<String, FilePlace>,
    /// The user that runs the provisioners, in place of the source's `ssh_username`.
    pub user: Option<String>,
    /// Whether the pipeline asks for an Azure VM, so that a marketplace image is used as it is.
    pub wants_azure_vm: bool,
    /// Whether the farm's version does not accept steps with a login yet. They then run as root.
    pub without_logins: bool,
}

/// A loaded template, with all its problems.
#[derive(Debug)]
pub struct LoadedTemplate {
    /// Its declarations.
    pub template: ParsedTemplate,
    /// Its values.
    pub values: TemplateValues,
    /// The recipe of each build.
    pub recipes: Vec<BuildRecipe>,
    /// The files that were read.
    pub sources: SourceFiles,
    /// All problems, by file and line.
    pub problems: Vec<Diagnostic>,
}

impl LoadedTemplate {
    /// Whether an error prevents baking the template.
    pub fn failed(&self) -> bool {
        use oast_model::document::DiagnosticSeverity;
        self.problems
            .iter()
            .any(|problem| problem.severity == DiagnosticSeverity::Error)
    }
}

/// Converts the farm's time to the type that template functions use.
fn to_jiff_timestamp(now: Timestamp) -> jiff::Timestamp {
    let milliseconds = i64::try_from(now.0).unwrap_or(i64::MAX);
    jiff::Timestamp::from_millisecond(milliseconds).unwrap_or(jiff::Timestamp::MAX)
}

/// A template whose sources read answer files, for fuzzing.
const TOLD: &str = r#"
source "qemu" "debian" {
  iso_url        = "debian-13.iso"
  http_directory = "b"
}
source "qemu" "ubuntu" {
  iso_url        = "ubuntu-24.04.iso"
  http_directory = "b"
}
source "qemu" "disk" {
  disk_image = true
  iso_url    = "a.sh"
  cd_files   = ["b/*"]
}
build { sources = ["qemu.debian", "qemu.ubuntu", "qemu.disk"] }
"#;

/// Processes arbitrary bytes as a template, an answer file or cloud-init data, through every stage.
/// Used by the fuzzer and the tests: it must return for any input.
pub fn fuzz_template(bytes: &[u8]) {
    let (form, text) = bytes.split_first().unwrap_or((&0, &[]));
    let (name, template) = match form % 4 {
        0 => ("t.json", text),
        1 => ("t.pkr.hcl", TOLD.as_bytes()),
        _ => ("t.pkr.hcl", text),
    };
    let files = [
        (name, template),
        ("a.sh", text),
        ("b/c", b"x".as_slice()),
        ("b/preseed.cfg", text),
        ("b/user-data", text),
    ];
    let files = files.map(|(name, bytes)| (name.to_owned(), bytes.to_vec()));
    let files = BTreeMap::from(files);
    let mut request = TemplateRequest {
        template: name.to_owned(),
        ..TemplateRequest::default()
    };
    request.given.is_open = form % 2 == 0;
    let read = read(&files, Timestamp(1_767_323_045_000), &request);
    let _ = lint::lint_template(&files, Timestamp(1_767_323_045_000), &request, &read);
    let _ = explain::inspect_template(&read);
    let _ = explain::explain_template(&read, &[]).text();
    let _ = pipeline::pipeline_sections(&read, name, "web");
}

/// Reads a template, evaluates it and maps its builds.
pub fn read(
    files: &dyn TemplateFiles,
    now: Timestamp,
    request: &TemplateRequest,
) -> LoadedTemplate {
    let mut sources = SourceFiles::default();
    let mut problems = TemplateProblems::default();
    let mut template = read::read_template(files, &request.template, &mut sources, &mut problems);
    let folder = template.folder.clone();
    let around = EvalEnvironment {
        files,
        folder: &folder,
        now: to_jiff_timestamp(now),
        environment: None,
    };
    let inputs = &request.given;
    let values = variables::resolve_values(&template, inputs, around, &mut sources, &mut problems);
    map::resolve_builds(&mut template, &values, around, &mut problems);
    let recipes = map::map_builds(
        &template,
        &values,
        around,
        request,
        &mut sources,
        &mut problems,
    );
    LoadedTemplate {
        problems: sources.diagnostics(&problems),
        template,
        values,
        recipes,
        sources,
    }
}

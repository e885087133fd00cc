//! Maps a template's builds to a base and steps.
//!
//! - [`source`](self::source): a build's base; [`installer`](self::installer) and
//!   [`seed`](self::seed): the configuration applied before the first provisioner, which
//!   [`answers`](self::answers) turns into a step; [`iso`](self::iso): installers that are booted.
//! - [`shell`](self::shell), [`upload`](self::upload), [`play`](self::play): provisioners.
//! - [`login`](self::login): the account that provisioners expect; [`python`](self::python):
//!   values of files that Python reads.
//! - [`processor`](self::processor): post-processors.
//!
//! Every setting that affects the image is supported, rejected or warned about. Settings that only
//! affect Packer's build VM are named in a note ([`unused`](self::unused)).

mod answers;
mod clouds;
pub mod command;
mod expansion;
mod installer;
mod inventory;
mod iso;
mod kernel;
mod launcher;
mod login;
mod machine;
mod mapper;
mod play;
mod processor;
mod python;
mod script;
mod seed;
mod shell;
mod source;
mod sysprep;
#[cfg(test)]
mod tests;
mod unused;
mod upload;
mod vendor;
mod windows;

use std::collections::{BTreeMap, BTreeSet};

use oast_model::document::DiagnosticCode;
use oast_model::pipeline::{Arch, BakeStep, BaseImage, DiskSpec, FilePlace, OsFamily};

use crate::TemplateRequest;
use crate::environment::EvalEnvironment;
use crate::evaluate::{EvalScope, HclEvaluator, ScopeFrame};
use crate::pattern::{PackerPattern, PatternLanguage};
use crate::problem::{SourceFiles, TemplateProblem, TemplateProblems};
use crate::read::{BuildBlock, BuildSource, ParsedTemplate, normalize_source_ref};
use crate::settings::{self, BlockSettings};
use crate::syntax::{HclBlock, HclSpan};
use crate::value::{DeferredReference, DeferredValue, HclValue};
use crate::variables::TemplateValues;
use expansion::JsonExpansion;
use mapper::BuildMapper;

/// Maximum total of provisioners and post-processors across the requested builds. Each build has
/// its own copies, and more would take minutes and gigabytes. A typical template has about ten.
pub const PARTS_MAX: usize = 10_000;
/// Maximum number of steps generated from them.
const STEPS_MAX: usize = 50_000;

pub use play::CHECK_PLAYS;
pub use source::ImageDestination;
pub(crate) use source::download_entry;

/// One build of one source: one image.
#[derive(Debug, Clone)]
pub struct BuildRecipe {
    /// `type.name`, with the build's name before it when it has one.
    pub name: String,
    /// Where its source is declared.
    pub span: HclSpan,
    /// The base; `None` if the source was rejected.
    pub base: Option<BaseImage>,
    /// The base to suggest if there is none.
    pub nearest_base: Option<BaseImage>,
    /// The source's architecture.
    pub arch: Arch,
    /// The packages to install if the base is bootstrapped from packages.
    pub packages: Vec<String>,
    /// The disk.
    pub disk: DiskSpec,
    /// The sizes of the build VM, if the base is on Azure.
    pub sizes: Vec<String>,
    /// Packer's default login, which applies only if the pipeline names it.
    pub implied_login: Option<&'static str>,
    /// The image's destination according to the template.
    pub destination: ImageDestination,
    /// The initial machine configuration, the provisioners and the post-processors, in order.
    pub parts: Vec<TemplatePart>,
    /// Variables and secrets that need a value before this can be baked.
    pub needs: BTreeSet<String>,
    /// ISO and disk images local to the Packer user's machine. The pipeline must supply download
    /// locations for them.
    pub absent: BTreeSet<String>,
}

impl BuildRecipe {
    /// All steps, in order.
    pub fn steps(&self) -> impl Iterator<Item = &BakeStep> {
        self.parts.iter().flat_map(|part| match &part.fate {
            PartOutcome::Steps(steps) => steps.as_slice(),
            _ => &[],
        })
    }

    /// Whether all of it is supported.
    pub fn is_supported(&self) -> bool {
        self.base.is_some()
            && self
                .parts
                .iter()
                .all(|part| part.fate != PartOutcome::Refused)
    }
}

/// A provisioner, a post-processor, or the source's initial machine configuration.
#[derive(Debug, Clone, PartialEq)]
pub struct TemplatePart {
    /// `provisioner`, `post-processor`, `installer`, `cloud-init`, `account`, `deprovision` or
    /// `source`.
    pub kind: String,
    /// Its type, such as `shell`, the file that was read, or the account's name.
    pub label: String,
    /// Its location.
    pub span: HclSpan,
    /// What it maps to.
    pub fate: PartOutcome,
    /// Notes about the mapping.
    pub notes: Vec<String>,
}

/// What a part of a template maps to.
#[derive(Debug, Clone, PartialEq)]
pub enum PartOutcome {
    /// These steps.
    Steps(Vec<BakeStep>),
    /// It is not needed. The notes explain why.
    Nothing,
    /// It is not supported. A problem explains why.
    Refused,
}

/// Evaluates the names and sources of builds where they are not literals.
pub fn resolve_builds(
    template: &mut ParsedTemplate,
    values: &TemplateValues,
    around: EvalEnvironment<'_>,
    problems: &mut TemplateProblems,
) {
    let evaluator = HclEvaluator::new(around);
    for build in &mut template.builds {
        for attribute in build.open.clone() {
            let span = attribute.value.span;
            let value = evaluator.value(&attribute.value, EvalScope::of(&values.roots));
            let Some(value) = problems.take(value) else {
                continue;
            };
            if attribute.name == "name" {
                build.name = value.to_text().filter(|name| !name.is_empty());
                continue;
            }
            let names = match &value {
                HclValue::List(items) => items.iter().map(HclValue::to_text).collect(),
                _ => None::<Vec<String>>,
            };
            let Some(names) = names else {
                let problem = match value.find_deferred() {
                    Some(later) => {
                        let reference = later.first_dependency().reference();
                        let message = format!("the list of sources depends on `{reference}`");
                        TemplateProblem::expression(span, message).hint("give it a value")
                    }
                    None => {
                        let message = "`sources` must be a list such as [\"source.qemu.web\"]";
                        TemplateProblem::expression(span, message)
                    }
                };
                problems.push(problem);
                continue;
            };
            let named_sources = names.iter().map(|name| BuildSource {
                reference: normalize_source_ref(name),
                span,
                body: crate::syntax::HclBody::default(),
                item: None,
            });
            build.sources.extend(named_sources);
        }
        for block in std::mem::take(&mut build.made) {
            let dynamic_result = dynamic_sources(&evaluator, &block, EvalScope::of(&values.roots));
            build
                .sources
                .extend(problems.take(dynamic_result).unwrap_or_default());
        }
    }
}

/// Expands a `dynamic` block into sources.
fn dynamic_sources(
    evaluator: &HclEvaluator<'_>,
    block: &HclBlock,
    scope: EvalScope<'_>,
) -> Result<Vec<BuildSource>, Box<TemplateProblem>> {
    let dynamic_block = settings::DynamicBlock::read(evaluator, block, scope)?;
    let source = |item: &HclValue| {
        let frame = ScopeFrame::new(dynamic_block.iterator, item, scope.frame);
        let scope = EvalScope {
            frame: Some(&frame),
            ..scope
        };
        Ok(BuildSource {
            reference: normalize_source_ref(&dynamic_block.labels(evaluator, scope)?.join(".")),
            span: block.span,
            body: dynamic_block.content.clone(),
            item: Some((dynamic_block.iterator.to_owned(), item.clone())),
        })
    };
    dynamic_block.items.iter().map(source).collect()
}

/// A requested build of a source.
struct ChosenBuild<'a> {
    build: &'a BuildBlock,
    /// The source as the build uses it.
    used: &'a BuildSource,
    /// The source's declaration.
    source: &'a HclBlock,
    name: String,
    /// The name with its type, and with the build's name if it has one.
    full: String,
}

/// Maps the requested builds.
pub fn map_builds(
    template: &ParsedTemplate,
    values: &TemplateValues,
    around: EvalEnvironment<'_>,
    request: &TemplateRequest,
    files: &mut SourceFiles,
    problems: &mut TemplateProblems,
) -> Vec<BuildRecipe> {
    // All builds share one evaluation budget.
    let evaluator = HclEvaluator::new(around);
    let json = template.is_json.then_some(JsonExpansion { values, around });
    let (chosen, names) = select_builds(template, values, &evaluator, json, request, problems);
    let parts = chosen.iter().map(|chosen| {
        let processors: usize = chosen.build.processors.iter().map(Vec::len).sum();
        1 + chosen.build.provisioners.len() + processors
    });
    let mut size = parts.sum::<usize>();
    let first = chosen.first().map_or("", |chosen| chosen.full.as_str());
    if size > PARTS_MAX {
        problems.push(too_large(template, chosen.len(), first));
        return Vec::new();
    }
    let mut recipes = Vec::new();
    let mut roots = values.roots.clone();
    for one in &chosen {
        let (build, name) = (one.build, one.name.as_str());
        let kind = one.source.labels[0].0.as_str();
        let fields = [("name", name), ("type", kind)];
        let fields = fields.map(|(key, value)| (key.to_owned(), HclValue::from(value)));
        roots.insert("source", HclValue::Object(fields.into()));
        roots.insert("build", of_machine("build"));
        let build_name = build.name.as_deref().unwrap_or_default();
        roots.insert("build.name", HclValue::from(build_name));
        let mut mapper = BuildMapper {
            template,
            values,
            around,
            is_open: request.given.is_open,
            os: OsFamily::Linux,
            on_azure: false,
            has_disk_base: false,
            downloads: &request.downloads,
            absent: BTreeSet::new(),
            laid_out: Vec::new(),
            has_logins: !request.without_logins,
            account: None,
            login: None,
            deprovisioned_at: None,
            removes_login: false,
            sealing: Vec::new(),
            name,
            kind,
            files,
            problems,
            needs: BTreeSet::new(),
        };
        let scope = EvalScope::of(&roots);
        let mut settings = settings::evaluate_block(&evaluator, one.source, scope, mapper.problems);
        let own = HclBlock {
            kind: "source".to_owned(),
            labels: Vec::new(),
            body: one.used.body.clone(),
            span: one.used.span,
        };
        let item = one.used.item.as_ref();
        let frame = item.map(|(iterator, item)| ScopeFrame::new(iterator, item, None));
        let its_own = EvalScope {
            frame: frame.as_ref(),
            ..scope
        };
        settings.override_with(settings::evaluate_block(
            &evaluator,
            &own,
            its_own,
            mapper.problems,
        ));
        settings.ignore(["name"]);
        if let Some(json) = json {
            json.apply(&mut settings);
        }
        let build_start = source::map_source(&mut mapper, &settings, request, &build.provisioners);
        let account = login::choose_login_account(&mut mapper, &settings, request.user.as_deref());
        let user = mapper.account.as_deref().map(HclValue::from);
        roots.insert(
            "build.User",
            user.unwrap_or_else(|| of_machine("build.User")),
        );
        let scope = EvalScope::of(&roots);
        let provisioners =
            settings::evaluate_blocks(&evaluator, &build.provisioners, scope, mapper.problems);
        // A `dynamic` block can expand to any number of provisioners.
        size += provisioners.len().saturating_sub(build.provisioners.len());
        let mut parts: Vec<TemplatePart> = build_start.told.into_iter().collect();
        let first_own = parts.len();
        for mut provisioner in provisioners {
            if let Some(json) = json {
                json.apply(&mut provisioner);
            }
            unused::warn_about_filters(&mut mapper, &provisioner, &names);
            if let Some(part) = map_provisioner(&mut mapper, &mut provisioner) {
                parts.push(part);
            }
        }
        if request.user.is_none() {
            login::warn_about_root(&mut mapper, &settings, &parts[first_own..]);
        }
        login::add_parts(&mapper, &settings, account, &mut parts, first_own);
        map_post_processors(&mut mapper, &evaluator, build, scope, request, &mut parts);
        // The settings of a rejected source were not read to the end.
        if build_start.base.is_some() {
            parts.extend(unused::report_unused_settings(&mut mapper, &settings));
        }
        let recipe = BuildRecipe {
            name: one.full.clone(),
            span: one.used.span,
            base: build_start.base,
            nearest_base: build_start.nearest_base,
            arch: build_start.arch,
            packages: build_start.packages,
            disk: build_start.disk,
            sizes: build_start.sizes,
            implied_login: login::implied_login(&mapper, &settings),
            destination: build_start.destination,
            parts,
            needs: mapper.needs,
            absent: mapper.absent,
        };
        // Each script in a list is a step.
        size += recipe.steps().count();
        recipes.push(recipe);
        if size > PARTS_MAX + STEPS_MAX {
            // Use none of them, so that a partial result is not mistaken for the whole.
            problems.push(too_large(template, chosen.len(), first));
            return Vec::new();
        }
    }
    report_unmatched_filter(template, request, &names, problems);
    if chosen.is_empty() && !names.is_empty() && !problems.failed() {
        let message = "no build in the template is selected";
        let problem = TemplateProblem::reference(template.start(), message);
        problems.push(problem.hint("change `only` or `except` to select a build"));
    }
    report_unused_downloads(template, request, &recipes, problems);
    recipes
}

/// A value that is known only while Packer's own machine runs.
fn of_machine(name: &str) -> HclValue {
    let reference = DeferredReference::Machine(name.to_owned());
    HclValue::Later(DeferredValue::of(reference))
}

/// The selected builds, and the names of all builds.
fn select_builds<'a>(
    template: &'a ParsedTemplate,
    values: &TemplateValues,
    evaluator: &HclEvaluator<'_>,
    json: Option<JsonExpansion<'_>>,
    request: &TemplateRequest,
    problems: &mut TemplateProblems,
) -> (Vec<ChosenBuild<'a>>, Vec<String>) {
    let name = |block: &HclBlock| {
        let labels: Vec<&str> = block
            .labels
            .iter()
            .map(|(label, _)| label.as_str())
            .collect();
        labels.join(".")
    };
    let mut declared: BTreeMap<String, &HclBlock> = BTreeMap::new();
    for source in &template.sources {
        declared.entry(name(source)).or_insert(source);
    }
    let (mut chosen, mut names) = (Vec::new(), Vec::new());
    let (only, except) = (
        filter_patterns(&request.only),
        filter_patterns(&request.except),
    );
    for build in &template.builds {
        for used in &build.sources {
            let Some(source) = declared.get(&used.reference).copied() else {
                if !problems.is_full() {
                    report_undeclared_source(&declared, used, problems);
                }
                continue;
            };
            let item = used.item.as_ref();
            let frame = item.map(|(iterator, item)| ScopeFrame::new(iterator, item, None));
            let own_name = used.body.attribute("name").and_then(|name| {
                let scope = EvalScope {
                    frame: frame.as_ref(),
                    ..EvalScope::of(&values.roots)
                };
                problems
                    .take(evaluator.value(&name.value, scope))?
                    .to_text()
            });
            let raw_name = own_name.unwrap_or_else(|| source.labels[1].0.clone());
            let name = json.map_or_else(|| raw_name.clone(), |json| json.text(&raw_name));
            let short = format!("{}.{name}", source.labels[0].0);
            let full = match &build.name {
                Some(build) => format!("{build}.{short}"),
                None => short,
            };
            names.push(full.clone());
            // Filters may also name a build as it is written, with its expressions.
            let unexpanded = format!("{}.{raw_name}", source.labels[0].0);
            let all = [full.as_str(), &name, &raw_name, &unexpanded];
            let is_expanded = name != raw_name;
            if is_expanded {
                names.push(unexpanded.clone());
            }
            if is_selected(&only, &except, &all[..if is_expanded { 4 } else { 2 }]) {
                chosen.push(ChosenBuild {
                    build,
                    used,
                    source,
                    name,
                    full,
                });
            }
        }
    }
    (chosen, names)
}

fn too_large(template: &ParsedTemplate, builds: usize, first: &str) -> TemplateProblem {
    let message = format!(
        "{builds} builds with all their provisioners and post-processors exceed the limit of \
         {PARTS_MAX} parts or {STEPS_MAX} steps"
    );
    let hint = format!("select a single build, for example with `only: [{first}]`");
    TemplateProblem::new(DiagnosticCode::TooLarge, template.start(), message).hint(hint)
}

/// Reports download locations in the pipeline that the template does not use.
fn report_unused_downloads(
    template: &ParsedTemplate,
    request: &TemplateRequest,
    recipes: &[BuildRecipe],
    problems: &mut TemplateProblems,
) {
    let is_used = |place: &FilePlace| {
        recipes.iter().any(|recipe| match &recipe.base {
            Some(BaseImage::File(file)) => match &file.place {
                FilePlace::Installer(installation) => installation.disc == *place,
                own => own == place,
            },
            _ => false,
        })
    };
    for (name, _) in request
        .downloads
        .iter()
        .filter(|(_, place)| !is_used(place))
    {
        let message = format!("`downloads` refers to `{name}`, but no build uses that file");
        let hint = "use the exact value of `iso_url`";
        let problem = TemplateProblem::reference(template.start(), message).hint(hint);
        problems.push(problem.warning());
    }
}

/// The well-formed patterns of `-only` or `-except`. [`report_unmatched_filter`] reports the others.
fn filter_patterns(texts: &[String]) -> Vec<PackerPattern> {
    let parse = |text: &String| PackerPattern::parse(text, PatternLanguage::Names).ok();
    texts.iter().filter_map(parse).collect()
}

/// Whether `-only` and `-except` select a build.
fn is_selected(only: &[PackerPattern], except: &[PackerPattern], names: &[&str]) -> bool {
    let matches = |pattern: &PackerPattern| names.iter().any(|name| pattern.matches(name));
    (only.is_empty() || only.iter().any(matches)) && !except.iter().any(matches)
}

/// Reports a filter that is malformed or matches no build.
fn report_unmatched_filter(
    template: &ParsedTemplate,
    request: &TemplateRequest,
    names: &[String],
    problems: &mut TemplateProblems,
) {
    let span = template.start();
    for text in request.only.iter().chain(&request.except) {
        if let Err(message) = PackerPattern::parse(text, PatternLanguage::Names) {
            problems.push(TemplateProblem::reference(span, message));
            return;
        }
    }
    let unmatched = |key: &str, text: &str, pattern: &PackerPattern| {
        let own = |name: &String| {
            name.rsplit('.')
                .next()
                .is_some_and(|name| pattern.matches(name))
        };
        if names.iter().any(|name| pattern.matches(name) || own(name)) {
            return None;
        }
        let message = format!("`{key}` refers to `{text}`, but no build has that name");
        let listed_names = names.iter().filter(|name| !name.contains("{{"));
        let listed_names: Vec<&str> = listed_names.take(20).map(String::as_str).collect();
        let hint = format!("the builds are: {}", listed_names.join(", "));
        Some(TemplateProblem::reference(span, message).hint(hint))
    };
    for (text, pattern) in request.only.iter().zip(filter_patterns(&request.only)) {
        if let Some(problem) = unmatched("only", text, &pattern) {
            problems.push(problem);
        }
    }
    for (text, pattern) in request.except.iter().zip(filter_patterns(&request.except)) {
        let problem = unmatched("except", text, &pattern);
        if let Some(problem) = problem.filter(|_| !may_match_processor(template, &pattern)) {
            problems.push(problem.warning());
        }
    }
    if template.builds.is_empty() && !problems.failed() {
        let message = "the template has no `build`";
        let hint = "the template's builds may be in another file: specify the directory";
        problems.push(TemplateProblem::reference(span, message).hint(hint));
    }
}

/// Whether a post-processor has a matching type, or a name that is known only once it is evaluated.
fn may_match_processor(template: &ParsedTemplate, pattern: &PackerPattern) -> bool {
    let chains = template.builds.iter().flat_map(|build| &build.processors);
    chains.flatten().any(|block| {
        block.kind == "dynamic"
            || block.body.attribute("name").is_some()
            || block.labels.iter().any(|(label, _)| pattern.matches(label))
    })
}

/// Reports a build that refers to an undeclared source.
fn report_undeclared_source(
    declared: &BTreeMap<String, &HclBlock>,
    used: &BuildSource,
    problems: &mut TemplateProblems,
) {
    let message = format!("no source `{}` is declared", used.reference);
    let names = declared.keys().map(String::as_str);
    let near = oast_model::document::suggest::nearest_match(&used.reference, names);
    let hint = match near {
        Some(near) => format!("did you mean `{near}`?"),
        None => "it may be in another file: specify the template's directory".to_owned(),
    };
    problems.push(TemplateProblem::reference(used.span, message).hint(hint));
}

/// Maps a provisioner, unless it does not apply to this source.
fn map_provisioner(
    mapper: &mut BuildMapper<'_>,
    settings: &mut BlockSettings,
) -> Option<TemplatePart> {
    if !mapper.applies_to_source(settings) {
        return None;
    }
    let source = format!("{}.{}", mapper.kind, mapper.name);
    if let Some(over) = settings.get("override").cloned() {
        match &over.value {
            HclValue::Object(all) => {
                let own = all.get(mapper.name).or_else(|| all.get(&source));
                if let Some(HclValue::Object(own)) = own {
                    settings.extend(&own.clone(), over.span);
                }
            }
            other => {
                let message = format!("`override` must be an object, found {}", other.kind());
                mapper
                    .problems
                    .push(TemplateProblem::expression(over.span, message));
            }
        }
    }
    let mut notes = Vec::new();
    let steps = if settings.is_broken {
        // Its settings have not been read.
        settings.ignore_all();
        Err(crate::problem::ErrorReported)
    } else {
        match settings.label.as_str() {
            "shell" => shell::map_shell_provisioner(mapper, settings, &mut notes),
            "file" => upload::map_file_provisioner(mapper, settings, &mut notes),
            "ansible" | "ansible-local" if mapper.os == OsFamily::Windows => {
                settings.ignore_all();
                let message = "Ansible can manage Windows only remotely, and a bake cannot connect to its Azure VM";
                let hint = "use `powershell` provisioners instead";
                Err(mapper.refuse(settings.span, message, hint))
            }
            "ansible" | "ansible-local" => play::map_ansible(mapper, settings, &mut notes),
            "powershell" | "windows-shell" if mapper.os == OsFamily::Windows => {
                windows::map_script_provisioner(mapper, settings, &mut notes)
            }
            "windows-update" if mapper.os == OsFamily::Windows => {
                windows::map_windows_update(mapper, settings)
            }
            "windows-restart" if mapper.os == OsFamily::Windows => {
                settings.ignore_all();
                notes.push("the machine restarts after every step".to_owned());
                Ok(Vec::new())
            }
            "breakpoint" => {
                settings.ignore(["disable", "note"]);
                notes.push("a bake does not wait for user input".to_owned());
                Ok(Vec::new())
            }
            _ => {
                let error_reported = processor::refuse_provisioner(mapper, settings);
                settings.ignore_all();
                Err(error_reported)
            }
        }
    };
    if steps.as_ref().is_ok_and(|steps| !steps.is_empty()) {
        let pauses = ["pause_before", "pause_after"].into_iter();
        notes.extend(
            pauses
                .filter(|name| settings.get(name).is_some())
                .map(|name| {
                    format!("`{name}` is not used: a step starts when the system is ready")
                }),
        );
    }
    // A misspelled setting often causes other errors too.
    let settings_check = mapper.reject_unknown_settings(settings);
    let fate = match steps {
        Err(_) => PartOutcome::Refused,
        Ok(_) if settings_check.is_err() => PartOutcome::Refused,
        Ok(steps) if steps.is_empty() => PartOutcome::Nothing,
        Ok(steps) => PartOutcome::Steps(steps),
    };
    Some(TemplatePart {
        kind: settings.kind.clone(),
        label: settings.label.clone(),
        span: settings.span,
        fate,
        notes,
    })
}

fn map_post_processors(
    mapper: &mut BuildMapper<'_>,
    evaluator: &HclEvaluator<'_>,
    build: &BuildBlock,
    scope: EvalScope<'_>,
    request: &TemplateRequest,
    parts: &mut Vec<TemplatePart>,
) {
    for cleanup in &build.cleanup {
        parts.push(TemplatePart {
            kind: cleanup.kind.clone(),
            label: cleanup
                .labels
                .first()
                .map_or(String::new(), |(label, _)| label.clone()),
            span: cleanup.span,
            fate: PartOutcome::Nothing,
            notes: vec!["not needed: a failed step leaves nothing to clean up".to_owned()],
        });
    }
    let except = filter_patterns(&request.except);
    for row in &build.processors {
        for mut told in settings::evaluate_blocks(evaluator, row, scope, mapper.problems) {
            if mapper.template.is_json {
                let (values, around) = (mapper.values, mapper.around);
                JsonExpansion { values, around }.apply(&mut told);
            }
            let name = told.get("name").and_then(|name| name.value.to_text());
            let name = name.unwrap_or_else(|| told.label.clone());
            if except.iter().any(|pattern| pattern.matches(&name)) {
                // Packer ends the chain at an excluded post-processor.
                break;
            }
            if !mapper.applies_to_source(&told) {
                continue;
            }
            let mut notes = Vec::new();
            let fate = match processor::map_post_processor(mapper, &told, &mut notes) {
                Ok(()) => PartOutcome::Nothing,
                Err(_) => PartOutcome::Refused,
            };
            parts.push(TemplatePart {
                kind: told.kind.clone(),
                label: told.label.clone(),
                span: told.span,
                fate,
                notes,
            });
        }
    }
}

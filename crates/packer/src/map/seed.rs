//! Files that a source supplies to its VM, on an ISO image or over HTTP, for installation or first
//! boot.

use oast_model::document::yaml::YamlDialect;
use oast_model::document::{TextSpan, YamlNode};
use oast_model::pipeline::rules::COMMAND_BYTES_MAX;
use oast_model::pipeline::{RunStep, StepAction};

use super::answers::{InstallerAnswers, UNKNOWN, cloud, has_placeholder, text_of};
use super::mapper::{BuildMapper, MapResult, PATIENCE};
use super::{PartOutcome, TemplatePart, kernel, machine, shell};
use crate::files::{FileKind, join_path, normalize_path, resolve_template_path as place};
use crate::pattern::{PackerPattern, PatternLanguage};
use crate::problem::TemplateProblem;
use crate::settings::BlockSettings;
use crate::syntax::HclSpan;
use crate::value::HclValue;

/// The kind name of this template part.
const KIND: &str = "cloud-init";

/// A file that the machine reads.
#[derive(Debug)]
pub(super) struct SeedFile {
    /// Its path in the repository, or its name if the text is inline in the template.
    pub(super) name: String,
    pub(super) text: String,
    /// The setting that names it.
    pub(super) span: HclSpan,
}

impl SeedFile {
    /// The template part for this file.
    pub(super) fn part(&self, kind: &str, fate: PartOutcome) -> TemplatePart {
        TemplatePart {
            kind: kind.to_owned(),
            label: self.name.clone(),
            span: self.span,
            fate,
            notes: Vec::new(),
        }
    }

    /// Parses the file as cloud-init and Ubuntu's installer do. Errors are reported at their line.
    pub(super) fn document(&self, mapper: &mut BuildMapper<'_>) -> MapResult<Option<YamlNode>> {
        if !has_placeholder(&self.text) {
            return mapper.yaml(&self.name, &self.text, YamlDialect::CloudInit);
        }
        // A missing value may expand to more than a string, so a parse error is not conclusive.
        let saved_problems = mapper.problems.clone();
        let read = mapper.yaml(&self.name, &self.text, YamlDialect::CloudInit);
        read.or_else(|noted| {
            *mapper.problems = saved_problems;
            match mapper.is_open {
                true => Ok(None),
                false => {
                    let message = format!("{}: {UNKNOWN}", self.name);
                    mapper.refuse(self.span, message, "give it a value");
                    Err(noted)
                }
            }
        })
    }
}

/// Finds the file with this name. Logins are irrelevant, so a key or password in it may be unknown.
/// `served` is its directory below `http_directory`, if the VM fetches it from Packer's HTTP
/// server.
pub(super) fn find_seed_file(
    mapper: &mut BuildMapper<'_>,
    settings: &BlockSettings,
    name: &str,
    served: Option<&str>,
) -> MapResult<Option<SeedFile>> {
    for key in ["cd_content", "http_content"] {
        let Some(setting) = settings.get(key).cloned() else {
            continue;
        };
        let HclValue::Object(files) = &setting.value else {
            continue;
        };
        let files = files.iter();
        let name_matches: Vec<_> = files
            .filter(|(path, _)| path.rsplit('/').next() == Some(name))
            .collect();
        let folder = served.filter(|_| key == "http_content").unwrap_or_default();
        let expected_path = normalize_path(&format!("{folder}/{name}"));
        let exact = name_matches
            .iter()
            .find(|(path, _)| normalize_path(path) == expected_path);
        let seed_file = match (exact, name_matches.as_slice()) {
            (Some(seed_file), _) => Some(seed_file),
            (None, _) if !folder.is_empty() => None,
            (None, []) => None,
            // The template may pass its URL in a way that is not recognized.
            (None, [only]) => Some(only),
            (None, _) => {
                let message =
                    format!("`{key}` has several files named `{name}`, and no URL selects one");
                return Err(mapper.refuse(
                    setting.span,
                    message,
                    "keep only the one that the machine reads",
                ));
            }
        };
        if let Some((_, content)) = seed_file {
            return Ok(Some(SeedFile {
                name: name.to_owned(),
                text: text_of(mapper, content, setting.span, &[])?,
                span: setting.span,
            }));
        }
    }
    for setting in ["cd_files", "floppy_files"] {
        for file in mapper.list(settings, setting)? {
            let raw_path = mapper.text_of(&file.value, file.span, &[])?;
            let seed_file = read_seed_file(mapper, &raw_path, name, file.span)?;
            if seed_file.is_some() {
                return Ok(seed_file);
            }
        }
    }
    let (Some(below), Some(folder)) = (served, mapper.text(settings, "http_directory")?) else {
        return Ok(None);
    };
    let setting = settings.get("http_directory");
    let span = setting.map_or(settings.span, |setting| setting.span);
    let folder = format!("{folder}/{}", below.trim_start_matches('/'));
    read_seed_file(mapper, &folder, name, span)
}

/// Reads the file if a setting names it, its directory or a matching pattern.
fn read_seed_file(
    mapper: &mut BuildMapper<'_>,
    raw_path: &str,
    name: &str,
    span: HclSpan,
) -> MapResult<Option<SeedFile>> {
    let (folder, last) = raw_path.rsplit_once('/').unwrap_or((".", raw_path));
    let path = if last == name {
        mapper.path(raw_path, span)?.0
    } else {
        let pattern = PackerPattern::parse(last, PatternLanguage::Files);
        let inside = match pattern.is_ok_and(|pattern| pattern.matches(name)) {
            true => format!("{folder}/{name}"),
            false => format!("{raw_path}/{name}"),
        };
        match place(mapper.around.files, mapper.around.folder, &inside) {
            Ok(path) => path,
            Err(_) => return Ok(None),
        }
    };
    if mapper.around.files.kind(&path) != Some(FileKind::File) {
        return Ok(None);
    }
    Ok(Some(SeedFile {
        text: mapper.utf8(&path, span)?,
        name: path,
        span,
    }))
}

/// Maps the cloud-init data for a disk's first boot. `is_fresh` means that the system is built from
/// the newest packages.
pub(super) fn map_cloud_init(
    mapper: &mut BuildMapper<'_>,
    settings: &BlockSettings,
    is_fresh: bool,
) -> MapResult<Option<TemplatePart>> {
    let arguments = settings.get("qemuargs").cloned();
    let words = arguments
        .as_ref()
        .map(|setting| setting.value.to_json().to_string())
        .unwrap_or_default();
    let is_served = words.contains("seedfrom") || words.contains("ds=nocloud");
    let folder = served_folder(&words).filter(|_| is_served);
    let served = folder.or_else(|| is_served.then_some(""));
    let seed = find_seed_file(mapper, settings, "user-data", served)?;
    let span = arguments.map_or(settings.span, |setting| setting.span);
    if let (None, Some(folder)) = (&seed, folder)
        && !(mapper.is_open && has_unset_variable(settings))
    {
        let path = join_path(folder, "user-data");
        let message = format!(
            "`qemuargs` makes cloud-init fetch `/{path}`, which this source does not serve"
        );
        let hint = "put the file in `http_directory` or `http_content`";
        return Err(mapper.refuse(span, message, hint));
    }
    if let Some(vendor) = find_seed_file(mapper, settings, "vendor-data", served)? {
        warn_about_vendor_data(mapper, &vendor);
    }
    if ["-cdrom", "-fda", ".iso"]
        .iter()
        .any(|word| words.contains(word))
    {
        let message = "the ISO image in `qemuargs` is not read, so its first-boot settings are \
            not applied to the image";
        push_seed_warning(mapper, span, message);
    }
    if let Some(typed) = settings.get("boot_command").cloned()
        && types_text(&typed.value)
    {
        let message =
            "the keystrokes in `boot_command` do not affect the image, because no VM boots";
        push_seed_warning(mapper, typed.span, message);
    }
    let Some(seed) = seed else {
        return Ok(None);
    };
    let begins = TextSpan {
        line: 1,
        column: 1,
        length: seed.text.lines().next().map_or(0, str::len),
        ..TextSpan::default()
    };
    match cloud::user_data_kind(&seed.text) {
        cloud::UserDataKind::Config | cloud::UserDataKind::Unmarked => {}
        cloud::UserDataKind::Script => {
            let fate = match map_user_data_script(mapper, settings, &seed) {
                Ok(fate) => fate,
                Err(_) => PartOutcome::Refused,
            };
            return Ok(Some(seed.part(KIND, fate)));
        }
        cloud::UserDataKind::Other(what) => {
            let message = format!("this user-data is {what}, which is not supported");
            let span = mapper.span_in(&seed.name, &seed.text, begins);
            let hint = "use a single `#cloud-config` file, or use `shell` provisioners instead";
            mapper.refuse(span, message, hint);
            return Ok(Some(seed.part(KIND, PartOutcome::Refused)));
        }
    }
    let Ok(document) = seed.document(mapper) else {
        return Ok(Some(seed.part(KIND, PartOutcome::Refused)));
    };
    let Some(document) = document else {
        return Ok(None);
    };
    if cloud::user_data_kind(&seed.text) == cloud::UserDataKind::Unmarked {
        let message = "this file does not begin with `#cloud-config`, so cloud-init would ignore \
            it; Oast reads it anyway";
        let span = mapper.span_in(&seed.name, &seed.text, begins);
        let problem =
            TemplateProblem::refused(span, message).hint("add `#cloud-config` as the first line");
        mapper.problems.push(problem.warning());
    }
    let mut answers = InstallerAnswers::default();
    cloud::read_cloud_config(&document, &mut answers);
    answers.is_updated &= !is_fresh;
    if answers == InstallerAnswers::default() {
        return Ok(None);
    }
    Ok(Some(answers.part(mapper, settings, KIND, &seed)))
}

/// The path of the NoCloud seed URL in QEMU's arguments, without slashes at its ends.
fn served_folder(arguments: &str) -> Option<&str> {
    let keys = ["seedfrom=http", ";s=http"];
    let (_, url) = keys.iter().find_map(|key| arguments.split_once(key))?;
    let url = url.split(['"', '\'', ';', ',', '\\']).next()?;
    // The host may contain spaces: `{{ .HTTPIP }}`.
    let (_, rest) = url.split_once("://")?;
    let path = rest.split_once('/').map_or("", |(_, path)| path);
    let path = path.split(' ').next()?;
    Some(path.trim_end_matches("%s").trim_matches('/'))
}

/// Whether the location of the served files depends on a variable without a value.
fn has_unset_variable(source: &BlockSettings) -> bool {
    let settings = ["qemuargs", "http_directory", "http_content"].iter();
    let mut settings = settings.filter_map(|name| source.get(name));
    settings.any(|setting| setting.value.to_json().to_string().contains("${"))
}

/// Cloud-init merges vendor data into user data. Oast does not, and warns unless the file is empty.
fn warn_about_vendor_data(mapper: &mut BuildMapper<'_>, vendor: &SeedFile) {
    let is_include = matches!(
        cloud::user_data_kind(&vendor.text),
        cloud::UserDataKind::Other(_)
    );
    let mut offset = 0;
    for (number, line) in (1..).zip(vendor.text.split_inclusive('\n')) {
        let content = line.trim_start_matches('\u{feff}').trim();
        if is_include || !(matches!(content, "" | "---" | "{}") || content.starts_with('#')) {
            let place = TextSpan {
                offset,
                line: number,
                column: 1,
                length: line.trim_end().len(),
            };
            let span = mapper.span_in(&vendor.name, &vendor.text, place);
            let hint = "move its content into `user-data` or a `shell` provisioner";
            let problem = TemplateProblem::refused(span, "`vendor-data` is ignored").hint(hint);
            mapper.problems.push(problem.warning());
            return;
        }
        offset += line.len();
    }
}

/// Maps user data that is a script. cloud-init runs it with the interpreter that it names, and with
/// Unix line endings.
fn map_user_data_script(
    mapper: &mut BuildMapper<'_>,
    settings: &BlockSettings,
    seed: &SeedFile,
) -> MapResult<PartOutcome> {
    let text = seed.text.replace("\r\n", "\n");
    let hint = "use a `shell` provisioner instead";
    if has_placeholder(&text) && !mapper.is_open {
        let message = format!("{}: {UNKNOWN}", seed.name);
        return Err(mapper.refuse(seed.span, message, hint));
    }
    let text = machine::without_waits(&text).unwrap_or(text);
    if machine::has_endless_wait(&text) {
        return Err(shell::refuse_endless_wait(
            mapper,
            settings,
            &format!("{} waits", seed.name),
        ));
    }
    if text.len() > COMMAND_BYTES_MAX {
        let message = format!(
            "{} is a script of {} bytes, but the limit is {COMMAND_BYTES_MAX}",
            seed.name,
            text.len()
        );
        return Err(mapper.refuse(seed.span, message, hint));
    }
    kernel::warn_about_kernel_use(mapper, seed.span, &text, &seed.name);
    let interpreter = shell::shebang_interpreter(&text).map(str::to_owned);
    let mut run = RunStep::new(text);
    run.shell = interpreter.unwrap_or(run.shell);
    run.machine = true;
    run.timeout = PATIENCE;
    let name = format!("run {}", seed.name);
    Ok(PartOutcome::Steps(vec![mapper.step(
        settings,
        Some(name),
        StepAction::Run(run),
    )]))
}

fn push_seed_warning(mapper: &mut BuildMapper<'_>, span: HclSpan, message: &str) {
    let hint = "this is harmless if it only configures logins";
    let problem = TemplateProblem::refused(span, message).hint(hint).warning();
    mapper.problems.push(problem);
}

/// Whether the boot command types anything other than `<enter>` and `<wait>`.
fn types_text(value: &HclValue) -> bool {
    match value {
        HclValue::List(items) => items.iter().any(types_text),
        HclValue::Text(text) => text.split('<').any(|part| {
            !part
                .rsplit('>')
                .next()
                .unwrap_or_default()
                .trim()
                .is_empty()
        }),
        HclValue::Later(_) => true,
        _ => false,
    }
}

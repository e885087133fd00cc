//! Converts installer answers and first-boot configuration into one step that creates the same
//! packages, users and files and runs the same commands, without an installer or a boot.
//!
//! - [`preseed`]: answers for Debian's installer.
//! - [`autoinstall`]: answers for Ubuntu's installer.
//! - [`cloud`]: cloud-init user data.

pub(super) mod autoinstall;
pub(super) mod cloud;
mod keys;
pub(super) mod preseed;

use std::fmt::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use oast_model::document::{DiagnosticCode, DiagnosticSeverity, TextSpan, YamlNode, YamlValue};
use oast_model::pipeline::{RunStep, StepAction};

use super::command::shell_quote;
use super::mapper::{BuildMapper, MapResult, PATIENCE};
use super::seed::SeedFile;
use super::{PartOutcome, TemplatePart, kernel, python};
use crate::problem::TemplateProblem;
use crate::settings::BlockSettings;
use crate::syntax::HclSpan;
use crate::value::{DeferredPiece, HclValue};

/// The hint for an unsupported setting in an answer file.
const ELSEWHERE: &str = "use a `shell` provisioner instead";
/// Why answers that contain an unknown value are rejected.
pub(super) const UNKNOWN: &str = "part of it depends on a value that is not known here";

/// The directory that holds the installer's commands while the answer file's commands run.
const TOOLS: &str = "/var/tmp/oast-installer";
/// Replacements for commands that exist only in an installer or that need a running machine. The
/// installer mounts the new system at `/target`; here that is the system itself.
const COMMANDS: [(&str, &str); 8] = [
    ("apt-install", "exec apt-get install -y \"$@\""),
    (
        "chroot",
        "if [ \"$1\" = /target ]; then shift; exec \"$@\"; fi\nexec /usr/sbin/chroot \"$@\"",
    ),
    (
        "curtin",
        "while [ $# -gt 0 ]; do\n  case $1 in\n    in-target | --target=*) shift ;;\n    --target | -t) shift 2 ;;\n    --) shift; break ;;\n    *) break ;;\n  esac\ndone\nexec \"$@\"",
    ),
    ("in-target", "exec \"$@\""),
    ("log-output", "[ \"$1\" != -t ] || shift 2\nexec \"$@\""),
    ("reboot", "exit 0"),
    ("update-grub", "exit 0"),
    ("grub-install", "exit 0"),
];

/// System settings from an answer file, independent of the installer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct InstallerAnswers {
    /// Such as `de_DE.UTF-8`.
    pub(super) locale: Option<String>,
    /// Such as `Europe/Berlin`.
    pub(super) zone: Option<String>,
    /// Answers to questions of packages, as `debconf-set-selections` reads them.
    pub(super) selections: Vec<String>,
    /// Package groups, by their names in Debian's tasksel.
    pub(super) tasks: Vec<String>,
    pub(super) packages: Vec<String>,
    /// Whether all packages are upgraded first.
    pub(super) is_updated: bool,
    pub(super) people: Vec<UserAccount>,
    pub(super) files: Vec<WrittenFile>,
    /// Whether remote password login is allowed, if the answers specify it.
    pub(super) by_password: Option<bool>,
    /// Shell commands, each of which must succeed.
    pub(super) commands: Vec<String>,
    /// Unsupported settings and probable mistakes.
    pub(super) remarks: Vec<AnswerRemark>,
    /// Further notes for the user.
    pub(super) notes: Vec<String>,
}

/// A diagnostic about the answers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct AnswerRemark {
    code: DiagnosticCode,
    severity: DiagnosticSeverity,
    /// The position in the answer file, if known.
    place: Option<TextSpan>,
    message: String,
    hint: String,
}

/// A user account.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct UserAccount {
    pub(super) name: String,
    pub(super) full_name: String,
    /// Groups, which are created if missing.
    pub(super) groups: Vec<String>,
    /// The first user's default groups, used only if they exist.
    pub(super) usual: &'static [&'static str],
    pub(super) password: Option<AccountPassword>,
    /// Public keys.
    pub(super) keys: Vec<String>,
    /// The sudo rules, such as `ALL=(ALL) NOPASSWD:ALL`.
    pub(super) sudo: Vec<String>,
}

/// A password from an answer file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum AccountPassword {
    /// In plain text.
    Plain(String),
    /// Hashed, as in `/etc/shadow`.
    Hashed(String),
}

/// A file to write.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct WrittenFile {
    pub(super) path: String,
    pub(super) content: Vec<u8>,
    /// Whether the content is compressed and must be decompressed when written.
    pub(super) is_gzip: bool,
    pub(super) mode: Option<String>,
    pub(super) owner: Option<String>,
    pub(super) is_appended: bool,
}

/// The placeholder for an unknown value, such as a key from the user's machine. `${x}` is not used
/// because it may be shell syntax.
const GAP: char = '\u{fffc}';

/// Whether a text contains an unknown value.
pub(super) fn has_placeholder(text: &str) -> bool {
    text.contains(GAP)
}

/// A string from the template, with placeholders for unknown values.
pub(super) fn text_of(
    mapper: &mut BuildMapper<'_>,
    value: &HclValue,
    span: HclSpan,
    fields: &[(&str, &str)],
) -> MapResult<String> {
    Ok(match mapper.expand_value(value, span, fields)? {
        HclValue::Later(later) => {
            let pieces = later.pieces.into_iter();
            pieces
                .map(|piece| match piece {
                    DeferredPiece::Text(text) => text,
                    DeferredPiece::Gap(_) | DeferredPiece::Made(_) => GAP.to_string(),
                })
                .collect()
        }
        value => value.to_text().unwrap_or_default(),
    })
}

/// Completes a locale: `en_US` becomes `en_US.UTF-8`. A language alone is ignored.
pub(super) fn complete_locale(raw_locale: &str) -> Option<String> {
    if is_builtin_locale(raw_locale) {
        return Some(raw_locale.to_owned());
    }
    let is_known = raw_locale.contains('_') && !has_placeholder(raw_locale);
    is_known.then(|| match raw_locale.contains('.') {
        true => raw_locale.to_owned(),
        false => format!("{raw_locale}.UTF-8"),
    })
}

/// Whether the C library has a locale without `locale-gen`.
fn is_builtin_locale(name: &str) -> bool {
    matches!(name, "C" | "POSIX" | "C.UTF-8" | "C.utf8")
}

/// The strings of a list, or a single string in its place.
pub(super) fn string_list(node: &YamlNode) -> Vec<String> {
    match &node.value {
        YamlValue::List(items) => items.iter().flat_map(string_list).collect(),
        _ => node.scalar().map(str::to_owned).into_iter().collect(),
    }
}

/// A boolean as cloud-init reads it: quoted or not, in any case, or as `1` and `0`.
pub(super) fn yaml_bool(node: &YamlNode) -> Option<bool> {
    match node.scalar()?.trim().to_ascii_lowercase().as_str() {
        "1" => Some(true),
        "0" => Some(false),
        word => oast_model::units::parse_bool(word),
    }
}

impl InstallerAnswers {
    /// Records an unsupported setting.
    pub(super) fn refuse(&mut self, message: impl Into<String>) {
        self.malformed(message.into(), ELSEWHERE);
    }

    /// Records an error in the file, with a hint on how to fix it.
    fn malformed(&mut self, message: String, hint: &str) {
        self.remarks.push(AnswerRemark {
            code: DiagnosticCode::PackerRefused,
            severity: DiagnosticSeverity::Error,
            place: None,
            message,
            hint: hint.to_owned(),
        });
    }

    /// Records a warning whose place is not known yet.
    fn warn(&mut self, message: String, hint: &str) {
        self.remarks.push(AnswerRemark {
            code: DiagnosticCode::PackerRefused,
            severity: DiagnosticSeverity::Warning,
            place: None,
            message,
            hint: hint.to_owned(),
        });
    }

    /// Records an unsupported setting at a node of the file.
    pub(super) fn refuse_at(&mut self, node: &YamlNode, message: impl Into<String>) {
        self.error_at(node, message, ELSEWHERE);
    }

    /// Records a value that the file's consumer could not use.
    pub(super) fn error_at(
        &mut self,
        node: &YamlNode,
        message: impl Into<String>,
        hint: impl Into<String>,
    ) {
        self.remarks.push(AnswerRemark {
            code: DiagnosticCode::PackerRefused,
            severity: DiagnosticSeverity::Error,
            place: Some(node.place),
            message: message.into(),
            hint: hint.into(),
        });
    }

    /// Warns about a value that the file's consumer would misinterpret.
    pub(super) fn warn_at(&mut self, node: &YamlNode, message: impl Into<String>) {
        self.warn_with_hint(node, message, "put it in quotes");
    }

    /// Records a warning at a node of the file.
    pub(super) fn warn_with_hint(
        &mut self,
        node: &YamlNode,
        message: impl Into<String>,
        hint: &str,
    ) {
        self.remarks.push(AnswerRemark {
            code: DiagnosticCode::PackerRefused,
            severity: DiagnosticSeverity::Warning,
            place: Some(node.place),
            message: message.into(),
            hint: hint.to_owned(),
        });
    }

    /// Notes the settings that have no effect on the image, if there are any.
    pub(super) fn note_ignored(&mut self, why: &str, names: &[String]) {
        if !names.is_empty() {
            let names: Vec<String> = names.iter().map(|name| format!("`{name}`")).collect();
            self.notes
                .push(format!("omitted, because {why}: {}", names.join(", ")));
        }
    }

    /// The items of a list. Any other value is reported, because the file's consumer ignores it.
    pub(super) fn items<'n>(&mut self, name: &str, node: &'n YamlNode) -> &'n [YamlNode] {
        match &node.value {
            YamlValue::List(items) => items,
            _ if node.is_null() => &[],
            _ => {
                let message = format!("`{name}` must be a list, found {}", node.kind());
                self.error_at(node, message, "begin each item with `- `");
                &[]
            }
        }
    }

    /// Reads a flag. Any value other than a boolean counts as false, with a warning.
    pub(super) fn flag(&mut self, name: &str, node: &YamlNode) -> bool {
        let flag = yaml_bool(node);
        if flag.is_none() && !node.is_null() {
            let message = format!("`{name}` is not a boolean, so it is treated as false");
            self.warn_with_hint(node, message, "use `true` or `false`");
        }
        flag == Some(true)
    }

    /// Reads a `locale`. `false` keeps the system's own.
    pub(super) fn read_locale(&mut self, node: &YamlNode) {
        self.locale = node.scalar().and_then(complete_locale);
        if self.locale.is_none() && !node.is_null() && yaml_bool(node) != Some(false) {
            let message = "`locale` is ignored, because it is not a valid locale name";
            self.warn_with_hint(node, message, "use a value such as `de_DE.UTF-8`");
        }
    }

    /// Reads a `timezone`.
    pub(super) fn read_timezone(&mut self, node: &YamlNode) {
        self.zone = node.scalar().map(str::to_owned);
        if self.zone.is_none() && !node.is_null() {
            let message = format!("`timezone` is ignored, because it is {}", node.kind());
            self.warn_with_hint(node, message, "use a value such as `Europe/Berlin`");
        }
    }

    /// Adds a list of packages.
    pub(super) fn add_packages(&mut self, list: &YamlNode) {
        for item in self.items("packages", list) {
            match item.scalar() {
                Some(name) => self.packages.push(name.to_owned()),
                None => {
                    self.refuse_at(
                        item,
                        "this is not a plain package name: it may include a version or name a snap",
                    );
                }
            }
        }
    }

    /// Reads commands from YAML. Each is a shell line, or a program with its arguments.
    pub(super) fn commands(&mut self, name: &str, list: &YamlNode) -> Vec<String> {
        let mut commands = Vec::new();
        for item in self.items(name, list) {
            match &item.value {
                YamlValue::Scalar { .. } if item.is_null() => {}
                YamlValue::Scalar { text, .. } => {
                    self.warn_if_retyped(item);
                    commands.push(text.clone());
                }
                YamlValue::List(words) => {
                    let words = words.iter().filter_map(|word| {
                        let text = word.scalar().map(shell_quote);
                        match text {
                            Some(_) => self.warn_if_retyped(word),
                            None => self.not_a_command(name, word),
                        }
                        text
                    });
                    commands.push(words.collect::<Vec<String>>().join(" "));
                }
                YamlValue::Map(_) | YamlValue::Binary(_) => self.not_a_command(name, item),
            }
        }
        commands
    }

    fn not_a_command(&mut self, name: &str, node: &YamlNode) {
        let message = format!(
            "`{name}` contains {} here, where a string is expected",
            node.kind()
        );
        let hint = match &node.value {
            YamlValue::Map(entries) => match entries.first() {
                Some((key, _)) => format!(
                    "put a string that contains `: ` in quotes: '{}: ...'",
                    oast_model::document::reader::shorten_for_message(&key.text)
                ),
                None => "specify a command".to_owned(),
            },
            _ => "put it in quotes".to_owned(),
        };
        self.error_at(node, message, hint);
    }

    /// Warns if Python would read the scalar as different text.
    fn warn_if_retyped(&mut self, node: &YamlNode) {
        if let Some(printed) = python::reprinted_text(node) {
            let text = node.scalar().unwrap_or_default();
            let message = format!("without quotes, `{text}` is read as {printed}");
            self.warn_at(node, message);
        }
    }

    /// Converts the answers to a template part. `kind` names their consumer, and `seed` is their
    /// file.
    pub(super) fn part(
        mut self,
        mapper: &mut BuildMapper<'_>,
        settings: &BlockSettings,
        kind: &str,
        seed: &SeedFile,
    ) -> TemplatePart {
        let (file, span) = (seed.name.as_str(), seed.span);
        for person in &self.people {
            if matches!(person.password, Some(AccountPassword::Plain(_))) {
                let message = format!(
                    "{file} contains the password for `{}` in plain text, and every VM created \
                     from the image accepts it",
                    person.name
                );
                let hint = "use a password hash (`openssl passwd -6`), or lock the account in the \
                    last provisioner";
                let problem = TemplateProblem::refused(span, message).hint(hint).warning();
                mapper.problems.push(problem);
            }
        }
        let script = self.script();
        kernel::warn_about_kernel_use(mapper, span, &self.commands.join("\n"), file);
        if has_placeholder(&script) && !mapper.is_open {
            self.refuse(UNKNOWN);
        } else if has_placeholder(&seed.text) && !has_placeholder(&script) {
            let note = "keys and passwords that exist only on a user's machine are omitted";
            self.notes.push(note.to_owned());
        }
        for remark in &self.remarks {
            let (span, message) = match remark.place {
                Some(place) => (
                    mapper.span_in(file, &seed.text, place),
                    remark.message.clone(),
                ),
                None => (span, format!("{file}: {}", remark.message)),
            };
            let mut problem =
                TemplateProblem::new(remark.code, span, message).hint(remark.hint.as_str());
            problem.severity = remark.severity;
            mapper.problems.push(problem);
        }
        let is_done = |remark: &AnswerRemark| remark.severity != DiagnosticSeverity::Error;
        let fate = match (self.remarks.iter().all(is_done), script.is_empty()) {
            (false, _) => PartOutcome::Refused,
            (true, true) => PartOutcome::Nothing,
            (true, false) => {
                let mut run = RunStep::new(script.replace(GAP, "${...}"));
                run.machine = true;
                run.timeout = PATIENCE;
                let name = format!("apply {file}");
                PartOutcome::Steps(vec![mapper.step(
                    settings,
                    Some(name),
                    StepAction::Run(run),
                )])
            }
        };
        TemplatePart {
            kind: kind.to_owned(),
            label: file.to_owned(),
            span,
            fate,
            notes: self.notes,
        }
    }

    /// The complete script, for a shell that exits at the first failing command. Empty if there is
    /// nothing to do.
    fn script(&self) -> String {
        let mut text = String::new();
        self.install(&mut text);
        if let Some(locale) = &self.locale {
            let is_builtin = is_builtin_locale(locale);
            let locale = shell_quote(locale);
            let generate = match is_builtin {
                true => String::new(),
                false => format!(
                    "  sed -i \"s/^# *\"{locale}\" /\"{locale}\" /\" /etc/locale.gen\n  locale-gen {locale}\n"
                ),
            };
            let _ = writeln!(
                text,
                "if command -v locale-gen > /dev/null; then\n{generate}  update-locale LANG={locale}\nelse\n  printf 'LANG=%s\\n' {locale} > /etc/locale.conf\nfi"
            );
        }
        if let Some(zone) = &self.zone {
            let zone = shell_quote(zone);
            let _ = writeln!(
                text,
                "test -e /usr/share/zoneinfo/{zone}\nln -sf /usr/share/zoneinfo/{zone} /etc/localtime\nprintf '%s\\n' {zone} > /etc/timezone"
            );
        }
        for person in &self.people {
            person.script(&mut text);
        }
        for file in &self.files {
            file.script(&mut text);
        }
        if let Some(is_allowed) = self.by_password {
            let word = if is_allowed { "yes" } else { "no" };
            let _ = writeln!(
                text,
                "mkdir -p /etc/ssh/sshd_config.d\necho 'PasswordAuthentication {word}' > /etc/ssh/sshd_config.d/50-cloud-init.conf"
            );
        }
        self.append_commands(&mut text);
        text
    }

    fn install(&self, text: &mut String) {
        if !self.selections.is_empty() {
            let lines = self.selections.join("\n");
            let _ = writeln!(text, "debconf-set-selections <<'ANSWERS'\n{lines}\nANSWERS");
        }
        let list = |names: &[&str]| {
            let own = self.packages.iter().map(String::as_str);
            let all = own.chain(names.iter().copied()).map(shell_quote);
            all.collect::<Vec<String>>().join(" ")
        };
        // The tools needed to apply the answers.
        let tools = [
            (self.locale.is_some(), "locales"),
            (self.zone.is_some(), "tzdata"),
            (!self.tasks.is_empty(), "tasksel"),
        ];
        let tools = tools.iter().filter(|(is, _)| *is).map(|(_, name)| *name);
        let tools: Vec<&str> = tools.collect();
        if self.packages.is_empty() && tools.is_empty() && !self.is_updated {
            return;
        }
        text.push_str("export DEBIAN_FRONTEND=noninteractive\nif command -v apt-get > /dev/null; then\n  apt-get update\n");
        if self.is_updated {
            text.push_str("  apt-get upgrade -y\n");
        }
        let _ = writeln!(text, "  apt-get install -y {}\nelse", list(&tools));
        if self.is_updated {
            text.push_str("  dnf upgrade -y\n");
        }
        // Every system of that family already has the tools to set a time zone or a locale.
        let other = match self.packages.is_empty() {
            true => "true".to_owned(),
            false => format!("dnf install -y {}", list(&[])),
        };
        let _ = writeln!(text, "  {other}\nfi");
        if !self.tasks.is_empty() {
            let tasks = self.tasks.iter();
            let tasks = tasks.map(|task| format!("--task-packages={}", shell_quote(task)));
            let tasks = tasks.collect::<Vec<String>>().join(" ");
            let _ = writeln!(text, "apt-get install -y $(tasksel {tasks})");
        }
    }

    /// Appends the commands, with replacements for the installer commands that they use.
    fn append_commands(&self, text: &mut String) {
        let uses = |word: &str| self.commands.iter().any(|command| command.contains(word));
        let tools: Vec<_> = COMMANDS.iter().filter(|(name, _)| uses(name)).collect();
        if !tools.is_empty() {
            let _ = writeln!(text, "mkdir -p {TOOLS}");
        }
        for (name, script) in &tools {
            let _ = writeln!(
                text,
                "cat > {TOOLS}/{name} <<'COMMAND'\n#!/bin/sh\n{script}\nCOMMAND"
            );
        }
        if !tools.is_empty() {
            let _ = writeln!(text, "chmod +x {TOOLS}/*\nexport PATH={TOOLS}:$PATH");
        }
        if uses("/target") {
            text.push_str("ln -sfn / /target\n");
        }
        for command in &self.commands {
            let _ = writeln!(text, "sh -c {}", shell_quote(command));
        }
        if uses("/target") {
            text.push_str("rm /target\n");
        }
        if !tools.is_empty() {
            let _ = writeln!(text, "rm -r {TOOLS}");
        }
    }
}

impl UserAccount {
    /// Appends the shell commands that create the account.
    pub(super) fn script(&self, text: &mut String) {
        let name = shell_quote(&self.name);
        if self.name != "root" {
            let _ = writeln!(
                text,
                "id {name} > /dev/null 2>&1 || useradd --create-home --shell /bin/bash --comment {} {name}",
                shell_quote(&self.full_name)
            );
        }
        if !self.usual.is_empty() {
            let _ = writeln!(
                text,
                "for group in {}; do\n  if getent group $group > /dev/null; then usermod --append --groups $group {name}; fi\ndone",
                self.usual.join(" ")
            );
        }
        if !self.groups.is_empty() {
            let groups: Vec<String> = self.groups.iter().map(|group| shell_quote(group)).collect();
            let _ = writeln!(
                text,
                "for group in {}; do groupadd --force $group; done\nusermod --append --groups {} {name}",
                groups.join(" "),
                shell_quote(&self.groups.join(","))
            );
        }
        let password = match &self.password {
            Some(AccountPassword::Plain(password)) => Some((password, "")),
            Some(AccountPassword::Hashed(password)) => Some((password, " --encrypted")),
            None => None,
        };
        if let Some((password, how)) = password {
            let entry = shell_quote(&format!("{}:{password}", self.name));
            let _ = writeln!(text, "printf '%s\\n' {entry} | chpasswd{how}");
        }
        if !self.keys.is_empty() {
            let keys = shell_quote(&self.keys.join("\n"));
            let _ = writeln!(
                text,
                "home=$(getent passwd {name} | cut -d: -f6)\nmkdir -p \"$home/.ssh\"\nprintf '%s\\n' {keys} >> \"$home/.ssh/authorized_keys\"\nchmod 700 \"$home/.ssh\"\nchmod 600 \"$home/.ssh/authorized_keys\"\nchown -R {name}: \"$home/.ssh\""
            );
        }
        for rule in &self.sudo {
            let rule = shell_quote(&format!("{} {rule}", self.name));
            let file = "/etc/sudoers.d/90-cloud-init-users";
            let _ = writeln!(text, "printf '%s\\n' {rule} >> {file}\nchmod 440 {file}");
        }
    }
}

impl WrittenFile {
    fn script(&self, text: &mut String) {
        let path = shell_quote(&self.path);
        let how = if self.is_appended { ">>" } else { ">" };
        let script_text = std::str::from_utf8(&self.content);
        let script_text = script_text.ok().filter(|text| !text.contains('\0'));
        let content = match script_text {
            Some(script_text) if !self.is_gzip => {
                format!("printf '%s' {}", shell_quote(script_text))
            }
            _ => {
                let unpack = if self.is_gzip { " | gzip -d" } else { "" };
                let content = BASE64.encode(&self.content);
                format!("printf '%s' '{content}' | base64 -d{unpack}")
            }
        };
        let _ = writeln!(
            text,
            "mkdir -p \"$(dirname {path})\"\n{content} {how} {path}"
        );
        if let Some(mode) = &self.mode {
            let _ = writeln!(text, "chmod {} {path}", shell_quote(mode));
        }
        if let Some(owner) = &self.owner {
            let _ = writeln!(text, "chown {} {path}", shell_quote(owner));
        }
    }
}

//! `ansible` and `ansible-local`: playbooks.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use oast_model::document::yaml::YamlDialect;
use oast_model::document::{YamlNode, YamlValue};
use oast_model::pipeline::{AnsibleStep, BakeStep, CopyFiles, RunStep, StepAction, StepNetwork};

use super::answers::string_list;
use super::command::shell_quote;
use super::inventory::PlayInventory;
use super::mapper::{BuildMapper, MapResult};
use super::python::{self, ScalarKind};
use crate::files::{FileKind, folder_of, join_path, normalize_path, resolve_template_path};
use crate::problem::{ErrorReported, TemplateProblem};
use crate::settings::BlockSettings;
use crate::syntax::HclSpan;

/// Ignored settings, which control how Ansible connects to Packer's VM. Here Ansible needs no
/// connection.
const IGNORED: [&str; 30] = [
    "ansible_env_vars",
    "ansible_proxy_key_type",
    "ansible_ssh_extra_args",
    "clean_staging_directory",
    "command",
    "empty_groups",
    "extra_arguments",
    "galaxy_collections_path",
    "galaxy_command",
    "galaxy_file",
    "galaxy_force_install",
    "galaxy_force_with_deps",
    "galaxy_roles_path",
    "host_alias",
    "keep_inventory_file",
    "local_port",
    "playbook_dir",
    "playbook_file",
    "sftp_command",
    "skip_version_check",
    "ssh_authorized_key_file",
    "ssh_host_key_file",
    "staging_directory",
    "use_proxy",
    "use_sftp",
    "user",
    "ansible_winrm_use_http",
    "adapter_key_type",
    "inventory_directory",
    "clean_staging_dir",
];
/// Unsupported settings that change the play's behaviour, each with an alternative.
const REFUSED: [(&str, &str); 12] = [
    (
        "collection_paths",
        "put the collections in `collections/` next to the playbook",
    ),
    (
        "group_vars",
        "put the files in `group_vars/` next to the playbook",
    ),
    (
        "host_vars",
        "put the files in `host_vars/` next to the playbook",
    ),
    (
        "roles_path",
        "put the roles in `roles/` next to the playbook",
    ),
    (
        "collections_path",
        "put the collections in `collections/` next to the playbook",
    ),
    (
        "role_paths",
        "put the roles in `roles/` next to the playbook",
    ),
    (
        "playbook_files",
        "use a separate provisioner for each playbook",
    ),
    (
        "playbook_paths",
        "put the files that the playbook needs next to it",
    ),
    ("groups", "pass the group variables with `--extra-vars`"),
    (
        "inventory_groups",
        "pass the group variables with `--extra-vars`",
    ),
    (
        "inventory_file",
        "remove it; the image is the play's only host",
    ),
    (
        "inventory_file_template",
        "remove it; the image is the play's only host",
    ),
];
/// The playbook's directory in an Azure VM while it runs.
const PLAY: &str = "/var/tmp/oast-play";
/// The inventory of a play in an Azure VM, if the template has none.
const INVENTORY: &str = "/var/tmp/oast-inventory";
/// Shell commands that both engines run before a playbook. They fail if a play matches no host, or
/// if no task is selected.
pub const CHECK_PLAYS: &str = include_str!("check-plays.sh");
/// The temporary location of Ansible, unless the template installs it in the VM itself.
const TOOL: &str = "/var/tmp/oast-ansible";
/// Installs Ansible in a VM for one play, using only Python itself: it creates a venv without pip,
/// runs the newest compatible pip from its archive, and installs Ansible with that. The system's
/// packages are unchanged.
const BRING: &str = r#"python3 -m venv --without-pip "$tool"
"$tool/bin/python" - "$tool" <<'END'
import json, os, re, sys, urllib.parse, urllib.request
index = os.environ.get("PIP_INDEX_URL", "https://pypi.org/simple").rstrip("/") + "/pip/"
ask = urllib.request.Request(index, headers={"Accept": "application/vnd.pypi.simple.v1+json"})
files = json.load(urllib.request.urlopen(ask, timeout=60))["files"]
def runs(file):
    least = re.findall(r">=\s*3\.(\d+)", file.get("requires-python") or "")
    wheel = file["filename"].endswith(".whl") and not file.get("yanked")
    return wheel and all(int(minor) <= sys.version_info[1] for minor in least)
def version(file):
    return [int(part) for part in re.findall(r"\d+", file["filename"].split("-")[1])]
final = [file for file in files if runs(file) and re.fullmatch(r"[\d.]+", file["filename"].split("-")[1])]
newest = max(final, key=version)
address = urllib.parse.urljoin(index, newest["url"])
urllib.request.urlretrieve(address, sys.argv[1] + "/pip.zip")
END
"$tool/bin/python" "$tool/pip.zip/pip" install --quiet --no-cache-dir ansible
PATH="$tool/bin:$PATH"
"#;
/// Variables that only concern the connection, the output, or outbound network access, which the
/// worker provides.
const QUIET: [&str; 26] = [
    "ANSIBLE_BECOME_PASS",
    "ANSIBLE_CALLBACK",
    "ANSIBLE_DEPRECATION_WARNINGS",
    "ANSIBLE_DISPLAY",
    "ANSIBLE_FORCE_COLOR",
    "ANSIBLE_HOST_KEY_CHECKING",
    "ANSIBLE_LOCAL_TEMP",
    "ANSIBLE_LOG_PATH",
    "ANSIBLE_NOCOLOR",
    "ANSIBLE_NOCOWS",
    "ANSIBLE_PIPELINING",
    "ANSIBLE_REMOTE_TEMP",
    "ANSIBLE_RETRY_FILES",
    "ANSIBLE_SCP",
    "ANSIBLE_SSH",
    "ANSIBLE_STDOUT",
    "ANSIBLE_TIMEOUT",
    "ANSIBLE_TRANSFER",
    "ANSIBLE_VERBOSITY",
    "HTTPS_PROXY=",
    "HTTP_PROXY=",
    "NO_PROXY=",
    "PYTHONUNBUFFERED=",
    "http_proxy=",
    "https_proxy=",
    "no_proxy=",
];

pub(super) fn map_ansible(
    mapper: &mut BuildMapper<'_>,
    settings: &BlockSettings,
    notes: &mut Vec<String>,
) -> MapResult<Vec<BakeStep>> {
    settings.ignore(IGNORED);
    note_replaced_settings(settings, notes);
    let mut wrong = None;
    for (name, hint) in REFUSED {
        if let Some(span) = settings.get(name).map(|setting| setting.span) {
            let usual = name.strip_suffix("_path").unwrap_or_default();
            let is_usual = match name {
                "groups" | "inventory_groups" => mapper.has_logins,
                "group_vars" | "host_vars" => {
                    let raw_text = mapper.text(settings, name)?.unwrap_or_default();
                    is_beside(mapper, settings, &raw_text, name)
                }
                "role_paths" => mapper.texts(settings, name)?.iter().all(|path| {
                    let role = path.trim_end_matches('/').rsplit('/').next();
                    let usual = format!("roles/{}", role.unwrap_or_default());
                    is_beside(mapper, settings, path, &usual)
                }),
                // The Ansible in the VM reads it.
                "inventory_file" if mapper.on_azure => {
                    let raw_text = setting_text(settings, name);
                    let file = raw_text.rsplit('/').next().unwrap_or_default();
                    is_beside(mapper, settings, &raw_text, file)
                }
                _ => is_beside(mapper, settings, &setting_text(settings, name), usual),
            };
            if is_usual {
                continue;
            }
            let message = format!("`{name}` is not supported");
            wrong = Some(mapper.refuse(span, message, hint));
        }
    }
    let Some(playbook) = settings.get("playbook_file").cloned() else {
        let message = "an `ansible` provisioner requires `playbook_file`";
        return Err(mapper
            .problems
            .push(TemplateProblem::expression(settings.span, message)));
    };
    let raw_text = mapper.text_of(&playbook.value, playbook.span, &[])?;
    let (path, kind) = mapper.path(&raw_text, playbook.span)?;
    if kind == FileKind::Folder {
        let message = format!("`{raw_text}` is a directory, not a playbook");
        return Err(mapper
            .problems
            .push(TemplateProblem::expression(playbook.span, message)));
    }
    let inventory = PlayInventory::read(mapper, settings)?;
    let names = inventory.as_ref().map(PlayInventory::names);
    check_hosts(mapper, &path, playbook.span, &names.unwrap_or_default())?;
    for item in mapper.texts(settings, "ansible_env_vars")? {
        let config = item.strip_prefix("ANSIBLE_CONFIG=").unwrap_or_default();
        let is_quiet = QUIET.iter().any(|quiet| item.starts_with(quiet));
        if !is_quiet && !is_beside(mapper, settings, config, "ansible.cfg") {
            let message = format!("the Ansible variable `{item}` is not supported");
            let hint = "set it in `ansible.cfg` next to the playbook";
            wrong = Some(mapper.refuse(settings.span, message, hint));
        }
    }
    let mut play = AnsibleStep {
        folder: None,
        variables: BTreeMap::from([
            ("packer_build_name".to_owned(), mapper.name.to_owned()),
            ("packer_builder_type".to_owned(), mapper.kind.to_owned()),
        ]),
        tags: Vec::new(),
        skip_tags: Vec::new(),
        requirements: None,
        timeout: mapper.limits(settings)?.0,
        network: StepNetwork::default(),
        secrets: Vec::new(),
        playbook: path.clone(),
        login: mapper.login.clone(),
        inventory: inventory.map(|inventory| inventory.text()),
        arguments: Vec::new(),
    };
    if let Some(folder) = mapper.text(settings, "playbook_dir")? {
        let (folder, _) = mapper.path(&folder, settings.span)?;
        play.folder = (folder != folder_of(&path)).then_some(folder);
    } else {
        play.folder = parent_in_use(mapper, &path, playbook.span)?;
    }
    if let Some(file) = mapper.text(settings, "galaxy_file")? {
        let span = settings
            .get("galaxy_file")
            .map_or(settings.span, |file| file.span);
        let (file, _) = mapper.path(&file, span)?;
        let inside = file.strip_prefix(play.folder());
        if play.folder() != "." && !inside.is_some_and(|rest| rest.starts_with('/')) {
            let message = format!("`{file}` is not in the playbook's directory");
            let hint = "put it next to the playbook, or set `playbook_dir` to a directory that \
                contains both";
            wrong = Some(mapper.refuse(span, message, hint));
        }
        load_json_or_yaml(mapper, &file, span)?;
        play.requirements = Some(file);
    }
    map_extra_arguments(mapper, settings, &mut play)?;
    match wrong {
        Some(noted) => Err(noted),
        None if mapper.on_azure => Ok(in_machine(mapper, settings, &play)),
        None => Ok(vec![mapper.step(
            settings,
            None,
            StepAction::Ansible(Box::new(play)),
        )]),
    }
}

/// Names the settings that change how Packer runs Ansible and have no effect here.
fn note_replaced_settings(settings: &BlockSettings, notes: &mut Vec<String>) {
    for (name, why) in [
        ("command", "the farm starts `ansible-playbook` itself"),
        ("galaxy_command", "the farm starts `ansible-galaxy` itself"),
        (
            "inventory_directory",
            "variables are read from `group_vars` and `host_vars` next to the playbook",
        ),
        ("max_retries", "a play runs once"),
        (
            "staging_directory",
            "the playbook is not copied into the image",
        ),
    ] {
        if settings.get(name).is_some() {
            notes.push(format!("`{name}` is not used: {why}"));
        }
    }
}

/// Runs the play in an Azure VM, with the Ansible that the template installed for `ansible-local`
/// or with a temporary one.
fn in_machine(
    mapper: &BuildMapper<'_>,
    settings: &BlockSettings,
    play: &AnsibleStep,
) -> Vec<BakeStep> {
    let folder = play.folder.as_deref();
    let folder = folder.unwrap_or_else(|| folder_of(&play.playbook));
    let inner = |path: &str| {
        let path = path.strip_prefix(folder).unwrap_or(path);
        shell_quote(path.trim_start_matches('/'))
    };
    let mut tags = String::new();
    for (option, wanted) in [("--tags", &play.tags), ("--skip-tags", &play.skip_tags)] {
        if !wanted.is_empty() {
            let _ = write!(tags, " {option} {}", shell_quote(&wanted.join(",")));
        }
    }
    for argument in &play.arguments {
        let _ = write!(tags, " {}", shell_quote(argument));
    }
    // Install them next to the playbook, so that they are removed with it.
    let fetch = play.requirements.as_deref().map(|file| {
        format!(
            "export ANSIBLE_ROLES_PATH={PLAY}/.fetched/roles:{PLAY}/roles ANSIBLE_COLLECTIONS_PATH={PLAY}/.fetched/collections:{PLAY}/collections\nansible-galaxy install -r {}\n",
            inner(file)
        )
    });
    let fetch = fetch.unwrap_or_default();
    let is_brought = settings.label == "ansible";
    let mut variables = play.variables.clone();
    let (bring, tool) = match is_brought {
        true => {
            // Modules need packages of the system's own Python, such as the apt bindings.
            let python = "ansible_python_interpreter".to_owned();
            variables
                .entry(python)
                .or_insert_with(|| "/usr/bin/python3".to_owned());
            (format!("tool={TOOL}\n{BRING}"), format!(" {TOOL}"))
        }
        false => Default::default(),
    };
    let variables = serde_json::json!(variables).to_string();
    let inventory = setting_text(settings, "inventory_file");
    let (write, inventory) = match inventory.rsplit('/').next().unwrap_or_default() {
        "" => {
            let print = match &play.inventory {
                Some(text) => format!("printf %s {}", shell_quote(text)),
                // Packer calls its machine `default`.
                None => "printf '[default]\\nlocalhost\\n'".to_owned(),
            };
            (format!("{print} > {INVENTORY}\n"), INVENTORY.to_owned())
        }
        file => (String::new(), shell_quote(file)),
    };
    let mut run = RunStep::new(format!(
        "{bring}cd {PLAY}\n{fetch}{write}playbook={} sources={PLAY}\n\
         set -- ansible-playbook -c local -i {inventory} -e {}{tags} \"./$playbook\"\n\
         {CHECK_PLAYS}\"$@\"\ncd /\nrm -rf {PLAY} {INVENTORY}{tool}\n",
        inner(&play.playbook),
        shell_quote(&variables),
    ));
    run.machine = true;
    run.timeout = play.timeout;
    run.login.clone_from(&play.login);
    let copy = CopyFiles {
        owner: play.login.clone(),
        ..CopyFiles::new(if folder.is_empty() { "." } else { folder }, PLAY)
    };
    let title = format!("play {}", play.playbook);
    vec![
        mapper.step(settings, None, StepAction::Copy(copy)),
        mapper.step(settings, Some(title), StepAction::Run(run)),
    ]
}

/// The directory above a playbook's own, if the playbook has a path that leads there.
fn parent_in_use(
    mapper: &mut BuildMapper<'_>,
    playbook: &str,
    span: HclSpan,
) -> MapResult<Option<String>> {
    let own = folder_of(playbook);
    if own.is_empty() || playbook.contains("${") || !mapper.utf8(playbook, span)?.contains("../") {
        return Ok(None);
    }
    Ok(Some(match folder_of(own) {
        "" => ".".to_owned(),
        parent => parent.to_owned(),
    }))
}

/// Whether a path is the default location next to the playbook, which Ansible searches itself.
fn is_beside(
    mapper: &BuildMapper<'_>,
    settings: &BlockSettings,
    raw_path: &str,
    usual: &str,
) -> bool {
    let place =
        |path: &str| resolve_template_path(mapper.around.files, mapper.around.folder, path).ok();
    let playbook = setting_text(settings, "playbook_file");
    let folder = place(&playbook).map(|path| folder_of(&path).to_owned());
    let expected_path = folder.map(|folder| join_path(&folder, usual));
    !raw_path.is_empty()
        && !usual.is_empty()
        && expected_path.is_some()
        && place(raw_path) == expected_path
}

fn setting_text(settings: &BlockSettings, name: &str) -> String {
    let setting = settings.get(name);
    let text = setting.and_then(|setting| setting.value.to_text());
    text.unwrap_or_default()
}

/// Loads a file as Ansible does, which tries JSON first.
fn load_json_or_yaml(
    mapper: &mut BuildMapper<'_>,
    path: &str,
    span: HclSpan,
) -> MapResult<Option<YamlNode>> {
    let text = mapper.utf8(path, span)?;
    if text.starts_with("$ANSIBLE_VAULT") {
        let message =
            format!("{path} is encrypted with ansible-vault, and its password is not available");
        let hint = "store its secret values as team secrets: `oast secret set NAME`";
        return Err(mapper.refuse(span, message, hint));
    }
    // In JSON a tab is whitespace and never part of a string.
    let is_json = serde_json::from_str::<serde::de::IgnoredAny>(&text).is_ok();
    let text = if is_json {
        text.replace('\t', " ")
    } else {
        text
    };
    mapper.yaml(path, &text, YamlDialect::Ansible)
}

/// The name of command-line variables in messages.
const EXTRA: &str = "--extra-vars";
/// Maximum number of imported playbooks.
const IMPORTS_MAX: usize = 50;

/// Checks the `hosts` of all plays, including imported ones. A play for named hosts would match
/// none and do nothing. `own` are the names of the host and its groups in the inventory.
fn check_hosts(
    mapper: &mut BuildMapper<'_>,
    playbook: &str,
    span: HclSpan,
    own: &[String],
) -> MapResult<()> {
    let mut paths = vec![playbook.to_owned()];
    let mut next = 0;
    let mut has_groups = false;
    while let Some(path) = paths.get(next).cloned() {
        next += 1;
        if mapper.is_open && path.contains("${") {
            continue;
        }
        let document = load_json_or_yaml(mapper, &path, span)?;
        let Some(YamlValue::List(plays)) = document.map(|document| document.value) else {
            let message = format!("{path} is not a playbook: it has no list of plays");
            let hint = "begin each play with `- hosts: all`";
            return Err(mapper.refuse(span, message, hint));
        };
        for play in &plays {
            let import = ["import_playbook", "ansible.builtin.import_playbook"];
            let import = import.iter().find_map(|key| play.get(key)?.scalar());
            // Leave an import to Ansible if it is missing or has a variable in its name.
            let import =
                import.and_then(|import| normalize_path(&join_path(folder_of(&path), import)));
            if let Some(import) = import
                && mapper.around.files.kind(&import) == Some(FileKind::File)
                && !paths.contains(&import)
                && paths.len() < IMPORTS_MAX
            {
                paths.push(import);
            }
            let Some(hosts) = play.get("hosts") else {
                continue;
            };
            let names = string_list(hosts).join(",");
            // `default` is Packer's name for its VM.
            let local_hosts = ["all", "*", "localhost", "127.0.0.1", "default"];
            let mut patterns = names.split([',', ':']).map(str::trim);
            // `CHECK_PLAYS` judges these when the variables are known.
            let is_dynamic = has_groups || names.contains("{{");
            has_groups |= creates_groups(play);
            let is_known = |pattern: &str| {
                local_hosts.contains(&pattern) || own.iter().any(|name| name == pattern)
            };
            let is_local = matches!(names.as_str(), "localhost" | "127.0.0.1");
            if is_local && own.first().is_some_and(|host| host != "127.0.0.1") {
                let message = format!(
                    "{path}, line {}, targets `{names}`: Packer runs that play on its own \
                     machine, but here it changes the image",
                    play.place.line
                );
                let hint =
                    "use `hosts: all` if the play is meant for the image, or exclude it with tags";
                let problem = TemplateProblem::refused(span, message).hint(hint);
                mapper.problems.push(problem.warning());
            }
            if !names.is_empty() && !is_dynamic && !patterns.any(is_known) {
                let line = play.place.line;
                let message = format!(
                    "{path}, line {line}, targets the hosts `{names}`, but the image is not one \
                     of them"
                );
                return Err(mapper.refuse(
                    span,
                    message,
                    "use `hosts: all`, which also works in Packer",
                ));
            }
        }
    }
    Ok(())
}

/// Whether a play has a task that adds hosts or groups to the inventory.
fn creates_groups(node: &YamlNode) -> bool {
    match &node.value {
        YamlValue::List(items) => items.iter().any(creates_groups),
        YamlValue::Map(entries) => entries.iter().any(|(key, value)| {
            let module = key.text.rsplit('.').next();
            matches!(module, Some("add_host" | "group_by")) || creates_groups(value)
        }),
        YamlValue::Scalar { .. } | YamlValue::Binary(_) => false,
    }
}

fn map_extra_arguments(
    mapper: &mut BuildMapper<'_>,
    settings: &BlockSettings,
    play: &mut AnsibleStep,
) -> MapResult<()> {
    let arguments = mapper.texts(settings, "extra_arguments")?;
    let span = settings
        .get("extra_arguments")
        .map_or(settings.span, |setting| setting.span);
    let mut arguments = arguments.into_iter();
    while let Some(argument) = arguments.next() {
        // `--name value`, `--name=value` and `--name value` in one text are the same.
        let split = argument
            .split_once('=')
            .filter(|(name, _)| name.starts_with("--") && !name.contains(' '));
        let split = split.or_else(|| {
            argument
                .split_once(' ')
                .filter(|(name, _)| name.starts_with('-'))
        });
        let (name, own) = match split {
            Some((name, value)) => (name.to_owned(), Some(value.trim().to_owned())),
            None => (argument.clone(), None),
        };
        let mut value = || own.clone().or_else(|| arguments.next()).unwrap_or_default();
        match name.as_str() {
            "--extra-vars" | "-e" => map_extra_vars(mapper, &value(), span, play)?,
            "--tags" | "-t" => play
                .tags
                .extend(value().split(',').map(|tag| tag.trim().to_owned())),
            "--skip-tags" => play
                .skip_tags
                .extend(value().split(',').map(|tag| tag.trim().to_owned())),
            "--become" | "-b" if mapper.has_logins => play.arguments.push("--become".to_owned()),
            "--become-user" | "--become-method" if mapper.has_logins => {
                let value = value();
                let value = value.trim_matches(['"', '\'']);
                play.arguments.push(format!("{name}={value}"));
            }
            "--become" | "-b" | "--diff" | "-D" => {}
            "--become-user" => {
                let user = value();
                if user.trim_matches(['"', '\'']) != "root" {
                    let message = format!("`--become-user {user}` is ignored: plays run as root");
                    let hint = format!("set `become_user: {user}` in the play");
                    let problem = TemplateProblem::refused(span, message).hint(hint);
                    mapper.problems.push(problem.warning());
                }
            }
            "--scp-extra-args" | "--ssh-extra-args" | "--ssh-common-args" | "--sftp-extra-args"
            | "--become-method" | "--connection" | "-c" | "--forks" | "-f" | "--timeout" | "-T" => {
                drop(value())
            }
            verbose if verbose.starts_with("-v") || verbose == "--verbose" => {}
            other => {
                let message = format!("the Ansible argument `{other}` is not supported");
                let hint = "use only `--extra-vars`, `--tags` and `--skip-tags`";
                return Err(mapper.refuse(span, message, hint));
            }
        }
    }
    Ok(())
}

/// `a=b c='d e'`, or JSON.
fn map_extra_vars(
    mapper: &mut BuildMapper<'_>,
    text: &str,
    span: HclSpan,
    play: &mut AnsibleStep,
) -> Result<(), ErrorReported> {
    let text = text.trim();
    // `ansible-local` passes its arguments through a shell, so templates quote them.
    let unquoted = |quote| text.strip_prefix(quote)?.strip_suffix(quote);
    let text = ['"', '\''].into_iter().find_map(unquoted).unwrap_or(text);
    if let Some(raw_path) = text.strip_prefix('@') {
        let (path, _) = mapper.path(raw_path, span)?;
        let document = load_json_or_yaml(mapper, &path, span)?;
        let Some(YamlValue::Map(entries)) = document.as_ref().map(|document| &document.value)
        else {
            let message = format!("{path} does not contain a map of variables");
            return Err(mapper
                .problems
                .push(TemplateProblem::expression(span, message)));
        };
        let entries = entries
            .iter()
            .map(|(key, node)| (key.text.clone(), variable_text(&yaml_to_json(node))));
        play.variables.extend(entries);
        return Ok(());
    }
    if text.starts_with('{') {
        let object: Option<BTreeMap<String, serde_json::Value>> = serde_json::from_str(text)
            .ok()
            .or_else(|| match mapper.yaml(EXTRA, text, YamlDialect::Ansible) {
                Ok(Some(node)) => serde_json::from_value(yaml_to_json(&node)).ok(),
                _ => None,
            });
        let Some(object) = object else {
            let message = "`--extra-vars` contains an object that is neither JSON nor YAML";
            return Err(mapper
                .problems
                .push(TemplateProblem::expression(span, message)));
        };
        let entries = object.into_iter();
        let entries = entries.map(|(name, value)| (name, variable_text(&value)));
        play.variables.extend(entries);
        return Ok(());
    }
    let pairs = split_assignments(text).map_err(|problem| {
        let message = format!("`--extra-vars` {problem}");
        mapper
            .problems
            .push(TemplateProblem::expression(span, message))
    })?;
    play.variables.extend(pairs);
    Ok(())
}

/// Splits `a=b c='d e'` as Ansible does: whitespace ends a pair, except inside quotes.
fn split_assignments(text: &str) -> Result<Vec<(String, String)>, String> {
    let mut words = vec![String::new()];
    let (mut quote, mut previous) = (None, ' ');
    for c in text.chars() {
        match (previous, c) {
            ('\\', _) => {}
            (_, '\'' | '"') if quote.is_none() => quote = Some(c),
            _ if quote == Some(c) => quote = None,
            _ => {}
        }
        match words.last_mut() {
            Some(word) if !c.is_whitespace() || quote.is_some() => word.push(c),
            _ => words.push(String::new()),
        }
        previous = c;
    }
    if quote.is_some() {
        let last = words.last().and_then(|word| word.split('=').next());
        let name = last.unwrap_or_default();
        return Err(format!("has an unclosed quote in `{name}`"));
    }
    let pair = |word: &String| {
        let is_name = |name: &str| !name.is_empty() && !name.contains(['\'', '"']);
        let split = word.split_once('=').filter(|(name, _)| is_name(name));
        let (name, value) = split
            .ok_or_else(|| format!("contains {word:?}, which is not in the form `name=value`"))?;
        let unquoted = |quote| value.strip_prefix(quote)?.strip_suffix(quote);
        let value = ['"', '\''].into_iter().find_map(unquoted).unwrap_or(value);
        let value = value.replace("\\\"", "\"").replace("\\'", "'");
        Ok((name.to_owned(), value))
    };
    let words = words.iter().filter(|word| !word.is_empty());
    words.map(pair).collect()
}

/// A variable's value as a string. Other types are written as Ansible expressions, so that they
/// keep their type.
fn variable_text(value: &serde_json::Value) -> String {
    match value {
        serde_json::Value::String(text) => text.clone(),
        serde_json::Value::Null => "{{ none }}".to_owned(),
        other => format!("{{{{ {other} }}}}"),
    }
}

/// Converts a YAML value as Ansible would read it.
fn yaml_to_json(node: &YamlNode) -> serde_json::Value {
    match &node.value {
        YamlValue::List(items) => items.iter().map(yaml_to_json).collect(),
        YamlValue::Map(entries) => entries
            .iter()
            .map(|(key, node)| (key.text.clone(), yaml_to_json(node)))
            .collect(),
        YamlValue::Binary(text) => text.as_str().into(),
        YamlValue::Scalar { text, .. } => match python::classify_scalar(node) {
            ScalarKind::Null => serde_json::Value::Null,
            ScalarKind::Bool(is_true) => is_true.into(),
            ScalarKind::Int(number) => number.into(),
            ScalarKind::Float(number) => number.into(),
            ScalarKind::Text => text.as_str().into(),
        },
    }
}

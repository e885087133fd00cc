//! Reads the several kinds of cloud-init user data.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use oast_model::document::{YamlNode, YamlValue};

use super::keys;
use super::{
    AccountPassword, ELSEWHERE, InstallerAnswers, UserAccount, WrittenFile, has_placeholder,
    string_list, yaml_bool,
};
use crate::map::python::{self, ScalarKind};

/// Unsupported kinds of user data by their prefixes, longest first.
const OTHERS: [(&str, &str); 8] = [
    ("#cloud-config-archive", "an archive of several files"),
    ("#cloud-config-jsonp", "a patch to other user-data"),
    ("#cloud-boothook", "a script that runs at every boot"),
    ("#part-handler", "a program that extends cloud-init"),
    ("#include-once", "a list of URLs to fetch"),
    ("#upstart-job", "an init system job"),
    ("#include", "a list of URLs to fetch"),
    ("## template:", "a template that is rendered on the machine"),
];

/// Ignored keys, which only set logins or the host name for the duration of Packer's build.
const IDLE: [&str; 18] = [
    "chpasswd",
    "disable_root",
    "disable_root_opts",
    "final_message",
    "fqdn",
    "growpart",
    "hostname",
    "instance-id",
    "local-hostname",
    "manage_etc_hosts",
    "password",
    "preserve_hostname",
    "resize_rootfs",
    "ssh_authorized_keys",
    "ssh_deletekeys",
    "ssh_genkeytypes",
    "ssh_pwauth",
    "user",
];

/// The supported keys of a user.
const PERSON: [&str; 10] = [
    "gecos",
    "groups",
    "hashed_passwd",
    "lock_passwd",
    "name",
    "passwd",
    "plain_text_passwd",
    "shell",
    "ssh_authorized_keys",
    "sudo",
];

/// The kind of user data, which cloud-init detects from its first words.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::map) enum UserDataKind {
    /// `#cloud-config`
    Config,
    /// YAML without that header, which cloud-init ignores.
    Unmarked,
    /// A script, which runs at the end of the first boot.
    Script,
    /// An unsupported kind, with its description.
    Other(&'static str),
}

pub(in crate::map) fn user_data_kind(text: &str) -> UserDataKind {
    let start: String = text.trim_start().chars().take(64).collect();
    let start = start.to_lowercase();
    let other = OTHERS.iter().find(|(words, _)| start.starts_with(words));
    if let Some((_, what)) = other {
        return UserDataKind::Other(what);
    }
    if start.starts_with("content-type:") || start.starts_with("mime-version:") {
        return UserDataKind::Other("several files in one (MIME)");
    }
    match start.as_str() {
        start if start.starts_with("#!") => UserDataKind::Script,
        start if start.starts_with("#cloud-config") => UserDataKind::Config,
        _ => UserDataKind::Unmarked,
    }
}

/// Reads a cloud-config map into `answers`.
pub(in crate::map) fn read_cloud_config(config: &YamlNode, answers: &mut InstallerAnswers) {
    let YamlValue::Map(entries) = &config.value else {
        let message = format!(
            "cloud-init expects keys and values here, found {}",
            config.kind()
        );
        answers.error_at(config, message, "use entries such as `packages: [nginx]`");
        return;
    };
    let mut ignored = Vec::new();
    for (key, node) in entries {
        let name = key.text.as_str();
        match name {
            "locale" => answers.read_locale(node),
            "timezone" => answers.read_timezone(node),
            "packages" => answers.add_packages(node),
            "runcmd" => {
                let commands = answers.commands(name, node);
                answers.commands.extend(join_commands(commands));
            }
            "users" => read_users(node, answers),
            "write_files" => {
                for item in answers.items(name, node) {
                    read_file_entry(item, answers);
                }
            }
            // Installing packages fetches the lists anyway.
            "apt_update" | "package_update" => {}
            "apt_upgrade" | "package_upgrade" => {
                let is_set = answers.flag(name, node);
                answers.is_updated |= is_set;
            }
            "package_reboot_if_required" => {}
            // These would change the image, unlike the logins that Packer needs.
            "user" | "ssh_pwauth" | "disable_root" if is_lasting(name, node) => {
                let message =
                    format!("`{name}` is ignored, so this setting is not applied to the image");
                let hint = match name {
                    "user" => "list the account in `users`",
                    _ => ELSEWHERE,
                };
                answers.warn_with_hint(node, message, hint);
            }
            name if IDLE.contains(&name) => ignored.push(name.to_owned()),
            name if !keys::CLOUD_CONFIG.has(name) => {
                answers.reject_unknown(keys::CLOUD_CONFIG, name, key.place);
            }
            name => {
                let message =
                    format!("`{name}` is not supported: cloud-init does not run in a bake");
                answers.refuse_at(node, message);
            }
        }
    }
    answers.note_ignored(
        "they apply only to Packer's own machine and its login",
        &ignored,
    );
}

/// Whether an ignored key adds an account or closes a login, which a build never needs.
fn is_lasting(name: &str, node: &YamlNode) -> bool {
    match name {
        "ssh_pwauth" => yaml_bool(node) == Some(false),
        "disable_root" => yaml_bool(node) == Some(true),
        _ => !node.is_null(),
    }
}

/// Joins the commands into one, because cloud-init runs them as one script in which variables and
/// the working directory carry over. Here each command must succeed.
fn join_commands(commands: Vec<String>) -> Option<String> {
    let mut commands: Vec<String> = commands
        .into_iter()
        .filter(|command| !command.trim().is_empty())
        .collect();
    if commands.len() < 2 {
        return commands.pop();
    }
    let commands = commands.iter();
    let commands = commands.map(|command| format!("{{ {}\n}} || exit", command.trim_end()));
    Some(commands.collect::<Vec<String>>().join("\n"))
}

fn read_users(node: &YamlNode, answers: &mut InstallerAnswers) {
    if let Some(names) = node.scalar() {
        return add_named_users(names, answers);
    }
    for item in answers.items("users", node) {
        match item.scalar() {
            Some(names) => add_named_users(names, answers),
            None => read_user(item, answers),
        }
    }
}

/// Adds users given only as comma-separated names.
fn add_named_users(names: &str, answers: &mut InstallerAnswers) {
    let names = names.split(',').map(str::trim);
    // `default` is the default user of the distribution's images.
    let names = names.filter(|name| !matches!(*name, "" | "default" | "root"));
    answers.people.extend(names.map(|name| UserAccount {
        name: name.to_owned(),
        ..UserAccount::default()
    }));
}

/// A user other than the distribution's default user.
fn read_user(node: &YamlNode, answers: &mut InstallerAnswers) {
    let YamlValue::Map(entries) = &node.value else {
        let message = format!("a user must be a map with a `name`, found {}", node.kind());
        return answers.error_at(node, message, "use `- name: web`");
    };
    // Both spellings are common.
    let entries = entries.iter();
    let fields: BTreeMap<String, &YamlNode> = entries
        .map(|(key, node)| (key.text.replace('-', "_"), node))
        .collect();
    let text = |name: &str| {
        let text = fields.get(name)?.scalar()?;
        (!has_placeholder(text)).then(|| text.to_owned())
    };
    let list = |name: &str| {
        fields
            .get(name)
            .map_or_else(Vec::new, |node| string_list(node))
    };
    if !fields.contains_key("name") {
        return answers.error_at(node, "this user has no `name`", "set `name: web`");
    }
    let Some(name) = text("name") else {
        let message = "this user is ignored, because its `name` is not known here";
        return answers.warn_with_hint(node, message, "set `name` to a known value");
    };
    if name == "root" {
        let message =
            "the entry for `root` is ignored, so its keys and password are not in the image";
        return answers.warn_with_hint(node, message, ELSEWHERE);
    }
    let has_other_shell = text("shell").is_some_and(|shell| shell != "/bin/bash");
    for (key, value) in &fields {
        let key = key.as_str();
        if !keys::CLOUD_USER.has(key) {
            answers.reject_unknown(keys::CLOUD_USER, key, value.place);
        } else if !PERSON.contains(&key) || (key == "shell" && has_other_shell) {
            let message = format!("`{key}` for the user `{name}` is not supported");
            answers.refuse_at(value, message);
        }
    }
    let hash = text("passwd").or_else(|| text("hashed_passwd"));
    let plain = text("plain_text_passwd").map(AccountPassword::Plain);
    // An account is locked by default, whatever password it has.
    let is_open_to_passwords =
        fields.get("lock_passwd").and_then(|node| yaml_bool(node)) == Some(false);
    let groups = list("groups").join(",");
    let groups = groups.split(',').map(str::trim);
    let groups = groups.filter(|group| !group.is_empty());
    let keys = list("ssh_authorized_keys").into_iter();
    let rules = list("sudo").into_iter();
    answers.people.push(UserAccount {
        name,
        full_name: text("gecos").unwrap_or_default(),
        groups: groups.map(str::to_owned).collect(),
        usual: &[],
        password: plain
            .or_else(|| hash.map(AccountPassword::Hashed))
            .filter(|_| is_open_to_passwords),
        keys: keys.filter(|key| !has_placeholder(key)).collect(),
        sudo: rules
            .filter(|rule| !rule.eq_ignore_ascii_case("false"))
            .collect(),
    });
}

fn read_file_entry(node: &YamlNode, answers: &mut InstallerAnswers) {
    let YamlValue::Map(entries) = &node.value else {
        let message = format!("a file must be a map with a `path`, found {}", node.kind());
        return answers.error_at(node, message, "use `- path: /etc/motd`");
    };
    let text = |name: &str| node.get(name).and_then(YamlNode::scalar).map(str::to_owned);
    let Some(path) = text("path").filter(|path| !path.is_empty()) else {
        return answers.error_at(node, "this file has no `path`", "set `path: /etc/motd`");
    };
    for (key, value) in entries {
        if !keys::CLOUD_FILE.has(&key.text) {
            answers.reject_unknown(keys::CLOUD_FILE, &key.text, key.place);
        } else if key.text == "source" {
            let message = format!("`{}` for the file {path} is not supported", key.text);
            answers.refuse_at(value, message);
        }
    }
    let encoding = text("encoding").unwrap_or_default();
    let encoding = encoding.trim().to_lowercase().replace("base64", "b64");
    let (is_base64, is_gzip) = match encoding.replace("gzip", "gz").as_str() {
        "" | "text/plain" => (false, false),
        "b64" => (true, false),
        "gz" => (false, true),
        "gz+b64" => (true, true),
        _ => {
            let message =
                format!("the file {path} has an `encoding` that cloud-init does not support");
            let hint = "use b64, gzip or gz+b64";
            return answers.error_at(node.get("encoding").unwrap_or(node), message, hint);
        }
    };
    let content = match node.get("content") {
        None => Ok(Vec::new()),
        Some(content) => decode_content(content, is_base64).ok_or(content),
    };
    let content = match content {
        Ok(content) => content,
        Err(content) => {
            let message = format!("the content of the file {path} does not decode to text");
            let hint = "encode the file with `base64 -w 0 FILE`";
            return answers.error_at(content, message, hint);
        }
    };
    let mode = node
        .get("permissions")
        .and_then(|mode| read_file_mode(mode, answers));
    let is_appended = node
        .get("append")
        .is_some_and(|flag| answers.flag("append", flag));
    answers.files.push(WrittenFile {
        path,
        content,
        is_gzip,
        mode,
        owner: text("owner"),
        is_appended,
    });
}

/// Decodes a file's content.
fn decode_content(content: &YamlNode, is_base64: bool) -> Option<Vec<u8>> {
    let decoded = |text: &[u8]| {
        let text: Vec<u8> = text
            .iter()
            .copied()
            .filter(|b| !b.is_ascii_whitespace())
            .collect();
        BASE64.decode(text).ok()
    };
    let content = match &content.value {
        YamlValue::Binary(text) => decoded(text.as_bytes())?,
        YamlValue::Scalar { .. } => content.scalar().unwrap_or_default().as_bytes().to_vec(),
        YamlValue::List(_) | YamlValue::Map(_) => return None,
    };
    match is_base64 {
        true => decoded(&content),
        false => Some(content),
    }
}

/// A file's mode in octal digits.
fn read_file_mode(node: &YamlNode, answers: &mut InstallerAnswers) -> Option<String> {
    let text = node.scalar()?;
    let digits = text.strip_prefix("0o").unwrap_or(text);
    let mode = u32::from_str_radix(digits, 8).ok();
    if mode.is_none_or(|mode| mode > 0o7777) {
        let message = format!("`{text}` is not a valid file mode");
        answers.error_at(node, message, "use octal digits in quotes: '0644'");
        return None;
    }
    if let ScalarKind::Int(number) = python::classify_scalar(node)
        && mode.map(i64::from) != Some(number)
    {
        let message = format!(
            "without quotes, cloud-init reads `{text}` as a decimal number, which is mode {number:o}"
        );
        answers.warn_at(node, message);
    }
    Some(digits.to_owned())
}

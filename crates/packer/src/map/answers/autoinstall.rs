//! Answers for Ubuntu's installer: `autoinstall:` in cloud-init's `user-data`.

use oast_model::document::{YamlNode, YamlValue};

use super::{
    AccountPassword, InstallerAnswers, UserAccount, cloud, has_placeholder, keys, string_list,
    yaml_bool,
};

/// Groups of the first user.
const GROUPS: [&str; 6] = ["adm", "cdrom", "dip", "lxd", "plugdev", "sudo"];

/// Ignored keys, which concern the installer, its machine, its network and its disks.
const IDLE: [&str; 12] = [
    "early-commands",
    "error-commands",
    "interactive-sections",
    "kernel-crash-dumps",
    "keyboard",
    "network",
    "proxy",
    "refresh-installer",
    "reporting",
    "shutdown",
    "updates",
    "zdevs",
];

/// Reads `user-data` with `autoinstall:`.
pub(in crate::map) fn read_autoinstall(document: Option<&YamlNode>) -> InstallerAnswers {
    let mut answers = InstallerAnswers::default();
    let autoinstall = document.and_then(|document| document.get("autoinstall"));
    let Some(YamlValue::Map(entries)) = autoinstall.map(|autoinstall| &autoinstall.value) else {
        match autoinstall {
            Some(autoinstall) => {
                let message = format!("`autoinstall` must be a map, found {}", autoinstall.kind());
                answers.error_at(autoinstall, message, "indent its contents");
            }
            None => {
                answers.refuse("it has no `autoinstall`, so the installer would prompt for input")
            }
        }
        return answers;
    };
    let (mut authorized, mut ignored) = (Vec::new(), Vec::new());
    for (key, node) in entries {
        answers.warn_about_unknown(&key.text, node);
        let text = || node.scalar().map(str::to_owned);
        match key.text.as_str() {
            "identity" => read_identity(node, &mut answers),
            "ssh" => authorized = read_ssh_settings(&mut answers, node),
            "locale" => answers.read_locale(node),
            "timezone" if node.scalar() == Some("geoip") => {}
            "timezone" => answers.read_timezone(node),
            "packages" => answers.add_packages(node),
            "late-commands" => {
                let commands = answers.commands("late-commands", node);
                answers.commands.extend(commands);
            }
            "debconf-selections" => answers.selections.extend(text()),
            // This applies at first boot, so it is handled after the other keys.
            "user-data" => {}
            "storage" => {
                ignored.push(key.text.clone());
                let layout = node.get("layout");
                if layout.is_some_and(|layout| layout.get("password").is_some()) {
                    answers.refuse_at(node, "the disk would be encrypted (`storage`)");
                }
            }
            "source" => {
                let id = node
                    .get("id")
                    .and_then(YamlNode::scalar)
                    .unwrap_or_default();
                if id.contains("desktop") {
                    let message =
                        format!("`source` is `{id}`, but the base is a server installation");
                    answers.refuse_at(node, message);
                }
            }
            "apt" => {
                ignored.push(key.text.clone());
                for name in ["sources", "preferences", "conf", "debconf_selections"] {
                    if let Some(node) = node.get(name) {
                        answers.refuse_at(node, format!("`apt.{name}` is not supported"));
                    }
                }
            }
            "kernel" => check_kernel_choice(node, &mut answers),
            "codecs" | "drivers" | "oem"
                if node.get("install").and_then(yaml_bool) != Some(true) => {}
            name @ ("drivers" | "oem") => {
                let message =
                    format!("`{name}` is ignored: there is no hardware to detect in a bake");
                let hint =
                    format!("remove `{name}`, and add the packages that you need to `packages`");
                answers.warn_with_hint(node, message, &hint);
            }
            "snaps"
                if string_list(node).is_empty() && !matches!(node.value, YamlValue::List(_)) => {}
            "version" => {}
            name if IDLE.contains(&name) => ignored.push(name.to_owned()),
            name if !keys::AUTOINSTALL.has(name) => {
                answers.reject_unknown(keys::AUTOINSTALL, name, key.place)
            }
            name => answers.refuse_at(node, format!("`{name}` is not supported")),
        }
    }
    if let Some(person) = answers.people.first_mut() {
        person.keys.extend(authorized);
    }
    answers.note_ignored(
        "they apply only to the installer, its network and its disks",
        &ignored,
    );
    // The other keys of the file configure the installer's own live system.
    if let Some(YamlValue::Map(all)) = document.map(|document| &document.value) {
        let names = all.iter().map(|(key, _)| key.text.clone());
        let others: Vec<String> = names.filter(|name| name != "autoinstall").collect();
        answers.note_ignored("they are outside `autoinstall`", &others);
    }
    if let Some(first) = autoinstall.and_then(|autoinstall| autoinstall.get("user-data")) {
        cloud::read_cloud_config(first, &mut answers);
    }
    answers
}

/// The image has the release's generic kernel, so any other choice gets a warning.
fn check_kernel_choice(node: &YamlNode, answers: &mut InstallerAnswers) {
    for choice in ["package", "flavor"].iter().filter_map(|key| node.get(key)) {
        let name = choice.scalar().unwrap_or_default();
        let flavor = name
            .trim_start_matches("linux-")
            .trim_start_matches("image-");
        if !matches!(flavor, "" | "generic" | "virtual") {
            let message =
                format!("`kernel` selects `{name}`, but the image gets the default kernel");
            let hint = "remove `kernel`, and add the kernel's package to `packages`";
            answers.warn_with_hint(choice, message, hint);
        }
    }
}

fn read_identity(node: &YamlNode, answers: &mut InstallerAnswers) {
    let field_text = |name: &str| node.get(name).and_then(YamlNode::scalar);
    let text = |name: &str| {
        let text = field_text(name).filter(|text| !has_placeholder(text));
        text.map(str::to_owned)
    };
    if field_text("username").is_none() {
        let message = "`identity` has no `username`, so the installer would stop";
        return answers.error_at(node, message, "set `username: web`");
    }
    if node.get("hostname").is_some() {
        answers.note_ignored(
            "each machine gets its own host name",
            &["identity.hostname".to_owned()],
        );
    }
    let groups = node.get("groups").map(string_list).unwrap_or_default();
    answers
        .people
        .extend(text("username").map(|name| UserAccount {
            name,
            full_name: text("realname").unwrap_or_default(),
            usual: if groups.is_empty() { &GROUPS } else { &[] },
            groups,
            password: text("password").map(AccountPassword::Hashed),
            ..UserAccount::default()
        }));
}

/// Reads the SSH server settings, and returns the first user's keys.
fn read_ssh_settings(answers: &mut InstallerAnswers, node: &YamlNode) -> Vec<String> {
    let says = |name: &str| node.get(name).and_then(yaml_bool);
    if says("install-server") == Some(true) {
        answers.packages.push("openssh-server".to_owned());
        answers.by_password = says("allow-pw");
    }
    let keys = node
        .get("authorized-keys")
        .map(string_list)
        .unwrap_or_default();
    keys.into_iter()
        .filter(|key| !has_placeholder(key))
        .collect()
}

//! Prepares a machine step for a system that boots with the image's own systemd.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;

use oast_disk::layer::UnpackedLayer;
use oast_model::pipeline::{SecretDelivery, StepNetwork};
use oast_sandbox::{BootPlan, CARRIED_FOLDER, LimitOf, SandboxSpec, SecretFile, proxy};

use super::secrets::SECRETS_VARIABLE;
use super::{StepCommand, guard, login};
use crate::bake::steps::authorities;
use crate::bake::steps::view::LayerView;

const SYSTEMD: [&str; 2] = ["/usr/lib/systemd/systemd", "/lib/systemd/systemd"];
/// The part of a library's name that precedes systemd's version.
const VERSIONED_LIBRARY: &str = "/libsystemd-shared-";
/// The oldest version that understands the boot's configuration: that of RHEL 8.
const VERSION_MIN: u32 = 239;
/// The variables that `sudo` sets for its target user.
const OF_THE_USER: [&str; 4] = ["HOME", "LOGNAME", "SHELL", "USER"];
/// Reports that cloud-init has finished. This directory is also in the search path of `sudo`.
const CLOUD_INIT: &str = "/usr/local/bin/cloud-init";
pub(super) const SUDO_RULES: &str = "/etc/sudoers.d/zz-oast-step";
pub(super) const PROFILE: &str = "/etc/profile.d/00-oast-step.sh";

/// The path of the image's systemd, if it has one that a step can boot.
pub(super) fn find_bootable_systemd(below: &[UnpackedLayer]) -> Option<&'static str> {
    let view = LayerView(below);
    let program = SYSTEMD.into_iter().find(|it| view.follow(it).is_some())?;
    let mut entries = below.iter().flat_map(|layer| layer.index.entries());
    let is_recent =
        |path: &str| systemd_version(path) >= Some(VERSION_MIN) && view.at(path).is_some();
    entries
        .any(|entry| is_recent(&entry.path))
        .then_some(program)
}

fn systemd_version(library: &str) -> Option<u32> {
    let (_, version) = library.split_once(VERSIONED_LIBRARY)?;
    version.get(..3)?.parse().ok()
}

/// Adds the boot to a step's sandbox, which must not have its secrets yet.
pub(super) fn configure_boot(spec: &mut SandboxSpec, order: StepCommand<'_>, systemd: &str) {
    let view = LayerView(order.below);
    // Uploads and earlier steps put files into /tmp.
    spec.tmpfs.retain(|tmpfs| tmpfs.target != Path::new("/tmp"));
    // Services raise this limit, which they cannot do beyond a lowered maximum.
    spec.rlimits.retain(|it| it.resource != LimitOf::OpenFiles);

    let network = network_variables(spec, order.run.network);
    let mut kept_variables: Vec<&str> = network.keys().map(String::as_str).collect();
    if order.run.login.is_none() {
        kept_variables.push("DEBIAN_FRONTEND");
    }
    let declared = declared_variables(order);
    kept_variables.extend(declared.iter().filter(|name| !OF_THE_USER.contains(*name)));
    let mut rules = sudo_rules(spec.uid, &kept_variables);
    if declared.contains(&"PATH") {
        rules.push_str("Defaults !secure_path\n");
    }
    // Such a pipeline was written for the stand-in, which keeps every variable.
    if guard::is_of_older_image(order) && order.run.launcher.is_none() && order.run.login.is_none()
    {
        rules.push_str("Defaults !env_reset, !env_check, !env_delete\n");
    }
    let cloud_init: &[u8] = include_bytes!("../cloud-init.sh");
    let mut files = vec![
        in_memory_file(SUDO_RULES, 0o440, rules.as_bytes()),
        in_memory_file(PROFILE, 0o644, network_profile_script(&network).as_bytes()),
        in_memory_file(CLOUD_INIT, 0o755, cloud_init),
    ];
    // The sandbox removes them by their real paths, and must replace nothing of the image.
    files.retain_mut(
        |file| match view.real_path(&file.target.to_string_lossy()) {
            Ok(path) if view.at(&path).is_none() => {
                file.target = Path::new("/").join(path);
                true
            }
            _ => false,
        },
    );
    let login_units = login::start_user_manager(spec, order);

    let mut own_layers = order.below.iter().skip(order.inherited);
    spec.boot = Some(BootPlan {
        systemd: systemd.to_owned(),
        resumes: own_layers.any(|layer| layer.index.get(CARRIED_FOLDER).is_some()),
        starts_local_units: order.run.login.is_some(),
        has_secrets: !order.run.secrets.is_empty(),
        must_finish: order.found.must_finish,
        login_units,
        service_env: network,
        files,
        save: include_str!("save-kernel.sh").to_owned(),
        restore: include_str!("restore-kernel.sh").to_owned(),
        reset: include_str!("reset-kernel.sh").to_owned(),
    });
}

fn in_memory_file(target: &str, mode: u32, data: &[u8]) -> SecretFile {
    SecretFile {
        target: target.into(),
        mode,
        data: data.to_vec(),
    }
}

/// The variables without which a program has no network. On a real machine it needs none, so they
/// must also reach services, `sudo` and login shells.
pub(super) fn network_variables(
    spec: &SandboxSpec,
    network: StepNetwork,
) -> BTreeMap<String, String> {
    let mut variables = BTreeMap::new();
    if network == StepNetwork::Proxy {
        variables.extend(proxy::proxy_variables());
    }
    for (name, value) in &spec.env {
        if variables.contains_key(name) || authorities::is_provided(value) {
            variables.insert(name.clone(), value.clone());
        }
    }
    variables
}

/// The variables that the pipeline gives to a step. A template decides for itself which of them
/// pass through `sudo`.
fn declared_variables(order: StepCommand<'_>) -> Vec<&str> {
    if order.run.launcher.is_some() || order.run.login.is_some() {
        return Vec::new();
    }
    let secrets = order.run.secrets.iter().map(|it| match &it.delivery {
        SecretDelivery::Env(name) => name.as_str(),
        SecretDelivery::File(_) => SECRETS_VARIABLE,
    });
    let plain = order.state.env.keys().chain(order.run.env.keys());
    let is_name = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
    let names = plain.map(String::as_str).chain(secrets);
    names.filter(|name| name.bytes().all(is_name)).collect()
}

/// Lets a user run anything without a password, and with the `kept_variables` variables.
pub(super) fn sudo_rules(uid: u32, kept_variables: &[&str]) -> String {
    let mut rules = format!("#{uid} ALL=(ALL:ALL) NOPASSWD: ALL\n");
    for name in kept_variables {
        let _ = writeln!(rules, "Defaults env_keep += \"{name}\"");
    }
    rules
}

pub(super) fn network_profile_script(network: &BTreeMap<String, String>) -> String {
    let mut text = String::new();
    for (name, value) in network {
        let value = value.replace('\'', r"'\''");
        let _ = writeln!(
            text,
            "[ -n \"${{{name}+set}}\" ] || export {name}='{value}'"
        );
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_of_systemd_is_in_the_name_of_its_library() {
        for (path, wanted) in [
            ("usr/lib/systemd/libsystemd-shared-239.so", Some(239)),
            (
                "usr/lib64/systemd/libsystemd-shared-255.4-1.fc40.so",
                Some(255),
            ),
            ("usr/lib/libsystemd.so.0", None),
        ] {
            assert_eq!(systemd_version(path), wanted, "{path}");
        }
    }

    #[test]
    fn a_login_shell_gets_the_variables_that_it_lacks() {
        let network =
            [("A", "it's"), ("B", "ours")].map(|(name, value)| (name.into(), value.into()));
        let script = format!(
            "B=own\n{}echo \"$A $B\"",
            network_profile_script(&network.into())
        );
        let output = std::process::Command::new("/bin/sh")
            .args(["-c", &script])
            .output();
        assert_eq!(output.unwrap().stdout, b"it's own\n");
    }
}

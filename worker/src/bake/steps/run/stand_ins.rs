//! Programs that stand in for those of a running machine, in a machine step that cannot boot.
//!
//! A stand-in adds each command that it does not implement to [`NOTES`], so that the step fails even
//! if its script goes on.

use std::path::{Path, PathBuf};

use oast_model::pipeline::MountAccess;
use oast_sandbox::{DEFAULT_PATH, SandboxSpec, SecretFile};

use super::guard::rejects_unsupported;
use super::{StepCommand, booted, login};
use crate::bake::steps::container::placed_file;
use crate::bake::steps::view::LayerView;

/// The sandbox path of the stand-ins, which their scripts repeat.
const TOOLS: &str = "/run/oast-tools";
const SUDO: &[u8] = include_bytes!("../sudo.sh");
const NOTES: &str = "unsupported";
/// If this file exists, stand-ins succeed after their note.
const LENIENT: &str = "lenient";
/// Makes the image's own systemctl, which the scripts of packages call, change only files.
const OFFLINE: &str = "SYSTEMD_OFFLINE";

/// Whether a template's step logs in and uses the image's own `sudo`, even without a boot.
pub(super) fn has_login(order: StepCommand<'_>) -> bool {
    order.run.machine && order.run.login.is_some() && login::has_sudo(LayerView(order.below))
}

/// Adjusts the sandbox to what commands written for a running machine expect.
pub(super) fn imitate_machine(spec: &mut SandboxSpec, order: StepCommand<'_>) {
    // Keep /tmp between steps; on a real machine it is cleared at the next boot.
    spec.tmpfs.retain(|tmpfs| tmpfs.target != Path::new("/tmp"));
    spec.env.insert(OFFLINE.to_owned(), "1".to_owned());
    if has_login(order) {
        configure_sudo(spec, order);
    }
    let user = spec.env.entry("USER".to_owned());
    user.or_insert_with(|| "root".to_owned());
    let path = spec.env.entry("PATH".to_owned()).or_default();
    *path = format!("{TOOLS}:{path}");
    add_tool_file(
        spec,
        "cloud-init",
        0o555,
        include_bytes!("../cloud-init.sh"),
    );
    if !has_login(order) {
        add_tool_file(spec, "sudo", 0o555, SUDO);
    }
    add_tool_file(spec, "reboot", 0o555, include_bytes!("../reboot.sh"));
    add_tool_file(spec, "shutdown", 0o555, include_bytes!("../reboot.sh"));
    // Scripts find out whether the image uses systemd by looking for the program.
    let mut programs = ["/usr/bin/systemctl", "/bin/systemctl"].into_iter();
    if programs.any(|path| LayerView(order.below).follow(path).is_some()) {
        add_tool_file(spec, "systemctl", 0o555, include_bytes!("../systemctl.sh"));
    }
    add_notes(spec, order);
}

/// Gives a booted image a `sudo` if it has none.
pub(super) fn provide_sudo(spec: &mut SandboxSpec, order: StepCommand<'_>) {
    if login::has_sudo(LayerView(order.below)) {
        return;
    }
    // Last in the search path, so that the real one takes over once it is installed.
    let path = spec.env.entry("PATH".to_owned()).or_default();
    *path = format!("{path}:{TOOLS}");
    add_tool_file(spec, "sudo", 0o555, SUDO);
    add_notes(spec, order);
}

fn add_notes(spec: &mut SandboxSpec, order: StepCommand<'_>) {
    add_tool_file(spec, NOTES, 0o666, b"");
    if !rejects_unsupported(order) {
        add_tool_file(spec, LENIENT, 0o444, b"");
    }
    if let Some(guard) = &mut spec.guard {
        guard.stand_in_notes = Some(PathBuf::from(TOOLS).join(NOTES));
    }
}

fn add_tool_file(spec: &mut SandboxSpec, name: &str, mode: u32, data: &[u8]) {
    spec.secrets.push(SecretFile {
        target: PathBuf::from(TOOLS).join(name),
        mode,
        data: data.to_vec(),
    });
}

/// Lets the login use `sudo`, and gives it and login shells the stand-ins and the network.
fn configure_sudo(spec: &mut SandboxSpec, order: StepCommand<'_>) {
    let mut kept_variables = booted::network_variables(spec, order.run.network);
    kept_variables.insert(OFFLINE.to_owned(), "1".to_owned());
    let names: Vec<&str> = kept_variables.keys().map(String::as_str).collect();
    let rules = booted::sudo_rules(spec.uid, &names);
    let rules = format!("{rules}Defaults secure_path=\"{TOOLS}:{DEFAULT_PATH}\"\n");
    let profile = format!(
        "{}PATH={TOOLS}:$PATH\n",
        booted::network_profile_script(&kept_variables)
    );
    for (path, mode, text) in [
        (booted::SUDO_RULES, 0o440, rules),
        (booted::PROFILE, 0o644, profile),
    ] {
        let access = MountAccess {
            mode,
            ..MountAccess::ROOT_FOLDER
        };
        spec.placed.push(placed_file(path, access, text.into()));
    }
}

//! Decides which units a boot starts, and tells systemd so with files in `/run`.
//!
//! A step boots where a real machine would simply keep running. So a unit that an earlier step
//! enabled without starting it must not run: it is often meant for an instance's first boot.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;
use std::io;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;

use super::carried::CarriedState;

/// The target that systemd boots into.
pub(super) const BOOT_TARGET: &str = "oast-boot.target";
/// The target that starts a [`StartList`].
pub(super) const SERVICES_TARGET: &str = "oast-services.target";
/// Prints the active units for [`CarriedState::observe`].
pub(super) const SHOW_ACTIVE: [&str; 8] = [
    "systemctl",
    "show",
    "--state=active,activating,reloading",
    "--property=Id,Type,SubState,ExecStop,ExecStopPost",
    "*.service",
    "*.socket",
    "*.timer",
    "*.path",
];
pub(super) const TRANSIENT: &str = "run/systemd/transient";

const LOCAL: &str = "etc/systemd/system";
const PACKAGED: [&str; 2] = ["usr/lib/systemd/system", "lib/systemd/system"];
const RUNTIME: &str = "run/systemd/system";
/// The only directory in `/run` that overrides [`LOCAL`] and survives the generators.
const OVERRIDES: &str = "run/systemd/system.control";
const DROP_IN: &str = "zz-oast.conf";
const SKIP_DROP_IN: &str = "zz-oast-finished.conf";

/// The targets that [`BOOT_TARGET`] pulls in.
const EARLY_TARGETS: [&str; 7] = [
    "basic", "local-fs", "paths", "sockets", "swap", "sysinit", "timers",
];
/// The other targets of an ordinary boot.
const LATE_TARGETS: [&str; 3] = ["default", "graphical", "multi-user"];
/// The units that the early targets start here.
const CORE: [&str; 8] = [
    "dbus.socket",
    "run-lock.mount",
    "systemd-hostnamed.socket",
    "systemd-journald-dev-log.socket",
    "systemd-journald.service",
    "systemd-journald.socket",
    "systemd-logind-varlink.socket",
    "systemd-tmpfiles-setup.service",
];
/// Generators that would search for a cloud, or mount something over the image's files.
const MASKED_GENERATORS: [&str; 4] = [
    "cloud-init-generator",
    "systemd-fstab-generator",
    "systemd-gpt-auto-generator",
    "systemd-ssh-generator",
];
/// Units that never run in a step: agents would provision the image as if it were an instance, and
/// `/tmp` must stay the image's.
const NEVER: [&str; 18] = [
    "amazon-ssm-agent.service",
    "azure-init.service",
    "cloud-config.service",
    "cloud-final.service",
    "cloud-init-local.service",
    "cloud-init-main.service",
    "cloud-init-network.service",
    "cloud-init.service",
    "ephemeral-disk-warning.service",
    "google-guest-agent.service",
    "google-osconfig-agent.service",
    "google-startup-scripts.service",
    "oast-guest.service",
    "systemd-machine-id-commit.service",
    "systemd-random-seed.service",
    "tmp.mount",
    "waagent.service",
    "walinuxagent.service",
];
/// Services that control a part of the kernel. Starting one succeeds and leaves it stopped; its
/// configuration takes effect when the image boots.
const KERNEL_SERVICES: [&str; 2] = ["auditd.service", "nfs-server.service"];
/// The units that [`KERNEL_SERVICES`] depend on.
const KERNEL_DEPENDENCIES: [&str; 9] = [
    "audit-rules.service",
    "nfs-blkmap.service",
    "nfs-idmapd.service",
    "nfs-mountd.service",
    "nfsdcld.service",
    "proc-fs-nfsd.mount",
    "rpc-svcgssd.service",
    "run-rpc_pipefs.mount",
    "var-lib-nfs-rpc_pipefs.mount",
];
/// The files of `systemd-resolved` that `/etc/resolv.conf` may link to.
const RESOLVER_FILES: [&str; 2] = [
    "run/systemd/resolve/resolv.conf",
    "run/systemd/resolve/stub-resolv.conf",
];
/// Units that would wait for a network device. They succeed at once.
const WAITS_FOR_NETWORK: [&str; 2] = [
    "NetworkManager-wait-online.service",
    "systemd-networkd-wait-online.service",
];
/// Prefixes of units that start only if a step asks for them. They manage devices that a sandbox
/// lacks, or compete with the step for the package manager.
const ON_REQUEST: [&str; 9] = [
    "NetworkManager",
    "console-setup",
    "e2scrub",
    "grub-",
    "keyboard-setup",
    "networking",
    "snapd",
    "systemd-",
    "unattended-upgrades",
];
/// systemd's own services that keep running once a step has started them.
const LASTING: [&str; 3] = [
    "systemd-logind.service",
    "systemd-networkd.service",
    "systemd-resolved.service",
];
/// The start of both of our targets.
const TARGET: &str = "[Unit]\nDescription=Image bake\nRequires=basic.target\nAfter=basic.target\n";
/// Makes a one-shot service succeed without doing anything.
const DO_NOTHING: &str =
    "[Service]\nExecStartPre=\nExecStart=\nExecStart=/bin/true\nExecStartPost=\n";
/// A machine that keeps running applies new `tmpfiles.d` rules only at its next boot.
const ONLY_RUNTIME_FILES: &str =
    "[Service]\nExecStart=\nExecStart=systemd-tmpfiles --create --boot --prefix=/run\n";

/// Rules that stand for a new `/tmp` in memory.
const EMPTY_TMP: &str = "R! /tmp/*\nR! /tmp/.[!.]*\n";

/// What a boot stands for.
#[derive(Debug, Clone, Copy)]
pub(super) enum BootKind<'a> {
    /// The start of a machine from the base.
    First,
    /// The same, where units outside packages may be the work of earlier steps.
    FirstWithPackagedUnits,
    /// A machine that has kept running since the previous booted step.
    Resumed(&'a CarriedState),
    /// A restart that the step asked for.
    Restart,
}

/// The units to start after the boot.
#[derive(Debug, Default)]
pub(super) struct StartList {
    pub units: BTreeSet<String>,
    /// Those of them that become active without running again.
    pub finished: BTreeSet<String>,
}

impl StartList {
    pub fn of(root: &Path, kind: BootKind<'_>) -> StartList {
        let mut units = enabled_units(root);
        units.retain(|unit| {
            let is_packaged = is_packaged(root, unit);
            let is_due = match kind {
                BootKind::First | BootKind::Restart => true,
                BootKind::FirstWithPackagedUnits => is_packaged,
                // A package that a plain step has installed since then would have started it.
                BootKind::Resumed(state) => is_packaged && !state.enabled.contains(unit),
            };
            // Packages' timers do maintenance, which would disturb the step at random.
            let is_maintenance = is_packaged && unit.ends_with(".timer");
            let is_on_request = ON_REQUEST.iter().any(|start| unit.starts_with(start));
            is_due && !is_maintenance && !is_on_request && is_carried(unit)
        });
        let mut finished = BTreeSet::new();
        match kind {
            BootKind::Resumed(state) => {
                units.extend(state.active.iter().filter(|it| is_carried(it)).cloned());
                finished = &state.finished & &units;
            }
            _ if !entry_names(&root.join("var/lib/systemd/linger")).is_empty() => {
                units.insert("systemd-logind.service".to_owned());
            }
            _ => {}
        }
        StartList { units, finished }
    }
}

/// Whether an active unit is started again for the next step.
pub(super) fn is_carried(unit: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b":-_.@\\".contains(&byte);
    let kinds = [".service", ".socket", ".timer", ".path"];
    let started_for_us = [
        "dbus.",
        "dbus-broker.",
        "systemd-",
        "user@",
        "user-runtime-dir@",
    ];
    let is_automatic = started_for_us.iter().any(|start| unit.starts_with(start));
    unit.bytes().all(is_plain)
        && kinds.iter().any(|kind| unit.ends_with(kind))
        && (!is_automatic || LASTING.contains(&unit))
        && !NEVER.contains(&unit)
}

fn entry_names(folder: &Path) -> Vec<String> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries
        .filter_map(|entry| entry.file_name().into_string().ok())
        .collect()
}

/// The directories, relative to a unit directory, that list what these targets start.
fn dependency_folders(targets: &[&str]) -> Vec<String> {
    let of = |target: &&str| ["wants", "requires"].map(|kind| format!("{target}.target.{kind}"));
    targets.iter().flat_map(of).collect()
}

/// The units that an ordinary boot starts because they are enabled.
pub(super) fn enabled_units(root: &Path) -> BTreeSet<String> {
    let folders = dependency_folders(&[&EARLY_TARGETS[..], &LATE_TARGETS[..]].concat());
    let mut units: BTreeSet<String> = folders
        .iter()
        .flat_map(|folder| entry_names(&root.join(LOCAL).join(folder)))
        .collect();
    for link in entry_names(&root.join("etc/rc3.d")) {
        let script = link.strip_prefix('S').and_then(|rest| rest.get(2..));
        let unit = script.map(|script| format!("{}.service", script.trim_end_matches(".sh")));
        // A unit of the same name replaces an init script.
        units.extend(unit.filter(|unit| !has_file(root, &[LOCAL, PACKAGED[0], PACKAGED[1]], unit)));
    }
    let rc_local = fs::metadata(root.join("etc/rc.local"));
    if rc_local.is_ok_and(|found| found.permissions().mode() & 0o100 != 0) {
        units.insert("rc-local.service".to_owned());
    }
    units
}

/// The image's services that cannot run without a kernel of their own.
pub(super) fn kernel_services(root: &Path) -> impl Iterator<Item = &'static str> {
    let all = KERNEL_SERVICES.into_iter();
    all.filter(move |unit| has_file(root, &PACKAGED, unit))
}

fn has_file(root: &Path, folders: &[&str], name: &str) -> bool {
    let exists = |folder: &&str| root.join(folder).join(name).symlink_metadata().is_ok();
    folders.iter().any(exists)
}

/// Whether a machine would mount a file system in memory on `/tmp`.
fn has_tmp_in_memory(root: &Path) -> bool {
    let link = fs::read_link(root.join(LOCAL).join("tmp.mount"));
    let folders = [LOCAL, PACKAGED[0], PACKAGED[1]];
    has_file(root, &folders, "local-fs.target.wants/tmp.mount")
        && !link.is_ok_and(|target| target == Path::new("/dev/null"))
}

/// Whether a unit, or its template, comes from the distribution's packages.
pub(super) fn is_packaged(root: &Path, unit: &str) -> bool {
    let file = match (unit.split_once('@'), unit.rsplit_once('.')) {
        (Some((name, _)), Some((_, kind))) => format!("{name}@.{kind}"),
        _ => unit.to_owned(),
    };
    unit != "rc-local.service" && has_file(root, &PACKAGED, &file)
}

/// Writes the configuration of one boot. `env` is the environment of all services.
pub(super) fn write_boot_config(
    root: &Path,
    kind: BootKind<'_>,
    start: &StartList,
    env: &BTreeMap<String, String>,
) -> io::Result<()> {
    let write = |path: String, text: &str| {
        let path = root.join(path);
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        fs::write(path, text)
    };
    let mask = |path: String| {
        let path = root.join(path);
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        match symlink("/dev/null", path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            other => other,
        }
    };
    let drop_in = |unit: &str, text: &str| write(format!("{RUNTIME}/{unit}.d/{DROP_IN}"), text);

    let mut wanted_units = "dbus.service systemd-user-sessions.service".to_owned();
    match kind {
        BootKind::Restart => {
            wanted_units.push_str(" systemd-sysusers.service");
            // It would leave empty directories in the image's `/tmp`.
            mask("run/tmpfiles.d/x11.conf".to_owned())?;
            if has_tmp_in_memory(root) {
                write("run/tmpfiles.d/oast.conf".to_owned(), EMPTY_TMP)?;
            }
        }
        _ => drop_in("systemd-tmpfiles-setup.service", ONLY_RUNTIME_FILES)?,
    }
    write(
        format!("{RUNTIME}/{BOOT_TARGET}"),
        &format!("{TARGET}Wants={wanted_units}\n"),
    )?;

    // A link to /dev/null in such a directory cancels the dependency, and leaves the unit usable.
    for folder in dependency_folders(&EARLY_TARGETS) {
        for place in [LOCAL, PACKAGED[0], PACKAGED[1]] {
            for unit in entry_names(&root.join(place).join(&folder)) {
                if !CORE.contains(&unit.as_str()) {
                    mask(format!("{OVERRIDES}/{folder}/{unit}"))?;
                }
            }
        }
    }
    for generator in MASKED_GENERATORS {
        mask(format!("run/systemd/system-generators/{generator}"))?;
    }
    for unit in [&NEVER[..], &KERNEL_SERVICES, &KERNEL_DEPENDENCIES].concat() {
        drop_in(unit, "[Unit]\nConditionPathExists=!/\n")?;
    }
    // Scripts read and append to this file, which a running resolver would provide.
    let resolver = fs::read_link(root.join("etc/resolv.conf")).unwrap_or_default();
    if let Some(file) = RESOLVER_FILES.iter().find(|file| resolver.ends_with(file)) {
        write((*file).to_owned(), "nameserver 127.0.0.53\n")?;
    }
    for unit in WAITS_FOR_NETWORK {
        drop_in(unit, DO_NOTHING)?;
    }
    for unit in &start.finished {
        write(format!("{RUNTIME}/{unit}.d/{SKIP_DROP_IN}"), DO_NOTHING)?;
    }
    write(
        format!("run/systemd/system.conf.d/{DROP_IN}"),
        &manager_settings(env),
    )
}

/// Writes [`SERVICES_TARGET`] and its transient units. systemd deletes the latter when it boots,
/// and finds them later only after a change in another directory.
pub(super) fn add_services(root: &Path, kind: BootKind<'_>, start: &StartList) -> io::Result<()> {
    if let BootKind::Resumed(state) = kind {
        fs::create_dir_all(root.join(TRANSIENT))?;
        for (unit, text) in &state.transient {
            if start.units.contains(unit) {
                fs::write(root.join(TRANSIENT).join(unit), text)?;
            }
        }
    }
    let mut services = TARGET.to_owned();
    for unit in &start.units {
        let _ = writeln!(services, "Wants={unit}");
    }
    fs::write(root.join(RUNTIME).join(SERVICES_TARGET), services)
}

fn manager_settings(env: &BTreeMap<String, String>) -> String {
    let mut text = "[Manager]\n".to_owned();
    for (name, value) in env.iter().filter(|(_, value)| !value.contains('\n')) {
        let value = value
            .replace('\\', r"\\")
            .replace('"', "\\\"")
            .replace('%', "%%");
        let _ = writeln!(text, "DefaultEnvironment=\"{name}={value}\"");
    }
    text
}

/// Removes the links that cancel dependencies, which `systemctl is-enabled` would count.
pub(super) fn remove_boot_masks(root: &Path) -> io::Result<()> {
    let folders = dependency_folders(&EARLY_TARGETS).into_iter();
    let folders = folders.map(|folder| root.join(OVERRIDES).join(folder));
    folders
        .filter(|it| it.exists())
        .try_for_each(fs::remove_dir_all)
}

/// Gives finished units their commands back, for a step that restarts them.
pub(super) fn remove_skips(root: &Path, start: &StartList) -> io::Result<()> {
    let path = |unit: &String| root.join(format!("{RUNTIME}/{unit}.d/{SKIP_DROP_IN}"));
    start
        .finished
        .iter()
        .map(path)
        .try_for_each(fs::remove_file)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn image() -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for path in [
            "etc/rc3.d/S01legacy",
            "etc/rc3.d/S01web",
            "etc/systemd/system/first-boot.service",
            "etc/systemd/system/multi-user.target.wants/first-boot.service",
            "etc/systemd/system/multi-user.target.wants/waagent.service",
            "etc/systemd/system/multi-user.target.wants/web.service",
            "etc/systemd/system/timers.target.wants/apt-daily.timer",
            "usr/lib/systemd/system/apt-daily.timer",
            "usr/lib/systemd/system/waagent.service",
            "usr/lib/systemd/system/web.service",
        ] {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "").unwrap();
        }
        root
    }

    #[test]
    fn a_boot_starts_what_a_machine_would_be_running() {
        let image = image();
        let started = |kind: BootKind<'_>| Vec::from_iter(StartList::of(image.path(), kind).units);
        let all = ["first-boot.service", "legacy.service", "web.service"];
        assert_eq!(started(BootKind::First), all);
        assert_eq!(started(BootKind::Restart), all);
        assert_eq!(started(BootKind::FirstWithPackagedUnits), ["web.service"]);

        let mut state = CarriedState {
            active: ["manual.service".to_owned()].into(),
            enabled: enabled_units(image.path()),
            ..CarriedState::default()
        };
        assert_eq!(started(BootKind::Resumed(&state)), ["manual.service"]);
        state.enabled.remove("web.service");
        assert_eq!(
            started(BootKind::Resumed(&state)),
            ["manual.service", "web.service"]
        );
    }

    #[test]
    fn a_stored_name_cannot_become_a_path_or_a_setting() {
        for name in ["../a.service", "a.service\nWants=b.service", "a b.service"] {
            assert!(!is_carried(name), "{name}");
        }
    }
}

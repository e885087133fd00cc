//! What a machine that kept running would still have in the next step: its active units, and the
//! files in `/run`. They are stored in the layer, so that a cached layer resumes on any worker.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, lchown, symlink};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::units;
use crate::proxy::PROXY_PORT;

const RUN: &str = "/run";
/// The directory in `/run` for the files of [`crate::BootPlan::save`].
const HOOK_FOLDER: &str = "oast-carried";
const STATE_FILE: &str = "state.json";
const FILES_FOLDER: &str = "files";
/// Entries of `/run` that belong to one boot or one step. So do the other names with `oast`.
const NOT_CARRIED: [&str; 11] = [
    "blkid",
    "credentials",
    "dbus",
    "log",
    "mount",
    "nologin",
    "secrets",
    "sudo",
    "systemd",
    "user",
    "utmp",
];
/// Larger files in `/run` are not carried.
const FILE_BYTES_MAX: u64 = 16 << 20;
/// The kernel assigns ports from here on, so they differ at each start.
const EPHEMERAL_MIN: u16 = 32768;

/// The units of a system at the end of a step.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct CarriedState {
    /// The units that were active.
    pub active: BTreeSet<String>,
    /// Those of them that had done their work once and for all.
    pub finished: BTreeSet<String>,
    /// Those of them, outside packages, that only waited to run a command at shutdown.
    pub shutdown_hooks: BTreeSet<String>,
    /// The units that were enabled. They stay stopped unless they were also active.
    pub enabled: BTreeSet<String>,
    /// The files of the units that `systemd-run` created.
    pub transient: BTreeMap<String, String>,
    /// The names of the processes that ran outside any unit.
    pub ended: Vec<String>,
    /// See [`listening_sockets`].
    pub listeners: BTreeSet<String>,
}

impl CarriedState {
    /// The state of the running system. `show_output` is the output of [`units::SHOW_ACTIVE`].
    pub fn observe(
        show_output: &str,
        ended_processes: Vec<String>,
        has_secrets: bool,
    ) -> CarriedState {
        let mut state = CarriedState::parse(show_output);
        let root = Path::new("/");
        state.enabled = units::enabled_units(root);
        state.listeners = listening_sockets();
        state.ended = ended_processes;
        for unit in state.active.clone() {
            let Ok(text) = fs::read_to_string(root.join(units::TRANSIENT).join(&unit)) else {
                continue;
            };
            if has_secrets {
                // Its command or environment could hold a secret, and any listener could be its own.
                super::print_note(&format!(
                    "{unit} will be stopped at the end of the step, because the step has secrets"
                ));
                state.active.remove(&unit);
                state.listeners.clear();
            } else {
                state.transient.insert(unit, text);
            }
        }
        state
    }

    fn parse(show_output: &str) -> CarriedState {
        let mut state = CarriedState::default();
        for unit in show_output.split("\n\n") {
            let value = |name: &str| unit.lines().find_map(|line| line.strip_prefix(name));
            let Some(name) = value("Id=").filter(|name| units::is_carried(name)) else {
                continue;
            };
            state.active.insert(name.to_owned());
            // A unit that undoes its work at shutdown must repeat it.
            let is_undone = value("ExecStop={").is_some() || value("ExecStopPost={").is_some();
            if value("Type=") == Some("oneshot") && value("SubState=") == Some("exited") {
                match is_undone {
                    true => state.shutdown_hooks.insert(name.to_owned()),
                    false => state.finished.insert(name.to_owned()),
                };
            }
        }
        state
    }
}

/// The TCP ports and the sockets in `/run` on which services listen.
pub(super) fn listening_sockets() -> BTreeSet<String> {
    let table =
        |name: &str| fs::read_to_string(format!("/proc/self/net/{name}")).unwrap_or_default();
    let mut listeners = parse_listeners(&(table("tcp") + &table("tcp6")), &table("unix"));
    // The kernel keeps a socket's first name. HAProxy binds a temporary one, and then renames it.
    listeners.retain(|name| !name.starts_with('/') || Path::new(name).exists());
    listeners
}

fn parse_listeners(tcp: &str, unix: &str) -> BTreeSet<String> {
    let ports = tcp.lines().filter_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let port = u16::from_str_radix(fields.get(1)?.rsplit_once(':')?.1, 16).ok()?;
        let is_service = *fields.get(3)? == "0A" && port < EPHEMERAL_MIN && port != PROXY_PORT;
        is_service.then(|| format!("port {port}"))
    });
    let sockets = unix.lines().filter_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let path = *fields.get(7)?;
        let name = path.trim_start_matches("/var").strip_prefix("/run/")?;
        // Deeper paths and names with long numbers belong to one process.
        let is_fixed = name.matches('/').count() < 2 && name.matches(char::is_numeric).count() < 5;
        let is_service = fields[3] == "00010000" && is_fixed && is_carried(Path::new(name));
        is_service.then(|| path.to_owned())
    });
    ports.chain(sockets).collect()
}

/// Whether a path below `/run` can outlast a step.
fn is_carried(path: &Path) -> bool {
    let first = path.iter().next().unwrap_or_default().to_string_lossy();
    let is_ours = first.starts_with("oast") && first != HOOK_FOLDER;
    !is_ours && !NOT_CARRIED.contains(&&*first) && path.extension().is_none_or(|end| end != "pid")
}

/// The entries below `/run` that can outlast a step.
pub(super) fn runtime_files() -> BTreeSet<PathBuf> {
    list_carriable_paths(Path::new(RUN))
}

/// The relative paths of the entries that can be carried. Other file systems are left out.
fn list_carriable_paths(root: &Path) -> BTreeSet<PathBuf> {
    let device = fs::metadata(root).map(|metadata| metadata.dev()).ok();
    let (mut paths, mut folders) = (BTreeSet::new(), vec![PathBuf::new()]);
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(root.join(&folder))
            .into_iter()
            .flatten()
            .flatten()
        {
            let path = folder.join(entry.file_name());
            let Some(metadata) = entry.metadata().ok().filter(|_| is_carried(&path)) else {
                continue;
            };
            if metadata.is_dir() && Some(metadata.dev()) == device {
                folders.push(path.clone());
                paths.insert(path);
            } else if metadata.is_symlink()
                || (metadata.is_file() && metadata.len() <= FILE_BYTES_MAX)
            {
                paths.insert(path);
            }
        }
    }
    paths
}

/// Copies one entry with its owner and mode, unless the destination exists.
fn copy_entry(from: &Path, to: &Path) -> io::Result<()> {
    let metadata = fs::symlink_metadata(from)?;
    if fs::symlink_metadata(to).is_ok() {
        return Ok(());
    }
    to.parent().map_or(Ok(()), fs::create_dir_all)?;
    if metadata.is_symlink() {
        symlink(fs::read_link(from)?, to)?;
        return lchown(to, Some(metadata.uid()), Some(metadata.gid()));
    }
    match metadata.is_dir() {
        true => fs::create_dir(to)?,
        false => drop(fs::copy(from, to)?),
    }
    lchown(to, Some(metadata.uid()), Some(metadata.gid()))?;
    fs::set_permissions(to, metadata.permissions())
}

/// The directory of the image that holds what is carried.
#[derive(Debug)]
pub(super) struct CarriedStore {
    folder: PathBuf,
    run: PathBuf,
}

impl CarriedStore {
    pub fn new(folder: PathBuf) -> CarriedStore {
        let run = PathBuf::from(RUN);
        CarriedStore { folder, run }
    }

    /// The state after the last booted step. `None` if that step left the system powered off.
    pub fn state(&self) -> Option<CarriedState> {
        let text = fs::read(self.folder.join(STATE_FILE)).ok()?;
        serde_json::from_slice::<Option<CarriedState>>(&text).ok()?
    }

    /// Copies the stored files to `/run`.
    pub fn restore(&self) -> io::Result<()> {
        let files = self.folder.join(FILES_FOLDER);
        let mut paths = list_carriable_paths(&files).into_iter();
        paths.try_for_each(|path| copy_entry(&files.join(&path), &self.run.join(&path)))
    }

    /// Stores the state, and the files in `/run` that are not among those `of_boot`. Scripts keep
    /// secrets in `/run` so that they reach no layer, so a step that has some adds no content.
    pub fn save(
        &self,
        state: Option<&CarriedState>,
        of_boot: &BTreeSet<PathBuf>,
        has_secrets: bool,
    ) -> io::Result<()> {
        let files = self.folder.join(FILES_FOLDER);
        let is_public = |path: &&PathBuf| {
            let now = self.run.join(path);
            let is_file = fs::symlink_metadata(&now).is_ok_and(|it| it.is_file() && it.len() > 0);
            !has_secrets
                || !is_file
                || path.starts_with(HOOK_FOLDER)
                || fs::read(now).ok() == fs::read(files.join(path)).ok()
        };
        let present = list_carriable_paths(&self.run);
        let new = present.difference(of_boot).filter(|_| state.is_some());
        let public_paths: Vec<&PathBuf> = new.filter(is_public).collect();
        if self.folder.exists() {
            fs::remove_dir_all(&self.folder)?;
        }
        fs::create_dir_all(&self.folder)?;
        for path in public_paths {
            copy_entry(&self.run.join(path), &files.join(path))?;
        }
        fs::write(self.folder.join(STATE_FILE), serde_json::to_vec(&state)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_unit_is_finished_if_no_shutdown_undoes_its_work() {
        let shown = "Type=notify\nId=web.service\nSubState=running\n\n\
            Type=oneshot\nId=setup.service\nSubState=exited\n\n\
            Type=oneshot\nExecStop={ path=/bin/undo }\nId=rules.service\nSubState=exited\n\n\
            Type=notify\nId=systemd-timedated.service\nSubState=running\n";
        let state = CarriedState::parse(shown);
        assert_eq!(
            Vec::from_iter(state.active),
            ["rules.service", "setup.service", "web.service"]
        );
        assert_eq!(Vec::from_iter(state.finished), ["setup.service"]);
    }

    #[test]
    fn only_fixed_addresses_are_waited_for() {
        let tcp = "0: 0100007F:1538 00000000:0000 0A\n1: 0100007F:0C38 00000000:0000 0A\n\
            2: 00000000:9000 00000000:0000 0A\n3: 0100007F:0050 0100007F:9001 01\n";
        let unix = "0: 02 00 00010000 0001 01 7 /var/run/postgresql/.s.PGSQL.5432\n\
            0: 02 00 00010000 0001 01 8 /run/systemd/private\n\
            0: 02 00 00010000 0001 01 8 /run/app/worker.1234567.sock\n\
            0: 02 00 00000000 0001 03 9 /run/client.sock\n";
        assert_eq!(
            Vec::from_iter(parse_listeners(tcp, unix)),
            ["/var/run/postgresql/.s.PGSQL.5432", "port 5432"]
        );
    }

    #[test]
    fn a_step_with_secrets_adds_no_content() {
        let root = tempfile::tempdir().unwrap();
        let store = CarriedStore {
            folder: root.path().join("store"),
            run: root.path().join("run"),
        };
        fs::create_dir_all(store.run.join("app")).unwrap();
        let (state, none) = (CarriedState::default(), BTreeSet::new());
        fs::write(store.run.join("app/note"), "public").unwrap();
        fs::write(store.run.join("app/web.pid"), "7").unwrap();
        store.save(Some(&state), &none, false).unwrap();
        fs::write(store.run.join("app/token"), "secret").unwrap();
        store.save(Some(&state), &none, true).unwrap();

        fs::remove_dir_all(&store.run).unwrap();
        store.restore().unwrap();
        assert_eq!(
            Vec::from_iter(list_carriable_paths(&store.run)),
            ["app", "app/note"].map(PathBuf::from)
        );
        assert_eq!(store.state(), Some(state));
        store.save(None, &none, false).unwrap();
        assert_eq!(store.state(), None);
    }
}

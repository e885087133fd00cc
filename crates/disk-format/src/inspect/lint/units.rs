//! Decides from an image's files whether a systemd unit starts at boot in an Azure VM.

use std::collections::{BTreeMap, BTreeSet};

use crate::inspect::disk::DiskReader;
use crate::inspect::ext4::{Ext4ReadError, InodeKind};

/// The unit directories, by precedence.
const FOLDERS: [&str; 4] = [
    "etc/systemd/system",
    "usr/local/lib/systemd/system",
    "usr/lib/systemd/system",
    "lib/systemd/system",
];
/// The targets that a server reaches. cloud-init's generator adds the last one on Azure.
const TARGETS: [&str; 9] = [
    "sysinit.target",
    "basic.target",
    "sockets.target",
    "timers.target",
    "network-online.target",
    "multi-user.target",
    "graphical.target",
    "default.target",
    "cloud-init.target",
];
/// The link directories of SysV init and OpenRC, for a service that has no unit file.
const RUNLEVELS: [&str; 5] = [
    "etc/rcS.d",
    "etc/rc2.d",
    "etc/rc3.d",
    "etc/runlevels/boot",
    "etc/runlevels/default",
];
/// Directories whose content at boot is not on the disk.
const VOLATILE: [&str; 5] = ["/dev/", "/proc/", "/run/", "/sys/", "/tmp/"];
/// The tests of `Condition...=` and `Assert...=` that are evaluated.
const TESTS: [&str; 6] = [
    "PathExists",
    "PathIsDirectory",
    "FileNotEmpty",
    "FileIsExecutable",
    "KernelCommandLine",
    "Virtualization",
];
/// The values of `ConditionVirtualization=` that hold on Azure.
const HYPER_V: [&str; 5] = ["microsoft", "vm", "yes", "true", "1"];

/// Why a component does not run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StartObstacle {
    /// The file or unit at fault.
    pub place: String,
    /// A sentence about it.
    pub reason: String,
    /// How to remove the obstacle.
    pub fix: String,
}

/// The first obstacle, or `None` if the component runs.
pub type StartVerdict = Result<Option<StartObstacle>, Ext4ReadError>;

/// A verdict that a component does not run.
pub fn obstacle_verdict(
    place: &str,
    reason: impl Into<String>,
    fix: impl Into<String>,
) -> StartVerdict {
    Ok(Some(StartObstacle {
        place: place.to_owned(),
        reason: reason.into(),
        fix: fix.into(),
    }))
}

/// The units of an image.
#[derive(Debug)]
pub struct InstalledUnits<'d> {
    disk: &'d DiskReader,
    command_line: &'d str,
    /// The path of each unit's effective file.
    files: BTreeMap<String, String>,
    /// For each unit, those that want or require it.
    wanted_by: BTreeMap<String, Vec<String>>,
}

impl<'d> InstalledUnits<'d> {
    /// Lists the units. `command_line` is the kernel's.
    pub fn read(disk: &'d DiskReader, command_line: &'d str) -> Result<Self, Ext4ReadError> {
        let mut files = BTreeMap::new();
        let mut wanted_by: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for folder in FOLDERS {
            for name in disk.names(folder)? {
                let path = format!("{folder}/{name}");
                if let Some((parent, "wants" | "requires")) = name.rsplit_once('.') {
                    for unit in disk.names(&path)? {
                        wanted_by.entry(unit).or_default().push(parent.to_owned());
                    }
                } else {
                    files.entry(name).or_insert(path);
                }
            }
        }
        Ok(InstalledUnits {
            disk,
            command_line,
            files,
            wanted_by,
        })
    }

    /// Whether the image has a file or a mask of this name.
    pub fn has(&self, unit: &str) -> bool {
        self.files.contains_key(unit)
    }

    /// Whether the kernel gets this argument.
    pub fn has_argument(&self, argument: &str) -> bool {
        let mut words = self.command_line.split_whitespace();
        words.any(|word| word == argument)
    }

    /// Whether the unit starts at boot.
    pub fn starts(&self, unit: &str) -> Result<bool, Ext4ReadError> {
        Ok(self.start_obstacle(unit)?.is_none())
    }

    /// Why the unit does not start at boot.
    pub fn start_obstacle(&self, unit: &str) -> StartVerdict {
        let enable = format!("add the step `systemd: {{ enable: [{unit}] }}`");
        if let Some(blocker) = self.mask(unit)? {
            return Ok(Some(blocker));
        }
        let Some(text) = self.text(unit)? else {
            return match self.is_in_runlevel(unit)? {
                true => Ok(None),
                false => obstacle_verdict(
                    unit,
                    format!("{unit} is not installed"),
                    "install and enable it in a step",
                ),
            };
        };
        if !self.is_wanted(unit)? {
            return obstacle_verdict(unit, format!("{unit} is not enabled"), enable);
        }
        if let Some(condition) = self.unmet_condition(&text)? {
            let reason = format!("{condition} prevents {unit} from starting");
            return obstacle_verdict(unit, reason, "satisfy the condition, or remove it");
        }
        let required =
            ["Requires", "Requisite", "BindsTo"].map(|key| list_setting_values(&text, key));
        for other in required
            .iter()
            .flatten()
            .flat_map(|list| list.split_whitespace())
        {
            if let Some(blocker) = self.mask(other)? {
                let reason = format!("{unit} requires {other}, which is masked");
                return Ok(Some(StartObstacle { reason, ..blocker }));
            }
        }
        self.command_obstacle(unit, &text)
    }

    /// The first condition or assertion that is known to fail. Alternatives (`|`) are taken to hold.
    fn unmet_condition(&self, text: &str) -> Result<Option<String>, Ext4ReadError> {
        for kind in ["Condition", "Assert"] {
            for test in TESTS {
                for value in list_setting_values(text, &format!("{kind}{test}")) {
                    let subject = value.strip_prefix('!');
                    let holds = self.evaluate(test, subject.unwrap_or(value))?;
                    if !value.starts_with('|') && holds == Some(subject.is_some()) {
                        return Ok(Some(format!("{kind}{test}={value}")));
                    }
                }
            }
        }
        Ok(None)
    }

    /// The result of one of [`TESTS`] in an Azure VM; `None` if the disk does not tell.
    fn evaluate(&self, test: &str, subject: &str) -> Result<Option<bool>, Ext4ReadError> {
        if test == "Virtualization" {
            return Ok(Some(HYPER_V.contains(&subject)));
        }
        if test == "KernelCommandLine" {
            let mut words = self.command_line.split_whitespace();
            let found =
                words.any(|word| word == subject || word.split('=').next() == Some(subject));
            return Ok((!self.command_line.is_empty()).then_some(found));
        }
        if !subject.starts_with('/') || VOLATILE.iter().any(|at| subject.starts_with(at)) {
            return Ok(None);
        }
        let found = self.disk.find(subject)?;
        Ok(Some(found.is_some_and(|found| match test {
            "PathIsDirectory" => found.inode.kind == InodeKind::Folder,
            "FileNotEmpty" => found.inode.size > 0,
            "FileIsExecutable" => found.inode.mode & 0o111 != 0,
            _ => true,
        })))
    }

    /// Why a unit's commands do nothing or cannot be executed.
    fn command_obstacle(&self, unit: &str, text: &str) -> StartVerdict {
        let mut commands = list_setting_values(text, "ExecStart");
        // systemd ignores the failure of a command with this prefix, and runs the others.
        if !commands.iter().all(|command| command.starts_with('-')) {
            commands.retain(|command| !command.starts_with('-'));
        }
        let programs = commands
            .iter()
            .filter_map(|line| line.split_whitespace().next());
        let programs: Vec<&str> = programs
            .map(|word| word.trim_start_matches(['-', '@', '+', '!', ':']))
            .collect();
        let is_idle = |path: &&str| matches!(path.rsplit('/').next(), Some("true" | "false"));
        if text.lines().any(|line| line.starts_with("ExecStart=")) && programs.iter().all(is_idle) {
            let reason = format!("the ExecStart= of {unit} does not run a command");
            return obstacle_verdict(unit, reason, "remove the drop-in that replaces it");
        }
        for program in programs.iter().filter(|path| path.starts_with('/')) {
            if let Some(blocker) = program_obstacle(self.disk, program)? {
                return Ok(Some(blocker));
            }
        }
        Ok(None)
    }

    /// What masks the unit, if anything does.
    pub fn mask(&self, unit: &str) -> StartVerdict {
        let argument = format!("systemd.mask={unit}");
        if self.has_argument(&argument) {
            let reason = format!("{unit} is masked");
            return obstacle_verdict("kernel command line", reason, format!("remove {argument}"));
        }
        match self.files.get(unit) {
            Some(path) if is_masked(self.disk, path)? => obstacle_verdict(
                &format!("/{path}"),
                format!("{unit} is masked"),
                format!("remove the step that masks it, or run `systemctl unmask {unit}`"),
            ),
            _ => Ok(None),
        }
    }

    /// The unit's file, followed by its drop-ins.
    fn text(&self, unit: &str) -> Result<Option<String>, Ext4ReadError> {
        let Some(path) = self.files.get(unit) else {
            return Ok(None);
        };
        let Some(mut text) = self.disk.text(path)? else {
            return Ok(None);
        };
        let mut drop_ins = BTreeMap::new();
        for folder in FOLDERS {
            for name in self.disk.names(&format!("{folder}/{unit}.d"))? {
                let path = format!("{folder}/{unit}.d/{name}");
                drop_ins.entry(name).or_insert(path);
            }
        }
        for path in drop_ins.values().filter(|path| path.ends_with(".conf")) {
            text.push('\n');
            text.push_str(&self.disk.text(path)?.unwrap_or_default());
        }
        Ok(Some(text))
    }

    /// Whether a chain of unmasked units leads to the unit from a target that is reached.
    fn is_wanted(&self, unit: &str) -> Result<bool, Ext4ReadError> {
        let (mut open, mut visited) = (vec![unit], BTreeSet::new());
        while let Some(unit) = open.pop() {
            if !visited.insert(unit) || self.mask(unit)?.is_some() {
                continue;
            }
            if TARGETS.contains(&unit) {
                return Ok(true);
            }
            let parents = self.wanted_by.get(unit).into_iter().flatten();
            open.extend(parents.map(String::as_str));
        }
        Ok(false)
    }

    fn is_in_runlevel(&self, unit: &str) -> Result<bool, Ext4ReadError> {
        let service = unit.trim_end_matches(".service");
        let starts = |path: &String| {
            let name = path.rsplit('/').next().unwrap_or_default();
            name == service || (name.starts_with('S') && name.get(3..) == Some(service))
        };
        Ok(self.disk.paths(&RUNLEVELS)?.iter().any(starts))
    }
}

/// Whether a file is empty or a link to `/dev/null`, which disables a unit or a generator.
pub fn is_masked(disk: &DiskReader, path: &str) -> Result<bool, Ext4ReadError> {
    let Ok(root) = &disk.root else {
        return Ok(false);
    };
    Ok(match root.find_link(path)? {
        Some(link) if link.kind == InodeKind::Link => root.target(&link)?.ends_with("/dev/null"),
        Some(file) => file.kind == InodeKind::File && file.size == 0,
        None => false,
    })
}

/// Why the program at an absolute path cannot be executed.
pub fn program_obstacle(disk: &DiskReader, path: &str) -> StartVerdict {
    /// A longer file is not read to find an interpreter.
    const SCRIPT_MAX: u64 = 1 << 20;
    let Some(entry) = disk.find(path)? else {
        return obstacle_verdict(path, format!("{path} is missing"), "install it in a step");
    };
    if entry.inode.mode & 0o111 == 0 {
        let reason = format!("{path} is not executable");
        return obstacle_verdict(path, reason, format!("run `chmod +x {path}` in a step"));
    }
    if entry.inode.size > SCRIPT_MAX {
        return Ok(None);
    }
    let text = disk.text(path)?.unwrap_or_default();
    let first = text.lines().next().and_then(|line| line.strip_prefix("#!"));
    let words: Vec<&str> = first.unwrap_or_default().split_whitespace().collect();
    let candidates = match words[..] {
        [] => return Ok(None),
        ["/usr/bin/env", name, ..] if !name.starts_with(['-', '/']) => {
            let folders = ["/usr/local/bin", "/bin", "/usr/bin"];
            folders.map(|folder| format!("{folder}/{name}")).to_vec()
        }
        [interpreter, ..] => vec![interpreter.to_owned()],
    };
    for candidate in &candidates {
        if disk.find(candidate)?.is_some() {
            return Ok(None);
        }
    }
    let reason = format!("the interpreter of {path} is missing ({})", words.join(" "));
    obstacle_verdict(path, reason, "keep that interpreter in the image")
}

/// The values of a list setting. An empty assignment clears the list.
fn list_setting_values<'t>(text: &'t str, key: &str) -> Vec<&'t str> {
    let mut values = Vec::new();
    for (name, value) in text.lines().filter_map(|line| line.split_once('=')) {
        match value.trim() {
            _ if name.trim() != key => {}
            "" => values.clear(),
            value => values.push(value),
        }
    }
    values
}

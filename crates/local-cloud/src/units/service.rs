//! A service's supported directives, or the reason why it is rejected.

use std::collections::BTreeMap;

use super::UnsupportedUnit;
use super::file::{UnitFile, parse_seconds, split_words};
use super::tree::ImageTree;

/// The service type, which determines when a service counts as started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ServiceKind {
    /// The command is the service (`simple`, `exec`, `idle`).
    Main,
    /// The command exits and leaves the service running.
    Forking,
    /// The command does its work and exits.
    Oneshot,
}

/// When an exited service is restarted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RestartPolicy {
    Never,
    OnFailure,
    Always,
}

/// One command line.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct ExecCommand {
    pub(super) words: Vec<String>,
    /// The `-` prefix: a failure is ignored.
    pub(super) may_fail: bool,
    /// The `+` or `!` prefix: runs as root, regardless of `User=`.
    pub(super) as_root: bool,
}

/// A service.
#[derive(Clone, Debug)]
pub(super) struct ServiceUnit {
    pub(super) name: String,
    pub(super) kind: ServiceKind,
    pub(super) pre: Vec<ExecCommand>,
    pub(super) start: Vec<ExecCommand>,
    pub(super) post: Vec<ExecCommand>,
    pub(super) stop: Vec<ExecCommand>,
    pub(super) environment: BTreeMap<String, String>,
    pub(super) user: Option<String>,
    pub(super) group: Option<String>,
    pub(super) working_directory: Option<String>,
    /// Absolute path, mode.
    pub(super) directories: Vec<(String, String)>,
    pub(super) pid_file: Option<String>,
    pub(super) umask: String,
    pub(super) restart: RestartPolicy,
    pub(super) restart_seconds: f64,
    pub(super) stop_seconds: f64,
    pub(super) after: Vec<String>,
}

/// Time between restarts when the unit names none.
const RESTART_SECONDS: f64 = 0.1;
/// Maximum wait for a service to stop. An instance has only a few seconds in total.
const STOP_SECONDS_MAX: f64 = 4.0;

/// Directives of `[Service]` that are honoured.
const HONOURED: &[&str] = &[
    "Type",
    "ExecStartPre",
    "ExecStart",
    "ExecStartPost",
    "ExecStop",
    "ExecReload",
    "Environment",
    "EnvironmentFile",
    "User",
    "Group",
    "WorkingDirectory",
    "RuntimeDirectory",
    "RuntimeDirectoryMode",
    "StateDirectory",
    "StateDirectoryMode",
    "CacheDirectory",
    "CacheDirectoryMode",
    "LogsDirectory",
    "LogsDirectoryMode",
    "PIDFile",
    "UMask",
    "Restart",
    "RestartSec",
    "TimeoutStopSec",
    "TimeoutSec",
    "RemainAfterExit",
];

/// Descriptive, limiting and hardening directives. Without the image's init they are ignored.
const LEFT_OUT: &[&str] = &[
    "TimeoutStartSec",
    "KillMode",
    "KillSignal",
    "SendSIGHUP",
    "SendSIGKILL",
    "FinalKillSignal",
    "StandardInput",
    "StandardOutput",
    "StandardError",
    "SyslogIdentifier",
    "SyslogFacility",
    "Nice",
    "OOMScoreAdjust",
    "OOMPolicy",
    "Delegate",
    "Slice",
    "GuessMainPID",
    "NotifyAccess",
    "RuntimeDirectoryPreserve",
    "StartLimitInterval",
    "StartLimitBurst",
    "SuccessExitStatus",
    "AmbientCapabilities",
    "CapabilityBoundingSet",
    "NoNewPrivileges",
    "SecureBits",
    "RestrictAddressFamilies",
    "RestrictNamespaces",
    "RestrictRealtime",
    "RestrictSUIDSGID",
    "LockPersonality",
    "MemoryDenyWriteExecute",
    "SystemCallFilter",
    "SystemCallArchitectures",
    "SystemCallErrorNumber",
    "DevicePolicy",
    "DeviceAllow",
    "ReadWritePaths",
    "ReadOnlyPaths",
    "InaccessiblePaths",
    "ReadWriteDirectories",
    "RemoveIPC",
    "KeyringMode",
    "MountFlags",
    "UtmpIdentifier",
];

/// Prefixes of further ignored directives.
const LEFT_OUT_FAMILIES: &[&str] = &[
    "Limit",
    "Protect",
    "Private",
    "CPU",
    "Memory",
    "IO",
    "BlockIO",
    "Tasks",
    "IP",
    "LogLevel",
    "LogRateLimit",
];

/// Keys of `[Unit]`, such as conditions, that are honoured or only descriptive.
const UNIT_KEYS: &[&str] = &[
    "Description",
    "Documentation",
    "After",
    "Before",
    "Wants",
    "Requires",
    "Requisite",
    "BindsTo",
    "PartOf",
    "Conflicts",
    "DefaultDependencies",
    "ConditionPathExists",
    "AssertPathExists",
    "StartLimitIntervalSec",
    "StartLimitInterval",
    "StartLimitBurst",
    "OnFailure",
    "SourcePath",
    "ConditionVirtualization",
    "RequiresMountsFor",
    "IgnoreOnIsolate",
    "RefuseManualStart",
    "RefuseManualStop",
    "CollectMode",
    "ReloadPropagatedFrom",
    "X-RestartIfChanged",
];

impl ServiceUnit {
    /// Reads a service; none when one of its conditions does not hold.
    pub(super) fn read(
        name: &str,
        file: &UnitFile,
        tree: &ImageTree,
    ) -> Result<Option<ServiceUnit>, UnsupportedUnit> {
        let refuse = |directive: &str, why: &str| UnsupportedUnit {
            unit: name.to_owned(),
            directive: directive.to_owned(),
            why: why.to_owned(),
        };
        reject_unknown_directives(file, &refuse)?;
        if !conditions_hold(file, tree) {
            return Ok(None);
        }
        let pid_file = file.last("Service", "PIDFile").map(|path| {
            if path.starts_with('/') {
                path.to_owned()
            } else {
                format!("/run/{path}")
            }
        });
        let has_start = !file.all("Service", "ExecStart").is_empty();
        let kind = match file.last("Service", "Type") {
            None if !has_start => ServiceKind::Oneshot,
            None | Some("simple" | "exec" | "idle") => ServiceKind::Main,
            Some("forking") => ServiceKind::Forking,
            Some("oneshot") => ServiceKind::Oneshot,
            Some(other) => {
                let why = "requires the image's own init; use simple, exec, forking or oneshot";
                return Err(refuse(&format!("Type={other}"), why));
            }
        };
        if kind == ServiceKind::Forking && pid_file.is_none() {
            return Err(refuse(
                "PIDFile",
                "is required with Type=forking, to detect when the service exits",
            ));
        }
        let user = file.last("Service", "User").map(str::to_owned);
        let specifiers = |value: &str| expand_specifiers(value, name);
        let commands = |key: &'static str| -> Result<Vec<ExecCommand>, UnsupportedUnit> {
            let lines = file.all("Service", key).iter();
            lines
                .map(|line| parse_exec_command(line, name).map_err(|why| refuse(key, &why)))
                .collect()
        };
        let (pre, start) = (commands("ExecStartPre")?, commands("ExecStart")?);
        let (post, stop) = (commands("ExecStartPost")?, commands("ExecStop")?);
        // Parse it anyway, so that an invalid reload command is rejected like any other.
        commands("ExecReload")?;
        match (kind, start.len()) {
            (ServiceKind::Main | ServiceKind::Forking, 1) | (ServiceKind::Oneshot, _) => {}
            (_, n) => {
                return Err(refuse(
                    "ExecStart",
                    &format!("must be set exactly once, but is set {n} times"),
                ));
            }
        }
        let environment = unit_environment(file, tree, name, user.as_deref())
            .map_err(|(key, why)| refuse(key, &why))?;
        let span = |key: &'static str| -> Result<Option<f64>, UnsupportedUnit> {
            let value = file.last("Service", key);
            Ok(value
                .map(parse_seconds)
                .transpose()
                .map_err(|why| refuse(key, &why))?
                .flatten())
        };
        let stop_seconds = span("TimeoutStopSec")?.or(span("TimeoutSec")?);
        let working = file
            .last("Service", "WorkingDirectory")
            .map(specifiers)
            .transpose();
        let restart = match file.last("Service", "Restart") {
            None | Some("no") => RestartPolicy::Never,
            Some("on-failure" | "on-abnormal" | "on-abort" | "on-watchdog") => {
                RestartPolicy::OnFailure
            }
            Some("always" | "on-success") => RestartPolicy::Always,
            Some(other) => return Err(refuse(&format!("Restart={other}"), "is not recognized")),
        };
        Ok(Some(ServiceUnit {
            name: name.to_owned(),
            kind,
            pre,
            start,
            post,
            stop,
            environment,
            group: file.last("Service", "Group").map(str::to_owned),
            user,
            working_directory: working.map_err(|why| refuse("WorkingDirectory", &why))?,
            directories: managed_directories(file),
            pid_file,
            umask: file.last("Service", "UMask").unwrap_or("0022").to_owned(),
            restart,
            restart_seconds: span("RestartSec")?.unwrap_or(RESTART_SECONDS),
            stop_seconds: stop_seconds
                .unwrap_or(STOP_SECONDS_MAX)
                .min(STOP_SECONDS_MAX),
            after: file.words("Unit", "After"),
        }))
    }
}

/// Rejects directives that would otherwise be ignored silently.
fn reject_unknown_directives(
    file: &UnitFile,
    refuse: &dyn Fn(&str, &str) -> UnsupportedUnit,
) -> Result<(), UnsupportedUnit> {
    for (section, key) in file.keys() {
        let fine = match section {
            "Service" => {
                HONOURED.contains(&key)
                    || LEFT_OUT.contains(&key)
                    || LEFT_OUT_FAMILIES.iter().any(|f| key.starts_with(f))
            }
            "Unit" => UNIT_KEYS.contains(&key),
            "Install" => true,
            _ => section.starts_with("X-"),
        };
        if !fine {
            let why = "is not supported without the image's own init; remove it, or run as root";
            return Err(refuse(&format!("[{section}] {key}"), why));
        }
    }
    Ok(())
}

/// Whether the unit's conditions hold. Virtualization conditions are evaluated as in a container.
fn conditions_hold(file: &UnitFile, tree: &ImageTree) -> bool {
    let paths = ["ConditionPathExists", "AssertPathExists"];
    let paths = paths.iter().flat_map(|key| file.all("Unit", key));
    let exists = paths.into_iter().all(|path| match path.strip_prefix('!') {
        Some(absent) => !tree.exists(absent),
        None => tree.exists(path.trim_start_matches('|')),
    });
    let mut virtual_ = file.all("Unit", "ConditionVirtualization").iter();
    exists && virtual_.all(|v| !matches!(v.as_str(), "!container" | "no" | "false" | "vm"))
}

fn parse_exec_command(line: &str, unit: &str) -> Result<ExecCommand, String> {
    let mut rest = line.trim_start();
    let mut command = ExecCommand {
        words: Vec::new(),
        may_fail: false,
        as_root: false,
    };
    loop {
        let mut chars = rest.chars();
        match chars.next() {
            Some('-') => command.may_fail = true,
            Some('+' | '!') => command.as_root = true,
            Some(prefix @ ('@' | ':' | '|')) => {
                return Err(format!(
                    "the prefix {prefix} is not supported without the image's init"
                ));
            }
            _ => break,
        }
        rest = chars.as_str();
    }
    command.words = split_words(rest)?;
    if command.words.iter().any(|w| w == ";") {
        return Err(
            "multiple commands on one line are not supported; put each on its own line".into(),
        );
    }
    for word in &mut command.words {
        *word = expand_specifiers(word, unit)?;
    }
    if command.words.is_empty() {
        return Err("does not specify a program".to_owned());
    }
    Ok(command)
}

/// Replaces specifiers.
fn expand_specifiers(text: &str, unit: &str) -> Result<String, String> {
    let stem = unit.rsplit_once('.').map_or(unit, |(stem, _)| stem);
    let (prefix, instance) = stem.split_once('@').unwrap_or((stem, ""));
    let mut out = String::with_capacity(text.len());
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        if c != '%' {
            out.push(c);
            continue;
        }
        match chars.next() {
            Some('%') => out.push('%'),
            Some('n') => out.push_str(unit),
            Some('N') => out.push_str(stem),
            Some('p' | 'P') => out.push_str(prefix),
            Some('i' | 'I') => out.push_str(instance),
            Some('t') => out.push_str("/run"),
            Some('S') => out.push_str("/var/lib"),
            Some('C') => out.push_str("/var/cache"),
            Some('L') => out.push_str("/var/log"),
            Some('E') => out.push_str("/etc"),
            Some('T') => out.push_str("/tmp"),
            other => {
                let specifier = other.map(String::from).unwrap_or_default();
                return Err(format!(
                    "the specifier %{specifier} is not supported without the image's init"
                ));
            }
        }
    }
    Ok(out)
}

fn unit_environment(
    file: &UnitFile,
    tree: &ImageTree,
    unit: &str,
    user: Option<&str>,
) -> Result<BTreeMap<String, String>, (&'static str, String)> {
    let mut all = BTreeMap::new();
    if let Some(user) = user {
        all.insert("USER".to_owned(), user.to_owned());
        all.insert("LOGNAME".to_owned(), user.to_owned());
        let passwd = tree.read("/etc/passwd").unwrap_or_default();
        let line = passwd.lines().find(|l| l.split(':').next() == Some(user));
        if let Some(home) = line.and_then(|l| l.split(':').nth(5)) {
            all.insert("HOME".to_owned(), home.to_owned());
        }
    }
    let assign = |all: &mut BTreeMap<String, String>, word: &str| match word.split_once('=') {
        Some((name, value)) if is_name(name) => {
            all.insert(name.to_owned(), value.to_owned());
            Ok(())
        }
        _ => Err(format!("{word:?} is not in the form NAME=VALUE")),
    };
    for line in file.all("Service", "Environment") {
        for word in split_words(line).map_err(|why| ("Environment", why))? {
            let word = expand_specifiers(&word, unit).map_err(|why| ("Environment", why))?;
            assign(&mut all, &word).map_err(|why| ("Environment", why))?;
        }
    }
    for path in file.all("Service", "EnvironmentFile") {
        let (optional, path) = path
            .strip_prefix('-')
            .map_or((false, path.as_str()), |p| (true, p));
        let Some(text) = tree.read(path) else {
            if optional {
                continue;
            }
            return Err((
                "EnvironmentFile",
                format!("{path} does not exist in the image"),
            ));
        };
        for line in text.lines().map(str::trim) {
            if line.is_empty() || line.starts_with(['#', ';']) {
                continue;
            }
            let Some((name, value)) = line.split_once('=') else {
                continue;
            };
            let words =
                split_words(value).map_err(|why| ("EnvironmentFile", format!("{path}: {why}")))?;
            assign(&mut all, &format!("{}={}", name.trim(), words.join(" ")))
                .map_err(|why| ("EnvironmentFile", format!("{path}: {why}")))?;
        }
    }
    Ok(all)
}

fn is_name(name: &str) -> bool {
    let mut bytes = name.bytes();
    bytes
        .next()
        .is_some_and(|b| b.is_ascii_alphabetic() || b == b'_')
        && bytes.all(|b| b.is_ascii_alphanumeric() || b == b'_')
}

fn managed_directories(file: &UnitFile) -> Vec<(String, String)> {
    let kinds = [
        ("RuntimeDirectory", "/run"),
        ("StateDirectory", "/var/lib"),
        ("CacheDirectory", "/var/cache"),
        ("LogsDirectory", "/var/log"),
    ];
    let mut all = Vec::new();
    for (key, parent) in kinds {
        let mode = file
            .last("Service", &format!("{key}Mode"))
            .unwrap_or("0755");
        for name in file.words("Service", key) {
            all.push((format!("{parent}/{name}"), mode.to_owned()));
        }
    }
    all
}

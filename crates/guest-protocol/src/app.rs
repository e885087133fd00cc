//! The description of a pipeline's `app`, as the bake writes it into the image.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The user of an application that names none.
pub const DEFAULT_USER: &str = "app";

/// The contents of [`crate::layout::APP_FILE`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ImageApp {
    /// Runs generated services and commands. The daemon creates the user if the image lacks it.
    pub user: String,
    pub workdir: String,
    /// Defaults, which a fleet's settings override.
    pub env: BTreeMap<String, String>,
    pub services: BTreeMap<String, ImageService>,
    pub commands: BTreeMap<String, ImageCommand>,
    /// By the name of their directory in [`crate::layout::CONTAINERS_DIR`].
    pub containers: BTreeMap<String, ImageContainer>,
}

impl ImageApp {
    /// The container of the main service among `selected`, or among all if that is empty: `web`, or
    /// else the first. Without any service, it is that of the first command.
    pub fn main_container(&self, selected: &[&str]) -> Option<&String> {
        let services = self.services.iter();
        let services =
            services.filter(|(name, _)| selected.is_empty() || selected.contains(&name.as_str()));
        match services.min_by_key(|(name, _)| *name != "web") {
            Some((_, service)) => service.container.as_ref(),
            None => self.commands.values().next()?.container.as_ref(),
        }
    }
}

impl Default for ImageApp {
    fn default() -> Self {
        Self {
            user: DEFAULT_USER.to_owned(),
            workdir: "/".to_owned(),
            env: BTreeMap::new(),
            services: BTreeMap::new(),
            commands: BTreeMap::new(),
            containers: BTreeMap::new(),
        }
    }
}

/// A long-running process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ImageService {
    /// The command of a generated unit; see [`shell_argv`]. It is ignored if `unit` is set.
    pub argv: Vec<String>,
    /// A unit that the image already has. `.service` may be omitted.
    pub unit: Option<String>,
    /// Overrides the application's, in a generated unit.
    pub workdir: Option<String>,
    /// The time between SIGTERM and SIGKILL. If `None`, 30 s in a generated unit, and the unit's
    /// own value otherwise.
    pub stop_timeout_ms: Option<u64>,
    /// Whether it runs in a standby instance. If `None`, it does if it listens for connections.
    pub standby: Option<bool>,
    /// The container that it runs in. That has its own user and working directory.
    pub container: Option<String>,
    /// Whether its container's health check applies to it.
    pub is_checked: bool,
}

impl ImageService {
    /// The name of the systemd unit of the service `name`.
    pub fn unit_name(&self, name: &str) -> String {
        match &self.unit {
            Some(unit) => full_unit_name(unit),
            None => format!("app-{name}.service"),
        }
    }
}

/// A command for hooks and jobs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ImageCommand {
    /// See [`shell_argv`].
    pub argv: Vec<String>,
    /// Overrides the application's.
    pub workdir: Option<String>,
    /// The container that it runs in.
    pub container: Option<String>,
}

/// How processes run in a stage's tree.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ImageContainer {
    /// Defaults, which a fleet's settings override.
    pub env: BTreeMap<String, String>,
    /// `USER` or `USER:GROUP`, as names of the container or as numbers. Root if it is empty.
    pub user: String,
    /// An absolute path, which is created if the tree lacks it.
    pub workdir: String,
    /// Further directories to create.
    pub volumes: Vec<String>,
    /// The signal that stops a service; SIGTERM if `None`.
    pub stop_signal: Option<i32>,
    pub health_check: Option<ImageHealthCheck>,
}

/// A container's `HEALTHCHECK`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ImageHealthCheck {
    pub argv: Vec<String>,
    pub interval_ms: u64,
    pub timeout_ms: u64,
    /// The consecutive failures that make a healthy container unhealthy.
    pub retries: u32,
}

/// The number of a signal that is written as `SIGQUIT`, `quit`, `RTMIN+3` or `3`.
pub fn signal_number(text: &str) -> Option<i32> {
    /// Linux's signals from 1 on.
    const NAMES: &str = "HUP INT QUIT ILL TRAP ABRT BUS FPE KILL USR1 SEGV USR2 PIPE ALRM TERM \
        STKFLT CHLD CONT STOP TSTP TTIN TTOU URG XCPU XFSZ VTALRM PROF WINCH IO PWR SYS";
    const RTMIN: i32 = 34;
    const RTMAX: i32 = 64;
    let text = text.to_ascii_uppercase();
    let name = text.strip_prefix("SIG").unwrap_or(&text);
    let offset = |text: &str| match text {
        "" => Some(0),
        _ => text.parse::<i8>().ok().map(i32::from),
    };
    let number = if let Some(rest) = name.strip_prefix("RTMIN") {
        RTMIN + offset(rest)?
    } else if let Some(rest) = name.strip_prefix("RTMAX") {
        RTMAX + offset(rest)?
    } else {
        let signal = (1..).zip(NAMES.split(' ')).find(|(_, one)| *one == name);
        let signal = signal.map(|(number, _)| number);
        signal.or_else(|| name.parse().ok())?
    };
    (1..=RTMAX).contains(&number).then_some(number)
}

/// Adds `.service` to a name without a unit type, as `systemctl` does.
pub fn full_unit_name(unit: &str) -> String {
    const TYPES: [&str; 8] = [
        "service", "socket", "timer", "target", "path", "mount", "scope", "slice",
    ];
    match unit.rsplit_once('.') {
        Some((_, kind)) if TYPES.contains(&kind) => unit.to_owned(),
        _ => format!("{unit}.service"),
    }
}

/// Returns the arguments that run a command line with `/bin/sh`.
///
/// A single command replaces the shell, so that its own exit status and signal are reported.
pub fn shell_argv(command: &str) -> Vec<String> {
    const BUILT_IN: [&str; 14] = [
        "!", ".", ":", "[", "cd", "command", "eval", "exec", "exit", "export", "set", "trap",
        "ulimit", "umask",
    ];
    let line = command.trim();
    let first = line.split_whitespace().next().unwrap_or(":");
    let single = !line.contains([';', '&', '|', '\n', '(', '`'])
        && !first.contains(['=', '#'])
        && !BUILT_IN.contains(&first);
    let script = if single {
        format!("exec {line}")
    } else {
        command.to_owned()
    };
    vec!["/bin/sh".to_owned(), "-c".to_owned(), script]
}

/// As [`shell_argv`], but the shell stops at the first command that fails.
pub fn strict_shell_argv(command: &str) -> Vec<String> {
    let mut argv = shell_argv(command);
    "-ec".clone_into(&mut argv[1]);
    argv
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signal_is_a_name_or_a_number() {
        let valid = ["SIGQUIT", "winch", "9", "SIGRTMIN+3", "RTMAX"];
        assert_eq!(valid.map(signal_number), [3, 28, 9, 37, 64].map(Some));
        assert_eq!(["", "0", "65", "SIGNAP"].map(signal_number), [None; 4]);
    }

    #[test]
    fn the_main_container_is_that_of_web_or_of_the_first_selected_service() {
        let mut app = ImageApp::default();
        let command = ImageCommand {
            container: Some("tool".to_owned()),
            ..ImageCommand::default()
        };
        app.commands.insert("migrate".to_owned(), command);
        assert_eq!(app.main_container(&[]).unwrap(), "tool");
        for (name, container) in [
            ("mail", None),
            ("queue", Some("jobs")),
            ("web", Some("site")),
        ] {
            let service = ImageService {
                container: container.map(str::to_owned),
                ..ImageService::default()
            };
            app.services.insert(name.to_owned(), service);
        }
        assert_eq!(app.main_container(&[]).unwrap(), "site");
        assert_eq!(app.main_container(&["queue"]).unwrap(), "jobs");
        assert_eq!(app.main_container(&["queue", "mail"]), None);
    }

    #[test]
    fn only_a_single_program_replaces_the_shell() {
        assert_eq!(
            shell_argv("node a.js --port $PORT\n")[2],
            "exec node a.js --port $PORT"
        );
        for line in [
            "a && b", "a | b", "A=1 b", "exec a", "cd /", "a\nb", "# a", "",
        ] {
            assert_eq!(shell_argv(line)[2], line);
        }
    }
}

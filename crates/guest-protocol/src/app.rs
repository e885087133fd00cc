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
}

impl Default for ImageApp {
    fn default() -> Self {
        Self {
            user: DEFAULT_USER.to_owned(),
            workdir: "/".to_owned(),
            env: BTreeMap::new(),
            services: BTreeMap::new(),
            commands: BTreeMap::new(),
        }
    }
}

/// A long-running process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ImageService {
    /// The command of a generated unit; see [`shell`]. It is ignored if `unit` is set.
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
    /// See [`shell`].
    pub argv: Vec<String>,
    /// Overrides the application's.
    pub workdir: Option<String>,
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
pub fn shell(command: &str) -> Vec<String> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_single_program_replaces_the_shell() {
        assert_eq!(
            shell("node a.js --port $PORT\n")[2],
            "exec node a.js --port $PORT"
        );
        for line in [
            "a && b", "a | b", "A=1 b", "exec a", "cd /", "a\nb", "# a", "",
        ] {
            assert_eq!(shell(line)[2], line);
        }
    }
}

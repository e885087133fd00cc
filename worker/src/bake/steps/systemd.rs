//! `systemd`: installs and enables units without a running systemd.
//!
//! The image's own `systemctl` creates the links. Without `/run/systemd` it works only on files,
//! and it applies the same `[Install]` rules as the booted system.

use std::fmt::Write as _;

use oast_model::pipeline::{RunStep, StepNetwork, SystemdStep};
use oast_sandbox::SecretFile;

use super::run::StepMounts;
use crate::bake::key::last_segment;

/// The in-memory sandbox directory for unit files.
const UNITS: &str = "/run/oast-units";
/// Maximum size of a unit file.
pub const UNIT_BYTES_MAX: u64 = 1 << 20;

/// Checks explicitly, because the shell's own error would not suggest a fix.
const NEEDED: &str = "command -v systemctl >/dev/null || \
     { echo 'the image has no systemctl: install systemd in a step before' >&2; exit 1; }\n";

/// The step's command and mounts. `texts` are the contents of the files in `install`, in order.
pub fn step_command(units: &SystemdStep, texts: Vec<Vec<u8>>) -> (RunStep, StepMounts) {
    let mut script = NEEDED.to_owned();
    let mut mounts = StepMounts::default();
    for (path, data) in units.install.iter().zip(texts) {
        let name = last_segment(path);
        // Valid unit names contain no shell metacharacters.
        let _ = writeln!(
            script,
            "install -D -m 0644 -- '{UNITS}/{name}' '/etc/systemd/system/{name}'"
        );
        mounts.files.push(SecretFile {
            target: format!("{UNITS}/{name}").into(),
            mode: 0o444,
            data,
        });
    }
    for (verb, units) in &units.verbs()[1..] {
        if !units.is_empty() {
            let units: Vec<String> = units.iter().map(|unit| format!("'{unit}'")).collect();
            let _ = writeln!(script, "systemctl {verb} -- {}", units.join(" "));
        }
    }
    mounts
        .env
        .push(("SYSTEMD_OFFLINE".to_owned(), "1".to_owned()));
    let run = RunStep {
        network: StepNetwork::None,
        ..RunStep::new(script)
    };
    (run, mounts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn units_are_installed_before_they_are_switched() {
        let units = SystemdStep {
            install: vec!["units/web.service".to_owned()],
            enable: vec!["web.service".to_owned(), "a@b.timer".to_owned()],
            mask: vec!["apt-daily.timer".to_owned()],
            ..SystemdStep::default()
        };
        let (run, found) = step_command(&units, vec![b"[Unit]\n".to_vec()]);
        let lines: Vec<&str> = run.command.lines().skip(1).collect();
        assert_eq!(
            lines,
            [
                "install -D -m 0644 -- '/run/oast-units/web.service' '/etc/systemd/system/web.service'",
                "systemctl enable -- 'web.service' 'a@b.timer'",
                "systemctl mask -- 'apt-daily.timer'",
            ]
        );
        assert_eq!(found.files.len(), 1);
    }
}

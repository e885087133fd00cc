//! What a step's key says about kernel operations and stand-ins.
//!
//! A layer that lacks an operation's effect must not reach a pipeline that would have failed there.

use oast_model::pipeline::{BakeEngine, RunStep, StepAction};
use oast_model::source::tree_path::normal_path;

use crate::bake::ActiveBake;
use crate::bake::steps::run::suggests_kernel_operation;
use crate::bake::steps::script::SCRIPT_BYTES_MAX;

impl ActiveBake<'_> {
    /// The key input for a step's rules; none if its released key is still right.
    pub(super) fn kernel_key_input(&self, index: usize) -> Option<String> {
        let bake = &self.request.bake;
        let action = &bake.steps[index].action;
        let script = match action {
            _ if bake.engine != BakeEngine::Disk => return None,
            StepAction::Run(run) if run.container.is_none() => self.script_of(run),
            StepAction::Ansible(_) => Vec::new(),
            _ => return None,
        };
        let ignored = bake.ignored_kernel_operations();
        if !ignored.is_empty() {
            let names: Vec<&str> = ignored.iter().map(|kind| kind.as_str()).collect();
            return Some(format!("ignoring {}", names.join(", ")));
        }
        // Other plain steps keep their keys, which pipelines that only get warnings share.
        if bake.rejects_kernel_operations(self.attempt.is_strict)
            && (action.needs_machine() || suggests_kernel_operation(&script))
        {
            return Some("checked".to_owned());
        }
        let is_affected = action.needs_machine() && uses_sudo_shell_or_group(&script);
        is_affected.then(|| "with sudo's options".to_owned())
    }

    /// A step's commands. An unreadable script fails the step when it runs.
    fn script_of(&self, run: &RunStep) -> Vec<u8> {
        let Some(path) = &run.script else {
            return [run.command.clone(), run.exec.join(" ")].concat().into();
        };
        let store = &self.context.store;
        let script = store.read_file(&self.tree, normal_path(path), SCRIPT_BYTES_MAX);
        script.unwrap_or_default()
    }
}

/// Whether a script uses the options that the released stand-in for `sudo` ignored.
fn uses_sudo_shell_or_group(script: &[u8]) -> bool {
    let script = String::from_utf8_lossy(script);
    let is_ignored = |word: &str| match word.strip_prefix("--") {
        Some(long) => ["login", "shell", "group"]
            .iter()
            .any(|name| long.starts_with(name)),
        None => word.starts_with('-') && word.contains(['i', 's', 'g']),
    };
    let calls = script.lines().flat_map(|line| line.split("sudo ").skip(1));
    let mut with_options = calls.filter(|call| call.starts_with('-'));
    with_options.any(|call| call.split_whitespace().take(3).any(is_ignored))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_scripts_that_the_released_sudo_got_wrong_lose_their_key() {
        for (script, wanted) in [
            ("sudo -iu app pwd", true),
            ("echo id | sudo -s", true),
            ("sudo -u app -g adm id", true),
            ("sudo sed -i s/a/b/ /etc/motd", false),
            ("sudo -E apt-get update", false),
        ] {
            assert_eq!(
                uses_sudo_shell_or_group(script.as_bytes()),
                wanted,
                "{script}"
            );
        }
    }
}

//! The key inputs of steps that use the files which the engine adds to a disk.
//!
//! An image's default host name is its own name. If every step saw it, no two images could share a
//! layer. So only a step whose commands mention the host name sees it, and has it in its key.

use oast_artifacts::Digest;
use oast_model::names::scoped;
use oast_model::pipeline::{BakeEngine, StepAction};
use oast_model::source::tree_path::normal_path;

use crate::bake::ActiveBake;
use crate::bake::steps::script::SCRIPT_BYTES_MAX;

/// Released workers made wrong layers from commands with these words: they saw no default files, and
/// lost allocated blocks.
const CORRECTED: [&str; 4] = ["fstab", "default/grub", "fallocate", "mkswap"];

/// Commands that read the host name, and mail packages that write it into their settings.
const USES_HOST_NAME: [&str; 6] = [
    "hostname",
    "uname -n",
    "exim4",
    "mailutils",
    "postfix",
    "sendmail",
];

impl ActiveBake<'_> {
    /// The image's default host name, if the step sees it.
    pub fn named_host(&self, index: usize) -> Option<&str> {
        self.host_in(&self.commands(index))
    }

    fn host_in(&self, commands: &str) -> Option<&str> {
        let is_named = USES_HOST_NAME.iter().any(|word| commands.contains(word));
        is_named.then(|| scoped::strip_team(&self.request.image))
    }

    /// Adds what a step sees of the disk's files to its key.
    pub(super) fn with_disk_files(&self, index: usize, mut key: Digest) -> Digest {
        let commands = self.commands(index);
        if let Some(name) = self.host_in(&commands) {
            key = self.key_inputs.extend_key(key, "host name", name);
        }
        if CORRECTED.iter().any(|word| commands.contains(word)) {
            key = self.key_inputs.extend_key(key, "disk files", "1");
        }
        key
    }

    /// The commands, script, playbook or packages of one of the image's own steps in a sandbox, in
    /// lower case.
    fn commands(&self, index: usize) -> String {
        let bake = &self.request.bake;
        if bake.engine != BakeEngine::Disk || bake.scope.is_some() {
            return String::new();
        }
        let (mut words, file) = match &bake.steps[index].action {
            StepAction::Run(run) => {
                let words = [&run.command].into_iter().chain(&run.exec).chain(&run.args);
                (words.cloned().collect(), run.script.as_deref())
            }
            StepAction::Ansible(play) => (Vec::new(), Some(play.playbook.as_str())),
            StepAction::Packages(packages) => (packages.install.clone(), None),
            _ => return String::new(),
        };
        // The step itself reports an unreadable file.
        let read = |path: &str| {
            let store = &self.context.store;
            store
                .read_file(&self.tree, normal_path(path), SCRIPT_BYTES_MAX)
                .ok()
        };
        words.extend(
            file.and_then(read)
                .map(|text| String::from_utf8_lossy(&text).into_owned()),
        );
        words.join(" ").to_ascii_lowercase()
    }
}

//! The step that keeps generated SSH host keys out of an image.
//!
//! It follows all steps that run commands, because `sshd -t` needs keys. It precedes the final
//! `copy` steps, so that a change of their files only patches the disk.

use super::cloud_base::lists_package;
use super::{BakeEngine, BakeSpec, BakeStep, BaseImage, RunStep, StepAction, StepNetwork};

const SCRIPT: &str = include_str!("host_keys.sh");
/// The package whose installation generates the keys, and those that depend on it.
const SERVERS: [&str; 3] = ["openssh-server", "ssh", "walinuxagent"];
/// As a policy's step, it runs as root whatever the pipeline's `user` and `env` say.
pub(super) const POLICY: &str = "oast";

/// Adds the step to a local bake that names an SSH server. A distribution base for Azure always gets
/// it, because a script or a playbook may install one. So does a bake that boots another image or a
/// disk file, because that system's unit then generates keys.
pub fn add_removal_step(bake: &mut BakeSpec, is_for_azure: bool) {
    let is_distribution = matches!(bake.from, BaseImage::Distribution { .. });
    let boots_an_image = matches!(bake.from, BaseImage::Image { .. } | BaseImage::File(_))
        && bake.steps.iter().any(|step| step.action.needs_machine());
    let is_needed = (is_for_azure && is_distribution) || boots_an_image || names_server(bake);
    if bake.engine != BakeEngine::Disk || !is_needed {
        return;
    }
    let runs_commands =
        |step: &BakeStep| !step.action.is_setting() && !matches!(step.action, StepAction::Copy(_));
    let last = bake.steps.iter().rposition(runs_commands);
    let run = RunStep {
        network: StepNetwork::None,
        ..RunStep::new(SCRIPT)
    };
    let step = BakeStep {
        name: Some("remove generated SSH host keys".to_owned()),
        policy: Some(POLICY.to_owned()),
        ..BakeStep::new(StepAction::Run(run))
    };
    bake.steps.insert(last.map_or(0, |last| last + 1), step);
}

fn names_server(bake: &BakeSpec) -> bool {
    let is_in = |list: &[String]| SERVERS.iter().any(|name| lists_package(list, name));
    let installs = |step: &BakeStep| match &step.action {
        StepAction::Packages(packages) => is_in(&packages.install),
        StepAction::Run(run) => run.command.contains(SERVERS[0]),
        _ => false,
    };
    is_in(&bake.packages) || bake.steps.iter().any(installs)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The position of the step in a bake with these keys.
    fn position(keys: &str, is_for_azure: bool) -> Option<usize> {
        let text = format!(
            "apiVersion: oast/v1\nname: web\nteam: shop\nbake: {{ {keys} }}\n\
             publish: {{ image: web, channel: stable }}\n"
        );
        let parsed = crate::pipeline::parse_pipeline("oast.yaml", &text);
        let mut bake = parsed.into_result().expect("a valid pipeline").bake;
        add_removal_step(&mut bake, is_for_azure);
        bake.steps.iter().position(|step| step.policy.is_some())
    }

    #[test]
    fn the_step_follows_the_commands_and_precedes_the_final_copies() {
        let copy = "{ copy: { from: site, to: /srv } }";
        let plain = format!("from: debian-12, steps: [{copy}, {{ run: id }}, {copy}]");
        assert_eq!(position(&plain, true), Some(2));
        assert_eq!(position(&plain, false), None);
        let in_base = format!("from: debian-12, packages: [openssh-server], steps: [{copy}]");
        assert_eq!(position(&in_base, false), Some(0));
    }

    #[test]
    fn another_base_gets_the_step_only_if_it_installs_a_server_or_boots() {
        let base = "from: { image: golden, channel: stable }";
        assert_eq!(position(base, true), None);
        for step in [
            "packages: [ssh]",
            "run: apt-get install -y openssh-server",
            "run: { command: id, machine: true }",
        ] {
            let keys = format!("{base}, steps: [{{ {step} }}]");
            assert_eq!(position(&keys, false), Some(1), "{step}");
        }
    }

    #[test]
    fn a_base_from_a_file_gets_the_step_if_it_boots() {
        let base = "from: { rootfs: { path: root.tar } }";
        let plain = format!("{base}, steps: [{{ run: id }}]");
        assert_eq!(position(&plain, false), None);
        let booted = format!("{base}, steps: [{{ run: {{ command: id, machine: true }} }}]");
        assert_eq!(position(&booted, false), Some(1));
    }
}

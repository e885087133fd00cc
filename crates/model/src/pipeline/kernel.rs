//! Steps that expect a running machine, and the operations that need a kernel of their own.

use serde::{Deserialize, Serialize};

use super::{BakeEngine, BakeSpec, StepAction};
use crate::format::*;

/// A kind of operation that a step cannot perform on the worker's kernel.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, FileKeyword,
)]
#[serde(rename_all = "snake_case")]
#[keys(what = "a kernel operation")]
pub enum KernelOperationKind {
    /// Loading kernel modules.
    #[since(Feature::KernelOperations)]
    Modules,
    /// Changing kernel settings in `/proc/sys` or `/sys`.
    #[since(Feature::KernelOperations)]
    Sysctl,
    /// Enabling swap space.
    #[since(Feature::KernelOperations)]
    Swap,
    /// Mounting file systems.
    #[since(Feature::KernelOperations)]
    Mounts,
    /// Using or creating disks, loop devices and other device files.
    #[since(Feature::KernelOperations)]
    Devices,
    /// Reading or changing firewall rules.
    #[since(Feature::KernelOperations)]
    Firewall,
    /// Pulling, building or running containers.
    #[since(Feature::KernelOperations)]
    Containers,
    /// Installing snaps.
    #[since(Feature::KernelOperations)]
    Snaps,
    /// Making files immutable or append-only.
    #[since(Feature::KernelOperations)]
    Attributes,
}

impl StepAction {
    /// Whether the step expects a running machine, which a worker provides by booting the image.
    pub fn needs_machine(&self) -> bool {
        match self {
            StepAction::Run(run) => run.machine,
            StepAction::Ansible(_) => true,
            _ => false,
        }
    }
}

impl BakeSpec {
    /// Whether a step that runs on the worker expects a running machine.
    pub fn needs_boot(&self) -> bool {
        let on_worker = self.engine == BakeEngine::Disk;
        let own = self.steps.iter().filter(|_| on_worker);
        let of_stages = self.stages.iter().flat_map(|stage| &stage.steps);
        own.chain(of_stages).any(|step| step.action.needs_machine())
    }

    /// The kernel operations that may have no effect, sorted and without repetitions.
    pub fn ignored_kernel_operations(&self) -> Vec<KernelOperationKind> {
        let mut ignored = self.ignore_kernel_operations.clone().unwrap_or_default();
        ignored.sort_unstable();
        ignored.dedup();
        ignored
    }

    /// Whether the other kernel operations fail a step, rather than cause a warning. `is_strict` is
    /// that of the assignment.
    pub const fn rejects_kernel_operations(&self, is_strict: bool) -> bool {
        is_strict || self.ignore_kernel_operations.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pipeline::parse_pipeline;

    fn text(keys: &str) -> String {
        format!(
            "apiVersion: oast/v1\nname: web\nteam: shop\nbake: {{ from: debian-12, {keys} }}\npublish: {{ image: web, channel: stable }}\n"
        )
    }

    fn bake(keys: &str) -> BakeSpec {
        let parsed = parse_pipeline("oast.yaml", &text(keys));
        parsed.into_result().expect("valid").bake
    }

    #[test]
    fn ignore_kernel_operations_rejects_unlisted_operations_even_for_an_older_image() {
        let unset = bake("steps: []");
        assert!(unset.rejects_kernel_operations(true) && !unset.rejects_kernel_operations(false));
        assert!(!unset.features().contains(Feature::KernelOperations));
        let empty = bake("ignoreKernelOperations: []");
        assert!(empty.rejects_kernel_operations(false));
        assert!(empty.features().contains(Feature::KernelOperations));
        assert_eq!(
            bake("ignoreKernelOperations: [swap, modules, swap]").ignored_kernel_operations(),
            [KernelOperationKind::Modules, KernelOperationKind::Swap]
        );
    }

    #[test]
    fn an_unknown_operation_is_an_error() {
        let parsed = parse_pipeline("oast.yaml", &text("ignoreKernelOperations: [module]"));
        assert!(parsed.value.is_none());
        assert!(format!("{:?}", parsed.problems).contains("modules"));
    }

    #[test]
    fn machine_steps_and_plays_need_a_boot() {
        assert!(!bake("steps: [{ run: make }]").needs_boot());
        assert!(bake("steps: [{ run: { command: make, machine: true } }]").needs_boot());
        assert!(bake("steps: [{ ansible: { playbook: site.yml } }]").needs_boot());
    }
}

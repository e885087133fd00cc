//! Applies a pipeline's rules for kernel operations to a step, and explains what the sandbox found.

use oast_daemon::metrics::{Metric, MetricsRegistry};
use oast_disk::image::disk::version_key;
use oast_disk::layer::{LayerEntry, LayerNode, UnpackedLayer};
use oast_model::pipeline::{BakeSpec, KernelOperationKind, MountAccess};
use oast_sandbox::{
    KernelFacility, KernelGuard, KernelOperation, OPTIONAL_SERVICES, OperationOutcome, RootSize,
    SandboxSpec, WatchReport,
};

use super::StepCommand;
use super::program::script_text;
use crate::bake::steps::container::placed_file;
use crate::bake::steps::view::LayerView;
use crate::runner::TaskAttempt;

/// The free space that steps see if the disk is sized to fit.
const HEADROOM_BYTES: u64 = 8 << 30;
/// Parts of a script that suggest a kernel operation.
const HINTS: [&str; 19] = [
    "/dev/nvme",
    "/dev/sd",
    "/dev/zero",
    "/sys/",
    "chattr",
    "docker",
    "insmod",
    "iptables",
    "losetup",
    "mknod",
    "modprobe",
    "mount",
    "nft",
    "podman",
    "snap",
    "swapon",
    "sysctl",
    "timedatectl",
    "ufw",
];

/// How a pipeline's own commands are held to what a machine would do.
#[derive(Clone, Debug)]
pub struct KernelRules {
    ignored: Vec<KernelOperationKind>,
    /// Other operations fail their step, rather than cause a warning.
    is_strict: bool,
    /// The size of the disk, if the pipeline sets one.
    disk_bytes: Option<u64>,
    /// A stage has neither a kernel nor a disk.
    is_stage: bool,
    metrics: Option<MetricsRegistry>,
}

impl KernelRules {
    /// `is_strict` is that of the assignment.
    pub fn new(bake: &BakeSpec, is_strict: bool, metrics: Option<MetricsRegistry>) -> KernelRules {
        KernelRules {
            ignored: bake.ignored_kernel_operations(),
            is_strict: bake.rejects_kernel_operations(is_strict),
            disk_bytes: bake.disk.size.map(|size| size.bytes()),
            is_stage: bake.scope.is_some(),
            metrics,
        }
    }
}

/// Whether a script's text suggests a kernel operation. The sandbox finds most without this.
pub fn suggests_kernel_operation(script: &[u8]) -> bool {
    let script = String::from_utf8_lossy(script);
    HINTS.iter().any(|hint| script.contains(hint))
}

/// The rules of a step. In a Dockerfile, only the exit code counts.
fn rules_of(order: StepCommand<'_>) -> Option<&KernelRules> {
    let rules = order.found.kernel.as_ref();
    rules.filter(|_| order.run.container.is_none())
}

/// Whether the step's image was first published before steps were held to these rules.
pub(super) fn is_of_older_image(order: StepCommand<'_>) -> bool {
    rules_of(order).is_some_and(|rules| !rules.is_strict)
}

/// Gives the sandbox its guard, and the image's kernel release.
pub(super) fn configure_guard(spec: &mut SandboxSpec, order: StepCommand<'_>) {
    let Some(rules) = rules_of(order) else {
        return;
    };
    let release = kernel_release(order.below);
    if let Some(release) = &release {
        let access = MountAccess {
            mode: 0o444,
            ..MountAccess::ROOT_FOLDER
        };
        for (path, text) in [
            ("/proc/sys/kernel/osrelease", format!("{release}\n")),
            ("/proc/version", format!("Linux version {release}\n")),
        ] {
            spec.placed.push(placed_file(path, access, text.into()));
        }
    }
    // A plain step of an older pipeline may need more room than the finished disk has.
    let shows_disk = !rules.is_stage && (order.run.machine || rules.is_strict);
    let script = script_text(order);
    spec.guard = Some(KernelGuard {
        ignored: rules.ignored.iter().copied().map(facility_of).collect(),
        // Builds write many files, and each would wait for the guard.
        watches_files: order.run.machine || suggests_kernel_operation(&script),
        // Only a play must finish, and its tasks are in other files.
        expects_sysctl: order.found.must_finish
            || String::from_utf8_lossy(&script).contains("sysctl"),
        release,
        disk: shows_disk.then(|| root_size(order.below, rules.disk_bytes)),
        stand_in_notes: None,
    });
}

/// Whether a command that needs a booted system fails a step that has none.
pub(super) fn rejects_unsupported(order: StepCommand<'_>) -> bool {
    let optional = order.run.env.get(OPTIONAL_SERVICES);
    let optional = optional.or_else(|| order.state.env.get(OPTIONAL_SERVICES));
    let is_optional =
        optional.is_some_and(|list| list.split([',', ' ']).any(|one| one == "systemd"));
    !is_optional && rules_of(order).is_some_and(|rules| rules.is_strict)
}

/// Returns the findings that fail the step, and logs the others.
pub(super) fn triage_findings(
    attempt: &TaskAttempt,
    order: StepCommand<'_>,
    report: &WatchReport,
) -> Vec<String> {
    let Some(rules) = rules_of(order) else {
        return Vec::new();
    };
    let mut problems = Vec::new();
    let log = |text: String| attempt.log.engine(order.label.number, text);
    let mut problem = |text: String, fails: bool| match fails {
        // A command line can hold a secret.
        true => problems.push(attempt.log.masks().mask(text.as_bytes())),
        false => log(format!("warning: {}: {text}", order.label)),
    };
    for operation in &report.operations {
        let kind = kind_of(operation.facility).as_str();
        let what = describe_operation(operation);
        let result = match operation.outcome {
            OperationOutcome::AtBoot => {
                log(format!("{what}, which takes effect when the image boots"));
                "deferred"
            }
            OperationOutcome::Ignored => {
                log(format!(
                    "{what}; `bake.ignoreKernelOperations` allows it to be ignored"
                ));
                "ignored"
            }
            OperationOutcome::Lost => {
                let way = other_way(operation, order.run.machine);
                let text = format!(
                    "{what}, which has no effect without its own kernel; {way}bake with `engine: azure-vm`, or list `{kind}` in `bake.ignoreKernelOperations`"
                );
                problem(text, rules.is_strict);
                if rules.is_strict { "failed" } else { "warned" }
            }
        };
        if let Some(metrics) = &rules.metrics {
            let counters = metrics.counters(Metric::KernelOperationsTotal);
            counters.with(&[kind, result]).inc();
        }
    }
    for command in &report.unsupported {
        let text = describe_unsupported(command, order.run.machine);
        problem(text, rejects_unsupported(order));
    }
    let texts = problems.iter().map(|text| String::from_utf8_lossy(text));
    texts.map(String::from).collect()
}

fn describe_operation(operation: &KernelOperation) -> String {
    let action = match operation.facility {
        KernelFacility::Modules => "loads a kernel module",
        KernelFacility::Sysctl => "changes a kernel setting",
        KernelFacility::Swap => "enables swap space",
        KernelFacility::Mounts => "mounts a file system",
        KernelFacility::Devices => "uses a device",
        KernelFacility::Firewall => "uses the firewall",
        KernelFacility::Containers => "uses containers",
        KernelFacility::Snaps => "uses snaps",
        KernelFacility::Attributes => "makes a file immutable or append-only",
    };
    let caller = operation.caller.as_ref();
    let caller = caller.map(|caller| format!(", started by `{caller}`,"));
    let subject = operation.subject.as_ref();
    let subject = subject.map(|subject| format!(" ({subject})"));
    format!(
        "`{}`{} {action}{}",
        operation.command,
        caller.unwrap_or_default(),
        subject.unwrap_or_default()
    )
}

/// How to get the effect without a VM, as the first item of a list.
fn other_way(operation: &KernelOperation, is_machine: bool) -> &'static str {
    let subject = operation.subject.as_deref().unwrap_or_default();
    match operation.facility {
        KernelFacility::Sysctl if subject.starts_with("/sys/") => {
            "add a `w` line for it to /etc/tmpfiles.d in this step, "
        }
        KernelFacility::Modules => "list the module in /etc/modules-load.d in this step, ",
        KernelFacility::Sysctl => "add the setting to /etc/sysctl.d in this step, ",
        KernelFacility::Swap => "list the file in /etc/fstab in this step, ",
        KernelFacility::Mounts | KernelFacility::Firewall if !is_machine => {
            "try `machine: true`, do it in a unit at boot, "
        }
        _ => "do it in a unit at boot, ",
    }
}

fn describe_unsupported(command: &str, is_machine: bool) -> String {
    let way = match is_machine {
        true => {
            "this step ran with stand-ins, which do not implement it; use an image with systemd and `sudo`, and a worker that can boot it (`oast doctor` shows what a worker lacks)"
        }
        false => "this step does not boot one; set `machine: true`",
    };
    format!(
        "`{command}` needs a booted system, but {way}, bake with `engine: azure-vm`, or list \
         `systemd` in the variable {OPTIONAL_SERVICES}"
    )
}

const fn facility_of(kind: KernelOperationKind) -> KernelFacility {
    match kind {
        KernelOperationKind::Modules => KernelFacility::Modules,
        KernelOperationKind::Sysctl => KernelFacility::Sysctl,
        KernelOperationKind::Swap => KernelFacility::Swap,
        KernelOperationKind::Mounts => KernelFacility::Mounts,
        KernelOperationKind::Devices => KernelFacility::Devices,
        KernelOperationKind::Firewall => KernelFacility::Firewall,
        KernelOperationKind::Containers => KernelFacility::Containers,
        KernelOperationKind::Snaps => KernelFacility::Snaps,
        KernelOperationKind::Attributes => KernelFacility::Attributes,
    }
}

const fn kind_of(facility: KernelFacility) -> KernelOperationKind {
    match facility {
        KernelFacility::Modules => KernelOperationKind::Modules,
        KernelFacility::Sysctl => KernelOperationKind::Sysctl,
        KernelFacility::Swap => KernelOperationKind::Swap,
        KernelFacility::Mounts => KernelOperationKind::Mounts,
        KernelFacility::Devices => KernelOperationKind::Devices,
        KernelFacility::Firewall => KernelOperationKind::Firewall,
        KernelFacility::Containers => KernelOperationKind::Containers,
        KernelFacility::Snaps => KernelOperationKind::Snaps,
        KernelFacility::Attributes => KernelOperationKind::Attributes,
    }
}

/// The release of the kernel that the disk would boot.
fn kernel_release(below: &[UnpackedLayer]) -> Option<String> {
    let newest = |prefix: &str| {
        let entries = below.iter().flat_map(|layer| {
            let entries = layer.index.entries();
            let first = entries.partition_point(|entry| entry.path.as_str() < prefix);
            let later = entries[first..].iter();
            later.take_while(move |entry| entry.path.starts_with(prefix))
        });
        let releases = entries.filter_map(|entry| {
            let release = &entry.path[prefix.len()..];
            let is_release =
                release.starts_with(|first: char| first.is_ascii_digit()) && !release.contains('/');
            (is_release && LayerView(below).at(&entry.path).is_some()).then_some(release)
        });
        let newest = releases.max_by_key(|release| version_key(release));
        newest.map(str::to_owned)
    };
    // An imported disk may keep its kernels in another partition.
    let places = ["boot/vmlinuz-", "usr/lib/modules/", "lib/modules/"];
    places.into_iter().find_map(newest)
}

fn root_size(below: &[UnpackedLayer], disk_bytes: Option<u64>) -> RootSize {
    let size = |entry: &LayerEntry| match entry.node {
        LayerNode::File { size, .. } => size,
        _ => 0,
    };
    let entries = || below.iter().flat_map(|layer| layer.index.entries());
    let mut used_bytes = entries().map(size).fold(0, u64::saturating_add);
    // Leaving out replaced and deleted files is slower, and matters only if room is short.
    if disk_bytes.is_some_and(|total| used_bytes > total / 2) {
        let is_visible = |entry: &&LayerEntry| {
            let lower_entry = LayerView(below).at(&entry.path);
            lower_entry.is_some_and(|(_, top)| std::ptr::eq(top, *entry))
        };
        let visible = entries().filter(is_visible);
        used_bytes = visible.map(size).fold(0, u64::saturating_add);
    }
    RootSize {
        total_bytes: disk_bytes.unwrap_or_else(|| used_bytes.saturating_add(HEADROOM_BYTES)),
        used_bytes,
    }
}

//! Virtual machines of this worker: for tests of an image, and for installers.
//!
//! qemu runs in a sandbox, where it sees only its own files and this machine's `/usr`, and it dies
//! with the sandbox. It uses KVM only if a small test guest has shown that KVM works here
//! ([`kvm`]). Otherwise it emulates, which is about ten times slower.

mod kvm;

use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;

use camino::{Utf8Path, Utf8PathBuf};
use oast_daemon::clock::SharedClock;
use oast_model::class::GuestKind;
use oast_sandbox::netns::NamespaceDialer;
use oast_sandbox::{BindMount, Sandbox, SandboxLauncher, SandboxOutput, SandboxRoot, SandboxSpec};
use tokio::sync::OnceCell;

use crate::runner::AttemptError;

const QEMU: &str = "/usr/bin/qemu-system-x86_64";
/// The firmware's code and initial variables. One variant boots any loader; the other boots only
/// loaders signed with Microsoft's keys.
pub const FIRMWARE: [&str; 2] = [
    "/usr/share/OVMF/OVMF_CODE_4M.fd",
    "/usr/share/OVMF/OVMF_VARS_4M.fd",
];
pub const SECURE_FIRMWARE: [&str; 2] = [
    "/usr/share/OVMF/OVMF_CODE_4M.secboot.fd",
    "/usr/share/OVMF/OVMF_VARS_4M.ms.fd",
];
/// The sandbox path of a VM's files.
pub const FILES: &str = "/run/vm";
/// The names of the files with the VM's serial output and qemu's own output.
pub const CONSOLE: &str = "console";
const SAID: &str = "qemu";
/// Lines of each that a failure shows.
const CONSOLE_LINES: usize = 12;
/// Has the features that all current distributions require, and is cheap to emulate.
const EMULATED_CPU: &str = "Nehalem";
/// Symbolic links in a root with a merged /usr, or else separate directories.
const PROGRAMS: [&str; 4] = ["bin", "lib", "lib64", "sbin"];

/// Starts virtual machines.
#[derive(Clone, Debug)]
pub struct Hypervisor {
    launcher: SandboxLauncher,
    /// Holds the files for the KVM probe.
    work_folder: Utf8PathBuf,
    clock: SharedClock,
    /// The bind mount for KVM, or why it is unavailable. Probed when the first VM is needed.
    kvm: Arc<OnceCell<Result<BindMount, String>>>,
}

/// A running VM.
#[derive(Debug)]
pub struct StartedVm {
    pub sandbox: Sandbox,
    /// Connects to the ports that qemu listens on.
    pub dialer: NamespaceDialer,
    /// Why it is emulated; `None` if KVM is used.
    pub emulated: Option<String>,
}

impl Hypervisor {
    pub fn new(
        launcher: SandboxLauncher,
        work_folder: Utf8PathBuf,
        clock: SharedClock,
    ) -> Hypervisor {
        Hypervisor {
            launcher,
            work_folder,
            clock,
            kvm: Arc::default(),
        }
    }

    /// The folders of a machine, in `folder`.
    pub fn place(&self, folder: &Utf8Path) -> VmFolders {
        VmFolders {
            root: folder.join("root"),
            files: folder.join("files"),
            owner: self.launcher.idmap().host_id(0),
        }
    }

    /// Starts the VM that [`VmFolders::spec`] describes. qemu's own output goes to a file `qemu`
    /// next to the VM's files.
    pub async fn start(
        &self,
        place: &VmFolders,
        mut spec: SandboxSpec,
    ) -> Result<StartedVm, AttemptError> {
        let kvm = self.kvm.get_or_init(|| kvm::probe_kvm(self)).await;
        spec.command.extend(accelerator_arguments(kvm.is_ok()));
        let emulated = match kvm {
            Ok(device) => {
                spec.binds.push(device.clone());
                None
            }
            Err(why) => Some(why.clone()),
        };
        let output_file = fs::File::create(place.files.join(SAID));
        let output_file = output_file
            .map_err(|err| AttemptError::errored(format!("cannot write qemu's output: {err}")))?;
        let started = self
            .launcher
            .spawn(spec, SandboxOutput::File(output_file))
            .await;
        let mut sandbox = started.map_err(|err| AttemptError::error(&err))?;
        let network = sandbox.namespace.take();
        let network = network.ok_or_else(|| AttemptError::errored("qemu exited immediately"))?;
        let dialer = NamespaceDialer::enter(network).await.map_err(|err| {
            AttemptError::errored(format!("cannot enter qemu's network namespace: {err}"))
        })?;
        Ok(StartedVm {
            sandbox,
            dialer,
            emulated,
        })
    }
}

/// Checks that the programs for a VM are installed, and names any missing one. `firmware` is its
/// boot firmware, unless it uses a BIOS.
pub fn check_vm_programs(firmware: Option<[&str; 2]>, wanted_by: &str) -> Result<(), AttemptError> {
    let files = firmware.into_iter().flatten().chain([QEMU]);
    match { files }.find(|needed| !Path::new(needed).exists()) {
        None => Ok(()),
        Some(needed) => Err(AttemptError::errored(format!(
            "{wanted_by} require {needed}, which this worker does not have; install \
             qemu-system-x86 and ovmf on the worker"
        ))),
    }
}

/// Whether the software for this kind of VM is installed.
pub fn is_supported(guest: GuestKind) -> bool {
    let firmware = match guest {
        GuestKind::Bios => None,
        GuestKind::Uefi => Some(FIRMWARE),
        GuestKind::SecureBoot => Some(SECURE_FIRMWARE),
    };
    check_vm_programs(firmware, "").is_ok()
}

/// Folders of one virtual machine.
#[derive(Clone, Debug)]
pub struct VmFolders {
    /// qemu's root directory.
    pub root: Utf8PathBuf,
    /// Its own files.
    pub files: Utf8PathBuf,
    /// The host id of the sandbox's root user.
    owner: u32,
}

impl VmFolders {
    pub fn make(&self) -> io::Result<()> {
        use std::os::unix::fs::{chown, symlink};
        for folder in [&self.root, &self.files] {
            fs::create_dir_all(folder)?;
            chown(folder, Some(self.owner), Some(self.owner))?;
        }
        for name in PROGRAMS {
            if let Ok(target) = fs::read_link(Path::new("/").join(name)) {
                symlink(target, self.root.join(name))?;
            }
        }
        Ok(())
    }

    /// Makes these files writable for qemu.
    pub fn make_writable(&self, names: &[&str]) -> io::Result<()> {
        let owner = Some(self.owner);
        let give = |name| std::os::unix::fs::chown(self.files.join(name), owner, owner);
        names.iter().try_for_each(give)
    }

    /// The last lines of the console and of qemu itself.
    pub fn last_lines(&self) -> Vec<String> {
        let mut last = Vec::new();
        for file in [CONSOLE, SAID] {
            let text = fs::read(self.files.join(file)).unwrap_or_default();
            let text = String::from_utf8_lossy(&text);
            let lines: Vec<String> = text.lines().map(strip_cursor_controls).collect();
            let lines = lines.into_iter().filter(|line| !line.is_empty());
            let mut lines: Vec<String> = lines.rev().take(CONSOLE_LINES).collect();
            lines.reverse();
            last.extend(lines);
        }
        last
    }

    /// A sandbox with qemu and these arguments, without a network.
    pub fn spec(&self, arguments: Vec<String>) -> SandboxSpec {
        let root = SandboxRoot::Dir(self.root.clone().into());
        let program = [QEMU.to_owned()];
        let mut spec = SandboxSpec::step(root, program.into_iter().chain(arguments));
        spec.binds.push(BindMount::read_only("/usr", "/usr"));
        for name in PROGRAMS {
            let path = Path::new("/").join(name);
            if path.is_dir() && !path.is_symlink() {
                spec.binds.push(BindMount::read_only(path.clone(), path));
            }
        }
        spec.binds
            .push(BindMount::writable(self.files.as_std_path(), FILES));
        spec
    }
}

fn accelerator_arguments(kvm: bool) -> [String; 4] {
    match kvm {
        true => ["-accel", "kvm", "-cpu", "host"],
        false => ["-accel", "tcg,thread=multi", "-cpu", EMULATED_CPU],
    }
    .map(str::to_owned)
}

/// Strips cursor control sequences from a console line.
pub fn strip_cursor_controls(line: &str) -> String {
    let mut out = String::new();
    let mut letters = line.chars().peekable();
    while let Some(letter) = letters.next() {
        if letter == '\u{1b}' && letters.next_if_eq(&'[').is_some() {
            // Until the letter that ends the sequence.
            while letters.next().is_some_and(|c| !c.is_ascii_alphabetic()) {}
        } else if !letter.is_control() {
            out.push(letter);
        }
    }
    out.trim().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escape_sequences_are_stripped_from_console_lines() {
        let line = "\u{1b}[2J\u{1b}[01;01HBdsDxe: failed to load \u{1b}[0mBoot0001\r";
        assert_eq!(
            strip_cursor_controls(line),
            "BdsDxe: failed to load Boot0001"
        );
    }
}

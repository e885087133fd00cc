//! Installs a system from an ISO image in a virtual machine.
//!
//! ```text
//! ISO, empty disk --qemu--> firmware --> boot loader <-- keys via qemu's monitor ([`monitor`])
//!     installer --> answer files: a directory of the commit ([`web`]), or a small disk
//!         |   '---> mirrors, through the engine's filter (`sandbox::proxy::machine`)
//!     the installer reboots, which stops the VM
//! ```
//!
//! The resulting disk is used like any other disk base. The installed system is never booted.

mod monitor;
mod web;

use std::convert::Infallible;
use std::fs::{self, Permissions};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use camino::Utf8PathBuf;
use monitor::QemuMonitor;
use oast_artifacts::LogStream;
use oast_daemon::clock::{SharedClock, with_timeout};
use oast_daemon::task::TaskRegistry;
use oast_model::bake::StepLabel;
use oast_model::keystrokes::{KeyAction, parse_keystrokes};
use oast_model::pipeline::{DriveInterface, IsoInstallation, VmFirmware};
use oast_sandbox::netns::NamespaceDialer;
use oast_sandbox::proxy::EgressProxy;
use oast_sandbox::proxy::machine::{NETWORK, RESOLVER};
use oast_sandbox::{BindMount, Sandbox, SandboxExit};

use crate::runner::{AttemptError, TaskAttempt};
use crate::vm::{
    self, CONSOLE, FILES, FIRMWARE, Hypervisor, StartedVm, VmFolders, strip_cursor_controls,
};

/// The default disk size. Only written data uses space.
pub const DISK_BYTES: u64 = 10 << 30;
/// The ISO's path in the sandbox.
const DISC: &str = "/run/disc";
/// The path of the directory that qemu presents as a small disk.
const ANSWERS: &str = "/run/answers";
/// The port of qemu's monitor, in a private network.
const MONITOR_PORT: u16 = 1;
/// How many times longer an emulated VM takes to reach the next menu. Packer's pauses assume KVM.
const EMULATED_PACE: u32 = 3;
/// Time allowed between a power-off request and the VM's exit.
const POWER_OFF: Duration = Duration::from_secs(120);
/// Polling interval for the console.
const LOOK: Duration = Duration::from_secs(1);
/// Maximum console bytes read per poll.
const LOOK_BYTES: u64 = 1 << 20;

/// Runs installers.
#[derive(Clone, Debug)]
pub struct IsoInstaller<'a> {
    pub hypervisor: &'a Hypervisor,
    pub proxy: &'a EgressProxy,
    pub clock: &'a SharedClock,
    pub tasks: &'a TaskRegistry,
    pub attempt: &'a TaskAttempt,
    /// The step whose log gets the installer's lines.
    pub step: u16,
}

/// A request to install a system.
#[derive(Clone, Debug)]
pub struct InstallRequest<'a> {
    /// For messages.
    pub label: &'a StepLabel,
    /// The pipeline's installation settings.
    pub installation: &'a IsoInstallation,
    /// The ISO image.
    pub disc: Utf8PathBuf,
    /// A directory of this attempt with all files that the VM needs.
    pub answers: Utf8PathBuf,
    /// The disk's size.
    pub disk_bytes: u64,
    /// The directory in which the VM's files are created.
    pub folder: Utf8PathBuf,
}

impl IsoInstaller<'_> {
    /// Installs, and returns the disk.
    pub async fn run(&self, order: InstallRequest<'_>) -> Result<Utf8PathBuf, AttemptError> {
        let installation = order.installation;
        let keys = parse_keystrokes(&installation.keys.concat())
            .map_err(|why| AttemptError::failed(format!("{}: `keys` {why}", order.label)))?;
        let place = self.hypervisor.place(&order.folder);
        let mut machine = self.start(&order, &place).await?;
        let pace = match &machine.emulated {
            None => 1,
            Some(_) => EMULATED_PACE,
        };
        let egress = self.proxy.serve_machine(&machine.dialer).await;
        let egress = egress
            .map_err(|err| AttemptError::errored(format!("cannot start the VM's proxy: {err}")))?;
        let files = web::serve_directory(&machine.dialer, self, &order.answers);
        let typing = self.type_all(&machine.dialer, installation, &keys, pace);
        let mut console = SerialConsole {
            path: place.files.join(CONSOLE),
            told: 0,
        };
        let installing = async {
            tokio::select! {
                outcome = self.until_ended(&mut machine.sandbox, typing, pace) => outcome,
                err = files => Err(format!("its answer files cannot be served: {err}")),
                never = console.follow(self) => match never {},
            }
        };
        let limit = installation.timeout;
        let outcome = with_timeout(&**self.clock, limit.duration(), installing).await;
        console.copy_to_log(self);
        for refused in egress.refusals() {
            self.log(format!(
                "the VM is not allowed to reach {}: it is {}",
                refused.destination, refused.why
            ));
        }
        let outcome = outcome.unwrap_or_else(|_| {
            Err(format!(
                "the installer did not reboot its VM within {limit}"
            ))
        });
        match outcome {
            Ok(()) => Ok(place.files.join("disk")),
            Err(why) => Err(AttemptError::Failed {
                reason: format!("{}: {why}", order.label),
                details: place.last_lines(),
            }),
        }
    }

    async fn start(
        &self,
        order: &InstallRequest<'_>,
        place: &VmFolders,
    ) -> Result<StartedVm, AttemptError> {
        let installation = order.installation;
        let firmware = (installation.firmware == VmFirmware::Uefi).then_some(FIRMWARE);
        vm::check_vm_programs(firmware, "installers")?;
        let (work_place, disc, disk_bytes) = (place.clone(), order.disc.clone(), order.disk_bytes);
        let preparing = move || {
            // The file is private to the worker, but QEMU runs as another user.
            fs::set_permissions(&disc, Permissions::from_mode(0o644))?;
            create_vm_files(&work_place, disk_bytes, firmware)
        };
        let prepared = self.tasks.blocking("prepare-installer", preparing).await?;
        prepared.map_err(|err| {
            AttemptError::errored(format!("cannot prepare the installer's VM: {err}"))
        })?;
        let mut spec = place.spec(qemu_arguments(installation));
        let binds = [(&order.disc, DISC), (&order.answers, ANSWERS)];
        let binds = binds.map(|(from, to)| BindMount::read_only(from.as_std_path(), to));
        spec.binds.extend(binds);
        spec.addresses.push(NETWORK);
        let machine = self.hypervisor.start(place, spec).await?;
        self.log(match &machine.emulated {
            None => "booting the ISO in a virtual machine, with KVM".to_owned(),
            Some(why) => format!("booting the ISO in an emulated machine, without KVM: {why}"),
        });
        Ok(machine)
    }

    fn log(&self, text: impl AsRef<str>) {
        self.attempt.log.engine(self.step, text);
    }

    /// Types the keys and makes the VM exit when the installer finishes. A VM that restarted before
    /// the last key is running the installed system, so it is asked to power off; the result
    /// indicates this.
    async fn type_all(
        &self,
        dialer: &NamespaceDialer,
        installation: &IsoInstallation,
        keys: &[KeyAction],
        pace: u32,
    ) -> io::Result<bool> {
        let clock = &**self.clock;
        let mut monitor = QemuMonitor::open(dialer, MONITOR_PORT, clock).await?;
        clock.sleep(installation.wait.duration() * pace).await;
        monitor.reset_restart_flag().await?;
        // A pause after the last key is only for human observers.
        let last = keys
            .iter()
            .rposition(|one| !matches!(one, KeyAction::Wait(_)))
            .map_or(0, |last| last + 1);
        for one in &keys[..last] {
            monitor.send_key_action(*one, pace, clock).await?;
        }
        if last > 0 {
            self.log("all keystrokes were sent; the installer is running");
        }
        let runs = monitor.exit_on_reboot().await?;
        if runs {
            self.log(
                "the VM rebooted before the last keystroke, so the installed system is being \
             shut down",
            );
            monitor.power_off().await?;
        }
        Ok(runs)
    }

    /// Waits for the VM to exit, which must not happen before all keys are typed.
    async fn until_ended(
        &self,
        sandbox: &mut Sandbox,
        typing: impl Future<Output = io::Result<bool>>,
        pace: u32,
    ) -> Result<(), String> {
        let typed = tokio::select! {
            typed = typing => typed,
            exit = sandbox.wait() => {
                return Err(format!("its VM stopped before all keystrokes were sent ({})", describe_exit(exit)));
            }
        };
        let limit = match typed {
            Ok(false) => None,
            Ok(true) => Some((
                POWER_OFF * pace,
                "the installed system did not power off".to_owned(),
            )),
            // The monitor disconnects shortly before the VM's exit is reported.
            Err(err) => Some((LOOK, format!("its VM cannot be controlled: {err}"))),
        };
        let exit = match limit {
            None => sandbox.wait().await,
            Some((limit, why)) => with_timeout(&**self.clock, limit, sandbox.wait())
                .await
                .map_err(|_| why)?,
        };
        match exit {
            Ok(exit) if exit.success() => Ok(()),
            exit => Err(format!("its VM crashed ({})", describe_exit(exit))),
        }
    }
}

/// The VM's serial console output.
struct SerialConsole {
    path: Utf8PathBuf,
    /// Bytes already copied to the log.
    told: u64,
}

impl SerialConsole {
    async fn follow(&mut self, installer: &IsoInstaller<'_>) -> Infallible {
        loop {
            installer.clock.sleep(LOOK).await;
            self.copy_to_log(installer);
        }
    }

    /// Puts new lines into the log.
    fn copy_to_log(&mut self, installer: &IsoInstaller<'_>) {
        let mut new = Vec::new();
        // The file exists as soon as qemu runs.
        let read = fs::File::open(&self.path).and_then(|mut file| {
            file.seek(SeekFrom::Start(self.told))?;
            file.take(LOOK_BYTES).read_to_end(&mut new)
        });
        let end = new.iter().rposition(|byte| *byte == b'\n');
        // A longer line is split.
        let end = end.or_else(|| (new.len() as u64 == LOOK_BYTES).then(|| new.len() - 1));
        let (Ok(_), Some(end)) = (read, end) else {
            return;
        };
        for line in String::from_utf8_lossy(&new[..end]).lines() {
            let line = strip_cursor_controls(line);
            if !line.is_empty() {
                let log = &installer.attempt.log;
                log.line(installer.step, LogStream::Stdout, line.as_bytes());
            }
        }
        self.told += end as u64 + 1;
    }
}

fn describe_exit(exit: Result<SandboxExit, oast_sandbox::SandboxError>) -> String {
    match exit {
        Ok(exit) => exit.to_string(),
        Err(err) => oast_daemon::telemetry::error_chain(&err).to_string(),
    }
}

/// Creates the VM's files: an empty disk, a resolver config and the firmware variables.
fn create_vm_files(
    place: &VmFolders,
    disk_bytes: u64,
    firmware: Option<[&str; 2]>,
) -> io::Result<()> {
    place.make()?;
    let settings = place.root.join("etc");
    fs::create_dir(&settings)?;
    fs::write(settings.join("resolv.conf"), RESOLVER)?;
    fs::File::create_new(place.files.join("disk"))?.set_len(disk_bytes)?;
    place.make_writable(&["disk"])?;
    if let Some([_, variables]) = firmware {
        fs::copy(variables, place.files.join("variables"))?;
        place.make_writable(&["variables"])?;
    }
    Ok(())
}

fn qemu_arguments(installation: &IsoInstallation) -> Vec<String> {
    let mut arguments = vec![
        "-machine".to_owned(),
        "q35".to_owned(),
        "-m".to_owned(),
        (installation.memory.bytes() >> 20).to_string(),
    ];
    let mut add = |parts: &[&str]| arguments.extend(parts.iter().map(|part| (*part).to_owned()));
    add(&["-smp", "2", "-nodefaults", "-display", "none"]);
    // Boot loaders need a screen and a keyboard. The second boot is from the disk.
    add(&["-vga", "std", "-boot", "once=d"]);
    if installation.firmware == VmFirmware::Uefi {
        let [code, _] = FIRMWARE;
        let code = format!("if=pflash,format=raw,unit=0,readonly=on,file={code}");
        let variables = format!("if=pflash,format=raw,unit=1,file={FILES}/variables");
        add(&["-drive", &code, "-drive", &variables]);
    }
    let drive = match installation.drive {
        DriveInterface::Virtio => "virtio",
        // This machine type's controller is a SATA controller.
        DriveInterface::Sata => "ide",
    };
    let disk = format!("if={drive},format=raw,cache=unsafe,discard=unmap,file={FILES}/disk");
    let disc = format!("if=ide,media=cdrom,format=raw,readonly=on,file={DISC}");
    add(&["-drive", &disk, "-drive", &disc]);
    if let Some(label) = &installation.label {
        let answers =
            format!("driver=vvfat,node-name=answers,dir={ANSWERS},label={label},read-only=on");
        add(&["-blockdev", &answers]);
        add(&["-device", "virtio-blk-pci,drive=answers"]);
    }
    add(&["-netdev", "user,id=net,ipv6=off"]);
    add(&["-device", "virtio-net-pci,netdev=net,romfile="]);
    add(&["-device", "virtio-rng-pci"]);
    let console = format!("file,id=console,path={FILES}/{CONSOLE}");
    add(&[
        "-chardev",
        &console,
        "-device",
        "isa-serial,chardev=console",
    ]);
    let monitor =
        format!("socket,id=monitor,host=127.0.0.1,port={MONITOR_PORT},server=on,wait=off");
    add(&["-chardev", &monitor, "-mon", "chardev=monitor,mode=control"]);
    arguments
}

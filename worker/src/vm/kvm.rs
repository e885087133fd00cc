//! Tests whether KVM works, by running a guest that must finish within a deadline.
//!
//! `/dev/kvm` can exist even though its VMs make no progress: in clouds without nested
//! virtualization, and under hypervisors that interpret a nested guest one instruction at a time. A
//! boot sector therefore runs a counting loop that takes a processor a fraction of a second, and an
//! interpreter more than a minute.

use std::fs;
use std::time::Duration;

use camino::Utf8Path;
use oast_daemon::clock::with_timeout;
use oast_daemon::telemetry::error_chain;
use oast_sandbox::{BindMount, SandboxExit};

use super::{FILES, Hypervisor};

const DEVICE: &str = "/dev/kvm";
/// The guest needs less than a second, most of it for the firmware.
const DEADLINE: Duration = Duration::from_secs(5);
/// The value that the guest writes to qemu's exit port.
const WORD: u8 = 0x10;
/// The exit status that qemu derives from that value.
const DONE: SandboxExit = SandboxExit::Code((WORD as i32) << 1 | 1);
/// Counts 2^29 down to 0, writes the word, halts.
const GUEST: [u8; 15] = [
    0x66, 0xb9, 0x00, 0x00, 0x00, 0x20, // mov ecx, 0x20000000
    0x66, 0x49, // dec ecx
    0x75, 0xfc, // jnz, back to the line above
    0xb0, WORD, // mov al, WORD
    0xe6, 0xf4, // out 0xf4, al
    0xf4, // hlt
];
const SECTOR: usize = 512;
const KEPT_MAX: usize = 4096;

/// Returns the bind mount for KVM, or why it is unavailable.
pub(super) async fn probe_kvm(hypervisor: &Hypervisor) -> Result<BindMount, String> {
    if fs::metadata(DEVICE).is_err() {
        return Err(format!("{DEVICE} does not exist"));
    }
    let mut why = None;
    // The device belongs to the host's root. It is usable in the sandbox directly if any user may
    // open it, and otherwise only with mapped ids.
    for mapped in [false, true] {
        let device = BindMount {
            mapped,
            ..BindMount::writable(DEVICE, DEVICE)
        };
        match run_probe_guest(hypervisor, &device).await {
            Ok(()) => return Ok(device),
            // Keep the first error, which names the cause; the second only shows that the fallback
            // failed too.
            Err(reason) => why = why.or(Some(reason)),
        }
    }
    Err(why.unwrap_or_default())
}

async fn run_probe_guest(hypervisor: &Hypervisor, device: &BindMount) -> Result<(), String> {
    let folder = tempfile::tempdir_in(&hypervisor.work_folder)
        .map_err(|err| format!("cannot create a directory for the KVM test: {err}"))?;
    let path = Utf8Path::from_path(folder.path()).ok_or("no directory for the KVM test")?;
    let place = hypervisor.place(path);
    let mut sector = GUEST.to_vec();
    sector.resize(SECTOR - 2, 0);
    sector.extend([0x55, 0xaa]);
    place
        .make()
        .and_then(|()| fs::write(place.files.join("guest"), sector))
        .and_then(|()| place.make_writable(&["guest"]))
        .map_err(|err| format!("cannot prepare the KVM test: {err}"))?;
    let arguments = [
        "-accel",
        "kvm",
        "-m",
        "16",
        "-nodefaults",
        "-display",
        "none",
        "-device",
        "isa-debug-exit,iobase=0xf4,iosize=4",
        "-drive",
        &format!("if=ide,format=raw,file={FILES}/guest"),
    ];
    let mut spec = place.spec(arguments.map(str::to_owned).to_vec());
    spec.binds.push(device.clone());
    let running = hypervisor.launcher.run(spec, KEPT_MAX);
    match with_timeout(&*hypervisor.clock, DEADLINE, running).await {
        Err(_) => Err(format!(
            "the test guest did not finish within {} s",
            DEADLINE.as_secs()
        )),
        Ok(Err(err)) => Err(error_chain(&err).to_string()),
        Ok(Ok(finished)) if finished.exit == DONE => Ok(()),
        Ok(Ok(finished)) => {
            let stderr_text = String::from_utf8_lossy(&finished.stderr);
            let last = stderr_text.lines().next_back().unwrap_or_default();
            Err(format!("{last} ({})", finished.exit))
        }
    }
}

//! Runs a sandbox's command in a booted system, with the image's own systemd.
//!
//! ```text
//! supervisor (process 1 of the sandbox)
//!  '- nested PID, mount and cgroup namespaces, new for each boot
//!      |- systemd (process 1 there), with the services
//!      '- session: our init, with the command
//! ```
//!
//! The supervisor outlives each boot, so the root stays mounted and the proxy stays reachable when
//! the command restarts the system. A boot has two parts. systemd first starts only the journal and
//! D-Bus, and what that writes is taken out of the layer again ([`traces`]). Then the services start
//! that a machine would be running at this point ([`units`], [`carried`]).
//!
//! See docs/design/bakes.md#machine-steps.

use std::fs;
use std::io::Write as _;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};
use rustix::mount::{MountFlags, OpenTreeFlags};
use rustix::process::{DumpableBehavior, Signal};

use self::carried::{CarriedState, CarriedStore};
use self::system::{Supervisor, SystemEnd};
use self::traces::BootTraces;
use self::units::{BootKind, StartList};
use crate::init;
use crate::isolate::proc::{self, ForkSide};
use crate::isolate::{SyscallContext, SyscallError, wire};
use crate::message::{FromInside, SandboxExit};
use crate::mounting;
use crate::spec::{BootPlan, SandboxNetwork, SandboxSpec};

mod carried;
mod system;
mod traces;
mod units;

/// The [`SyscallError::call`] of failures that the image causes while it boots or shuts down.
pub const BOOT_CALL: &str = "run";
/// The directory of a layer that holds what the next boot resumes. A running system mounts `/run`
/// over it.
pub const CARRIED_FOLDER: &str = "run/oast-machine";

/// How long services may take to start, and the system to stop.
const SERVICES_MS: i64 = 300_000;
/// How long resumed services may take to listen again after they have started.
const LISTEN_MS: i64 = 60_000;
/// How long background processes may take to end after SIGTERM.
const TERMINATE_MS: i64 = 5_000;
/// How many failed units the output of a failed step explains.
const EXPLAINED_UNITS_MAX: usize = 2;
/// Where logind records a `shutdown` for later.
const SCHEDULED: &str = "/run/systemd/shutdown/scheduled";
/// Where logind lists the programs that delay or block a shutdown.
const INHIBITORS: &str = "/run/systemd/inhibit";
/// Offsets from `SIGRTMIN` of the signals that control systemd.
const POWER_OFF: i32 = 4;
const REBOOT: i32 = 5;

/// Boots, runs the command and shuts down. Returns only on failure. `upper` is the overlay's upper
/// directory.
pub(crate) fn boot_and_run(
    spec: &SandboxSpec,
    plan: &BootPlan,
    upper: &OwnedFd,
    gates: Option<OwnedFd>,
    monitor: BorrowedFd<'_>,
) -> SyscallError {
    let mut supervisor = match Supervisor::new(spec, gates) {
        Ok(supervisor) => supervisor,
        Err(fault) => return fault,
    };
    let exit = match run_step(&mut supervisor, plan, upper, monitor) {
        Ok(exit) => exit,
        Err(_) if supervisor.is_out_of_memory => SandboxExit::Memory,
        Err(fault) => return fault,
    };
    // Ignore errors, because the monitor may be gone.
    let _ = wire::send(monitor, &FromInside::Ended(exit), &[]);
    proc::exit(0)
}

fn run_step(
    supervisor: &mut Supervisor<'_>,
    plan: &BootPlan,
    upper: &OwnedFd,
    monitor: BorrowedFd<'_>,
) -> Result<SandboxExit, SyscallError> {
    // The system's root must not reach our memory or descriptors through the processes that we fork.
    rustix::process::set_dumpable_behavior(DumpableBehavior::NotDumpable).named("prctl")?;
    // The launcher notices a failed boot only when the last holder of the terminal closes it.
    let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
    let open_terminal = || rustix::fs::open(init::TERMINAL, flags, Mode::empty());
    let _terminal = supervisor.spec.terminal.then(open_terminal);
    // From now on the launcher serves the proxy, reads our output and counts the step's time.
    wire::send(monitor, &FromInside::Started, &[]).named("send to monitor")?;

    // A clone of the root without its mounts shows the directory below `/run`.
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    let bare_root = rustix::mount::open_tree(rustix::fs::CWD, "/", flags).at("open_tree", "/")?;
    let store = CarriedStore::new(path_of(&bare_root).join(CARRIED_FOLDER));
    let resumed = plan.resumes.then(|| store.state()).flatten();
    let kind = match &resumed {
        Some(state) => BootKind::Resumed(state),
        None if plan.starts_local_units => BootKind::First,
        None => BootKind::FirstWithPackagedUnits,
    };

    let had_linger_folder = traces::has_linger_folder();
    let prepared = BootTraces::record(path_of(upper));
    traces::write_temporary_files(&plan.files)?;
    let start = boot_without_services(supervisor, plan, kind)?;
    let traces = prepared.added();
    let mut runtime_files = carried::runtime_files();
    if let Some(state) = &resumed {
        store.restore().named("restore the files in /run")?;
        run_hook(supervisor, &plan.restore)?;
        if !state.ended.is_empty() {
            let ended_processes = state.ended.join(", ");
            print_note(&format!(
                "the previous step's background processes are no longer running: {ended_processes}"
            ));
        }
        check_shutdown_hooks(supervisor, state)?;
        if start_services(supervisor, &start)? {
            wait_for_listeners(supervisor, state)?;
        }
    } else {
        start_services(supervisor, &start)?;
    }

    let mut exit = run_session(supervisor, monitor)?;
    if exit == SandboxExit::Memory {
        return Ok(exit);
    }
    report_kernel_services(supervisor)?;
    if !exit.success() && !is_interruption(exit) {
        explain_failed_units(supervisor)?;
    }
    let (mut state, mut end) = shut_down(supervisor, plan)?;
    if end == SystemEnd::Restart || state.is_none() {
        if plan.must_finish && !exit.success() {
            print_note(
                "the system went down before the play finished; use the `reboot` module, or \
                 reboot in a separate step",
            );
        } else if is_interruption(exit) {
            print_note("the script ended because the system went down, as it would over SSH");
            exit = SandboxExit::Code(0);
        }
        state = None;
    }
    if end == SystemEnd::Restart && exit.success() {
        print_note("the system is restarting");
        for (place, options) in [("/run", "mode=0755"), ("/dev/shm", "mode=1777")] {
            mounting::mount_tmpfs(Path::new(place), options, MountFlags::empty())?;
        }
        let start = boot_without_services(supervisor, plan, BootKind::Restart)?;
        runtime_files = carried::runtime_files();
        run_hook(supervisor, &plan.reset)?;
        start_services(supervisor, &start)?;
        (state, end) = shut_down(supervisor, plan)?;
        if end == SystemEnd::Restart {
            return Err(supervisor.failure("a service restarted it again while it was booting"));
        }
    }

    store
        .save(state.as_ref(), &runtime_files, plan.has_secrets)
        .named("keep the files in /run")?;
    traces
        .remove_service_folders(had_linger_folder)
        .named("remove the services' directories")?;
    traces
        .remove(&plan.files)
        .named("remove the boot's files")?;
    Ok(exit)
}

/// A path that leads to an open directory.
fn path_of(folder: &OwnedFd) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", folder.as_raw_fd()))
}

/// Adds a line to the step's output.
fn print_note(text: &str) {
    // Nobody reads it if the launcher is gone.
    let _ = std::io::stderr().write_all(format!("oast: {text}\n").as_bytes());
}

/// Boots the system without its services, and returns those.
fn boot_without_services(
    supervisor: &mut Supervisor<'_>,
    plan: &BootPlan,
    kind: BootKind<'_>,
) -> Result<StartList, SyscallError> {
    let root = Path::new("/");
    traces::provide_machine_id().at("write", "/etc/machine-id")?;
    let mut start = StartList::of(root, kind);
    start.units.extend(plan.login_units.iter().cloned());
    units::write_boot_config(root, kind, &start, &plan.service_env).named("configure the boot")?;
    supervisor.boot(&plan.systemd)?;
    units::remove_boot_masks(root).named("configure the boot")?;
    units::add_services(root, kind, &start).named("configure the boot")?;
    Ok(start)
}

/// Starts services, and returns whether all of them started.
fn start_services(
    supervisor: &mut Supervisor<'_>,
    start: &StartList,
) -> Result<bool, SyscallError> {
    if start.units.is_empty() {
        return Ok(true);
    }
    let command = ["systemctl", "start", units::SERVICES_TARGET];
    if supervisor.ask(&command, SERVICES_MS)?.is_none() && supervisor.is_running() {
        print_note("some services are still starting; run `systemctl list-jobs` to see them");
    }
    if !start.finished.is_empty() {
        units::remove_skips(Path::new("/"), start).named("configure the boot")?;
        supervisor.ask(&["systemctl", "daemon-reload"], SERVICES_MS)?;
    }
    let mut failed = failed_units(supervisor)?;
    failed.retain(|unit| start.units.contains(unit));
    for unit in &failed {
        print_note(&format!(
            "{unit} failed to start with the system; run `journalctl -u {unit}` for details"
        ));
    }
    Ok(failed.is_empty())
}

fn failed_units(supervisor: &mut Supervisor<'_>) -> Result<Vec<String>, SyscallError> {
    let command = [
        "systemctl",
        "list-units",
        "--failed",
        "--plain",
        "--no-legend",
    ];
    let failed = supervisor.ask(&command, SERVICES_MS)?.unwrap_or_default();
    let names = failed.lines().filter_map(|line| line.split(' ').next());
    Ok(names.map(str::to_owned).collect())
}

/// On a machine, these units would run their stop commands after the last step. One that has removed
/// itself cannot do so again, and the image would keep what it was meant to clean up.
fn check_shutdown_hooks(
    supervisor: &mut Supervisor<'_>,
    state: &CarriedState,
) -> Result<(), SyscallError> {
    for unit in state.shutdown_hooks.intersection(&state.active) {
        let command = ["systemctl", "show", "--value", "--property=LoadState", unit];
        let loaded = supervisor.ask(&command, SERVICES_MS)?.unwrap_or_default();
        let early = format!("{unit} ran its stop command when the previous machine step ended");
        if loaded.trim() == "not-found" && !state.transient.contains_key(unit) {
            let why = format!(
                "{early}, and no longer exists; start it in the last machine step, because each one shuts the system down"
            );
            return Err(SyscallError::refused(BOOT_CALL, "the image's systemd", why));
        }
        print_note(&format!("{early}, and is starting again"));
    }
    Ok(())
}

/// Names the services that were asked to start, and that a sandbox cannot run.
fn report_kernel_services(supervisor: &mut Supervisor<'_>) -> Result<(), SyscallError> {
    for unit in units::kernel_services(Path::new("/")) {
        let property = "--property=ConditionTimestampMonotonic";
        let asked_at = supervisor.ask(
            &["systemctl", "show", "--value", property, unit],
            SERVICES_MS,
        )?;
        if asked_at.is_some_and(|time| !matches!(time.trim(), "" | "0")) {
            print_note(&format!(
                "{unit} needs its own kernel, so it will stay stopped until the image boots"
            ));
        }
    }
    Ok(())
}

/// Prints the end of each failed unit's journal, which is gone once the step has ended.
fn explain_failed_units(supervisor: &mut Supervisor<'_>) -> Result<(), SyscallError> {
    for unit in failed_units(supervisor)?.iter().take(EXPLAINED_UNITS_MAX) {
        let command = ["journalctl", "--lines=5", "--output=cat", "--unit", unit];
        let journal = supervisor.ask(&command, SERVICES_MS)?.unwrap_or_default();
        for line in journal.lines() {
            print_note(&format!("{unit} failed: {line}"));
        }
        if unit.ends_with(".mount") || unit.ends_with(".swap") {
            print_note(&format!(
                "{unit} needs its own kernel; enable the services that depend on it without \
                 starting them, or bake with `engine: azure-vm`"
            ));
        }
    }
    Ok(())
}

/// Waits until the resumed services answer where they did. systemd counts most of them as started
/// before that.
fn wait_for_listeners(
    supervisor: &mut Supervisor<'_>,
    state: &CarriedState,
) -> Result<(), SyscallError> {
    let missing = || -> Vec<String> {
        let listening = carried::listening_sockets();
        state.listeners.difference(&listening).cloned().collect()
    };
    if supervisor.spec.network != SandboxNetwork::Host
        && !supervisor.wait_until(LISTEN_MS, |_| missing().is_empty())?
    {
        let missing = missing().join(", ");
        print_note(&format!(
            "no service is listening on {missing}, although one was listening after the previous \
             step"
        ));
    }
    Ok(())
}

fn run_hook(supervisor: &mut Supervisor<'_>, commands: &str) -> Result<(), SyscallError> {
    if !commands.is_empty() {
        supervisor.ask(&["/bin/sh", "-c", commands], SERVICES_MS)?;
    }
    Ok(())
}

/// Runs our init with the command in the system, and forwards its reports to the monitor.
fn run_session(
    supervisor: &mut Supervisor<'_>,
    monitor: BorrowedFd<'_>,
) -> Result<SandboxExit, SyscallError> {
    let (ours, theirs) = wire::socket_pair().named("socketpair")?;
    if supervisor.fork_inside()? == ForkSide::Child {
        let gates = supervisor.gates.take();
        proc::close_all_except(gates.iter().chain([&theirs]));
        let fault = init::run(supervisor.spec, gates, theirs.as_fd());
        let _ = wire::send(&theirs, &FromInside::Failed(fault), &[]);
        proc::exit(1);
    }
    drop(theirs);
    // `reboot --force` leaves the session no time to report.
    let mut exit = SandboxExit::Signal(libc::SIGKILL);
    loop {
        if !supervisor.handle_events(Some(ours.as_fd()))? {
            continue;
        }
        match wire::recv(&ours).named("receive from the session")? {
            None => return Ok(exit),
            Some((FromInside::Started, _)) => {}
            Some((FromInside::Failed(fault), _)) => return Err(fault),
            Some((FromInside::Ended(ended), _)) => exit = ended,
            Some((report, _)) => wire::send(monitor, &report, &[]).named("send to monitor")?,
        }
    }
}

/// Whether a command ended as a shutdown ends it. A shell reports a child's signal as an exit code.
fn is_interruption(exit: SandboxExit) -> bool {
    [libc::SIGHUP, libc::SIGKILL, libc::SIGTERM].contains(&(exit.code() - 128))
}

/// Shuts the system down. Returns what was running, unless the system was already going down.
fn shut_down(
    supervisor: &mut Supervisor<'_>,
    plan: &BootPlan,
) -> Result<(Option<CarriedState>, SystemEnd), SyscallError> {
    let is_restart_scheduled = || {
        let scheduled = fs::read_to_string(SCHEDULED).unwrap_or_default();
        scheduled.lines().any(|line| line == "MODE=reboot")
    };
    let restarts = is_restart_scheduled();
    let ended_processes = end_background_processes(supervisor)?;
    if is_shutdown_delayed(supervisor)? {
        supervisor.wait_until(SERVICES_MS, |supervisor| !supervisor.is_running())?;
    }
    let mut state = None;
    let status = supervisor.ask(&["systemctl", "is-system-running"], SERVICES_MS)?;
    if !restarts
        && status.is_some_and(|status| matches!(status.trim(), "running" | "degraded" | "starting"))
    {
        let show_output = supervisor.ask(&units::SHOW_ACTIVE, SERVICES_MS)?;
        state = show_output.map(|show_output| {
            CarriedState::observe(&show_output, ended_processes, plan.has_secrets)
        });
        run_hook(supervisor, &plan.save)?;
    }
    // systemd ignores this if it is already going down.
    supervisor.signal(libc::SIGRTMIN() + if restarts { REBOOT } else { POWER_OFF });
    supervisor.wait_until(SERVICES_MS, |supervisor| !supervisor.is_running())?;
    if let Some(state) = &mut state {
        // Only now, because a script's hook among the packages' units may have removed itself.
        let hooks = &mut state.shutdown_hooks;
        hooks.retain(|unit| !units::is_packaged(Path::new("/"), unit));
    }
    match supervisor.end() {
        Some(SystemEnd::Crash) => Err(supervisor.failure("it ended unexpectedly")),
        Some(end) => Ok((state, end)),
        None => Err(supervisor.failure(&format!(
            "it did not shut down within {} s; a service failed to stop",
            SERVICES_MS / 1_000
        ))),
    }
}

/// Whether logind holds back a shutdown for a service that asked for notice, as
/// `unattended-upgrades` does. systemd itself knows nothing of that shutdown yet.
fn is_shutdown_delayed(supervisor: &mut Supervisor<'_>) -> Result<bool, SyscallError> {
    if !fs::read_dir(INHIBITORS).is_ok_and(|mut entries| entries.next().is_some()) {
        return Ok(false);
    }
    let command = [
        "busctl",
        "get-property",
        "org.freedesktop.login1",
        "/org/freedesktop/login1",
        "org.freedesktop.login1.Manager",
        "PreparingForShutdown",
    ];
    let answer = supervisor.ask(&command, SERVICES_MS)?;
    Ok(answer.is_some_and(|answer| answer.trim() == "b true"))
}

/// Ends what the command left running outside any unit, and returns the names.
fn end_background_processes(supervisor: &mut Supervisor<'_>) -> Result<Vec<String>, SyscallError> {
    let left = system::background_processes();
    let name = |pid: &rustix::process::Pid| {
        let name = fs::read_to_string(format!("/proc/{}/comm", pid.as_raw_nonzero())).ok()?;
        Some(name.trim().to_owned())
    };
    let mut names: Vec<String> = left.iter().filter_map(name).collect();
    names.sort();
    names.dedup();
    for signal in [Signal::TERM, Signal::KILL] {
        for pid in system::background_processes() {
            // It may have ended meanwhile.
            let _ = rustix::process::kill_process(pid, signal);
        }
        supervisor.wait_until(TERMINATE_MS, |_| system::background_processes().is_empty())?;
    }
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shutdown_excuses_only_the_signals_that_it_sends() {
        assert!(is_interruption(SandboxExit::Signal(libc::SIGTERM)));
        assert!(is_interruption(SandboxExit::Code(143)));
        assert!(!is_interruption(SandboxExit::Code(1)));
        assert!(!is_interruption(SandboxExit::Signal(libc::SIGSEGV)));
    }
}

//! Gives an ordinary user's process a control group of its own: from the user's systemd, or from root.

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use oast_daemon::config::process_env;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::{PidfdFlags, geteuid, getpid, pidfd_open};

use super::{hand_over, is_delegated, make_folder, own_group, remove_tree, v2_mount_point};
use crate::isolate::fault::{SyscallContext, SyscallError};
use crate::isolate::proc::{self, ForkSide};

/// Executes this command line again in a delegated scope of the user's systemd. Returns if the process
/// needs none or can get none; the preflight reports the latter.
pub fn restart_in_user_scope(exe: &Path) -> Result<(), SyscallError> {
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    // The process keeps its id, and so recognizes its scope.
    let unit = format!("oast-{}.scope", std::process::id());
    // A desktop terminal's scope is writable too, but systemd manages it and the shell is in it.
    let is_scope =
        own_group(&groups, "").is_some_and(|own| own.extension().is_some_and(|end| end == "scope"));
    if geteuid().is_root() || groups.contains(&unit) || (is_delegated() && !is_scope) {
        return Ok(());
    }
    // After the exec, a failure of systemd-run would end the command.
    let trial_unit = format!("trial-{unit}");
    let trial = scope_command(&trial_unit)
        .args(["cat", "/proc/self/cgroup"])
        .stdin(Stdio::null())
        .output();
    if !trial.is_ok_and(|trial| String::from_utf8_lossy(&trial.stdout).contains(&trial_unit)) {
        return Ok(());
    }
    let error = scope_command(&unit)
        .arg(exe)
        .args(std::env::args_os().skip(1))
        .exec();
    Err(error).at("execute", "systemd-run")
}

fn scope_command(unit: &str) -> Command {
    let mut command = Command::new("systemd-run");
    command.args(["--user", "--scope", "--quiet", "--collect"]);
    command.args(["--property=Delegate=yes", "--unit", unit, "--"]);
    if process_env("XDG_RUNTIME_DIR").is_none() {
        command.env(
            "XDG_RUNTIME_DIR",
            format!("/run/user/{}", geteuid().as_raw()),
        );
    }
    command
}

/// Moves this process into a new group that belongs to a user. Only for root, with one thread.
///
/// The user cannot remove that group, so a child stays root and does that when this process has ended.
pub fn delegate_to_user(uid: u32, gid: u32) -> Result<(), SyscallError> {
    let name = format!(
        "oast-user-{:08x}",
        oast_daemon::random::number() & 0xffff_ffff
    );
    let folder = v2_mount_point()?.join(name);
    let life = pidfd_open(getpid(), PidfdFlags::empty()).named("pidfd_open")?;
    if proc::fork(0)? == ForkSide::Child {
        // Neither Ctrl-C nor a closed terminal may end it early.
        let _ = rustix::process::setsid();
        let mut ended = [PollFd::new(&life, PollFlags::IN)];
        let waited = rustix::io::retry_on_intr(|| poll(&mut ended, None));
        proc::exit(i32::from(waited.is_err() || remove_tree(&folder).is_err()));
    }
    make_folder(&folder)?;
    hand_over(&folder, uid, gid, getpid().as_raw_nonzero().get())
}

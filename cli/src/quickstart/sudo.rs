//! `sudo oast quickstart`: the farm is still for the user who typed it.
//!
//! Root only provides a control group, and the command starts again as that user, so every file is
//! theirs. If the user could not run this farm, it runs as root and hands over the token and the context.

use std::os::unix::fs::{MetadataExt, lchown};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use anyhow::Context;
use oast_client::context::{contexts_file_in, contexts_file_path};
use oast_client::output::print_note;
use oast_daemon::config::process_env;
use oast_sandbox::cgroup;
use oast_sandbox::preflight::{PreflightFinding, PreflightOutcome};

use crate::host::{check_data_owner, check_machine};
use crate::service_user::ServiceUser;

/// The ordinary user who ran sudo.
#[derive(Debug)]
pub struct SudoCaller {
    name: String,
    home: String,
    ids: ServiceUser,
}

impl SudoCaller {
    /// None unless this process is root through sudo.
    pub fn find() -> Option<SudoCaller> {
        let name = process_env("SUDO_USER")?;
        let ids = ServiceUser::named(&name).filter(|ids| ids.uid != 0)?;
        let entry = Command::new("getent")
            .args(["passwd", "--", &name])
            .output()
            .ok()?;
        let home = str::from_utf8(&entry.stdout)
            .ok()?
            .split(':')
            .nth(5)?
            .to_owned();
        Some(SudoCaller { name, home, ids })
    }

    /// Executes this command line again as the user, or returns why they cannot run the farm. Call it
    /// before any thread exists.
    pub fn restart_as_user(&self, exe: &Path, data: &Path) -> anyhow::Result<String> {
        match self.ids.run(|| Ok(first_failure(exe, data)))? {
            Ok(None) => {}
            Ok(Some(failure)) => return Ok(failure.call),
            Err(error) => return Ok(format!("{error:#}")),
        }
        if let Err(fault) = cgroup::delegate_to_user(self.ids.uid, self.ids.gid) {
            print_note(format!(
                "warning: even root cannot provide a control group: {fault}"
            ));
        }
        let name = &self.name;
        self.ids
            .switch_thread()
            .with_context(|| format!("cannot become {name}"))?;
        let error = Command::new(exe)
            .args(std::env::args_os().skip(1))
            .envs([("HOME", &self.home), ("USER", name), ("LOGNAME", name)])
            .exec();
        Err(error).with_context(|| format!("cannot start again as {name}"))
    }

    /// Makes the user the owner of a file of root's farm.
    pub fn give_file(&self, path: &Path) -> anyhow::Result<()> {
        lchown(path, Some(self.ids.uid), Some(self.ids.gid))
            .with_context(|| format!("cannot give {} to {}", path.display(), self.name))
    }

    /// Gives the user the `.oast` that root has created around `data` in one of their directories.
    pub fn give_parent(&self, data: &Path) -> anyhow::Result<()> {
        let owner = |path: &Path| Some(path.symlink_metadata().ok()?.uid());
        let parent = data
            .parent()
            .filter(|parent| parent.ends_with(".oast") && owner(parent) == Some(0));
        match parent.filter(|parent| parent.parent().and_then(owner) == Some(self.ids.uid)) {
            Some(parent) => self.give_file(parent),
            None => Ok(()),
        }
    }
}

/// The first check of the machine that fails with this thread's ids.
fn first_failure(exe: &Path, data: &Path) -> anyhow::Result<Option<PreflightFinding>> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let machine = runtime.block_on(check_machine(exe, data))?;
    let mut findings = check_data_owner(exe, data).into_iter().chain(machine);
    Ok(findings.find(|finding| finding.outcome == PreflightOutcome::Failed))
}

/// Changes this process's file of contexts and, with their permissions, that of sudo's caller.
pub fn change_contexts<T: Send>(
    caller: Option<&SudoCaller>,
    change: impl Fn(&Path) -> anyhow::Result<T> + Sync,
) -> anyhow::Result<T> {
    let own = contexts_file_path()?;
    let Some(caller) = caller else {
        return change(&own);
    };
    let theirs = contexts_file_in(Some(&caller.home))?;
    match caller.ids.run(|| Ok(change(&theirs)))? {
        // With `sudo -E` there is only one file, which must not become root's.
        Ok(result) if theirs == own => Ok(result),
        Ok(result) => change(&own).map(|_| result),
        Err(error) => {
            print_note(format!(
                "warning: the contexts of {} are unchanged: {error:#}",
                caller.name
            ));
            change(&own)
        }
    }
}

//! The user that a farm's services run as, for commands that root runs on their behalf.

use std::io;
use std::process::Command;

use rustix::process::{Gid, Uid, geteuid};
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};

/// The name of the package's user.
pub const SERVICE_USER: &str = "oast";

/// The ids of the user that runs a farm's services.
#[derive(Debug)]
pub struct ServiceUser {
    /// User id.
    pub uid: u32,
    /// Primary group id.
    pub gid: u32,
    groups: Vec<u32>,
}

impl ServiceUser {
    /// The package's user. None unless the caller is root and the user exists.
    pub fn of_root() -> Option<ServiceUser> {
        ServiceUser::named(SERVICE_USER)
    }

    /// None unless the caller is root and the user exists.
    pub fn named(name: &str) -> Option<ServiceUser> {
        if !geteuid().is_root() {
            return None;
        }
        let ids = |flag: &str| -> Option<Vec<u32>> {
            let output = Command::new("id").args([flag, "--", name]).output().ok()?;
            let text = String::from_utf8(output.stdout).ok()?;
            text.split_whitespace().map(|id| id.parse().ok()).collect()
        };
        Some(ServiceUser {
            uid: *ids("-u")?.first()?,
            gid: *ids("-g")?.first()?,
            groups: ids("-G")?,
        })
    }

    /// Gives the calling thread the user's ids, for good.
    pub fn switch_thread(&self) -> io::Result<()> {
        let (uid, gid) = (Uid::from_raw(self.uid), Gid::from_raw(self.gid));
        let groups: Vec<Gid> = self.groups.iter().copied().map(Gid::from_raw).collect();
        set_thread_groups(&groups)?;
        set_thread_res_gid(gid, gid, gid)?;
        set_thread_res_uid(uid, uid, uid)?;
        Ok(())
    }

    /// Runs `work` with the user's permissions. Only a temporary thread changes its ids.
    pub fn run<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        std::thread::scope(|scope| {
            let thread = scope.spawn(|| {
                self.switch_thread()?;
                work()
            });
            thread
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }
}

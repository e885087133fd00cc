//! Users, read from `/etc/passwd` and `/etc/group`, because a static program cannot use NSS.

use std::io;
use std::os::unix::fs::chown;

use crate::machine::{GuestMachine, make_directory, output};
use crate::sys::failed;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UserAccount {
    pub(crate) name: String,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// Includes `gid`.
    pub(crate) groups: Vec<u32>,
    pub(crate) home: String,
}

impl UserAccount {
    /// Finds a user by name or number.
    pub(crate) fn find(machine: &GuestMachine, user: &str) -> Option<Self> {
        let users = machine.read("/etc/passwd")?;
        let mut account = users.lines().find_map(|line| {
            let fields: Vec<&str> = line.split(':').collect();
            let [name, _, uid, gid, _, home, ..] = fields[..] else {
                return None;
            };
            (name == user || uid == user).then_some(Self {
                name: name.to_owned(),
                uid: uid.parse().ok()?,
                gid: gid.parse().ok()?,
                groups: vec![gid.parse().ok()?],
                home: home.to_owned(),
            })
        })?;
        for line in machine.read("/etc/group").unwrap_or_default().lines() {
            if let [_, _, gid, members] = line.split(':').collect::<Vec<&str>>()[..]
                && members.split(',').any(|member| member == account.name)
            {
                account.groups.extend(gid.parse::<u32>());
            }
        }
        Some(account)
    }

    /// Finds a user, and creates it with a home directory if the image lacks it.
    pub(crate) fn ensure(machine: &GuestMachine, user: &str) -> io::Result<Self> {
        if let Some(account) = Self::find(machine, user) {
            return Ok(account);
        }
        // The minimal Debian 13 has no `useradd`. Every supported systemd has this program.
        let home = format!("/var/lib/{user}");
        let mut sysusers = machine.program("systemd-sysusers");
        sysusers.arg("--inline").arg(format!("u {user} - - {home}"));
        output(&mut sysusers).map_err(failed(format_args!("create the user `{user}`")))?;
        let account = Self::find(machine, user)
            .ok_or_else(|| io::Error::other(format!("the image has no user `{user}`")))?;
        let home = machine.path(&home);
        if !home.exists() {
            make_directory(&home, 0o750)?;
            chown(&home, Some(account.uid), Some(account.gid))?;
        }
        Ok(account)
    }
}

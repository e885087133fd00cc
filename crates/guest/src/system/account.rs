//! Users, read from `/etc/passwd` and `/etc/group`, because a static program cannot use NSS.

use std::io;
use std::os::unix::fs::chown;

use crate::system::machine::{GuestMachine, capture_output, make_directory};
use crate::system::sys::error_context;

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
        let groups = machine.read("/etc/group").unwrap_or_default();
        Self::among(&machine.read("/etc/passwd")?, &groups, user)
    }

    /// Reads a container's `USER` as Docker does: a number needs no entry, and a group replaces all
    /// of the user's own. The error names what the files lack.
    pub(crate) fn of_container(users: &str, groups: &str, user_spec: &str) -> Result<Self, String> {
        let (user, group) = user_spec.split_once(':').unwrap_or((user_spec, ""));
        let user = if user.is_empty() { "0" } else { user };
        // A tree that was built from `scratch` has no entry even for root.
        let number = |name: &str| name.parse().ok().or_else(|| (name == "root").then_some(0));
        let unlisted = || {
            Some(Self {
                name: user.to_owned(),
                uid: number(user)?,
                gid: 0,
                groups: vec![0],
                home: "/".to_owned(),
            })
        };
        let user_account = Self::among(users, groups, user).or_else(unlisted);
        let mut account =
            user_account.ok_or_else(|| format!("user `{user}` in its /etc/passwd"))?;
        if !group.is_empty() {
            let listed_gid = groups.lines().find_map(|line| {
                let mut fields = line.split(':');
                (fields.next()? == group).then(|| fields.nth(1)?.parse().ok())?
            });
            let gid = listed_gid.or_else(|| number(group));
            account.gid = gid.ok_or_else(|| format!("group `{group}` in its /etc/group"))?;
            account.groups = vec![account.gid];
        }
        Ok(account)
    }

    /// Finds a user by name or number in the texts of `/etc/passwd` and `/etc/group`.
    fn among(users: &str, groups: &str, user: &str) -> Option<Self> {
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
        for line in groups.lines() {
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
        capture_output(&mut sysusers)
            .map_err(error_context(format_args!("create the user `{user}`")))?;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_containers_user_is_found_in_its_own_files_or_is_a_number() {
        let users = "root:x:0:0::/root:/bin/sh\nnode:x:1000:1001::/home/node:/bin/sh\n";
        let groups = "node:x:1001:\nmedia:x:44:other,node\n";
        let find = |users: &str, written: &str| {
            let user = UserAccount::of_container(users, groups, written)?;
            Ok(format!(
                "{}:{} {:?} {}",
                user.uid, user.gid, user.groups, user.home
            ))
        };
        for (users, written, expected) in [
            (users, "", Ok("0:0 [0] /root")),
            (users, "node", Ok("1000:1001 [1001, 44] /home/node")),
            (users, "1000", Ok("1000:1001 [1001, 44] /home/node")),
            (users, "node:media", Ok("1000:44 [44] /home/node")),
            (users, "65532", Ok("65532:0 [0] /")),
            (users, "7:8", Ok("7:8 [8] /")),
            ("", "root", Ok("0:0 [0] /")),
            (users, "app", Err("user `app` in its /etc/passwd")),
            (users, "node:app", Err("group `app` in its /etc/group")),
        ] {
            let expected = expected.map(str::to_owned).map_err(str::to_owned);
            assert_eq!(find(users, written), expected);
        }
    }
}

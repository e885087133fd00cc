//! Looks up users and groups in the image.

use oast_disk::layer::UnpackedLayer;

use super::copy::CopyError;
use super::view::LayerView;

/// The home directory of users that have none.
pub(super) const NO_HOME: &str = "/";
/// The ID that stands for those which a worker lacks.
pub const NOBODY: u32 = 65_534;

/// The part of a message that names a worker's highest ID and the way out.
pub fn id_limit(highest: u32) -> String {
    let way = match highest < oast_sandbox::isolate::ID_MAX {
        true => {
            "use a lower ID, run the worker as root, or give its user more IDs in /etc/subuid and /etc/subgid"
        }
        false => "use a lower ID",
    };
    format!("this worker only has IDs up to {highest}; {way}")
}

/// The account that a command runs as.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StepAccount {
    /// The user id inside the image.
    pub uid: u32,
    /// The group id inside the image.
    pub gid: u32,
    /// Its home folder.
    pub home: String,
}

/// Finds `user` or `user:group`, names or numbers, in the layers.
///
/// # Errors
/// The image has no such user or group.
pub fn find_account(below: &[UnpackedLayer], owner: &str) -> Result<StepAccount, CopyError> {
    let view = LayerView(below);
    let (user, group) = match owner.split_once(':') {
        Some((user, group)) => (user, Some(group)),
        None => (owner, None),
    };
    let users = view.read("etc/passwd")?;
    let number = user.parse().ok();
    let user_entry = users.lines().find_map(|line| {
        let fields: Vec<&str> = line.split(':').collect();
        let uid = fields.get(2)?.parse().ok()?;
        let same = match number {
            Some(number) => uid == number,
            None => fields[0] == user,
        };
        same.then(|| StepAccount {
            uid,
            gid: fields.get(3).and_then(|gid| gid.parse().ok()).unwrap_or(0),
            home: fields.get(5).copied().unwrap_or(NO_HOME).to_owned(),
        })
    });
    let mut account = match (user_entry, number) {
        (Some(account), _) => account,
        (None, Some(uid)) => StepAccount {
            uid,
            gid: 0,
            home: NO_HOME.to_owned(),
        },
        (None, None) => return Err(unknown_account_error("user", user)),
    };
    if let Some(group) = group {
        account.gid = match group.parse() {
            Ok(gid) => gid,
            Err(_) => {
                let groups = view.read("etc/group")?;
                let group_id = groups.lines().find_map(|line| {
                    let mut fields = line.split(':');
                    (fields.next() == Some(group)).then_some(())?;
                    fields.nth(1)?.parse().ok()
                });
                group_id.ok_or_else(|| unknown_account_error("group", group))?
            }
        };
    }
    Ok(account)
}

/// The groups that list the user with this id as a member.
///
/// # Errors
/// The account files cannot be read.
pub fn supplementary_groups(below: &[UnpackedLayer], uid: u32) -> Result<Vec<u32>, CopyError> {
    let view = LayerView(below);
    let (users, groups) = (view.read("etc/passwd")?, view.read("etc/group")?);
    let name = users.lines().find_map(|line| {
        let mut fields = line.split(':');
        let name = fields.next()?;
        (fields.nth(1)?.parse::<u32>() == Ok(uid)).then_some(name)
    });
    let joined = groups.lines().filter_map(|line| {
        let mut fields = line.split(':').skip(2);
        let gid: u32 = fields.next()?.parse().ok()?;
        let mut members = fields.next()?.split(',');
        members.any(|member| Some(member) == name).then_some(gid)
    });
    Ok(joined.collect())
}

fn unknown_account_error(kind: &'static str, name: &str) -> CopyError {
    CopyError::Account {
        kind,
        name: name.to_owned(),
    }
}

//! Which farm, which member and which incarnation a data directory belongs to.
//!
//! A member that lost its disk has also lost its vote and its acknowledged entries. If it rejoined
//! under its old id, the group could elect a leader that lacks an acknowledged entry. Each
//! directory therefore gets a random *stamp* on creation. Members exchange their stamps and reject
//! a known id with a different stamp (see `consensus::roster`).

use std::path::Path;

use super::disk::{self, FileIoError};

/// Name of the file inside the data directory.
const FILE: &str = "identity";
/// First line of the file.
const FORMAT: &str = "oast-member 1";

/// Identity of a data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberIdentity {
    /// The member's cluster: the farm's name, plus the `ClusterId` suffix after a restore or
    /// forced recovery.
    pub cluster: String,
    /// Raft id, never 0.
    pub member: u64,
    /// Generated once per directory.
    pub stamp: u64,
}

/// The farm that a cluster belongs to.
#[must_use]
pub fn farm_of(cluster: &str) -> &str {
    cluster.split('.').next().unwrap_or(cluster)
}

/// Failed to establish the identity of a data directory.
#[derive(Debug, thiserror::Error)]
pub enum MemberIdentityError {
    /// The file cannot be read or written.
    #[error("cannot use the member's identity file")]
    Disk(#[source] FileIoError),
    /// The file is not ours or was edited.
    #[error(
        "cannot read {place}: {problem}; restore the file, or remove this member and add it again \
         under a new ID"
    )]
    Damaged {
        /// Path.
        place: String,
        /// What is invalid.
        problem: String,
    },
    /// The directory belongs to another member or farm.
    #[error(
        "cannot use {place} for member {wanted_member} of farm {wanted_cluster}: it belongs to \
         member {found_member} of farm {found_cluster}; give each member its own data directory"
    )]
    Foreign {
        /// Path.
        place: String,
        /// Configured member.
        wanted_member: u64,
        /// Configured farm.
        wanted_cluster: String,
        /// Member in the file.
        found_member: u64,
        /// Farm in the file.
        found_cluster: String,
    },
}

impl MemberIdentity {
    /// Reads the identity in `directory`.
    ///
    /// # Errors
    /// [`MemberIdentityError::Damaged`] or [`MemberIdentityError::Disk`].
    pub fn read(directory: &Path) -> Result<Option<Self>, MemberIdentityError> {
        let path = directory.join(FILE);
        let Some(text) = disk::read_text(&path).map_err(MemberIdentityError::Disk)? else {
            return Ok(None);
        };
        let damaged = |problem: &str| MemberIdentityError::Damaged {
            place: path.display().to_string(),
            problem: problem.to_owned(),
        };
        let mut lines = text.lines();
        if lines.next() != Some(FORMAT) {
            return Err(damaged("it does not start with the expected line"));
        }
        let mut field = |name: &str| {
            lines
                .next()
                .and_then(|line| line.strip_prefix(name))
                .map(|value| value.trim().to_owned())
                .ok_or_else(|| damaged(&format!("the line `{name}` is missing")))
        };
        let cluster = field("cluster")?;
        let member = field("member")?;
        let stamp = field("stamp")?;
        Ok(Some(MemberIdentity {
            cluster,
            member: member
                .parse()
                .map_err(|_| damaged("the member ID is not a number"))?,
            stamp: u64::from_str_radix(&stamp, 16)
                .map_err(|_| damaged("the stamp is not hexadecimal"))?,
        }))
    }

    /// Writes the identity durably into `directory`.
    ///
    /// # Errors
    /// [`MemberIdentityError::Disk`].
    pub fn write(&self, directory: &Path) -> Result<(), MemberIdentityError> {
        let text = format!(
            "{FORMAT}\ncluster {}\nmember {}\nstamp {:016x}\n",
            self.cluster, self.member, self.stamp
        );
        disk::replace_file(&directory.join(FILE), text.as_bytes())
            .map_err(MemberIdentityError::Disk)
    }

    /// Refuses a directory of another member or farm. A bare farm name stands for whichever
    /// cluster of that farm the directory belongs to.
    ///
    /// # Errors
    /// [`MemberIdentityError::Foreign`].
    pub fn check_owner(
        &self,
        directory: &Path,
        cluster: &str,
        member: u64,
    ) -> Result<(), MemberIdentityError> {
        let ours = self.cluster == cluster || farm_of(&self.cluster) == cluster;
        if ours && self.member == member {
            return Ok(());
        }
        Err(MemberIdentityError::Foreign {
            place: directory.display().to_string(),
            wanted_member: member,
            wanted_cluster: cluster.to_owned(),
            found_member: self.member,
            found_cluster: self.cluster.clone(),
        })
    }
}

#[cfg(test)]
mod tests {
    use oast_types::cluster::ClusterId;

    use super::*;

    #[test]
    fn a_directory_of_a_restored_cluster_belongs_to_its_farm() {
        let id: ClusterId = "demo.28123456.0f3a11c2".parse().unwrap();
        assert_eq!((id.epoch, id.nonce), (28_123_456, 0x0f3a_11c2));
        assert_eq!(id.to_string(), "demo.28123456.0f3a11c2");
        let identity = MemberIdentity {
            cluster: id.to_string(),
            member: 1,
            stamp: 7,
        };
        let place = Path::new("/d");
        for good in ["demo", "demo.28123456.0f3a11c2"] {
            identity.check_owner(place, good, 1).unwrap();
        }
        for bad in ["dem", "other", "demo.28123456.0f3a11c3"] {
            assert!(identity.check_owner(place, bad, 1).is_err(), "{bad}");
        }
        assert!(identity.check_owner(place, "demo", 2).is_err());
        for bad in [
            "demo",
            "demo.1",
            "demo.x.1",
            "demo.1.2",
            ".1.0f3a11c2",
            "demo.1.0f3a11c2.x",
        ] {
            assert!(bad.parse::<ClusterId>().is_err(), "{bad}");
        }
    }
}

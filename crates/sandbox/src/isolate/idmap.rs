//! How the ids inside a sandbox map to ids outside.
//!
//! A process of the farm is either real root or root of the *farm namespace* (see
//! [`super::enter_farm_namespace`]). Under farm root, ids pass through unchanged, as far as that namespace has
//! them. Under real root they are shifted, so that nothing in a sandbox runs as an account of the
//! machine:
//!
//! ```text
//! 0 ..= 65,535          host_base + id
//! 65,536 ..= ID_MAX     2^31 + id, a range that distributions leave unused
//! ```
//!
//! Files in root trees on disk are owned by the [`host_id`] of their owner inside. This module
//! chooses and writes maps, but creates no namespaces.

use std::fs;
use std::io;
use std::path::Path;
use std::sync::OnceLock;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::fault::{SyscallContext, SyscallError};

/// The ids that every sandbox has: what distribution packages expect to exist, `nobody` included.
pub const ID_COUNT: u32 = 65_536;
/// The highest id that a sandbox can have. Shifted, it is the highest that Linux has.
pub const ID_MAX: u32 = LARGE_SHIFT - 2;
/// What real root adds to ids from [`ID_COUNT`] on.
const LARGE_SHIFT: u32 = 1 << 31;
const NOBODY: u32 = 65_534;

/// Where sandboxes' ids start when we are real root and `/etc/subuid` gives root no range of its
/// own.
///
/// A multiple of 65,536 above systemd's container ranges (which end at 0x6FFF_FFFF), above what
/// `useradd` hands out from `/etc/subuid` (600,100,000), and below 2^31, where some tools take ids
/// for negative numbers.
pub const ROOT_HOST_BASE: u32 = 0x7061_0000;

const SUBUID: &str = "/etc/subuid";
const SUBGID: &str = "/etc/subgid";

/// The map of every sandbox that this process creates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdMap {
    host_base: u32,
}

#[derive(Debug, Error)]
pub enum IdMapError {
    #[error("cannot read {path}")]
    Read {
        path: &'static str,
        source: io::Error,
    },
    #[error(
        "not running as root: start through the farm namespace (`isolate::enter`) or with \
        sudo"
    )]
    NotRoot,
    #[error(
        "this user namespace has too few IDs ({have} of {ID_COUNT} in {path}); give the container or user 65,536 IDs"
    )]
    TooFewIds { path: &'static str, have: u64 },
}

/// One line of `uid_map`: `count` ids from `inside` are ids from `outside` in the parent namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IdExtent {
    pub inside: u32,
    pub outside: u32,
    pub count: u32,
}

impl IdMap {
    /// Ids pass through unchanged, because this process is already in the farm namespace.
    pub const IDENTITY: Self = Self { host_base: 0 };

    pub const fn starting_at(host_base: u32) -> Self {
        Self { host_base }
    }

    /// Detects the map that this process can give its sandboxes.
    pub fn detect() -> Result<Self, IdMapError> {
        if !rustix::process::geteuid().is_root() {
            return Err(IdMapError::NotRoot);
        }
        let uids = own_map("/proc/self/uid_map")?;
        let gids = own_map("/proc/self/gid_map")?;
        if is_initial_namespace_map(&uids) && is_initial_namespace_map(&gids) {
            return Ok(Self {
                host_base: root_range().unwrap_or(ROOT_HOST_BASE),
            });
        }
        for (path, map) in [("/proc/self/uid_map", &uids), ("/proc/self/gid_map", &gids)] {
            let have = extents_of(0, ID_COUNT, map)
                .iter()
                .map(|extent| u64::from(extent.count))
                .sum();
            if have < u64::from(ID_COUNT) {
                return Err(IdMapError::TooFewIds { path, have });
            }
        }
        Ok(Self::IDENTITY)
    }

    pub const fn host_base(self) -> u32 {
        self.host_base
    }

    /// The host id for the sandbox id `inside`; see [`host_id`].
    pub fn host_id(self, inside: u32) -> u32 {
        host_id(self.host_base, inside)
    }

    /// The highest id that its sandboxes have.
    pub fn highest_id(self) -> u32 {
        highest_id(self.host_base)
    }

    /// Writes the map of a child's fresh user namespace. The caller is the child's parent and root
    /// here.
    pub fn write(self, pid: i32) -> Result<(), SyscallError> {
        for (kind, own) in [
            ("uid_map", "/proc/self/uid_map"),
            ("gid_map", "/proc/self/gid_map"),
        ] {
            let own = fs::read_to_string(own).at("read", own)?;
            let lines = format_extents(&child_map(
                self.host_base,
                self.highest_id(),
                &parse_extents(&own),
            ));
            let path = format!("/proc/{pid}/{kind}");
            fs::write(&path, lines).at("write id map", &path)?;
        }
        Ok(())
    }
}

/// The highest id of an image that this process can give to files and sandboxes.
pub fn highest_id(host_base: u32) -> u32 {
    static OWN: OnceLock<u64> = OnceLock::new();
    let own = *OWN.get_or_init(|| {
        let count = |path: &'static str| own_map(path).map_or(0, |map| contiguous_ids(&map));
        count("/proc/self/uid_map").min(count("/proc/self/gid_map"))
    });
    highest_within(host_base, own)
}

/// The highest id of an image, for a process that has the ids below `own`.
fn highest_within(host_base: u32, own: u64) -> u32 {
    match host_base {
        0 => own.clamp(ID_COUNT.into(), u64::from(ID_MAX) + 1) as u32 - 1,
        _ if own >= u64::from(u32::MAX) && host_base <= LARGE_SHIFT => ID_MAX,
        _ => ID_COUNT - 1,
    }
}

/// The number of ids that a map has from 0 on, without a gap.
fn contiguous_ids(map: &[IdExtent]) -> u64 {
    let mut count = 0;
    while let Some(next) = map
        .iter()
        .find(|extent| u64::from(extent.inside) == count && extent.count > 0)
    {
        count += u64::from(next.count);
    }
    count
}

/// The id on this host that stands for an image's `id`. One above [`highest_id`] becomes `nobody`.
pub fn host_id(host_base: u32, id: u32) -> u32 {
    if id < ID_COUNT {
        host_base.saturating_add(id)
    } else if id > highest_id(host_base) {
        host_base.saturating_add(NOBODY)
    } else if host_base == 0 {
        id
    } else {
        LARGE_SHIFT + id
    }
}

/// The inverse of [`host_id`]; `None` for an id that belongs to no image.
pub fn image_id(host_base: u32, host: u32) -> Option<u32> {
    match host.checked_sub(host_base) {
        Some(id) if id < ID_COUNT || host_base == 0 => Some(id),
        _ => host.checked_sub(LARGE_SHIFT).filter(|id| *id >= ID_COUNT),
    }
}

fn own_map(path: &'static str) -> Result<Vec<IdExtent>, IdMapError> {
    fs::read_to_string(path)
        .map(|text| parse_extents(&text))
        .map_err(|source| IdMapError::Read { path, source })
}

/// Whether this is the map of the initial user namespace.
fn is_initial_namespace_map(map: &[IdExtent]) -> bool {
    matches!(
        map,
        [IdExtent {
            inside: 0,
            outside: 0,
            count: u32::MAX
        }]
    )
}

/// The map that gives a child the ids up to `highest`.
fn child_map(host_base: u32, highest: u32, own: &[IdExtent]) -> Vec<IdExtent> {
    if host_base == 0 {
        return extents_of(0, highest + 1, own);
    }
    let mut extents = extents_of(host_base, ID_COUNT, own);
    if highest >= ID_COUNT {
        extents.push(IdExtent {
            inside: ID_COUNT,
            outside: LARGE_SHIFT + ID_COUNT,
            count: highest + 1 - ID_COUNT,
        });
    }
    extents
}

/// The extents that give a child `0..count -> host_base..`. The kernel requires each child extent
/// to be within one extent of its parent, so a parent with two (the caller, then the subordinate
/// ids) yields two here.
fn extents_of(host_base: u32, count: u32, own: &[IdExtent]) -> Vec<IdExtent> {
    let end = u64::from(host_base) + u64::from(count);
    let mut extents: Vec<IdExtent> = own
        .iter()
        .filter_map(|extent| {
            let from = u64::from(extent.inside).max(u64::from(host_base));
            let to = (u64::from(extent.inside) + u64::from(extent.count)).min(end);
            (from < to).then(|| IdExtent {
                inside: (from - u64::from(host_base)) as u32,
                outside: from as u32,
                count: (to - from) as u32,
            })
        })
        .collect();
    extents.sort_by_key(|extent| extent.inside);
    extents
}

fn format_extents(extents: &[IdExtent]) -> String {
    extents
        .iter()
        .map(|extent| format!("{} {} {}\n", extent.inside, extent.outside, extent.count))
        .collect()
}

fn parse_extents(text: &str) -> Vec<IdExtent> {
    text.lines()
        .filter_map(|line| {
            let mut words = line.split_whitespace().map(str::parse);
            match (words.next(), words.next(), words.next()) {
                (Some(Ok(inside)), Some(Ok(outside)), Some(Ok(count))) => Some(IdExtent {
                    inside,
                    outside,
                    count,
                }),
                _ => None,
            }
        })
        .collect()
}

/// A range that `/etc/subuid` and `/etc/subgid` both give to root.
fn root_range() -> Option<u32> {
    let uids = subordinate_ranges(Path::new(SUBUID), "root", 0);
    let gids = subordinate_ranges(Path::new(SUBGID), "root", 0);
    uids.into_iter()
        .find(|(start, count)| {
            *start >= ID_COUNT && *count >= ID_COUNT && gids.contains(&(*start, *count))
        })
        .map(|(start, _)| start)
}

/// The ranges `(start, count)` that a file like `/etc/subuid` gives to a user, by name or by
/// number.
pub fn subordinate_ranges(file: &Path, name: &str, id: u32) -> Vec<(u32, u32)> {
    let text = fs::read_to_string(file).unwrap_or_default();
    text.lines()
        .filter_map(|line| {
            let mut fields = line.trim().split(':');
            let owner = fields.next()?;
            let start = fields.next()?.parse().ok()?;
            let count = fields.next()?.parse().ok()?;
            (owner == name || owner == id.to_string()).then_some((start, count))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map_of(host_base: u32, own: &str) -> String {
        let own = parse_extents(own);
        let highest = highest_within(host_base, contiguous_ids(&own));
        format_extents(&child_map(host_base, highest, &own))
    }

    #[test]
    fn real_root_maps_two_ranges_that_no_account_of_the_machine_has() {
        let own = "         0          0 4294967295\n";
        assert!(is_initial_namespace_map(&parse_extents(own)));
        assert_eq!(
            map_of(ROOT_HOST_BASE, own),
            format!("0 {ROOT_HOST_BASE} 65536\n65536 2147549184 2147418111\n")
        );
        assert_eq!(ROOT_HOST_BASE % ID_COUNT, 0);
        assert_eq!(map_of(3_000_000_000, own), "0 3000000000 65536\n");
    }

    #[test]
    fn farm_root_maps_the_caller_and_all_its_subordinate_ids() {
        assert_eq!(
            map_of(0, "0 1000 1\n1 100000 65535\n"),
            "0 0 1\n1 1 65535\n"
        );
        assert_eq!(
            map_of(0, "0 1000 1\n1 100000 900000\n2000000 5 1\n"),
            "0 0 1\n1 1 900000\n"
        );
    }

    #[test]
    fn only_mapped_ids_belong_to_an_image() {
        assert_eq!(host_id(100_000, 33), 100_033);
        assert_eq!(host_id(100_000, ID_MAX + 1), 100_000 + NOBODY);
        assert_eq!(image_id(100_000, 100_033), Some(33));
        assert_eq!(image_id(100_000, LARGE_SHIFT + 70_000), Some(70_000));
        assert_eq!(image_id(0, 70_000), Some(70_000));
        for foreign in [99_999, 165_536, LARGE_SHIFT + 5] {
            assert_eq!(image_id(100_000, foreign), None);
        }
    }
}

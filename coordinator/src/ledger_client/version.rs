//! Rejects commands that need a higher cluster version than the farm has.

use std::collections::BTreeMap;

use oast_ledger::state::{Ledger, VERSION};

/// Why something may not be proposed yet.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "this requires cluster version {needed}, but the farm is at {present}: upgrade every member, \
     then see `oast operator version show`"
)]
pub struct TooNew {
    /// The version that introduced the feature.
    pub needed: u32,
    /// The current cluster version.
    pub present: u32,
}

/// Checks that all members that may have to apply a command support the version that it needs.
/// Until the first cluster version is set, no member is known to be older than the versions in
/// `member_versions`, so a new farm accepts everything from the start.
///
/// Workers' reports and streamed submissions are not checked, because their kinds belong to version
/// 1.
///
/// # Errors
/// [`TooNew`].
pub fn check_members_support(
    ledger: &Ledger,
    member_versions: impl Fn() -> BTreeMap<u64, u32>,
    needed: u32,
) -> Result<(), TooNew> {
    if needed <= 1 {
        return Ok(());
    }
    let present = match ledger.farm().version {
        0 => member_versions().values().copied().min().unwrap_or(VERSION),
        decided => decided,
    };
    if needed <= present {
        return Ok(());
    }
    Err(TooNew { needed, present })
}

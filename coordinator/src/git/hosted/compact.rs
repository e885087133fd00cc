//! Merges a repository's small packs, so that their number stays bounded.
//!
//! The result has every object of its parts, also unreachable ones. A push that was checked against
//! the old packs, and a run whose branch was deleted, therefore lose nothing.

use std::cmp::Reverse;

use oast_ledger::state::{FIRST_HEAD, HostedAction, HostedBlob};
use oast_model::names::TeamName;

use super::workspace::RefTable;
use super::{HostedError, HostedRepositories};

/// A repository with more packs is compacted.
pub(super) const PACKS_WANTED: usize = 16;
/// Large packs that a compaction may leave alone.
const KEPT_MAX: usize = PACKS_WANTED / 2;

/// The packs to merge. One that is twice as large as all smaller ones together is left alone, so an
/// object is rewritten only a logarithmic number of times.
fn choose_packs_to_merge(packs: &[HostedBlob]) -> Vec<HostedBlob> {
    if packs.len() <= PACKS_WANTED {
        return Vec::new();
    }
    let mut packs = packs.to_vec();
    packs.sort_by_key(|pack| Reverse(pack.bytes));
    let is_large = |index: &usize| packs[*index].bytes / 2 >= total_bytes(&packs[index + 1..]);
    let kept_count = (0..KEPT_MAX).take_while(is_large).count();
    packs.split_off(kept_count)
}

fn total_bytes(packs: &[HostedBlob]) -> u64 {
    packs.iter().map(|pack| pack.bytes).sum()
}

impl HostedRepositories {
    /// Merges packs if the repository has too many. Returns how many it has merged.
    pub(super) async fn compact(
        &self,
        repository: &str,
        team: &TeamName,
    ) -> Result<usize, HostedError> {
        self.0.farm.store().require_room()?;
        let (write, view) = self.begin(repository, team, false).await?;
        let record = view.hosted_records().get(repository);
        let parts = record.map_or_else(Vec::new, |record| choose_packs_to_merge(&record.packs));
        let workspace = self.workspace(FIRST_HEAD, RefTable::new(), &parts).await?;
        self.require_room(total_bytes(&parts))?;
        let name = |part: &HostedBlob| {
            let path = workspace.pack_path(*part);
            format!("{}\n", path.file_name().unwrap_or_default())
        };
        let names: String = parts.iter().map(name).collect();
        let merging = workspace.make_pack(workspace.git(), &["--stdin-packs"], &names);
        let file = match merging.await {
            Ok(Some(file)) => file,
            Ok(None) => return Ok(0),
            Err(error) => {
                self.distrust(&workspace).await;
                return Err(error);
            }
        };
        let pack = self.put(&file).await?;
        let compact = |write: u64| HostedAction::Compact {
            write,
            replaced: parts.iter().map(|part| part.blob).collect(),
            pack,
        };
        write.commit(compact).await?;
        self.keep_pack(pack.blob, file).await;
        Ok(parts.len())
    }
}

#[cfg(test)]
mod tests {
    use oast_model::digest::Digest;

    use super::*;

    fn pack(number: u64, bytes: u64) -> HostedBlob {
        let blob = Digest::of(&number.to_be_bytes());
        HostedBlob { blob, bytes }
    }

    #[test]
    fn many_small_pushes_keep_few_packs_and_rewrite_little() {
        let first = pack(0, 1 << 30);
        let (mut packs, mut rewritten) = (vec![first], 0);
        for number in 1..=10_000 {
            packs.push(pack(number, 1_000));
            let parts = choose_packs_to_merge(&packs);
            if !parts.is_empty() {
                rewritten += total_bytes(&parts);
                packs.retain(|it| !parts.contains(it));
                packs.push(pack(number << 32, total_bytes(&parts)));
            }
            assert!(packs.len() <= PACKS_WANTED && packs.contains(&first));
        }
        assert!(rewritten < 20 * 10_000 * 1_000, "{rewritten}");
    }

    #[test]
    fn packs_of_any_sizes_are_merged() {
        let packs: Vec<HostedBlob> = (0..17).map(|power| pack(power, 1 << (2 * power))).collect();
        assert_eq!(choose_packs_to_merge(&packs).len(), 17 - KEPT_MAX);
    }
}

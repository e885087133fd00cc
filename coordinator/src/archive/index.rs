//! The history index: maps query keys to record numbers.
//!
//! ```text
//! m                          the last indexed history position, and the hash of that record
//! R<id>, O<id>, A<id>        a run's or rollout's summary, an audit record
//! <tag><hash of value><id>   empty; the key records that this id has this value
//! ```
//!
//! Ids are big-endian, so keys sort by id and a list is a reverse scan from any position. The
//! 8-byte hashes can collide, so every match is checked against the summary. The index is derived
//! data: if it is corrupt, or a power loss may have corrupted it, it is deleted and rebuilt.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use oast_daemon::panic::{PanicScope, contain_panic};
use oast_ledger::state::{Ledger, Rollout, RolloutPhase, Run, RunPhase};
use oast_ledger::status::RolloutOutcome;
use oast_model::audit::AuditRecord;
use oast_model::codec;
use oast_model::digest::Digest;
use oast_model::fleet::VersionRef;
use oast_model::ids::{RunId, Seq};
use oast_model::names::{FleetName, TeamName};
use oast_model::task::{EndStatus, RunOrigin};
use oast_model::time::Timestamp;
use oast_replication::consensus::format_error_chain;
use oast_replication::store::batch::TreeBatch;
use oast_replication::store::disk;
use oast_replication::store::state::shutdown_marker::{ShutdownMarker, StateTrust};
use oast_replication::store::state::{is_tombstone, tombstone_of};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{ArchiveError, IndexedState};

/// sled's page cache for the index.
const CACHE_BYTES: u64 = 16 << 20;
/// How often changes are flushed to the kernel. Changes lost in a crash are indexed again.
const FLUSH_MS: u64 = 1000;
/// Version of the key and summary layout. An index with another version is rebuilt.
const LAYOUT: u32 = 3;
const KEY_SEEN: &[u8] = b"m";
/// Number of leading digits by which a commit is indexed.
pub const COMMIT_DIGITS: usize = 7;

/// The index key to scan: the most selective field of a filter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IndexSelector {
    /// All entries.
    All,
    /// By team.
    Team(String),
    /// By pipeline name, without the team.
    Pipeline(String),
    /// By repository.
    Repository(String),
    /// By branch, in any repository.
    Branch(String),
    /// A commit, by its first digits.
    Commit(String),
    /// By phase.
    Phase(String),
    /// By fleet.
    Fleet(String),
    /// By a team and a value that other teams have too. See [`IndexSelector::within`].
    InTeam(String),
}

impl IndexSelector {
    /// The selector of one team's part of these entries, if many teams share them.
    pub(super) fn within(&self, team: &TeamName) -> Option<IndexSelector> {
        match self {
            IndexSelector::All => Some(IndexSelector::Team(team.to_string())),
            IndexSelector::Pipeline(_) | IndexSelector::Branch(_) | IndexSelector::Phase(_) => {
                let (tag, value) = self.tag();
                Some(IndexSelector::InTeam(format!("{team} {tag} {value}")))
            }
            _ => None,
        }
    }

    /// This selector and, for a team, those of the names under which its older records are filed.
    pub(super) fn with_former_names(&self, ledger: &Ledger) -> Vec<IndexSelector> {
        if let IndexSelector::Team(team) = self
            && let Ok(team) = team.parse::<TeamName>()
        {
            let names = ledger.names_of(&team).into_iter();
            let selectors = names.map(|name| IndexSelector::Team(name.to_string()));
            return selectors.collect();
        }
        vec![self.clone()]
    }

    fn tag(&self) -> (u8, &str) {
        match self {
            IndexSelector::All => (b'a', ""),
            IndexSelector::Team(value) => (b't', value),
            IndexSelector::Pipeline(value) => (b'p', value),
            IndexSelector::Repository(value) => (b'y', value),
            IndexSelector::Branch(value) => (b'b', value),
            IndexSelector::Commit(value) => (b'c', value.get(..COMMIT_DIGITS).unwrap_or(value)),
            IndexSelector::Phase(value) => (b'x', value),
            IndexSelector::Fleet(value) => (b'f', value),
            IndexSelector::InTeam(value) => (b'w', value),
        }
    }

    fn prefix<S: ArchiveSummary>(&self) -> Vec<u8> {
        let (tag, value) = self.tag();
        if tag == b'a' {
            return vec![S::TAG];
        }
        // A team's runs and rollouts are separate lists.
        let digest = Digest::of(value.as_bytes());
        let mut prefix = vec![tag, S::TAG];
        prefix.extend_from_slice(&digest.as_bytes()[..8]);
        prefix
    }
}

/// The fields of a finished record that lists need.
pub trait ArchiveSummary: Serialize + DeserializeOwned {
    /// The key prefix for this kind of summary.
    const TAG: u8;
    /// The start time. It is never earlier than that of a lower id, because ids and times come from
    /// one log.
    fn began(&self) -> Timestamp;
    /// The number of its history record.
    fn number(&self) -> u64;
    /// The selectors under which it is indexed.
    fn values(&self) -> Vec<IndexSelector>;
    /// Its team, by the name that it had then.
    fn team_mut(&mut self) -> Option<&mut TeamName>;
}

/// The indexed summary of a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunSummary {
    /// The number of its history record.
    pub number: u64,
    /// The owning team.
    pub team: TeamName,
    /// Empty when the source was never read.
    pub pipeline: String,
    /// Empty for an upload.
    pub repository: String,
    /// Empty for an upload.
    pub branch: String,
    /// Full id, if there is one.
    pub commit: String,
    /// How it ended.
    pub ending: EndStatus,
    /// When it started.
    pub began: Timestamp,
}

impl RunSummary {
    /// Summarizes a run. One that is still open counts as errored.
    pub(crate) fn of(number: u64, run: &Run) -> RunSummary {
        let branch = match &run.origin {
            RunOrigin::Git { branch, .. } => branch.clone(),
            RunOrigin::Upload { .. } => String::new(),
        };
        RunSummary {
            number,
            team: run.team.clone(),
            pipeline: string_or_empty(run.pipeline.as_ref().map(|pipeline| &pipeline.name)),
            repository: string_or_empty(run.repository.as_ref()),
            branch,
            commit: run.origin.commit().unwrap_or_default().to_owned(),
            ending: match run.phase() {
                RunPhase::Ended(ending) => ending,
                _ => EndStatus::Errored,
            },
            began: run.started_at,
        }
    }

    /// The phase that it ended in.
    pub fn phase(&self) -> RunPhase {
        RunPhase::Ended(self.ending)
    }
}

fn string_or_empty(value: Option<&impl ToString>) -> String {
    value.map(ToString::to_string).unwrap_or_default()
}

impl ArchiveSummary for RunSummary {
    const TAG: u8 = b'R';

    fn team_mut(&mut self) -> Option<&mut TeamName> {
        Some(&mut self.team)
    }

    fn began(&self) -> Timestamp {
        self.began
    }

    fn number(&self) -> u64 {
        self.number
    }

    fn values(&self) -> Vec<IndexSelector> {
        let mut values = vec![IndexSelector::Team(self.team.to_string())];
        // The most common outcome is not selective enough to index.
        if self.ending != EndStatus::Succeeded {
            values.push(IndexSelector::Phase(format!("{:?}", self.ending)));
        }
        let selectors = [
            (
                &self.pipeline,
                IndexSelector::Pipeline as fn(String) -> IndexSelector,
            ),
            (&self.repository, IndexSelector::Repository),
            (&self.branch, IndexSelector::Branch),
            (&self.commit, IndexSelector::Commit),
        ];
        for (value, by) in selectors {
            if !value.is_empty() {
                values.push(by(value.clone()));
            }
        }
        with_team_parts(values, &self.team)
    }
}

/// Adds the selectors by which a team's lists skip the entries of other teams.
fn with_team_parts(mut values: Vec<IndexSelector>, team: &TeamName) -> Vec<IndexSelector> {
    let parts: Vec<IndexSelector> = values.iter().filter_map(|by| by.within(team)).collect();
    values.extend(parts);
    values
}

/// The indexed summary of a rollout.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolloutSummary {
    /// The number of its history record.
    pub number: u64,
    /// The owning team.
    pub team: TeamName,
    /// Its fleet.
    pub fleet: FleetName,
    /// The run that published the version.
    pub run: Option<RunId>,
    /// How it ended.
    pub phase: RolloutPhase,
    /// When it started.
    pub began: Timestamp,
    /// When it ended.
    pub ended: Timestamp,
    /// What it means for delivery metrics.
    pub outcome: Option<RolloutOutcome>,
    /// Its version, unless the fleet had that already.
    pub new_version: Option<VersionRef>,
}

impl RolloutSummary {
    pub(super) fn of(number: u64, rollout: &Rollout) -> RolloutSummary {
        RolloutSummary {
            number,
            team: rollout.team.clone(),
            fleet: rollout.fleet.clone(),
            run: rollout.run,
            phase: rollout.phase,
            began: rollout.began_at,
            ended: rollout.ended_at.unwrap_or(rollout.began_at),
            outcome: RolloutOutcome::of(rollout),
            new_version: rollout.changes_version().then(|| rollout.to.clone()),
        }
    }
}

impl ArchiveSummary for RolloutSummary {
    const TAG: u8 = b'O';

    fn team_mut(&mut self) -> Option<&mut TeamName> {
        Some(&mut self.team)
    }

    fn began(&self) -> Timestamp {
        self.began
    }

    fn number(&self) -> u64 {
        self.number
    }

    fn values(&self) -> Vec<IndexSelector> {
        let mut values = vec![
            IndexSelector::Team(self.team.to_string()),
            IndexSelector::Fleet(self.fleet.to_string()),
        ];
        if self.phase != RolloutPhase::Succeeded {
            values.push(IndexSelector::Phase(format!("{:?}", self.phase)));
        }
        with_team_parts(values, &self.team)
    }
}

/// An audit record, stored in full because these are short.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditSummary {
    /// The number of its history record.
    pub number: u64,
    /// The record itself.
    pub record: AuditRecord,
}

impl ArchiveSummary for AuditSummary {
    const TAG: u8 = b'A';

    fn team_mut(&mut self) -> Option<&mut TeamName> {
        self.record.team.as_mut()
    }

    fn began(&self) -> Timestamp {
        self.record.at
    }

    fn number(&self) -> u64 {
        self.number
    }

    fn values(&self) -> Vec<IndexSelector> {
        let team = self.record.team.iter();
        team.map(|team| IndexSelector::Team(team.to_string()))
            .collect()
    }
}

#[derive(Serialize, Deserialize)]
struct StoredSummary {
    layout: u32,
    number: u64,
    epoch: u64,
    hash: Digest,
}

/// A hash that distinguishes histories. A record and its tombstone have the same hash.
pub(super) fn record_hash(record: &[u8]) -> Digest {
    if is_tombstone(record) {
        Digest::of(record)
    } else {
        Digest::of(&tombstone_of(record))
    }
}

#[derive(Debug)]
pub(super) struct ArchiveIndex {
    db: sled::Db,
    folder: PathBuf,
}

impl Drop for ArchiveIndex {
    /// Closes it cleanly, if possible.
    fn drop(&mut self) {
        let closed = self.db.flush().map_err(ArchiveError::Index);
        let closed = closed.and_then(|_| {
            disk::sync_tree(&self.folder)
                .and_then(|()| ShutdownMarker::in_directory(&self.folder).mark_closed())
                .map_err(ArchiveError::Folder)
        });
        if let Err(error) = closed {
            tracing::warn!(%error, "Failed to close the index of finished runs.");
        }
    }
}

impl ArchiveIndex {
    pub(super) fn open(folder: &Path) -> Result<ArchiveIndex, ArchiveError> {
        let life = ShutdownMarker::in_directory(folder);
        let trust = life.trust().map_err(ArchiveError::Folder)?;
        if trust != StateTrust::Whole {
            tracing::warn!(
                ?trust,
                "The index of finished runs cannot be trusted; rebuilding it."
            );
            disk::remove_if_exists(folder).map_err(ArchiveError::Folder)?;
        }
        let open = || {
            disk::make_dir(folder)
                .and_then(|()| life.mark_opening())
                .map_err(ArchiveError::Folder)?;
            let db = sled::Config::new()
                .path(folder)
                .cache_capacity(CACHE_BYTES)
                .flush_every_ms(Some(FLUSH_MS))
                .open();
            db.map_err(ArchiveError::Index)
        };
        // sled panics on some damage, such as a missing page.
        let opened = match contain_panic(PanicScope::Database, &"the index", open) {
            Ok(opened) => opened.map_err(|error| format_error_chain(&error)),
            Err(panic) => Err(panic.to_string()),
        };
        let db = match opened {
            Ok(db) => db,
            Err(error) => {
                tracing::warn!(
                    error,
                    "The index of finished runs cannot be opened; rebuilding it."
                );
                disk::remove_if_exists(folder).map_err(ArchiveError::Folder)?;
                open()?
            }
        };
        life.mark_open().map_err(ArchiveError::Folder)?;
        let folder = folder.to_owned();
        Ok(ArchiveIndex { db, folder })
    }

    /// The indexed position in the history. None if the index is empty or has another layout.
    pub(super) fn indexed_position(&self) -> Result<Option<(IndexedState, Digest)>, sled::Error> {
        let bytes = self.db.get(KEY_SEEN)?;
        let stored = bytes.and_then(|bytes| codec::decode::<StoredSummary>(&bytes).ok());
        let stored = stored.filter(|stored| stored.layout == LAYOUT);
        Ok(stored.map(|stored| {
            let indexed_state = IndexedState {
                number: stored.number,
                epoch: stored.epoch,
            };
            (indexed_state, stored.hash)
        }))
    }

    pub(super) fn clear(&self) -> Result<(), sled::Error> {
        self.db.clear()
    }

    pub(super) fn step(&self) -> IndexBatch<'_> {
        IndexBatch {
            index: self,
            batch: TreeBatch::default(),
        }
    }

    pub(super) fn summary<S: ArchiveSummary>(&self, id: Seq) -> Result<Option<S>, ArchiveError> {
        let key = index_key(&[S::TAG], id);
        let bytes = self.db.get(key).map_err(ArchiveError::Index)?;
        let summary = bytes.map(|bytes| codec::decode(&bytes)).transpose();
        summary.map_err(ArchiveError::Entry)
    }

    /// Removes all entries of a pruned record.
    pub(super) fn remove_entries<S: ArchiveSummary>(
        &self,
        id: Seq,
        summary: &S,
    ) -> Result<(), sled::Error> {
        let mut batch = TreeBatch::default();
        remove_from_batch(&mut batch, id, summary);
        batch.apply(&self.db)
    }

    /// Ids below `before`, newest first.
    pub(super) fn newest_first<S: ArchiveSummary>(
        &self,
        by: &IndexSelector,
        before: Option<Seq>,
    ) -> impl Iterator<Item = Result<Seq, sled::Error>> + use<S> {
        let prefix = by.prefix::<S>();
        let first = index_key(&prefix, Seq::ZERO);
        let end = index_key(&prefix, before.unwrap_or(Seq::from_u64(u64::MAX)));
        let range = self.db.range(first..end).rev();
        range.map(move |item| item.map(|(key, _)| id_of(&key)))
    }

    /// Like [`ArchiveIndex::newest_first`], for several selectors that share no id.
    pub(super) fn newest_of_any<S: ArchiveSummary>(
        &self,
        selectors: &[IndexSelector],
        before: Option<Seq>,
    ) -> impl Iterator<Item = Result<Seq, sled::Error>> + use<S> {
        let lists = selectors.iter();
        let lists = lists.map(|by| self.newest_first::<S>(by, before).peekable());
        let mut lists: Vec<_> = lists.collect();
        std::iter::from_fn(move || {
            let heads = lists.iter_mut().filter_map(|list| {
                // An error comes first.
                let head = list.peek()?.as_ref().map_or(u64::MAX, |id| id.as_u64());
                Some((head, list))
            });
            heads.max_by_key(|(head, _)| *head)?.1.next()
        })
    }

    /// The newest id below `before` that started before `until`. Start times never decrease as ids
    /// increase, so this is a binary search over ids.
    pub(super) fn last_started_before<S: ArchiveSummary>(
        &self,
        until: Timestamp,
        before: Option<Seq>,
    ) -> Result<Option<Seq>, ArchiveError> {
        let newest = |below: u64| -> Result<Option<(u64, S)>, ArchiveError> {
            let below = Some(Seq::from_u64(below));
            let Some(id) = self.newest_first::<S>(&IndexSelector::All, below).next() else {
                return Ok(None);
            };
            let id = id.map_err(ArchiveError::Index)?;
            let summary = self.summary::<S>(id)?;
            Ok(summary.map(|summary| (id.as_u64(), summary)))
        };
        // Invariant: every existing id below `low` started in time, and none from `high` on did.
        let (mut low, mut high) = (0, before.map_or(u64::MAX, Seq::as_u64));
        while low < high {
            let middle = low + (high - low).div_ceil(2);
            match newest(middle)? {
                Some((id, summary)) if summary.began() >= until => high = id,
                _ => low = middle,
            }
        }
        Ok(newest(low)?.map(|(id, _)| Seq::from_u64(id)))
    }
}

/// Index entries that are committed atomically with the new indexed position.
pub(super) struct IndexBatch<'a> {
    index: &'a ArchiveIndex,
    batch: TreeBatch,
}

impl IndexBatch<'_> {
    pub(super) fn add<S: ArchiveSummary>(&mut self, id: Seq, summary: &S) {
        let mut prefixes = BTreeSet::new();
        for by in summary.values() {
            prefixes.insert(by.prefix::<S>());
        }
        for prefix in prefixes {
            self.batch.insert(index_key(&prefix, id), &[]);
        }
        self.batch
            .insert(index_key(&[S::TAG], id), codec::encode(summary));
    }

    /// Removes the entries of records pruned from the start of the history.
    pub(super) fn remove_up_to<S: ArchiveSummary>(
        &mut self,
        last: Seq,
    ) -> Result<(), ArchiveError> {
        let first = index_key(&[S::TAG], Seq::ZERO);
        for entry in self.index.db.range(first..=index_key(&[S::TAG], last)) {
            let (entry_key, summary) = entry.map_err(ArchiveError::Index)?;
            let summary: S = codec::decode(&summary).map_err(ArchiveError::Entry)?;
            remove_from_batch(&mut self.batch, id_of(&entry_key), &summary);
        }
        Ok(())
    }

    pub(super) fn finish(
        mut self,
        indexed_state: IndexedState,
        last: &[u8],
    ) -> Result<(), sled::Error> {
        let stored = StoredSummary {
            layout: LAYOUT,
            number: indexed_state.number,
            epoch: indexed_state.epoch,
            hash: record_hash(last),
        };
        self.batch.insert(KEY_SEEN, codec::encode(&stored));
        self.batch.apply(&self.index.db)
    }
}

fn remove_from_batch<S: ArchiveSummary>(batch: &mut TreeBatch, id: Seq, summary: &S) {
    for by in summary.values() {
        batch.remove(index_key(&by.prefix::<S>(), id));
    }
    batch.remove(index_key(&[S::TAG], id));
}

fn index_key(prefix: &[u8], id: Seq) -> Vec<u8> {
    [prefix, &id.as_u64().to_be_bytes()].concat()
}

fn id_of(key: &[u8]) -> Seq {
    let start = key.len().saturating_sub(8);
    let id = key[start..].try_into().map_or(0, u64::from_be_bytes);
    Seq::from_u64(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summary(number: u64, team: &str, commit: &str, ending: EndStatus) -> RunSummary {
        RunSummary {
            number,
            team: TeamName::new(team).unwrap(),
            pipeline: "web".into(),
            repository: "web".into(),
            branch: "main".into(),
            commit: commit.into(),
            ending,
            began: Timestamp(number * 10),
        }
    }

    fn index() -> (tempfile::TempDir, ArchiveIndex) {
        let folder = tempfile::tempdir().unwrap();
        let index = ArchiveIndex::open(&folder.path().join("index")).unwrap();
        let mut step = index.step();
        for number in 1..=9 {
            let team = if number % 3 == 0 { "ads" } else { "pay" };
            let ending = match number {
                5 => EndStatus::Failed,
                _ => EndStatus::Succeeded,
            };
            let commit = format!("{number}").repeat(40);
            // Ids have gaps: other commands have numbers too.
            let id = Seq::from_u64(number * 7);
            step.add(id, &summary(number, team, &commit, ending));
        }
        let seen = IndexedState {
            number: 9,
            epoch: 0,
        };
        step.finish(seen, b"nine").unwrap();
        (folder, index)
    }

    fn ids(index: &ArchiveIndex, by: &IndexSelector, before: Option<u64>) -> Vec<u64> {
        let found = index.newest_first::<RunSummary>(by, before.map(Seq::from_u64));
        found.map(|id| id.unwrap().as_u64() / 7).collect()
    }

    #[test]
    fn each_value_has_its_own_list_newest_first_from_any_position() {
        let (_folder, index) = index();
        let all: Vec<u64> = (1..=9).rev().collect();
        assert_eq!(ids(&index, &IndexSelector::All, None), all);
        assert_eq!(
            ids(&index, &IndexSelector::Branch("main".into()), None),
            all
        );
        assert_eq!(
            ids(&index, &IndexSelector::Team("ads".into()), None),
            [9, 6, 3]
        );
        assert_eq!(
            ids(&index, &IndexSelector::Team("ads".into()), Some(63)),
            [6, 3]
        );
        assert_eq!(
            ids(&index, &IndexSelector::Team("ads".into()), Some(62)),
            [6, 3]
        );
        assert_eq!(
            ids(&index, &IndexSelector::Commit("4444444".into()), None),
            [4]
        );
        assert_eq!(
            ids(&index, &IndexSelector::Commit("4".repeat(40)), None),
            [4]
        );
        assert_eq!(
            ids(&index, &IndexSelector::Phase("Failed".into()), None),
            [5]
        );
        assert_eq!(
            ids(&index, &IndexSelector::Fleet("ads".into()), None),
            [0_u64; 0]
        );
    }

    #[test]
    fn a_teams_part_of_a_branch_pipeline_or_phase_has_no_entry_of_another_team() {
        let (_folder, index) = index();
        let of = |by: &IndexSelector, team: &str| {
            let part = by.within(&TeamName::new(team).unwrap()).unwrap();
            ids(&index, &part, None)
        };
        assert_eq!(of(&IndexSelector::Branch("main".into()), "ads"), [9, 6, 3]);
        assert_eq!(of(&IndexSelector::Pipeline("web".into()), "ads"), [9, 6, 3]);
        assert!(of(&IndexSelector::Branch("web".into()), "ads").is_empty());
        let failed = IndexSelector::Phase("Failed".into());
        assert_eq!(of(&failed, "pay"), [5]);
        assert!(of(&failed, "ads").is_empty());
    }

    #[test]
    fn lookup_by_start_time_works_with_gaps_in_the_ids() {
        let (_folder, index) = index();
        let newest = |until: u64, before: Option<u64>| {
            let before = before.map(Seq::from_u64);
            let found = index.last_started_before::<RunSummary>(Timestamp(until), before);
            found.unwrap().map(|id| id.as_u64() / 7)
        };
        assert_eq!(newest(10, None), None);
        assert_eq!(newest(11, None), Some(1));
        assert_eq!(newest(50, None), Some(4));
        assert_eq!(newest(51, None), Some(5));
        assert_eq!(newest(u64::MAX, None), Some(9));
        assert_eq!(newest(51, Some(21)), Some(2));
        assert_eq!(newest(51, Some(7)), None);
    }

    #[test]
    fn what_was_indexed_is_known_after_a_restart() {
        let (folder, index) = index();
        index.db.flush().unwrap();
        drop(index);
        let index = ArchiveIndex::open(&folder.path().join("index")).unwrap();
        let (seen, last) = index.indexed_position().unwrap().unwrap();
        assert_eq!((seen.number, last), (9, record_hash(b"nine")));
        assert_eq!(record_hash(&tombstone_of(b"nine")), last);
        let found: RunSummary = index.summary(Seq::from_u64(35)).unwrap().unwrap();
        assert_eq!((found.number, found.ending), (5, EndStatus::Failed));
        index.remove_entries(Seq::from_u64(35), &found).unwrap();
        assert_eq!(
            ids(&index, &IndexSelector::All, None),
            [9, 8, 7, 6, 4, 3, 2, 1]
        );
        assert_eq!(
            ids(&index, &IndexSelector::Phase("Failed".into()), None),
            [0_u64; 0]
        );
        assert_eq!(
            ids(&index, &IndexSelector::Team("pay".into()), None),
            [8, 7, 4, 2, 1]
        );
        index.clear().unwrap();
        assert!(index.indexed_position().unwrap().is_none());
    }

    #[test]
    fn the_index_is_discarded_after_an_unclean_reboot_or_a_crash_while_opening_it() {
        let (folder, index) = index();
        let place = folder.path().join("index");
        drop(index);
        assert!(!place.join("life").exists(), "closed in peace");
        for last in ["open another-boot", "opening now"] {
            let index = ArchiveIndex::open(&place).unwrap();
            let mut step = index.step();
            step.add(Seq::from_u64(7), &summary(1, "pay", "1", EndStatus::Failed));
            let (number, epoch) = (1, 0);
            step.finish(IndexedState { number, epoch }, b"one").unwrap();
            drop(index);
            std::fs::write(place.join("life"), last).unwrap();
            let index = ArchiveIndex::open(&place).unwrap();
            assert!(index.indexed_position().unwrap().is_none(), "{last}");
            assert_eq!(ids(&index, &IndexSelector::All, None), [0_u64; 0], "{last}");
        }
    }
}

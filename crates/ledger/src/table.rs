//! A persistent map of records with change tracking.
//!
//! The live state is made of these tables. A clone is cheap (structure is shared),
//! so a clone is a snapshot. Every change marks its key; [`RecordTable::drain`] encodes the
//! marked records once, for the store's batch and for the digest.
//!
//! The digest of a set of records is the sum of their hashes, so that it can be kept
//! up to date record by record and does not depend on the order of changes.

use std::borrow::Borrow;
use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::OrdMap;
use oast_model::codec::{self, DecodeError, RecordEncoder};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Sum of the hashes of all live records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StateDigest(u128);

impl StateDigest {
    /// Sixteen bytes, for comparison between members.
    pub fn to_bytes(self) -> [u8; 16] {
        self.0.to_be_bytes()
    }
}

/// One changed record: a new value or a deletion.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordChange {
    /// Table tag, then the encoded key.
    pub key: Vec<u8>,
    /// The encoded value; absent if the record was deleted.
    pub value: Option<Vec<u8>>,
}

#[derive(Clone, Debug)]
struct TableRow<V> {
    value: Arc<V>,
    /// Hash of the record as last drained; 0 before the first time.
    hash: u128,
}

/// Records of one kind by key.
#[derive(Clone, Debug)]
pub struct RecordTable<K: Ord, V> {
    tag: u8,
    rows: OrdMap<K, TableRow<V>>,
    /// The hashes of drained records that have since been deleted.
    ended: Vec<(K, u128)>,
    dirty: BTreeSet<K>,
    /// Keys changed since they were last taken, if tracking is enabled.
    touched: Option<BTreeSet<K>>,
}

impl<K, V> RecordTable<K, V>
where
    K: Ord + Clone + Serialize + DeserializeOwned,
    V: Clone + Serialize + DeserializeOwned,
{
    /// Creates an empty table. `tag` identifies it in the store and is never reused.
    pub fn new(tag: u8) -> RecordTable<K, V> {
        RecordTable {
            tag,
            rows: OrdMap::new(),
            ended: Vec::new(),
            dirty: BTreeSet::new(),
            touched: None,
        }
    }

    /// Creates an empty table that reports its changes through [`RecordTable::take_touched`], for
    /// maintaining derived data.
    pub fn with_tracking(tag: u8) -> RecordTable<K, V> {
        RecordTable {
            touched: Some(BTreeSet::new()),
            ..RecordTable::new(tag)
        }
    }

    /// The keys that were changed, inserted or removed since the last call.
    pub fn take_touched(&mut self) -> BTreeSet<K> {
        self.touched
            .as_mut()
            .map(std::mem::take)
            .unwrap_or_default()
    }

    /// The keys that [`RecordTable::take_touched`] would return.
    pub fn touched(&self) -> BTreeSet<K> {
        self.touched.clone().unwrap_or_default()
    }

    /// Whether neither of two clones has changed since they were made. It compares no records.
    pub fn is_same_as(&self, other: &RecordTable<K, V>) -> bool {
        self.rows.ptr_eq(&other.rows)
    }

    fn mark(&mut self, key: &K) {
        self.dirty.insert(key.clone());
        if let Some(touched) = &mut self.touched {
            touched.insert(key.clone());
        }
    }

    /// The tag that prefixes the keys of this table's records.
    pub fn tag(&self) -> u8 {
        self.tag
    }

    /// The record under `key`.
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        self.rows.get(key).map(|row| &*row.value)
    }

    /// The record under `key`, shared.
    pub fn get_shared(&self, key: &K) -> Option<Arc<V>> {
        self.rows.get(key).map(|row| Arc::clone(&row.value))
    }

    /// A mutable reference to the record under `key`. Marks the record as changed.
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        if !self.rows.contains_key(key) {
            return None;
        }
        self.mark(key);
        let row = self.rows.get_mut(key)?;
        Some(Arc::make_mut(&mut row.value))
    }

    /// Inserts a record, replacing any existing one.
    pub fn insert(&mut self, key: K, value: V) {
        let hash = self.rows.get(&key).map_or(0, |row| row.hash);
        self.mark(&key);
        self.rows.insert(
            key,
            TableRow {
                value: Arc::new(value),
                hash,
            },
        );
    }

    /// Removes a record.
    pub fn remove(&mut self, key: &K) -> Option<Arc<V>> {
        let row = self.rows.remove(key)?;
        self.mark(key);
        if row.hash != 0 {
            self.ended.push((key.clone(), row.hash));
        }
        Some(row.value)
    }

    /// Changes the records that `which` selects.
    pub fn update_where(&mut self, which: impl Fn(&V) -> bool, change: impl Fn(&mut V)) {
        let selected = self.iter().filter(|(_, value)| which(value));
        for key in selected.map(|(key, _)| key.clone()).collect::<Vec<K>>() {
            change(self.get_mut(&key).expect("found above"));
        }
    }

    /// Changes the records whose keys `which` selects, and files each under its changed key.
    pub fn rekey_where(&mut self, which: impl Fn(&K) -> bool, change: impl Fn(&mut K, &mut V)) {
        let selected: Vec<K> = self.keys().filter(|key| which(key)).cloned().collect();
        for mut key in selected {
            let mut value = Arc::unwrap_or_clone(self.remove(&key).expect("found above"));
            change(&mut key, &mut value);
            self.insert(key, value);
        }
    }

    /// Whether there is a record under `key`.
    pub fn contains<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.rows.contains_key(key)
    }

    /// Number of records.
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    /// Whether the table is empty.
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// All records in the order of their keys.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&K, &V)> {
        self.rows.iter().map(|(key, row)| (key, &*row.value))
    }

    /// The records from this key on, in order.
    pub fn iter_from(&self, first: K) -> impl Iterator<Item = (&K, &V)> {
        let rows = self.rows.range(first..);
        rows.map(|(key, row)| (key, &*row.value))
    }

    /// The records whose keys are less than `end`, in key order.
    pub fn iter_before(&self, end: K) -> impl DoubleEndedIterator<Item = (&K, &V)> {
        let rows = self.rows.range(..end);
        rows.map(|(key, row)| (key, &*row.value))
    }

    /// All keys in order.
    pub fn keys(&self) -> impl DoubleEndedIterator<Item = &K> {
        self.rows.keys()
    }

    /// Encodes the changes since the last call and updates `digest`.
    pub fn drain(&mut self, digest: &mut StateDigest, changes: &mut Vec<RecordChange>) {
        for (_, hash) in self.ended.drain(..) {
            digest.0 = digest.0.wrapping_sub(hash);
        }
        let mut encoder = RecordEncoder::default();
        changes.reserve(self.dirty.len());
        for key in std::mem::take(&mut self.dirty) {
            let bytes = encoder.encode(&[self.tag], &key);
            let Some(row) = self.rows.get_mut(&key) else {
                changes.push(RecordChange {
                    key: bytes,
                    value: None,
                });
                continue;
            };
            let value = encoder.encode(&[], &*row.value);
            let hash = record_hash(&bytes, &value);
            digest.0 = digest.0.wrapping_sub(row.hash).wrapping_add(hash);
            row.hash = hash;
            changes.push(RecordChange {
                key: bytes,
                value: Some(value),
            });
        }
    }

    /// Loads a record from a store or a snapshot, without marking it as changed.
    pub fn load(
        &mut self,
        digest: &mut StateDigest,
        key_bytes: &[u8],
        value_bytes: &[u8],
    ) -> Result<(), DecodeError> {
        let key: K = codec::decode(&key_bytes[1..])?;
        let value: V = codec::decode(value_bytes)?;
        let hash = record_hash(key_bytes, value_bytes);
        digest.0 = digest.0.wrapping_add(hash);
        self.rows.insert(
            key,
            TableRow {
                value: Arc::new(value),
                hash,
            },
        );
        Ok(())
    }

    /// Every record, encoded. The table must have been drained.
    pub fn records(&self) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
        let mut encoder = RecordEncoder::default();
        self.rows.iter().map(move |(key, row)| {
            let key = encoder.encode(&[self.tag], key);
            (key, encoder.encode(&[], &*row.value))
        })
    }
}

/// Never 0, which means "not counted yet".
fn record_hash(key: &[u8], value: &[u8]) -> u128 {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&(key.len() as u64).to_le_bytes());
    hasher.update(key);
    hasher.update(value);
    let mut half = [0; 16];
    half.copy_from_slice(&hasher.finalize().as_bytes()[..16]);
    u128::from_be_bytes(half).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_digest_depends_on_the_records_and_not_on_their_history() {
        let (mut first, mut second) = (StateDigest::default(), StateDigest::default());
        let mut changes = Vec::new();
        let mut table = RecordTable::new(1);
        table.insert(1_u32, "one".to_owned());
        table.insert(2, "two".to_owned());
        table.drain(&mut first, &mut changes);
        table.remove(&1);
        table.insert(1, "uno".to_owned());
        *table.get_mut(&2).expect("there") = "due".to_owned();
        table.insert(3, "tre".to_owned());
        table.drain(&mut first, &mut changes);
        table.remove(&3);
        table.drain(&mut first, &mut changes);
        assert_eq!(
            changes.last().map(|change| change.value.is_none()),
            Some(true)
        );

        let mut other = RecordTable::new(1);
        other.insert(2_u32, "due".to_owned());
        other.insert(1, "uno".to_owned());
        other.drain(&mut second, &mut Vec::new());
        assert_eq!(first, second);

        let mut loaded = StateDigest::default();
        let mut copy: RecordTable<u32, String> = RecordTable::new(1);
        for (key, value) in other.records() {
            copy.load(&mut loaded, &key, &value).expect("readable");
        }
        assert_eq!(loaded, first);
        assert_eq!(copy.get(&1).map(String::as_str), Some("uno"));
    }

    #[test]
    fn a_clone_is_a_snapshot() {
        let mut table = RecordTable::new(1);
        table.insert(1_u32, 10_u32);
        let before = table.clone();
        table.insert(1, 11);
        assert_eq!(before.get(&1), Some(&10));
        assert_eq!(table.get(&1), Some(&11));
    }
}

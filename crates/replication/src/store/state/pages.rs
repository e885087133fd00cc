//! The record layout in sled: many records per value.
//!
//! sled spends tens of microseconds per value, however small, and a submission changes three
//! records. Changes are therefore appended in arrival order to blocks, each stored as one value.
//! Once the blocks have grown large, they are folded into pages of sorted records. Both are
//! compressed, because sled copies a value about six times on its way to disk and records repeat
//! the same names.
//!
//! ```text
//! c<number>   block of changes, oldest first: final values or deletions
//! p<key>      page: the records from this key up to the next page's key
//!
//! write ──> block ──(32 MiB of blocks)──> pages rewritten one by one ──> blocks removed
//! ```
//!
//! The current records are the pages with the blocks applied on top, oldest first. No step of a
//! fold changes that result, so a fold can be interrupted at any point: pages hold the values as of
//! the fold's newest block, and blocks are removed oldest first.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::iter::Peekable;
use std::ops::Bound;

use super::StateRecord;
use crate::store::batch::TreeBatch;
use crate::store::fault::crash_point;

const PREFIX_BLOCK: u8 = b'c';
const PREFIX_PAGE: u8 = b'p';
/// The compression level. It is low, because compression must keep up with every command.
const LEVEL: i32 = 1;
/// Size at which a page ends. Like all sizes here, it counts uncompressed bytes. sled occasionally
/// writes 16 values together.
const PAGE_BYTES: usize = scaled_size(32 << 10);
/// Size in bytes at which a block ends.
const BLOCK_BYTES: usize = scaled_size(128 << 10);
/// Bytes of blocks per fold. Startup reads this much in addition to the pages.
const FOLD_BYTES: usize = scaled_size(32 << 20);
/// Minimum bytes of pages rewritten per write.
const STEP_BYTES: usize = scaled_size(4 << 20);
/// Bytes rewritten per byte written, so that folding keeps up.
const STEP_SHARE: usize = 4;
/// Blocks removed at a time.
const STEP_BLOCKS: usize = 1024;
/// The value length that marks a deleted record.
const ENDS: u32 = u32::MAX;

/// Scales sizes down in unit tests, so that their small states still fold.
const fn scaled_size(bytes: usize) -> usize {
    if cfg!(test) { bytes >> 8 } else { bytes }
}

/// A key with its new value, or `None` for a deletion.
pub(super) type KeyChange = (Vec<u8>, Option<Vec<u8>>);

/// The latest change to each key in a set of blocks, in key order.
struct KeyChanges {
    blocks: Vec<Vec<u8>>,
    /// The block index and offset of each record.
    places: std::vec::IntoIter<(usize, usize)>,
}

impl KeyChanges {
    /// `places` must point to records that have already been parsed successfully.
    fn new(blocks: Vec<Vec<u8>>, mut places: Vec<(usize, usize)>) -> KeyChanges {
        let key = |place| record_at(&blocks, place).0;
        places.sort_unstable_by(|a, b| key(*a).cmp(key(*b)).then(b.cmp(a)));
        places.dedup_by(|older, newest| key(*older) == key(*newest));
        KeyChanges {
            blocks,
            places: places.into_iter(),
        }
    }
}

impl Iterator for KeyChanges {
    type Item = KeyChange;

    fn next(&mut self) -> Option<KeyChange> {
        let (key, value) = record_at(&self.blocks, self.places.next()?);
        Some((key.to_vec(), value.map(<[u8]>::to_vec)))
    }
}

fn record_at(blocks: &[Vec<u8>], (block, at): (usize, usize)) -> (&[u8], Option<&[u8]>) {
    take_record(&mut &blocks[block][at..]).expect("it was read before")
}

/// A tree's records, for use by the single writer thread.
pub(super) struct RecordPages {
    db: sled::Db,
    /// Number of the next block.
    next: u64,
    /// Bytes of blocks that are not part of a fold yet.
    waiting: usize,
    fold: Option<PageCompaction>,
}

/// Blocks that are being folded into pages.
struct PageCompaction {
    /// The newest block in the fold.
    until: u64,
    left: Peekable<KeyChanges>,
}

impl RecordPages {
    pub(super) fn open(db: sled::Db) -> Result<RecordPages, sled::Error> {
        let (mut next, mut waiting) = (1, 0);
        for item in db.scan_prefix([PREFIX_BLOCK]) {
            let (key, block) = item?;
            next = block_number(&key)? + 1;
            waiting += length_of(&block)?;
        }
        Ok(RecordPages {
            db,
            next,
            waiting,
            fold: None,
        })
    }

    /// Adds changes to a batch. The last change to a key wins.
    pub(super) fn put(
        &mut self,
        batch: &mut TreeBatch,
        changes: impl IntoIterator<Item = KeyChange>,
    ) {
        let mut block = Vec::new();
        for (key, value) in changes {
            append_record(&mut block, &key, value.as_deref());
            if block.len() >= BLOCK_BYTES {
                self.put_block(batch, std::mem::take(&mut block));
            }
        }
        if !block.is_empty() {
            self.put_block(batch, block);
        }
    }

    fn put_block(&mut self, batch: &mut TreeBatch, block: Vec<u8>) {
        self.waiting += block.len();
        batch.insert(block_key(self.next).as_slice(), compress_records(&block));
        self.next += 1;
    }

    /// Runs the next step of a fold, if one is due. `brought` is the number of bytes written since
    /// the last call.
    pub(super) fn fold(&mut self, brought: usize) -> Result<(), sled::Error> {
        let mut fold = match self.fold.take() {
            Some(fold) => fold,
            None if self.waiting >= FOLD_BYTES => self.start_fold()?,
            None => return Ok(()),
        };
        if fold.left.peek().is_some() {
            write_pages(
                &self.db,
                &mut fold.left,
                STEP_BYTES.max(STEP_SHARE * brought),
            )?;
            self.fold = Some(fold);
            return Ok(());
        }
        let blocks = self.db.range(block_key(0)..=block_key(fold.until));
        let mut batch = TreeBatch::default();
        let mut removed = 0;
        for key in blocks.keys().take(STEP_BLOCKS) {
            batch.remove(key?);
            removed += 1;
        }
        batch.apply(&self.db)?;
        crash_point("blocks were removed");
        if removed == STEP_BLOCKS {
            self.fold = Some(fold);
        }
        Ok(())
    }

    fn start_fold(&mut self) -> Result<PageCompaction, sled::Error> {
        let (changes, until, bytes) = read_blocks(&self.db, FOLD_BYTES)?;
        self.waiting = self.waiting.saturating_sub(bytes);
        Ok(PageCompaction {
            until,
            left: changes.peekable(),
        })
    }
}

/// Writes the records of a new tree, which may be in any order.
pub(super) fn write_new_tree(
    db: &sled::Db,
    records: &mut dyn Iterator<Item = StateRecord>,
) -> Result<(), sled::Error> {
    loop {
        let mut changes = BTreeMap::new();
        let mut bytes = 0;
        while bytes < FOLD_BYTES
            && let Some((key, value)) = records.next()
        {
            bytes += key.len() + value.len();
            changes.insert(key, Some(value));
        }
        if changes.is_empty() {
            return Ok(());
        }
        let mut left = changes.into_iter().peekable();
        while left.peek().is_some() {
            write_pages(db, &mut left, STEP_BYTES)?;
        }
    }
}

/// All records in the order of their keys. There must be no concurrent writes.
pub(super) fn all_records(
    db: &sled::Db,
) -> Result<impl Iterator<Item = Result<StateRecord, sled::Error>> + use<>, sled::Error> {
    let (changes, ..) = read_blocks(db, usize::MAX)?;
    let pages = db.scan_prefix([PREFIX_PAGE]).flat_map(|item| match item {
        Ok((_, page)) => read_value(&page),
        Err(error) => vec![Err(error)],
    });
    Ok(merge_changes(pages, changes))
}

/// Reads the oldest blocks until they total `most` bytes. Returns their changes, the newest block's
/// number and the byte count.
fn read_blocks(db: &sled::Db, most: usize) -> Result<(KeyChanges, u64, usize), sled::Error> {
    let (mut blocks, mut places) = (Vec::new(), Vec::new());
    let (mut until, mut bytes) = (0, 0);
    for item in db.scan_prefix([PREFIX_BLOCK]) {
        let (key, block) = item?;
        until = block_number(&key)?;
        let block = decompress_records(&block)?;
        bytes += block.len();
        let mut rest = &block[..];
        while !rest.is_empty() {
            places.push((blocks.len(), block.len() - rest.len()));
            take_record(&mut rest).ok_or_else(damaged_error)?;
        }
        blocks.push(block);
        if bytes >= most {
            break;
        }
    }
    Ok((KeyChanges::new(blocks, places), until, bytes))
}

fn read_value(value: &[u8]) -> Vec<Result<StateRecord, sled::Error>> {
    match decompress_records(value) {
        Ok(page) => read_page(&page),
        Err(error) => vec![Err(error)],
    }
}

fn read_page(page: &[u8]) -> Vec<Result<StateRecord, sled::Error>> {
    let mut rest = page;
    let mut records = Vec::new();
    while !rest.is_empty() {
        let Some((key, Some(value))) = take_record(&mut rest) else {
            records.push(Err(damaged_error()));
            break;
        };
        records.push(Ok((key.to_vec(), value.to_vec())));
    }
    records
}

/// Rewrites the pages affected by the next changes, until `most` bytes are written.
fn write_pages(
    db: &sled::Db,
    left: &mut Peekable<impl Iterator<Item = KeyChange>>,
    most: usize,
) -> Result<(), sled::Error> {
    let mut batch = TreeBatch::default();
    let mut bytes_written = 0;
    while bytes_written < most
        && let Some((key, _)) = left.peek()
    {
        let key = page_key(key);
        let old = db.range([PREFIX_PAGE].as_slice()..=&key[..]).next_back();
        let old = old.transpose()?;
        let end = [PREFIX_PAGE + 1];
        let behind = (Bound::Excluded(&key[..]), Bound::Excluded(&end[..]));
        let next = db.range::<&[u8], _>(behind).next().transpose()?;
        let next = next.map(|(key, _)| key);
        let ours = |key: &[u8]| next.as_ref().is_none_or(|next| *key < next[1..]);
        let changes = std::iter::from_fn(|| left.next_if(|(key, _)| ours(key)));
        let records = old.as_ref().map(|(_, page)| read_value(page));
        let records = records.into_iter().flatten();

        // If its first key was deleted, the page starts with the next key.
        let mut stale = old.map(|(key, _)| key);
        let (mut page, mut begins) = (Vec::new(), Vec::new());
        for record in merge_changes(records, changes) {
            let (key, value) = record?;
            if page.is_empty() {
                begins = page_key(&key);
            }
            append_record(&mut page, &key, Some(&value));
            if page.len() >= PAGE_BYTES {
                bytes_written += page.len();
                stale = stale.filter(|stale| stale[..] != begins[..]);
                batch.insert(std::mem::take(&mut begins), compress_records(&page));
                page.clear();
            }
        }
        if !page.is_empty() {
            bytes_written += page.len();
            stale = stale.filter(|stale| stale[..] != begins[..]);
            batch.insert(begins, compress_records(&page));
        }
        if let Some(stale) = stale {
            batch.remove(stale);
        }
    }
    batch.apply(db)?;
    crash_point("records were written");
    Ok(())
}

/// Applies changes to records. Both must be in key order.
fn merge_changes(
    records: impl Iterator<Item = Result<StateRecord, sled::Error>>,
    changes: impl Iterator<Item = KeyChange>,
) -> impl Iterator<Item = Result<StateRecord, sled::Error>> {
    let (mut records, mut changes) = (records.peekable(), changes.peekable());
    std::iter::from_fn(move || {
        loop {
            match (records.peek(), changes.peek()) {
                (None, None) => return None,
                (None, Some(_)) => {}
                (Some(Err(_)), _) | (Some(_), None) => return records.next(),
                (Some(Ok((record, _))), Some((change, _))) => match record.cmp(change) {
                    Ordering::Less => return records.next(),
                    Ordering::Equal => drop(records.next()),
                    Ordering::Greater => {}
                },
            }
            if let Some((key, Some(value))) = changes.next() {
                return Some(Ok((key, value)));
            }
        }
    })
}

fn block_key(number: u64) -> [u8; 9] {
    let mut key = [PREFIX_BLOCK; 9];
    key[1..].copy_from_slice(&number.to_be_bytes());
    key
}

fn block_number(key: &[u8]) -> Result<u64, sled::Error> {
    let number = key[1..].try_into().map_err(|_| damaged_error())?;
    Ok(u64::from_be_bytes(number))
}

fn page_key(key: &[u8]) -> Vec<u8> {
    [&[PREFIX_PAGE], key].concat()
}

fn damaged_error() -> sled::Error {
    sled::Error::ReportableBug("its records cannot be read".to_owned())
}

/// The stored form: the records' length, followed by the compressed records.
fn compress_records(records: &[u8]) -> Vec<u8> {
    let length = u32::try_from(records.len()).expect("a value is far below 4 GiB");
    let mut value = length.to_le_bytes().to_vec();
    value.extend(zstd::bulk::compress(records, LEVEL).expect("memory takes what is written"));
    value
}

fn decompress_records(value: &[u8]) -> Result<Vec<u8>, sled::Error> {
    let length = length_of(value)?;
    let records = zstd::bulk::decompress(&value[4..], length).map_err(|_| damaged_error())?;
    (records.len() == length)
        .then_some(records)
        .ok_or_else(damaged_error)
}

/// The uncompressed size of a value's records.
fn length_of(value: &[u8]) -> Result<usize, sled::Error> {
    let length = read_length(&mut &*value).ok_or_else(damaged_error)?;
    Ok(length as usize)
}

/// Appends a record: lengths and bytes.
fn append_record(to: &mut Vec<u8>, key: &[u8], value: Option<&[u8]>) {
    let length = |bytes: &[u8]| u32::try_from(bytes.len()).expect("a record is far below 4 GiB");
    to.extend_from_slice(&length(key).to_le_bytes());
    to.extend_from_slice(key);
    to.extend_from_slice(&value.map_or(ENDS, length).to_le_bytes());
    to.extend_from_slice(value.unwrap_or_default());
}

/// Consumes one record, as appended by [`append_record`], from the start of the slice.
fn take_record<'a>(from: &mut &'a [u8]) -> Option<(&'a [u8], Option<&'a [u8]>)> {
    let key = read_length(from)?;
    let key = take_bytes(from, key)?;
    let value = match read_length(from)? {
        ENDS => None,
        length => Some(take_bytes(from, length)?),
    };
    Some((key, value))
}

fn read_length(from: &mut &[u8]) -> Option<u32> {
    let bytes = take_bytes(from, 4)?.try_into().ok()?;
    Some(u32::from_le_bytes(bytes))
}

fn take_bytes<'a>(from: &mut &'a [u8], count: u32) -> Option<&'a [u8]> {
    let (head, rest) = from.split_at_checked(count as usize)?;
    *from = rest;
    Some(head)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Numbers that are spread, always the same.
    fn spread(number: u64) -> u64 {
        number.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 20
    }

    #[test]
    fn records_stay_consistent_during_every_fold_and_after_reopening() {
        let folder = tempfile::tempdir().unwrap();
        let db = sled::open(folder.path()).unwrap();
        let mut pages = RecordPages::open(db.clone()).unwrap();
        let mut wanted = BTreeMap::new();
        let first = (0..2000_u64).map(|number| {
            let record = (spread(number).to_be_bytes().to_vec(), vec![1; 100]);
            wanted.insert(record.0.clone(), record.1.clone());
            record
        });
        write_new_tree(&db, &mut { first }).unwrap();
        let mut folds = 0;
        for round in 0..400_u64 {
            let mut changes = Vec::new();
            for place in 0..20 {
                let number = spread(round * 20 + place);
                // Half of the keys were there, every seventh ends.
                let key = spread(number % 4000).to_be_bytes().to_vec();
                let value =
                    (!number.is_multiple_of(7)).then(|| vec![round as u8; number as usize % 300]);
                match &value {
                    Some(value) => drop(wanted.insert(key.clone(), value.clone())),
                    None => drop(wanted.remove(&key)),
                }
                changes.push((key, value));
            }
            let mut batch = TreeBatch::default();
            pages.put(&mut batch, changes);
            batch.apply(&db).unwrap();
            let before = pages.fold.is_some();
            pages.fold(0).unwrap();
            folds += usize::from(before && pages.fold.is_none());
            if round % 90 == 89 {
                // Reopening forgets a fold that was in progress.
                pages = RecordPages::open(db.clone()).unwrap();
            }
            let mut left = wanted.iter();
            for found in all_records(&db).unwrap() {
                let (key, value) = found.unwrap();
                assert!(left.next() == Some((&key, &value)), "after round {round}");
            }
            assert!(left.next().is_none(), "after round {round}");
        }
        assert!(folds > 0, "nothing was folded to the end");
    }

    #[test]
    fn a_damaged_value_is_an_error_and_no_panic() {
        let mut block = Vec::new();
        append_record(&mut block, b"key", Some(b"value"));
        for length in 1..block.len() {
            assert!(read_page(&block[..length]).last().unwrap().is_err());
        }
        assert_eq!(read_page(&block).len(), 1);
        let value = compress_records(&block);
        assert_eq!(decompress_records(&value).unwrap(), block);
        for length in 0..value.len() {
            assert!(read_value(&value[..length]).last().unwrap().is_err());
        }
        append_record(&mut block, b"key", None);
        assert!(
            read_page(&block).last().unwrap().is_err(),
            "no page has ends"
        );
    }
}

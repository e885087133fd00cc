//! The three file formats in which rpm stores headers: SQLite, Berkeley DB and its own ndb.
//!
//! Only what is needed to list one table is implemented. Each function returns `None` for a damaged
//! file. No page is read twice, which ends cycles and bounds the result by the file's size.

use std::collections::BTreeSet;

use super::content::array_at;

const SQLITE_MAGIC: &[u8] = b"SQLite format 3\0";
/// The length of the file header, which is part of the first page.
const SQLITE_HEADER_BYTES: usize = 100;
const SQLITE_INTERIOR: u8 = 0x05;
const SQLITE_LEAF: u8 = 0x0d;

const BERKELEY_HASH_MAGIC: usize = 0x0006_1561;
const BERKELEY_HEADER_BYTES: usize = 26;
/// The types of unsorted and sorted hash pages.
const BERKELEY_HASH_PAGES: [u8; 2] = [2, 13];
/// The type of a value that is stored in overflow pages.
const BERKELEY_OFF_PAGE: u8 = 3;

const NDB_MAGIC: &[u8] = b"RpmP";
const NDB_PAGE_BYTES: usize = 4096;
/// The length of a slot, of a blob's header, and of the unit of offsets.
const NDB_BLOCK_BYTES: usize = 16;

/// Page sizes of both databases.
const PAGE_BYTES: std::ops::RangeInclusive<usize> = 512..=65536;

/// The stored headers.
pub(super) fn read_header_blobs(file: &[u8]) -> Option<Vec<Vec<u8>>> {
    if file.starts_with(SQLITE_MAGIC) {
        read_sqlite_blobs(file)
    } else if file.starts_with(NDB_MAGIC) {
        read_ndb_blobs(file)
    } else if read_u32_le(file, 12)? == BERKELEY_HASH_MAGIC {
        read_berkeley_blobs(file)
    } else {
        None
    }
}

fn read_u16_be(bytes: &[u8], offset: usize) -> Option<usize> {
    Some(u16::from_be_bytes(array_at(bytes, offset)?).into())
}

fn read_u32_be(bytes: &[u8], offset: usize) -> Option<usize> {
    u32::from_be_bytes(array_at(bytes, offset)?).try_into().ok()
}

fn read_u16_le(bytes: &[u8], offset: usize) -> Option<usize> {
    Some(u16::from_le_bytes(array_at(bytes, offset)?).into())
}

fn read_u32_le(bytes: &[u8], offset: usize) -> Option<usize> {
    u32::from_le_bytes(array_at(bytes, offset)?).try_into().ok()
}

/// A file of pages, each of which can be taken once.
struct Pages<'f> {
    file: &'f [u8],
    size: usize,
    taken: BTreeSet<usize>,
}

impl<'f> Pages<'f> {
    fn new(file: &'f [u8], size: usize) -> Option<Pages<'f>> {
        let visited_pages = BTreeSet::new();
        PAGE_BYTES.contains(&size).then_some(Pages {
            file,
            size,
            taken: visited_pages,
        })
    }

    fn take(&mut self, index: usize) -> Option<&'f [u8]> {
        self.taken.insert(index).then_some(())?;
        self.file.chunks_exact(self.size).nth(index)
    }
}

fn read_sqlite_blobs(file: &[u8]) -> Option<Vec<Vec<u8>>> {
    let size = match read_u16_be(file, 16)? {
        1 => 65536,
        size => size,
    };
    let mut pages = Pages::new(file, size)?;
    let usable = size - usize::from(*file.get(20)?);
    // A row of the schema has a type, a name, a table, a root page and a statement.
    let schema = sqlite_rows(&mut pages, usable, 1)?;
    let root = schema
        .iter()
        .find_map(|row| match sqlite_columns(row)?[..] {
            [b"table", b"Packages", _, root, ..] if root.len() <= 4 => Some(root),
            _ => None,
        })?;
    let root = root
        .iter()
        .fold(0, |number, byte| (number << 8) | usize::from(*byte));
    let rows = sqlite_rows(&mut pages, usable, root)?;
    let blobs = rows
        .iter()
        .map(|row| Some(sqlite_columns(row)?.get(1)?.to_vec()));
    blobs.collect()
}

/// Takes a big-endian base-128 number.
fn sqlite_number(bytes: &mut &[u8]) -> Option<usize> {
    let all = *bytes;
    let digits = all.iter().take(8).position(|byte| byte & 0x80 == 0)? + 1;
    let (number, rest) = all.split_at(digits);
    *bytes = rest;
    Some(
        number
            .iter()
            .fold(0, |sum, byte| (sum << 7) | usize::from(byte & 0x7f)),
    )
}

/// The records of the table whose tree starts at a page. Page numbers start at 1.
fn sqlite_rows(pages: &mut Pages<'_>, usable: usize, root: usize) -> Option<Vec<Vec<u8>>> {
    let (mut rows, mut open) = (Vec::new(), vec![root]);
    let mut bytes_left = pages.file.len();
    while let Some(number) = open.pop() {
        let page = pages.take(number.checked_sub(1)?)?;
        let header = &page[usize::from(number == 1) * SQLITE_HEADER_BYTES..];
        let is_leaf = match header[0] {
            SQLITE_LEAF => true,
            SQLITE_INTERIOR => false,
            _ => return None,
        };
        if !is_leaf {
            open.push(read_u32_be(header, 8)?);
        }
        let pointers = if is_leaf { 8 } else { 12 };
        for index in 0..read_u16_be(header, 3)? {
            let cell = page.get(read_u16_be(header, pointers + 2 * index)?..)?;
            if is_leaf {
                let row = sqlite_record(pages, usable, cell)?;
                // Cells of a damaged page can overlap.
                bytes_left = bytes_left.checked_sub(row.len() + 1)?;
                rows.push(row);
            } else {
                open.push(read_u32_be(cell, 0)?);
            }
        }
    }
    Some(rows)
}

/// A leaf cell's record, with the part that is in overflow pages.
fn sqlite_record(pages: &mut Pages<'_>, usable: usize, mut cell: &[u8]) -> Option<Vec<u8>> {
    let len = sqlite_number(&mut cell)?;
    let _row_id = sqlite_number(&mut cell)?;
    // The file format prescribes how much of a record stays in its cell.
    let (local_max, local_min) = (usable - 35, (usable - 12) * 32 / 255 - 23);
    if len <= local_max {
        return Some(cell.get(..len)?.to_vec());
    }
    let local = local_min + (len - local_min) % (usable - 4);
    let local = if local <= local_max { local } else { local_min };
    let mut record = cell.get(..local)?.to_vec();
    let mut next = read_u32_be(cell, local)?;
    while record.len() < len {
        let page = pages.take(next.checked_sub(1)?)?;
        next = read_u32_be(page, 0)?;
        record.extend_from_slice(&page[4..usable]);
    }
    record.truncate(len);
    Some(record)
}

fn sqlite_columns(record: &[u8]) -> Option<Vec<&[u8]>> {
    let mut rest = record;
    let header_len = sqlite_number(&mut rest)?;
    let mut types = record.get(record.len() - rest.len()..header_len)?;
    let (mut body, mut columns) = (&record[header_len..], Vec::new());
    while !types.is_empty() {
        let len = match sqlite_number(&mut types)? {
            len @ 0..=4 => len,
            5 => 6,
            6 | 7 => 8,
            8..=11 => 0,
            kind => (kind - 12) / 2,
        };
        let (column, rest) = body.split_at_checked(len)?;
        columns.push(column);
        body = rest;
    }
    Some(columns)
}

fn read_berkeley_blobs(file: &[u8]) -> Option<Vec<Vec<u8>>> {
    let mut pages = Pages::new(file, read_u32_le(file, 20)?)?;
    let mut blobs = Vec::new();
    for page in file.chunks_exact(pages.size).skip(1) {
        if !BERKELEY_HASH_PAGES.contains(&page[25]) {
            continue;
        }
        // Keys and values alternate, and fill the page from its end.
        let offset = |index: usize| read_u16_le(page, BERKELEY_HEADER_BYTES + 2 * index);
        let mut end = page.len();
        for pair in 0..read_u16_le(page, 20)? / 2 {
            let (key, value) = (offset(2 * pair)?, offset(2 * pair + 1)?);
            let (item, key) = (page.get(value..key)?, page.get(key..end)?);
            end = value;
            // The key 0 holds the number of the next package.
            if read_u32_le(key, 1)? == 0 {
                continue;
            }
            let (kind, inline) = item.split_first()?;
            if *kind != BERKELEY_OFF_PAGE {
                blobs.push(inline.to_vec());
                continue;
            }
            let (mut next, mut blob) = (read_u32_le(item, 4)?, Vec::new());
            while next != 0 {
                let overflow = pages.take(next)?;
                let data = &overflow[BERKELEY_HEADER_BYTES..];
                blob.extend_from_slice(data.get(..read_u16_le(overflow, 22)?)?);
                next = read_u32_le(overflow, 16)?;
            }
            blobs.push(blob);
        }
    }
    Some(blobs)
}

fn read_ndb_blobs(file: &[u8]) -> Option<Vec<Vec<u8>>> {
    let slots = file.get(2 * NDB_BLOCK_BYTES..read_u32_le(file, 12)? * NDB_PAGE_BYTES)?;
    let (mut blobs, mut bytes_left) = (Vec::new(), file.len());
    for slot in slots.chunks(NDB_BLOCK_BYTES) {
        // A slot has a marker, a package number, and its blob's offset and length.
        if read_u32_le(slot, 4)? == 0 {
            continue;
        }
        let block = file.get(read_u32_le(slot, 8)? * NDB_BLOCK_BYTES..)?;
        block.starts_with(b"BlbS").then_some(())?;
        let blob = block.get(NDB_BLOCK_BYTES..NDB_BLOCK_BYTES + read_u32_le(block, 12)?)?;
        bytes_left = bytes_left.checked_sub(blob.len())?;
        blobs.push(blob.to_vec());
    }
    Some(blobs)
}

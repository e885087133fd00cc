//! Reads LVM2 logical volumes without the device mapper. A contiguous volume is treated like a
//! partition.
//!
//! ```text
//! partition: label in one of the first four sectors --> header: metadata location --> newest text:
//!   vg { extent_size  physical_volumes { pv0 { pe_start } }  logical_volumes { root { segment1 { stripes = [ "pv0", 0 ] } } } }
//! ```
//!
//! The layout follows LVM2's `lib/format_text/layout.h`. Multi-disk, mirrored, thin and fragmented
//! volumes are skipped.

use super::{DiskPartition, DiskSource, PartitionPurpose, PartitionTable};

const SECTOR: u64 = 512;
const LABEL: &[u8] = b"LABELONE";
const METADATA: &[u8] = b" LVM2 x[5A%r0N*>";
/// Sectors that may have the label.
const LABEL_SECTORS: u64 = 4;
/// Maximum size of the metadata text. Installers write a few KiB.
const TEXT_MAX: u64 = 4 << 20;
/// Maximum nesting depth of sections.
const DEPTH_MAX: usize = 8;

/// The regions that may hold a file system: the partitions, with each LVM partition replaced by its
/// volumes.
pub fn file_system_regions(file: &DiskSource, table: &PartitionTable) -> Vec<DiskPartition> {
    let of = |partition: &DiskPartition| {
        let volumes = read_logical_volumes(file, partition).unwrap_or_default();
        match volumes.is_empty() {
            true => vec![*partition],
            false => volumes,
        }
    };
    table.partitions().iter().flat_map(of).collect()
}

/// The logical volumes in a partition, or `None` if it is not a physical volume.
fn read_logical_volumes(
    file: &DiskSource,
    partition: &DiskPartition,
) -> Option<Vec<DiskPartition>> {
    let text = read_lvm_metadata(file, partition)?;
    let text = String::from_utf8_lossy(&text);
    let group = LvmSection::read(&mut LvmTokens(&text), DEPTH_MAX)?;
    let group = group.sections().find_map(|(_, section)| {
        let volumes = section.section("logical_volumes")?;
        Some((section, volumes))
    });
    // A group without volumes has no such section.
    let Some((group, volumes)) = group else {
        return Some(Vec::new());
    };
    let place = |(_, volume): (&str, &LvmSection<'_>)| {
        let (start, len) = contiguous_range(group, volume)?;
        let fits = start.checked_add(len)? <= partition.len;
        fits.then_some(DiskPartition {
            purpose: PartitionPurpose::Linux,
            start: partition.start + start,
            len,
        })
    };
    Some(volumes.sections().filter_map(place).collect())
}

/// The newest text of the metadata.
fn read_lvm_metadata(file: &DiskSource, partition: &DiskPartition) -> Option<Vec<u8>> {
    let read = |at: u64, len: usize| {
        let mut bytes = vec![0; len];
        let within = at.checked_add(len as u64)? <= partition.len;
        file.fill(&mut bytes, partition.start + at)
            .ok()
            .filter(|()| within)?;
        Some(bytes)
    };
    let label = (0..LABEL_SECTORS).find_map(|sector| {
        let bytes = read(sector * SECTOR, SECTOR as usize)?;
        bytes.starts_with(LABEL).then_some(bytes)
    })?;
    // The identifier and size are followed by two lists of areas, data and then metadata. An empty
    // entry ends each list.
    let header = usize::try_from(u32_at(&label, 20)?).ok()?;
    let mut at = header + 40;
    while u64_at(&label, at)? != 0 {
        at += 16;
    }
    let area = u64_at(&label, at + 16).filter(|area| *area != 0)?;
    let head = read(area, SECTOR as usize)?;
    if head.get(4..20)? != METADATA {
        return None;
    }
    let size = u64_at(&head, 32)?;
    let (from, len) = (u64_at(&head, 40)?, u64_at(&head, 48)?);
    if from >= size || len > size.min(TEXT_MAX) {
        return None;
    }
    // The area is a ring buffer, so the text may wrap around to just after the header.
    let first = len.min(size - from);
    let mut text = read(area + from, usize::try_from(first).ok()?)?;
    text.extend(read(area + SECTOR, usize::try_from(len - first).ok()?)?);
    Some(text)
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    let bytes = bytes.get(at..at.checked_add(4)?)?;
    Some(u32::from_le_bytes(bytes.try_into().ok()?))
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    let bytes = bytes.get(at..at.checked_add(8)?)?;
    Some(u64::from_le_bytes(bytes.try_into().ok()?))
}

/// Start and length of a volume in its partition, in bytes.
fn contiguous_range(group: &LvmSection<'_>, volume: &LvmSection<'_>) -> Option<(u64, u64)> {
    let [(disk, physical)] = group
        .section("physical_volumes")?
        .sections()
        .collect::<Vec<_>>()[..]
    else {
        return None;
    };
    let (extent, first) = (group.number("extent_size")?, physical.number("pe_start")?);
    let (mut start, mut extents) = (None, 0);
    for (_, segment) in volume.sections() {
        let [name, at] = segment.list("stripes")? else {
            return None;
        };
        let at: u64 = at.parse().ok()?;
        let begins = *start.get_or_insert(at);
        // Segments are listed in the order of the volume.
        if segment.word("type") != Some("striped")
            || *name != disk
            || begins.checked_add(extents) != Some(at)
        {
            return None;
        }
        extents = extents.checked_add(segment.number("extent_count")?)?;
    }
    let start = start?.checked_mul(extent)?.checked_add(first)?;
    let bytes = |sectors: u64| sectors.checked_mul(SECTOR);
    Some((bytes(start)?, bytes(extents.checked_mul(extent)?)?))
}

/// A section in braces, or the whole text.
#[derive(Debug, Default)]
struct LvmSection<'t> {
    sections: Vec<(&'t str, LvmSection<'t>)>,
    /// The values by key. Each is a token or a list of tokens.
    values: Vec<(&'t str, Vec<&'t str>)>,
}

impl<'t> LvmSection<'t> {
    fn read(words: &mut LvmTokens<'t>, depth: usize) -> Option<LvmSection<'t>> {
        let mut section = LvmSection::default();
        loop {
            let name = match words.next() {
                None | Some("}") => return Some(section),
                Some(name) => name,
            };
            match words.next()? {
                "{" => {
                    let inner = LvmSection::read(words, depth.checked_sub(1)?)?;
                    section.sections.push((name, inner));
                }
                "=" => {
                    let mut values = vec![words.next()?];
                    if values == ["["] {
                        values.clear();
                        loop {
                            match words.next()? {
                                "]" => break,
                                "," => {}
                                value => values.push(value),
                            }
                        }
                    }
                    section.values.push((name, values));
                }
                _ => return None,
            }
        }
    }

    fn sections(&self) -> impl Iterator<Item = (&'t str, &LvmSection<'t>)> {
        self.sections.iter().map(|(name, section)| (*name, section))
    }

    fn section(&self, name: &str) -> Option<&LvmSection<'t>> {
        self.sections()
            .find_map(|(known, section)| (known == name).then_some(section))
    }

    fn list(&self, name: &str) -> Option<&[&'t str]> {
        let entry = self.values.iter().find(|(known, _)| *known == name);
        entry.map(|(_, values)| values.as_slice())
    }

    fn word(&self, name: &str) -> Option<&'t str> {
        self.list(name)?.first().copied()
    }

    fn number(&self, name: &str) -> Option<u64> {
        self.word(name)?.parse().ok()
    }
}

/// The tokens of the text. Punctuation marks and quoted strings are single tokens.
struct LvmTokens<'t>(&'t str);

impl<'t> Iterator for LvmTokens<'t> {
    type Item = &'t str;

    fn next(&mut self) -> Option<&'t str> {
        self.0 = self.0.trim_start_matches([' ', '\t', '\n', '\r', '\0']);
        while self.0.starts_with('#') {
            let (_, rest) = self.0.split_once('\n')?;
            self.0 = rest.trim_start_matches([' ', '\t', '\n', '\r', '\0']);
        }
        if let Some(quoted) = self.0.strip_prefix('"') {
            let (word, rest) = quoted.split_once('"')?;
            self.0 = rest;
            return Some(word);
        }
        let signs = ['{', '}', '[', ']', '=', ','];
        let ends = |c: char| c.is_whitespace() || signs.contains(&c) || c == '\0';
        let end = match self.0.find(ends) {
            Some(0) => 1,
            Some(end) => end,
            None => self.0.len(),
        };
        let (word, rest) = self.0.split_at(end);
        self.0 = rest;
        Some(word).filter(|word| !word.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::sync::Arc;

    use super::*;

    const MIB: u64 = 1 << 20;
    /// As `vgcfgbackup` writes it, shortened.
    const TEXT: &str = r#"vg0 {
id = "jh6aPC-ZLm1-L0I5-P5XI-e1B4-t9qT-jYbVDq"
seqno = 3
format = "lvm2"
status = ["RESIZEABLE", "READ", "WRITE"]
flags = []
extent_size = 8192

physical_volumes {

pv0 {
id = "NTh2DZ-3bgm-Y5bG-3uYJ-dIT1-qHRs-nRkXYd"
device = "/dev/vda5"

status = ["ALLOCATABLE"]
pe_start = 2048
pe_count = 20
}
}

logical_volumes {

root {
id = "Hc1lFw-1kAQ-CWn0-ysPE-uM0c-N9eP-DBsoWX"
creation_host = "host {}"	# of the installer
segment_count = 2

segment1 {
start_extent = 0
extent_count = 3	# 12 Megabytes

type = "striped"
stripe_count = 1	# linear

stripes = [
"pv0", 2
]
}
segment2 {
start_extent = 3
extent_count = 1
type = "striped"
stripe_count = 1
stripes = [
"pv0", 5
]
}
}

pieces {
segment1 {
extent_count = 2
type = "striped"
stripes = [ "pv0", 0 ]
}
segment2 {
extent_count = 2
type = "striped"
stripes = [ "pv0", 9 ]
}
}

beyond {
segment1 {
extent_count = 900
type = "striped"
stripes = [ "pv0", 11 ]
}
}
}

}
# Generated by LVM2
"#;

    /// The beginning of a physical volume, with the text at `from` in its ring of 8 KiB.
    fn physical_volume(text: &str, from: usize) -> Vec<u8> {
        let (area, size) = (4096, 8192);
        let mut disk = vec![0; 16 << 10];
        let mut put = |at: usize, bytes: &[u8]| disk[at..at + bytes.len()].copy_from_slice(bytes);
        put(512, LABEL);
        put(512 + 20, &32_u32.to_le_bytes());
        // One data area, its end, one metadata area.
        put(512 + 72, &MIB.to_le_bytes());
        put(512 + 104, &(area as u64).to_le_bytes());
        put(area + 4, METADATA);
        put(area + 32, &(size as u64).to_le_bytes());
        put(area + 40, &(from as u64).to_le_bytes());
        put(area + 48, &(text.len() as u64).to_le_bytes());
        let first = text.len().min(size - from);
        put(area + from, &text.as_bytes()[..first]);
        put(area + 512, &text.as_bytes()[first..]);
        disk
    }

    fn found(disk: Vec<u8>) -> Option<Vec<(u64, u64)>> {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&disk).unwrap();
        let file: DiskSource = Arc::new(file);
        let whole = DiskPartition {
            purpose: PartitionPurpose::Other,
            start: 0,
            len: 64 * MIB,
        };
        let found = read_logical_volumes(&file, &whole)?;
        let places = found.iter().map(|place| (place.start, place.len));
        Some(places.collect())
    }

    #[test]
    fn a_contiguous_volume_is_located_at_any_metadata_offset() {
        for from in [512, 3000, 8000] {
            let found = found(physical_volume(TEXT, from));
            assert_eq!(found, Some(vec![(9 * MIB, 16 * MIB)]), "{from}");
        }
    }

    #[test]
    fn a_missing_or_damaged_physical_volume_yields_no_volumes() {
        assert_eq!(found(vec![0; 16 << 10]), None);
        for end in (0..TEXT.len()).step_by(7) {
            // Without a panic; a text that ends early may still say where a volume is.
            let _ = found(physical_volume(&TEXT[..end], 512));
        }
        let deep = "a { ".repeat(10_000);
        assert_eq!(found(physical_volume(&deep[..7000], 512)), None);
    }
}

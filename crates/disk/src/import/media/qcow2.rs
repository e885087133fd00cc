//! qcow2, versions 2 and 3: two levels of tables name the cluster of each part of the disk.
//!
//! Snapshots inside are not read; backing files, external data files, encryption and extended
//! second-level entries are refused.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;

use super::{DISK_BYTES_MAX, MediaError, RawTarget};

const FORM: &str = "qcow2";
/// Covers the version 2 header and the part of the version 3 header that is read.
const HEADER_BYTES: usize = 112;
const OFFSET: u64 = 0x00ff_ffff_ffff_fe00;
const COMPRESSED: u64 = 1 << 62;
const ZERO: u64 = 1;
const CORRUPT: u64 = 1 << 1;
const EXTERNAL: u64 = 1 << 2;
const OTHER_COMPRESSION: u64 = 1 << 3;
const EXTENDED: u64 = 1 << 4;
const UNDERSTOOD: u64 = 1 | CORRUPT | EXTERNAL | OTHER_COMPRESSION | EXTENDED;
const SECTOR: u64 = 512;

fn read_u32_be(bytes: &[u8], at: usize) -> u32 {
    u32::from_be_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

fn read_u64_be(bytes: &[u8], at: usize) -> u64 {
    u64::from_be_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

fn damaged_error(what: &'static str) -> MediaError {
    MediaError::Damaged { form: FORM, what }
}

fn needs_feature_error(what: &'static str) -> MediaError {
    MediaError::Needs { form: FORM, what }
}

/// The parsed header.
struct Qcow2Header<'a> {
    source: &'a File,
    len: u64,
    cluster_bits: u32,
    size: u64,
    l1_at: u64,
    l1_entries: u64,
    zstd: bool,
    zeros: bool,
}

/// Reads the disk.
pub fn read_disk(source: &File, target: &mut RawTarget<'_>) -> Result<u64, MediaError> {
    let image = Qcow2Header::open(source)?;
    target.end(image.size)?;
    let cluster = 1_u64 << image.cluster_bits;
    let per_table = cluster / 8;
    let tables = image.size.div_ceil(cluster * per_table);
    if image.l1_entries < tables {
        return Err(damaged_error("its L1 table is too short"));
    }
    let l1 = image.table(image.l1_at, tables)?;
    for (at, entry) in (0..image.size)
        .step_by(usize::try_from(cluster * per_table).unwrap_or(usize::MAX))
        .zip(&l1)
    {
        let l2_at = entry & OFFSET;
        if l2_at == 0 {
            continue;
        }
        let rest = (image.size - at).div_ceil(cluster).min(per_table);
        for (place, entry) in (0..rest).zip(image.table(l2_at, rest)?) {
            image.cluster(entry, at + place * cluster, target)?;
        }
    }
    Ok(image.size)
}

impl<'a> Qcow2Header<'a> {
    fn open(source: &'a File) -> Result<Qcow2Header<'a>, MediaError> {
        let len = source.metadata().map_err(MediaError::Read)?.len();
        let mut header = [0; HEADER_BYTES];
        let bytes_read = source.read_at(&mut header, 0).map_err(MediaError::Read)?;
        if bytes_read < 72 {
            return Err(damaged_error("its header is truncated"));
        }
        let version = read_u32_be(&header, 4);
        if !(2..=3).contains(&version) {
            return Err(needs_feature_error("has a version other than 2 or 3"));
        }
        if read_u64_be(&header, 8) != 0 {
            return Err(needs_feature_error(
                "has a backing file; to merge the two, run `qemu-img convert -O qcow2 FILE \
                 disk.qcow2`",
            ));
        }
        if read_u32_be(&header, 32) != 0 {
            return Err(needs_feature_error("is encrypted; decrypt it first"));
        }
        let mut zstd = false;
        if version == 3 {
            let features = read_u64_be(&header, 72);
            if features & CORRUPT != 0 {
                return Err(damaged_error(
                    "it is marked as corrupt; run `qemu-img check`",
                ));
            }
            if features & EXTERNAL != 0 {
                return Err(needs_feature_error(
                    "uses an external data file; convert it first",
                ));
            }
            if features & EXTENDED != 0 {
                return Err(needs_feature_error(
                    "uses extended L2 entries; to convert it, run `qemu-img convert -O qcow2 FILE \
                     disk.qcow2`",
                ));
            }
            if features & !UNDERSTOOD != 0 {
                return Err(needs_feature_error("uses unsupported features"));
            }
            if features & OTHER_COMPRESSION != 0 {
                if read_u32_be(&header, 100) <= 104 || header[104] != 1 {
                    return Err(needs_feature_error("uses an unsupported compression type"));
                }
                zstd = true;
            }
        }
        let cluster_bits = read_u32_be(&header, 20);
        if !(9..=21).contains(&cluster_bits) {
            return Err(damaged_error("its clusters have an invalid size"));
        }
        let size = read_u64_be(&header, 24);
        if size > DISK_BYTES_MAX {
            return Err(MediaError::Limit {
                what: "",
                limit: DISK_BYTES_MAX,
            });
        }
        Ok(Qcow2Header {
            source,
            len,
            cluster_bits,
            size,
            l1_at: read_u64_be(&header, 40),
            l1_entries: u64::from(read_u32_be(&header, 36)),
            zstd,
            zeros: version == 3,
        })
    }

    /// `count` entries of a table.
    fn table(&self, at: u64, count: u64) -> Result<Vec<u64>, MediaError> {
        let end = count.checked_mul(8).and_then(|bytes| at.checked_add(bytes));
        if end.is_none_or(|end| end > self.len) {
            return Err(damaged_error("a table is past the end of the file"));
        }
        let mut bytes = vec![0; usize::try_from(count * 8).unwrap_or(0)];
        self.source
            .read_exact_at(&mut bytes, at)
            .map_err(MediaError::Read)?;
        Ok(bytes
            .as_chunks::<8>()
            .0
            .iter()
            .map(|entry| read_u64_be(entry, 0))
            .collect())
    }

    fn cluster(&self, entry: u64, at: u64, target: &mut RawTarget<'_>) -> Result<(), MediaError> {
        let cluster = 1_u64 << self.cluster_bits;
        let some = usize::try_from(cluster.min(self.size - at)).unwrap_or(0);
        if entry & COMPRESSED != 0 {
            let data = self.compressed(entry & !(COMPRESSED | 1 << 63))?;
            return target.put(at, &data[..some]);
        }
        let start = entry & OFFSET;
        if start == 0 || (self.zeros && entry & ZERO != 0) {
            return Ok(());
        }
        // The last cluster may be truncated by the end of the file.
        let there = self.len.saturating_sub(start).min(some as u64);
        if there == 0 {
            return Err(damaged_error("a cluster is past the end of the file"));
        }
        let mut data = vec![0; some];
        let there = usize::try_from(there).unwrap_or(0);
        self.source
            .read_exact_at(&mut data[..there], start)
            .map_err(MediaError::Read)?;
        target.put(at, &data)
    }

    fn compressed(&self, entry: u64) -> Result<Vec<u8>, MediaError> {
        let split = 62 - (self.cluster_bits - 8);
        let start = entry & ((1 << split) - 1);
        let sectors = (entry >> split) + 1;
        let bytes = (sectors * SECTOR).saturating_sub(start % SECTOR);
        let there = self.len.saturating_sub(start).min(bytes);
        if there == 0 {
            return Err(damaged_error("a cluster is past the end of the file"));
        }
        let mut packed = vec![0; usize::try_from(there).unwrap_or(0)];
        self.source
            .read_exact_at(&mut packed, start)
            .map_err(MediaError::Read)?;
        let mut data = vec![0; 1 << self.cluster_bits];
        // The rest of the stream's last sector belongs to other data.
        let unpacked = match self.zstd {
            true => zstd::stream::read::Decoder::with_buffer(packed.as_slice())
                .and_then(|stream| stream.single_frame().read_exact(&mut data)),
            false => flate2::read::DeflateDecoder::new(packed.as_slice()).read_exact(&mut data),
        };
        unpacked.map_err(|err: io::Error| match err.kind() {
            io::ErrorKind::OutOfMemory => MediaError::Read(err),
            _ => damaged_error("a compressed cluster cannot be decompressed"),
        })?;
        Ok(data)
    }
}

//! Writes a disk as qcow2, for QEMU and clouds built on it. Zero clusters take no space.
//!
//! ```text
//! cluster 0  header | 1  refcount table | 2  level 1 table | level 2 tables | data | refcount blocks
//! ```

use std::fs::File;
use std::io;

use oast_platform::files::FileExt;
use oast_platform::sparse::data_extents;

const CLUSTER_BITS: u32 = 16;
const CLUSTER: u64 = 1 << CLUSTER_BITS;
/// Entries of 8 bytes in one cluster.
const ENTRIES: u64 = CLUSTER / 8;
/// Counts of 2 bytes in one cluster.
const COUNTS: u64 = CLUSTER / 2;
/// The flag of a cluster whose refcount is one.
const COPIED: u64 = 1 << 63;
const REFCOUNT_TABLE: u64 = 1;
const LEVEL_1: u64 = 2;
const LEVEL_2: u64 = 3;
const HEADER_BYTES: u32 = 104;

/// Writes the raw disk of `len` bytes to the new file `out`.
///
/// # Errors
/// A file cannot be read or written, or the disk exceeds the 4 TiB that one cluster of tables can
/// address.
pub fn write_qcow2(raw: &File, len: u64, out: &File) -> io::Result<()> {
    let clusters = len.div_ceil(CLUSTER);
    let tables = clusters.div_ceil(ENTRIES);
    if tables > ENTRIES {
        return Err(io::Error::new(
            io::ErrorKind::FileTooLarge,
            "the qcow2 writer supports at most 4 TiB",
        ));
    }
    let mut next = LEVEL_2 + tables;
    let mut map = vec![0_u64; to_usize(tables * ENTRIES)];
    let mut piece = vec![0; to_usize(CLUSTER)];
    for extent in data_extents(raw)? {
        for cluster in extent.start / CLUSTER..extent.end.div_ceil(CLUSTER) {
            let start = cluster * CLUSTER;
            let size = to_usize(CLUSTER.min(len - start));
            piece.fill(0);
            raw.read_exact_at(&mut piece[..size], start)?;
            // The last cluster of one extent may be the first of the next.
            if map[to_usize(cluster)] != 0 || oast_platform::sparse::is_zero(&piece) {
                continue;
            }
            out.write_all_at(&piece, next * CLUSTER)?;
            map[to_usize(cluster)] = (next * CLUSTER) | COPIED;
            next += 1;
        }
    }
    let level_1 = (0..tables).map(|table| ((LEVEL_2 + table) * CLUSTER) | COPIED);
    write_table(out, LEVEL_1, level_1)?;
    write_table(out, LEVEL_2, map.into_iter())?;

    // The blocks count themselves, too.
    let blocks = next.div_ceil(COUNTS - 1);
    let all = next + blocks;
    write_table(
        out,
        REFCOUNT_TABLE,
        (next..all).map(|block| block * CLUSTER),
    )?;
    let mut counts = vec![0; to_usize(blocks * CLUSTER)];
    for count in counts.as_chunks_mut::<2>().0.iter_mut().take(to_usize(all)) {
        count[1] = 1;
    }
    out.write_all_at(&counts, next * CLUSTER)?;
    out.write_all_at(&encode_header(len, tables), 0)
}

/// Numbers of clusters and entries come from a disk of at most 4 TiB.
fn to_usize(number: u64) -> usize {
    usize::try_from(number).expect("64-bit host")
}

fn write_table(out: &File, cluster: u64, entries: impl Iterator<Item = u64>) -> io::Result<()> {
    let bytes: Vec<u8> = entries.flat_map(u64::to_be_bytes).collect();
    out.write_all_at(&bytes, cluster * CLUSTER)
}

fn encode_header(len: u64, tables: u64) -> Vec<u8> {
    let mut header = Vec::with_capacity(to_usize(CLUSTER));
    let tables = u32::try_from(tables).expect("at most 8192");
    header.extend(b"QFI\xfb");
    header.extend(3_u32.to_be_bytes());
    // No backing file.
    header.extend([0; 12]);
    header.extend(CLUSTER_BITS.to_be_bytes());
    header.extend(len.to_be_bytes());
    // Not encrypted.
    header.extend([0; 4]);
    header.extend(tables.to_be_bytes());
    header.extend((LEVEL_1 * CLUSTER).to_be_bytes());
    header.extend((REFCOUNT_TABLE * CLUSTER).to_be_bytes());
    header.extend(1_u32.to_be_bytes());
    // No snapshots and no features.
    header.extend([0; 12 + 24]);
    // Counts have 2^4 bits.
    header.extend(4_u32.to_be_bytes());
    header.extend(HEADER_BYTES.to_be_bytes());
    header.resize(to_usize(CLUSTER), 0);
    header
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// Disks of every kind of edge, against qemu's own tool.
    #[test]
    fn qemu_reads_the_same_disk() {
        if !oast_daemon::testing::have_program("qemu-img") {
            return;
        }
        let folder = tempfile::tempdir().unwrap();
        let [raw, qcow2] = ["disk.raw", "disk.qcow2"].map(|name| folder.path().join(name));
        let mib = 1 << 20;
        let disks: [(u64, &[u64]); 4] = [
            (mib, &[]),
            (mib + 512, &[0, mib]),
            (
                600 * mib,
                &[0, 65_535, 65_536, 512 * mib - 1, 512 * mib, 600 * mib - 1],
            ),
            // More clusters than one block of counts has.
            (2200 * mib, &[2199 * mib]),
        ];
        for (len, bytes) in disks {
            let disk = File::options()
                .read(true)
                .write(true)
                .create(true)
                .truncate(true)
                .open(&raw)
                .unwrap();
            disk.set_len(len).unwrap();
            for at in bytes {
                disk.write_all_at(&[7], *at).unwrap();
            }
            let out = File::create(&qcow2).unwrap();
            write_qcow2(&disk, len, &out).unwrap();
            let judge = |args: &[&str]| {
                let said = Command::new("qemu-img").args(args).output().unwrap();
                assert!(said.status.success(), "{len}: {said:?}");
                String::from_utf8(said.stdout).unwrap()
            };
            let [raw, qcow2] = [&raw, &qcow2].map(|path| path.to_str().unwrap());
            judge(&["check", "-f", "qcow2", qcow2]);
            judge(&["compare", "-f", "raw", "-F", "qcow2", raw, qcow2]);
            let size = format!("({len} bytes)");
            assert!(judge(&["info", "-f", "qcow2", qcow2]).contains(&size));
        }
    }
}

//! The package headers in rpm's database.

use super::content::array_at;
use super::finding::{FileFinding, FoundPackage, Parsed};
use super::{rpm_store, system};
use crate::package::Ecosystem;

const NAME: u32 = 1000;
const VERSION: u32 = 1001;
const RELEASE: u32 = 1002;
const EPOCH: u32 = 1003;
const LICENSE: u32 = 1014;
const ARCH: u32 = 1022;
const SOURCE_RPM: u32 = 1044;
const FOLDER_INDEXES: u32 = 1116;
const FILE_NAMES: u32 = 1117;
const FOLDER_NAMES: u32 = 1118;
/// The length of an entry in a header's index: tag, type, offset and count.
const ENTRY_BYTES: usize = 16;

pub(super) fn parse_rpm_database(bytes: &[u8]) -> Parsed<Option<FileFinding>> {
    let blobs =
        rpm_store::read_header_blobs(bytes).ok_or("it is damaged, or in an unknown format")?;
    let (mut packages, mut owned) = (Vec::new(), Vec::new());
    for blob in &blobs {
        let header = Header::parse(blob).ok_or("it has a damaged header")?;
        packages.extend(header.package());
        owned.extend(
            header
                .files()
                .filter(|path| system::is_patched_library(path)),
        );
    }
    Ok(FileFinding::listing(packages, owned))
}

struct Header<'h> {
    index: &'h [u8],
    data: &'h [u8],
}

fn number_at(bytes: &[u8], offset: usize) -> Option<usize> {
    usize::try_from(u32::from_be_bytes(array_at(bytes, offset)?)).ok()
}

impl<'h> Header<'h> {
    fn parse(blob: &'h [u8]) -> Option<Header<'h>> {
        let index_bytes = number_at(blob, 0)?.checked_mul(ENTRY_BYTES)?;
        let (index, data) = blob.get(8..)?.split_at_checked(index_bytes)?;
        Some(Header { index, data })
    }

    /// The data from a tag's first value on, and its number of values.
    fn values(&self, tag: u32) -> Option<(&'h [u8], usize)> {
        let mut entries = self.index.chunks(ENTRY_BYTES);
        let entry = entries.find(|entry| entry.starts_with(&tag.to_be_bytes()))?;
        Some((
            self.data.get(number_at(entry, 8)?..)?,
            number_at(entry, 12)?,
        ))
    }

    fn texts(&self, tag: u32) -> Vec<&'h str> {
        let (data, count) = self.values(tag).unwrap_or_default();
        let texts = data.split(|byte| *byte == 0).take(count);
        texts
            .map(|text| std::str::from_utf8(text).unwrap_or_default())
            .collect()
    }

    fn text(&self, tag: u32) -> Option<&'h str> {
        self.texts(tag).first().copied()
    }

    fn package(&self) -> Option<FoundPackage> {
        // rpm stores imported keys as packages.
        let name = self.text(NAME).filter(|name| *name != "gpg-pubkey")?;
        let epoch = self.values(EPOCH).and_then(|(data, _)| number_at(data, 0));
        let epoch = epoch.map(|epoch| format!("{epoch}:")).unwrap_or_default();
        let version = format!("{epoch}{}-{}", self.text(VERSION)?, self.text(RELEASE)?);
        let upstream = self.text(SOURCE_RPM);
        let source = upstream.and_then(|file| file.rsplitn(3, '-').nth(2));
        Some(FoundPackage {
            arch: self.text(ARCH).unwrap_or_default().to_owned(),
            source: source.filter(|source| *source != name).map(str::to_owned),
            upstream: upstream.map(str::to_owned),
            ..FoundPackage::new(Ecosystem::Rpm, name, &version)?.licensed(self.text(LICENSE))
        })
    }

    /// The package's paths, without the leading slash.
    fn files(&self) -> impl Iterator<Item = String> {
        let folders = self.texts(FOLDER_NAMES);
        let (indexes, _) = self.values(FOLDER_INDEXES).unwrap_or_default();
        let names = self.texts(FILE_NAMES).into_iter().enumerate();
        names.filter_map(move |(number, name)| {
            let folder = folders.get(number_at(indexes, number * 4)?)?;
            Some(format!("{}{name}", folder.trim_start_matches('/')))
        })
    }
}

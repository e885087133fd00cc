//! Java archives with the archives inside them, and the packages in Yarn's cache.

use std::borrow::Cow;
use std::io::Read;

use flate2::bufread::DeflateDecoder;
use rawzip::{CompressionMethod, ZipArchive, ZipFileHeaderRecord, ZipSliceArchive};

use super::content::{BYTES_MAX, text_of};
use super::finding::{FoundPackage, Parsed};
use super::manifests;
use super::maven::JarMetadata;

/// Maximum nesting: a JAR in a WAR in an EAR, and one to spare.
const DEPTH_MAX: usize = 4;
/// Maximum bytes of the entries that are read from one file, which stops archive bombs.
const UNPACKED_MAX: u64 = 2 * BYTES_MAX;

pub(super) fn is_java(name: &str) -> bool {
    let extension = name.rsplit_once('.').map(|(_, extension)| extension);
    matches!(extension, Some("jar" | "war" | "ear" | "hpi" | "jpi"))
}

pub(super) fn find_archive_packages(path: &str, bytes: &[u8]) -> Parsed<Vec<FoundPackage>> {
    let mut search = ArchiveSearch {
        found: Vec::new(),
        bytes_left: UNPACKED_MAX,
    };
    search.visit(path, "", bytes, 1)?;
    Ok(search.found)
}

struct ArchiveSearch {
    found: Vec<FoundPackage>,
    bytes_left: u64,
}

impl ArchiveSearch {
    /// `path` is the archive's name in its parent, and `inside` its place in the outermost one.
    fn visit(&mut self, path: &str, inside: &str, bytes: &[u8], depth: usize) -> Parsed<()> {
        let archive = ZipArchive::from_slice(bytes).map_err(|err| err.to_string())?;
        let mut jar = JarMetadata::default();
        for entry in archive.entries() {
            let entry = entry.map_err(|err| err.to_string())?;
            let name = String::from_utf8_lossy(entry.file_path().as_bytes());
            let is_npm = |folder: &str| manifests::is_npm_package(folder);
            if name == "META-INF/MANIFEST.MF" {
                jar.manifest = text_of(&self.unpack(&archive, &entry)?);
            } else if name.ends_with("/pom.properties") && name.contains("META-INF/maven/") {
                jar.add_pom(&text_of(&self.unpack(&archive, &entry)?));
            } else if is_java(&name) && depth < DEPTH_MAX {
                let nested = self.unpack(&archive, &entry)?;
                // An entry that only has an archive's name must not hide the others.
                let _ = self.visit(&name, &format!("{inside}!/{name}"), &nested, depth + 1);
            } else if name.starts_with("node_modules/")
                && name.strip_suffix("/package.json").is_some_and(is_npm)
            {
                let text = text_of(&self.unpack(&archive, &entry)?);
                self.found
                    .extend(manifests::parse_npm_manifest(&name, &text)?);
            }
        }
        if is_java(path) {
            for package in jar.artifacts(path) {
                let inside = inside.to_owned();
                self.found.push(FoundPackage { inside, ..package });
            }
        }
        Ok(())
    }

    fn unpack<'a>(
        &mut self,
        archive: &'a ZipSliceArchive<&[u8]>,
        entry: &ZipFileHeaderRecord<'_>,
    ) -> Parsed<Cow<'a, [u8]>> {
        let packed = archive.get_entry(entry.wayfinder());
        let packed = packed.map_err(|err| err.to_string())?.data();
        let (method, limit) = (entry.compression_method(), self.bytes_left.min(BYTES_MAX));
        let content = if method == CompressionMethod::STORE {
            Cow::Borrowed(packed)
        } else if method == CompressionMethod::DEFLATE {
            let mut content = Vec::new();
            let mut decoder = DeflateDecoder::new(packed).take(limit + 1);
            let read = decoder.read_to_end(&mut content);
            if let Err(err) = read {
                self.bytes_left = self.bytes_left.saturating_sub(content.len() as u64);
                return Err(err.to_string());
            }
            Cow::Owned(content)
        } else {
            return Err(format!("an entry is compressed with {method}"));
        };
        let len = content.len() as u64;
        self.bytes_left = self.bytes_left.saturating_sub(len);
        match len > limit {
            true => Err("its entries are too large to unpack".to_owned()),
            false => Ok(content),
        }
    }
}

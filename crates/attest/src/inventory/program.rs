//! The dependencies that Go and Rust compilers record in ELF programs.

use std::collections::BTreeSet;
use std::io::Read;

use flate2::bufread::ZlibDecoder;
use object::elf::{FileHeader32, FileHeader64};
use object::read::elf::{FileHeader, SectionHeader};
use object::{Endianness, ReadCache};
use serde::Deserialize;

use super::content::{FileContent, array_at};
use super::finding::{FoundPackage, Parsed};
use crate::package::Ecosystem;

/// Maximum size of a list of dependencies.
const LIST_MAX: u64 = 8 << 20;
const GO_MAGIC: &[u8] = b"\xff Go buildinf:";
/// The length of the header of Go's build information.
const GO_HEADER_BYTES: usize = 32;
/// The length of the markers around Go's list of modules.
const GO_MARKER_BYTES: usize = 16;
/// In Cargo's home, this is followed by a directory for the registry and one for the crate.
const CARGO_SOURCES: &[u8] = b"registry/src/";
/// Those two directories fit into this many bytes.
const CARGO_FOLDERS_BYTES: usize = 256;

/// A section with content.
struct Section {
    name: Vec<u8>,
    address: u64,
    offset: u64,
    size: u64,
}

pub(super) fn find_embedded_packages(file: &mut FileContent<'_>) -> Parsed<Vec<FoundPackage>> {
    let sections = match file.part(0, 5)?.as_slice() {
        b"\x7fELF\x01" => elf_sections::<FileHeader32<Endianness>>(file),
        b"\x7fELF\x02" => elf_sections::<FileHeader64<Endianness>>(file),
        _ => None,
    };
    // A program runs without a valid section table, so its absence is no damage.
    let sections = sections.unwrap_or_default();
    let find_section = |name: &str| sections.iter().find(|one| one.name == name.as_bytes());
    let mut found_packages = Vec::new();
    if let Some(section) = find_section(".go.buildinfo") {
        let info = file.part(section.offset, section.size.min(LIST_MAX))?;
        let texts = go_texts(file, &sections, &info);
        let (release, modules) = texts.ok_or("its Go build information is damaged")?;
        found_packages = go_modules(&release, &modules);
    }
    if let Some(section) = find_section(".dep-v0") {
        found_packages.extend(audited_crates(&file.part(section.offset, section.size)?)?);
    } else if let (Some(comment), Some(data)) = (find_section(".comment"), find_section(".rodata"))
    {
        let compilers = file.part(comment.offset, comment.size.min(LIST_MAX))?;
        if memchr::memmem::find(&compilers, b"rustc version").is_some() {
            found_packages.extend(mentioned_crates(&file.part(data.offset, data.size)?));
        }
    }
    Ok(found_packages)
}

fn elf_sections<Elf: FileHeader<Endian = Endianness>>(
    file: &mut FileContent<'_>,
) -> Option<Vec<Section>> {
    let cache = ReadCache::new(file);
    let header = Elf::parse(&cache).ok()?;
    let endian = header.endian().ok()?;
    let table = header.sections(endian, &cache).ok()?;
    let sections = table.iter().filter_map(|section| {
        let (offset, size) = section.file_range(endian)?;
        Some(Section {
            name: table.section_name(endian, section).ok()?.to_vec(),
            address: section.sh_addr(endian).into(),
            offset,
            size,
        })
    });
    Some(sections.collect())
}

/// The Go release that built a program, and its list of modules.
fn go_texts(
    file: &mut FileContent<'_>,
    sections: &[Section],
    info: &[u8],
) -> Option<(String, String)> {
    let [pointer_bytes, flags] = array_at(info.strip_prefix(GO_MAGIC)?, 0)?;
    let (release, modules) = if flags & 2 != 0 {
        let mut rest = info.get(GO_HEADER_BYTES..)?;
        (
            take_length_prefixed(&mut rest)?.to_vec(),
            take_length_prefixed(&mut rest)?.to_vec(),
        )
    } else {
        // Before Go 1.18, the header points to two strings, each an address and a length.
        let word = |bytes: &[u8], index: usize| match pointer_bytes {
            4 => array_at(bytes, index * 4).map(|word| u64::from(u32::from_le_bytes(word))),
            _ => array_at(bytes, index * 8).map(u64::from_le_bytes),
        };
        let mut memory = |address: u64, len: u64| {
            let offset = sections.iter().find_map(|one| {
                let within = address.checked_sub(one.address)?;
                (within < one.size).then(|| one.offset.saturating_add(within))
            });
            file.part(offset?, len.min(LIST_MAX)).ok()
        };
        let mut string = |index: usize| {
            let header = memory(word(&info[GO_MAGIC.len() + 2..], index)?, 16)?;
            memory(word(&header, 0)?, word(&header, 1)?)
        };
        (string(0)?, string(1).unwrap_or_default())
    };
    let end = modules.len().saturating_sub(GO_MARKER_BYTES);
    let modules = modules.get(GO_MARKER_BYTES..end).unwrap_or_default();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    Some((text(&release), text(modules)))
}

/// Takes bytes that follow their length, which is a little-endian base-128 number.
fn take_length_prefixed<'b>(bytes: &mut &'b [u8]) -> Option<&'b [u8]> {
    let all: &'b [u8] = bytes;
    let digits = all.iter().take(4).position(|byte| byte & 0x80 == 0)? + 1;
    let (number, rest) = all.split_at(digits);
    let len = number
        .iter()
        .rfold(0, |len, byte| (len << 7) | usize::from(byte & 0x7f));
    let (head, rest) = rest.split_at_checked(len)?;
    *bytes = rest;
    Some(head)
}

fn go_modules(release: &str, modules: &str) -> Vec<FoundPackage> {
    // Experiments follow the number after a space or a dash.
    let release = release
        .split([' ', '-'])
        .next()
        .filter(|one| one.starts_with("go"));
    let mut module_versions: Vec<(&str, &str)> = Vec::from_iter(release.map(|one| ("stdlib", one)));
    for line in modules.lines() {
        let fields: Vec<&str> = line.split('\t').collect();
        match fields[..] {
            ["mod" | "dep", path, version, ..] => module_versions.push((path, version)),
            // A replacement by a local directory has no version, and the original stays listed.
            ["=>", path, version, ..] if version.starts_with('v') => {
                module_versions.pop();
                module_versions.push((path, version));
            }
            _ => {}
        }
    }
    let released = module_versions
        .into_iter()
        .filter(|(_, version)| *version != "(devel)");
    released
        .filter_map(|(path, version)| FoundPackage::new(Ecosystem::Golang, path, version))
        .collect()
}

/// The list that `cargo auditable` embeds, without the crates that only ran during the build.
fn audited_crates(packed: &[u8]) -> Parsed<Vec<FoundPackage>> {
    #[derive(Deserialize)]
    struct List {
        packages: Vec<Audited>,
    }
    #[derive(Deserialize)]
    struct Audited {
        name: String,
        version: String,
        #[serde(default)]
        kind: String,
    }
    let damaged = |why: String| format!("its list of crates is damaged: {why}");
    let mut text = Vec::new();
    let read = ZlibDecoder::new(packed)
        .take(LIST_MAX)
        .read_to_end(&mut text);
    read.map_err(|err| damaged(err.to_string()))?;
    let list: List = serde_json::from_slice(&text).map_err(|err| damaged(err.to_string()))?;
    let linked = list.packages.iter().filter(|one| one.kind != "build");
    let found_packages =
        linked.filter_map(|one| FoundPackage::new(Ecosystem::Cargo, &one.name, &one.version));
    Ok(found_packages.collect())
}

/// The crates whose source files a program's panic messages name. Crates that cannot panic are missed.
fn mentioned_crates(data: &[u8]) -> Vec<FoundPackage> {
    let folders = memchr::memmem::find_iter(data, CARGO_SOURCES).filter_map(|start| {
        let rest = &data[start + CARGO_SOURCES.len()..];
        let rest = &rest[..rest.len().min(CARGO_FOLDERS_BYTES)];
        let mut parts = rest.splitn(3, |byte| *byte == b'/');
        let folder = parts.nth(1)?;
        parts.next().and_then(|_| std::str::from_utf8(folder).ok())
    });
    let found_packages = folders
        .collect::<BTreeSet<&str>>()
        .into_iter()
        .filter_map(|folder| {
            // Names have no dots, so the version starts after the last dash before the first one.
            let (name, major) = folder.split_once('.')?.0.rsplit_once('-')?;
            major.parse::<u64>().ok()?;
            FoundPackage::new(Ecosystem::Cargo, name, &folder[name.len() + 1..])
        });
    found_packages.collect()
}

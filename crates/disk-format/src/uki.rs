//! The unified kernel image: a systemd stub with the kernel, the initrd and the command line as
//! further PE sections.

/// A section that the stub looks for.
#[derive(Debug, Clone, Copy)]
pub struct UkiSection<'a> {
    /// At most eight bytes, with its dot.
    pub name: &'a str,
    pub data: &'a [u8],
}

/// Why the sections could not be added to a stub, or why a file is not a unified image.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UkiError {
    #[error("it is not a 64-bit PE program ({0})")]
    NotPe(&'static str),
    #[error("its header has no room for {0} more sections; use another stub")]
    NoRoom(usize),
    #[error("section {0} is larger than a PE file can hold")]
    TooLarge(String),
    #[error("section {0} overlaps another or extends past the end of the file")]
    Overlap(String),
}

const SECTION_BYTES: usize = 40;
/// Initialized data, readable.
const CHARACTERISTICS: u32 = 0x4000_0040;

/// The offsets of the parts of a PE header.
struct PeHeader {
    coff: usize,
    optional: usize,
    table: usize,
    count: usize,
}

/// One row of the section table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SectionRow {
    pub name: String,
    pub virtual_size: u32,
    pub virtual_address: u32,
    pub file_size: u32,
    pub file_offset: u32,
}

fn read_u32_le(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(bytes.get(at..at + 4)?.try_into().ok()?))
}

fn read_u16_le(bytes: &[u8], at: usize) -> Option<usize> {
    Some(u16::from_le_bytes(bytes.get(at..at + 2)?.try_into().ok()?).into())
}

fn parse_pe_header(pe: &[u8]) -> Result<PeHeader, UkiError> {
    if pe.get(..2) != Some(b"MZ") {
        return Err(UkiError::NotPe("no MZ signature"));
    }
    let at = read_u32_le(pe, 0x3c).ok_or(UkiError::NotPe("truncated"))? as usize;
    if pe.get(at..at + 4) != Some(b"PE\0\0") {
        return Err(UkiError::NotPe("no PE signature"));
    }
    let coff = at + 4;
    let count = read_u16_le(pe, coff + 2).ok_or(UkiError::NotPe("truncated"))?;
    let size = read_u16_le(pe, coff + 16).ok_or(UkiError::NotPe("truncated"))?;
    let optional = coff + 20;
    if read_u16_le(pe, optional) != Some(0x20b) || size < 68 {
        return Err(UkiError::NotPe("not PE32+"));
    }
    Ok(PeHeader {
        coff,
        optional,
        table: optional + size,
        count,
    })
}

/// The section table.
pub fn section_table(pe: &[u8]) -> Result<Vec<SectionRow>, UkiError> {
    let header = parse_pe_header(pe)?;
    let mut rows = Vec::new();
    for at in 0..header.count {
        let row = header.table + at * SECTION_BYTES;
        let name = pe.get(row..row + 8).ok_or(UkiError::NotPe("truncated"))?;
        let get = |offset| read_u32_le(pe, row + offset).ok_or(UkiError::NotPe("truncated"));
        rows.push(SectionRow {
            name: String::from_utf8_lossy(name)
                .trim_end_matches('\0')
                .to_owned(),
            virtual_size: get(8)?,
            virtual_address: get(12)?,
            file_size: get(16)?,
            file_offset: get(20)?,
        });
    }
    Ok(rows)
}

/// The PE machine type of a program: 0x8664 is x86-64, 0xaa64 is arm64.
pub fn machine_type(pe: &[u8]) -> Option<u16> {
    let header = parse_pe_header(pe).ok()?;
    u16::try_from(read_u16_le(pe, header.coff)?).ok()
}

/// The contents of a program's certificate table. `None` if the program is unsigned.
pub fn certificate_table(pe: &[u8]) -> Option<&[u8]> {
    /// The fifth data directory. The directories have eight bytes each and follow the fields of a
    /// 64-bit optional header.
    const CERTIFICATES: usize = 112 + 4 * 8;
    let header = parse_pe_header(pe).ok()?;
    let row = header.optional + CERTIFICATES;
    if row + 8 > header.table {
        return None;
    }
    let (start, length) = (
        read_u32_le(pe, row)? as usize,
        read_u32_le(pe, row + 4)? as usize,
    );
    let table = pe.get(start..start.checked_add(length)?)?;
    (!table.is_empty()).then_some(table)
}

/// Checks that the sections are inside the file and do not overlap, in memory or in the file.
/// `head` is the beginning of the file, which has `len` bytes.
pub fn check_sections(head: &[u8], len: u64) -> Result<Vec<SectionRow>, UkiError> {
    let rows = section_table(head)?;
    let overlap = |row: &SectionRow| Err(UkiError::Overlap(row.name.clone()));
    for (at, row) in rows.iter().enumerate() {
        if u64::from(row.file_offset) + u64::from(row.file_size) > len {
            return overlap(row);
        }
        for other in &rows[..at] {
            let apart = |a: u32, a_len: u32, b: u32, b_len: u32| {
                u64::from(a) + u64::from(a_len) <= u64::from(b)
                    || u64::from(b) + u64::from(b_len) <= u64::from(a)
            };
            if !apart(
                row.virtual_address,
                row.virtual_size,
                other.virtual_address,
                other.virtual_size,
            ) || !apart(
                row.file_offset,
                row.file_size,
                other.file_offset,
                other.file_size,
            ) {
                return overlap(row);
            }
        }
    }
    Ok(rows)
}

/// Appends the sections `added` to `stub`. Each starts at an aligned offset after all previous
/// sections, both in memory and in the file.
pub fn build(stub: &[u8], added: &[UkiSection<'_>]) -> Result<Vec<u8>, UkiError> {
    let header = parse_pe_header(stub)?;
    let rows = check_sections(stub, stub.len() as u64)?;
    let get =
        |offset| read_u32_le(stub, header.optional + offset).ok_or(UkiError::NotPe("truncated"));
    let memory_step = get(32)?.max(1);
    let file_step = get(36)?.max(1);
    let end_of_table = header.table + (header.count + added.len()) * SECTION_BYTES;
    let first_data = rows
        .iter()
        .filter(|row| row.file_size > 0)
        .map(|row| row.file_offset)
        .min();
    if end_of_table > first_data.unwrap_or(get(60)?).min(get(60)?) as usize {
        return Err(UkiError::NoRoom(added.len()));
    }
    // Growing it would hold two copies of the kernel.
    let padded = |data: &[u8]| data.len().next_multiple_of(file_step as usize);
    let added_bytes: usize = added.iter().map(|section| padded(section.data)).sum();
    let mut pe = Vec::with_capacity(padded(stub) + added_bytes);
    pe.extend_from_slice(stub);
    let mut address = rows
        .iter()
        .map(|row| {
            row.virtual_address
                .saturating_add(row.virtual_size.max(row.file_size))
        })
        .max()
        .unwrap_or(memory_step);
    for (at, section) in added.iter().enumerate() {
        let large = || UkiError::TooLarge(section.name.to_owned());
        address = address
            .checked_next_multiple_of(memory_step)
            .ok_or_else(large)?;
        let offset = pe.len().next_multiple_of(file_step as usize);
        let size = u32::try_from(section.data.len()).map_err(|_| large())?;
        pe.resize(offset, 0);
        pe.extend_from_slice(section.data);
        pe.resize(pe.len().next_multiple_of(file_step as usize), 0);
        let file_size = u32::try_from(pe.len() - offset).map_err(|_| large())?;

        let mut row = [0; SECTION_BYTES];
        let name = section.name.as_bytes();
        row[..name.len().min(8)].copy_from_slice(&name[..name.len().min(8)]);
        row[8..12].copy_from_slice(&size.to_le_bytes());
        row[12..16].copy_from_slice(&address.to_le_bytes());
        row[16..20].copy_from_slice(&file_size.to_le_bytes());
        row[20..24].copy_from_slice(&u32::try_from(offset).map_err(|_| large())?.to_le_bytes());
        row[36..40].copy_from_slice(&CHARACTERISTICS.to_le_bytes());
        let place = header.table + (header.count + at) * SECTION_BYTES;
        pe[place..place + SECTION_BYTES].copy_from_slice(&row);
        address = address.checked_add(size).ok_or_else(large)?;
    }
    let count =
        u16::try_from(header.count + added.len()).expect("a table of rows that fit in a header");
    pe[header.coff + 2..header.coff + 4].copy_from_slice(&count.to_le_bytes());
    let image = address
        .checked_next_multiple_of(memory_step)
        .ok_or_else(|| UkiError::TooLarge("(all)".to_owned()))?;
    pe[header.optional + 56..header.optional + 60].copy_from_slice(&image.to_le_bytes());
    // The checksum is optional for EFI programs, a stale one is worse than none.
    pe[header.optional + 64..header.optional + 68].fill(0);
    check_sections(&pe, pe.len() as u64)?;
    Ok(pe)
}

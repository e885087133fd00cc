//! Lists the files of an initial RAM disk: concatenated cpio archives, the last usually compressed.

use std::io::Read;

/// Unpacked, an initrd has some 50 to 200 MiB.
const UNPACKED_MAX: u64 = 1 << 30;
/// Maximum nesting depth of compressed archives.
const NESTED_MAX: u32 = 2;
const HEADER_BYTES: usize = 110;

/// Receives a path and its content.
pub type FileVisitor<'v> = dyn FnMut(&str, &[u8]) + 'v;

/// Shows every file of an initrd to `visit`. `Err` explains why they cannot be listed.
pub fn visit_files(bytes: &[u8], visit: &mut FileVisitor<'_>) -> Result<(), String> {
    visit_archives(bytes, 0, visit)
}

fn visit_archives(mut bytes: &[u8], depth: u32, visit: &mut FileVisitor<'_>) -> Result<(), String> {
    loop {
        let zeros = bytes.iter().take_while(|byte| **byte == 0).count();
        bytes = &bytes[zeros..];
        match bytes {
            [] => return Ok(()),
            [b'0', b'7', b'0', b'7', b'0', b'1' | b'2', ..] => {
                bytes = read_cpio_archive(bytes, visit)?
            }
            _ if depth >= NESTED_MAX => {
                return Err("it has too many layers of compression".to_owned());
            }
            _ => return visit_archives(&decompress_archive(bytes)?, depth + 1, visit),
        }
    }
}

fn decompress_archive(bytes: &[u8]) -> Result<Vec<u8>, String> {
    let mut plain = Vec::new();
    let reader: Box<dyn Read + '_> = match bytes {
        [0x1f, 0x8b, ..] => Box::new(flate2::read::GzDecoder::new(bytes)),
        [0xfd, b'7', b'z', ..] => Box::new(liblzma::read::XzDecoder::new(bytes)),
        [0x28, 0xb5, 0x2f, 0xfd, ..] => {
            Box::new(zstd::stream::read::Decoder::new(bytes).map_err(|err| err.to_string())?)
        }
        [0x02, 0x21, 0x4c, 0x18, ..] => {
            return Err("it is compressed with lz4, which is not supported".to_owned());
        }
        _ => return Err("it is not a cpio archive in a supported compression format".to_owned()),
    };
    let mut reader = reader.take(UNPACKED_MAX);
    // Some decoders report trailing padding as an error after they have decompressed everything.
    match reader.read_to_end(&mut plain) {
        Err(err) if plain.is_empty() => Err(err.to_string()),
        _ if plain.len() as u64 >= UNPACKED_MAX => Err("it exceeds the limit of 1 GiB".to_owned()),
        _ => Ok(plain),
    }
}

/// Reads one archive and returns the remaining bytes.
fn read_cpio_archive<'b>(bytes: &'b [u8], visit: &mut FileVisitor<'_>) -> Result<&'b [u8], String> {
    let cut = || "it is truncated".to_owned();
    let mut at = 0_usize;
    loop {
        let header = bytes.get(at..at + HEADER_BYTES).ok_or_else(cut)?;
        let field = |place: usize| {
            let digits = std::str::from_utf8(&header[6 + place * 8..14 + place * 8]).ok()?;
            usize::from_str_radix(digits, 16).ok()
        };
        let damaged = || "one of its entries is damaged".to_owned();
        let (size, name) = (
            field(6).ok_or_else(damaged)?,
            field(11).ok_or_else(damaged)?,
        );
        let start = at + HEADER_BYTES;
        let text = bytes.get(start..start + name).ok_or_else(cut)?;
        let text = String::from_utf8_lossy(text)
            .trim_end_matches('\0')
            .to_owned();
        let content = (start + name).next_multiple_of(4);
        at = (content + size).next_multiple_of(4);
        if text == "TRAILER!!!" {
            return Ok(bytes.get(at..).unwrap_or_default());
        }
        if at > bytes.len() {
            return Err(cut());
        }
        let path = text.trim_start_matches("./").trim_start_matches('/');
        visit(path, &bytes[content..content + size]);
    }
}

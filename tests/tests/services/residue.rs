//! Searches everything that a farm has written for a secret.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use oast_tests::farm::Farm;

/// The start of a compressed chunk's header, and the header's length.
const COMPRESSED: &[u8] = b"OASTCHK1\x01";
const HEADER: usize = 16;

/// The files in which an instance keeps what its services print.
pub const INSTANCE_LOGS: &[&str] = &["*.journal"];

/// Fails if the text is in a file of the farm: its state, snapshots, store, disks and logs. Files
/// whose names match `except` are left out.
pub fn search(farm: &Farm, secret: &str, except: &[&str]) -> Result<()> {
    let folder = tempfile::tempdir_in(farm.folder())?;
    let backup = folder.path().join("searched.oast").display().to_string();
    farm.cli()
        .good(&["operator", "snapshot", "save", &backup])?;
    let mut grep = Command::new("grep");
    grep.args([
        "--recursive",
        "--files-with-matches",
        "--fixed-strings",
        "--devices=skip",
    ]);
    let found = grep
        .args(except.iter().map(|name| format!("--exclude={name}")))
        .arg(secret)
        .arg(farm.folder())
        .env("LC_ALL", "C")
        .output()?;
    let files = String::from_utf8_lossy(&found.stdout);
    ensure!(files.is_empty(), "a secret is stored in:\n{files}");
    let chunks = search_chunks(&farm.folder().join("store/chunks"), secret)?;
    ensure!(chunks > 0, "the store has no compressed chunk");
    Ok(())
}

/// Searches the compressed chunks below a folder, and returns their number.
fn search_chunks(folder: &Path, secret: &str) -> Result<usize> {
    let mut count = 0;
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() {
            count += search_chunks(&path, secret)?;
            continue;
        }
        let stored = fs::read(&path)?;
        if stored.starts_with(COMPRESSED) {
            let raw = zstd::decode_all(&stored[HEADER..])?;
            let is_found = memchr::memmem::find(&raw, secret.as_bytes()).is_some();
            ensure!(!is_found, "a secret is stored in {}", path.display());
            count += 1;
        }
    }
    Ok(count)
}

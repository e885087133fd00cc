//! The cleanup records of a farm whose store is in an account. With a folder they are files, which
//! workers may write directly. [`super::cleanup`] decides who may change one.

use serde::{Deserialize, Serialize};

use crate::state::{CommandRejection, CommandReply, Ledger};

/// Records of the farm. Each lives until its Azure resources are deleted.
const RECORDS_MAX: usize = 50_000;
/// Bytes of one record, which lists a few resource paths.
const TEXT_BYTES_MAX: usize = 64 << 10;
/// Bytes of a name.
const NAME_BYTES_MAX: usize = 200;

/// Writes or removes a cleanup record. The last write wins.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CleanupWrite {
    /// The record's name.
    pub name: String,
    /// Its JSON, kept as the worker wrote it; None removes it.
    pub text: Option<String>,
    /// Whether it copies from the folder, which is refused after the migration.
    pub is_import: bool,
}

impl Ledger {
    /// The names and texts of all cleanup records, in order.
    pub fn cleanup_records(&self) -> impl Iterator<Item = (&str, &str)> {
        let records = self.cleanup_records.iter();
        records.map(|(name, text)| (name.as_str(), text.as_str()))
    }

    /// The text of one cleanup record.
    pub fn cleanup_record(&self, name: &str) -> Option<&str> {
        self.cleanup_records.get(name).map(String::as_str)
    }
}

/// Forgets what a cancelled migration has imported. The folder's records go on changing, and an
/// outdated copy could later delete resources whose work has completed.
pub(crate) fn discard_imports(ledger: &mut Ledger) {
    let names: Vec<String> = ledger.cleanup_records.keys().cloned().collect();
    for name in names {
        ledger.cleanup_records.remove(&name);
    }
}

/// Applies [`crate::state::Command::WriteCleanup`].
pub(crate) fn write_cleanup(
    ledger: &mut Ledger,
    write: CleanupWrite,
) -> Result<CommandReply, CommandRejection> {
    let is_open = match write.is_import {
        true => ledger.is_store_migrating(),
        false => ledger.store_account().is_some(),
    };
    if !is_open {
        let why = "the location of cleanup records has changed";
        return Err(CommandRejection::WrongState(why.to_owned()));
    }
    let CleanupWrite { name, text, .. } = write;
    if ledger.cleanup_record(&name) == text.as_deref() {
        return Ok(CommandReply::Unchanged);
    }
    let Some(text) = text else {
        ledger.cleanup_records.remove(&name);
        return Ok(CommandReply::Done);
    };
    // A restore into a folder makes a file of each.
    let is_plain = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'_' | b'-');
    let is_name = (1..=NAME_BYTES_MAX).contains(&name.len())
        && name.bytes().all(is_plain)
        && !name.starts_with('.');
    if !is_name || text.len() > TEXT_BYTES_MAX {
        return Err(CommandRejection::Forbidden(format!(
            "a cleanup record must have a plain name of at most {NAME_BYTES_MAX} bytes, and at most {TEXT_BYTES_MAX} bytes of text"
        )));
    }
    if ledger.cleanup_records.len() >= RECORDS_MAX && !ledger.cleanup_records.contains(&name) {
        return Err(CommandRejection::Exhausted(format!(
            "the farm has {RECORDS_MAX} cleanup records: see the Azure workers' logs to find out why nothing is deleted"
        )));
    }
    ledger.cleanup_records.insert(name, text);
    Ok(CommandReply::Done)
}

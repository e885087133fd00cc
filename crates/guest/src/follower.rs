//! Counts the services' log lines as they are written.

use std::io;

use crate::instance::GuestInstance;
use crate::journal::{self, JournalReader};
use crate::machine::keyed_number;
use crate::{severity, sys};

/// `journalctl` keeps the files that it has read mapped, so it is replaced when it grows beyond this.
const MAX_RESIDENT_KIB: u64 = 14 << 10;
/// Its size is read after so many entries.
const ENTRIES_PER_CHECK: u64 = 256;
const RETRY_MS: u64 = 5000;

pub(crate) fn run(instance: &GuestInstance) -> ! {
    loop {
        let state = instance.wait(u64::from(u32::MAX), |state| !state.services.is_empty());
        let units: Vec<String> = state.services.iter().map(|it| it.unit.clone()).collect();
        drop(state);
        if !units.is_empty() && follow(instance, &units).is_err() {
            sys::sleep_ms(RETRY_MS);
        }
    }
}

/// Returns without an error when `journalctl` should be replaced.
fn follow(instance: &GuestInstance, units: &[String]) -> io::Result<()> {
    let tally = instance.lock().tally.clone();
    let start = match &tally.cursor {
        Some(cursor) => format!("--cursor={cursor}"),
        None => journal::since_option(tally.started_micros),
    };
    let options = ["--follow".to_owned(), "--no-tail".to_owned(), start];
    let mut journal = JournalReader::start(&instance.machine, units, &options)?;
    let status = format!("/proc/{}/status", journal.process_id());
    for count in 1.. {
        let entry = journal.next()?.ok_or(io::ErrorKind::UnexpectedEof)?;
        if tally.cursor.as_ref() == Some(&entry.cursor) {
            continue;
        }
        let is_error = severity::is_error(entry.priority, &entry.message);
        let mut guard = instance.lock();
        let state = &mut *guard;
        state.tally.cursor = Some(entry.cursor);
        let service = state.services.iter().find(|it| it.unit == entry.unit);
        let own = service.and_then(|it| state.tally.services.get_mut(&it.name));
        if let Some(own) = own.filter(|_| !entry.system) {
            own.log_lines += 1;
            own.error_lines += u64::from(is_error);
        }
        drop(guard);
        if entry.system {
            instance.wake_supervisor();
        }
        if count % ENTRIES_PER_CHECK == 0 {
            let status = instance.machine.read(&status).unwrap_or_default();
            if keyed_number(&status, "VmRSS:") > Some(MAX_RESIDENT_KIB) {
                break;
            }
        }
    }
    Ok(())
}

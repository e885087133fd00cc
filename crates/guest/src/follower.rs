//! Counts the services' log lines as they are written, and feeds syslog. One `journalctl` serves both,
//! because a second would exceed the daemon's memory limit.

use std::{fs, io};

use oast_guest_protocol::{layout, severity};

use crate::instance::GuestInstance;
use crate::syslog::SyslogForwarder;
use crate::system::journal::{JournalEntry, JournalReader, since_option};
use crate::system::machine::{GuestMachine, keyed_number};
use crate::system::sys;

/// `journalctl` keeps the files that it has read mapped, so it is replaced when it has grown by this.
const MAX_GROWTH_KIB: u64 = 1536;
/// Its size is read after so many entries.
const ENTRIES_PER_CHECK: u64 = 64;
const RETRY_MS: u64 = 5000;

pub(crate) fn follow_journal_forever(instance: &GuestInstance) -> ! {
    let mut syslog = SyslogForwarder::find(&instance.machine);
    loop {
        // Services that an earlier daemon has started may print secrets that this one does not know yet.
        let has_secrets = instance.machine.run(layout::ENVIRONMENT_FILE).exists();
        let is_early = syslog.is_some() && !has_secrets;
        let state = instance.wait(u64::from(u32::MAX), |it| {
            is_early || !it.services.is_empty()
        });
        let units: Vec<String> = state.services.iter().map(|it| it.unit.clone()).collect();
        drop(state);
        let is_ready = is_early || !units.is_empty();
        if is_ready && follow_journal(instance, &units, syslog.as_mut()).is_err() {
            sys::sleep_ms(RETRY_MS);
        }
    }
}

/// Returns without an error when `journalctl` should be replaced.
fn follow_journal(
    instance: &GuestInstance,
    units: &[String],
    mut syslog: Option<&mut SyslogForwarder>,
) -> io::Result<()> {
    let tally = instance.lock().tally.clone();
    let boot_micros = local_boot_micros(&instance.machine).filter(|_| tally.cursor.is_none());
    let start = match &tally.cursor {
        Some(cursor) => format!("--cursor={cursor}"),
        None if syslog.is_some() => boot_micros.map_or_else(|| "--boot".to_owned(), since_option),
        None => since_option(tally.started_micros),
    };
    let options = ["--follow".to_owned(), "--no-tail".to_owned(), start];
    let units = if syslog.is_some() { &[] } else { units };
    let mut journal = JournalReader::start(&instance.machine, units, &options)?;
    let status = format!("/proc/{}/status", journal.process_id());
    let (mut first_kib, mut has_grown) = (None, false);
    for count in 0.. {
        let entry = journal.next()?.ok_or(io::ErrorKind::UnexpectedEof)?;
        if count % ENTRIES_PER_CHECK == 0 {
            let status = instance.machine.read(&status).unwrap_or_default();
            let kib = keyed_number(&status, "VmRSS:").unwrap_or(0);

            has_grown = kib > *first_kib.get_or_insert(kib) + MAX_GROWTH_KIB;
        }
        let is_of_earlier_boot = boot_micros.is_some_and(|boot| entry.at_micros < boot);
        if is_of_earlier_boot || tally.cursor.as_ref() == Some(&entry.cursor) {
            continue;
        }
        let state = instance.lock();
        let is_about_service = state.services.iter().any(|it| it.unit == entry.unit);
        let mask = state.mask();
        drop(state);
        if let Some(syslog) = &mut syslog {
            syslog.forward(&entry, is_about_service && !entry.system, &mask);
        }
        if entry.system && (is_about_service || syslog.is_none()) {
            instance.wake_supervisor();
        }
        count_entry(instance, entry);
        // It catches up first, so that a burst of lines causes one replacement.
        if has_grown && !journal.is_ready(10) {
            break;
        }
    }
    Ok(())
}

fn local_boot_micros(machine: &GuestMachine) -> Option<u64> {
    let text = fs::read_to_string(machine.provided(layout::BOOT_TIME_FILE));
    text.ok()?.parse().ok()
}

fn count_entry(instance: &GuestInstance, entry: JournalEntry) {
    let is_error = severity::is_error(entry.priority, &entry.message);
    let mut guard = instance.lock();
    let state = &mut *guard;
    state.tally.cursor = Some(entry.cursor);
    let service = state.services.iter().find(|it| it.unit == entry.unit);
    let own = service.and_then(|it| state.tally.services.get_mut(&it.name));
    if let Some(own) = own.filter(|_| !entry.system) {
        own.log_lines += 1;
        own.error_lines += u64::from(is_error);
        if is_error {
            let (now_ms, mask) = (sys::now_ms(), state.mask());
            state.error_kinds.record(now_ms, &entry.message, &mask);
            // An entry from before a restart of the daemon may be old.
            let age_ms = sys::wall_micros().saturating_sub(entry.at_micros) / 1000;
            let at_ms = now_ms.saturating_sub(age_ms);
            state
                .last_error
                .record(at_ms, entry.priority, entry.message);
        }
    }
}

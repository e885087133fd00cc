//! Reads the journal through `journalctl`, in its export format, which is safe for any bytes.

use std::io::{self, BufRead, BufReader, Read};
use std::os::fd::{AsRawFd, RawFd};
use std::process::{Child, ChildStdout, Stdio};

use crate::system::machine::GuestMachine;
use crate::system::sys::{self, error_context};

const FIELDS: &str = "--output-fields=MESSAGE,PRIORITY,UNIT,SYSLOG_FACILITY,SYSLOG_IDENTIFIER,\
                      _COMM,_PID,_SYSTEMD_UNIT,_TRANSPORT";
/// The rest of a longer field is skipped. journald splits a service's output at 48 KiB.
const MAX_FIELD: u64 = 128 << 10;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct JournalEntry {
    pub(crate) cursor: String,
    pub(crate) at_micros: u64,
    pub(crate) unit: String,
    /// systemd wrote it about the unit.
    pub(crate) system: bool,
    /// As in syslog: 3 is an error, and 6 is the default.
    pub(crate) priority: u8,
    /// As in syslog: 1, for users' programs, is the default.
    pub(crate) facility: u8,
    /// The name that its writer gave, or else that of the program.
    pub(crate) identifier: String,
    pub(crate) process: u32,
    pub(crate) is_from_kernel: bool,
    pub(crate) message: Vec<u8>,
}

/// A running `journalctl`, which is killed on drop.
pub(crate) struct JournalReader {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl JournalReader {
    pub(crate) fn start(
        machine: &GuestMachine,
        units: &[String],
        options: &[String],
    ) -> io::Result<Self> {
        let mut command = machine.program("journalctl");
        command.args(["--quiet", "--no-pager", "--all", "--output=export", FIELDS]);
        command.args(units.iter().map(|unit| format!("--unit={unit}")));
        command
            .args(options)
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        let mut child = command.spawn().map_err(error_context("run journalctl"))?;
        let output = BufReader::new(child.stdout.take().expect("it is piped"));
        Ok(Self { child, output })
    }

    /// Blocks until the next entry. Returns `None` at the end, and an error if `journalctl` failed.
    pub(crate) fn next(&mut self) -> io::Result<Option<JournalEntry>> {
        let entry = read_entry(&mut self.output)?;
        if entry.is_none() && !self.child.wait()?.success() {
            return Err(io::Error::other("journalctl failed; check the unit names"));
        }
        Ok(entry)
    }

    /// Waits for at most `ms` until the next entry begins, or the output ends.
    pub(crate) fn is_ready(&self, ms: u64) -> bool {
        !self.output.buffer().is_empty() || sys::is_readable(self.output.get_ref(), ms)
    }

    pub(crate) fn descriptor(&self) -> RawFd {
        self.output.get_ref().as_raw_fd()
    }

    pub(crate) fn process_id(&self) -> u32 {
        self.child.id()
    }
}

impl Drop for JournalReader {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The option that starts at a time. `journalctl` gets whole seconds, so the caller must filter.
pub(crate) fn since_option(micros: u64) -> String {
    format!("--since=@{}", micros / 1_000_000)
}

/// A field is `NAME=TEXT\n`, or `NAME\n`, a length of eight bytes, the value and `\n`. An empty line
/// ends the entry.
fn read_entry(input: &mut impl BufRead) -> io::Result<Option<JournalEntry>> {
    let mut entry = JournalEntry {
        priority: 6,
        facility: 1,
        ..JournalEntry::default()
    };
    let mut subject = None;
    let mut line = Vec::new();
    loop {
        line.clear();
        if input.take(MAX_FIELD).read_until(b'\n', &mut line)? == 0 {
            return Ok(None);
        }
        if line.pop() != Some(b'\n') {
            input.skip_until(b'\n')?;
        }
        if line.is_empty() {
            break;
        }
        if !line.contains(&b'=') {
            let mut length = [0; 8];
            input.read_exact(&mut length)?;
            let mut value = input.take(u64::from_le_bytes(length));
            line.push(b'=');
            (&mut value).take(MAX_FIELD).read_to_end(&mut line)?;
            io::copy(&mut value, &mut io::sink())?;
            input.skip_until(b'\n')?;
        }
        let mut parts = line.splitn(2, |byte| *byte == b'=');
        let (name, value) = (parts.next().unwrap_or(&[]), parts.next().unwrap_or(&[]));
        let text = || String::from_utf8_lossy(value);
        match name {
            b"__CURSOR" => entry.cursor = text().into_owned(),
            b"__REALTIME_TIMESTAMP" => entry.at_micros = text().parse().unwrap_or(0),
            b"_SYSTEMD_UNIT" => entry.unit = text().into_owned(),
            b"UNIT" => subject = Some(text().into_owned()),
            b"_PID" => entry.process = text().parse().unwrap_or(0),
            b"_TRANSPORT" => entry.is_from_kernel = matches!(value, b"kernel" | b"audit"),
            b"SYSLOG_FACILITY" => entry.facility = text().parse().unwrap_or(1),
            b"SYSLOG_IDENTIFIER" => entry.identifier = text().into_owned(),
            b"_COMM" if entry.identifier.is_empty() => entry.identifier = text().into_owned(),
            b"PRIORITY" => entry.priority = text().parse().unwrap_or(6),
            b"MESSAGE" => entry.message = value.to_vec(),
            _ => {}
        }
    }
    if let Some(unit) = subject.filter(|_| entry.process == 1) {
        (entry.unit, entry.system) = (unit, true);
    }
    Ok(Some(entry))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binary_and_oversized_fields_do_not_disturb_the_next_entry() {
        let long = vec![b'x'; 300_000];
        let export = [
            &b"__CURSOR=c1\nMESSAGE\n\x05\0\0\0\0\0\0\0a\n\n=\xff\nUNIT=other\n_PID=7\n"[..],
            b"_SYSTEMD_UNIT=web\n\nMESSAGE=",
            &long,
            b"\n\nMESSAGE\n",
            &300_000_u64.to_le_bytes(),
            &long,
            b"\n\n_SYSTEMD_UNIT=init.scope\nUNIT=web\n_PID=1\nPRIORITY=4\nMESSAGE=Failed.\n\n",
        ]
        .concat();
        let mut input = &export[..];
        let entries: Vec<JournalEntry> =
            std::iter::from_fn(|| read_entry(&mut input).unwrap()).collect();
        let [binary, text, oversized, system] = &entries[..] else {
            panic!("{} entries", entries.len());
        };
        assert_eq!(binary.message, b"a\n\n=\xff");
        assert_eq!((binary.unit.as_str(), binary.system), ("web", false));
        assert!(text.message.len() < 140_000 && oversized.message.len() < 140_000);
        assert_eq!(
            (system.unit.as_str(), system.system, system.priority),
            ("web", true, 4)
        );
    }
}

//! Hooks and jobs: commands that start at most once per operation ID.
//!
//! An operation is a directory on the disk, which is made durable before the command starts. It
//! holds the masked output and, in the end, the outcome. A directory without an outcome and
//! without a running command belongs to an operation that a restart interrupted.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use oast_guest_protocol::{
    GuestCommand, GuestRefusal, GuestRefusalKind, GuestReply, GuestRun, GuestRunOutcome,
    GuestStream,
};
use ring::digest::{SHA256, digest};

use crate::instance::{GuestInstance, new_refusal, unavailable_refusal};
use crate::link::{GuestLink, HEARTBEAT_MS, RequestError};
use crate::place::CommandPlace;
use crate::process::{self, CommandLimits};
use crate::settings;
use crate::system::machine::{make_directory, replace_file};
use crate::system::sys::{self, lock_ignoring_poison};

const MAX_RUNNING: usize = 8;
const GRACE_MS: u64 = 10_000;
/// Beyond this size, only the end of the output is kept.
const MAX_OUTPUT: u64 = 16 << 20;
const KEPT_END: usize = 64 << 10;

/// An operation that this process has started.
#[derive(Default)]
struct OperationProgress {
    written: u64,
    is_cancelled: bool,
    /// It stays here only if it could not be written to the disk.
    outcome: Option<GuestRunOutcome>,
}

#[derive(Default)]
pub(crate) struct OperationTable {
    started: Mutex<BTreeMap<PathBuf, OperationProgress>>,
    changed: Condvar,
}

impl OperationTable {
    pub(crate) fn serve(
        self: &Arc<Self>,
        instance: &Arc<GuestInstance>,
        run: &GuestRun,
        link: &mut GuestLink,
    ) -> Result<(), RequestError> {
        let name = URL_SAFE_NO_PAD.encode(digest(&SHA256, run.operation.as_bytes()));
        let directory = instance.machine.state("operations").join(name);
        let attached = self.start_or_find(instance, run, &directory)?;
        link.send(&GuestReply::Started { attached })?;
        let mut offset = run.offset;
        loop {
            let started = sys::wait_until(
                &self.changed,
                lock_ignoring_poison(&self.started),
                HEARTBEAT_MS,
                |all| {
                    all.get(&directory)
                        .is_none_or(|it| it.written > offset || it.outcome.is_some())
                },
            );
            // Read before the output, so that no output is missed.
            let outcome = match started.get(&directory) {
                Some(progress) => progress.outcome.clone(),
                None => Some(read_outcome(&directory)),
            };
            drop(started);
            offset += send_output(&directory, offset, link)?;
            match outcome {
                Some(outcome) => return link.send(&GuestReply::Finished(outcome)),
                None => link.heartbeat()?,
            }
        }
    }

    /// Returns whether the operation existed.
    fn start_or_find(
        self: &Arc<Self>,
        instance: &Arc<GuestInstance>,
        run: &GuestRun,
        directory: &Path,
    ) -> Result<bool, GuestRefusal> {
        let mut started = lock_ignoring_poison(&self.started);
        if directory.try_exists().map_err(unavailable_refusal)? {
            if let Some(progress) = started.get_mut(directory) {
                progress.is_cancelled |= run.cancel;
            }
            return Ok(true);
        }
        if run.cancel {
            // A request to start it may still be on its way.
            create_output_file(directory)
                .and_then(|_| write_outcome(directory, &GuestRunOutcome::Cancelled))
                .map_err(unavailable_refusal)?;
            return Ok(false);
        }
        if run.attach_only {
            let message = "the instance has not started this operation";
            return Err(new_refusal(GuestRefusalKind::UnknownOperation, message));
        }
        instance.installed()?;
        let (argv, place) = resolve_command(instance, &run.command)?;
        if started.values().filter(|it| it.outcome.is_none()).count() >= MAX_RUNNING {
            return Err(unavailable_refusal(format!(
                "the limit of {MAX_RUNNING} running commands has been reached"
            )));
        }
        let output = create_output_file(directory).map_err(unavailable_refusal)?;
        let (table, instance) = (Arc::clone(self), Arc::clone(instance));
        let (path, timeout_ms) = (directory.to_owned(), run.timeout_ms);
        let spawned = sys::spawn_thread("operation", move || {
            let limits = CommandLimits {
                timeout_ms,
                grace_ms: GRACE_MS,
                is_cancelled: &|| {
                    lock_ignoring_poison(&table.started)
                        .get(&path)
                        .is_some_and(|it| it.is_cancelled)
                },
            };
            let mut output = CappedOutput::new(output, MAX_OUTPUT);
            let outcome = process::run_command(&instance, &argv, &place, &limits, &mut |bytes| {
                if output.append(bytes) {
                    table.update(&path, |progress| progress.written = output.written);
                }
            });
            output.finish();
            table.finish(&path, outcome);
        });
        if let Err(error) = spawned {
            let _ = fs::remove_dir_all(directory);
            return Err(unavailable_refusal(error));
        }
        started.insert(directory.to_owned(), OperationProgress::default());
        Ok(false)
    }

    fn update(&self, directory: &Path, change: impl FnOnce(&mut OperationProgress)) {
        lock_ignoring_poison(&self.started)
            .get_mut(directory)
            .map(change);
        self.changed.notify_all();
    }

    fn finish(&self, directory: &Path, outcome: GuestRunOutcome) {
        if write_outcome(directory, &outcome).is_ok() {
            lock_ignoring_poison(&self.started).remove(directory);
        }
        self.update(directory, |progress| progress.outcome = Some(outcome));
    }
}

/// Returns the arguments and the working directory.
fn resolve_command(
    instance: &GuestInstance,
    command: &GuestCommand,
) -> Result<(Vec<String>, CommandPlace), GuestRefusal> {
    let commands = &instance.app.commands;
    match command {
        GuestCommand::Argv(argv) => Ok((argv.clone(), CommandPlace::main(instance))),
        GuestCommand::Named(name) => {
            let command_spec = commands.get(name).map(|it| {
                (
                    it.argv.clone(),
                    CommandPlace::of(it.container.as_ref(), it.workdir.as_ref()),
                )
            });
            command_spec.ok_or_else(|| {
                let command_names = settings::quoted_list(commands.keys());
                let message = format!(
                    "the image has no command `{name}`; available commands: {command_names}"
                );
                new_refusal(GuestRefusalKind::Invalid, message)
            })
        }
    }
}

/// Creates the directory durably, and returns its file for output.
fn create_output_file(directory: &Path) -> io::Result<File> {
    let create = || {
        make_directory(directory, 0o700)?;
        let output = File::create(directory.join("output"))?;
        for parent in directory.ancestors().skip(1).take(3) {
            File::open(parent)?.sync_all()?;
        }
        Ok(output)
    };
    // Nothing has started, so a later request may try again.
    create().inspect_err(|_| drop(fs::remove_dir_all(directory)))
}

fn write_outcome(directory: &Path, outcome: &GuestRunOutcome) -> io::Result<()> {
    replace_file(
        &directory.join("outcome"),
        &serde_json::to_vec(outcome)?,
        0o600,
    )
}

fn read_outcome(directory: &Path) -> GuestRunOutcome {
    let json = fs::read(directory.join("outcome")).unwrap_or_default();
    serde_json::from_slice(&json).unwrap_or(GuestRunOutcome::Unknown)
}

/// Sends the output from `offset` on, and returns its length.
fn send_output(directory: &Path, offset: u64, link: &mut GuestLink) -> Result<u64, RequestError> {
    let Ok(mut file) = File::open(directory.join("output")) else {
        return Ok(0);
    };
    file.seek(SeekFrom::Start(offset))
        .map_err(unavailable_refusal)?;
    let (mut buffer, mut sent) = (vec![0; process::PIECE], 0);
    while let count @ 1.. = file.read(&mut buffer).map_err(unavailable_refusal)? {
        link.send(&GuestReply::Output {
            stream: GuestStream::Stdout,
            data: buffer[..count].into(),
        })?;
        sent += count as u64;
    }
    Ok(sent)
}

/// Keeps the start of the output and its end, where a failure is explained.
struct CappedOutput<W> {
    file: W,
    limit: u64,
    written: u64,
    end: Vec<u8>,
    omitted: usize,
}

impl<W: Write> CappedOutput<W> {
    fn new(file: W, limit: u64) -> Self {
        Self {
            file,
            limit,
            written: 0,
            end: Vec::new(),
            omitted: 0,
        }
    }

    /// Returns whether the file has grown. A full disk must not stop the command.
    fn append(&mut self, bytes: &[u8]) -> bool {
        if self.written < self.limit {
            if self.file.write_all(bytes).is_ok() {
                self.written += bytes.len() as u64;
                return !bytes.is_empty();
            }
            self.limit = 0;
        }
        self.end.extend_from_slice(bytes);
        let excess = self.end.len().saturating_sub(KEPT_END);
        self.omitted += self.end.drain(..excess).len();
        false
    }

    fn finish(mut self) -> W {
        if self.omitted > 0 {
            let _ = write!(self.file, "\n[{} bytes of output omitted]\n", self.omitted);
        }
        let _ = self.file.write_all(&self.end);
        self.file
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_output_keeps_its_start_and_its_end() {
        let mut output = CappedOutput::new(Vec::new(), 5);
        for piece in [&b"start"[..], &vec![b'x'; KEPT_END], b"the end"] {
            output.append(piece);
        }
        let kept = output.finish();
        assert!(kept.starts_with(b"start\n[7 bytes of output omitted]\nxxx"));
        assert!(kept.ends_with(b"xxxthe end"));
    }
}

//! An interactive command, with pipes or a terminal.

use std::fs::File;
use std::io::{self, Write};
use std::process::{Child, Command, Stdio};

use oast_guest_protocol::app::shell_argv;
use oast_guest_protocol::{
    GuestExec, GuestExecInput, GuestRefusalKind, GuestReply, GuestStream, GuestTerminal,
    ProcessEnd, frame,
};

use crate::instance::{GuestInstance, new_refusal};
use crate::link::{GuestLink, RequestError};
use crate::mask::MaskedStream;
use crate::place::{CommandPlace, in_container};
use crate::process::{self, EXIT_POLL_MS, FINAL_PIECES, PIECE, hand_over, poll_descriptor};
use crate::system::account::UserAccount;
use crate::system::sys;

/// The time between SIGHUP and SIGKILL when the connection has ended.
const HANGUP_GRACE_MS: u64 = 1000;
/// The connection is not read while this much input waits for the command.
const MAX_PENDING: usize = 256 << 10;
const END_OF_FILE: u8 = 4;
const BEST_SHELL: &str = "[ -x /bin/bash ] && exec /bin/bash; exec /bin/sh";

struct ExecSession {
    child: Child,
    is_terminal: bool,
    input: Option<File>,
    /// Input that the command has not read yet.
    pending: Vec<u8>,
    /// The input is closed once `pending` is written.
    is_input_complete: bool,
    /// Standard output and standard error.
    outputs: [Option<File>; 2],
}

pub(crate) fn serve_exec(
    instance: &GuestInstance,
    exec: &GuestExec,
    link: &mut GuestLink,
) -> Result<(), RequestError> {
    let invalid = |error| new_refusal(GuestRefusalKind::Invalid, error);
    let (command, user) = prepare_command(instance, exec).map_err(invalid)?;
    let program = command.get_program().display().to_string();
    if let Err(error) = instance.mark_modified() {
        sys::log(format_args!(
            "<4>The instance's modified flag will not survive a restart: {error}."
        ));
    }
    let session = match &exec.terminal {
        Some(terminal) => ExecSession::with_terminal(command, terminal, &user),
        None => ExecSession::with_pipes(command, exec.stdin, &user),
    };
    let mut session = match session {
        Ok(session) => session,
        Err(error) => {
            let Some((code, mut message)) = unrunnable_exit(&program, &user.name, &error) else {
                return Err(invalid(error).into());
            };
            message.push_str(if exec.terminal.is_some() {
                "\r\n"
            } else {
                "\n"
            });
            link.send(&GuestReply::Output {
                stream: GuestStream::Stderr,
                data: message.as_bytes().into(),
            })?;
            return link.send(&GuestReply::Exited(ProcessEnd::Code(code)));
        }
    };
    let result = session.relay(instance, link);
    if result.is_err() {
        session.hang_up();
    }
    result
}

fn prepare_command(
    instance: &GuestInstance,
    exec: &GuestExec,
) -> io::Result<(Command, UserAccount)> {
    let argv = match exec.argv.is_empty() {
        true => shell_argv(BEST_SHELL),
        false => exec.argv.clone(),
    };
    let place = match &exec.service {
        _ if exec.host => CommandPlace::Machine { workdir: None },
        Some(service) => CommandPlace::of_service(instance, service)?,
        None => CommandPlace::main(instance),
    };
    if let CommandPlace::Container(name) = &place {
        return in_container(instance, name, &argv, exec.user.as_deref());
    }
    // The application's user may be created only with the release.
    let user = match &exec.user {
        None => UserAccount::ensure(&instance.machine, &instance.app.user)?,
        Some(user) => process::find_account(instance, Some(user))?,
    };
    let mut command = process::host_command(instance, &argv, &user)?;
    let workdir = instance.machine.path(&instance.app.workdir);
    command.current_dir(if workdir.is_dir() {
        workdir
    } else {
        "/".into()
    });
    Ok((command, user))
}

/// A shell's exit code and a message, if the program itself is the reason that it did not start.
fn unrunnable_exit(program: &str, user: &str, error: &io::Error) -> Option<(i32, String)> {
    if !process::is_of_program(error) {
        return None;
    }
    match error.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => {
            let hint = process::missing_program_hint(program);
            Some((127, format!("{program}: command not found; {hint}")))
        }
        io::ErrorKind::PermissionDenied => Some((
            126,
            format!("{program}: permission denied; it is not executable by `{user}`"),
        )),
        _ => None,
    }
}

impl ExecSession {
    fn with_terminal(
        mut command: Command,
        terminal: &GuestTerminal,
        user: &UserAccount,
    ) -> io::Result<Self> {
        let (ours, theirs) = sys::open_terminal()?;
        let (ours, theirs) = (sys::into_nonblocking_file(ours)?, hand_over(theirs, user));
        sys::resize_terminal(&ours, terminal.rows, terminal.columns);
        let term = Some(terminal.term.as_str()).filter(|term| !term.is_empty());
        command.env("TERM", term.unwrap_or("xterm"));
        command
            .stdin(theirs.try_clone()?)
            .stdout(theirs.try_clone()?)
            .stderr(theirs);
        Self::start(command, true, Some(ours.try_clone()?), [Some(ours), None])
    }

    fn with_pipes(mut command: Command, has_input: bool, user: &UserAccount) -> io::Result<Self> {
        let (stdout, stderr) = (io::pipe()?, io::pipe()?);
        command
            .stdout(hand_over(stdout.1, user))
            .stderr(hand_over(stderr.1, user));
        command.stdin(Stdio::null());
        let mut input = None;
        if has_input {
            let (reader, writer) = io::pipe()?;
            command.stdin(hand_over(reader, user));
            input = Some(sys::into_nonblocking_file(writer)?);
        }
        let outputs = [
            sys::into_nonblocking_file(stdout.0)?,
            sys::into_nonblocking_file(stderr.0)?,
        ];
        Self::start(command, false, input, outputs.map(Some))
    }

    fn start(
        command: Command,
        is_terminal: bool,
        input: Option<File>,
        outputs: [Option<File>; 2],
    ) -> io::Result<Self> {
        Ok(Self {
            child: process::spawn_command(command)?,
            is_terminal,
            input,
            pending: Vec::new(),
            is_input_complete: false,
            outputs,
        })
    }

    fn relay(
        &mut self,
        instance: &GuestInstance,
        link: &mut GuestLink,
    ) -> Result<(), RequestError> {
        let mut streams: [MaskedStream; 2] = Default::default();
        let mut buffer = vec![0; PIECE];
        let (mut status, mut final_pieces) = (None, 0);
        loop {
            while let Some(body) = link.take_frame(frame::MAX_REPLY)? {
                self.accept(frame::decode(&body)?);
            }
            self.write_input();
            let events = self.poll(link, status.is_some());
            if events[0] != 0 {
                if self.pending.len() >= MAX_PENDING {
                    return Err(RequestError::Closed);
                }
                link.fill()?;
            }
            // A release may arrive during the session.
            let mask = instance.lock().mask();
            let mut is_drained = true;
            for (index, stream) in [GuestStream::Stdout, GuestStream::Stderr]
                .into_iter()
                .enumerate()
            {
                let piece = process::read_piece(&mut self.outputs[index], &mut buffer);
                is_drained &= piece.is_empty();
                let mut data = streams[index].push(&mask, piece);
                // The echo of a typed character must not wait for the next one.
                let is_paused = self.is_terminal && events == [0; 4];
                if piece.is_empty() && (is_paused || status.is_some()) {
                    data.extend(streams[index].flush(&mask));
                }
                if !data.is_empty() {
                    let data = data.into();
                    link.send(&GuestReply::Output { stream, data })?;
                }
            }
            match status {
                Some(status) if is_drained || final_pieces == FINAL_PIECES => {
                    return link.send(&GuestReply::Exited(process::end_of(status)));
                }
                Some(_) => final_pieces += 1,
                None => status = self.child.try_wait()?,
            }
            link.heartbeat()?;
        }
    }

    /// Returns the events of the connection, the input and both outputs.
    fn poll(&self, link: &GuestLink, has_exited: bool) -> [i16; 4] {
        let is_full = self.pending.len() >= MAX_PENDING;
        let input = self.input.as_ref().filter(|_| !self.pending.is_empty());
        let pause_ms = match &self.outputs {
            _ if has_exited => 0,
            [None, None] => 10,
            _ => EXIT_POLL_MS,
        };
        let descriptors = [
            (
                link.descriptor(),
                if is_full {
                    libc::POLLRDHUP
                } else {
                    libc::POLLIN
                },
            ),
            (poll_descriptor(input), libc::POLLOUT),
            (poll_descriptor(self.outputs[0].as_ref()), libc::POLLIN),
            (poll_descriptor(self.outputs[1].as_ref()), libc::POLLIN),
        ];
        sys::poll(descriptors, pause_ms)
    }

    fn accept(&mut self, input: GuestExecInput) {
        match input {
            GuestExecInput::Stdin(bytes) => self.pending.extend(bytes.0),
            GuestExecInput::CloseStdin if self.is_terminal => self.pending.push(END_OF_FILE),
            GuestExecInput::CloseStdin => self.is_input_complete = true,
            GuestExecInput::Resize { rows, columns } => {
                if let Some(terminal) = &self.input {
                    sys::resize_terminal(terminal, rows, columns);
                }
            }
            GuestExecInput::Signal(signal) => sys::signal_group(self.child.id(), signal),
        }
    }

    fn write_input(&mut self) {
        if !self.pending.is_empty() {
            match self.input.as_mut().map(|input| input.write(&self.pending)) {
                Some(Ok(count)) => drop(self.pending.drain(..count)),
                // A terminal whose other end is closed stays full.
                Some(Err(error))
                    if error.kind() == io::ErrorKind::WouldBlock
                        && (!self.is_terminal || self.outputs[0].is_some()) => {}
                _ => (self.input, self.pending) = (None, Vec::new()),
            }
        }
        if self.is_input_complete && self.pending.is_empty() {
            self.input = None;
        }
    }

    fn hang_up(mut self) {
        (self.input, self.outputs) = (None, [None, None]);
        sys::signal_group(self.child.id(), libc::SIGHUP);
        let deadline = sys::now_ms() + HANGUP_GRACE_MS;
        while matches!(self.child.try_wait(), Ok(None)) && sys::now_ms() < deadline {
            sys::sleep_ms(10);
        }
        sys::signal_group(self.child.id(), libc::SIGKILL);
        let _ = self.child.wait();
    }
}

//! The terminal on Linux and macOS.

use std::io;

use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Puts the terminal into raw mode, and restores it on drop.
pub(crate) struct RawTerminal(Option<Termios>);

impl RawTerminal {
    pub fn new() -> RawTerminal {
        let stdin = io::stdin();
        let before = tcgetattr(&stdin).ok();
        if let Some(before) = &before {
            let mut raw = before.clone();
            raw.make_raw();
            // If this fails, keys are echoed twice, which is not worth an error.
            let _ = tcsetattr(&stdin, OptionalActions::Now, &raw);
        }
        RawTerminal(before)
    }
}

impl Drop for RawTerminal {
    fn drop(&mut self) {
        if let Some(before) = &self.0 {
            let _ = tcsetattr(io::stdin(), OptionalActions::Now, before);
        }
    }
}

/// A terminal that does not show what is typed, until dropped.
pub(crate) struct EchoGuard(Termios);

impl EchoGuard {
    pub fn new() -> io::Result<EchoGuard> {
        let before = tcgetattr(io::stdin())?;
        let mut quiet = before.clone();
        quiet.local_modes.remove(LocalModes::ECHO);
        quiet.local_modes.insert(LocalModes::ECHONL);
        // Flush, so that input typed before the prompt is not taken as the answer.
        tcsetattr(io::stdin(), OptionalActions::Flush, &quiet)?;
        Ok(EchoGuard(before))
    }
}

impl Drop for EchoGuard {
    fn drop(&mut self) {
        // Ignore errors, because the terminal may be gone.
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.0);
    }
}

/// The columns and rows of standard output, if it is a terminal.
pub(super) fn window_size() -> Option<(u16, u16)> {
    let size = tcgetwinsize(io::stdout()).ok()?;
    Some((size.ws_col, size.ws_row))
}

/// Reports each change of the terminal's size.
pub fn watch_size() -> io::Result<Signal> {
    signal(SignalKind::window_change())
}

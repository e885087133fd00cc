//! This process's terminal, for commands that attach it to a remote program.

use std::io::Read as _;

use oast_proto::v1;
use rustix::termios::{OptionalActions, Termios};

/// Bytes read from standard input at once.
const PIECE: usize = 32 << 10;

/// Puts the terminal into raw mode, and restores it on drop.
pub struct RawTerminal(Option<Termios>);

impl RawTerminal {
    pub fn new() -> RawTerminal {
        let stdin = std::io::stdin();
        let before = rustix::termios::tcgetattr(&stdin).ok();
        if let Some(before) = &before {
            let mut raw = before.clone();
            raw.make_raw();
            // If this fails, keys are echoed twice, which is not worth an error.
            let _ = rustix::termios::tcsetattr(&stdin, OptionalActions::Now, &raw);
        }
        RawTerminal(before)
    }
}

impl Drop for RawTerminal {
    fn drop(&mut self) {
        if let Some(before) = &self.0 {
            let _ = rustix::termios::tcsetattr(std::io::stdin(), OptionalActions::Now, before);
        }
    }
}

/// The terminal's size, or 80 by 24 without one.
pub fn terminal_size() -> v1::TerminalSize {
    match rustix::termios::tcgetwinsize(std::io::stdout()) {
        Ok(size) if size.ws_col > 0 => v1::TerminalSize {
            columns: size.ws_col.into(),
            rows: size.ws_row.into(),
        },
        _ => v1::TerminalSize {
            columns: 80,
            rows: 24,
        },
    }
}

/// Passes standard input to `take` until that returns false, and calls `at_end` when the input ends.
/// It uses a dedicated thread, because a terminal read cannot be cancelled and must not block the
/// program's exit.
pub fn forward_input(
    mut take: impl FnMut(&[u8]) -> bool + Send + 'static,
    at_end: impl FnOnce() + Send + 'static,
) -> std::io::Result<()> {
    let read = move || {
        let mut stdin = std::io::stdin().lock();
        let mut piece = vec![0; PIECE];
        while let Ok(length @ 1..) = stdin.read(&mut piece) {
            if !take(&piece[..length]) {
                return;
            }
        }
        at_end();
    };
    let thread = std::thread::Builder::new().name("keys".to_owned());
    thread.spawn(read).map(drop)
}

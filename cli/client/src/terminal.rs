//! This process's terminal, for prompts and for commands that attach it to a remote program.

#[cfg(unix)]
#[path = "terminal/unix.rs"]
mod system;
#[cfg(windows)]
#[path = "terminal/windows.rs"]
mod system;

use std::io::Read as _;

use oast_proto::v1;

pub(crate) use self::system::*;

/// Bytes read from standard input at once.
const PIECE: usize = 32 << 10;

/// The terminal's size, or 80 by 24 without one.
pub fn terminal_size() -> v1::TerminalSize {
    let size = window_size().filter(|(columns, _)| *columns > 0);
    let (columns, rows) = size.unwrap_or((80, 24));
    v1::TerminalSize {
        columns: columns.into(),
        rows: rows.into(),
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

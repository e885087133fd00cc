//! The console on Windows.

use std::io;
use std::os::windows::io::{AsRawHandle as _, RawHandle};
use std::time::Duration;

use oast_daemon::clock::{Clock as _, SystemClock};
use windows_sys::Win32::System::Console::{
    CONSOLE_SCREEN_BUFFER_INFO, ENABLE_ECHO_INPUT, ENABLE_LINE_INPUT, ENABLE_PROCESSED_INPUT,
    ENABLE_VIRTUAL_TERMINAL_INPUT, ENABLE_VIRTUAL_TERMINAL_PROCESSING, GetConsoleMode,
    GetConsoleScreenBufferInfo, SetConsoleMode,
};

/// How often the size is read. The console reports a change only among its raw input events.
const SIZE_INTERVAL: Duration = Duration::from_millis(250);

/// A change of a standard stream's console mode, which is undone on drop.
struct ModeChange {
    handle: RawHandle,
    before: u32,
}

impl ModeChange {
    fn new(handle: RawHandle, set: u32, clear: u32) -> io::Result<ModeChange> {
        let mut before = 0;
        // SAFETY: a standard stream stays open, and `before` outlives the call.
        let is_changed = unsafe {
            GetConsoleMode(handle, &raw mut before) != 0
                && SetConsoleMode(handle, (before | set) & !clear) != 0
        };
        match is_changed {
            true => Ok(ModeChange { handle, before }),
            false => Err(io::Error::last_os_error()),
        }
    }
}

impl Drop for ModeChange {
    fn drop(&mut self) {
        // SAFETY: a standard stream stays open.
        unsafe { SetConsoleMode(self.handle, self.before) };
    }
}

/// Makes the console interpret escape sequences, until the result is dropped. Both output streams
/// share one mode, and either may be redirected.
pub fn enable_escape_sequences() -> impl Sized {
    let enable = |handle: RawHandle| ModeChange::new(handle, ENABLE_VIRTUAL_TERMINAL_PROCESSING, 0);
    enable(io::stdout().as_raw_handle()).or_else(|_| enable(io::stderr().as_raw_handle()))
}

/// Makes the console pass on each key as a Unix terminal would, until dropped.
pub(crate) struct RawTerminal {
    _change: Option<ModeChange>,
}

impl RawTerminal {
    pub fn new() -> RawTerminal {
        let editing = ENABLE_ECHO_INPUT | ENABLE_LINE_INPUT | ENABLE_PROCESSED_INPUT;
        let stdin = io::stdin().as_raw_handle();
        // If this fails, keys are echoed twice, which is not worth an error.
        let _change = ModeChange::new(stdin, ENABLE_VIRTUAL_TERMINAL_INPUT, editing).ok();
        RawTerminal { _change }
    }
}

/// A console that does not show what is typed, until dropped.
pub(crate) struct EchoGuard {
    _change: ModeChange,
}

impl EchoGuard {
    pub fn new() -> io::Result<EchoGuard> {
        let _change = ModeChange::new(io::stdin().as_raw_handle(), 0, ENABLE_ECHO_INPUT)?;
        Ok(EchoGuard { _change })
    }
}

/// The columns and rows of standard output, if it is a console.
pub(super) fn window_size() -> Option<(u16, u16)> {
    let mut info = CONSOLE_SCREEN_BUFFER_INFO::default();
    // SAFETY: a standard stream stays open, and `info` outlives the call.
    let result = unsafe { GetConsoleScreenBufferInfo(io::stdout().as_raw_handle(), &raw mut info) };
    let window = (result != 0).then_some(info.srWindow)?;
    Some((
        window.Right.abs_diff(window.Left) + 1,
        window.Bottom.abs_diff(window.Top) + 1,
    ))
}

/// The size that was last reported.
pub struct SizeWatch(Option<(u16, u16)>);

impl SizeWatch {
    /// Waits until the console has another size.
    pub async fn recv(&mut self) {
        while window_size() == self.0 {
            SystemClock.sleep(SIZE_INTERVAL).await;
        }
        self.0 = window_size();
    }
}

/// Reports each change of the console's size.
pub fn watch_size() -> io::Result<SizeWatch> {
    Ok(SizeWatch(window_size()))
}

//! Permissions, durability and positioned access of files.
//!
//! Windows has no modes. There a new file inherits its directory's access list, which in a user's
//! profile admits no other user.

#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

#[cfg(unix)]
pub use unix::*;
#[cfg(windows)]
pub use windows::*;

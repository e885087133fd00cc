//! The PowerShell scripts that do on Windows what shell scripts and the guest daemon do on Linux.
//!
//! Each is a file of `windows/scripts/` with parameters, and reaches its VM as a managed Run Command.
//! They use only the language and the .NET classes of Windows PowerShell 5.1.

pub mod app;
pub mod checks;
pub mod execution;
mod script;
pub mod step;

pub use script::{ScriptKey, WindowsScript};

//! The rules of Windows for paths and command lines, and calls of PowerShell scripts.

mod path;
mod powershell;
mod service;

pub use path::{check_file_name, check_path, check_start, check_tree, has_drive, native_path};
pub use powershell::{PowerShellValue, command_line, script_call};
pub use service::service_command_fault;

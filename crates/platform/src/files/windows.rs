//! Files on Windows.

use std::fs::{self, File, Metadata, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::windows::fs::FileExt as _;
use std::os::windows::io::AsRawHandle as _;
use std::path::Path;
use std::ptr::{null, null_mut};

use windows_sys::Win32::System::IO::DeviceIoControl;
use windows_sys::Win32::System::Ioctl::FSCTL_SET_SPARSE;

/// Reads and writes at an offset, like the trait of Unix. It moves the file's position.
pub trait FileExt {
    /// Fills the buffer with the bytes at an offset.
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;

    /// Writes all bytes at an offset.
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
}

impl FileExt for File {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let mut done = 0;
        while done < buffer.len() {
            match self.seek_read(&mut buffer[done..], offset + done as u64)? {
                0 => return Err(ErrorKind::UnexpectedEof.into()),
                count => done += count,
            }
        }
        Ok(())
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut done = 0;
        while done < bytes.len() {
            match self.seek_write(&bytes[done..], offset + done as u64)? {
                0 => return Err(ErrorKind::WriteZero.into()),
                count => done += count,
            }
        }
        Ok(())
    }
}

/// Options for writing a file, which inherits its directory's access list.
pub fn write_options(_mode: u32) -> OpenOptions {
    File::options().write(true).clone()
}

/// Leaves the file's access list as it is.
pub fn set_mode(_file: &File, _mode: u32) -> io::Result<()> {
    Ok(())
}

/// False, because a file has no mode.
pub fn has_public_mode(_metadata: &Metadata) -> bool {
    false
}

/// Creates a directory and its missing parents, as private as the one that holds them.
pub fn create_private_directory(path: &Path) -> io::Result<()> {
    fs::create_dir_all(path)
}

/// Leaves the names to the file system's journal, because a directory cannot be opened as a file.
pub fn sync_directory(_path: &Path) -> io::Result<()> {
    Ok(())
}

/// Extends a file with a hole, or with zeros if its file system has no holes.
pub fn set_sparse_length(file: &File, length: u64) -> io::Result<()> {
    let (handle, mut returned) = (file.as_raw_handle(), 0);
    // SAFETY: the handle is open, this request takes no buffers, and `returned` outlives the call.
    unsafe {
        DeviceIoControl(
            handle,
            FSCTL_SET_SPARSE,
            null(),
            0,
            null_mut(),
            0,
            &raw mut returned,
            null_mut(),
        );
    }
    file.set_len(length)
}

/// The time of the last write, which detects a change to a file without reading it.
pub use std::time::SystemTime as FileStamp;

/// Returns `None` if the file does not exist.
pub fn file_stamp(path: &Path) -> Option<FileStamp> {
    path.metadata().ok()?.modified().ok()
}

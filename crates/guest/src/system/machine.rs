//! The machine's files and programs, below a root directory that tests replace.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use oast_guest_protocol::app::ImageApp;
use oast_guest_protocol::layout;

use crate::system::sys::error_context;

/// Where programs are searched for. It is also the default `PATH` of commands.
pub(crate) const SEARCH_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

#[derive(Clone, Debug)]
pub(crate) struct GuestMachine {
    root: PathBuf,
}

impl GuestMachine {
    pub(crate) fn at(root: impl Into<PathBuf>) -> Self {
        Self { root: root.into() }
    }

    pub(crate) fn path(&self, absolute: &str) -> PathBuf {
        self.root.join(absolute.trim_start_matches('/'))
    }

    /// A file in memory.
    pub(crate) fn run(&self, name: &str) -> PathBuf {
        self.path(layout::RUN_DIR).join(name)
    }

    /// A file that survives a reboot.
    pub(crate) fn state(&self, name: &str) -> PathBuf {
        self.path(layout::STATE_DIR).join(name)
    }

    /// A file that the local cloud or a test has provided.
    pub(crate) fn provided(&self, name: &str) -> PathBuf {
        self.path(layout::INSTANCE_DIR).join(name)
    }

    /// The socket for root in this machine.
    pub(crate) fn control_socket(&self) -> PathBuf {
        self.run("control")
    }

    /// Exists while the service may run.
    pub(crate) fn enabled_marker(&self, service: &str) -> PathBuf {
        self.run(layout::ENABLED_DIR).join(service)
    }

    pub(crate) fn read(&self, absolute: &str) -> Option<String> {
        fs::read_to_string(self.path(absolute)).ok()
    }

    pub(crate) fn app(&self) -> io::Result<ImageApp> {
        let read = || {
            Ok(serde_json::from_slice(&fs::read(
                self.path(layout::APP_FILE),
            )?)?)
        };
        read().map_err(error_context(format_args!("read {}", layout::APP_FILE)))
    }

    /// One of the system's programs, with an empty environment and no input.
    pub(crate) fn program(&self, name: &str) -> Command {
        let mut candidates = SEARCH_PATH.split(':').map(|dir| self.path(dir).join(name));
        let program_path = candidates.find(|path| path.exists());
        let mut command =
            Command::new(program_path.unwrap_or_else(|| self.path("/usr/bin").join(name)));
        command.env_clear().env("PATH", SEARCH_PATH);
        command.stdin(Stdio::null());
        command
    }
}

/// Runs a program and returns its output. A failure contains its error message.
pub(crate) fn capture_output(command: &mut Command) -> io::Result<String> {
    let program = command.get_program().display().to_string();
    let output = command
        .output()
        .map_err(error_context(format!("run {program}")))?;
    if !output.status.success() {
        let message = String::from_utf8_lossy(&output.stderr);
        let message = message.lines().next().unwrap_or_default();
        return Err(io::Error::other(format!("{program} failed: {message}")));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Creates a directory and its parents, and sets its mode.
pub(crate) fn make_directory(path: &Path, mode: u32) -> io::Result<()> {
    fs::create_dir_all(path)
        .and_then(|()| fs::set_permissions(path, Permissions::from_mode(mode)))
        .map_err(error_context(format_args!("create {}", path.display())))
}

/// Replaces a file in one step, durably.
pub(crate) fn replace_file(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let write = || {
        let directory = path.parent().unwrap_or(path);
        let name = path.file_name().unwrap_or_default().display();
        let draft = directory.join(format!(".{name}.draft"));
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(true).mode(0o600);
        let mut file = options.open(&draft)?;
        file.write_all(content)?;
        file.set_permissions(Permissions::from_mode(mode))?;
        file.sync_all()?;
        fs::rename(&draft, path)?;
        File::open(directory)?.sync_all()
    };
    write().map_err(error_context(format_args!("write {}", path.display())))
}

/// The number after `key` in text with lines of the form `KEY NUMBER`.
pub(crate) fn keyed_number(text: &str, key: &str) -> Option<u64> {
    text.lines().find_map(|line| {
        let mut words = line.split_whitespace();
        (words.next()? == key).then(|| words.next()?.parse().ok())?
    })
}

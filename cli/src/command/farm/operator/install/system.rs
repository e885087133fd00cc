//! The installation's commands and files.

use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io::Write as _;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, bail};

use crate::service_user::ServiceUser;

/// They would lead the commands to another farm than this host's.
const CONNECTION_VARIABLES: [&str; 5] = [
    "OAST_ADDR",
    "OAST_CA",
    "OAST_CONTEXT",
    "OAST_TEAM",
    "OAST_TOKEN",
];

/// Runs this binary. Secrets go through `input` and the result, never through `words`.
pub(super) fn oast(words: &[&str], input: &str) -> anyhow::Result<String> {
    run(std::env::current_exe()?, words, input)
}

/// Runs a program, and returns its standard output.
pub(super) fn run(
    program: impl AsRef<OsStr>,
    words: &[&str],
    input: &str,
) -> anyhow::Result<String> {
    let line = format!("{} {}", program.as_ref().display(), words.join(" "));
    let mut command = Command::new(program);
    command.args(words).env("DEBIAN_FRONTEND", "noninteractive");
    for variable in CONNECTION_VARIABLES {
        command.env_remove(variable);
    }
    let piped = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = piped
        .spawn()
        .with_context(|| format!("cannot run `{line}`"))?;
    if let Some(mut stdin) = child.stdin.take() {
        // A program that has ended already explains itself below.
        let _ = stdin.write_all(input.as_bytes());
    }
    let output = child.wait_with_output()?;
    if !output.status.success() {
        bail!(
            "`{line}` failed: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        );
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Starts a unit now and at every boot. One that runs is left alone.
pub(super) fn start_unit(unit: &str) -> anyhow::Result<()> {
    run("systemctl", &["enable", "--now", unit], "").map(drop)
}

/// Creates a file unless it exists. With an owner, only that user can read it.
pub(super) fn create_file(
    path: &str,
    text: &str,
    owner: Option<&ServiceUser>,
) -> anyhow::Result<()> {
    match Path::new(path).exists() {
        true => Ok(()),
        false => replace_file(path, text, owner),
    }
}

pub(super) fn replace_file(
    path: &str,
    text: &str,
    owner: Option<&ServiceUser>,
) -> anyhow::Result<()> {
    let write = || -> anyhow::Result<()> {
        let folder = Path::new(path).parent().context("it has no folder")?;
        fs::create_dir_all(folder)?;
        let mut draft = tempfile::NamedTempFile::new_in(folder)?;
        draft.write_all(text.as_bytes())?;
        match owner {
            Some(user) => chown(draft.path(), Some(user.uid), Some(user.gid))?,
            None => fs::set_permissions(draft.path(), Permissions::from_mode(0o644))?,
        }
        draft.as_file().sync_all()?;
        draft.persist(path)?;
        Ok(File::open(folder)?.sync_all()?)
    };
    write().with_context(|| format!("cannot write {path}"))
}

/// Creates a folder if necessary, and gives it to the service's user.
pub(super) fn create_folder(path: &str, mode: u32, user: &ServiceUser) -> anyhow::Result<()> {
    fs::create_dir_all(path)
        .and_then(|()| fs::set_permissions(path, Permissions::from_mode(mode)))
        .and_then(|()| chown(path, Some(user.uid), Some(user.gid)))
        .with_context(|| format!("cannot create {path}"))
}

/// Lets `fill` write a private folder under another name, which it gets only when that has succeeded.
pub(super) fn create_whole_folder(
    path: &str,
    fill: impl FnOnce(&str) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let create = || -> anyhow::Result<()> {
        let draft = format!("{path}.draft");
        oast_daemon::staging::remove_if_exists(draft.as_str().into())?;
        oast_tls::create_key_directory(Path::new(&draft))?;
        fill(&draft)?;
        rustix::fs::syncfs(File::open(&draft)?)?;
        Ok(fs::rename(&draft, path)?)
    };
    create().with_context(|| format!("cannot create {path}"))
}

//! Takes what the boot wrote out of the layer, so that it holds only the step's own work.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use crate::isolate::{SyscallContext, SyscallError};
use crate::spec::SecretFile;

/// The machine ID while an image is baked. It is the same in every step, as on one machine.
const MACHINE_ID: &str = "0a570a570a574a578a570a570a570a57";
const MACHINE_ID_FILE: &str = "etc/machine-id";
/// D-Bus copies the machine ID here when it is installed.
const DBUS_ID_FILE: &str = "var/lib/dbus/machine-id";
/// Records when timers last ran. A later boot would run everything that was missed since then.
const TIMER_STAMPS: &str = "var/lib/systemd/timers";
/// logind creates this directory when it starts.
const LINGER_FOLDER: &str = "var/lib/systemd/linger";
/// Begins the names of services' private temporary directories.
const PRIVATE_PREFIX: &str = "systemd-private-";
/// A part of the names of temporary files that no image has a use for.
const OWN_NAME: &str = "oast-step";

/// Writes the machine ID unless the image has one. Without it, systemd would take this for the
/// image's first boot and enable units.
pub(super) fn provide_machine_id() -> io::Result<()> {
    let path = Path::new("/").join(MACHINE_ID_FILE);
    let present = fs::read_to_string(&path).unwrap_or_default();
    match present.trim().len() == MACHINE_ID.len() {
        true => Ok(()),
        false => write_file(&path, format!("{MACHINE_ID}\n").as_bytes(), 0o444),
    }
}

/// Whether the image has logind's directory. Ask before the boot.
pub(super) fn has_linger_folder() -> bool {
    Path::new("/").join(LINGER_FOLDER).exists()
}

/// Writes the files that only this step has. They are ordinary files, so that scripts can change or
/// remove them with their directories.
pub(super) fn write_temporary_files(files: &[SecretFile]) -> Result<(), SyscallError> {
    files.iter().try_for_each(|file| {
        write_file(&file.target, &file.data, file.mode).at("write", &file.target)
    })
}

fn write_file(path: &Path, data: &[u8], mode: u32) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    let mut options = fs::OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(mode);
    options.open(path)?.write_all(data)
}

/// Changes whenever an entry's content, attributes or children do.
#[derive(Debug, PartialEq, Eq)]
struct EntryStamp {
    inode: u64,
    changed: (i64, i64),
    size: u64,
}

impl EntryStamp {
    fn of(path: &Path) -> Option<EntryStamp> {
        let metadata = fs::symlink_metadata(path).ok()?;
        Some(EntryStamp {
            inode: metadata.ino(),
            changed: (metadata.ctime(), metadata.ctime_nsec()),
            size: metadata.size(),
        })
    }
}

/// Entries of the upper directory, parents first.
#[derive(Debug)]
pub(super) struct BootTraces {
    upper: PathBuf,
    entries: Vec<(PathBuf, EntryStamp)>,
}

impl BootTraces {
    pub fn record(upper: PathBuf) -> BootTraces {
        let (mut entries, mut folders) = (Vec::new(), vec![upper.clone()]);
        while let Some(folder) = folders.pop() {
            for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
                if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                    folders.push(entry.path());
                }
                entries.extend(EntryStamp::of(&entry.path()).map(|stamp| (entry.path(), stamp)));
            }
        }
        BootTraces { upper, entries }
    }

    /// The entries that have appeared since this was recorded.
    pub fn added(self) -> BootTraces {
        let earlier: BTreeSet<PathBuf> = self.entries.into_iter().map(|(path, _)| path).collect();
        let mut now = BootTraces::record(self.upper);
        now.entries.retain(|(path, _)| !earlier.contains(path));
        now
    }

    /// Removes the directories that systemd made for services. It deletes the temporary ones in the
    /// background, and may exit first. No process may use the overlay any more.
    pub fn remove_service_folders(&self, had_linger_folder: bool) -> io::Result<()> {
        if let Some(linger) = self.find(LINGER_FOLDER).filter(|_| !had_linger_folder) {
            // It stays if the step has put something into it.
            let _ = fs::remove_dir(linger);
        }
        for folder in ["tmp", "var/tmp"] {
            let entries = self.find(folder).and_then(|it| fs::read_dir(it).ok());
            for entry in entries.into_iter().flatten().flatten() {
                let name = entry.file_name();
                let is_private = name.to_string_lossy().starts_with(PRIVATE_PREFIX);
                if is_private && entry.file_type()?.is_dir() {
                    fs::remove_dir_all(entry.path())?;
                }
            }
        }
        Ok(())
    }

    /// Removes the entries that the step has not touched, the temporary files, and every trace of
    /// the machine ID. No process may use the overlay any more.
    pub fn remove(self, temporary: &[SecretFile]) -> io::Result<()> {
        // Decide first, because each removal changes a directory.
        let is_untouched =
            |(path, stamp): &&(PathBuf, EntryStamp)| EntryStamp::of(path).as_ref() == Some(stamp);
        let untouched: Vec<_> = self.entries.iter().filter(is_untouched).collect();
        for file in temporary {
            let path = file.target.strip_prefix("/").unwrap_or(&file.target);
            // A script may edit every file of a directory. It may also replace a stand-in by the
            // real program.
            let is_ours = |upper_path: &PathBuf| {
                let name = path.file_name().unwrap_or_default().to_string_lossy();
                (name.contains(OWN_NAME) && !upper_path.is_dir())
                    || has_content(upper_path, &file.data)
            };
            if let Some(upper_path) = self.find(path).filter(is_ours) {
                fs::remove_file(upper_path)?;
            }
        }
        for (path, _) in untouched.into_iter().rev() {
            // A directory stays if the step has changed something below it.
            let _ = remove_unnoticed(path);
        }
        let id = format!("{MACHINE_ID}\n");
        let holds_id = |path: &PathBuf| has_content(path, id.as_bytes());
        if let Some(own) = self.find(MACHINE_ID_FILE).filter(holds_id) {
            fs::write(own, "")?;
        }
        if let Some(copy) = self.find(DBUS_ID_FILE).filter(holds_id) {
            fs::remove_file(copy)?;
        }
        let journal = self.find(format!("var/log/journal/{MACHINE_ID}"));
        if let Some(journal) = journal.filter(|it| it.is_dir()) {
            fs::remove_dir_all(journal)?;
        }
        let stamps = self.find(TIMER_STAMPS).and_then(|it| fs::read_dir(it).ok());
        for stamp in stamps.into_iter().flatten().flatten() {
            if stamp.file_type()?.is_file() {
                fs::remove_file(stamp.path())?;
            }
        }
        Ok(())
    }

    /// An entry whose path has no link in it. A link could lead out of the upper directory.
    fn find(&self, path: impl AsRef<Path>) -> Option<PathBuf> {
        let mut upper_path = self.upper.clone();
        for name in path.as_ref() {
            upper_path.push(name);
            if upper_path.symlink_metadata().ok()?.is_symlink() {
                return None;
            }
        }
        Some(upper_path)
    }
}

/// Removes a file or an empty directory. Its parent keeps its time, and so counts as unchanged.
fn remove_unnoticed(path: &Path) -> io::Result<()> {
    let parent = path.parent().unwrap_or(path);
    let time = parent.metadata()?.modified()?;
    fs::remove_file(path).or_else(|_| fs::remove_dir(path))?;
    fs::File::open(parent)?.set_modified(time)
}

fn has_content(path: &Path, data: &[u8]) -> bool {
    let found = fs::symlink_metadata(path);
    found.is_ok_and(|found| found.is_file() && found.len() == data.len() as u64)
        && fs::read(path).is_ok_and(|found| found == data)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_steps_own_work_stays() {
        let upper = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            write_file(&upper.path().join(path), text.as_bytes(), 0o644).unwrap();
        };
        let id = format!("{MACHINE_ID}\n");
        write(MACHINE_ID_FILE, &id);
        write("etc/sudoers.d/step", "rule");
        write("opt/oast-step.sh", "ours");
        write("usr/local/sbin/tool", "stand-in");
        write("var/lib/boot/seed", "1");
        write("var/log/changed", "boot");
        let traces = BootTraces::record(upper.path().to_owned());
        write("var/log/changed", "boot and step");
        write("opt/oast-step.sh", "ours, edited");
        write("usr/local/sbin/tool", "the step's own");
        write(DBUS_ID_FILE, &id);
        write(&format!("var/log/journal/{MACHINE_ID}/system.journal"), "");
        write("var/lib/systemd/timers/stamp-a.timer", "");
        let file = |target: &str, data: &str| SecretFile {
            target: target.into(),
            mode: 0o644,
            data: data.into(),
        };
        let temporary = [
            file("/etc/sudoers.d/step", "rule"),
            file("/opt/oast-step.sh", "ours"),
            file("/usr/local/sbin/tool", "stand-in"),
        ];
        let root = fs::File::open(upper.path()).unwrap();
        root.set_modified(std::time::UNIX_EPOCH).unwrap();
        traces.remove(&temporary).unwrap();
        assert_eq!(root.metadata().unwrap().mtime(), 0);

        let left = BootTraces::record(upper.path().to_owned()).entries;
        let files = left
            .iter()
            .map(|(path, _)| path)
            .filter(|path| path.is_file());
        let mut files: Vec<&Path> = files
            .map(|path| path.strip_prefix(upper.path()).unwrap())
            .collect();
        files.sort();
        assert_eq!(
            files,
            ["usr/local/sbin/tool", "var/log/changed"].map(Path::new)
        );
        assert!(!upper.path().join("etc").exists());
        assert!(!upper.path().join("var/lib/boot").exists());
    }

    #[test]
    fn directories_that_systemd_made_for_services_are_removed() {
        let upper = tempfile::tempdir().unwrap();
        let traces = BootTraces::record(upper.path().to_owned());
        let folders = ["tmp/own", "var/tmp/systemd-private-1-a/tmp", LINGER_FOLDER];
        let folders = folders.map(|folder| upper.path().join(folder));
        for folder in &folders {
            fs::create_dir_all(folder).unwrap();
        }
        let present = || folders.each_ref().map(|folder| folder.exists());
        traces.remove_service_folders(true).unwrap();
        assert_eq!(present(), [true, false, true]);
        traces.remove_service_folders(false).unwrap();
        assert_eq!(present(), [true, false, false]);
    }

    #[test]
    fn nothing_is_removed_through_a_link() {
        let (upper, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let stamp = other.path().join("lib/systemd/timers/stamp-a.timer");
        write_file(&stamp, b"", 0o644).unwrap();
        let traces = BootTraces::record(upper.path().to_owned());
        std::os::unix::fs::symlink(other.path(), upper.path().join("var")).unwrap();
        traces.remove(&[]).unwrap();
        assert!(stamp.exists());
    }
}

//! The clean-shutdown marker, which decides whether on-disk state can be trusted.
//!
//! sled survives a process kill, because the kernel has its writes, but not a machine crash.
//! Unsynced data then reaches the disk partially and out of order and can corrupt synced records:
//! the tree fails to open or has the wrong contents. State is therefore trusted only after a clean
//! shutdown or within the boot that wrote it. Otherwise it is rebuilt from the snapshot and the
//! log. The index of finished runs follows the same rule and is rebuilt from the history.
//!
//! ```text
//! (no file) ──open──> opening ──opened──> open ──close──> (no file)
//!                        │                  └─ after a reboot: untrusted; history may be salvaged
//!                        ├─ no disk space ──> open, unchanged
//!                        └─ found at the next start: opening crashed; the state is never reopened
//! ```

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use super::super::disk::{self, FileIoError};

const NAME: &str = "life";
const BOOT: &str = "/proc/sys/kernel/random/boot_id";

/// The stage that a state reached when it was last used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MarkerStage {
    Opening,
    Open,
}

impl MarkerStage {
    fn as_str(self) -> &'static str {
        match self {
            MarkerStage::Opening => "opening",
            MarkerStage::Open => "open",
        }
    }
}

/// How far a stored state can be trusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StateTrust {
    /// Closed cleanly, or its process was killed.
    Whole,
    /// The machine went down while it was open.
    Torn,
    /// A process died while opening it.
    Deadly,
}

/// The file that records a state's lifecycle stage.
#[derive(Debug)]
pub struct ShutdownMarker {
    path: PathBuf,
    boot: String,
}

impl ShutdownMarker {
    pub fn in_directory(directory: &Path) -> ShutdownMarker {
        // A system without a boot id is assumed not to have rebooted.
        let boot = fs::read_to_string(BOOT).unwrap_or_default();
        ShutdownMarker {
            path: directory.join(NAME),
            boot: boot.trim().to_owned(),
        }
    }

    pub fn trust(&self) -> Result<StateTrust, FileIoError> {
        let Some(text) = disk::read_text(&self.path)? else {
            return Ok(StateTrust::Whole);
        };
        let (stage, boot) = text.trim_end().split_once(' ').unwrap_or_default();
        Ok(if stage != MarkerStage::Open.as_str() {
            StateTrust::Deadly
        } else if boot != self.boot {
            StateTrust::Torn
        } else {
            StateTrust::Whole
        })
    }

    pub fn mark_opening(&self) -> Result<(), FileIoError> {
        self.write(MarkerStage::Opening)
    }

    pub fn mark_open(&self) -> Result<(), FileIoError> {
        self.write(MarkerStage::Open)
    }

    /// Records that the disk was too full to open the state, which is unchanged. This overwrites
    /// the marker from [`ShutdownMarker::mark_opening`] in place, because there is no space for
    /// another file. A partial write does not form a valid stage name.
    pub fn mark_unchanged(&self) -> Result<(), FileIoError> {
        let text = self.text(MarkerStage::Open);
        let write_result = fs::File::options().write(true).open(&self.path);
        let write_result = write_result.and_then(|mut file| {
            file.write_all(text.as_bytes())?;
            file.set_len(text.len() as u64)?;
            file.sync_all()
        });
        write_result.map_err(disk::io_error_at("write", &self.path))
    }

    /// Marks the state as cleanly closed: it is durable and has no writers.
    pub fn mark_closed(&self) -> Result<(), FileIoError> {
        disk::remove_if_exists(&self.path)
    }

    fn write(&self, stage: MarkerStage) -> Result<(), FileIoError> {
        disk::replace_file(&self.path, self.text(stage).as_bytes())
    }

    fn text(&self, stage: MarkerStage) -> String {
        format!("{} {}\n", stage.as_str(), self.boot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_is_trusted_after_a_clean_stop_or_a_kill_but_not_after_a_reboot() {
        let folder = tempfile::tempdir().unwrap();
        let life = ShutdownMarker::in_directory(folder.path());
        assert_eq!(life.trust().unwrap(), StateTrust::Whole, "never opened");
        life.mark_opening().unwrap();
        assert_eq!(life.trust().unwrap(), StateTrust::Deadly);
        life.mark_unchanged().unwrap();
        assert_eq!(life.trust().unwrap(), StateTrust::Whole, "no room");
        life.mark_open().unwrap();
        assert_eq!(life.trust().unwrap(), StateTrust::Whole, "killed");
        let later = ShutdownMarker {
            boot: "later".to_owned(),
            ..ShutdownMarker::in_directory(folder.path())
        };
        assert_eq!(later.trust().unwrap(), StateTrust::Torn);
        life.mark_closed().unwrap();
        assert_eq!(later.trust().unwrap(), StateTrust::Whole, "closed in peace");
        fs::write(folder.path().join(NAME), "").unwrap();
        assert_eq!(
            life.trust().unwrap(),
            StateTrust::Deadly,
            "no life has no words"
        );
    }
}

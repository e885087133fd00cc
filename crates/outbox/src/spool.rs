//! The on-disk spool of pending request bodies, and the saved watch position.
//!
//! ```text
//! <folder>/00000000000000000042.Custom-OastEvents.gz   sent in numerical order
//! <folder>/refused/                                    the last 100 bodies that were rejected
//! <folder>/audited                                     the last audit record that was spooled
//! <folder>/position                                    all changes up to here were spooled
//! ```
//!
//! A file is synced before it gets its final name. Writers wait while the spool is full.

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use tokio::fs;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::Notify;

const POSITION: &str = "position";
const AUDITED: &str = "audited";
const REFUSED: &str = "refused";
const SUFFIX: &str = ".gz";
/// Number of rejected bodies kept for diagnosis.
const REFUSED_MAX: usize = 100;

/// An I/O error in the spool directory.
#[derive(Debug, thiserror::Error)]
#[error("{doing} {path}")]
pub struct SpoolError {
    doing: &'static str,
    path: PathBuf,
    #[source]
    err: io::Error,
}

/// A directory of request bodies waiting to be sent.
#[derive(Debug)]
pub struct LogSpool {
    folder: PathBuf,
    most: u64,
    position: AtomicU64,
    audited: AtomicU64,
    files: Mutex<SpoolFiles>,
    changed: Notify,
}

#[derive(Debug, Default)]
struct SpoolFiles {
    /// File name and size, by sequence number.
    waiting: BTreeMap<u64, (String, u64)>,
    next: u64,
    bytes: u64,
}

/// A body waiting to be sent.
#[derive(Debug)]
pub struct SpooledBody {
    number: u64,
    name: String,
    pub stream: String,
    pub body: Bytes,
}

impl LogSpool {
    /// Opens a spool directory, including any bodies that an earlier process left.
    ///
    /// # Errors
    /// The directory cannot be read or created.
    pub fn open(folder: &Path, most: u64) -> Result<LogSpool, SpoolError> {
        let failed = |doing, path: &Path| {
            let path = path.to_owned();
            move |err| SpoolError { doing, path, err }
        };
        let refused = folder.join(REFUSED);
        std::fs::create_dir_all(&refused).map_err(failed("make", &refused))?;
        let mut files = SpoolFiles::default();
        let entries = std::fs::read_dir(folder).map_err(failed("list", folder))?;
        for entry in entries {
            let entry = entry.map_err(failed("list", folder))?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let Some((number, _)) = name.split_once('.').filter(|_| name.ends_with(SUFFIX)) else {
                continue;
            };
            let Ok(number) = number.parse::<u64>() else {
                continue;
            };
            let size = entry
                .metadata()
                .map_err(failed("read", &entry.path()))?
                .len();
            files.waiting.insert(number, (name, size));
            files.next = files.next.max(number + 1);
            files.bytes += size;
        }
        let kept = |name: &str| {
            let kept = folder.join(name);
            match std::fs::read_to_string(&kept) {
                Ok(text) => Ok(AtomicU64::new(text.trim().parse().unwrap_or(0))),
                Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(AtomicU64::new(0)),
                Err(err) => Err(failed("read", &kept)(err)),
            }
        };
        Ok(LogSpool {
            folder: folder.to_owned(),
            most,
            position: kept(POSITION)?,
            audited: kept(AUDITED)?,
            files: Mutex::new(files),
            changed: Notify::new(),
        })
    }

    fn files(&self) -> MutexGuard<'_, SpoolFiles> {
        // Nothing under this lock panics.
        self.files.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Total size of the pending bodies.
    pub fn bytes(&self) -> u64 {
        self.files().bytes
    }

    /// The watch position up to which all records have been spooled.
    pub fn position(&self) -> u64 {
        self.position.load(Ordering::Relaxed)
    }

    /// The newest audit log record that was spooled.
    pub fn audited(&self) -> u64 {
        self.audited.load(Ordering::Relaxed)
    }

    /// Saves the watch position.
    pub async fn save_position(&self, position: u64) -> Result<(), SpoolError> {
        self.keep(POSITION, &self.position, position).await
    }

    /// Saves the audit log position.
    pub async fn save_audited(&self, record: u64) -> Result<(), SpoolError> {
        self.keep(AUDITED, &self.audited, record).await
    }

    async fn keep(
        &self,
        name: &str,
        saved_value: &AtomicU64,
        value: u64,
    ) -> Result<(), SpoolError> {
        if value != saved_value.load(Ordering::Relaxed) {
            self.write(name, value.to_string().as_bytes()).await?;
            saved_value.store(value, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Stores a body, waiting until there is room for it.
    pub async fn put(&self, stream: &str, body: Bytes) -> Result<(), SpoolError> {
        let size = body.len() as u64;
        let number = loop {
            let changed = self.changed.notified();
            {
                let mut files = self.files();
                if files.waiting.is_empty() || files.bytes + size <= self.most {
                    files.next += 1;
                    break files.next - 1;
                }
            }
            changed.await;
        };
        let name = format!("{number:020}.{stream}{SUFFIX}");
        self.write(&name, &body).await?;
        {
            let mut files = self.files();
            files.waiting.insert(number, (name, size));
            files.bytes += size;
        }
        self.changed.notify_waiters();
        Ok(())
    }

    async fn write(&self, name: &str, bytes: &[u8]) -> Result<(), SpoolError> {
        let (half, whole) = (self.folder.join("new"), self.folder.join(name));
        let write_task = async {
            let mut file = fs::File::create(&half).await?;
            file.write_all(bytes).await?;
            file.sync_all().await?;
            fs::rename(&half, &whole).await?;
            fs::File::open(&self.folder).await?.sync_all().await
        };
        write_task.await.map_err(|err| SpoolError {
            doing: "write",
            path: whole.clone(),
            err,
        })
    }

    /// Returns the oldest body, waiting until there is one.
    pub async fn oldest(&self) -> Result<SpooledBody, SpoolError> {
        let (number, name) = loop {
            let changed = self.changed.notified();
            let first = {
                let files = self.files();
                let first = files.waiting.first_key_value();
                first.map(|(number, (name, _))| (*number, name.clone()))
            };
            match first {
                Some(found) => break found,
                None => changed.await,
            }
        };
        let path = self.folder.join(&name);
        let body = fs::read(&path).await.map_err(|err| SpoolError {
            doing: "read",
            path,
            err,
        })?;
        let stream = name.split('.').nth(1).unwrap_or_default().to_owned();
        Ok(SpooledBody {
            number,
            name,
            stream,
            body: body.into(),
        })
    }

    /// Removes a body that was accepted.
    pub async fn remove(&self, waiting: &SpooledBody) -> Result<(), SpoolError> {
        let path = self.folder.join(&waiting.name);
        let removed = fs::remove_file(&path).await;
        removed.map_err(|err| SpoolError {
            doing: "remove",
            path,
            err,
        })?;
        self.forget(waiting);
        Ok(())
    }

    /// Moves a permanently rejected body out of the queue.
    pub async fn set_aside(&self, waiting: &SpooledBody) -> Result<(), SpoolError> {
        let refused = self.folder.join(REFUSED);
        let path = self.folder.join(&waiting.name);
        let moved = async {
            fs::rename(&path, refused.join(&waiting.name)).await?;
            let mut names = Vec::new();
            let mut entries = fs::read_dir(&refused).await?;
            while let Some(entry) = entries.next_entry().await? {
                names.push(entry.path());
            }
            names.sort();
            let many = names.len().saturating_sub(REFUSED_MAX);
            for old in &names[..many] {
                fs::remove_file(old).await?;
            }
            Ok(())
        };
        let moved = moved.await;
        moved.map_err(|err| SpoolError {
            doing: "put aside",
            path,
            err,
        })?;
        self.forget(waiting);
        Ok(())
    }

    fn forget(&self, waiting: &SpooledBody) {
        let mut files = self.files();
        if let Some((_, size)) = files.waiting.remove(&waiting.number) {
            files.bytes -= size;
        }
        drop(files);
        self.changed.notify_waiters();
    }
}

/// Compresses a body with gzip. Always returns `Some`, because writing to a Vec cannot fail.
pub fn gzip_body(text: &[u8]) -> Option<Bytes> {
    let mut packed = GzEncoder::new(Vec::new(), Compression::fast());
    packed.write_all(text).ok()?;
    packed.finish().ok().map(Bytes::from)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use oast_daemon::clock::{SystemClock, with_timeout};

    use super::*;

    #[tokio::test]
    async fn the_spool_survives_a_restart_in_order_and_has_a_size_limit() {
        let folder = tempfile::tempdir().expect("a folder");
        let body = |fill: u8| Bytes::from(vec![fill; 600]);
        let spool = LogSpool::open(folder.path(), 1000).expect("a spool");
        spool.put("a", body(1)).await.expect("kept");
        let full = spool.put("b", body(2));
        let waited = with_timeout(&SystemClock, Duration::from_millis(50), full).await;
        assert!(waited.is_err(), "there is no room");
        spool.save_position(7).await.expect("kept");
        drop(spool);

        let spool = LogSpool::open(folder.path(), 2000).expect("a spool");
        assert_eq!((spool.position(), spool.bytes()), (7, 600));
        spool.put("b", body(2)).await.expect("kept");
        for (stream, fill) in [("a", 1), ("b", 2)] {
            let oldest = spool.oldest().await.expect("one");
            assert_eq!((&*oldest.stream, &oldest.body), (stream, &body(fill)));
            match fill {
                1 => spool.remove(&oldest).await.expect("removed"),
                _ => spool.set_aside(&oldest).await.expect("put aside"),
            }
        }
        assert_eq!(spool.bytes(), 0);
        assert_eq!(
            std::fs::read_dir(folder.path().join(REFUSED))
                .expect("a folder")
                .count(),
            1
        );
    }
}

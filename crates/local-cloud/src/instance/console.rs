//! Captures an instance's console: the start of each boot in a bounded file, and the last lines in
//! memory to explain an exit.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};

use camino::Utf8PathBuf;
use oast_daemon::task::{TaskPolicy, TaskRegistry};
use oast_sandbox::Sandbox;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};

/// Bytes of a boot's output that are kept in its file.
const FILE_MAX: usize = 1 << 20;
/// Bytes kept in memory.
const TAIL_MAX: usize = 2048;
/// The number of lines quoted in an exit reason.
const WORDS: usize = 3;

/// The newest output of a boot.
#[derive(Clone, Debug, Default)]
pub(super) struct ConsoleTail(Arc<Mutex<VecDeque<u8>>>);

impl ConsoleTail {
    fn push(&self, bytes: &[u8]) {
        let mut tail = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        tail.extend(bytes);
        let over = tail.len().saturating_sub(TAIL_MAX);
        tail.drain(..over);
    }

    /// Appends the last lines of output to `how`.
    pub(super) fn exit_reason(&self, how: &str) -> String {
        let tail = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let text: Vec<u8> = tail.iter().copied().collect();
        let text = String::from_utf8_lossy(&text);
        let lines: Vec<&str> = text
            .lines()
            .map(str::trim)
            .filter(|l| !l.is_empty())
            .collect();
        let from = lines.len().saturating_sub(WORDS);
        if lines.is_empty() {
            return how.to_owned();
        }
        format!("{how}; its last output was: {}", lines[from..].join(" | "))
    }
}

/// Copies a sandbox's output until it ends.
pub(super) fn capture_console(
    tasks: &TaskRegistry,
    sandbox: &mut Sandbox,
    path: Utf8PathBuf,
) -> ConsoleTail {
    let tail = ConsoleTail::default();
    let (stdout, stderr) = (sandbox.stdout.take(), sandbox.stderr.take());
    let shared_tail = tail.clone();
    tasks.spawn("console", TaskPolicy::BACKGROUND, async move {
        let file = tokio::fs::File::create(&path).await;
        if let Err(err) = &file {
            tracing::warn!(%path, %err, "Cannot save the console output of an instance.");
        }
        let file = Arc::new(tokio::sync::Mutex::new((file.ok(), FILE_MAX)));
        let copies = (
            copy_to_console(stdout, &shared_tail, &file),
            copy_to_console(stderr, &shared_tail, &file),
        );
        tokio::join!(copies.0, copies.1);
    });
    tail
}

type ConsoleFile = tokio::sync::Mutex<(Option<tokio::fs::File>, usize)>;

async fn copy_to_console(
    stream: Option<impl AsyncRead + Unpin>,
    tail: &ConsoleTail,
    file: &ConsoleFile,
) {
    let Some(mut stream) = stream else { return };
    let mut piece = vec![0; 4096];
    while let Ok(n @ 1..) = stream.read(&mut piece).await {
        tail.push(&piece[..n]);
        let mut file = file.lock().await;
        let fits = n.min(file.1);
        file.1 -= fits;
        if let Some(file) = &mut file.0 {
            // A full disk loses console output but does not stop the instance.
            let _ = file.write_all(&piece[..fits]).await;
            let _ = file.flush().await;
        }
    }
}

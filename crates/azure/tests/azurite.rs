//! Uploads judged by Azurite, Microsoft's own emulator of blobs.
//!
//! `cargo xtask test azurite` installs it and says where in `OAST_AZURITE`; without it the tests
//! say that they are skipped. `OAST_UPLOAD_MIB` and `OAST_UPLOAD_DATA_MIB` say how large an image
//! (64) with how much data (10) is uploaded: 4096 and 600 for a measurement.

#![allow(
    clippy::disallowed_macros,
    clippy::disallowed_methods,
    reason = "a test may read a clock, sleep and print"
)]

use std::io::BufReader;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _};
use oast_azure::ConnectionPool;
use oast_azure::blob::{
    BlobAccess, ByteSpan, SasUrl, SparseFileSource, UploadOptions, UploadSource, VerifyMode,
    create_page_blob, page_ranges, put_page, upload,
};
use oast_azure_sim::azurite::AzuriteProcess;
use oast_daemon::clock::SystemClock;
use oast_daemon::config::process_env;
use oast_daemon::retry::SeededJitter;
use oast_daemon::testing::have;

const MIB: u64 = 1 << 20;
/// When nothing more has arrived for so long, nothing is on its way.
const SETTLED: Duration = Duration::from_millis(500);
const WITHIN: Duration = Duration::from_secs(120);
/// Uploads of which the median counts.
const ROUNDS: usize = 3;

/// A running emulator with an empty container.
struct Azurite {
    _process: AzuriteProcess,
    container: String,
    storage: BlobAccess,
    folder: tempfile::TempDir,
}

impl Azurite {
    fn start(test: &str) -> Option<Azurite> {
        let bin = process_env("OAST_AZURITE").map(PathBuf::from);
        if !have(bin.is_some(), "Azurite (OAST_AZURITE)", test) {
            return None;
        }
        let process = AzuriteProcess::start(&bin?).expect("Azurite starts");
        Some(Azurite {
            container: process.create_container("disks").expect("a container"),
            _process: process,
            storage: BlobAccess {
                wire: Arc::new(ConnectionPool::new(b"").expect("a pool")),
                clock: SystemClock::shared(),
                jitter: Arc::new(SeededJitter::new(7)),
            },
            folder: tempfile::tempdir().expect("a folder"),
        })
    }

    /// A new page blob.
    async fn blob(&self, name: &str, size: u64) -> SasUrl {
        let link = format!("{}/{name}?{}", self.container, AzuriteProcess::signature());
        let link = SasUrl::new(&link).expect("a link");
        create_page_blob(&self.storage, &link, size, WITHIN)
            .await
            .expect("a blob");
        link
    }
}

fn setting(name: &str, usual: u64) -> u64 {
    let given = process_env(name);
    given.map_or(usual, |text| text.parse().expect("a number of MiB"))
}

/// A sparse file with data here and there and something in its last page.
fn image(folder: &Path) -> (PathBuf, u64) {
    let (size, wanted) = (
        setting("OAST_UPLOAD_MIB", 64) * MIB,
        setting("OAST_UPLOAD_DATA_MIB", 10) * MIB,
    );
    let path = folder.join("image.vhd");
    let file = std::fs::File::create(&path).expect("a file");
    file.set_len(size + 512).expect("a hole");
    // A small generator: the same image each time.
    let mut state: u64 = 42;
    let mut next = |below: u64| {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        (state >> 33) % below
    };
    let mut data = 0;
    while data < wanted {
        // Extents of 4 KiB to 1 MiB, as file systems make them; some write the same place again.
        let blocks = 1 + next(256);
        let at = next(size / 4096 - blocks) * 4096;
        let bytes = vec![u8::try_from(next(255) + 1).expect("a byte"); 4096];
        for block in 0..blocks {
            file.write_all_at(&bytes, at + block * 4096).expect("data");
        }
        data += blocks * 4096;
    }
    file.write_all_at(&[1; 512], size).expect("a footer");
    drop(file);
    (path.clone(), nonzero(&path))
}

/// Bytes in blocks of 4 KiB that are not zero, counted without the code under test.
fn nonzero(path: &Path) -> u64 {
    let mut file = BufReader::with_capacity(1 << 20, std::fs::File::open(path).expect("a file"));
    let mut block = [0; 4096];
    let mut found = 0;
    loop {
        let mut length = 0;
        while length < block.len() {
            match std::io::Read::read(&mut file, &mut block[length..]).expect("bytes") {
                0 => break,
                n => length += n,
            }
        }
        if length == 0 {
            return found;
        }
        if block[..length].iter().any(|byte| *byte != 0) {
            found += length as u64;
        }
    }
}

/// The same ranges by somebody who knows them already: what the network and Azurite can do.
async fn plainly(azurite: &Azurite, link: &SasUrl, source: &SparseFileSource, spans: &[ByteSpan]) {
    let parts = spans.iter().flat_map(|span| {
        (span.from..span.until)
            .step_by(4 << 20)
            .map(|from| ByteSpan {
                from,
                until: (from + 4 * MIB).min(span.until),
            })
    });
    futures_util::stream::iter(parts)
        .map(|part| async move {
            let bytes = source.read(part).await.expect("bytes");
            put_page(&azurite.storage, link, part, bytes, WITHIN).await
        })
        .buffer_unordered(8)
        .try_collect::<Vec<()>>()
        .await
        .expect("written");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_image_is_uploaded_without_its_zeros_and_read_back() {
    let Some(azurite) = Azurite::start("the upload without zeros") else {
        return;
    };
    let (path, data) = image(azurite.folder.path());
    let source = SparseFileSource::open(&path).expect("a source");
    let link = azurite.blob("image", source.size()).await;
    let sent = upload(&azurite.storage, &link, &source, UploadOptions::default()).await;
    let sent = sent.expect("uploaded");
    assert!(
        sent.bytes <= data + data / 50,
        "{sent:?} for {data} bytes of data"
    );
    // Again, to compare the bytes: nothing is sent.
    let options = UploadOptions {
        verify: VerifyMode::Bytes,
        ..UploadOptions::default()
    };
    let again = upload(&azurite.storage, &link, &source, options)
        .await
        .expect("compared");
    assert_eq!((again.parts, again.compared), (0, sent.bytes));
    let spans = page_ranges(&azurite.storage, &link, WITHIN)
        .await
        .expect("a list");
    // In turns, once everything was read and Azurite has run for a while.
    let (mut ours, mut plain) = (Vec::new(), Vec::new());
    for round in 0..ROUNDS {
        let link = azurite.blob(&format!("ours-{round}"), source.size()).await;
        let began = Instant::now();
        let sent = upload(&azurite.storage, &link, &source, UploadOptions::default()).await;
        ours.push(began.elapsed());
        sent.expect("uploaded");
        let link = azurite.blob(&format!("plain-{round}"), source.size()).await;
        let began = Instant::now();
        plainly(&azurite, &link, &source, &spans).await;
        plain.push(began.elapsed());
    }
    let median = |mut times: Vec<Duration>| {
        times.sort();
        times[times.len() / 2]
    };
    let (ours, plain) = (median(ours), median(plain));
    let rate = |took: Duration| sent.bytes as f64 / took.as_secs_f64() / MIB as f64;
    println!(
        "{} MiB with {:.1} MiB of data: {:.1} MiB sent ({:.4} of the data) in {} parts, {ours:.2?}, {:.0} MiB/s; \
         the same bytes plainly {plain:.2?}, {:.0} MiB/s: {:.2} of its throughput",
        source.size() / MIB,
        data as f64 / MIB as f64,
        sent.bytes as f64 / MIB as f64,
        sent.bytes as f64 / data as f64,
        sent.parts,
        rate(ours),
        rate(plain),
        plain.as_secs_f64() / ours.as_secs_f64(),
    );
}

/// A source that ends like a killed process.
#[derive(Debug)]
struct Dying {
    source: SparseFileSource,
    left: AtomicU64,
}

#[async_trait]
impl UploadSource for Dying {
    fn size(&self) -> u64 {
        self.source.size()
    }

    fn may_have_data(&self, span: ByteSpan) -> bool {
        self.source.may_have_data(span)
    }

    async fn read(&self, span: ByteSpan) -> std::io::Result<Bytes> {
        let take = |left: u64| left.checked_sub(1);
        match self
            .left
            .try_update(Ordering::Relaxed, Ordering::Relaxed, take)
        {
            Ok(_) => self.source.read(span).await,
            Err(_) => Err(std::io::Error::other("killed")),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upload_that_was_killed_sends_little_again() {
    let Some(azurite) = Azurite::start("the killed upload") else {
        return;
    };
    let (path, _) = image(azurite.folder.path());
    let source = SparseFileSource::open(&path).expect("a source");
    let windows = source.size().div_ceil(4 * MIB);
    let link = azurite.blob("image", source.size()).await;
    let dying = Dying {
        source,
        left: AtomicU64::new(windows / 2),
    };
    // What is under way when it dies is lost, so few at once.
    let options = UploadOptions {
        parallel: 2,
        ..UploadOptions::default()
    };
    let died = upload(&azurite.storage, &link, &dying, options).await;
    assert!(died.is_err());
    let listed = async || {
        let there = page_ranges(&azurite.storage, &link, WITHIN).await;
        there.expect("a list").iter().map(|span| span.len()).sum()
    };
    // What was on its way when it died still arrives.
    let mut there: u64 = listed().await;
    loop {
        tokio::time::sleep(SETTLED).await;
        let now = listed().await;
        if now == there {
            break;
        }
        there = now;
    }
    assert!(there > 0);
    let source = SparseFileSource::open(&path).expect("a source");
    let rest = upload(&azurite.storage, &link, &source, UploadOptions::default()).await;
    let rest = rest.expect("uploaded");
    // Whole runs are there or not, so all of what is there is kept.
    assert_eq!(rest.kept, there);
    println!(
        "{} bytes were there, {} were sent after the kill",
        there, rest.bytes
    );
}

//! A fixed VHD into a managed disk by its link: parts, interruptions, proof.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use async_trait::async_trait;
use bytes::Bytes;
use oast_azure::blob::{
    BlobAccess, ByteSpan, SasUrl, UploadError, UploadOptions, UploadSource, VerifyMode,
    page_ranges, put_page, upload,
};
use oast_azure::compute::{disks, galleries, parse_model};
use oast_azure_sim::world::Settings;
use oast_daemon::retry::SeededJitter;
use serde_json::json;

use super::bench::{Bench, LONG, REGION, class};
use super::compute::{done, name, seen};

/// A disk of 48 MiB.
const DISK: u64 = 48 << 20;

/// The footer of a fixed VHD, as far as it is looked at.
fn footer(size: u64) -> [u8; 512] {
    let mut footer = [0; 512];
    footer[..8].copy_from_slice(b"conectix");
    footer[8..12].copy_from_slice(&2u32.to_be_bytes());
    footer[12..16].copy_from_slice(&0x0001_0000u32.to_be_bytes());
    footer[16..24].copy_from_slice(&u64::MAX.to_be_bytes());
    footer[40..48].copy_from_slice(&size.to_be_bytes());
    footer[48..56].copy_from_slice(&size.to_be_bytes());
    footer[60..64].copy_from_slice(&2u32.to_be_bytes());
    let sum: u32 = footer.iter().map(|byte| u32::from(*byte)).sum();
    footer[64..68].copy_from_slice(&(!sum).to_be_bytes());
    footer
}

/// A disk with some data, which stops giving it after so many reads.
#[derive(Debug)]
pub struct Memory {
    bytes: Vec<u8>,
    reads: AtomicU64,
    most: u64,
}

impl Memory {
    fn new() -> Memory {
        let mut bytes = vec![0; usize::try_from(DISK).expect("small")];
        for (at, length) in [
            (0, 512),
            (1 << 20, 1 << 20),
            (9 << 20, 5 << 20),
            (33 << 20, 2 << 20),
            (DISK - 4096, 4096),
        ] {
            let from = usize::try_from(at).expect("small");
            for (nth, byte) in bytes[from..from + length].iter_mut().enumerate() {
                *byte = u8::try_from((nth * 7 + nth / 512) % 251 + 1).expect("below 252");
            }
        }
        bytes.extend(footer(DISK));
        Memory {
            bytes,
            reads: AtomicU64::new(0),
            most: u64::MAX,
        }
    }

    fn data(&self) -> u64 {
        let pages = self
            .bytes
            .chunks(512)
            .filter(|page| page.iter().any(|byte| *byte != 0));
        pages.count() as u64 * 512
    }
}

#[async_trait]
impl UploadSource for Memory {
    fn size(&self) -> u64 {
        self.bytes.len() as u64
    }

    fn may_have_data(&self, _span: ByteSpan) -> bool {
        true
    }

    async fn read(&self, span: ByteSpan) -> io::Result<Bytes> {
        if self.reads.fetch_add(1, Ordering::Relaxed) >= self.most {
            return Err(io::Error::other("killed"));
        }
        let index = |byte: u64| usize::try_from(byte).expect("small");
        Ok(Bytes::copy_from_slice(
            &self.bytes[index(span.from)..index(span.until)],
        ))
    }
}

/// A disk that waits for its bytes.
async fn ready(bench: &Bench) -> (BlobAccess, SasUrl) {
    let disk = parse_model(json!({"location": REGION, "properties": {
        "osType": "Linux", "hyperVGeneration": "V2",
        "creationData": {"createOption": "Upload", "uploadSizeBytes": DISK + 512}}}));
    done(
        bench,
        disks::put(&bench.scope, &name("d"), disk.expect("a model")),
    )
    .await;
    let grant = disks::grant_access(&bench.scope, &name("d"), disks::DiskAccess::Write, 7200);
    let granted = done(bench, grant).await;
    let link = disks::granted_sas_url(granted.as_ref()).expect("a link");
    let storage = BlobAccess {
        wire: bench.wire.clone(),
        clock: Arc::new(bench.clock.clone()),
        jitter: Arc::new(SeededJitter::new(7)),
    };
    (storage, SasUrl::new(link.expose()).expect("a link"))
}

fn taken(bench: &Bench) -> u64 {
    bench.look("calls")["bytesUploaded"]
        .as_u64()
        .expect("a number")
}

#[tokio::test]
async fn a_disk_is_uploaded_without_its_zeros_and_becomes_a_version() {
    let bench = Bench::new(Settings::default()).await;
    let (storage, link) = ready(&bench).await;
    let source = Memory::new();
    let options = UploadOptions {
        verify: VerifyMode::Bytes,
        ..UploadOptions::default()
    };
    let sent = upload(&storage, &link, &source, options)
        .await
        .expect("uploaded");
    assert_eq!(
        (sent.bytes, sent.kept, sent.compared),
        (source.data(), 0, source.data())
    );
    assert_eq!(taken(&bench), source.data());
    assert!(sent.parts < 12, "{sent:?}");
    done(&bench, disks::revoke_access(&bench.scope, &name("d"))).await;
    let body = seen(&bench, disks::get(&bench.scope, &name("d"))).await;
    assert_eq!(body["properties"]["diskState"], "Unattached");
    // The simulator reads the footer when a version is made of it.
    let web = super::compute::gallery(&bench).await;
    let source = body["id"].as_str().expect("an id");
    let version = galleries::version_of(source, &[REGION.to_owned()], 1, &json!({}));
    done(
        &bench,
        web.put_version(&name("1.0.0"), version.expect("a model")),
    )
    .await;
    // The right is over.
    let late = page_ranges(&storage, &link, LONG)
        .await
        .expect_err("revoked");
    assert_eq!(
        (class(&late), &*late.code),
        ("denied", "AuthenticationFailed")
    );
}

#[tokio::test]
async fn an_interrupted_upload_goes_on_where_it_was() {
    let bench = Bench::new(Settings::default()).await;
    let (storage, link) = ready(&bench).await;
    let mut source = Memory::new();
    let mut sent = 0;
    for reads in [2, 9, 11] {
        source.most = reads;
        source.reads = AtomicU64::new(0);
        let died = upload(&storage, &link, &source, UploadOptions::default()).await;
        assert!(matches!(died, Err(UploadError::Source { .. })), "{died:?}");
        assert!(taken(&bench) >= sent, "what was sent stays");
        sent = taken(&bench);
        let there = page_ranges(&storage, &link, LONG).await.expect("a list");
        assert!(
            there.iter().all(|span| span.until <= DISK),
            "no footer yet: {there:?}"
        );
    }
    source.most = u64::MAX;
    let last = upload(&storage, &link, &source, UploadOptions::default())
        .await
        .expect("uploaded");
    assert_eq!((last.bytes + last.kept, last.kept), (source.data(), sent));
    assert_eq!(taken(&bench), source.data(), "nothing was sent twice");
    // Once more is nothing.
    let again = upload(&storage, &link, &source, UploadOptions::default())
        .await
        .expect("uploaded");
    assert_eq!((again.parts, again.kept), (0, source.data()));
}

#[tokio::test]
async fn an_upload_survives_lost_responses_busy_servers_and_dropped_connections() {
    let bench = Bench::new(Settings::default()).await;
    let (storage, link) = ready(&bench).await;
    for effect in [
        json!({"connection": "cut"}),
        json!({"connection": "cutAfter"}),
        json!({"answer": {"status": 503, "code": "ServerBusy"}}),
        json!({"answer": {"status": 500, "code": "OperationTimedOut"}}),
    ] {
        bench.fault("PUT", "/md-impexp-", effect);
    }
    let source = Memory::new();
    let sent = upload(&storage, &link, &source, UploadOptions::default())
        .await
        .expect("uploaded");
    assert_eq!(sent.bytes, source.data());
}

#[tokio::test]
async fn verification_detects_foreign_pages_and_different_bytes() {
    let bench = Bench::new(Settings::default()).await;
    let (storage, link) = ready(&bench).await;
    let source = Memory::new();
    let there = |from: u64| ByteSpan {
        from,
        until: from + 512,
    };
    // Where the image has data the pages count as sent, so only reading them back shows it.
    let theirs = Bytes::from_static(&[9; 512]);
    put_page(&storage, &link, there(0), theirs.clone(), LONG)
        .await
        .expect("written");
    let options = UploadOptions {
        verify: VerifyMode::Bytes,
        ..UploadOptions::default()
    };
    let other = upload(&storage, &link, &source, options).await;
    assert!(
        matches!(other, Err(UploadError::Different { from: 0, .. })),
        "{other:?}"
    );
    // Where it has none, the list shows it.
    put_page(&storage, &link, there(40 << 20), theirs, LONG)
        .await
        .expect("written");
    let foreign = upload(&storage, &link, &source, UploadOptions::default()).await;
    let Err(UploadError::Foreign { from, until }) = foreign else {
        panic!("{foreign:?}");
    };
    assert_eq!((from, until), (40 << 20, (40 << 20) + 512));
    // What no store takes is not sent.
    let long = Bytes::from(vec![1; (4 << 20) + 512]);
    let span = ByteSpan {
        from: 0,
        until: long.len() as u64,
    };
    assert!(put_page(&storage, &link, span, long, LONG).await.is_err());
}

#[tokio::test]
async fn an_expired_sas_url_is_reported_and_the_upload_resumes_with_a_new_one() {
    let bench = Bench::new(Settings::default()).await;
    let (storage, link) = ready(&bench).await;
    let source = Memory::new();
    let denied = json!({"times": 1, "skip": 3, "answer": {"status": 403, "body": {"error": {
        "code": "AuthenticationFailed", "message": "Signature not valid in the specified time frame."}}}});
    bench.fault("PUT", "/md-impexp-", denied);
    let ended = upload(&storage, &link, &source, UploadOptions::default()).await;
    let Err(UploadError::Refused { problem, .. }) = ended else {
        panic!("{ended:?}");
    };
    assert_eq!(class(&problem), "denied");
    let sent = upload(&storage, &link, &source, UploadOptions::default())
        .await
        .expect("uploaded");
    assert!(sent.kept > 0);
}

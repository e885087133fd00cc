//! Rotating the signing key, and signed checksums.

use oast_attest::checksum::ChecksumFile;
use oast_attest::dsse;
use oast_attest::hash::sha256_hex;
use oast_attest::key::VerifyingKey;
use oast_ledger::state::Command;
use oast_model::audit::AuditRecord;
use oast_proto::v1;
use oast_proto::v1::export_chunk::Content;
use tonic::Status;

use super::group::publish;
use super::{ADMIN, FLEET, Member, refusal};

async fn rotate(member: &Member) -> Result<v1::FarmKeys, Status> {
    let request = v1::RotateSigningKeyRequest {
        request_id: "once".into(),
        reason: "yearly".into(),
        force: false,
    };
    let keys = member.operator(ADMIN).rotate_signing_key(request).await?;
    Ok(keys.into_inner())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rotation_is_audited_and_earlier_signatures_still_verify() {
    let members = Member::farm_of(3).await;
    let (leader, follower) = (&members[0], &members[1]);
    leader.lead(Command::RaiseVersion { to: 3 }).await;
    assert_eq!(refusal(rotate(follower).await).1, "CLUSTER_VERSION");
    leader.lead(Command::RaiseVersion { to: 4 }).await;
    leader.farm.read().await.unwrap();
    leader.secrets.import().await.unwrap();
    follower.secret("db", b"value").await;
    leader.seal_audit_log().await;

    let keys = rotate(follower).await.unwrap();
    assert_eq!(keys.signing_keys.len(), 2);
    assert_eq!(rotate(follower).await.unwrap(), keys);
    leader.seal_audit_log().await;

    let request = v1::ListAuditRequest {
        after: Some(0),
        ..v1::ListAuditRequest::default()
    };
    let log = follower.operator(ADMIN).list_audit(request).await;
    let log = log.unwrap().into_inner();
    let public = VerifyingKey::read_all(&log.public_key).unwrap();
    let mut signers = Vec::new();
    for change in &log.changes {
        let record: AuditRecord = serde_json::from_str(&change.record).unwrap();
        signers.extend(dsse::find_signer(record.seal.as_bytes(), &public));
    }
    assert_eq!(signers, [public[1], public[0]]);
    let rotation = log.changes.iter().find(|change| change.what == "rotated");
    assert_eq!(rotation.unwrap().reason, "yearly");
    let view = leader.farm.view();
    let values = view.secret_values().iter().map(|(_, value)| value);
    for value in values.chain(&view.keyring().private_key) {
        assert!(!format!("{log:?}{keys:?}").contains(&value.data));
    }
}

async fn checksum(member: &Member, format: &str, name: &str) -> Result<ChecksumFile, Status> {
    let request = v1::SignChecksumRequest {
        version: "web".into(),
        format: format.into(),
        file_name: name.into(),
    };
    let stream = member.images(ADMIN).sign_checksum(request).await?;
    let signed = stream.into_inner().message().await?.unwrap();
    Ok(ChecksumFile {
        text: signed.text,
        signature: signed.signature.to_vec(),
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn the_farm_signs_the_hash_of_what_it_exports_and_nothing_else() {
    let member = Member::start().await;
    member.apply(FLEET).await.unwrap();
    let mut disk = vec![0; 2 << 20];
    disk[..4].copy_from_slice(b"boot");
    publish(&member, 'a', &disk).await;
    let key = member.secrets.public_keys().await.unwrap()[0];
    for format in ["raw", "vhd"] {
        let request = v1::ExportImageRequest {
            version: "web".into(),
            format: format.into(),
            allow_revoked: false,
        };
        let stream = member.images(ADMIN).export_image(request).await;
        let (mut stream, mut bytes) = (stream.unwrap().into_inner(), Vec::new());
        while let Some(chunk) = stream.message().await.unwrap() {
            match chunk.content.unwrap() {
                Content::Data(data) => bytes.extend_from_slice(&data),
                Content::ZeroBytes(count) => {
                    bytes.resize(bytes.len() + usize::try_from(count).unwrap(), 0);
                }
                Content::Header(_) => {}
            }
        }
        let file = checksum(&member, format, "disk").await.unwrap();
        let hash = sha256_hex(&bytes);
        let expected = format!("{hash}  disk\n# web:1 of oast://test as {format}\n");
        assert_eq!(file.text, expected);
        assert!(file.is_signed_by(&key));
    }
    for (format, name) in [("qcow2", "disk"), ("raw", "disk\n00  other")] {
        assert_eq!(refusal(checksum(&member, format, name).await).1, "INVALID");
    }
}

//! Reasons for keeping versions, deletions in a gallery, and what a deletion leaves behind.

use oast_ledger::state::{Command, VERSION};
use oast_proto::v1;
use tonic::Code;

use super::group::publish;
use super::{ADMIN, FLEET, Member, refusal};

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_version_is_listed_until_its_copies_are_deleted_or_given_up() {
    let member = Member::start().await;
    for to in 1..=VERSION {
        member.lead(Command::RaiseVersion { to }).await;
    }
    member.lead(Command::RecordGallery).await;
    member.apply(FLEET).await.unwrap();
    // The rollout of the first stays open, and the third replaces the second in the queue.
    for commit in ['a', 'b', 'c'] {
        publish(&member, commit, b"disk").await;
    }
    let expiry = async |image: &str, keep: u32| {
        let image = image.to_owned();
        let request = v1::GetExpiryRequest { image, keep };
        let answer = member.images(ADMIN).get_expiry(request).await;
        answer.map(tonic::Response::into_inner)
    };
    let delete = async |request_id: &str, keep_copies: bool| {
        let request = v1::DeleteVersionRequest {
            request_id: request_id.to_owned(),
            version: "web:2".to_owned(),
            keep_copies,
            delete_copies: true,
        };
        let answer = member.images(ADMIN).delete_version(request).await;
        answer.map(|answer| answer.into_inner().copies)
    };
    let kept = expiry("web", 1).await.unwrap();
    assert_eq!((kept.keep, kept.versions.len()), (0, 3));
    let is_explained = |one: &v1::VersionExpiry| !one.expires && !one.reason.is_empty();
    assert!(kept.versions.iter().all(is_explained), "{kept:?}");
    assert_eq!(refusal(expiry("wed", 0).await).0, Code::NotFound);
    assert_eq!(refusal(expiry("", 1).await).0, Code::InvalidArgument);

    assert_eq!(delete("d1", false).await.unwrap(), "deleting");
    let removals = expiry("", 0).await.unwrap().removals;
    let [removal] = removals.as_slice() else {
        panic!("{removals:?}")
    };
    assert_eq!((&*removal.version, &*removal.state), ("web:2", "blocked"));
    let listed = v1::ListImagesRequest::default();
    let listed = member.images(ADMIN).list_images(listed).await.unwrap();
    assert_eq!(listed.into_inner().images[0].version_count, 2);

    assert_eq!(refusal(delete("d2", false).await).0, Code::NotFound);
    assert_eq!(delete("d3", true).await.unwrap(), "kept");
    assert!(expiry("", 0).await.unwrap().removals.is_empty());
    assert_eq!(refusal(delete("d4", true).await).0, Code::NotFound);

    // A client that cannot say what it wants.
    publish(&member, 'd', b"disk").await;
    let request = v1::DeleteVersionRequest {
        version: "web:3".to_owned(),
        ..v1::DeleteVersionRequest::default()
    };
    let answer = member.images(ADMIN).delete_version(request).await.unwrap();
    assert_eq!(answer.into_inner().copies, "kept");
    assert!(expiry("", 0).await.unwrap().removals.is_empty());
}

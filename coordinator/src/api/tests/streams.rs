//! Open streams end when their token expires or loses a role.

use std::time::Duration;

use oast_daemon::clock::{Clock as _, SystemClock, with_timeout};
use oast_proto::v1;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_stream::StreamExt as _;
use tonic::{Code, Streaming};

use super::group::publish;
use super::hosted::repository;
use super::{ADMIN, FLEET, Member, PATIENCE};
use crate::web::tests::sign_in;

/// The longest time for which a stream may outlive its token.
const CUTOFF: Duration = Duration::from_secs(5);

async fn create(member: &Member, request: v1::CreateTokenRequest) -> String {
    let request = v1::CreateTokenRequest {
        name: "short".into(),
        role: "operator".into(),
        ..request
    };
    let made = member.operator(ADMIN).create_token(request).await;
    made.unwrap().into_inner().token
}

async fn revoke(member: &Member, name: &str) {
    let revoke = v1::RevokeTokenRequest {
        name: name.into(),
        force: false,
    };
    member.operator(ADMIN).revoke_token(revoke).await.unwrap();
}

/// The error that ends a stream.
async fn ending<T>(stream: Streaming<T>, within: Duration) -> Code {
    let mut errors = stream.filter_map(Result::err);
    let ended = with_timeout(&SystemClock, within, errors.next()).await;
    ended.expect("in time").expect("with an error").code()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_submission_stream_ends_when_its_token_expires() {
    let member = Member::with_two_teams().await;
    let life = Duration::from_secs(3);
    let request = v1::CreateTokenRequest {
        ttl_ms: 3_000,
        ..v1::CreateTokenRequest::default()
    };
    let mut runs = member.runs(&create(&member, request).await);
    let idle = tokio_stream::pending::<v1::SubmitRunsRequest>();
    let stream = runs.submit_runs(idle).await.unwrap().into_inner();
    assert_eq!(ending(stream, life + CUTOFF).await, Code::Unauthenticated);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_ends_when_its_user_leaves_one_of_two_teams() {
    let member = Member::with_two_teams().await;
    let team = async |name: &str, members: &str| {
        let head = "apiVersion: oast/v1\nkind: Team";
        let text = format!("{head}\nname: {name}\nspec: {{ members: [{members}] }}\n");
        member.apply(&text).await.unwrap();
    };
    for name in ["payments", "ads"] {
        team(name, "{ user: ann, role: viewer }").await;
    }
    let request = v1::CreateTokenRequest {
        user: "ann".into(),
        ..v1::CreateTokenRequest::default()
    };
    let mut changes = member.changes(&create(&member, request).await);
    let stream = changes.watch(v1::WatchRequest::default()).await.unwrap();
    team("payments", "").await;
    let ended = ending(stream.into_inner(), CUTOFF).await;
    assert_eq!(ended, Code::PermissionDenied);
}

/// Gives an object of `payments` to `ads`.
async fn move_to_ads(member: &Member, kind: &str, name: &str) {
    let request = v1::MoveResourceRequest {
        kind: kind.into(),
        name: name.into(),
        to_team: "ads".into(),
        ..v1::MoveResourceRequest::default()
    };
    let moved = member.resources(ADMIN).move_resource(request).await;
    moved.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_move_ends_the_old_teams_stream_of_a_fleet() {
    let member = Member::with_two_teams().await;
    member.apply(FLEET).await.unwrap();
    let token = member.token("bo", "admin", "payments").await;
    let watch = async |token: &str| {
        let fleet = "web-prod".to_owned();
        let request = v1::GetFleetRequest { fleet };
        let stream = member.fleets(token).watch_fleet(request).await;
        stream.unwrap().into_inner()
    };
    let (of_team, mut of_farm) = (watch(&token).await, watch(ADMIN).await);
    move_to_ads(&member, "Fleet", "web-prod").await;
    assert_eq!(ending(of_team, CUTOFF).await, Code::PermissionDenied);
    while of_farm.message().await.unwrap().unwrap().team != "ads" {}
}

#[tokio::test(flavor = "multi_thread")]
async fn a_move_ends_the_old_teams_stalled_push() {
    let member = Member::with_two_teams().await;
    let site = repository("site", "payments", "site");
    member.apply(&site).await.unwrap();
    let token = member.token("bo", "operator", "payments").await;
    let connection = tokio::net::TcpStream::connect(member.address).await;
    let mut connection = connection.unwrap();
    let head = format!(
        "POST /git/site.git/git-receive-pack HTTP/1.1\r\nhost: farm\r\n\
         authorization: Bearer {token}\r\nconnection: close\r\n\
         expect: 100-continue\r\ncontent-length: 1000\r\n\r\n"
    );
    connection.write_all(head.as_bytes()).await.unwrap();
    let mut status = [0; 12];
    connection.read_exact(&mut status).await.unwrap();
    assert_eq!(&status, b"HTTP/1.1 100");
    move_to_ads(&member, "Repository", "site").await;
    let mut rest = Vec::new();
    let closed = with_timeout(&SystemClock, CUTOFF, connection.read_to_end(&mut rest)).await;
    assert!(closed.is_ok(), "the push is still open");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_token_ends_live_pages_and_stalled_exports() {
    let member = Member::with_two_teams().await;
    member.apply(FLEET).await.unwrap();
    // More than the buffers between member and client hold.
    publish(&member, 'a', &vec![1; 32 << 20]).await;
    let token = member.token("bo", "viewer", "payments").await;
    let export = v1::ExportImageRequest {
        allow_revoked: false,
        version: "web:1".into(),
        format: "raw".into(),
    };
    let export = member.images(&token).export_image(export).await.unwrap();

    let (host, cookie) = (member.address, sign_in(&member, &token).await);
    let mut page = tokio::net::TcpStream::connect(host).await.unwrap();
    let request = format!(
        "GET /images?live HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\ncookie: {cookie}\r\n\r\n"
    );
    page.write_all(request.as_bytes()).await.unwrap();
    let mut status = [0; 12];
    page.read_exact(&mut status).await.unwrap();
    assert_eq!(&status, b"HTTP/1.1 200");

    revoke(&member, "bo").await;
    let mut rest = Vec::new();
    let closed = with_timeout(&SystemClock, CUTOFF, page.read_to_end(&mut rest)).await;
    closed.expect("the page ends in time").unwrap();
    // The export is read only after its cutoff, so it cannot have finished before.
    SystemClock.sleep(CUTOFF).await;
    let ended = ending(export.into_inner(), PATIENCE).await;
    assert_eq!(ended, Code::Unauthenticated);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_token_ends_stalled_uploads_and_pushes() {
    let member = Member::with_two_teams().await;
    let site = repository("site", "payments", "site");
    member.apply(&site).await.unwrap();
    let token = member.token("bo", "operator", "payments").await;
    let mut transfers = Vec::new();
    let object = format!("PUT /git/site.git/info/lfs/objects/{}", "0".repeat(64));
    for target in ["POST /git/site.git/git-receive-pack", &object] {
        let mut connection = tokio::net::TcpStream::connect(member.address)
            .await
            .unwrap();
        let head = format!(
            "{target} HTTP/1.1\r\nhost: farm\r\nauthorization: Bearer {token}\r\n\
             connection: close\r\nexpect: 100-continue\r\ncontent-length: 1000\r\n\r\n"
        );
        connection.write_all(head.as_bytes()).await.unwrap();
        // The member asks for the body only after it has admitted the request.
        let mut status = [0; 12];
        connection.read_exact(&mut status).await.unwrap();
        assert_eq!(&status, b"HTTP/1.1 100");
        transfers.push(connection);
    }
    // The member creates a directory for an upload's first large file.
    let file = v1::UploadFile {
        path: "large".into(),
        size: 1 << 20,
        ..v1::UploadFile::default()
    };
    let first = v1::UploadTreeRequest {
        message: Some(v1::upload_tree_request::Message::File(file)),
        team: String::new(),
    };
    let mut runs = member.runs(&token);
    let upload = runs.upload_tree(tokio_stream::once(first).chain(tokio_stream::pending()));
    let revoking = async {
        let uploads = member.artifacts.root().join("tmp");
        while uploads.read_dir().unwrap().next().is_none() {
            SystemClock.sleep(Duration::from_millis(10)).await;
        }
        revoke(&member, "bo").await;
        for mut connection in transfers {
            let mut rest = Vec::new();
            let closed = with_timeout(&SystemClock, CUTOFF, connection.read_to_end(&mut rest));
            closed.await.expect("the transfer ends in time").unwrap();
        }
    };
    let both = async { tokio::join!(upload, revoking).0 };
    let ended = with_timeout(&SystemClock, PATIENCE, both).await;
    assert_eq!(ended.unwrap().unwrap_err().code(), Code::Unauthenticated);
}

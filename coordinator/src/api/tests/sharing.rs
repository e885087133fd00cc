//! What the owner of a shared image and its users see of each other, in the API and on pages.

use oast_ledger::state::{Command, CommandReply, RefLookup};
use oast_model::digest::Digest;
use oast_model::fleet::{InstanceState, InstanceView, ObservedFleet};
use oast_proto::v1;
use tonic::{Code, Status};

use super::group::{PIPELINE, finish_run, publish_pipeline};
use super::{ADMIN, FLEET, Member, http, refusal};
use crate::web::tests::sign_in;

const GOLDEN: &str = "apiVersion: oast/v1\nname: golden\nteam: ads\nbake:\n  from: debian-12\npublish: { image: golden, channel: stable }\n";

/// A farm in which `ads` has published `golden:1`, and an administrator's token of each team.
struct Teams {
    member: Member,
    owner: String,
    user: String,
    stranger: String,
}

impl Teams {
    async fn start() -> Teams {
        let member = Member::with_two_teams().await;
        let ops = "apiVersion: oast/v1\nkind: Team\nname: ops\nspec: {}\n";
        let repository = "apiVersion: oast/v1\nkind: Repository\nname: hardening\nspec: { team: ads, url: 'https://git.invalid/hardening.git' }\n";
        for document in [ops, FLEET, repository] {
            member.apply(document).await.unwrap();
        }
        let teams = Teams {
            owner: member.token("olga", "admin", "ads").await,
            user: member.token("uwe", "admin", "payments").await,
            stranger: member.token("sam", "admin", "ops").await,
            member,
        };
        teams.publish_golden('a').await;
        teams
    }

    async fn publish_golden(&self, commit: char) {
        let observe = Command::ObserveRefs {
            repository: "hardening".parse().unwrap(),
            refs: [("main".to_owned(), commit.to_string().repeat(40))].into(),
            looked: RefLookup::default(),
            trace: None,
        };
        let CommandReply::Run(run) = self.member.lead(observe).await else {
            panic!("a run begins");
        };
        finish_run(&self.member, &run.to_string(), b"golden", GOLDEN).await;
    }

    async fn share(&self, token: &str, withdraw: bool) -> Result<v1::ImageSharing, Status> {
        let request = v1::ShareImageRequest {
            image: "ads/golden".into(),
            teams: vec!["payments".into()],
            withdraw,
            ..v1::ShareImageRequest::default()
        };
        let answer = self.member.images(token).share_image(request).await;
        answer.map(tonic::Response::into_inner)
    }

    async fn show(&self, token: &str, version: &str) -> Result<v1::ImageVersion, Status> {
        let request = v1::GetImageVersionRequest {
            version: version.into(),
            without_packages: false,
        };
        let answer = self.member.images(token).get_image_version(request).await;
        answer.map(tonic::Response::into_inner)
    }

    async fn list(&self, token: &str) -> Vec<v1::Image> {
        let request = v1::ListImagesRequest::default();
        let answer = self.member.images(token).list_images(request).await;
        answer.unwrap().into_inner().images
    }

    async fn page(&self, token: &str, path: &str) -> (u16, String) {
        let cookie = sign_in(&self.member, token).await;
        http(&self.member, "GET", path, &[("cookie", &cookie)], "").await
    }

    /// Rolls `web:1`, which builds on `golden:1`, out to one instance of `web-prod`.
    async fn deploy_web(&self) {
        let file = PIPELINE.replace("debian-12", "{ image: ads/golden, channel: stable }");
        publish_pipeline(&self.member, 'b', b"web", &file).await;
        self.member.conclude_rollout().await;
        let instance = InstanceView {
            name: "a-0".parse().unwrap(),
            version: Some("web:1".parse().unwrap()),
            state: InstanceState::Running,
            healthy: true,
            in_rotation: true,
            direct: None,
            replaced: 0,
            note: String::new(),
            zone: None,
            protected: None,
            logs: Default::default(),
            guest: None,
            may_join: false,
        };
        *self.member.eye.seen.lock().unwrap() = Some(ObservedFleet {
            instances: vec![instance],
            ..ObservedFleet::default()
        });
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn another_team_reads_the_content_but_not_how_it_was_built_and_changes_nothing() {
    let teams = Teams::start().await;
    let (owner, user, stranger) = (&teams.owner, &teams.user, &teams.stranger);
    let message = async |token: &str, version: &str| {
        let status = teams.show(token, version).await.unwrap_err();
        assert_eq!(status.code(), Code::NotFound);
        status.message().replace("absent", "golden")
    };
    let absent = message(user, "ads/absent").await;
    assert_eq!(message(user, "ads/golden").await, absent);

    let sharing = teams.share(owner, false).await.unwrap();
    assert_eq!(sharing.image, "ads/golden");
    assert_eq!(teams.list(owner).await[0].shared_with, ["payments"]);
    assert_eq!(message(stranger, "ads/golden").await, absent);
    assert!(teams.list(stranger).await.is_empty());
    message(user, "golden").await;

    let own = teams.show(owner, "golden@stable").await.unwrap();
    let shown = teams.show(user, "ads/golden@stable").await.unwrap();
    assert_eq!(
        (&*shown.version, &shown.digest),
        ("ads/golden:1", &own.digest)
    );
    let listed = teams.list(user).await;
    assert!(listed[0].read_only && listed[0].shared_with.is_empty());
    let mut seen = format!("{shown:?} {listed:?}");
    for path in ["/images", "/images/ads/golden", "/images/ads/golden/1"] {
        let (code, page) = teams.page(user, path).await;
        assert!(code == 200 && page.contains("read-only"), "{path}: {page}");
        seen.push_str(&page);
    }
    let run = format!("/runs/{}", own.run);
    for private in ["hardening", own.commit.as_str(), run.as_str()] {
        assert!(!seen.contains(private), "{private} in {seen}");
    }
    assert_eq!(shown.run, "");

    let mut images = teams.member.images(user);
    let version = || "ads/golden:1".to_owned();
    let document = |document: &str| v1::ReadDocumentRequest {
        version: version(),
        document: document.into(),
    };
    images.read_document(document("cyclonedx")).await.unwrap();
    let export = v1::ExportImageRequest {
        version: version(),
        format: "raw".into(),
        ..v1::ExportImageRequest::default()
    };
    images.export_image(export).await.unwrap();
    let revoke = v1::RevokeVersionRequest {
        version: version(),
        reason: "no".into(),
        ..v1::RevokeVersionRequest::default()
    };
    let promote = v1::MoveChannelRequest {
        image: "ads/golden".into(),
        channel: "mine".into(),
        number: 1,
        ..v1::MoveChannelRequest::default()
    };
    let delete = v1::DeleteVersionRequest {
        version: version(),
        ..v1::DeleteVersionRequest::default()
    };
    let deploy = v1::BeginRolloutRequest {
        fleet: "web-prod".into(),
        version: version(),
        ..v1::BeginRolloutRequest::default()
    };
    let denials = [
        refusal(images.read_document(document("provenance")).await),
        refusal(images.read_document(document("scan")).await),
        refusal(images.revoke_version(revoke).await),
        refusal(images.move_channel(promote).await),
        refusal(images.delete_version(delete).await),
        refusal(teams.member.fleets(user).begin_rollout(deploy).await),
        refusal(teams.share(user, true).await),
    ];
    let is_denied = |(code, _): &(Code, String)| *code == Code::PermissionDenied;
    assert!(denials.iter().all(is_denied), "{denials:?}");

    teams.share(owner, true).await.unwrap();
    assert_eq!(message(user, "ads/golden").await, absent);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_owner_sees_the_fleets_on_an_old_base_and_nothing_else_of_their_team() {
    let teams = Teams::start().await;
    let (owner, user) = (&teams.owner, &teams.user);
    teams.share(owner, false).await.unwrap();
    teams.deploy_web().await;
    let web = teams.show(user, "web:1").await.unwrap();
    assert_eq!(web.parents, ["ads/golden:1"]);
    teams.publish_golden('c').await;

    for (token, image, fleet) in [
        (owner.as_str(), "golden", "payments/web-prod"),
        (user.as_str(), "ads/golden", "web-prod"),
        (ADMIN, "golden", "web-prod"),
    ] {
        let request = v1::GetImageUsageRequest {
            image: image.into(),
        };
        let usage = teams.member.images(token).get_image_usage(request).await;
        let expected = v1::ImageUser {
            fleet: fleet.into(),
            team: "payments".into(),
            version: format!("{image}:1"),
            state: "outdated".into(),
            instances: 1,
            observed: true,
        };
        assert_eq!(usage.unwrap().into_inner().fleets, [expected]);
    }
    let (_, page) = teams.page(owner, "/images/golden").await;
    assert!(page.contains("payments/web-prod") && page.contains("outdated"));
    assert!(!page.contains("web:1") && !page.contains("/fleets/payments"));

    let mut images = teams.member.images(owner);
    let find = v1::FindInstancesRequest {
        version: "golden:1".into(),
        ..v1::FindInstancesRequest::default()
    };
    let found = images.find_instances(find).await.unwrap().into_inner();
    let affected = [v1::AffectedFleet {
        fleet: "payments/web-prod".into(),
        instances: vec!["a-0".into()],
        other_team: "payments".into(),
        ..v1::AffectedFleet::default()
    }];
    assert_eq!(found.fleets, affected);
    let revoke = v1::RevokeVersionRequest {
        version: "golden:1".into(),
        reason: "CVE".into(),
        ..v1::RevokeVersionRequest::default()
    };
    let revoked = images.revoke_version(revoke).await.unwrap().into_inner();
    assert_eq!(revoked.versions, ["golden:1"]);
    assert_eq!(revoked.other_teams, ["payments"]);
    assert_eq!(revoked.fleets, affected);
    for version in ["web:1", "ads/golden:1"] {
        let revoked = teams.show(user, version).await.unwrap().revoked.unwrap();
        assert_eq!((&*revoked.by, &*revoked.reason), ("team ads", "CVE"));
    }
    let hidden = teams.show(owner, "payments/web:1").await;
    assert_eq!(refusal(hidden).0, Code::NotFound);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fleet_that_cannot_be_searched_is_named_and_never_called_free_of_a_version() {
    let teams = Teams::start().await;
    teams.share(&teams.owner, false).await.unwrap();
    teams.deploy_web().await;
    let warnings = async || {
        let query = "left-pad".to_owned();
        let mut insights = teams.member.insights(&teams.user);
        let results = insights.search(v1::SearchRequest { query }).await;
        results.unwrap().into_inner().warnings.join("\n")
    };
    assert!(!warnings().await.contains("web-prod"));

    if let Some(seen) = teams.member.eye.seen.lock().unwrap().as_mut() {
        seen.instances[0].version = Some("web:7".parse().unwrap());
    }
    let find = v1::FindInstancesRequest {
        package: "left-pad".into(),
        ..v1::FindInstancesRequest::default()
    };
    let found = teams.member.images(&teams.user).find_instances(find).await;
    // No new bake could give a lost version its list.
    let unlisted = found.unwrap().into_inner().unlisted;
    let of_lost_version = warnings().await;

    *teams.member.eye.seen.lock().unwrap() = None;
    let (_, page) = teams.page(&teams.user, "/images/web/1").await;
    let facts = (
        !unlisted.contains(&"web:7".to_owned()),
        of_lost_version.contains("unknown: web-prod"),
        warnings().await.contains("unknown: web-prod"),
        page.contains("unknown for web-prod") && !page.contains("no fleet"),
    );
    assert_eq!(facts, (true, true, true, true));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_owner_is_told_of_a_fleet_whose_version_the_farm_has_lost() {
    let teams = Teams::start().await;
    teams.share(&teams.owner, false).await.unwrap();
    teams.deploy_web().await;
    teams.publish_golden('c').await;
    let unseen = async |token: &str, image: &str| {
        let mut images = teams.member.images(token);
        let image = image.to_owned();
        let usage = images.get_image_usage(v1::GetImageUsageRequest { image });
        usage.await.unwrap().into_inner().unseen
    };
    assert!(unseen(&teams.owner, "golden").await.is_empty());
    if let Some(seen) = teams.member.eye.seen.lock().unwrap().as_mut() {
        seen.instances[0].version = Some("web:7".parse().unwrap());
    }
    assert_eq!(unseen(&teams.owner, "golden").await, ["payments/web-prod"]);
    assert_eq!(unseen(&teams.user, "ads/golden").await, ["web-prod"]);
    // The lost version may be built on another version than the recorded one.
    let find = v1::FindInstancesRequest {
        version: "golden:2".into(),
        ..v1::FindInstancesRequest::default()
    };
    let found = teams.member.images(&teams.owner).find_instances(find).await;
    assert_eq!(found.unwrap().into_inner().unseen, ["payments/web-prod"]);
    let (_, page) = teams.page(&teams.owner, "/images/golden").await;
    assert!(page.contains("contents unknown: payments/web-prod"));
    let revoke = v1::RevokeVersionRequest {
        version: "golden:2".into(),
        reason: "CVE".into(),
        ..v1::RevokeVersionRequest::default()
    };
    let revoked = teams
        .member
        .images(&teams.owner)
        .revoke_version(revoke)
        .await;
    assert_eq!(revoked.unwrap().into_inner().unseen, ["payments/web-prod"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_list_for_a_team_has_the_images_that_are_shared_with_it() {
    let teams = Teams::start().await;
    let count = async |token: &str, team: &str, name: &str| {
        let request = v1::ListImagesRequest {
            team: team.into(),
            name: name.into(),
            ..v1::ListImagesRequest::default()
        };
        let answer = teams.member.images(token).list_images(request).await;
        answer.unwrap().into_inner().images.len()
    };
    assert_eq!(count(&teams.user, "payments", "").await, 0);
    teams.share(&teams.owner, false).await.unwrap();
    for token in [teams.user.as_str(), ADMIN] {
        for (name, expected) in [("", 1), ("ads/golden", 1), ("golden", 0)] {
            assert_eq!(count(token, "payments", name).await, expected, "{name}");
        }
    }
    assert_eq!(count(&teams.stranger, "ops", "").await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_retry_of_a_revoked_version_advises_a_new_run() {
    let teams = Teams::start().await;
    let request = v1::RevokeLayerRequest {
        layer: Digest::of(b"golden").to_string(),
        reason: "poisoned".into(),
        ..v1::RevokeLayerRequest::default()
    };
    let revoked = teams.member.images(ADMIN).revoke_layer(request).await;
    assert_eq!(revoked.unwrap().into_inner().versions.len(), 1);

    let request = v1::RetryRunRequest {
        run: teams.show(&teams.owner, "golden:1").await.unwrap().run,
        ..v1::RetryRunRequest::default()
    };
    let refused = teams.member.runs(ADMIN).retry_run(request).await;
    let refused = refused.unwrap_err();
    assert!(refused.message().contains("start a new run"), "{refused}");
}

//! People, whose teams say what they may do.

use oast_ledger::state::{Command, ProviderAccount, UserIdentity};
use oast_model::principal::TeamRole;
use oast_proto::v1;
use tonic::Code;

use super::{ADMIN, Member, auth, refusal};

fn team(name: &str, members: &str) -> String {
    format!("apiVersion: oast/v1\nkind: Team\nname: {name}\nspec: {{ members: [{members}] }}\n")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_users_permissions_follow_their_current_team_roles() {
    let member = Member::start().await;
    let members = "{ user: ann, role: admin }, { group: web, role: viewer }";
    member.apply(&team("payments", members)).await.unwrap();
    member
        .apply(&team("ads", "{ group: web, role: operator }"))
        .await
        .unwrap();
    let make = v1::CreateTokenRequest {
        name: "ann's laptop".into(),
        role: "admin".into(),
        user: "ann".into(),
        groups: vec!["web".into()],
        ..v1::CreateTokenRequest::default()
    };
    let made = member.operator(ADMIN).create_token(make).await.unwrap();
    let token = made.into_inner().token;
    let who = member.operator(&token).who_am_i(v1::WhoAmIRequest {}).await;
    let who = who.unwrap().into_inner();
    let grants = who.grants.iter();
    let grants: Vec<_> = grants
        .map(|grant| (grant.team.as_str(), grant.role.as_str()))
        .collect();
    assert_eq!(grants, [("ads", "operator"), ("payments", "admin")]);
    assert_eq!(who.name, "ann", "not the laptop");

    let submit = |team: &str| v1::SubmitRunRequest {
        request_id: format!("to {team}"),
        team: team.into(),
        tree: member.tree("x"),
        ..v1::SubmitRunRequest::default()
    };
    member.runs(&token).submit_run(submit("ads")).await.unwrap();
    let unsaid = member.runs(&token).submit_run(submit("")).await;
    assert_eq!(refusal(unsaid).0, Code::InvalidArgument, "which of her two");

    // Out of the team, out of its rights, without a new token.
    member.apply(&team("payments", "")).await.unwrap();
    let denied = member.runs(&token).submit_run(submit("payments")).await;
    let denied = denied.expect_err("she left");
    assert_eq!(denied.code(), Code::PermissionDenied);
    member.apply(&team("ads", "")).await.unwrap();
    let nobody = member.operator(&token).who_am_i(v1::WhoAmIRequest {}).await;
    assert_eq!(refusal(nobody).0, Code::Unauthenticated);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_administrator_sees_the_real_role_of_a_session_and_releases_its_name() {
    let member = Member::with_two_teams().await;
    let viewer = team("ads", "{ user: ann, role: viewer }");
    member.apply(&viewer).await.unwrap();
    let account = ProviderAccount {
        issuer: "https://id.example".into(),
        subject: "17".into(),
    };
    let session = Command::CreateToken {
        hash: auth::hash_token("session"),
        name: "ann 1".into(),
        role: TeamRole::Admin,
        team: None,
        ttl_ms: Some(3_600_000),
        person: Some(UserIdentity {
            account: Some(account),
            ..UserIdentity::new("ann")
        }),
    };
    member.lead(session).await;
    let mut admin = member.operator(ADMIN);
    let tokens = admin.list_tokens(v1::ListTokensRequest {}).await.unwrap();
    let tokens = tokens.into_inner().tokens;
    let listed = tokens.iter().find(|token| token.user == "ann").unwrap();
    assert_eq!((&*listed.role, &*listed.current_role), ("viewer", "viewer"));
    let users = admin.list_users(v1::ListUsersRequest {}).await.unwrap();
    let users = users.into_inner().users;
    assert_eq!((&*users[0].name, &*users[0].subject), ("ann", "17"));

    let release = |id: &str| v1::ReleaseUserRequest {
        request_id: id.into(),
        name: "Ann".into(),
    };
    admin.release_user(release("1")).await.unwrap();
    admin.release_user(release("1")).await.expect("a retry");
    assert_eq!(
        refusal(admin.release_user(release("2")).await).0,
        Code::NotFound
    );
    let who = member
        .operator("session")
        .who_am_i(v1::WhoAmIRequest {})
        .await;
    assert_eq!(refusal(who).0, Code::Unauthenticated);
}

//! Gitea as the sign-in provider. It has no device codes.

use std::fs;

use anyhow::{Context, Result, ensure};
use oast_tests::browser::LoginBrowser;
use oast_tests::cli::Cli;
use oast_tests::documents::TEAM;
use oast_tests::farm::Plan;
use oast_tests::gitea::GiteaServer;
use oast_tests::need;
use serde_json::json;

const PASSWORD: &str = "only-for-this-test";

#[tokio::test(flavor = "multi_thread")]
async fn a_user_of_gitea_gets_a_token_through_the_browser() -> Result<()> {
    const TEST: &str = "a_user_of_gitea_gets_a_token_through_the_browser";
    let (Some(oast), Some(browser)) = (need::oast(TEST), LoginBrowser::find(TEST)) else {
        return Ok(());
    };
    let Some(gitea) = GiteaServer::start(TEST)? else {
        return Ok(());
    };
    let token = gitea.create_user("ann")?;
    gitea.set_password("ann", PASSWORD)?;
    gitea.good(&token, "POST", "/orgs", &json!({ "username": "acme" }))?;
    // The farm's address is not known yet, and a change of the application renews its secret.
    let application =
        |uri: &str| json!({ "name": "oast", "confidential_client": true, "redirect_uris": [uri] });
    let path = "/user/applications/oauth2";
    let created = gitea.good(&token, "POST", path, &application("http://127.0.0.1:1/"))?;
    let secret = tempfile::NamedTempFile::new()?;
    fs::write(secret.path(), "replaced below")?;
    let config = format!(
        "sign_in = {{ issuer = '{}', client_id = {}, client_secret_file = '{}', scopes = ['openid', 'profile', 'email', 'groups'] }}\n",
        gitea.url(),
        created["client_id"],
        secret.path().display()
    );
    let plan = Plan::new(&oast).members(1).member_extra(&config);
    let farm = plan.start().await?;
    let members = "  members: [{ group: 'acme:owners', role: operator }]\n";
    farm.apply(&format!("{TEAM}{members}")).await?;
    let address = farm.address(1);
    let callback = application(&format!("http://{address}/sign-in/callback"));
    let path = format!("{path}/{}", created["id"]);
    let changed = gitea.good(&token, "PATCH", &path, &callback)?;
    fs::write(
        secret.path(),
        changed["client_secret"].as_str().context("a secret")?,
    )?;
    farm.kill("member-1").await?;
    farm.begin("member-1").await?;
    farm.everybody_answers().await?;

    let home = tempfile::tempdir()?;
    let ann = Cli::new(&oast, home.path());
    let login = ["login", "--addr", &address];
    ann.run(&[&login[..], &["--device-code"]].concat())?
        .failed(4, &["does not support sign-in with a code", "--browser"])?;
    let (done, page) = browser.sign_in(&ann, &login, ("ann", PASSWORD))?;
    ensure!(done.code == 0, "{done:?}\n{page}");
    ensure!(page.contains("Signed in as ann@example.invalid"), "{page}");
    let who = ann.good(&["whoami"])?;
    ensure!(who.contains("operator") && who.contains("demo"), "{who}");
    farm.finish().await
}

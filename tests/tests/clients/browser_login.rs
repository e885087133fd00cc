//! `oast login` through a real browser, and the choice between its flows.

use std::fs;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use oast_tests::browser::LoginBrowser;
use oast_tests::cli::Cli;
use oast_tests::documents::TEAM;
use oast_tests::farm::Plan;
use oast_tests::ports::Ports;
use oast_tests::{http, need};

use super::sign_in::{Own, line, node};

#[tokio::test(flavor = "multi_thread")]
async fn a_user_signs_in_through_chromium_even_where_a_job_has_an_identity() -> Result<()> {
    let test = "a_user_signs_in_through_chromium";
    let (Some(oast), Some(browser)) = (need::oast(test), LoginBrowser::find(test)) else {
        return Ok(());
    };
    let ports = Ports::block()?;
    let port = ports.base().to_string();
    let secret = tempfile::NamedTempFile::new()?;
    fs::write(secret.path(), "between us\n")?;
    let config = format!(
        "sign_in = {{ issuer = 'http://127.0.0.1:{port}', client_id = 'oast', client_secret_file = '{}', scopes = ['openid', 'email', 'groups'] }}\n",
        secret.path().display()
    );
    let plan = Plan::new(&oast).members(1).member_extra(&config);
    let farm = plan.start().await?;
    let members = "  members: [{ group: web, role: operator }]\n";
    farm.apply(&format!("{TEAM}{members}")).await?;
    let (address, log) = (farm.address(1), farm.folder().join("provider.log"));
    let back = format!("http://{address}/sign-in/callback");
    let mut provider = node("provider.mjs", &[&port, &back], &browser.modules);
    provider
        .stdout(fs::File::create(&log)?)
        .stderr(Stdio::null());
    let _provider = Own(provider.spawn()?);
    line(&log, "provider ready")?;

    let home = tempfile::tempdir()?;
    let ann = Cli::new(&oast, home.path());
    let job = ann.clone().env("OAST_ID_TOKEN", "a.b.c").env("CI", "true");
    let words = ["login", "--addr", &address, "--browser"];
    let (done, page) = browser.sign_in(&job, &words, ("ann", "any"))?;
    ensure!(done.code == 0, "{done:?}\n{page}");
    ensure!(page.contains("Signed in as ann@example.com"), "{page}");
    ensure!(ann.good(&["whoami"])?.contains("operator"));
    let metrics = http::get(&address, "/metrics")?.body;
    ensure!(metrics.contains("oast_sign_ins_total{outcome=\"admitted\"} 1"));
    farm.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_browser_the_providers_answer_selects_and_paces_the_flow() -> Result<()> {
    let test = "without_a_browser_the_providers_answer_selects_and_paces_the_flow";
    let (Some(oast), Some(tools)) = (need::oast(test), super::programs("OAST_TOOLS", test)) else {
        return Ok(());
    };
    let modules = tools.parent().context("the folder of npm's packages")?;
    let ports = Ports::block()?;
    let (port, loopback) = (ports.base().to_string(), ports.at(1));
    let config = format!(
        "public_url = 'http://127.0.0.1:1/'\nsign_in = {{ issuer = 'http://127.0.0.1:{port}', client_id = 'oast' }}\n"
    );
    let plan = Plan::new(&oast).members(1).member_extra(&config);
    let farm = plan.start().await?;
    let (address, log) = (farm.address(1), farm.folder().join("issuer.log"));
    let mut issuer = node("ci.mjs", &["serve", &port], modules);
    let _issuer = Own(issuer.stdout(fs::File::create(&log)?).spawn()?);
    line(&log, "issuer ready")?;
    let home = tempfile::tempdir()?;
    let cli = Cli::new(&oast, home.path()).env("OAST_ADDR", &address);

    // The first code gets `slow_down` at an interval of a second, and is then denied.
    let began = Instant::now();
    cli.run(&["login"])?
        .failed(4, &["and enter", "access_denied"])?;
    ensure!(began.elapsed() >= Duration::from_secs(7));

    // The provider refuses further codes, so the browser is the only way.
    let chosen = loopback.port().to_string();
    for words in [&["login"][..], &["login", "--port", &chosen]] {
        let told = farm.folder().join("login.log");
        let mut login = cli.command(words);
        let mut login = Own(login.stderr(fs::File::create(&told)?).spawn()?);
        line(&told, "ssh -L")?;
        let page = line(&told, "Sign in at")?;
        let callback = "redirect_uri=http%3A%2F%2F127.0.0.1%3A1%2Fsign-in%2Fcallback&";
        ensure!(page.contains(callback) && page.contains("S256"), "{page}");
        let state = page.split('&').find_map(|it| it.strip_prefix("state="));
        let path = format!(
            "/sign-in/callback?error=access_denied&state={}",
            state.context("a state")?
        );
        let handed = http::get(&address, &path)?.body;
        let link = handed.split_once("<a href=\"http://").context("a link")?.1;
        let link = link
            .split('"')
            .next()
            .unwrap_or_default()
            .replace("&amp;", "&");
        let (host, path) = link.split_at(link.find('/').context("a path")?);
        ensure!(words.len() == 1 || host == loopback.to_string(), "{link}");
        ensure!(http::get(host, path)?.body.contains("failed"));
        ensure!(login.0.wait()?.code() == Some(4));
        line(&told, "denied the sign-in: access_denied")?;
    }
    farm.finish().await
}

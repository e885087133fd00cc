//! A job of Azure Pipelines that outlives its token.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use oast_tests::cli::Cli;
use oast_tests::documents::{PIPELINE, TEAM};
use oast_tests::farm::Plan;
use oast_tests::git::Copy;
use oast_tests::need;
use oast_tests::ports::Ports;
use oast_tests::wait::{seen, until_blocking};

use super::sign_in::{Own, line, node};

/// Longer than the token's life of a minute.
const LIMIT: Duration = Duration::from_secs(120);

#[tokio::test(flavor = "multi_thread")]
async fn a_service_connection_follows_a_run_beyond_the_life_of_its_token() -> Result<()> {
    let test = "a_service_connection_follows_a_run_beyond_the_life_of_its_token";
    let (Some(oast), Some(tools)) = (need::oast(test), super::programs("OAST_TOOLS", test)) else {
        return Ok(());
    };
    let modules = tools.parent().context("the folder of npm's packages")?;
    let ports = Ports::block()?;
    let port = ports.base().to_string();
    let issuer = format!("http://127.0.0.1:{port}");
    let config = format!(
        "sign_in = {{ issuer = '{issuer}', client_id = 'oast' }}\n\
         workloads = [{{ issuer = '{issuer}', audience = 'api://AzureADTokenExchange', team = 'demo', \
         life = '1m', claims = {{ sub = '/eid1/c/pub/t/tenant/a/devops/sc/acme/17' }} }}]\n"
    );
    let plan = Plan::new(&oast).members(1).member_extra(&config);
    let farm = plan.start().await?;
    farm.apply(TEAM).await?;
    let log = farm.folder().join("issuer.log");
    let mut service = node("ci.mjs", &["serve", &port], modules);
    let _service = Own(service.stdout(fs::File::create(&log)?).spawn()?);
    line(&log, "issuer ready")?;

    let (home, checkout) = (tempfile::tempdir()?, Copy::new()?);
    checkout.commit("one", &[("oast.yaml", PIPELINE)])?;
    let step = Cli::new(&oast, home.path())
        .at(checkout.folder())
        .env("OAST_ADDR", &farm.address(1))
        .env("SYSTEM_OIDCREQUESTURI", &format!("{issuer}/azure"));
    step.run(&["login"])?.failed(4, &["SYSTEM_ACCESSTOKEN"])?;
    let job = step.env("SYSTEM_ACCESSTOKEN", "secret-of-this-job");
    job.run(&["login", "--service-connection", "18", "--audience", "x"])?
        .failed(4, &["no rule", "sc/acme/18", "--audience has no effect"])?;
    job.good(&["login", "--service-connection", "17"])?;
    let saved_token = || -> Result<String> {
        let text = fs::read_to_string(home.path().join(".config/oast/config.toml"))?;
        let token = text.lines().find_map(|line| line.strip_prefix("token = "));
        Ok(token.context("a token")?.trim_matches('"').to_owned())
    };
    let first = saved_token()?;

    // The farm has no worker, so the run stays open.
    let run = job.good(&["run", "--detach", "-o", "name"])?;
    let words = ["run", "watch", run.trim(), "--exit-status"];
    let output = farm.folder().join("watch.log");
    let (mut watch, file) = (job.command(&words), fs::File::create(&output)?);
    let mut watch = Own(watch.stdout(file.try_clone()?).stderr(file).spawn()?);
    until_blocking("the renewal", LIMIT, || {
        let is_renewed = saved_token()? != first;
        Ok(seen(is_renewed.then_some(()), fs::read_to_string(&output)?))
    })?;
    let with = |token: &str| farm.cli().env("OAST_TOKEN", token).run(&["whoami"]);
    // The creation of a token removes the expired ones.
    with(&first)?.failed(4, &["this token is unknown"])?;
    job.good(&["run", "cancel", run.trim()])?;
    let status = until_blocking("the end of the watch", LIMIT, || {
        Ok(seen(watch.0.try_wait()?, "still running"))
    })?;
    let expected = farm.cli().run(&words)?.code;
    ensure!(
        status.code() == Some(expected),
        "{}",
        fs::read_to_string(&output)?
    );

    let second = saved_token()?;
    job.good(&["logout"])?;
    with(&second)?.failed(4, &["revoked"])?;
    farm.finish().await
}

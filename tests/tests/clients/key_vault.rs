//! A team uses the secrets of a key vault. The vault is simulated; Microsoft's client has judged
//! it.

use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};
use oast_azure_sim::serve::{Sim, serve};
use oast_azure_sim::wire::http::{Answer, Method, Request};
use oast_azure_sim::world::Settings;
use oast_tests::documents::TEAM;
use oast_tests::farm::Plan;
use oast_tests::need;
use oast_tests::wait::{seen, until_blocking};

const COPIED: Duration = Duration::from_secs(20);

#[tokio::test(flavor = "multi_thread")]
async fn a_secret_of_a_key_vault_is_the_teams_and_follows_the_vault() -> Result<()> {
    let Some(oast) = need::oast("a_secret_of_a_key_vault_is_the_teams_and_follows_the_vault")
    else {
        return Ok(());
    };
    let sim = Sim::new(Settings::default());
    let azure = serve(sim.clone(), ([127, 0, 0, 1], 0).into(), None).await?;
    let tell = |method: Method, path: &str, body: &str| -> Result<()> {
        let mut world = sim.world();
        world.settings.anonymous = true;
        let mut request = Request::at(method, path);
        request.body = body.to_owned().into();
        let answer = world.handle(sim.now(), &request);
        world.settings.anonymous = false;
        ensure!(
            matches!(&answer, Answer::Reply(reply) if reply.status == 200),
            "{answer:?}"
        );
        Ok(())
    };
    tell(
        Method::Put,
        "/secrets/Deploy?api-version=7.4",
        r#"{"value": "one"}"#,
    )?;

    let key = tempfile::NamedTempFile::new()?;
    fs::write(key.path(), "between us\n")?;
    let config = format!(
        "\n[[key_vaults]]\nurl = 'http://{azure}'\nteam = 'demo'\nevery = '1s'\n[key_vaults.azure]\ncloud = {{ authority = 'http://{azure}' }}\ncredential = {{ kind = 'client-secret', tenant = 'acme', client_id = 'oast', secret_file = '{}' }}\n",
        key.path().display()
    );
    let farm = Plan::new(&oast).members(1).member_extra(&config);
    let farm = farm.start().await?;
    farm.apply(TEAM).await?;
    let listed = |wanted: &[&str]| {
        until_blocking("the secrets of the vault", COPIED, || {
            let found = farm.cli().run(&["secret", "list", "--team", "demo"])?;
            let found = found.out + &found.err;
            let all = wanted.iter().all(|part| found.contains(part));
            Ok(seen(all.then_some(()), &found))
        })
    };
    listed(&["deploy", "key vault 127.0.0.1"])?;
    tell(Method::Delete, "/secrets/Deploy?api-version=7.4", "")?;
    listed(&["has no secrets"])?;

    let value = r#"{"value": "two"}"#;
    tell(Method::Put, "/secrets/3rd?api-version=7.4", value)?;
    tell(Method::Put, "/secrets/timed?api-version=7.4", value)?;
    listed(&["every run", "not mirrored: 3rd"])?;
    let expired = r#"{"attributes": {"exp": 1000}}"#;
    tell(Method::Patch, "/secrets/timed?api-version=7.4", expired)?;
    listed(&["has no secrets", "timed: it expired"])?;
    // The farm has one team, so the command needs none.
    let cli = farm.cli().typed("by hand\n");
    let said = cli.good(&["secret", "set", "own"])?;
    ensure!(said.contains("of team demo"), "{said}");
    farm.finish().await
}

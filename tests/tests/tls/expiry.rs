//! A farm whose issuers have all ended returns after one command.

use anyhow::{Result, ensure};
use oast_tests::documents::TEAM;
use oast_tests::farm::{Plan, START};
use oast_tests::need;
use oast_tests::wait::{seen, until};

use super::{finished, path};

#[tokio::test(flavor = "multi_thread")]
async fn one_command_renews_ended_issuers_and_the_workers_return_by_themselves() -> Result<()> {
    let test = "one_command_renews_ended_issuers_and_the_workers_return_by_themselves";
    let Some(oast) = need::oast(test) else {
        return Ok(());
    };
    let plan = Plan::new(&oast).tls("15s").worker(&["source"]);
    let farm = plan.start().await?;
    farm.apply(TEAM).await?;
    let (cli, pki) = (farm.cli(), path(&farm, "pki"));
    for id in 1..=3 {
        let (name, out) = (format!("m{id}"), path(&farm, &format!("tls/member-{id}")));
        let issue = [
            "operator",
            "pki",
            "issue",
            "member",
            &name,
            "--host",
            "127.0.0.1",
        ];
        let short = [
            "--issuer-ttl",
            "40s",
            "--replace",
            "--dir",
            &pki,
            "--out",
            &out,
        ];
        cli.good(&[&issue[..], &short].concat())?;
    }
    until("the doctor warns", START, async || {
        let report = cli.run(&["doctor"])?.said();
        let warns = report.contains("the issuer ends at") && report.contains("pki renew");
        Ok(seen(warns.then_some(()), report))
    })
    .await?;
    until(
        "the worker's certificate has ended",
        START * 2,
        async || {
            let own = cli.good(&[
                "operator",
                "pki",
                "show",
                &path(&farm, "tls/worker-1/identity.pem"),
            ])?;
            Ok(seen(own.contains("expired").then_some(()), own))
        },
    )
    .await?;
    // Open connections outlast a certificate.
    for name in farm.names() {
        farm.kill(&name).await?;
    }
    for name in farm.names() {
        farm.begin(&name).await?;
    }
    let members = format!("--addr=http://{}", farm.members().join(",http://"));
    until("all issuers are renewed", START, async || {
        let done = cli.run(&[
            "operator", "pki", "renew", "--dir", &pki, &members, "-o", "name",
        ])?;
        let is_renewed = done.code == 0 && done.out.lines().count() == 3;
        Ok(seen(is_renewed.then_some(()), done.said()))
    })
    .await?;

    let api = farm.api(farm.leader().await?)?;
    farm.explain(finished(&farm, &api, "after the end").await)?;
    let report = cli.run(&["doctor"])?.said();
    ensure!(!report.contains("pki renew"), "{report}");
    let log = farm.log("member-1");
    ensure!(log.contains("A certificate must be replaced."), "{log}");
    farm.finish().await
}

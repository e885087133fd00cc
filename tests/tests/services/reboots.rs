//! A local instance keeps its journal across a reboot, although all its boots have the host's ID.

use std::net::Ipv4Addr;

use anyhow::{Result, ensure};
use oast_tests::git::Copy;
use oast_tests::wait::{LONG, seen, until};
use oast_tests::{debian, need};

use super::shop::RUN;
use super::start_farm;

const PIPELINE: &str = r#"apiVersion: oast/v1
name: clock
team: demo
bake:
BASE
  steps:
    - packages: [rsyslog]
app:
  services:
    web: { command: "echo tick-$INVOCATION_ID; sleep infinity" }
publish: { image: clock, channel: candidate }
rollout: [{ fleet: clock }]
"#;

const FLEET: &str = "apiVersion: oast/v1
kind: Fleet
name: clock
spec:
  team: demo
  provider: local
  sets: [{ name: a, count: 1 }]
  channel: { image: clock, channel: candidate }
  rollout: { strategy: { soak: 0s } }
";

fn ticks_in(log: &str) -> Vec<String> {
    let ticks = log.split_whitespace().filter(|it| it.starts_with("tick-"));
    ticks.map(str::to_owned).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reboot_keeps_the_log_and_sends_no_line_to_syslog_again() -> Result<()> {
    let test = "a_reboot_keeps_the_log_and_sends_no_line_to_syslog_again";
    let Some(oast) = need::oast(test) else {
        return Ok(());
    };
    let farm = start_farm(&oast, (Ipv4Addr::LOCALHOST, 9).into()).await?;
    farm.apply(FLEET).await?;
    let copy = Copy::new()?;
    let pipeline = PIPELINE.replace("BASE", debian::base_keys());
    copy.commit("a clock", &[("oast.yaml", &pipeline)])?;
    let cli = farm.cli().limit(RUN).at(copy.folder());
    farm.explain(cli.good(&["run"]))?;
    let exec = |script: &str| {
        let exec = ["fleet", "exec", "clock", "--root", "-n", "--", "sh", "-c"];
        cli.run(&[&exec[..], &[script]].concat())
    };
    let syslog_after = async |earlier: &[String]| {
        until("a new line in syslog", LONG, async || {
            let syslog = exec("cat /var/log/syslog")?;
            let ticks = ticks_in(&syslog.out);
            let has_new = ticks.iter().any(|it| !earlier.contains(it));
            Ok(seen(has_new.then(|| syslog.out.clone()), syslog.said()))
        })
        .await
    };
    let first = ticks_in(&farm.explain(syslog_after(&[]).await)?);
    exec("systemctl reboot --no-block")?;
    let syslog = farm.explain(syslog_after(&first).await)?;
    let second = ticks_in(&syslog);
    // What systemd wrote before the daemon started arrives too.
    let has_early_lines = syslog.contains("sysinit.target");
    ensure!(second.len() == 1 && has_early_lines, "{syslog}");
    let both = [first, second].concat();
    until("the lines of both boots", LONG, async || {
        let log = cli.good(&["fleet", "logs", "clock"])?;
        Ok(seen((ticks_in(&log) == both).then_some(()), log))
    })
    .await?;
    farm.finish().await
}

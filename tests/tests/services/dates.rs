//! A revert reuses old layers, but its instances show later dates, also inside a container.

use std::net::TcpListener;

use anyhow::{Result, ensure};
use oast_tests::git::Copy;
use oast_tests::{debian, need};

use super::shop::RUN;
use super::start_farm;

const PIPELINE: &str = "apiVersion: oast/v1
name: desk
team: demo
bake:
BASE
  stages:
    site: { from: scratch, steps: [copy: { from: [busybox, page], to: /srv/ }] }
  steps:
    - copy: { from: [busybox, page], to: /srv/ }
app:
  services: { web: { stage: site, command: /srv/busybox sleep 9999 } }
publish: { image: desk, channel: candidate }
rollout: [{ fleet: desk }]
";

const FLEET: &str = "apiVersion: oast/v1
kind: Fleet
name: desk
spec:
  team: demo
  provider: local
  sets: [{ name: a, count: 1 }]
  channel: { image: desk, channel: candidate }
  rollout: { strategy: { soak: 0s } }
";

#[tokio::test(flavor = "multi_thread")]
async fn a_reverted_page_is_later_in_the_instance_and_in_its_container() -> Result<()> {
    let test = "a_reverted_page_is_later_in_the_instance_and_in_its_container";
    let Some(oast) = need::oast(test) else {
        return Ok(());
    };
    let unused = TcpListener::bind("127.0.0.1:0")?;
    let farm = start_farm(&oast, unused.local_addr()?).await?;
    farm.apply(FLEET).await?;
    let copy = Copy::new()?;
    std::fs::copy("/usr/bin/busybox", copy.folder().join("busybox"))?;
    let pipeline = PIPELINE.replace("BASE", debian::base_keys());
    let cli = farm.cli().limit(RUN).at(copy.folder());
    let mut dates = [("", 0_u64), ("--host", 0)];
    for page in ["one", "two", "one"] {
        copy.commit(page, &[("oast.yaml", &pipeline), ("page", page)])?;
        farm.explain(cli.good(&["run"]))?;
        for (place, before) in &mut dates {
            let ask = |command: &str| {
                let line = format!("fleet exec desk {place} -- /srv/busybox {command} /srv/page");
                cli.good(&Vec::from_iter(line.split_whitespace()))
            };
            let date = ask("stat -c %Y")?.trim().parse()?;
            ensure!(ask("cat")? == page && date > *before, "{page} {place}");
            *before = date;
        }
    }
    farm.finish().await
}

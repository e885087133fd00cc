//! Hooks whose worker, leader or instance fails, and users who interrupt them.
//!
//! The hook connects to the test and exits with the code that it is sent. So each start is one
//! connection, and the test decides how long it runs.

use std::fs;
use std::io::{ErrorKind, Write as _};
use std::net::{TcpListener, TcpStream};

use anyhow::{Context as _, Result, ensure};
use oast_proto::localcloud::v1::{DeleteSetRequest, ListSetsRequest};
use oast_proto::v1::Rollout;
use oast_tests::api::call;
use oast_tests::cli::Cli;
use oast_tests::farm::Farm;
use oast_tests::git::Copy;
use oast_tests::wait::{seen, until};
use oast_tests::{debian, need};

use super::shop::{RUN, expect};
use super::start_farm;

const FLEET: &str = "desk";
const SECRET: &str = "k3Pw9xQv7Lm2";

const HOOK: &str = r#"echo "asking with $KEY"
exec 3<>/dev/tcp/127.0.0.1/4000
read -r code <&3
[ "$code" = 0 ] || echo 'error: the table is locked' >&2
exit "$code"
"#;

const DECLARATION: &str = "apiVersion: oast/v1
kind: Fleet
name: desk
spec:
  team: demo
  provider: local
  local: { connect: { 4000: TARGET } }
  sets: [{ name: a, count: 1 }]
  channel: { image: desk, channel: candidate }
  settings: { env: { KEY: { secret: key }, WORD: CURRENT } }
  hooks: { before: [{ command: migrate, when: always }] }
  rollout: { strategy: { soak: 0s } }
";

fn pipeline() -> String {
    format!(
        "apiVersion: oast/v1
name: desk
team: demo
bake:
{}
  steps:
    - copy: {{ from: hook.sh, to: /srv/ }}
app:
  services: {{ idle: {{ command: sleep infinity }} }}
  commands: {{ migrate: {{ command: bash /srv/hook.sh }} }}
publish: {{ image: desk, channel: candidate }}
rollout: [{{ fleet: desk }}]
",
        debian::base_keys()
    )
}

struct Desk<'a> {
    farm: &'a Farm,
    cli: Cli,
    starts: TcpListener,
}

impl Desk<'_> {
    fn oast(&self, line: &str) -> Result<String> {
        self.cli.good(&line.split(' ').collect::<Vec<_>>())
    }

    fn declare(&self, word: &str) -> Result<String> {
        self.apply(DECLARATION, word)
    }

    fn apply(&self, declaration: &str, word: &str) -> Result<String> {
        let target = self.starts.local_addr()?.to_string();
        let text = declaration.replace("TARGET", &target);
        let file = self.farm.folder().join("fleet.yaml");
        fs::write(&file, text.replace("CURRENT", word))?;
        let file = file.to_str().context("a path")?;
        let done = self.cli.run(&["apply", "-f", file, "--yes"])?;
        ensure!(done.code == 0, "{}", done.said());
        Ok(done.said())
    }

    /// Waits until the command has started once more.
    async fn started(&self) -> Result<TcpStream> {
        until("a start of the command", RUN, async || {
            Ok(seen(Some(self.starts.accept()?.0), ""))
        })
        .await
    }

    async fn rollout_in(&self, phase: &str) -> Result<Rollout> {
        let wanted = |rollout: &Rollout| rollout.phase == phase;
        self.farm.rollout(FLEET, phase, wanted).await
    }

    async fn temporary_sets(&self) -> Result<Vec<String>> {
        let request = call(ListSetsRequest::default());
        let sets = self.farm.cloud()?.list_sets(request).await?.into_inner();
        let specs = sets.sets.into_iter().filter_map(|one| one.set?.spec);
        let names = specs.map(|spec| spec.name);
        Ok(names.filter(|name| name.starts_with("cmd-")).collect())
    }

    /// Waits until no temporary instance is left, and checks that the command did not start again.
    async fn cleaned_up(&self) -> Result<()> {
        until("the removal of temporary instances", RUN, async || {
            let sets = self.temporary_sets().await?;
            Ok(seen(sets.is_empty().then_some(()), format!("{sets:?}")))
        })
        .await?;
        let again = self.starts.accept().map_err(|error| error.kind());
        ensure!(again.err() == Some(ErrorKind::WouldBlock), "it ran again");
        Ok(())
    }

    /// Waits until the rollout has ended in this phase, and returns what it shows.
    async fn ended(&self, phase: &str) -> Result<String> {
        let fleet = until("the end of the rollout", RUN, async || {
            let now = self.farm.fleet(FLEET).await?;
            let active = now.active_rollout.clone();
            Ok(seen(active.is_empty().then_some(now), active))
        })
        .await?;
        let shown = self.cli.run(&["rollout", "show", &fleet.last_rollout])?;
        ensure!(fleet.last_phase == phase, "{}", shown.said());
        self.cleaned_up().await?;
        Ok(shown.said())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hook_starts_once_and_leaves_no_instance_whatever_interrupts_it() -> Result<()> {
    let test = "a_hook_starts_once_and_leaves_no_instance_whatever_interrupts_it";
    let Some(oast) = need::oast(test) else {
        return Ok(());
    };
    let starts = TcpListener::bind("127.0.0.1:0")?;
    starts.set_nonblocking(true)?;
    let farm = start_farm(&oast, starts.local_addr()?).await?;
    let copy = Copy::new()?;
    copy.commit("a hook", &[("oast.yaml", &pipeline()), ("hook.sh", HOOK)])?;
    let desk = Desk {
        farm: &farm,
        cli: farm.cli().limit(RUN).at(copy.folder()),
        starts,
    };
    farm.explain(Box::pin(interruptions(&desk)).await)?;
    farm.finish().await
}

async fn interruptions(desk: &Desk<'_>) -> Result<()> {
    killed_processes(desk).await.context("killed processes")?;
    failure(desk).await.context("a failure")?;
    lost_instance(desk).await.context("a lost instance")?;
    aborts(desk).await.context("aborts")?;
    deletion(desk).await.context("the fleet's deletion")
}

async fn killed_processes(desk: &Desk<'_>) -> Result<()> {
    desk.declare("first")?;
    let set = ["secret", "set", "key", "--team", "demo", "--fleet", FLEET];
    desk.cli.clone().typed(SECRET).good(&set)?;
    desk.oast("run --detach")?;
    let mut hook = desk.started().await?;
    for process in ["worker-1", "member-1"] {
        desk.farm.kill(process).await?;
        desk.farm.begin(process).await?;
    }
    writeln!(hook, "0")?;
    desk.ended("succeeded").await?;
    desk.farm.all_run(FLEET, "desk:1").await?;
    let log = desk.oast("logs")?;
    expect(&log, &["asking with", "attached to `migrate`"])?;
    ensure!(!log.contains(SECRET), "{log}");
    Ok(())
}

async fn failure(desk: &Desk<'_>) -> Result<()> {
    let before = desk.farm.fleet(FLEET).await?.instances;
    expect(&desk.declare("failing")?, &["hook migrate"])?;
    writeln!(desk.started().await?, "3")?;
    let shown = desk.ended("rolled_back").await?;
    expect(&shown, &["code 3", "the table is locked"])?;
    let after = desk.farm.fleet(FLEET).await?.instances;
    ensure!(after.len() == 1 && after[0].replaced == before[0].replaced);
    let newest = desk.oast("fleet commands desk -o name")?;
    let newest = newest.lines().next().context("an execution")?;
    let log = desk.cli.run(&["fleet", "commands", FLEET, newest])?;
    log.failed(1, &["asking with", "the table is locked"])
}

async fn lost_instance(desk: &Desk<'_>) -> Result<()> {
    desk.declare("lost")?;
    for decision in ["resume", "skip-hook"] {
        let _hook = desk.started().await?;
        for set in desk.temporary_sets().await? {
            let request = DeleteSetRequest {
                operation_id: format!("lose-{set}"),
                set,
                ..DeleteSetRequest::default()
            };
            desk.farm.cloud()?.delete_set(call(request)).await?;
        }
        let paused = desk.rollout_in("paused").await?;
        expect(&paused.reason, &["unknown", "oast rollout skip-hook"])?;
        desk.cleaned_up().await?;
        desk.oast(&format!("rollout {decision} desk"))?;
    }
    desk.ended("succeeded").await.map(drop)
}

async fn aborts(desk: &Desk<'_>) -> Result<()> {
    desk.declare("aborted")?;
    let mut hook = desk.started().await?;
    desk.oast("rollout abort desk --yes")?;
    desk.rollout_in("rolling_back").await?;
    writeln!(hook, "0")?;
    desk.ended("rolled_back").await?;
    let history = desk.oast("fleet commands desk")?;
    ensure!(!history.contains("cancelled"), "{history}");

    desk.declare("forced")?;
    let _hook = desk.started().await?;
    desk.oast("rollout abort desk --force --yes")?;
    desk.ended("rolled_back").await?;
    expect(&desk.oast("fleet commands desk")?, &["cancelled"])
}

async fn deletion(desk: &Desk<'_>) -> Result<()> {
    let output = desk.oast("fleet run desk -- printenv WORD")?;
    ensure!(output == "lost\n", "{output}");
    desk.oast("fleet run desk migrate --detach")?;
    let _command = desk.started().await?;
    let typo = desk.cli.run(&["fleet", "run", FLEET, "migrat"])?;
    expect(&typo.said(), &["NOT_FOUND", "which has migrate"])?;
    desk.apply(&DECLARATION.replace("count: 1", "count: 0"), "lost")?;
    desk.oast("resource delete fleet desk --yes")?;
    desk.cleaned_up().await
}

//! How the commands of `app` end: at their first failure, and with time for a server's children.
//! The same image has a port that is open only on loopback.

use std::io::read_to_string;
use std::net::TcpListener;

use anyhow::{Result, ensure};
use oast_tests::git::Copy;
use oast_tests::wait::{seen, until};
use oast_tests::{debian, need};

use super::shop::{RUN, expect};
use super::start_farm;

/// The task connects to the test when it begins, and reports after Celery was told to stop.
const TASKS: &str = r#"import os, socket, time
from celery import Celery, signals

app = Celery(broker="memory://")

@app.task
def invoice():
    with socket.create_connection(("127.0.0.1", 4000)) as test:
        while not os.path.exists("/tmp/stopping"):
            time.sleep(0.05)
        time.sleep(1)
        test.sendall(b"finished")

@signals.worker_ready.connect
def begin(**_):
    invoice.delay()

@signals.worker_shutting_down.connect
def note(**_):
    open("/tmp/stopping", "w").close()
"#;

const PIPELINE: &str = r#"apiVersion: oast/v1
name: desk
team: demo
bake:
BASE
  steps:
    - packages: [python3-celery]
    - copy: { from: tasks.py, to: /srv/ }
app:
  services:
    queue: { command: cd /srv && python3 -m celery -A tasks worker -c 1; echo ended }
    web: { command: python3 -m http.server -b 127.0.0.1 8000 }
    open: { command: python3 -m http.server 8001 }
    deaf: { command: trap "" TERM; sleep infinity, stopTimeout: 1s }
  commands:
    migrate: { command: "ls /absent-table\necho migrated" }
test: [boot: { checks: [tcp: { port: 8000 }, tcp: { port: 8001 }] }]
publish: { image: desk, channel: candidate }
rollout: [{ fleet: desk }]
"#;

const FLEET: &str = "apiVersion: oast/v1
kind: Fleet
name: desk
spec:
  team: demo
  provider: local
  local: { connect: { 4000: TARGET } }
  serve: { port: 8000 }
  sets: [{ name: a, count: 1 }]
  channel: { image: desk, channel: candidate }
  rollout: { strategy: { soak: 0s } }
";

#[tokio::test(flavor = "multi_thread")]
async fn celery_finishes_its_task_and_a_command_stops_at_its_first_failure() -> Result<()> {
    let test = "celery_finishes_its_task_and_a_command_stops_at_its_first_failure";
    let Some(oast) = need::oast(test) else {
        return Ok(());
    };
    let tasks = TcpListener::bind("127.0.0.1:0")?;
    tasks.set_nonblocking(true)?;
    let farm = start_farm(&oast, tasks.local_addr()?).await?;
    let fleet = FLEET.replace("TARGET", &format!("\"{}\"", tasks.local_addr()?));
    farm.apply(&fleet).await?;
    let copy = Copy::new()?;
    let pipeline = PIPELINE.replace("BASE", debian::base_keys());
    copy.commit("a queue", &[("oast.yaml", &pipeline), ("tasks.py", TASKS)])?;
    let cli = farm.cli().limit(RUN).at(copy.folder());
    farm.explain(cli.good(&["run"]))?;
    let (log, warning) = (cli.good(&["logs"])?, "port 8000 listens only on loopback");
    ensure!(
        log.contains(warning) && !log.contains("port 8001 listens"),
        "{log}"
    );
    until("the fleet's warning", RUN, async || {
        let shown = cli.good(&["fleet", "show", "desk"])?;
        Ok(seen(shown.contains(warning).then_some(()), shown))
    })
    .await?;

    let task = until("the task's start", RUN, async || {
        Ok(seen(Some(tasks.accept()?.0), ""))
    })
    .await?;
    farm.explain(cli.good(&["fleet", "restart", "desk", "--yes"]))?;
    let report = read_to_string(task)?;
    ensure!(report == "finished", "{report:?}");

    farm.apply(&format!(
        "{fleet}  hooks: {{ before: [{{ command: migrate }}] }}\n"
    ))
    .await?;
    copy.commit("a change", &[("tasks.py", &format!("{TASKS}\n"))])?;
    let done = cli.run(&["run"])?;
    ensure!(done.code != 0, "{}", done.said());
    expect(&done.said(), &["/absent-table"])?;
    farm.finish().await
}

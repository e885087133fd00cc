//! The last layer of an image with `app`, its boot tests, and the time that its services get to stop.

use std::io::read_to_string;
use std::net::TcpListener;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use oast_tests::cli::Cli;
use oast_tests::git::Copy;
use oast_tests::{debian, need};

use super::shop::{RUN, expect};
use super::start_farm;

const REBAKES: u32 = 4;

/// Needs longer to stop than an image without `app` gets, and then reports to the test.
const CLERK: &str = r#"[ -n "$WORD" ] || { echo 'clerk: WORD is not set' >&2; exit 3; }
trap 'sleep 6; echo "$WORD is done" > /dev/tcp/127.0.0.1/4000; exit' TERM
[ "$OAST_FLEET" != test ] || trap - TERM
printf '%s %s' "$(id -un)" "$WORD" > /tmp/clerk
while :; do sleep 0.1; done
"#;

/// The first test has settings and a tool of its own. The second has neither.
const TESTS: &str = r#"test:
  - boot:
      steps:
        - packages: [jq]
        - run: jq -n 6*7 > /etc/answer
      settings: { env: { WORD: "it's 100%" }, files: { note: "0300" } }
      before: [seed]
      checks:
        - http: { port: 80 }
        - file: { path: /tmp/clerk, contains: "app it's 100%" }
        - file: { path: /tmp/seeded, contains: "42 0300" }
  - boot:
      checks:
        - tcp: { port: 9 }
        - command: test ! -e /etc/answer -a ! -e /usr/bin/jq
"#;

const FLEET: &str = "apiVersion: oast/v1
kind: Fleet
name: desk
spec:
  team: demo
  provider: local
  local: { connect: { 4000: TARGET } }
  sets: [{ name: a, count: 1 }]
  channel: { image: desk, channel: candidate }
  settings: { env: { WORD: filing } }
  rollout: { strategy: { soak: 0s } }
";

fn pipeline(clerk: &str, rest: &str) -> String {
    format!(
        "apiVersion: oast/v1
name: desk
team: demo
bake:
{}
  steps:
    - copy: {{ from: clerk.sh, to: /srv/desk/ }}
app:
  workdir: /srv/desk
  needs: [WORD]
  services:
    clerk: {clerk}
    web: {{ unit: nginx }}
  commands:
    seed: {{ command: 'echo $(cat /etc/answer /run/oast/files/note) > /tmp/seeded' }}
publish: {{ image: desk, channel: candidate }}
{rest}",
        debian::base_keys()
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn an_app_is_baked_tested_with_its_own_settings_and_given_time_to_stop() -> Result<()> {
    let test = "an_app_is_baked_tested_with_its_own_settings_and_given_time_to_stop";
    let Some(oast) = need::oast(test) else {
        return Ok(());
    };
    let reports = TcpListener::bind("127.0.0.1:0")?;
    let target = reports.local_addr()?;
    let farm = start_farm(&oast, target).await?;
    let copy = Copy::new()?;
    let cli = farm.cli().limit(RUN).at(copy.folder());
    let run = |clerk: &str, rest: &str| -> Result<(i32, String)> {
        let pipeline = pipeline(clerk, rest);
        copy.commit(clerk, &[("oast.yaml", &pipeline), ("clerk.sh", CLERK)])?;
        let done = cli.run(&["run"])?;
        let log = cli.good(&["logs"])?;
        Ok((done.code, done.said() + &log))
    };

    let (code, said) = run("{ unit: absent }", "")?;
    ensure!(code != 0, "{said}");
    expect(&said, &["`app.services.clerk` refers to absent.service"])?;

    let (code, said) = run("{ command: env -u WORD bash clerk.sh }", TESTS)?;
    ensure!(code != 0, "{said}");
    expect(
        &said,
        &[
            "did not start",
            "clerk: WORD is not set",
            "/srv/desk/: cached",
        ],
    )?;

    let file = farm.folder().join("desk.yaml");
    std::fs::write(&file, FLEET.replace("TARGET", &format!("\"{target}\"")))?;
    cli.good(&["apply", "-f", &file.to_string_lossy(), "--yes"])?;
    let rest = format!("{TESTS}rollout: [{{ fleet: desk }}]\n");
    let (code, said) = run("{ command: bash clerk.sh }", &rest)?;
    ensure!(code == 0, "{said}");
    expect(
        &said,
        &[
            "all 3 checks passed",
            "tcp :9 was skipped",
            "1 of 2 checks passed",
        ],
    )?;

    farm.explain(cli.good(&["fleet", "restart", "desk", "--yes"]))?;
    reports.set_nonblocking(true)?;
    let report = read_to_string(reports.accept()?.0)?;
    ensure!(report == "filing is done\n", "{report:?}");
    rebake(&cli, &copy)?;
    farm.finish().await
}

/// Changes one file, with and without `app`. Both patch the disk once; the times are only printed.
fn rebake(cli: &Cli, copy: &Copy) -> Result<()> {
    let with_app = pipeline("{ command: bash clerk.sh }", "");
    let (bake, _) = with_app.split_once("app:\n").context("an app")?;
    let without = format!("{bake}publish: {{ image: desk, channel: candidate }}\n");
    for (title, pipeline) in [("with app", &with_app), ("without app", &without)] {
        for round in 0..REBAKES {
            let script = format!("# {title} {round}\n{CLERK}");
            copy.commit(title, &[("oast.yaml", pipeline), ("clerk.sh", &script)])?;
            let began = Instant::now();
            cli.good(&["run"])?;
            let (took, log) = (began.elapsed(), cli.good(&["logs"])?);
            let times: Vec<&str> = log.lines().filter(|line| line.ends_with(" s")).collect();
            println!("rebake {title}: {took:.2?} {times:?}");
            let patches = log.matches("patching the disk").count();
            ensure!(patches == 1 && !log.contains("writing the disk"), "{log}");
        }
    }
    Ok(())
}

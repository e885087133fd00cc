//! A Dockerfile on a stand-in for Alpine, and a registry image without a shell, as services.

use std::io::{BufRead as _, BufReader};
use std::net::{SocketAddr, TcpListener};

use anyhow::{Result, ensure};
use oast_registry::testing::{TestImage, TestRegistry, have_registry};
use oast_tests::cli::Cli;
use oast_tests::documents::TEAM;
use oast_tests::farm::{Farm, Plan};
use oast_tests::git::Copy;
use oast_tests::ports::Ports;
use oast_tests::wait::{seen, until};
use oast_tests::{debian, http, need};
use serde_json::json;

use super::shop::{RUN, expect};

const DOCKERFILE: &str = r#"FROM alpine:3
RUN echo 'clerk:x:1234:1235::/home/clerk:/bin/sh' >> /etc/passwd && mkdir -p /srv/site && chown 1234 /srv/site
ENV GREETING=hello WORD=default
WORKDIR /srv/site
COPY enter.sh serve.sh /opt/
COPY index.html ./
USER clerk
EXPOSE 81
STOPSIGNAL SIGUSR1
HEALTHCHECK --interval=1s --retries=2 CMD test -e facts.txt -a ! -e sick || { echo 'error: it is sick'; exit 1; }
ENTRYPOINT ["/bin/sh", "/opt/enter.sh"]
CMD ["sh", "/opt/serve.sh"]
"#;

const ENTER: &str = "export ENTERED=entered\nexec \"$@\"\n";

const SERVE: &str = r#"set -e
echo "through /dev/stdout" > /dev/stdout
echo "through the first process" > /proc/1/fd/1
trap 'echo "stopped by USR1" | nc 127.0.0.1 4000; exit' USR1
httpd -f -p 81 &
/usr/bin/musl-hello > /dev/null
grep -q "$(hostname)" /etc/hosts
echo "$(id -u):$(id -g) $HOME $PWD $ENTERED $GREETING $WORD $OAST_SERVICE $(cat "$OAST_FILES/note")" > facts.txt
wait
"#;

const FLEET: &str = r#"apiVersion: oast/v1
kind: Fleet
name: site
spec:
  team: demo
  provider: local
  local: { connect: { 4000: "TARGET" } }
  sets: [{ name: a, count: 1 }]
  listen: LISTEN
  health: { interval: 200ms }
  channel: { image: site, channel: candidate }
  settings:
    env: { WORD: "it's 100%" }
    files: { note: { secret: note } }
  hooks: { before: [migrate] }
  rollout: { strategy: { soak: 0s } }
"#;

fn pipeline(test: &str) -> String {
    format!(
        r#"apiVersion: oast/v1
name: site
team: demo
bake:
  stages:
    site: {{ dockerfile: Dockerfile }}
    bare: {{ from: {{ registry: "distroless:1" }} }}
{}
app:
  services:
    web: {{ stage: site }}
    files: {{ stage: bare, command: /busybox httpd -f -p $PORT -h /etc }}
  commands:
    migrate: {{ stage: site, args: [sh, -c, 'echo "migrated by $(id -un), $ENTERED" > /dev/stderr'] }}
publish: {{ image: site, channel: candidate }}
rollout: [{{ fleet: site }}]
{test}"#,
        debian::base_keys()
    )
}

const TEST: &str = "test:
  - boot:
      settings: { files: { note: tried } }
      checks:
        - http: { port: 81, path: /facts.txt, contains: hello default web tried }
        - http: { port: 8082, path: /passwd, contains: nonroot }
";

#[tokio::test(flavor = "multi_thread")]
async fn containers_run_as_their_configuration_says() -> Result<()> {
    let test = "containers_run_as_their_configuration_says";
    let Some(oast) = need::oast(test).filter(|_| have_registry()) else {
        return Ok(());
    };
    let registry = TestRegistry::start();
    registry.push("library/alpine:3", &TestImage::musl());
    let config = json!({"User": "nonroot", "Env": ["PORT=8082"]});
    let bare = TestImage::distroless().config(config);
    registry.push("library/distroless:1", &bare);
    let mirror = registry.url();
    let (ports, reports) = (Ports::block()?, TcpListener::bind("127.0.0.1:0")?);
    let target = reports.local_addr()?;
    let farm = Plan::new(&oast)
        .members(1)
        .shared_base()
        .worker(&["source", "bake", "test", "publish", "batch"])
        .worker_extra(&format!(
            "[[bake.registries]]\nhost = \"docker.io\"\nmirror = \"{mirror}\"\n"
        ))
        .cloud()
        .cloud_extra(&format!("permit.connect = [\"{target}\"]\n"))
        .start()
        .await?;
    farm.apply(TEAM).await?;
    farm.explain(play(&farm, ports.at(0), &reports).await)?;
    farm.finish().await
}

async fn play(farm: &Farm, listen: SocketAddr, reports: &TcpListener) -> Result<()> {
    let (copy, listen) = (Copy::new()?, listen.to_string());
    let cli = farm.cli().limit(RUN).at(copy.folder());
    let file = farm.folder().join("site.yaml");
    let fleet = FLEET.replace("TARGET", &reports.local_addr()?.to_string());
    std::fs::write(&file, fleet.replace("LISTEN", &listen))?;
    cli.good(&["apply", "-f", &file.to_string_lossy(), "--yes"])?;
    let secret = ["secret", "set", "note", "--team", "demo", "--fleet", "site"];
    cli.clone().typed("under-the-mat").good(&secret)?;
    let run = |files: &[(&str, &str)]| -> Result<String> {
        copy.commit("a change", files)?;
        let (done, log) = (cli.run(&["run"])?, cli.good(&["logs"])?);
        ensure!(done.code == 0, "{}{log}", done.said());
        Ok(log)
    };

    let log = run(&[
        ("oast.yaml", &pipeline(TEST)),
        ("Dockerfile", DOCKERFILE),
        ("enter.sh", ENTER),
        ("serve.sh", SERVE),
        ("index.html", "first"),
    ])?;
    expect(&log, &["all 2 checks passed"])?;
    let pinned = log.split_once("docker.io/library/alpine:3 is sha256:");
    let digest = pinned.and_then(|(_, rest)| rest.get(..64));
    let signed = cli.good(&["image", "verify", "site", "--no-disk", "-o", "json"])?;
    expect(
        &signed,
        &[
            "oci://docker.io/library/alpine:3",
            digest.unwrap_or("no digest in the log"),
        ],
    )?;
    // The fleet has no `serve`.
    let facts = "1234:1235 /home/clerk /srv/site entered hello it's 100% web under-the-mat\n";
    let answer = http::get(&listen, "/facts.txt")?;
    ensure!(answer.body == facts, "{answer:?}");
    let logged = cli.good(&["fleet", "logs", "site"])?;
    expect(
        &logged,
        &["through /dev/stdout", "through the first process"],
    )?;
    run_commands(&cli)?;

    // The old instance reports while it stops, and waits until the connection is closed.
    let listener = reports.try_clone()?;
    let report = std::thread::Builder::new().spawn(move || -> Result<String> {
        let mut line = String::new();
        BufReader::new(listener.accept()?.0).read_line(&mut line)?;
        Ok(line)
    })?;
    let log = run(&[("oast.yaml", &pipeline("")), ("index.html", "second")])?;
    expect(&log, &["app: guest daemon, files, web: cached"])?;
    ensure!(!log.contains("writing the disk"), "{log}");
    ensure!(http::get(&listen, "/")?.body == "second");
    ensure!(report.is_finished(), "the service got no STOPSIGNAL");
    let report = report.join().expect("it does not panic")?;
    ensure!(report == "stopped by USR1\n", "{report:?}");

    let crash = "echo 'error: the till is locked' >&2; exit 7\n";
    let files = [("oast.yaml", &*pipeline(TEST)), ("serve.sh", crash)];
    copy.commit("a crash", &files)?;
    let crashed = cli.run(&["run"])?;
    ensure!(crashed.code != 0, "{}", crashed.said());
    expect(&crashed.said(), &["code 7", "the till is locked"])?;

    // Its port stays open, so only HEALTHCHECK can notice.
    cli.good(&["fleet", "exec", "site", "--", "touch", "sick"])?;
    until("an unhealthy instance", RUN, async || {
        let all = farm.fleet("site").await?.instances;
        let is_sick = all.iter().any(|one| !one.healthy);
        Ok(seen(is_sick.then_some(()), format!("{all:?}")))
    })
    .await
}

fn run_commands(cli: &Cli) -> Result<()> {
    let exec = |line: &str| {
        let line = format!("fleet exec site {line}");
        cli.run(&line.split(' ').collect::<Vec<&str>>())
    };
    for (line, expected) in [
        ("-- id -un", "clerk"),
        ("-- env", "\nWORD=it's 100%\n"),
        ("--root -- grep -i alpine /etc/os-release", "Alpine"),
        ("--service files -- /busybox id -u", "65532"),
        ("--host -- ls /oast/containers", "bare\nsite"),
    ] {
        let done = exec(line)?;
        ensure!(done.code == 0, "{line}: {}", done.said());
        expect(&done.said(), &[expected])?;
    }
    expect(
        &exec("--service files")?.said(),
        &["has no /bin/sh", "--host"],
    )?;
    expect(&exec("--service mail")?.said(), &["no service `mail`"])?;
    let ran = cli.run(&["fleet", "run", "site", "migrate"])?;
    expect(&ran.said(), &["migrated by clerk, entered"])
}

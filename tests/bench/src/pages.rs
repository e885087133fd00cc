//! What people wait for when they look: the page of a run with a long log, a large fleet that
//! changes all the time, many open pages, and the command line's start. A real browser opens the
//! pages.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use oast_model::codec;
use oast_model::fleet::{InstanceState, InstanceView, ObservedFleet};
use oast_proto::v1::ListRunsRequest;
use oast_proto::worker::v1 as wire;
use oast_proto::worker::v1::from_worker::Message as Up;
use oast_proto::worker::v1::to_worker::Message as Down;
use oast_tests::api::call;
use oast_tests::farm::Farm;
use oast_tests::stage::Stage;
use oast_tests::{http, need};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tonic::transport::Endpoint;

use crate::median;
use crate::session::{Player, Session};

/// Lines that the run prints.
const LINES: u32 = 100_000;
const FLEET: &str = "large";
const INSTANCES: usize = 1000;
/// Changes of the fleet a second, each of so many instances.
const CHANGES: u32 = 10;
const TOUCHED: usize = 10;
/// Pages that are open at the same time.
const PAGES: usize = 200;
/// They are watched for so long.
const WATCHED: Duration = Duration::from_secs(10);
/// The start of a successful response.
const OK: &[u8] = b"HTTP/1.1 200";
/// Starts of the command line.
const STARTS: usize = 30;
/// Debian's browser itself; the script of that name on PATH adds what no bench wants.
const CHROMIUM: &str = "/usr/lib/chromium/chromium";

/// Runs it and prints what it finds.
///
/// # Errors
/// A page was not as it should be.
pub async fn pages(oast: &Path) -> Result<()> {
    size(oast)?;
    let stage = Stage::set(oast).await?;
    let run = long_log(&stage)?;
    start(&stage).await?;
    let leader = stage.farm.leader().await?;
    let fleet = tokio::spawn(changing(
        stage.farm.address(leader),
        stage.farm.token("worker").to_owned(),
    ));
    stage.farm.apply(&declared()).await?;
    // The fleet's watcher is found within a turn of the leader.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let client = PageClient::sign_in(&stage.farm, leader).await?;
    run_script(&client, "pages.mjs", &[&run, FLEET, &LINES.to_string()])?;
    open_pages(&client, &run).await?;
    fleet.abort();
    stage.farm.finish().await
}

/// The binary without symbols.
fn size(oast: &Path) -> Result<()> {
    let folder = tempfile::tempdir()?;
    let stripped = folder.path().join("oast");
    let done = Command::new("strip")
        .arg("-o")
        .arg(&stripped)
        .arg(oast)
        .status();
    ensure!(
        done.is_ok_and(|done| done.success()),
        "strip (binutils) is missing"
    );
    let mib = std::fs::metadata(stripped)?.len() as f64 / f64::from(1 << 20);
    println!("the binary, stripped: {mib:.1} MiB");
    Ok(())
}

/// A run that prints many lines. Returns its id.
fn long_log(stage: &Stage) -> Result<String> {
    let path = stage.copy.folder().join("oast.yaml");
    let file = std::fs::read_to_string(&path)?;
    let (file, _) = file.split_once("\nrollout:\n").context("a rollout")?;
    let steps = format!("  steps:\n    - run: seq 1 {LINES}\n");
    let text = file.replacen("  steps:\n", &steps, 1);
    stage.copy.commit("long", &[("oast.yaml", &text)])?;
    stage.cli.good(&["run"])?;
    let list = stage.cli.good(&["run", "list", "-o", "name"])?;
    Ok(list.lines().next().context("a run")?.to_owned())
}

/// The command line from nothing to its first line, beside the same call on an open connection.
async fn start(stage: &Stage) -> Result<()> {
    let api = stage.farm.api(stage.farm.leader().await?)?;
    let (mut whole, mut asked) = (Vec::new(), Vec::new());
    for _ in 0..STARTS {
        let began = Instant::now();
        let list = stage.cli.command(&["run", "list"]).output()?;
        whole.push(began.elapsed().as_secs_f64() * 1e3);
        ensure!(list.status.success(), "{list:?}");
        let began = Instant::now();
        api.runs()
            .list_runs(call(ListRunsRequest::default()))
            .await?;
        asked.push(began.elapsed().as_secs_f64() * 1e3);
    }
    let (whole, asked) = (median(&whole), median(&asked));
    println!(
        "`oast run list`: {whole:.1} ms, the call alone {asked:.1} ms, beyond it {:.1} ms",
        whole - asked
    );
    Ok(())
}

fn declared() -> String {
    format!(
        "apiVersion: oast/v1\nkind: Fleet\nname: {FLEET}\nspec:\n  team: demo\n  provider: azure\n  azure:\n    size: Standard_D2s_v5\n    \
         subnet: /subscriptions/s/resourceGroups/g/providers/Microsoft.Network/virtualNetworks/n/subnets/default\n  \
         sets: [{{ name: web, region: westeurope, count: {INSTANCES} }}]\n  listen: 127.0.0.1:80\n  serve: {{ port: 80 }}\n  \
         health: {{ http: {{ port: 80, path: / }} }}\n  channel: {{ image: web, channel: candidate }}\n"
    )
}

/// Plays a worker that sees the large fleet change all the time.
async fn changing(address: String, token: String) -> Result<()> {
    let channel = Endpoint::from_shared(format!("http://{address}"))?;
    let player = Player {
        name: "far".to_owned(),
        incarnation: 1,
        slots: 0,
        heartbeat: Duration::from_millis(500),
        outbox: 8,
        providers: vec!["azure".to_owned()],
    };
    let mut session = Session::begin(channel.connect().await?, &token, player).await?;
    let view = |place: usize| InstanceView {
        name: format!("web-{place}").parse().expect("a name"),
        version: "web:1".parse().ok(),
        state: InstanceState::Running,
        healthy: true,
        in_rotation: true,
        direct: None,
        replaced: 0,
        note: String::new(),
        zone: None,
        protected: None,
        logs: Default::default(),
        guest: None,
        may_join: false,
    };
    let mut seen = ObservedFleet {
        instances: (0..INSTANCES).map(view).collect(),
        ..ObservedFleet::default()
    };
    let mut beat = tokio::time::interval(Duration::from_secs(1) / CHANGES);
    let (mut watches, mut next) = (false, 0);
    loop {
        tokio::select! {
            said = session.next() => if let Some(Down::Observe(observe)) = said? {
                watches = observe.fleets.iter().any(|fleet| fleet.fleet == FLEET);
            },
            _ = beat.tick(), if watches => {
                for _ in 0..TOUCHED {
                    let one = &mut seen.instances[next % INSTANCES];
                    one.healthy = !one.healthy;
                    // Co-prime to the number of instances: all of them come by.
                    next += 37;
                }
                let body = codec::encode(&seen).into();
                let fleet = FLEET.to_owned();
                session.say(Up::Observation(wire::Observation { fleet, body })).await?;
            }
        }
    }
}

/// The session of a farm's administrator on one member.
#[derive(Debug)]
pub struct PageClient {
    address: String,
    /// `NAME=VALUE`.
    cookie: String,
}

impl PageClient {
    pub async fn sign_in(farm: &Farm, member: usize) -> Result<PageClient> {
        let address = farm.address(member);
        let form = format!("token={}", farm.token("admin"));
        let response = send(&address, "POST /sign-in", "", &form).await?;
        let cookie = response.split_once("set-cookie: ").context("a cookie")?.1;
        let cookie = cookie.split(';').next().unwrap_or_default().to_owned();
        Ok(PageClient { address, cookie })
    }

    /// The time from connecting to the last byte of a page.
    pub async fn response_time(&self, path: &str) -> Result<Duration> {
        let began = Instant::now();
        let response = send(&self.address, &format!("GET {path}"), &self.cookie, "").await?;
        ensure!(response.as_bytes().starts_with(OK), "{path} was not served");
        Ok(began.elapsed())
    }

    /// The share of a core that the member uses without open pages, and with [`PAGES`] of them.
    pub async fn cost_of_open_pages(&self, paths: &[String]) -> Result<(f64, f64)> {
        let idle = spent(&self.address).await?;
        let mut readers = JoinSet::new();
        for path in paths.iter().cycle().take(PAGES) {
            let separator = if path.contains('?') { '&' } else { '?' };
            let (address, cookie) = (self.address.clone(), self.cookie.clone());
            readers.spawn(read(address, cookie, format!("{path}{separator}live")));
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
        let open = spent(&self.address).await?;
        while let Some(ended) = readers.try_join_next() {
            ended??;
        }
        Ok((idle, open))
    }
}

/// Runs one of this directory's scripts with a real browser. Its first argument is the member's URL.
fn run_script(client: &PageClient, script: &str, arguments: &[&str]) -> Result<()> {
    let modules = std::env::var_os("OAST_TOOLS").map(PathBuf::from);
    let modules = modules.as_deref().and_then(Path::parent);
    let Some(modules) = modules.filter(|_| Path::new(CHROMIUM).exists()) else {
        println!(
            "{script}: not checked: it needs chromium, and npm's packages of tests/tests/tools"
        );
        return Ok(());
    };
    let script = need::workspace().join("tests/bench/src").join(script);
    let done = Command::new("node")
        .arg(script)
        .arg(format!("http://{}", client.address))
        .args(arguments)
        .env("OAST_COOKIE", &client.cookie)
        .env("OAST_MODULES", modules)
        .env("CHROMIUM", CHROMIUM)
        .stdin(Stdio::null())
        .status()?;
    ensure!(
        done.success(),
        "a page was wrong or too slow in the browser"
    );
    Ok(())
}

/// What a member spends on pages that are left open, while the large fleet changes and while it is
/// at rest.
async fn open_pages(client: &PageClient, run: &str) -> Result<()> {
    let paths = [
        "/".to_owned(),
        "/runs".to_owned(),
        format!("/runs/{run}"),
        "/fleets".to_owned(),
        format!("/fleets/{FLEET}"),
    ];
    let (idle, open) = client.cost_of_open_pages(&paths).await?;
    println!(
        "{PAGES} open pages, a fifth of them of {INSTANCES} instances that change {CHANGES} times a second: {:.0} % of a core, {:.0} % without them",
        open * 100.0,
        idle * 100.0
    );
    Ok(())
}

/// The share of a core that a member uses.
async fn spent(address: &str) -> Result<f64> {
    let cpu = || -> Result<f64> {
        let page = http::get(address, "/metrics")?.body;
        let mut lines = page.lines();
        let value = lines.find_map(|line| line.strip_prefix("process_cpu_seconds_total "));
        Ok(value
            .context("the metric of the processor")?
            .trim()
            .parse()?)
    };
    let (before, began) = (cpu()?, Instant::now());
    tokio::time::sleep(WATCHED).await;
    Ok((cpu()? - before) / began.elapsed().as_secs_f64())
}

/// Takes what a page is sent until nobody wants it.
async fn read(address: String, cookie: String, path: String) -> Result<()> {
    let mut stream = TcpStream::connect(&address).await?;
    let head = format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nCookie: {cookie}\r\n\r\n");
    stream.write_all(head.as_bytes()).await?;
    let mut piece = vec![0; 64 << 10];
    stream.read_exact(&mut piece[..OK.len()]).await?;
    ensure!(piece.starts_with(OK), "{path} was not served");
    while stream.read(&mut piece).await? > 0 {}
    anyhow::bail!("{path} ended")
}

/// One request on its own connection. Returns the response with its head.
pub async fn send(address: &str, line: &str, cookie: &str, form: &str) -> Result<String> {
    let mut stream = TcpStream::connect(address).await?;
    let request = format!(
        "{line} HTTP/1.1\r\nHost: {address}\r\nCookie: {cookie}\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{form}",
        form.len()
    );
    stream.write_all(request.as_bytes()).await?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response).await?;
    Ok(String::from_utf8_lossy(&response).into_owned())
}

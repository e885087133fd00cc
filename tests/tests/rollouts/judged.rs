//! A real Prometheus judges a canary: it scrapes what somebody who asks every instance has counted,
//! and the gate compares the new version with the old one beside it. A quarter of the new one's
//! answers are errors, which no health check sees.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use oast_proto::localcloud::v1::ListSetsRequest;
use oast_tests::api::call;
use oast_tests::http;
use oast_tests::prometheus::{Programs, Prometheus};
use oast_tests::stage::{LONG, Stage};
use oast_tests::wait::{Seen, until};

use super::races::FLEET;

/// Prometheus's own port above the farm's first.
const PORT: u16 = 20;
const STRATEGY: &str =
    "{ canary: 1, batch: 5, maxUnavailable: 5, soak: 500ms, healthyDeadline: 2m }";
/// Between two requests to one instance.
const PACE: Duration = Duration::from_millis(4);
const SITE: &str = "web/nginx/site.conf";
/// What makes a quarter of the answers errors.
const FAULT: &str = "if ($request_id ~ \"^[0-3]\") { return 500; }";

pub async fn play(stage: &Stage, programs: &Programs) -> Result<()> {
    let counter = Counter::begin(stage).await?;
    let config = format!(
        "global: {{ scrape_interval: 1s }}\nscrape_configs:\n  - job_name: web\n    honor_labels: true\n    \
         static_configs:\n      - targets: [\"{}\"]\n",
        counter.address
    );
    let address = stage.farm.ports().at(PORT).to_string();
    let mut server = Prometheus::start(&programs.prometheus, &address, &config)?;
    until("the metrics are there", LONG, async || {
        Ok(match server.query("web_requests_total") {
            Ok(found) if found.len() >= 6 => Seen::This(()),
            other => Seen::NotYet(format!("{other:?}")),
        })
    })
    .await?;

    let gate = |requests: &str| {
        format!(
            "compare: {{ url: \"http://{address}\", floor: 0.05, errors: 'sum(web_errors_total{{instance=~\"$instances\"}})', \
             requests: 'sum({requests}{{instance=~\"$instances\"}})' }}"
        )
    };
    // A slip in the name of a metric is found before anything is baked.
    stage.aim(FLEET, STRATEGY, &[&gate("web_request_total")])?;
    stage.change("10", "Oast")?;
    let slip = stage.cli.run(&["run"])?;
    slip.failed(
        1,
        &["has no metric `web_request_total`; did you mean `web_requests_total`?"],
    )?;

    let good = stage.fleet(FLEET).await?.good;
    stage.aim(FLEET, STRATEGY, &[&gate("web_requests_total")])?;
    let site = std::fs::read_to_string(stage.copy.folder().join(SITE))?;
    let broken = site.replace(
        "location = /version {",
        &format!("location = /version {{ {FAULT}"),
    );
    ensure!(broken != site, "the example's site has another shape");
    stage.copy.commit("11", &[(SITE, &broken)])?;
    let bad = stage.cli.run(&["run"])?;
    ensure!(bad.code != 0, "a quarter of errors was taken for good");
    ensure!(bad.said().contains("requests failed"), "{bad:?}");
    let now = stage.fleet(FLEET).await?;
    ensure!(now.good == good, "{now:?}");

    stage.copy.commit("12", &[(SITE, &site)])?;
    stage.change("12", "Oast")?;
    stage.cli.good(&["run"])?;
    ensure!(
        stage.fleet(FLEET).await?.good != good,
        "it stayed on {good}"
    );
    drop(counter);
    server.end()
}

type Counts = Arc<Mutex<BTreeMap<String, (u64, u64)>>>;

/// Asks every instance past the balancer and shows what it counted.
struct Counter {
    address: String,
    task: tokio::task::JoinHandle<()>,
}

impl Counter {
    async fn begin(stage: &Stage) -> Result<Counter> {
        let counts = Counts::default();
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let address = listener.local_addr()?.to_string();
        let shown = Arc::clone(&counts);
        // Ends with the test's process.
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                // A scraper that went away comes again.
                let _ = show(stream, &shown);
            }
        });
        let mut cloud = stage.farm.cloud()?;
        let task = tokio::spawn(async move {
            loop {
                let asked = ListSetsRequest {
                    fleet: FLEET.to_owned(),
                };
                let sets = cloud.list_sets(call(asked)).await;
                let sets = sets.map(|sets| sets.into_inner().sets).unwrap_or_default();
                let all = sets.into_iter().flat_map(|set| set.instances);
                let asking = all.map(|one| {
                    let counts = Arc::clone(&counts);
                    tokio::task::spawn_blocking(move || ask(&one.direct_address, &counts))
                });
                for asked in asking.collect::<Vec<_>>() {
                    let _ = asked.await;
                }
                tokio::time::sleep(PACE).await;
            }
        });
        Ok(Counter { address, task })
    }
}

impl Drop for Counter {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Nobody can be asked while they are replaced, which is no error of a version.
fn ask(address: &str, counts: &Counts) {
    let Ok(answer) = http::get(address, "/version") else {
        return;
    };
    let mut counts = counts.lock().expect("nobody panics with it");
    let (requests, errors) = counts.entry(address.to_owned()).or_default();
    *requests += 1;
    *errors += u64::from(answer.status >= 500);
}

fn show(mut stream: std::net::TcpStream, counts: &Counts) -> Result<()> {
    let mut lines = BufReader::new(stream.try_clone()?).lines();
    while !lines.next().context("an end")??.is_empty() {}
    let mut text = String::new();
    for (instance, (requests, errors)) in counts.lock().expect("nobody panics with it").iter() {
        writeln!(
            text,
            "web_requests_total{{instance={instance:?}}} {requests}"
        )?;
        writeln!(text, "web_errors_total{{instance={instance:?}}} {errors}")?;
    }
    let length = text.len();
    let head = "HTTP/1.1 200 OK\r\nContent-Type: text/plain; version=0.0.4\r\nConnection: close";
    write!(stream, "{head}\r\nContent-Length: {length}\r\n\r\n{text}")?;
    Ok(())
}

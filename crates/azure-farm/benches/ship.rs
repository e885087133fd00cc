//! `cargo xtask bench ship [SECONDS]`: what telling Log Analytics of ten thousand lines a second
//! costs.
//!
//! The simulated Azure takes them in a process of its own. This process does what `oast ship` does
//! with lines that it has read: makes records, writes them into the folder, and sends what lies
//! there.

#![expect(clippy::disallowed_macros, reason = "a bench prints")]

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use oast_azure::{ConnectionPool, HttpRequest, HttpTransport as _};
use oast_azure_farm::logs::record::{ChangeRecorder, EVENT_COLUMNS, LINE_COLUMNS};
use oast_azure_farm::logs::{self, ShipConfig};
use oast_azure_sim::serve::{Sim, serve};
use oast_azure_sim::world::Settings;
use oast_daemon::clock::{Clock as _, SystemClock};
use oast_proto::v1;
use serde_json::{Value, json};
use url::Url;

/// Lines a second.
const RATE: u64 = 10_000;
/// For so long unless said otherwise.
const SECONDS: u64 = 20;
/// A second's lines come in as many portions.
const PORTIONS: u64 = 100;
/// Time until the last lines have arrived.
const PATIENCE: Duration = Duration::from_secs(60);
/// Units of processor time in `/proc`: the same on every Linux that we run on.
const TICKS: f64 = 100.0;

/// What this program is called with to be Azure.
const AZURE: &str = "azure";

/// The process that is Azure, and a way to its control API.
struct Azure {
    process: Child,
    address: String,
    wire: Arc<ConnectionPool>,
}

impl Drop for Azure {
    fn drop(&mut self) {
        // It may have ended by itself.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Azure {
    async fn start() -> Azure {
        let program = std::env::current_exe().expect("this program");
        let mut process = Command::new(program)
            .arg(AZURE)
            .stdout(Stdio::piped())
            .spawn()
            .expect("a second process");
        let mut address = String::new();
        let out = process.stdout.take().expect("its output");
        let said = BufReader::new(out).read_line(&mut address);
        let azure = Azure {
            process,
            address: address.trim().to_owned(),
            wire: Arc::new(ConnectionPool::new(b"").expect("a pool")),
        };
        said.expect("where it listens");
        let names = |columns: &[(&str, &str)]| -> Value {
            columns.iter().map(|(name, _)| json!(name)).collect()
        };
        let rule = json!({"id": "dcr-1", "streams": {
            "Custom-OastEvents": names(&EVENT_COLUMNS), "Custom-OastLines": names(&LINE_COLUMNS),
        }});
        azure
            .ask(http::Method::POST, "rules", rule.to_string())
            .await;
        azure
    }

    /// What the control API answers.
    async fn ask(&self, method: http::Method, what: &str, body: String) -> String {
        let url = format!("{}/__sim/{what}", self.address);
        let mut request = HttpRequest::new(method, Url::parse(&url).expect("an address"));
        request.body = body.into();
        let reply = self.wire.ask(&request).await.expect("an answer");
        assert_eq!(reply.status, 200);
        String::from_utf8_lossy(&reply.body).into_owned()
    }
}

/// Is Azure until it is killed.
async fn be_azure() {
    let sim = Sim::new(Settings::default());
    let address = serve(sim, ([127, 0, 0, 1], 0).into(), None).await;
    println!("http://{}", address.expect("a port"));
    std::future::pending().await
}

/// Seconds of processor time that this process has had.
fn used() -> f64 {
    let stat = std::fs::read_to_string("/proc/self/stat").expect("a process");
    let (_, rest) = stat.rsplit_once(") ").expect("a name");
    let times = rest.split(' ').skip(11).take(2);
    let ticks = times.map(|ticks| ticks.parse::<f64>().expect("a time"));
    ticks.sum::<f64>() / TICKS
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() {
    let args: Vec<String> = std::env::args().skip(1).collect();
    if args.first().is_some_and(|first| first == AZURE) {
        return be_azure().await;
    }
    let seconds = args.iter().find_map(|arg| arg.parse::<u64>().ok());
    let lines = seconds.unwrap_or(SECONDS) * RATE;
    let azure = Azure::start().await;
    let (folder, address) = (tempfile::tempdir().expect("a folder"), &azure.address);
    let config: ShipConfig = serde_json::from_value(json!({
        "farm": "prod", "endpoint": address, "rule": "dcr-1", "data_dir": folder.path(),
        "cloud": {"manager": address, "metadata": address},
    }))
    .expect("a configuration");
    let clock = SystemClock;
    let (mut intake, shipper) = logs::open_spool(&config, SystemClock::shared()).expect("open");
    let recorder = ChangeRecorder::new("prod");
    let (began, before) = (clock.monotonic(), used());
    let telling = async {
        for number in 0..lines {
            if number % (RATE / PORTIONS) == 0 {
                let due = Duration::from_millis(number * 1000 / RATE);
                let now = clock.monotonic() - began;
                clock.sleep(due.saturating_sub(now)).await;
            }
            let text = format!("line {number}: Setting up libssl3:amd64 (3.0.15-1~deb12u1) ...");
            let line = v1::LogLine {
                at_ms: 1_767_225_600_000 + number,
                task: "t-1-0".to_owned(),
                stream: "out".to_owned(),
                text: text.into(),
                ..v1::LogLine::default()
            };
            let record = recorder.line("r-1", &line, number);
            intake.line(&record).await.expect("taken");
            if number % (RATE * 5) == RATE * 5 - 1 {
                intake.flush(number, 0).await.expect("kept");
            }
        }
        intake.flush(lines, 0).await.expect("kept");
        let told = clock.monotonic() - began;
        let there = format!("\"taken\":{lines},");
        // Not read as JSON: what this process does here is measured.
        while !azure
            .ask(http::Method::GET, "rows", String::new())
            .await
            .contains(&there)
        {
            assert!(
                clock.monotonic() < began + told + PATIENCE,
                "lines are lost"
            );
            clock.sleep(Duration::from_millis(500)).await;
        }
        told
    };
    let told = tokio::select! {
        told = telling => told.as_secs_f64(),
        ended = shipper.run() => panic!("{ended:?}"),
    };
    println!(
        "{lines} lines in {told:.1} s, {:.0} a second, all arrived: {:.1} % of a core",
        lines as f64 / told,
        (used() - before) / told * 100.0
    );
}
